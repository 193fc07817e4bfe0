//! Asks other nodes about disk replicas, and chooses the node that stores one.
//!
//! # Invariants
//!
//! - A node is recorded as a peer before it counts as the holder of a replica.
//! - A node that keeps failing is asked less and less often, so that it does not delay every step. If no
//!   other node is left, each repair still asks it once, and so does each step if it refuses at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use super::{
    RunReplicas,
    message::{self, Progress, Purpose, Reply, Request, Summary},
};
use crate::{
    catalog::commit::TierListing,
    cluster::members::Members,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{AttemptRef, Rank},
    tier::Tier,
    util::{
        backoff::{Backoff, NextTry},
        clock::{Clock, SystemClock},
        notify::locked,
    },
};

/// How many nodes are asked at one try. Those that are left out do not count, so later tries reach further.
const TRIED_MAX: usize = 3;

/// The same for a repair. It delays no step, and its next try may be minutes away.
const TRIED_IN_REPAIR_MAX: usize = 12;

/// A holder that writes nothing for so long has failed.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// A node is left out for this long after its second failure in a row, and twice as long after each further
/// one.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// A failure that takes longer delays the step.
const REFUSED_WITHIN: Duration = Duration::from_millis(500);

/// The nodes whose last try to store a replica has failed.
#[derive(Debug, Default)]
pub(super) struct Client(Mutex<BTreeMap<String, Failure>>);

#[derive(Debug)]
struct Failure {
    why: String,
    was_slow: bool,
    next_try: NextTry,
}

/// What became of a request to store shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Outcome {
    Stored,
    /// The nodes share the run's folder.
    SharedFolder,
    Failed(String),
}

impl Client {
    /// Has another node store these shards of this node's disk: `preferred`, or else the next one of the
    /// placement. `running` is set for a new step.
    pub(super) fn store(
        &self,
        run: &RunReplicas,
        (key, ranks): (&CheckpointKey, &BTreeSet<u32>),
        preferred: Option<&str>,
        running: Option<AttemptRef>,
    ) -> Outcome {
        let purpose = if running.is_some() { Purpose::NewStep } else { Purpose::Repair };
        let request = payload_bytes(&run.folder.disk, key, ranks).and_then(|bytes| {
            Ok(Request::to_store(run.folder.summary()?, running, (key, ranks, bytes), purpose))
        });
        match request {
            Ok(request) => {
                self.send(run, &request, preferred, &|_| Ok(())).err().unwrap_or(Outcome::Stored)
            }
            Err(e) => Outcome::Failed(e.chain()),
        }
    }

    /// Returns the node that has stored the shards of `request`, and its summary. `on_progress` gets the
    /// bytes that were written since its last call, and may end the wait.
    pub(super) fn send(
        &self,
        run: &RunReplicas,
        request: &Request,
        preferred: Option<&str>,
        on_progress: &dyn Fn(u64) -> Result<()>,
    ) -> Result<(String, Summary), Outcome> {
        let members = run.peers.members();
        let now = SystemClock.monotonic();
        let mut refused: BTreeSet<String> = {
            let mut failures = locked(&self.0);
            failures.retain(|node, _| members.alive.contains(node));
            let mut paused = paused(&failures, now);
            if members.partners(1, &paused).is_empty() {
                paused.retain(|node| failures[node].was_slow);
            }
            paused
        };
        let tries = if request.running.is_some() { TRIED_MAX } else { TRIED_IN_REPAIR_MAX };
        for _ in 0..tries {
            let preferred =
                preferred.filter(|node| members.alive.contains(*node) && !refused.contains(*node));
            let next = || members.partners(1, &refused).into_iter().next();
            let Some(node) = preferred.map(String::from).or_else(next) else { break };
            match store_at(run, &node, request, on_progress) {
                Ok((outcome, theirs)) => {
                    locked(&self.0).remove(&node);
                    return if outcome == Outcome::Stored {
                        Ok((node, theirs))
                    } else {
                        Err(outcome)
                    };
                }
                Err(e) if on_progress(0).is_err() => return Err(Outcome::Failed(e.chain())),
                Err(e) => self.add_failure(&node, &e, now),
            }
            refused.insert(node);
        }
        let failures = locked(&self.0);
        let reasons = failures.iter().filter(|(node, _)| refused.contains(*node)).take(TRIED_MAX);
        let reasons: Vec<_> = reasons.map(|(node, last)| format!("{node}: {}", last.why)).collect();
        Err(Outcome::Failed(if reasons.is_empty() {
            "no other node is alive".into()
        } else {
            reasons.join("; ")
        }))
    }

