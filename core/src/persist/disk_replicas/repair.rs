//! Keeps each shard of each sealed checkpoint of this node's disk on a second disk, with or without a job.
//!
//! A check exchanges summaries with all peers, deletes what has expired, and has the shards stored again that
//! no peer has. It runs after each seal, when a peer comes or goes, and otherwise at growing intervals.
//!
//! # Invariants
//!
//! - Only one check of a run runs at a time. It repairs the newest checkpoint first.
//! - A copy counts only if its node has answered in this check, and is not being drained.
//! - Nothing is repaired while a peer has been away for only a short time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{
    RunReplicas,
    client::{Outcome, exchange},
    message::{Reply, Request, Summary},
    rescue::{JobWatch, rescue},
    spawn,
};
use crate::{
    catalog::{
        disk_replicas::{Pins, ReplicaRecord, Shards},
        nodes::Roster,
    },
    cluster::{
        ASKED_AT_ONCE,
        inventory::{Inventory, PeersTier},
        members::Members,
    },
    error::{Error, Result},
    format::paths::{CheckpointKey, ranks},
    util::{
        backoff::Backoff,
        clock::{Clock, SystemClock},
        notify::locked,
        parallel::parallel_map,
    },
};

/// A peer that is away for a shorter time may be restarting.
const REPAIR_AFTER: Duration = Duration::from_secs(10);

/// Until then, a live peer whose answer was lost is asked again after this time. Repairs wait for it.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// A node without ranks keeps its replicas for so long after the run's folder was deleted on the job's nodes.
const DELETE_AFTER: Duration = Duration::from_secs(60);

/// The pause between two checks doubles while nothing happens.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// For so long after its last request, a job of other nodes may still have newer steps in their RAM.
const RUNNING_FOR: Duration = Duration::from_secs(24 * 3600);

/// With more peers than this, those that are gone are forgotten.
const PEERS_MAX: usize = 32;

/// When the next check is due, and what the last one has found.
#[derive(Debug, Default)]
pub(super) struct Repair(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    is_running: bool,
    due: Duration,
    pause: Duration,
    /// When shards were last written, or a job last asked.
    active_at: Option<Duration>,
    /// The next check contacts the node that will hold the replicas of a new attempt.
    greets: bool,
    /// The peers, each with whether it was alive and whether it was staying, when last looked at.
    watched: BTreeMap<String, (bool, bool)>,
    /// Since when the copies of a peer do not count.
    away: BTreeMap<String, Duration>,
    job: JobWatch,
    /// The lost nodes whose last step needs no rescue any more.
    rescued: BTreeSet<String>,
    /// The rescue for another one is running, or waits for [`REPAIR_AFTER`].
    is_rescuing: bool,
    /// On the leader's node: the pins, and the nodes of the job that have them.
    spread: (Pins, BTreeSet<String>),
    /// A failure was logged, and no check has succeeded since.
    is_logged: bool,
}

impl Repair {
    /// True if a check is due. The caller then has to run it.
    pub(super) fn begin_if_due(&self, members: &Members) -> bool {
        let mut state = locked(&self.0);
        let mut has_changed = state.job.has_changed(members);
        for (node, last) in &mut state.watched {
            let now = (members.alive.contains(node), members.staying.contains(node));
            has_changed |= std::mem::replace(last, now) != now;
        }
        if has_changed {
            (state.due, state.pause) = (Duration::ZERO, Duration::ZERO);
        }
        SystemClock.monotonic() >= state.due && !std::mem::replace(&mut state.is_running, true)
    }

    pub(super) fn is_rescuing(&self) -> bool {
        locked(&self.0).is_rescuing
    }

    /// The peers that are away count as lost at once.
    pub(super) fn end_grace(&self) {
        let state = &mut *locked(&self.0);
        let long_ago = SystemClock.monotonic().saturating_sub(REPAIR_AFTER);
        for since in state.away.values_mut().filter(|since| **since > long_ago) {
            (*since, state.due) = (long_ago, Duration::ZERO);
        }
    }

    pub(super) fn postpone(&self) {
        let mut state = locked(&self.0);
        (state.is_running, state.due) = (false, SystemClock.monotonic() + PAUSE.min);
    }

    /// A check is due whenever `node` comes or goes.
    pub(super) fn watch(&self, node: &str) {
        locked(&self.0).watched.entry(node.into()).or_insert((true, true));
    }

    /// A rank reports that no node takes its shard, so the checks need not.
    pub(super) fn was_logged(&self) {
        locked(&self.0).is_logged = true;
    }

