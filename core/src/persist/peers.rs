//! Sends this rank's shards to the RAM of other nodes, in the background: one step at a time, the same step
//! on every rank. It has its own thread, beside the one for the disk.
//!
//! The leader records which step goes next: the newest one that is complete in RAM. Every rank sends its
//! shard of that step to as many nodes as it should have replicas, and reports when they hold it. After all
//! ranks have reported, the step survives the loss of nodes.
//!
//! The first step is the one that this start resumed from, wherever it came from and whichever ranks
//! saved it.
//!
//! Owns the step that is being sent, and which nodes hold this rank's shards. Does not own where replicas
//! belong (`cluster::placement`) or how bytes travel (`cluster::send`).
//!
//! # Invariants
//!
//! - A step is reported as being on other nodes only after every rank has the receipts for
//!   all its replicas.
//! - If a holder is lost, is full or refuses, the next node of the placement replaces it. After the
//!   deadline the step fails, and the error names what was missing.

mod adopted;
mod for_disk;
mod holders;
mod last_copy;
mod older_replica;
mod parity;
mod pointers;
mod repair;
mod retain;
mod room;
mod source;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use self::source::OwnShard;
use super::{
    activity,
    context::{PersistContext, Turn},
    disk_replicas::DiskReplicaTarget,
    ledger::Event,
    outcome::Outcome,
    save::{Level, Save},
    shards::RamShards,
    turns::Thread,
};
use crate::{
    catalog::nodes::{Roster, mark_on_peers, marked_on_peers},
    cluster::{
        Peers,
        decisions::{Cause, CauseKind},
        decisions::{RankProgress, StepOutcome},
        send::{Outbound, PeerReceipt, inform, send},
        shared::LocalSavers,
    },
    error::{Error, ErrorKind, Result},
    format::{
        manifest::{ShardManifest, decode, replicated::digests_match},
        paths::{CheckpointKey, ranks},
    },
    restore::priority::wait_within,
    util::{
        clock::Deadline,
        events::{add, add_time},
        failed_saves::Stage,
        failures::Failures,
        notify::locked,
        parallel::parallel_map,
    },
};

/// Pause before nodes are asked again, if there were too few of them.
const AGAIN: Duration = Duration::from_millis(250);

/// How long a save may have to wait for a slot that is kept for replicas, while there are too
/// few nodes for them.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long the first steps of a start wait for a holder in the job that does not answer. The next node still
/// has room then, but only what it needs for its own share. A node outside the job may never answer.
const HOLDER_WITHIN: Duration = Duration::from_secs(3);

/// The step that is being sent to other nodes.
#[derive(Debug)]
struct ReplicaTransfer {
    step: u64,
    deadline: Deadline,
    own_done: bool,
}

/// The replicas of this rank's shards on other nodes.
#[derive(Debug, Default)]
struct ReplicaProgress {
    now: Option<ReplicaTransfer>,
    /// The receipts for the shard that this rank sent last.
    receipts: Vec<PeerReceipt>,
    adopted: adopted::AdoptedReceipts,
    has_released_adopted: bool,
    /// The step before `complete`, and the nodes that have confirmed that they hold `complete`. It is set
    /// while some holder has not confirmed it: until then the others keep the older step.
    unsure: Option<(CheckpointKey, BTreeSet<String>)>,
    /// There are too few nodes, or they do not answer, so no slot is kept for replicas.
    trouble: bool,
    /// Nodes that may hold replicas of this rank's shards.
    holders: BTreeSet<String>,
    /// The nodes that were last asked to take a replica.
    asked: Vec<String>,
    /// The last step has parity, and no receipts.
    has_parity: bool,
    /// Set while the slot of `complete` may have the last copy.
    refusal: Option<last_copy::Refusal>,
    /// Since when a holder of `complete` is known to be lost.
    below: Option<Duration>,
    /// A holder has freed its replica of the resumed step, as it does for the slots of its own ranks.
    is_parent_evicted: bool,
    /// A save waits for the only slot, which holds this step.
    wanted: Option<u64>,
    /// It was logged that the job has given up its optional replicas.
    has_reported_no_room: bool,
}

