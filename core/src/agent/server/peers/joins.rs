//! Lets the ranks of other nodes join the attempt that a rank of this node leads.
//!
//! # Invariants
//!
//! - A rank can join only while the leader's trainer is alive. So no rank follows the attempt of a dead
//!   start.

use tierkeep_proto::peer::{self as wire, reply::Answer};

use super::leader::Leader;
use crate::{
    agent::{protocol::convert, server::local_run::LocalRun},
    catalog::{attempt, nodes::Roster},
    cluster::{
        decisions::{claims::Claim, local::LocalDecisions},
        inventory::numbers,
        wire_key,
    },
    error::{Error, Result},
    ids::Rank,
    session::{all_joined_name, start::KnownReplicas},
};

/// In a job of up to so many ranks, each claim is also a file, so that a leader that ends can name the ranks
/// that it waits for. Each file costs two syncs.
const CLAIM_FILES_MAX: u32 = 256;

pub(super) fn admit(run: LocalRun<'_>, joins: &wire::Joins) -> Result<wire::Admitted> {
    let leader = Leader { run, attempt: &joins.attempt };
    let (hosted, record) = leader.find()?;
    if let Err(e) = probe_leader(run, &joins.attempt)
        && !is_repeated(joins, &*leader.decisions()?)?
    {
        return Err(e);
    }
    let storage = &hosted.session.storage;
    let leading = hosted.session.leading();
    let attempt = &record.attempt;
    let world = storage.config.world;
    let known = numbers(&joins.known)?;
    let decisions = leader.decisions()?;
    let mut claims = Vec::new();
    for wire::Claim { rank, nonce, node } in &joins.claims {
        if *rank >= world {
            return Err(Error::invalid(format!(
                "{} does not exist in a job of {world} ranks",
                Rank(*rank)
            )));
        }
        claims.push(Claim { rank: *rank, writer: convert::id(nonce)?, node });
    }
    let check = |claim: &Claim<'_>, is_granted: bool| {
        let rank = Rank(claim.rank);
        if !is_granted {
            let why = format!(
                "another process has already joined {attempt} as {rank}: restart all ranks of the \
                 job together"
            );
            return Err(Error::Fenced { why });
        }
        leading.add_node(claim.node);
        if world <= CLAIM_FILES_MAX {
            attempt::claim(&*storage.disk, attempt, rank, &claim.writer)
        } else {
            Ok(())
        }
    };
    let admission = |(claim, is_granted)| wire::Admission {
        failure: check(claim, is_granted).err().as_ref().map(convert::failure),
        holders: leading.elsewhere.holders.get(&claim.rank).cloned().unwrap_or_default(),
        places: places(&leading.elsewhere, claim.rank),
    };
    let ranks = claims.iter().zip(decisions.claim(&claims)?).map(admission).collect();
    if world > CLAIM_FILES_MAX && decisions.joined()? >= world as usize {
        storage.disk.create(&all_joined_name(attempt), b"")?;
    }
    if Roster::is_due_at_once(&record) {
        hosted.session.roster(attempt.number, &decisions)?;
    }
    let stored = hosted.session.stored_records()?;
    let lacks = stored.records.iter().filter(|(number, _)| known.binary_search(number).is_err());
    let records = lacks.map(|(_, bytes)| bytes.clone()).collect();
    Ok(wire::Admitted {
        records: Some(wire::Records { records, joined: stored.joined.clone() }),
        fallback: leading.elsewhere.fallback.as_ref().map(wire_key),
        ranks,
    })
}

/// Whether these very processes have joined before, and ask again because the answer was lost.
fn is_repeated(joins: &wire::Joins, decisions: &LocalDecisions) -> Result<bool> {
    for claim in &joins.claims {
        if decisions.writer_of(claim.rank)? != Some(convert::id(&claim.nonce)?) {
            return Ok(false);
        }
    }
    Ok(!joins.claims.is_empty())
}

/// Fails unless the trainer that leads `attempt` is alive.
pub(super) fn probe_leader(run: LocalRun<'_>, attempt: &str) -> Result<Answer> {
    let (hosted, _) = Leader { run, attempt }.find()?;
    if hosted.trainer().is_none() || hosted.has_lost_trainer(&run.node.clock) {
        let what = format!("a running lead rank (usually rank 0) of {attempt}");
        return Err(Error::NotFound { what });
    }
    Ok(Answer::Done(wire::Done {}))
}

pub(super) fn roster(run: LocalRun<'_>, roster: &wire::Roster) -> Result<Answer> {
    let leader = Leader { run, attempt: &roster.attempt };
    let (hosted, record) = leader.find()?;
    hosted.session.roster(record.attempt.number, &*leader.decisions()?).map(Answer::Ranks)
}

pub(super) fn holders(run: LocalRun<'_>, holders: &wire::Holders) -> Result<Answer> {
    let leader = Leader { run, attempt: &holders.attempt };
    let (hosted, _) = leader.find()?;
    let places = places(&hosted.session.leading().elsewhere, holders.rank);
    Ok(Answer::Places(wire::Places { places }))
}

/// Where the shard of `rank` was when the leader chose the resume point.
fn places(seen: &KnownReplicas, rank: u32) -> Vec<wire::Place> {
    let places = seen.places.get(&rank).into_iter().flatten();
    places
        .map(|(node, kind)| wire::Place { node: node.clone(), tier: convert::tier(*kind).into() })
        .collect()
}
