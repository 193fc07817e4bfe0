//! Reports to other agents what this node has of a run, and asks further nodes for them.

use std::time::Duration;

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    agent::{protocol::convert, server::peers::PeerService},
    catalog::availability::check_in,
    cluster::{
        Peers, RunLocation,
        extension::Sign,
        inventory::{LiveLeader, check_reply, ranks_of, tier_report},
        key_of,
        relay::{RELAYED_MAX, may_relay},
        reply_of,
    },
    error::{Error, Result},
    restore::origin::Origin,
    session::start::deleted::deleted_after,
    tier::TierKind,
};

impl PeerService {
    pub(super) fn take_inventory(
        &self,
        location: &RunLocation,
        is_for_reader: bool,
    ) -> Result<Answer> {
        // First, so that the answer has all that a leader has saved if it is not reported any more.
        let mut signs: Vec<String> = self.live_leaders(location).map(LiveLeader::name).collect();
        let mut deleted = deleted_after(&self.ram_dir(location), &self.home(location));
        signs.extend((!self.may_have_trainer(location)).then(|| Sign::NoTrainer.name().into()));
        signs.extend(
            (!self.live_ranks_of(location).is_empty()).then(|| Sign::Trainer.name().into()),
        );
        let mut tiers = Vec::new();
        for kind in [TierKind::Ram, TierKind::Disk] {
            let Some(tier) = self.tier_of(location, kind) else { continue };
            let mut tier =
                wire::TierInventory { tier: convert::tier(kind).into(), ..tier_report(&*tier)? };
            if kind == TierKind::Ram && Origin::was_deleted(&self.ram_dir(location)) {
                tier.files.push(Sign::Deleted.name().into());
            }
            if kind == TierKind::Ram {
                tier.files.append(&mut signs);
            }
            tier.files.extend(deleted.take().map(|attempt| Sign::DeletedAfter.with(attempt)));
            tiers.push(tier);
        }
        if is_for_reader {
            self.add_details(location, &mut tiers)?;
        }
        Ok(Answer::Inventory(wire::Inventory { tiers }))
    }

    pub(super) fn check_shards(
        &self,
        location: &RunLocation,
        check: &wire::CheckShards,
    ) -> Result<Answer> {
        let (kind, key) = (convert::tier_kind(check.tier)?, key_of(check.key.as_ref())?);
        let checked = match self.tier_of(location, kind) {
            Some(tier) => check_in(&*tier, &key, &ranks_of(&check.ranks)?)?,
            None => Default::default(),
        };
        Ok(Answer::CheckedShards(check_reply(checked)))
    }

    /// Sends a question to other nodes for the agent that asks, and returns their answers.
    pub(super) fn relay(
        &self,
        location: &RunLocation,
        from: &str,
        relay: wire::Relay,
    ) -> Result<Answer> {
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
        let peers = self.peers_of(location)?;
        if let Ask::Lead(lead) = &mut ask {
            lead.relay = Some(peers.network.me());
        }
        let within = Duration::from_millis(relay.within_ms).max(Duration::from_secs(1));
        let replies =
            peers.relay(from, &relay.nodes, &ask, within).into_iter().map(reply_of).collect();
        Ok(Answer::Relayed(wire::Replies { replies }))
    }

    /// Sends a request to the leader's agent for the agent that asks, and returns the answer.
    pub(super) fn forward(
        &self,
        location: &RunLocation,
        from: &str,
        forward: wire::Forward,
    ) -> Result<Answer> {
        let replies = vec![self.peers_of(location)?.forward(from, forward)?];
        Ok(Answer::Relayed(wire::Replies { replies }))
    }

    pub(in crate::agent::server) fn peers_of(&self, location: &RunLocation) -> Result<Peers> {
        let network = self.network.get().cloned();
        let network = network
            .ok_or_else(|| Error::invalid("this agent has no peers: start it with --gossip"))?;
        Ok(Peers { network, location: location.clone(), cluster: self.cluster.clone() })
    }
}