/// The other nodes of a run, and what they hold already.
pub(crate) struct PeerTarget {
    pub(crate) peers: Peers,
    pub(crate) node: Arc<LocalSavers>,
    /// How many replicas each shard gets.
    pub(crate) replicas: usize,
    /// The newest checkpoint of which all ranks had their replicas, if it is older than the one that this
    /// start resumed from. Other nodes keep it until all ranks have their replicas of a newer one.
    pub(crate) fallback: Option<CheckpointKey>,
    /// Nodes that hold replicas of this rank's shards.
    pub(crate) holders: Vec<String>,
    pub(crate) disks: Option<DiskReplicaTarget>,
}

/// Sends shards to other nodes. See the module's documentation.
pub(super) struct PeerLane {
    context: Arc<PersistContext>,
    shards: Arc<RamShards>,
    peers: Peers,
    replicas: usize,
    node: Arc<LocalSavers>,
    fallback: Option<CheckpointKey>,
    disks: Option<DiskReplicaTarget>,
    state: Mutex<ReplicaProgress>,
    failures: Failures,
    pointers: Arc<Mutex<pointers::Outbox>>,
}

impl PeerLane {
    pub(super) fn new(
        context: Arc<PersistContext>,
        shards: Arc<RamShards>,
        target: PeerTarget,
    ) -> Self {
        let PeerTarget { peers, node, replicas, fallback, holders, disks } = target;
        let holders = holders.into_iter().collect();
        // An earlier agent of this node may have been in this start. A single rank records no decisions.
        let marked = marked_on_peers(&[&*context.ram]).unwrap_or_default();
        let own = marked.into_iter().rfind(|key| context.is_own(key));
        let recorded = context.decisions.newest_on_peers().unwrap_or_default();
        if let Some(step) = recorded.max(own.map(|key| key.step.0)) {
            context.apply(Event::Arrived(Level::Peer, step));
        }
        let state = Mutex::new(ReplicaProgress { holders, ..ReplicaProgress::default() });
        Self {
            context,
            shards,
            peers,
            replicas,
            node,
            fallback,
            disks,
            state,
            failures: Failures::default(),
            pointers: Arc::default(),
        }
    }

    /// The loop of the thread that sends replicas. It returns after the `Persister` was stopped.
    pub(super) fn run(&self) {
        let report = |text| self.context.event_log.warn("peers_failed", None, text);
        self.context.run(Thread::Peers, report, || {
            let has_moved = self.turn()?;
            Ok(Turn::after(has_moved, self.now().is_some()))
        });
    }

    fn turn(&self) -> Result<bool> {
        if self.context.lifecycle.is_fenced() || !self.context.config.saves() {
            return Ok(false);
        }
        self.check_room();
        let chosen = self.choose()?;
        if self.chosen().is_none() && Roster::is_due_at_once(&self.context.record) {
            self.keep_roster();
        }
        let sent = self.send_own()?;
        let watched = self.watch()?;
        Ok(chosen || sent || watched || self.repair()?)
    }

    /// See `cluster::optional`.
    fn are_optional(&self) -> bool {
        self.peers.cluster.optional_replicas.are_optional()
    }

    fn give_up(&self) {
        self.peers.cluster.optional_replicas.give_up(self.context.record.attempt.number);
    }

    fn has_given_up(&self) -> bool {
        self.peers.cluster.optional_replicas.are_given_up(self.context.record.attempt.number)
    }

    fn report_no_room(&self, step: u64) {
        let has_reported = std::mem::replace(&mut locked(&self.state).has_reported_no_room, true);
        if self.context.config.leads() && !has_reported {
            let text = format!(
                "{}, so this job continues without them. Its newest step still survives a crash, \
                 but after the loss of a node it resumes from the shared folder. To keep the replicas, \
                 give the nodes more memory or a larger /dev/shm",
                Error::NoRoomForReplicas
            );
            self.context.event_log.warn("replicas_do_not_fit", Some(step), text);
        }
    }

    /// The step that is being sent.
    pub(super) fn now(&self) -> Option<u64> {
        locked(&self.state).now.as_ref().map(|now| now.step)
    }

    /// The newest step that was ever chosen for other nodes.
    pub(super) fn chosen(&self) -> Option<u64> {
        self.context.ledger().peers.chosen
    }

