//! Makes this node's parity of the chosen step, if the job has parity in place of replicas.
//!
//! A rank sends nothing then: the other nodes of its group read its slot. It reports when its own node has
//! its parity, so after all ranks have reported, every shard is covered.
//!
//! # Invariants
//!
//! - One rank of a node does the work, and the others wait for its result.
//! - A node has the parity of two steps: the newest one that all nodes have, and the next.

use std::time::Duration;

use super::{AGAIN, PATIENCE, PeerLane};
use crate::{
    cluster::{
        decisions::RankProgress,
        parity::{
            build::{Group, build},
            free,
        },
        shared::Protection,
    },
    config::redundancy::Redundancy,
    error::{Error, Result},
    format::paths::CheckpointKey,
    persist::{activity, save::Level},
    util::{
        backoff::Backoff,
        clock::Deadline,
        events::{add, add_time},
        files::sweep_dead,
        notify::locked,
    },
};

impl PeerLane {
    /// How long `step` may take. The step that the job resumed from has to wait until lost shards are rebuilt
    /// from parity, which reads several times their bytes, and until adopted shards are on this node.
    pub(super) fn time_for(&self, step: u64) -> Duration {
        let config = &self.context.config;
        let earlier = &self.context.earlier;
        let may_wait = config.redundancy != Redundancy::Copies || earlier.parent_has_other_savers;
        if may_wait && self.context.is_parent(step) {
            config.peer_wait.max(config.disk_wait)
        } else {
            config.peer_wait
        }
    }

    /// Returns the digest to report, or `None` if the job has whole replicas or the group has no shard.
    pub(super) fn make_parity(
        &self,
        key: &CheckpointKey,
        deadline: &Deadline,
    ) -> Result<Option<String>> {
        let clock = &*self.context.clock;
        let backoff = Backoff::new(AGAIN / 32, AGAIN);
        let mut patience = None;
        let mut pause = backoff.min;
        loop {
            let made = match self.protection() {
                Ok(Protection::Copies) => return Ok(None),
                Ok(Protection::Parity(group)) => self.try_parity(key, &group),
                Err(_) if self.context.config.redundancy == Redundancy::Copies => return Ok(None),
                Err(e) => Err(e),
            };
            let trouble = match made {
                Ok(digest) => return Ok(digest),
                Err(e @ Error::BudgetPending { .. }) => {
                    pause = AGAIN;
                    e
                }
                Err(e @ (Error::Damaged { .. } | Error::Budget { .. })) => return Err(e),
                Err(e) => e,
            };
            self.context.lifecycle.check()?;
            let patience = patience.get_or_insert_with(|| Deadline::after(clock, PATIENCE));
            if patience.left(clock).is_none() {
                self.note_trouble();
            }
            if deadline.left(clock).is_none() {
                return Err(
                    deadline.passed("the shards of this node's parity group", trouble.chain())
                );
            }
            if self.is_superseded(key) || self.has_failed(key.step.0)? {
                return Err(trouble);
            }
            clock.pause(pause);
            pause = backoff.after(pause);
        }
    }

    fn try_parity(&self, key: &CheckpointKey, group: &Group) -> Result<Option<String>> {
        let reporting: usize = group.iter().map(|(_, ranks)| ranks.len()).sum();
        let group = &self.group_for(key.step.0, group)?;
        if group.iter().all(|(_, shards)| shards.is_empty()) {
            return Ok(None);
        }
        let mut built = locked(&self.node.parity);
        if let Some((_, digest)) = built.as_ref().filter(|(built, _)| built == key) {
            return Ok(Some(digest.clone()));
        }
        let mut needed = self.needed_by(&self.peers.network.me());
        needed.push(key.clone());
        self.free_parity(&needed)?;
        // An agent that was killed in the middle of this has left a file of the full size.
        sweep_dead(&self.context.config.ram_dir(), Duration::ZERO)?;
        let shard = self.shards.get(key.step.0);
        let counters = &self.context.event_log.counters;
        let moved = activity::meter(&self.context, key.step.0, RankProgress::Held, 0);
        let progress = |bytes| {
            moved(bytes);
            shard.iter().for_each(|shard| shard.save.add_bytes(Level::Peer, bytes));
            add(&counters.peer_bytes, bytes);
            self.peers.network.pace(bytes);
            if self.has_failed(key.step.0)? {
                return Err(Error::unavailable(
                    "the parity of this step could not be computed on another node",
                ));
            }
            self.context.lifecycle.check()
        };
        let begun = self.context.clock.monotonic();
        let hash = build(&self.peers, &*self.context.ram, (key, group), &progress)?;
        // The checkpoint is safe once so many ranks have reported the same layout.
        let digest = format!("{reporting}:{hash}");
        add_time(&counters.peer_ns, self.context.clock.monotonic().saturating_sub(begun));
        Ok(Some(built.insert((key.clone(), digest)).1.clone()))
    }

    /// Deletes this node's parity, but for the `needed` checkpoints and newer ones.
    pub(super) fn free_parity(&self, needed: &[CheckpointKey]) -> Result<()> {
        let newest = (self.context.record.attempt.number, needed.iter().map(|key| key.step).max());
        let may_go = |key: &CheckpointKey| {
            (key.attempt.number, Some(key.step)) < newest && !needed.contains(key)
        };
        free(&*self.context.ram, may_go)
    }
}
