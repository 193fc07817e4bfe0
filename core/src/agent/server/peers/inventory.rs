//! Reports to other agents what this node has of a run, and asks further nodes for them.

use std::time::Duration;

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::queries::details;
use crate::{
    agent::{protocol::convert, server::local_run::LocalRun},
    catalog::availability::check_in,
    cluster::{
        inventory::{LiveLeader, check_reply, ranks_of, tier_report},
        key_of,
        relay::{RELAYED_MAX, may_relay},
        reply_of,
    },
    error::{Error, Result},
    restore::{deleted::deleted_after, origin::Origin},
    tier::TierKind,
};

pub(super) fn take_inventory(run: LocalRun<'_>, is_for_reader: bool) -> Result<Answer> {
    // First, so that the answer has all that a leader has saved if it is not reported any more.
    let mut inventory = wire::Inventory::default();
    for leader in run.live_ranks().into_iter().flat_map(|hosted| hosted.session.as_live_leader()) {
        match leader {
            LiveLeader::Starting => inventory.is_starting = true,
            LiveLeader::Running(number) => inventory.leads.push(number),
        }
    }
    inventory.deleted_after = deleted_after(&run.ram_dir(), &run.home());
    inventory.may_have_trainer = run.node.may_have_trainer(run.location);
    inventory.has_trainer = !run.live_ranks().is_empty();
    inventory.was_deleted = Origin::was_deleted(&run.ram_dir());
    for kind in [TierKind::Ram, TierKind::Disk] {
        let Some(tier) = run.tier(kind) else { continue };
        let report =
            wire::TierInventory { tier: convert::tier(kind).into(), ..tier_report(&*tier)? };
        inventory.tiers.push(report);
    }
    if is_for_reader && !inventory.tiers.is_empty() {
        inventory.details = Some(details(run, &mut inventory.tiers)?);
    }
    Ok(Answer::Inventory(inventory))
}

pub(super) fn check_shards(run: LocalRun<'_>, check: &wire::CheckShards) -> Result<Answer> {
    let kind = convert::tier_kind(check.tier)?;
    let key = key_of(check.key.as_ref())?;
    let checked = match run.tier(kind) {
        Some(tier) => check_in(&*tier, &key, &ranks_of(&check.ranks)?)?,
        None => Default::default(),
    };
    Ok(Answer::CheckedShards(check_reply(checked)))
}

/// Sends a question to other nodes for the agent that asks, and returns their answers.
pub(super) fn relay(run: LocalRun<'_>, from: &str, relay: wire::Relay) -> Result<Answer> {
    let ask = relay.request.and_then(|request| request.ask).filter(may_relay);
    let mut ask = ask.ok_or_else(|| {
        Error::invalid(
            "another agent sent a request that this agent cannot pass on to other \
             nodes: run the same version of tierkeep on all nodes",
        )
    })?;
    if relay.nodes.len() > RELAYED_MAX {
        return Err(Error::invalid(format!(
            "another agent asked to forward a request to {} nodes, which is too many",
            relay.nodes.len()
        )));
    }
    let peers = run.peers()?;
    if let Ask::Lead(lead) = &mut ask {
        lead.relay = Some(peers.network.me());
    }
    let within = Duration::from_millis(relay.within_ms).max(Duration::from_secs(1));
    let replies = peers.relay(from, &relay.nodes, &ask, within).into_iter().map(reply_of).collect();
    Ok(Answer::Relayed(wire::Replies { replies }))
}

/// Sends a request to the leader's agent for the agent that asks, and returns the answer.
pub(super) fn forward(run: LocalRun<'_>, from: &str, forward: wire::Forward) -> Result<Answer> {
    let replies = vec![run.peers()?.forward(from, forward)?];
    Ok(Answer::Relayed(wire::Replies { replies }))
}