    /// The newest step of which all ranks have their replicas.
    pub(super) fn complete(&self) -> Option<CheckpointKey> {
        let step = self.context.ledger().peers.sealed?;
        Some(self.context.key_of(step))
    }

    /// Whether `step` or a newer one is about to get its replicas.
    pub(super) fn will_send(&self, step: u64) -> bool {
        let has_holders = self.peers.members().staying.len() >= self.replicas;
        let may_work = self.replicas > 0 && has_holders && self.lost_node().is_none();
        let state = locked(&self.state);
        may_work && !state.trouble && (state.now.is_some() || self.chosen() < Some(step))
    }

    pub(super) fn replicas(&self) -> usize {
        self.replicas
    }

    /// How many of the nodes in `alive` hold each of the shards that were sent last. Parity counts as one.
    pub(super) fn copies(&self, alive: &BTreeSet<String>) -> usize {
        let state = locked(&self.state);
        let parity = usize::from(state.has_parity && self.complete().is_some() && !state.trouble);
        let count = |all: &Vec<PeerReceipt>| all.iter().filter(|r| alive.contains(&r.node)).count();
        let sent = state.adopted.values().chain([&state.receipts]).filter(|all| !all.is_empty());
        // A new rank has no shard of the step that it resumed from, so it lacks no replica.
        let is_new = self.context.earlier.parent_has_other_savers
            && !state.has_parity
            && self.complete().is_some_and(|key| !self.context.is_own(&key));
        parity + sent.map(count).min().unwrap_or(if is_new { self.replicas } else { 0 })
    }

    /// True while closing has to wait for this lane. It does not wait for nodes that are not there, only to
    /// send them the step that this start resumed from.
    pub(super) fn is_busy(&self) -> bool {
        let Some(step) = self.now() else { return false };
        !self.context.is_parent(step)
            || (!self.has_trouble() && self.peers.members().alive.len() > 1)
    }

    /// Chooses the step that this start resumed from, or reads that choice.
    pub(super) fn choose_parent(&self) -> Result<bool> {
        Ok(self.replicas > 0 && self.choose()?)
    }

    /// The step that this start resumed from, or a newer one that it has saved. A start that saves a step
    /// again must leave the replicas of the old one in place, so it sends nothing older.
    fn first_to_send(&self) -> Result<Option<u64>> {
        let record = &self.context.record;
        let recorded = self.context.decisions.copied()?;
        let shards = self.shards.lock();
        let parent = record.parent.filter(|_| !record.replaces).map(|parent| parent.step);
        let parent = parent.filter(|parent| shards.shards.keys().all(|step| step <= parent));
        // The other ranks never go back before the choice of an earlier agent.
        Ok(shards.complete_steps().chain(parent).max().filter(|step| Some(*step) >= recorded))
    }

    /// The leader chooses the next step for other nodes, and the other ranks read its choice.
    fn choose(&self) -> Result<bool> {
        let leads = self.context.config.leads();
        let decisions = &self.context.decisions;
        let is_idle = self.now().is_none();
        let before = self.chosen();
        let newer = |step: &u64| before.is_none_or(|before| *step > before);
        let next = if !leads {
            // A newer choice means that the leader has finished with the older step: it is complete or has
            // failed.
            decisions.copied()?.filter(newer)
        } else if !is_idle {
            None
        } else if before.is_none() {
            self.first_to_send()?
        } else {
            let complete = Vec::from_iter(self.shards.lock().complete_steps());
            self.context.ask(|plan| plan.next(Level::Peer, &complete))
        };
        let Some(step) = next else { return Ok(false) };
        // The outcome of the older step may have arrived together with this choice.
        if !leads && self.watch()? {
            return Ok(true);
        }
        self.confirm_older();
        if leads {
            decisions.copy(step)?;
        }
        let deadline = Deadline::after(&*self.context.clock, self.time_for(step));
        let (old, older) = {
            let shards = self.shards.lock();
            let mut state = locked(&self.state);
            self.context.apply(Event::Began(Level::Peer, step));
            let old = state.now.replace(ReplicaTransfer { step, deadline, own_done: false });
            let older = shards.shards.range(..step).map(|(_, shard)| shard.save.clone());
            (old, older.collect::<Vec<Save>>())
        };
        if let Some(old) = old {
            self.fail(old.step, &"the job moved on to a newer step".into());
        }
        // Older steps cannot be chosen any more.
        for save in &older {
            self.context.set_outcome(save, Level::Peer, Outcome::Passed(step));
        }
        Ok(true)
    }

