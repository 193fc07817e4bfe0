//! A rank's wait for the disk replica of its shard, between its own write and the seal.
//!
//! # Invariants
//!
//! - A step is sealed only after every shard has its disk replica, or its rank has warned that it has none.
//! - The rank waits for the replica in the holder's RAM first, so that the shard crosses the network once.
//! - The wait needs no slot, so it delays no save. If it is long, it delays no write either (`unreplicated`).

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use super::DiskLane;
use crate::{
    catalog::disk_replicas::{Best, Rules},
    cluster::decisions::RankProgress,
    config::job::is_marked_as_shared,
    error::{Error, Result},
    format::paths::CheckpointKey,
    persist::activity::{meter, time_left},
    persist::{
        context::PersistContext,
        disk_replicas::{
            DiskReplicaTarget,
            new_steps::{Outcome, SavingRank},
            stand_in::StandIn,
        },
        peers::PeerLane,
        plan::free::{LaneView, Round},
    },
    restore::probe::filesystem,
    util::{clock::Deadline, notify::locked},
};

/// How long the choice of a step for other nodes may come after this rank has written it to disk.
const CHOSEN_WITHIN: Duration = Duration::from_secs(1);

const SHARED: &str = "the nodes share the run's folder";

pub(super) struct DiskReplica {
    context: Arc<PersistContext>,
    peers: Arc<PeerLane>,
    target: DiskReplicaTarget,
    /// Set by [`start`](Self::start). `None`: the run has no disk replicas.
    joined: OnceLock<Option<(SavingRank, Rules)>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    wait: Option<Wait>,
    /// The last step got no replica, and that was logged.
    is_failing: bool,
    is_shared: bool,
}

#[derive(Clone, Copy)]
struct Wait {
    step: u64,
    since: Duration,
    deadline: Deadline,
    is_over: bool,
}

impl DiskLane {
    /// What this lane is doing, for the slot of `key`. A shard that is written needs no slot while it waits
    /// for the disk replicas of all ranks, or for their replicas in RAM.
    pub(in crate::persist) fn view_of(&self, key: &CheckpointKey) -> LaneView {
        let in_ram = self.peers.as_ref().is_some_and(|peers| peers.replicas() > 0);
        let has_replicas = in_ram || self.has_disk_replicas();
        let state = locked(&self.state);
        let now = state.now.as_ref();
        LaneView {
            round: now.map(|now| {
                if now.own_write.is_some() && has_replicas { Round::Copied } else { Round::Reading }
            }),
            has_reported: now.is_some_and(|now| now.may_have_reported),
            is_this_slot: now.is_some_and(|now| self.context.key_of(now.step) == *key),
            is_away: state.trouble.is_some(),
        }
    }

    /// Whether new steps get disk replicas.
    pub(super) fn has_disk_replicas(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.active().is_some())
    }

    /// The pins of this disk have changed.
    pub(in crate::persist) fn share_pins(&self) {
        let joined = self.replica.as_ref().and_then(|replica| replica.joined.get()?.as_ref());
        joined.into_iter().for_each(|(rank, _)| rank.share_changes());
    }
}

impl DiskReplica {
    pub(super) fn new(
        context: Arc<PersistContext>,
        peers: Arc<PeerLane>,
        target: DiskReplicaTarget,
    ) -> Self {
        Self { context, peers, target, joined: OnceLock::new(), state: Mutex::default() }
    }