    /// A new attempt has a rank on this node.
    pub(super) fn greet(&self) {
        let mut state = locked(&self.0);
        (state.greets, state.due, state.pause) = (true, Duration::ZERO, Duration::ZERO);
    }

    /// Shards were written, so the pauses between checks start over. `is_urgent`: they have no second copy.
    pub(super) fn was_active(&self, is_urgent: bool) {
        let mut state = locked(&self.0);
        let now = *state.active_at.insert(SystemClock.monotonic());
        let due = if is_urgent { Duration::ZERO } else { now + PAUSE.min };
        (state.due, state.pause) = (state.due.min(due), Duration::ZERO);
    }

    fn ask_again(&self) {
        let mut state = locked(&self.0);
        let due = state.due.min(SystemClock.monotonic() + ASK_AGAIN);
        (state.due, state.pause) = (due, Duration::ZERO);
    }

    /// Notes that the copies of `node` do not count. True if that has been so for `grace`.
    fn is_lost(&self, node: &str, grace: Duration) -> bool {
        let mut state = locked(&self.0);
        let now = SystemClock.monotonic();
        let lost_at = *state.away.entry(node.into()).or_insert(now) + grace;
        if now < lost_at {
            state.due = state.due.min(lost_at);
        }
        now >= lost_at
    }
}

/// Starts a check, or has the running one followed by another. The calling thread acts as the run's user.
pub(super) fn check_now(run: &Arc<RunReplicas>) {
    let mut state = locked(&run.repair.0);
    state.due = Duration::ZERO;
    if !state.is_running {
        let run = run.clone();
        state.is_running = spawn(move || check(&run)).is_ok();
    }
}

/// Runs checks until none is due.
pub(super) fn check(run: &Arc<RunReplicas>) {
    loop {
        let (greets, is_idle) = {
            let mut state = locked(&run.repair.0);
            let now = SystemClock.monotonic();
            if now < state.due || run.check_running().is_err() {
                state.is_running = false;
                return;
            }
            state.pause = PAUSE.after(state.pause);
            (state.due, state.is_rescuing) = (now + state.pause, false);
            (std::mem::take(&mut state.greets), state.pause == PAUSE.max)
        };
        let checked =
            Check::begin(run, greets).and_then(|check| check.map_or(Ok(()), |c| c.finish(is_idle)));
        locked(&run.repair.0).is_rescuing &= checked.is_ok();
        let failure = checked.err().filter(|_| run.check_running().is_ok()).map(|e| e.chain());
        let was_logged = std::mem::replace(&mut locked(&run.repair.0).is_logged, failure.is_some());
        if let Some(why) = failure.filter(|_| !was_logged) {
            tracing::warn!("{}: {why}", run.peers.location.destination.display());
        }
    }
}

/// One check, after the peers were asked.
struct Check<'a> {
    run: &'a Arc<RunReplicas>,
    members: Arc<Members>,
    record: ReplicaRecord,
    /// The nodes that have answered.
    answers: BTreeMap<String, Summary>,
    /// The newest attempt that had saving ranks on a peer whose run folder was deleted.
    deleted_in: u32,
    /// A peer is away, and may still come back in time.
    waits: bool,
}

impl<'a> Check<'a> {
    /// Asks the peers. `None` if the run has no disk replicas here.
    fn begin(run: &'a Arc<RunReplicas>, greets: bool) -> Result<Option<Self>> {
        let Some(record) = run.folder.record()? else { return Ok(None) };
        let members = run.peers.members();
        let summary = run.folder.summary()?;
        let mut request = Request { summary, ..Request::default() };
        let mut check =
            Self { run, members, record, answers: BTreeMap::new(), deleted_in: 0, waits: false };
        let running = run.new_steps.running().filter(|_| greets && check.record.rules.is_on);
        if let Some(node) = running.and_then(|_| check.members.partners(1, &BTreeSet::new()).pop())
        {
            // From now on the holder notices the loss of this node, even before the first step on disk.
            match exchange(run, &node, &Request { running, ..request.clone() }) {
                Ok(Reply::Summary(theirs, _)) => drop(check.answers.insert(node, *theirs)),
                Ok(Reply::SharedFolder) => return Ok(None),
                Ok(Reply::Deleted { .. }) | Err(_) => {}
            }
        }
        for node in check.record.peers.clone().into_keys() {
            check.ask_peer(node, &request);
        }
        // After the job has left this node and its peers, only its leader knows the newer steps.
        let led = run.peers.cluster.led(&run.peers.location).filter(|led| {
            let saved_in =
                check.answers.values().map(|peer| peer.saved_in).chain([check.record.saved_in]);
            Some(led.record.attempt.number) > saved_in.max()
                && check.members.staying.contains(&led.node)
        });
        request.is_one_off = true;
        if let Some(node) =
            led.map(|led| led.node.clone()).filter(|node| !check.answers.contains_key(node))
            && let Ok(Reply::Summary(theirs, _)) = exchange(run, &node, &request)
        {
            // Its copies do not count, because this node would not notice their loss.
            check.answers.insert(node, Summary { shards: Shards::new(), ..*theirs });
        }
        Ok(Some(check))
    }