    /// Sends this rank's shards of the chosen step.
    fn send_own(&self) -> Result<bool> {
        let (step, deadline) = {
            let state = locked(&self.state);
            let Some(now) = state.now.as_ref().filter(|now| !now.own_done) else {
                return Ok(false);
            };
            (now.step, now.deadline)
        };
        if self.context.resuming.delays(&*self.context.clock, wait_within(self.time_for(step))) {
            return Ok(false);
        }
        let decisions = &self.context.decisions;
        let sent = if self.has_given_up() {
            Err(Error::NoRoomForReplicas)
        } else {
            self.protect(step, &deadline)
        };
        match sent {
            Ok((parity, receipts)) => {
                let has_parity = parity.is_some();
                let rank = self.context.config.rank;
                self.context.decisions.progress.report_held(step, rank, parity.as_deref())?;
                // With parity, this rank's shard is safe only after the other nodes have reported too.
                if let Some(shard) = self.shards.get(step).filter(|_| !has_parity) {
                    self.context.set_outcome(&shard.save, Level::Peer, Outcome::ShardArrived);
                }
                let mut state = locked(&self.state);
                state.has_parity = has_parity;
                state.holders.extend(receipts.iter().map(|receipt| receipt.node.clone()));
                state.receipts = receipts;
                if let Some(now) = state.now.as_mut().filter(|now| now.step == step) {
                    now.own_done = true;
                }
            }
            Err(_) if self.context.lifecycle.is_stopped() => {}
            Err(e) => {
                let why = if self.has_given_up() {
                    Cause {
                        kind: CauseKind::NoRoomForReplicas,
                        text: Error::NoRoomForReplicas.to_string(),
                    }
                } else {
                    self.context.blame(Stage::Peer, step, &e)
                };
                match decisions.on_peers(step, StepOutcome::GivenUp(why.clone())) {
                    // This rank had its replicas under an earlier agent.
                    Ok(StepOutcome::Complete) => self.was_completed_before(step),
                    Ok(StepOutcome::GivenUp(first)) => self.fail(step, &first),
                    Err(_) => self.fail(step, &why),
                }
            }
        }
        Ok(true)
    }

    /// Sends a shard to the nodes that the placement chooses, until it has all its replicas.
    fn send_shard(&self, shard: &OwnShard<'_>, deadline: &Deadline) -> Result<Vec<PeerReceipt>> {
        let key = &shard.key;
        let rank = shard.rank;
        let manifest = decode(&shard.manifest, "a manifest in RAM", key, rank)?;
        let begun = self.context.clock.monotonic();
        let mut receipts: Vec<PeerReceipt> = Vec::new();
        let mut refused: BTreeSet<String> = BTreeSet::new();
        let mut trouble: Vec<(String, Error)> = Vec::new();
        let patience = Deadline::after(&*self.context.clock, PATIENCE);
        let waits_for = |node: &str| {
            let is_early = self.context.clock.monotonic() < begun + HOLDER_WITHIN;
            is_early && self.slots_to_come() > 0 && self.ranks_on(node) > 0
        };
        let first = self.holders_with_room(key.step.0, manifest.payload.length);
        loop {
            let held: Vec<String> = receipts.iter().map(|r| r.node.clone()).collect();
            let wanted = self.replicas - held.len();
            let next = self.next_holders(&first, &held, &refused, wanted);
            locked(&self.state).asked.clone_from(&next);
            let sent = self.send_to(&next, shard, &manifest);
            for (node, sent) in next.into_iter().zip(sent) {
                match sent {
                    Ok(receipt) => receipts.push(receipt),
                    // This rank's own bytes are damaged, so another node would refuse them too.
                    Err(e @ Error::Damaged { .. }) => return Err(e),
                    Err(e @ Error::NoRoomForReplicas) if self.are_optional() => {
                        self.give_up();
                        return Err(e);
                    }
                    Err(e) if e.kind() == ErrorKind::Unavailable && waits_for(&node) => {
                        self.context.clock.pause(AGAIN);
                    }
                    Err(e) => {
                        tracing::debug!(
                            "{node} did not accept the replica of {key}, {rank}: {}",
                            e.chain()
                        );
                        add(&self.context.event_log.counters.peer_refused, 1);
                        trouble.push((node.clone(), e));
                        refused.insert(node);
                    }
                }
            }
            if receipts.len() >= self.replicas {
                let took = self.context.clock.monotonic().saturating_sub(begun);
                add_time(&self.context.event_log.counters.peer_ns, took);
                return Ok(receipts);
            }
            self.context.lifecycle.check()?;
            let held: Vec<String> = receipts.iter().map(|r| r.node.clone()).collect();
            if self.next_holders(&first, &held, &refused, 1).is_empty() {
                if patience.left(&*self.context.clock).is_none() || self.has_lost_holders() {
                    self.note_trouble();
                }
                // All nodes were asked. Those that refused may have recovered.
                refused.clear();
                let who = || self.who_is_there(receipts.len(), &trouble);
                if deadline.left(&*self.context.clock).is_none() {
                    return Err(deadline
                        .passed(format!("replicas of {rank}'s shard on other nodes"), who()));
                }
                // The next save needs the slot of this step, so it must not wait for nodes
                // that are not there.
                if self.is_superseded(key) {
                    let why = format!(
                        "it has too few replicas, and a newer step needs its turn: {}",
                        who()
                    );
                    return Err(Error::unavailable(why));
                }
                self.context.clock.pause(AGAIN);
            }
            trouble.drain(..trouble.len().saturating_sub(4));
        }
    }