    /// If all other nodes are left out, ends the pauses of those that have `answered` a moment ago.
    pub(super) fn retry_if_none_is_left(&self, members: &Members, answered: impl Fn(&str) -> bool) {
        let now = SystemClock.monotonic();
        let mut failures = locked(&self.0);
        let paused = paused(&failures, now);
        if paused.is_empty() || !members.partners(1, &paused).is_empty() {
            return;
        }
        for (_, last) in failures.iter_mut().filter(|(node, _)| answered(node)) {
            last.next_try.not_before = now;
        }
    }

    fn add_failure(&self, node: &str, error: &Error, begun: Duration) {
        let why = error.chain();
        let was_slow = SystemClock.monotonic() > begun + REFUSED_WITHIN;
        let mut failures = locked(&self.0);
        let later = |last: &Failure| last.next_try.later(PAUSE, SystemClock.monotonic());
        let next_try = failures.get(node).map(later).unwrap_or_default();
        failures.insert(node.into(), Failure { why, was_slow, next_try });
    }
}

/// The nodes that are left out `now`.
fn paused(failures: &BTreeMap<String, Failure>, now: Duration) -> BTreeSet<String> {
    let paused = failures.iter().filter(|(_, last)| !last.next_try.is_due(now));
    paused.map(|(node, _)| node.clone()).collect()
}

impl RunReplicas {
    /// Has `node`, and no other one, store a shard of about `bytes` that it holds in RAM.
    pub(in crate::persist) fn store_on(
        &self,
        node: &str,
        (key, rank): (&CheckpointKey, Rank),
        bytes: u64,
        on_progress: &dyn Fn(),
    ) -> Result<()> {
        let off = || Error::invalid("the run has no disk replicas");
        let summary = self.folder.summary()?;
        let running = Some(self.new_steps.running().ok_or_else(off)?);
        let request =
            Request::to_store(summary, running, (key, &[rank.0].into(), bytes), Purpose::Repair);
        let on_progress = |_| {
            on_progress();
            Ok(())
        };
        match store_at(self, node, &request, &on_progress)? {
            (Outcome::Stored, theirs) if theirs.has(key, rank.0) => Ok(()),
            (Outcome::Failed(why), _) => Err(Error::unavailable(why)),
            _ => Err(off()),
        }
    }
}

/// Repeats a request to store shards until `node` has written them. Returns its summary too.
pub(super) fn store_at(
    run: &RunReplicas,
    node: &str,
    request: &Request,
    on_progress: &dyn Fn(u64) -> Result<()>,
) -> Result<(Outcome, Summary)> {
    let mut last = (0, SystemClock.monotonic());
    loop {
        let bytes = match exchange(run, node, request)? {
            Reply::Summary(summary, Progress::Done) => return Ok((Outcome::Stored, *summary)),
            Reply::Summary(summary, Progress::BadSource(why)) => {
                return Ok((Outcome::Failed(why), *summary));
            }
            Reply::Summary(_, Progress::Writing(bytes)) => bytes,
            Reply::SharedFolder => return Ok((Outcome::SharedFolder, Summary::default())),
            Reply::Deleted { .. } => {
                return Err(Error::invalid("the run's folder was deleted on that node"));
            }
        };
        let now = SystemClock.monotonic();
        if bytes != last.0 {
            on_progress(bytes.saturating_sub(last.0))?;
            last = (bytes, now);
        } else if now.saturating_sub(last.1) > STALLED_AFTER {
            let seconds = STALLED_AFTER.as_secs();
            return Err(Error::invalid(format!("its disk has written nothing for {seconds} s")));
        }
    }
}

/// Sends a request, and takes over what the reply says about the run.
pub(super) fn exchange(run: &RunReplicas, node: &str, request: &Request) -> Result<Reply> {
    run.check_running()?;
    let reply = message::ask(&run.peers, node, request)?;
    run.check_running()?;
    match &reply {
        _ if run.summary_in_memory().is_some() => {} // This disk records nothing.
        Reply::Summary(theirs, _) if theirs.run_id.is_some() && run.folder.record()?.is_some() => {
            run.folder.learn_run(&run.peers, node, theirs)?;
            if !request.is_one_off {
                run.add_peer(node, theirs)?;
            }
        }
        Reply::SharedFolder => run.folder.set_shared()?,
        Reply::Summary(..) | Reply::Deleted { .. } => {}
    }
    Ok(reply)
}

fn payload_bytes(disk: &dyn Tier, key: &CheckpointKey, ranks: &BTreeSet<u32>) -> Result<u64> {
    let listing = TierListing::of(disk, key)?;
    let files = ranks.iter().filter_map(|rank| listing.payloads.get(&Rank(*rank))?.first());
    files.map(|file| Ok(disk.open(&key.file(file))?.len())).sum()
}
