//! Sends pointers to a run's steps to a few nodes outside the job (`catalog::pointer`).
//!
//! # Invariants
//!
//! - The first step of an attempt is written to disk only after its pointer to RAM was sent, and is sealed
//!   only after its pointer to disk was sent. No later step waits for a pointer.
//! - At most one pointer of a job is sent in the background. Of those that wait, only the newest is sent.
//! - While no live node has the newest pointer, it is sent again, to other nodes if there are any.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use super::PeerLane;
use crate::{
    catalog::{attempt::Parent, pointer::Pointer},
    cluster::{Peers, notice::Notice, shared::LocalSavers},
    util::{notify::locked, thread},
};

/// How many nodes get a pointer.
const COPIES: usize = 4;

/// How often the leader checks that a live node has the newest pointer.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// The newest pointer of an attempt, and what became of it.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    has_step: bool,
    newest: Option<Pointer>,
    is_due: bool,
    is_sending: bool,
    /// The nodes that accepted the last pointer that was sent.
    holders: Vec<String>,
    /// How often no node accepted a pointer. Each time, the choice of nodes moves on by one.
    misses: usize,
    /// Why no node accepted the last pointer.
    failure: Option<String>,
    /// No live node had the newest pointer at the last check.
    was_missing: bool,
    has_warned: bool,
    check_after: Duration,
}

impl PeerLane {
    /// For the leader: reports to nodes outside the job that all shards of `step` are on disk.
    pub(in crate::persist) fn point_to(&self, step: u64) {
        if self.context.is_earlier(step) {
            return; // Its shards may be on the nodes of an earlier attempt.
        }
        let mut outbox = locked(&self.pointers);
        let before = outbox.newest.replace(self.pointer(step));
        outbox.has_step = true;
        drop(outbox);
        if before.is_none_or(|before| before.is_in_ram) {
            send(&self.peers, &self.node, &self.pointers)
        } else {
            self.send_in_background()
        }
    }

    /// Leaves evidence that this attempt has `step` in RAM, unless there is evidence of any step.
    pub(in crate::persist) fn point_to_ram(&self, step: u64) {
        if std::mem::replace(&mut locked(&self.pointers).has_step, true) {
            return;
        }
        self.keep_roster();
        // A run without a disk has its records in the bucket, where every node finds them.
        if self.context.config.leads() && !self.context.is_bucket_only() {
            let mut pointer = self.pointer(step);
            pointer.is_in_ram = true;
            locked(&self.pointers).newest = Some(pointer);
            send(&self.peers, &self.node, &self.pointers);
        }
    }

    /// Sends the newest pointer again if no live node has it, and warns once if that fails too.
    pub(in crate::persist) fn repair_pointer(&self) {
        let mut outbox = locked(&self.pointers);
        let now = self.context.clock.monotonic();
        if outbox.newest.is_none() || now < outbox.check_after {
            return;
        }
        outbox.check_after = now + CHECK_EVERY;
        let members = self.peers.members();
        let is_missing = !outbox.holders.iter().any(|node| members.alive.contains(node));
        let was_missing = std::mem::replace(&mut outbox.was_missing, is_missing);
        if let Some(why) = outbox.failure.take().filter(|_| was_missing)
            && !std::mem::replace(&mut outbox.has_warned, true)
        {
            let text = format!(
                "no node outside the job could record that this run has checkpoints. If all nodes of the \
                 job are lost, a restart on other nodes may begin at an older step or at step 0. Check the \
                 agents and the run's path on: {why}"
            );
            self.context.event_log.warn("run_not_recorded", None, text);
        }
        drop(outbox);
        if is_missing {
            self.send_in_background();
        }
    }

    fn send_in_background(&self) {
        let peers = self.peers.clone();
        let job = self.node.clone();
        let outbox = self.pointers.clone();
        let has_nodes = !outside(&peers, &job, 0).is_empty();
        let mut state = locked(&self.pointers);
        state.is_due = has_nodes;
        if !has_nodes {
            return state.holders.clear();
        }
        if state.is_sending {
            return;
        }
        let work = move || {
            let next = || {
                let mut outbox = locked(&outbox);
                outbox.is_sending = std::mem::take(&mut outbox.is_due);
                outbox.is_sending
            };
            while next() {
                send(&peers, &job, &outbox);
            }
        };
        state.is_sending = thread::spawn("tierkeep-pointer", work).is_ok();
        if !state.is_sending {
            state.holders.clear();
        }
    }

    fn pointer(&self, step: u64) -> Pointer {
        let record = &self.context.record;
        let me = self.peers.network.me();
        let others = self.node.nodes.get().into_iter().flat_map(|all| all.keys());
        let nodes = std::iter::once(&me).chain(others.filter(|node| **node != me)).cloned();
        let checkpoint = Parent { attempt: record.attempt, step };
        let mut pointer = Pointer::new(record.run_id, checkpoint, nodes);
        pointer.has_bucket = self.context.config.bucket.is_some();
        pointer
    }
}

/// Live nodes outside the job, spread over the cluster, because neighbours often fail together.
fn outside(peers: &Peers, job: &LocalSavers, shift: usize) -> Vec<String> {
    let members = peers.members();
    let inside: BTreeSet<&str> =
        job.nodes.get().into_iter().flat_map(|all| all.keys()).map(String::as_str).collect();
    let mut all: Vec<&str> = members.neighbours().filter(|node| !inside.contains(node)).collect();
    let shift = shift % all.len().max(1);
    let apart = (all.len() / COPIES).max(1);
    all.rotate_left(shift);
    all.into_iter().step_by(apart).take(COPIES).map(String::from).collect()
}

/// Sends the newest pointer, and records which nodes have accepted it.
fn send(peers: &Peers, job: &LocalSavers, outbox: &Mutex<Outbox>) {
    let state = locked(outbox);
    let (Some(pointer), misses) = (state.newest.clone(), state.misses) else { return };
    drop(state);
    let nodes = outside(peers, job, misses);
    let answers = Notice::Pointer(pointer.clone()).answers_of(peers, &nodes);
    let mut state = locked(outbox);
    if state.newest.as_ref().is_some_and(|newest| pointer.is_in_ram && !newest.is_in_ram) {
        return; // The first pointer to disk has overtaken this one.
    }
    let accepted = nodes.iter().zip(&answers).filter(|(_, answer)| answer.is_ok());
    state.holders = accepted.map(|(node, _)| node.clone()).collect();
    state.failure = answers.into_iter().find_map(Result::err).filter(|_| state.holders.is_empty());
    state.misses += usize::from(state.failure.is_some());
}