    /// True if another rank has recorded that `step` failed, or the leader has gone on.
    fn has_failed(&self, step: u64) -> Result<bool> {
        let decisions = &self.context.decisions;
        Ok(matches!(decisions.was_on_peers(step)?, Some(StepOutcome::GivenUp(_)))
            || decisions.copied()? > Some(step))
    }

    fn send_to(
        &self,
        nodes: &[String],
        shard: &OwnShard<'_>,
        manifest: &ShardManifest,
    ) -> Vec<Result<PeerReceipt>> {
        let total = manifest.payload.length * nodes.len() as u64;
        let moved = activity::meter(&self.context, shard.key.step.0, RankProgress::Held, total);
        let arrived = |bytes| {
            moved(bytes);
            shard.save.add_bytes(Level::Peer, bytes);
            add(&self.context.event_log.counters.peer_bytes, bytes);
        };
        parallel_map(nodes.len(), nodes, |node| {
            self.inform(node)?;
            let keep = self.needed_in_ram_of(node, shard, &|| moved(0))?;
            let outbound = Outbound {
                key: &shard.key,
                rank: shard.rank,
                manifest: &shard.manifest,
                payload: &manifest.payload,
                source: shard,
                arrived: &arrived,
                attempt: self.context.record.attempt.number,
                replicas: self.replicas,
                owner: None,
                keep: &keep,
                senders: Arc::strong_count(&self.node),
            };
            send(&self.peers, node, &outbound)
        })
    }

    /// Sends the run's records to a holder, once per start of the job.
    fn inform(&self, node: &str) -> Result<()> {
        let is_informed = locked(&self.node.informed).entry(node.into()).or_default().clone();
        let mut is_informed = locked(&is_informed);
        if !*is_informed {
            inform(&self.peers, node, &[&*self.context.disk, &*self.context.ram])?;
            *is_informed = true;
        }
        Ok(())
    }

    /// Checks whether all ranks have their replicas of the chosen step, and acts on the outcome.
    fn watch(&self) -> Result<bool> {
        let (step, deadline) = {
            let state = locked(&self.state);
            let Some(now) = state.now.as_ref().filter(|now| now.own_done) else {
                return Ok(false);
            };
            (now.step, now.deadline)
        };
        let outcome = match self.context.decisions.was_on_peers(step)? {
            Some(outcome) => Some(outcome),
            None => self.decide(step, &deadline)?,
        };
        match outcome {
            None => return Ok(false),
            Some(StepOutcome::GivenUp(why)) => self.fail(step, &why),
            Some(StepOutcome::Complete) => self.was_completed(step),
        }
        Ok(true)
    }