    fn ask_peer(&mut self, node: String, request: &Request) {
        let run = self.run;
        let members = &self.members;
        let is_alive = members.alive.contains(&node);
        let is_staying = members.staying.contains(&node);
        locked(&run.repair.0).watched.insert(node.clone(), (is_alive, is_staying));
        let mut grace = REPAIR_AFTER;
        let mut has_failed = false;
        if is_alive && !self.answers.contains_key(&node) {
            match exchange(run, &node, request) {
                Ok(Reply::Summary(theirs, _)) => drop(self.answers.insert(node.clone(), *theirs)),
                Ok(Reply::Deleted { saved_in }) => {
                    self.deleted_in = self.deleted_in.max(saved_in);
                    grace = if run.folder.has_only_replicas() { DELETE_AFTER } else { grace };
                }
                Ok(Reply::SharedFolder) => {}
                Err(e) => {
                    tracing::debug!("could not compare disk replicas with {node}: {}", e.chain());
                    has_failed = true;
                }
            }
        }
        if is_staying && self.answers.contains_key(&node) {
            locked(&run.repair.0).away.remove(&node);
        } else if !run.repair.is_lost(&node, grace) {
            self.waits = true;
            if has_failed {
                run.repair.ask_again();
            }
        }
    }

    fn finish(self, is_idle: bool) -> Result<()> {
        let run = self.run;
        let folder = &self.run.folder;
        if !self.waits && self.is_run_deleted()? {
            let path = run.peers.location.destination.display();
            tracing::info!("{path}: deleting the disk replicas, because the run was deleted");
            return folder.delete_run();
        }
        for (node, theirs) in &self.answers {
            folder.learn_steps(&run.peers, node, theirs)?;
        }
        let unwanted = folder.collect(&Vec::from_iter(self.answers.values()))?;
        if is_idle && run.new_steps.running().is_none() {
            folder.drop_leftovers()?;
        }
        let own = folder.summary()?;
        self.spread_pins(&own)?;
        if self.waits || !own.rules.is_on || !run.peers.network.is_settled() {
            return Ok(());
        }
        let rescued = self.rescue_lost(&own);
        let repaired = self.repair(&own, &unwanted);
        self.forget_peers(&own).and(repaired).and(rescued)
    }

    /// Whether this node has only replicas, and the user has deleted the run on all nodes that ran it.
    fn is_run_deleted(&self) -> Result<bool> {
        let seems_so = self.deleted_in >= self.record.rules.attempt.max(1)
            && self.answers.values().all(|peer| peer.saved_in == 0)
            && self.run.folder.has_only_replicas();
        if !seems_so {
            return Ok(false);
        }
        // Only the nodes of a job store its roster on disk. In RAM it outlives the deletion.
        let (inventory, _) = Inventory::of_others(&self.run.peers);
        let [rams, disks] = PeersTier::both(&inventory);
        let is_away = |roster: Roster| !roster.missing(&self.members.alive).is_empty();
        Ok(Roster::newest(&[&disks])?.is_none() && !Roster::newest(&[&rams])?.is_some_and(is_away))
    }

    /// The leader's node sends changed pins to all nodes of the job, because a script may pin on rank 0 only.
    fn spread_pins(&self, own: &Summary) -> Result<()> {
        let run = self.run;
        let me = self.run.peers.network.me();
        let leads = run.peers.cluster.led(&run.peers.location).is_some_and(|led| led.node == me);
        if !leads || own.pins == Pins::default() {
            return Ok(());
        }
        let Some(roster) = Roster::newest(&[&run.folder.disk])? else { return Ok(()) };
        let (pins, mut notified) = std::mem::take(&mut locked(&run.repair.0).spread);
        if pins != own.pins {
            notified = [me].into();
        }
        let mut nodes = roster.missing(&notified);
        nodes.retain(|node| self.members.alive.contains(node));
        let request = Request { summary: own.clone(), is_one_off: true, ..Request::default() };
        let notify = |node: &String| exchange(run, node, &request).is_ok().then(|| node.clone());
        notified.extend(parallel_map(ASKED_AT_ONCE, &nodes, notify).into_iter().flatten());
        locked(&run.repair.0).spread = (own.pins.clone(), notified);
        Ok(())
    }

