//! Sends pointers to a run's steps to a few nodes outside the job (`catalog::pointer`).
//!
//! # Invariants
//!
//! - The first step of an attempt is sealed only after its pointers were sent. No later seal waits for them.
//! - At most one pointer of a job is on its way. Of those that wait, only the newest is sent.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use super::PeerLane;
use crate::{
    catalog::{attempt::Parent, pointer::Pointer},
    cluster::{Peers, notice::Notice, shared::LocalSavers},
    util::notify::locked,
};

/// How many nodes get a pointer.
const COPIES: usize = 4;

/// The pointers of one attempt that are still to be sent.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    has_sent: bool,
    has_step_in_ram: bool,
    is_sending: bool,
    next: Option<Pointer>,
}

impl PeerLane {
    /// For the leader: reports to nodes outside the job that all shards of `step` are on disk.
    pub(in crate::persist) fn point_to(&self, step: u64) {
        if self.context.is_earlier(step) {
            return; // Its shards may be on the nodes of an earlier attempt.
        }
        let mut outbox = locked(&self.pointers);
        outbox.next = Some(self.pointer(step));
        if std::mem::replace(&mut outbox.is_sending, true) {
            return;
        }
        let is_first = !std::mem::replace(&mut outbox.has_sent, true);
        drop(outbox);
        let (peers, job, outbox) = (self.peers.clone(), self.node.clone(), self.pointers.clone());
        let chosen = outside(&peers, &job);
        if is_first || chosen.is_empty() {
            return send_all(&peers, &chosen, &outbox);
        }
        let thread = std::thread::Builder::new().name("tierkeep-pointer".into());
        if thread.spawn(move || send_all(&peers, &chosen, &outbox)).is_err() {
            locked(&self.pointers).is_sending = false; // The next seal tries again.
        }
    }

    /// Leaves evidence that this attempt has `step` in RAM. Only the first call has an effect.
    pub(in crate::persist) fn point_to_ram(&self, step: u64) {
        if std::mem::replace(&mut locked(&self.pointers).has_step_in_ram, true) {
            return;
        }
        self.keep_roster();
        if self.context.config.leads() {
            let mut pointer = self.pointer(step);
            pointer.is_in_ram = true;
            Notice::Sealed(pointer).send(&self.peers, &outside(&self.peers, &self.node));
        }
    }

    fn pointer(&self, step: u64) -> Pointer {
        let (record, me) = (&self.context.record, self.peers.network.me());
        let others = self.node.nodes.get().into_iter().flat_map(|all| all.keys());
        let nodes = std::iter::once(&me).chain(others.filter(|node| **node != me)).cloned();
        let checkpoint = Parent { attempt: record.attempt, step };
        let mut pointer = Pointer::new(record.run_id, checkpoint, nodes);
        pointer.has_bucket = self.bucket.is_some();
        pointer
    }
}

/// Live nodes outside the job, spread over the cluster, because neighbours often fail together.
fn outside(peers: &Peers, job: &LocalSavers) -> Vec<String> {
    let members = peers.members();
    let inside: BTreeSet<&str> =
        job.nodes.get().into_iter().flat_map(|all| all.keys()).map(String::as_str).collect();
    let all: Vec<&str> = members.neighbours().filter(|node| !inside.contains(node)).collect();
    let apart = (all.len() / COPIES).max(1);
    all.into_iter().step_by(apart).take(COPIES).map(String::from).collect()
}

fn send_all(peers: &Peers, nodes: &[String], outbox: &Arc<Mutex<Outbox>>) {
    let next = || {
        let mut outbox = locked(outbox);
        outbox.is_sending = outbox.next.is_some();
        outbox.next.take()
    };
    std::iter::from_fn(next).for_each(|pointer| Notice::Sealed(pointer).send(peers, nodes));
}