    /// Records the outcome of the step if this rank can tell it.
    fn decide(&self, step: u64, deadline: &Deadline) -> Result<Option<StepOutcome>> {
        let config = &self.context.config;
        let decisions = &self.context.decisions;
        // If the ranks run on several nodes, only the leader sees how far the others are.
        let judges = config.leads() || !decisions.is_spread();
        let missing = if judges {
            decisions.progress.ranks_missing(step, RankProgress::Held, &config.savers)?
        } else {
            self.context.others()
        };
        if missing.is_empty() {
            let digests = decisions.progress.parity_digests(step)?;
            let why = "the nodes disagree about their parity groups: give all ranks the same \
                       `redundancy`";
            let outcome = if digests_match(digests.iter().map(String::as_str)) {
                StepOutcome::Complete
            } else {
                StepOutcome::GivenUp(why.into())
            };
            return decisions.on_peers(step, outcome).map(Some);
        }
        let left = || activity::time_left(&self.context, step, RankProgress::Held, deadline);
        if judges && left().is_none() {
            let why = format!("{} did not send its shard in time", ranks(&missing));
            return decisions.on_peers(step, StepOutcome::GivenUp(why.into())).map(Some);
        }
        self.shards.set_waiting_for(step, &missing);
        Ok(None)
    }

    /// Marks on this node that all ranks have their replicas of `key`. This comes before any rank reports
    /// it, so that the next leader can read it here even if other nodes are lost.
    pub(super) fn mark_complete(&self, key: &CheckpointKey) {
        if let Err(e) = mark_on_peers(&*self.context.ram, key) {
            tracing::warn!(
                "could not record on this node that {key} is on other nodes: {}",
                e.chain()
            );
        }
    }

    /// The same as [`was_completed`](Self::was_completed), if this rank does not know who holds its replicas.
    /// Then it must tell no holder to free any.
    fn was_completed_before(&self, step: u64) {
        locked(&self.state).holders.clear();
        self.was_completed(step);
    }

    /// All ranks have their replicas of `step`.
    fn was_completed(&self, step: u64) {
        let key = self.context.key_of(step);
        self.keep_roster(); // Some ranks may not have joined before.
        self.mark_complete(&key);
        self.shards.set_outcome(step, Level::Peer, Outcome::Reached);
        let older = {
            let mut state = locked(&self.state);
            state.now.take_if(|now| now.step == step);
            (state.trouble, state.refusal) = (false, None);
            let before = self.protected();
            self.context.apply(Event::Arrived(Level::Peer, step));
            // If an older step was still kept, it remains the one to keep: every holder was asked to keep it
            // until now.
            state.unsure.take().map(|(older, _)| older).or(before)
        };
        add(&self.context.event_log.counters.peer_whole, 1);
        tracing::info!("{key} is complete on other nodes");
        self.failures.end(&self.context.event_log, step, "on other nodes");
        self.context.notifier.notify();
        // The first ranks got their receipts a while ago, so ask their holders again.
        let (confirmed, all) = self.confirm_copies(&key);
        if all {
            self.release_older(&key);
        } else if let Some(older) = older {
            locked(&self.state).unsure = Some((older, confirmed));
        }
        if let Err(e) = self.free_parity(&[key]) {
            tracing::info!("could not free older parity: {}", e.chain());
        }
        if self.context.config.leads()
            && let Err(e) = self.context.decisions.forget_copies_before(step)
        {
            tracing::info!("could not delete older coordination records: {}", e.chain());
        }
    }

    fn note_trouble(&self) {
        if !std::mem::replace(&mut locked(&self.state).trouble, true) {
            self.context.notifier.notify();
        }
    }

    fn fail(&self, step: u64, why: &Cause) {
        self.note_trouble();
        locked(&self.state).now.take_if(|now| now.step == step);
        if self.context.config.redundancy != Default::default() {
            *locked(&self.node.protection) = None; // A new agent of the leader may have other groups.
        }
        if why.kind == CauseKind::NoRoomForReplicas {
            self.give_up();
            self.report_no_room(step);
        } else {
            let error = Level::Peer.not_reached(step, &why.text).to_string();
            add(&self.context.event_log.counters.peer_failed, 1);
            self.failures.report(&self.context.event_log, "peers_failed", Some(step), &error);
        }
        self.shards.set_outcome(step, Level::Peer, Outcome::Failed(why.text.clone()));
        self.context.notifier.notify();
    }
}