    /// Writes the newest step to disk if a node is lost that had ranks of the newest attempt.
    fn rescue_lost(&self, own: &Summary) -> Result<()> {
        let repair = &self.run.repair;
        let alive = &self.members.alive;
        if !locked(&repair.0).job.is_of(own.rules.attempt) {
            let job = JobWatch::read(self.run, own.rules.attempt)?;
            locked(&repair.0).job = job;
        }
        let mut lost = {
            let mut state = locked(&repair.0);
            state
                .away
                .retain(|node, _| !alive.contains(node) || self.record.peers.contains_key(node));
            state.rescued.retain(|node| !alive.contains(node));
            state.job.missing(&self.members)
        };
        let savers =
            self.record.peers.iter().filter(|(_, saved_in)| **saved_in >= own.rules.attempt);
        lost.extend(savers.map(|(node, _)| node.clone()));
        lost.retain(|node| !alive.contains(node) && !locked(&repair.0).rescued.contains(node));
        locked(&repair.0).is_rescuing = !lost.is_empty();
        lost.retain(|node| repair.is_lost(node, REPAIR_AFTER));
        if !lost.is_empty() {
            let active_at = locked(&self.run.repair.0).active_at;
            let since = active_at.map(|at| SystemClock.monotonic().saturating_sub(at));
            rescue(self.run, own, since.is_some_and(|since| since < RUNNING_FOR))?;
            let mut state = locked(&repair.0);
            state.rescued.extend(lost);
            state.is_rescuing = false;
        }
        Ok(())
    }

    /// The nodes whose copies count.
    fn holders(&self) -> impl Iterator<Item = (&String, &Summary)> {
        self.answers.iter().filter(|(node, _)| self.members.staying.contains(*node))
    }

    fn repair(&self, own: &Summary, unwanted: &BTreeSet<CheckpointKey>) -> Result<()> {
        let run = self.run;
        let mut result = Ok(());
        for (key, here) in own.shards.iter().rev() {
            let has_copy = |rank: &&u32| self.holders().any(|(_, peer)| peer.has(key, **rank));
            let lacking: BTreeSet<u32> =
                here.iter().filter(|rank| !has_copy(rank)).copied().collect();
            // Without a job nobody can say any more whether the step was sealed on the lost node.
            let is_open = !own.sealed.contains(key) && run.new_steps.running().is_some();
            if lacking.is_empty() || is_open || unwanted.contains(key) {
                continue;
            }
            run.check_running()?;
            let now = run.peers.members();
            let is_back =
                |node: &String| now.staying.contains(node) && !self.members.staying.contains(node);
            if self.record.peers.keys().any(is_back) {
                break; // It was only late, and may have the rest. Its return starts the next check.
            }
            if result.is_ok() {
                run.client.retry_if_none_is_left(&now, |node| self.answers.contains_key(node));
            }
            let shards = format!("{key}, {}", ranks(&Vec::from_iter(lacking.iter().copied())));
            match run.client.store(run, (key, &lacking), None, None) {
                Outcome::Failed(why) => {
                    result = result.and(Err(Error::invalid(format!(
                        "{shards}: no second disk has a copy: {why}"
                    ))));
                }
                _ => tracing::info!(
                    "{}: {shards}: a second disk has a copy again",
                    run.peers.location.destination.display()
                ),
            }
        }
        result
    }

    /// Forgets the peers that have nothing in common with this node any more.
    fn forget_peers(&self, own: &Summary) -> Result<()> {
        let is_crowded = self.record.peers.len() > PEERS_MAX;
        let is_over = |node: &&String| match self.answers.get(*node) {
            Some(peer) => {
                let mut shards =
                    own.shards.iter().flat_map(|(key, all)| all.iter().map(move |r| (key, *r)));
                let is_running = peer.saved_in.max(own.saved_in) >= own.rules.attempt;
                !is_running && !shards.any(|(key, rank)| peer.has(key, rank))
            }
            None => is_crowded,
        };
        let over: BTreeSet<&String> = self.record.peers.keys().filter(is_over).collect();
        locked(&self.run.repair.0).watched.retain(|node, _| !over.contains(node));
        self.run.folder.update(|record| record.peers.retain(|node, _| !over.contains(node)))
    }
}