    /// Why the run has no disk replicas, if it has none.
    fn why_off(&self) -> Option<&'static str> {
        let config = &self.context.config;
        let is_shared = || match filesystem(&config.home()) {
            // It may be a node's own disk. Without an answer, the first step finds that out.
            Ok(found) if found.name == "fuse" => {
                self.target.run.is_folder_shared(self.context.record.attempt).unwrap_or(false)
            }
            found => found.is_ok_and(|found| found.is_network),
        };
        match self.target.setting {
            Some(false) => Some("disk_replicas is False"),
            None if self.peers.replicas() == 0 => {
                Some("replicas is 0 (disk_replicas=True turns them on)")
            }
            Some(true) | None => {
                (is_marked_as_shared(&config.home()) || is_shared()).then_some(SHARED)
            }
        }
    }

    /// Whether a step has shown that the nodes share the run's folder.
    pub(super) fn was_found_shared(&self) -> bool {
        locked(&self.state).is_shared
    }

    fn log_off(&self, why: &str) {
        if self.context.config.leads() {
            let text = format!(
                "no other node keeps a copy of the checkpoints on this node's disk, because {why}"
            );
            self.context.event_log.info("no_disk_replicas", None, text);
        }
    }

    /// Joins the disk replicas of this node, unless that is done. It writes to disk, so the lane's thread
    /// calls it and the restore does not wait. After a failure the next call tries again.
    pub(super) fn start(&self) {
        if self.joined.get().is_some() {
            return;
        }
        let context = &self.context;
        let why_off = self.why_off();
        let config = &context.config;
        let attempt = context.record.attempt;
        let mut rules = self.rules(why_off.is_none());
        if let Some(best) = &mut rules.best
            && let Some(earlier) = self.best_of_earlier_start(best.count)
        {
            *best = earlier;
        }
        let run = self.target.run.clone();
        let id = (attempt, config.rank);
        match SavingRank::join(run, id, rules.clone(), context.notifier.clone()) {
            Ok(rank) => {
                self.joined.get_or_init(|| rank.map(|rank| (rank, rules)));
                why_off.into_iter().for_each(|why| self.log_off(why));
            }
            Err(e) => tracing::debug!("could not set up disk replicas: {}", e.chain()),
        }
    }

    /// The last decision about the best checkpoints, if it still holds: this start continues after the steps
    /// that it covers, and keeps as many.
    fn best_of_earlier_start(&self, count: usize) -> Option<Best> {
        let record = &self.context.record;
        let resumed = record.parent.filter(|_| !record.rollback)?;
        let best = self.target.run.recorded_best()?;
        (best.count == count && best.upto <= resumed.step).then_some(best)
    }

    /// Whether an earlier start has decided that `key` is not among the best.
    pub(super) fn was_ranked_out(&self, key: &CheckpointKey) -> bool {
        let joined = self.joined.get().and_then(Option::as_ref);
        let best = joined.and_then(|(_, rules)| rules.best.as_ref());
        best.is_some_and(|best| key.step.0 < best.upto && !best.keys.contains(key))
    }

    fn rules(&self, is_on: bool) -> Rules {
        let config = &self.context.config;
        let policy = config.disk_rules().policy;
        Rules {
            attempt: self.context.record.attempt.number,
            is_on,
            is_forced: self.target.setting == Some(true),
            keep_last: policy.keep_last,
            disk_every: policy.every,
            keep_every: policy.keep_every,
            best: config.keep_best.map(|count| Best { count, ..Best::default() }),
        }
    }

    /// Has another node write this rank's shards of `step`, of about `bytes`, in place of this node.
    pub(super) fn stand_in(&self, step: u64, bytes: u64) -> Result<StandIn> {
        let context = &*self.context;
        if let Some(why) = self.why_off().or(locked(&self.state).is_shared.then_some(SHARED)) {
            return Err(Error::invalid(why));
        }
        let key = context.key_of(step);
        let ranks = context.own_shards(step)?;
        if context.is_earlier(step) {
            // The other node reads them here, and this rank may never have had them.
            ranks.iter().try_for_each(|rank| context.bring_here(&key, *rank).map(drop))?;
        }
        let moved = meter(context, step, RankProgress::OnDisk, bytes);
        StandIn::store(
            &self.target.run,
            (context, self.rules(true)),
            (key, ranks.iter().map(|rank| rank.0).collect(), bytes),
            self.peers.first_holder().as_deref(),
            &|bytes| context.lifecycle.check().map(|()| moved(bytes)),
        )
    }

    /// The rank, if new steps get disk replicas.
    fn active(&self) -> Option<&SavingRank> {
        let (rank, rules) = self.joined.get()?.as_ref()?;
        (rules.is_on && !locked(&self.state).is_shared).then_some(rank)
    }

    /// Called after this rank has written `step` to its own disk; true while the seal has to wait. That write
    /// `took` so long, and `limit` is the deadline of the whole step.
    pub(super) fn is_pending(&self, step: u64, took: Duration, limit: &Deadline) -> bool {
        let Some(rank) = self.active() else { return false };
        let clock = &*self.context.clock;
        let config = &self.context.config;
        let wait = {
            let mut state = locked(&self.state);
            state.wait.take_if(|wait| wait.step != step);
            *state.wait.get_or_insert_with(|| {
                // The holder's disk writes for two nodes, and may be slower than this one.
                let allowed = config.peer_wait + 4 * took;
                let left =
                    time_left(&self.context, step, RankProgress::OnDisk, limit).unwrap_or_default();
                let deadline = Deadline::after(clock, allowed.min(left / 2));
                Wait { step, since: clock.monotonic(), deadline, is_over: false }
            })
        };
        if wait.is_over {
            return false;
        }
        let may_be_chosen = clock.monotonic().saturating_sub(wait.since) < CHOSEN_WITHIN;
        let outcome = if wait.deadline.left(clock).is_none() {
            Some(Outcome::Failed(wait.deadline.passed("the other node", "").chain()))
        } else if self.peers.is_about_to_send(step, may_be_chosen) {
            None
        } else {
            match self.context.shards_of(step, &[config.rank]) {
                Ok(shards) if shards.is_empty() => Some(Outcome::Stored),
                Ok(shards) => {
                    let key = self.context.key_of(step);
                    let holder = self.peers.first_holder();
                    rank.replicate(&key, shards.into_iter().collect(), holder)
                }
                Err(e) => Some(Outcome::Failed(e.chain())),
            }
        };
        let Some(outcome) = outcome else { return true };
        let mut state = locked(&self.state);
        state.wait = Some(Wait { is_over: true, ..wait });
        let was_failing =
            std::mem::replace(&mut state.is_failing, matches!(outcome, Outcome::Failed(_)));
        match outcome {
            Outcome::SharedFolder => {
                state.is_shared = true;
                self.log_off(SHARED);
            }
            Outcome::Failed(why) if !was_failing && rank.is_first() => {
                let text = format!(
                    "step {step} has no disk replica, so a power cut together with the loss of this node \
                     would lose it: {why}"
                );
                self.context.event_log.warn("no_disk_replicas", Some(step), text);
            }
            Outcome::Failed(_) | Outcome::Stored => {}
        }
        false
    }

    /// Records which checkpoints are the best, for the nodes that hold replicas and run no rank.
    pub(super) fn set_best(&self, best: Best) {
        let Some(Some((rank, rules))) = self.joined.get() else { return };
        if let Err(e) = rank.set_rules(Rules { best: Some(best), ..rules.clone() }) {
            tracing::warn!("could not record the best checkpoints for other nodes: {}", e.chain());
        }
    }

    /// Retention has run. `current` is the step that the lane seals next.
    pub(super) fn was_retained(&self, current: Option<u64>) {
        locked(&self.state).wait.take_if(|wait| Some(wait.step) != current);
        let current = current.map(|step| self.context.key_of(step));
        self.joined
            .get()
            .into_iter()
            .flatten()
            .for_each(|(rank, _)| rank.was_retained(current.as_ref()));
    }
}
