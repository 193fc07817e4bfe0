//! The start on a rank whose leader is on another node. The rank finds the leader's agent, claims its
//! place there, and copies the run's attempt records to this node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::{
    KnownReplicas, ParentDurability, Started, check_same, fetch::KnownLocations, locate_shard,
    long_fetch::EarlyFetch, other_job,
};
use crate::{
    catalog::{
        attempt::{self, Attempts},
        history::History,
        survey::survey,
    },
    cluster::{
        ANSWER_WITHIN, Peers, convert,
        inventory::numbers_text,
        key_of,
        shared::{LeaderInfo, ask_who_leads},
        start_news::StartNews,
        unexpected_answer,
    },
    error::{Error, ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::{AttemptRef, Rank},
    persist::locate::holders_in,
    session::context::RankStorage,
    util::backoff::{Backoff, NextTry},
};

/// Pause between two requests for the leader, at first and at most. Requests are a fallback: the
/// leader's agent sends its record to all agents, and this one misses it only if it was away at that
/// moment.
const ASK_PAUSE: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// When another agent is asked for the leader, and which one.
#[derive(Debug, Default)]
pub(super) struct LeaderPoll {
    asked: usize,
    next_try: NextTry,
    /// An attempt that this rank could not join, and when it tries again.
    refused: Option<(AttemptRef, NextTry)>,
    /// When this rank first found a leader with other settings.
    differs_since: Option<Duration>,
}

/// Pause between two tries to join an attempt, at first and at most.
const JOIN_PAUSE: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

impl LeaderPoll {
    /// True if a leader had other settings than this rank.
    pub(super) fn has_differed(&self) -> bool {
        self.differs_since.is_some()
    }

    /// True if the last try to join this attempt was a moment ago.
    fn is_early(&self, attempt: &AttemptRef, now: Duration) -> bool {
        self.refused.is_some_and(|(refused, next)| refused == *attempt && !next.is_due(now))
    }

    fn refuse(&mut self, attempt: AttemptRef, now: Duration) {
        let last = self.refused.filter(|(refused, _)| *refused == attempt).map(|(_, last)| last);
        self.refused = Some((attempt, last.unwrap_or_default().later(JOIN_PAUSE, now)));
    }
}

/// Joins the attempt that the leader has started. `None`: try again later, because no leader is known
/// yet or its agent does not answer.
pub(super) fn join_elsewhere(
    storage: &RankStorage,
    peers: &Peers,
    decision: u32,
    asking: &mut LeaderPoll,
    early: &mut EarlyFetch<'_, '_>,
) -> Result<Option<Started>> {
    let Some(led) = leader(storage, peers, decision, asking)? else { return Ok(None) };
    if asking.is_early(&led.record.attempt, storage.clock.monotonic()) {
        return Ok(None);
    }
    // Without the id of its start, a rank cannot tell its own leader from that of another job. Its own one
    // refuses the start, or replaces a job that is exiting.
    let may_be_other =
        storage.config.attempt_id.is_none() && check_same_job(storage, &led).is_err();
    if may_be_other {
        let now = storage.clock.monotonic();
        if now < *asking.differs_since.get_or_insert(now) + other_job::decided_within(storage) {
            return Ok(None);
        }
    }
    let joined = join(storage, peers, &led, early)
        .map_err(|e| if may_be_other { other_job::may_be_cause(&e, &led.node) } else { e });
    if !matches!(joined, Ok(Some(_))) {
        asking.refuse(led.record.attempt, storage.clock.monotonic());
    }
    joined
}

fn check_same_job(storage: &RankStorage, led: &LeaderInfo) -> Result<()> {
    other_job::check_leader(storage, led.record.start.as_ref())?;
    check_same(storage, &led.record)
}

fn join(
    storage: &RankStorage,
    peers: &Peers,
    led: &LeaderInfo,
    early: &mut EarlyFetch<'_, '_>,
) -> Result<Option<Started>> {
    let rank = Rank(storage.config.rank);
    let own = [&*storage.disk, &*storage.ram];
    let history = History::of(&led.record, &Attempts::default());
    let mut foreign = history.foreign_in(own[0])?;
    foreign.extend(history.foreign_in(own[1])?);
    let fits = check_same_job(storage, led).and_then(|()| check_history(storage, led, &foreign));
    // The record may be that of a dead start, which says nothing about this one.
    let probe = Ask::ProbeLeader(wire::ProbeLeader { attempt: led.record.attempt.dir() });
    if (fits.is_err() || !foreign.is_empty()) && peers.ask(&led.node, probe).is_err() {
        return Ok(None);
    }
    fits?;
    if !foreign.is_empty() {
        own.iter().try_for_each(|tier| history.set_others_aside(*tier))?;
    }
    let known = attempt::stored_in(&own)?;
    let mut joined = match ask_to_join(storage, peers, led, numbers_text(known.iter().copied())) {
        Ok(answer) => answer,
        // The leader's node, agent or trainer is gone. The next leader will send its own record.
        Err(e) if e.kind() == ErrorKind::Unavailable || e.is_not_found() => {
            tracing::debug!("{} does not answer: {}", led.node, e.chain());
            return Ok(None);
        }
        Err(e) => return Err(e),
    };
    let admission = joined.ranks.pop().ok_or_else(|| unexpected_answer(&led.node))?;
    if let Some(failure) = admission.failure {
        let e = convert::error(failure);
        return if e.kind() == ErrorKind::Unavailable { Ok(None) } else { Err(e) };
    }
    let known_places = (rank, holders_in(admission.places)?);
    let records = joined.records.unwrap_or_default();
    for bytes in &records.records {
        let record = convert::record_of(bytes)?;
        if !known.contains(&record.attempt.number) {
            own.iter().try_for_each(|tier| attempt::keep(*tier, &record, bytes))?;
        }
    }
    records.joined.iter().try_for_each(|number| attempt::join_number(&*storage.disk, *number))?;
    // From this claim, the next agent of this node knows which attempt continues.
    attempt::claim(&*storage.disk, &led.record.attempt, rank, &storage.nonce)?;
    early.finish(&led.record)?;
    let restorable = match led.record.parent {
        None => None,
        Some(parent) => Some(locate_shard(
            storage,
            &led.record,
            &parent.key(),
            &KnownLocations::Asked(&led.node, known_places),
        )?),
    };
    let fallback = joined.fallback.as_ref().map(|key| key_of(Some(key))).transpose()?;
    let holders = [(rank.0, admission.holders)].into();
    let elsewhere = KnownReplicas { fallback, holders, ..KnownReplicas::default() };
    let stands = ParentDurability::of(storage, &led.record)?;
    Ok(Some(Started { record: led.record.clone(), restorable, elsewhere, stands }))
}

/// Refuses to join if this node's disk has checkpoints of `foreign` attempts, which belong to another history
/// of the run. The leader has not seen them, or it would have refused itself (`histories`).
fn check_history(
    storage: &RankStorage,
    led: &LeaderInfo,
    foreign: &BTreeSet<AttemptRef>,
) -> Result<()> {
    if foreign.is_empty() {
        return Ok(());
    }
    let is_other = |key: &CheckpointKey| foreign.iter().any(|other| key.attempt.is(other));
    let found = survey(&[&*storage.disk])?.into_iter().filter(|f| f.sealed() && !f.deleted());
    let Some(newest) = found.map(|found| found.key).filter(is_other).max() else { return Ok(()) };
    Err(Error::invalid(format!(
        "this node has {newest} in {}, but the lead rank on {} started another history of this \
         run (a separate series of checkpoints) while it could not reach this node: start the job \
         again, now that it can",
        storage.config.home().display(),
        led.node,
    )))
}

/// The error of this start's leader, if it has failed. For the arguments, see [`StartNews::take_error`].
pub(super) fn leaders_error(
    storage: &RankStorage,
    since: Duration,
    is_shut_out: bool,
) -> Option<Error> {
    let config = &storage.config;
    with_news(storage, |news| news.take_error(config.rank, config.attempt_id, since, is_shut_out))
}

/// Whether the leader has reported that it waits for nodes, and its result is still to come.
pub(super) fn leader_waits(storage: &RankStorage) -> bool {
    // Its last round begins at its deadline, and takes time too.
    let until = with_news(storage, |news| news.waits_until());
    until.is_some_and(|until| storage.clock.monotonic() < until.saturating_add(3 * ANSWER_WITHIN))
}

fn with_news<T>(
    storage: &RankStorage,
    read: impl FnOnce(&mut StartNews) -> Option<T>,
) -> Option<T> {
    let peers = storage.peers.as_ref()?;
    peers.cluster.with_start_news(&peers.location, |news| news.as_mut().and_then(read))
}

/// Claims the rank at the leader's agent.
fn ask_to_join(
    storage: &RankStorage,
    peers: &Peers,
    led: &LeaderInfo,
    known: String,
) -> Result<wire::Admitted> {
    let attempt = led.record.attempt.dir();
    let rank = storage.config.rank;
    let nonce = storage.nonce.0.to_vec();
    let claims = vec![wire::Claim { rank, nonce, node: peers.network.me() }];
    match peers.ask_leader(&led.node, Ask::Joins(wire::Joins { attempt, known, claims }))? {
        Answer::Admitted(admitted) => Ok(admitted),
        _ => Err(unexpected_answer(&led.node)),
    }
}

/// The leader of this start of the job, as it was sent to this agent. If this agent does not know it,
/// asks another agent from time to time, each time the next one. The leader was sent to all, so any of
/// them can answer.
fn leader(
    storage: &RankStorage,
    peers: &Peers,
    decision: u32,
    asking: &mut LeaderPoll,
) -> Result<Option<Arc<LeaderInfo>>> {
    let ours = |led: &Arc<LeaderInfo>| {
        let start = storage.config.attempt_id.is_none_or(|start| led.record.attempt.id == start);
        start && led.record.decision >= decision
    };
    if let Some(led) = peers.cluster.led(&peers.location).filter(ours) {
        return Ok(Some(led));
    }
    let now = storage.clock.monotonic();
    if !asking.next_try.is_due(now) {
        return Ok(None);
    }
    let members = peers.members();
    // Start at a random agent, so that not all ranks ask the same one.
    let first = usize::from(u16::from_le_bytes([storage.nonce.0[0], storage.nonce.0[1]]));
    let others = members.nodes.len().saturating_sub(1).max(1);
    let Some(node) = members.neighbours().nth((first + asking.asked) % others) else {
        return Ok(None);
    };
    match ask_who_leads(peers, node) {
        // No leader starts beside that agent, and it may be the leader's own.
        Err(e) if e.kind() == ErrorKind::Unsupported => return Err(e),
        _ => {} // The next agent may know.
    }
    asking.asked += 1;
    asking.next_try = asking.next_try.later(ASK_PAUSE, now);
    Ok(peers.cluster.led(&peers.location).filter(ours))
}
