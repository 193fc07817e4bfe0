//! Drains a node that is about to go away: checkpoints that are only in RAM go to disk before a
//! deadline.
//!
//! # Invariants
//!
//! - Runs without any checkpoint on disk go first, because they have the most to lose.
//! - A run whose disk hangs does not keep the others waiting. Each run has its share of the time.
//! - A checkpoint is reported as durable only if it is sealed.
//! - A drain beside a job that trains on waits for the step that was newest at the call, not for later ones.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use tierkeep_proto::peer::{Drain, request::Ask};

use super::{AgentServer, rank::HostedRank};
use crate::util::{
    clock::{Clock, Deadline, SystemClock},
    failed_saves::Stage,
    notify::locked,
};

/// What a drain did for one rank.
#[derive(Clone, Debug)]
pub struct Drained {
    /// The run's directory.
    pub destination: PathBuf,
    /// The rank.
    pub rank: u32,
    /// The newest step that is complete in RAM. If the job trains on, the step that the drain has stored.
    pub in_ram: Option<u64>,
    /// The newest step that is sealed on disk.
    pub on_disk: Option<u64>,
    /// Nothing is lost if this node loses its memory.
    pub durable: bool,
    /// Why `durable` is false, if that is known.
    pub trouble: Option<String>,
}

/// A rank, and how long a drain waits for it.
struct Goal {
    hosted: Arc<HostedRank>,
    /// This step or a newer one is enough while the job trains on. `None`: only its newest step is.
    step: Option<u64>,
}

impl Goal {
    /// The stored step, if it is enough although a newer one is only in RAM.
    fn stored_step(&self) -> Option<u64> {
        let (_, persister) = self.hosted.session.running()?;
        let trains_on = self.hosted.gone_for(&SystemClock).is_none() && !persister.is_stopping();
        let stored = persister.sealed().max(persister.in_bucket());
        stored.filter(|_| trains_on && self.step.is_some() && stored >= self.step)
    }

    fn is_reached(&self) -> bool {
        self.hosted.is_drained() || self.stored_step().is_some()
    }

    fn result(&self) -> Drained {
        let drained = self.hosted.drained();
        match self.stored_step().filter(|_| !drained.durable) {
            Some(step) => Drained { in_ram: Some(step), durable: true, ..drained },
            None => drained,
        }
    }
}

fn flush_unless_reached(run: &[Goal]) {
    if !run.iter().all(|goal| goal.stored_step().is_some()) {
        flush(&Vec::from_iter(run.iter().map(|goal| goal.hosted.clone())));
    }
}

/// How often a drain checks its progress.
const LOOK: Duration = Duration::from_millis(20);

const LEADER_WITHIN: Duration = Duration::from_secs(1);

/// Flushes the ranks of one run. Only the leader chooses steps for disk, and it may be on another node.
pub(super) fn flush(hosted_ranks: &[Arc<HostedRank>]) {
    hosted_ranks.iter().for_each(|hosted| hosted.flush_now());
    let waiting = hosted_ranks.iter().filter(|hosted| !hosted.is_stored());
    let request = waiting.filter_map(|hosted| {
        let (record, persister) = hosted.session.running()?;
        let storage = &hosted.session.storage;
        let peers = storage.peers.as_ref().filter(|_| !persister.is_in_round())?;
        Some((peers, record.attempt))
    });
    for (peers, attempt) in request.take(1) {
        let leader =
            peers.cluster.led(&peers.location).filter(|led| led.node != peers.network.me());
        let ask = Ask::Drain(Drain { attempt: attempt.dir() });
        if let Some(Err(e)) = leader.map(|led| peers.ask_within(&led.node, ask, LEADER_WITHIN)) {
            tracing::debug!("could not ask the leader to write the newest step: {}", e.chain());
        }
    }
}

impl AgentServer {
    /// Writes all checkpoints that are only in RAM to disk, whatever the schedules say. Returns what is
    /// on disk after `within`. Trainers keep running. Their ranks on other nodes write the step too.
    #[must_use]
    pub fn drain(&self, within: Duration) -> Vec<Drained> {
        self.drain_to(within, |_| None)
    }

    /// The same, but steps that a job saves after the call need not arrive, unless it stops meanwhile. A job
    /// that saves faster than its disk writes would otherwise never let a drain succeed.
    #[must_use]
    pub fn drain_beside_jobs(&self, within: Duration) -> Vec<Drained> {
        self.drain_to(within, |hosted| hosted.drained().in_ram)
    }

    fn drain_to(&self, within: Duration, step: fn(&HostedRank) -> Option<u64>) -> Vec<Drained> {
        let deadline = Deadline::after(&self.clock, within);
        let mut runs: BTreeMap<PathBuf, Vec<Goal>> = BTreeMap::new();
        let (hosted_ranks, unseen) =
            self.ranks_by(&Deadline::after(&self.clock, within.min(BUSY_WAIT)));
        for hosted in hosted_ranks {
            let run = runs.entry(hosted.session.storage.config.destination.clone()).or_default();
            run.push(Goal { step: step(&hosted), hosted });
        }
        let mut runs: Vec<Vec<Goal>> = runs.into_values().collect();
        runs.sort_by_key(|run| run.iter().map(|goal| goal.hosted.drained().on_disk).min());
        let mut left = runs.len();
        for run in &runs {
            flush_unless_reached(run);
            let share =
                deadline.left(&self.clock).unwrap_or_default() / u32::try_from(left).unwrap_or(1);
            let turn = Deadline::after(&self.clock, share);
            left -= 1;
            while !run.iter().all(Goal::is_reached) && turn.left(&self.clock).is_some() {
                self.clock.pause(LOOK);
                // A disk that refused the step before may have room now.
                flush_unless_reached(run);
            }
        }
        // Use the rest of the time for runs that were not finished in their own share.
        while !runs.iter().flatten().all(Goal::is_reached) && deadline.left(&self.clock).is_some() {
            self.clock.pause(LOOK);
            runs.iter().for_each(|run| flush_unless_reached(run));
        }
        runs.iter().flatten().map(Goal::result).chain(unseen).collect()
    }

    /// Sets why this node is about to go away, or `None` if it stays after all. As long as it is about
    /// to go away, the newest step goes to disk and to the bucket at once, and newer ones from time to
    /// time (`persist/drain.rs`). The caller also has to report this to other nodes
    /// ([`Network::leaving`](crate::cluster::Network::leaving)). They then send nothing here that can
    /// go elsewhere.
    pub fn leave(&self, why: Option<&str>) {
        let mut leaving = locked(&self.leaving);
        if leaving.as_deref() != why {
            *leaving = why.map(String::from);
            self.node.changed.notify();
        }
    }

    /// Why this node is about to go away, if it is.
    #[must_use]
    pub fn leaving(&self) -> Option<String> {
        locked(&self.leaving).clone()
    }

    /// Informs each rank's persister whether a node of its run is about to go away.
    pub(super) fn take_leave(&self) {
        let members = self.node.network.get().map(|network| self.node.cluster.members(&**network));
        let away = members.map(|members| members.leaving.clone()).unwrap_or_default();
        let own = locked(&self.leaving).is_some();
        for hosted in self.node.hosted_ranks() {
            let Some((_, persister)) = hosted.session.running() else { continue };
            // Only the leader knows the nodes of the other ranks. It chooses the steps for all ranks.
            let others = || !away.is_disjoint(&locked(&hosted.session.leading().nodes));
            persister.leave(own || (!away.is_empty() && others()));
        }
    }

    /// All ranks, including those that another thread is opening or closing. If such a rank is still
    /// locked after `deadline`, it is in the second list, with the reason.
    fn ranks_by(&self, deadline: &Deadline) -> (Vec<Arc<HostedRank>>, Vec<Drained>) {
        let mut hosted_ranks = Vec::new();
        let mut unseen = Vec::new();
        for ((destination, rank), rank_entry) in self.node.rank_entries() {
            if let Some(taken) = rank_entry.lock_by(&self.clock, deadline) {
                hosted_ranks.extend(taken.clone());
            } else {
                let trouble = Some("a process is opening or closing the rank right now".into());
                let in_ram = None;
                let on_disk = None;
                let durable = false;
                unseen.push(Drained { destination, rank, in_ram, on_disk, durable, trouble });
            }
        }
        (hosted_ranks, unseen)
    }
}

/// How long a drain waits for a rank that another thread is opening or closing.
const BUSY_WAIT: Duration = Duration::from_secs(2);

impl HostedRank {
    /// Writes the newest step to disk now, whatever the schedule says.
    pub(super) fn flush_now(&self) {
        if let Some((_, persister)) = self.session.running() {
            persister.flush_now();
        }
    }

    /// Whether the agents have sealed the newest step without the ranks of a lost node.
    pub(super) fn is_rescued(&self) -> bool {
        self.session.running().is_some_and(|(_, persister)| persister.rescued().is_some())
    }

    pub(super) fn is_stored(&self) -> bool {
        self.is_durable() || self.is_rescued()
    }

    fn is_replaced(&self) -> bool {
        self.session.running().is_some_and(|(_, persister)| persister.is_fenced())
    }

    /// Whether a drain has nothing to wait for. A rank of an earlier start writes nothing.
    fn is_drained(&self) -> bool {
        self.is_stored() || self.is_replaced()
    }

    fn drained(&self) -> Drained {
        let replaced = "the job was restarted since: see `tierkeep status` for what it still needs";
        let config = &self.session.storage.config;
        let running = self.session.running();
        let persister = running.as_ref().map(|(_, persister)| persister);
        Drained {
            destination: config.destination.clone(),
            rank: config.rank,
            in_ram: persister.and_then(|c| c.newest()).map(|key| key.step.0),
            on_disk: persister.and_then(|c| c.sealed().max(c.rescued())),
            durable: self.is_stored(),
            trouble: self
                .failed_saves()
                .remove(&Stage::Disk)
                .filter(|it| it.is_current)
                .map(|it| it.reason)
                .or_else(|| (self.is_replaced() && !self.is_stored()).then(|| replaced.into())),
        }
    }
}
