//! What other tiers and nodes have of a run, and what follows from that for the eviction order.
//!
//! # Invariants
//!
//! - A node that does not answer provides no evidence, and its ranks count as alive.
//! - The disk and the RAM of a node that is being drained do not count.
//! - A run counts as deleted, and a step as complete on the disks, only after all live nodes were asked. One
//!   that has no part in the job need not answer.
//! - While the leader of a new start cannot say which earlier steps are kept, each of them may be.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, EarlierProgress, reply::Answer, request::Ask};

use super::{
    RunMemory,
    order::{History, Reason, age},
};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts, stored_in},
        commit::TierListing,
        nodes::{Roster, marked_on_peers},
        resume_point::{ResumeRequest, decide},
    },
    cluster::{
        ANSWER_WITHIN, Peers, convert,
        decisions::{Decisions, local::LocalDecisions},
        inventory::{Inventory, PeersTier, numbers},
        notice::delete_pointers,
        parity::Stem,
        replica::ReplicaStore,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    restore::origin::Origin,
    tier::{Tier, TierKind, disk::DiskTier, memory::MemoryTier, object::address::is_url},
};

/// A request for memory waits for the answers, so a silent node gets less time than other requests give it.
const REQUEST_WITHIN: Duration = Duration::from_secs(1);

/// Which nodes are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// None.
    Local,
    /// This node, its partner, the leader's node, and the nodes that have or had the ranks in question.
    Near,
    /// All live nodes.
    All,
}

/// A shard in this node's RAM.
pub(super) struct Shard<'a> {
    pub(super) key: &'a CheckpointKey,
    pub(super) rank: u32,
    /// The node that sent it.
    pub(super) source: Option<&'a str>,
}

/// See the module's documentation.
pub(super) struct Evidence {
    pub(super) history: History,
    pub(super) is_deleted: bool,
    /// The disks have all shards of this checkpoint.
    on_disks: Option<CheckpointKey>,
    /// The nodes that run ranks in the newest attempt, if they are needed and known.
    runs_on: BTreeMap<u32, String>,
    /// The same, and two nodes' disks have each of them.
    is_on_two_disks: bool,
    /// The resumed step and older ones, as far as they are in question. `None`: the leader cannot tell now.
    earlier: BTreeMap<CheckpointKey, Option<EarlierProgress>>,
    disk: DiskTier,
    is_bucket_only: bool,
    others: Option<(Peers, Arc<Inventory>)>,
}

impl Evidence {
    /// Asks the nodes of `scope`. `stores` and `parity` have the steps in question.
    pub(super) fn gather(
        run: &RunMemory,
        mut history: History,
        (scope, is_awaited): (Scope, bool),
        stores: &[(u32, Arc<ReplicaStore>)],
        parity: &[(CheckpointKey, Stem)],
    ) -> Result<Self> {
        let ram = MemoryTier::reader(&run.ram_dir);
        history.protected = marked_on_peers(&[&ram])?;
        let keys = stores.iter().flat_map(|(_, store)| store.held());
        let earlier = keys
            .chain(parity.iter().map(|(key, _)| key.clone()))
            .filter(|key| history.parent().is_some_and(|parent| age(key) <= age(&parent)))
            .map(|key| (key, None))
            .collect();
        let mut all = Self {
            history,
            is_deleted: false,
            on_disks: None,
            runs_on: BTreeMap::new(),
            is_on_two_disks: false,
            earlier,
            disk: DiskTier::reader(&run.node.home(&run.location)),
            is_bucket_only: run.location.destination.to_str().is_some_and(is_url),
            others: None,
        };
        let Some(peers) = run.peers() else {
            all.is_deleted = Origin::was_deleted(&run.ram_dir)
                && stored_in(&[&all.disk]).is_ok_and(|records| records.is_empty());
            all.ask_about_earlier(|all, key| all.progress_without_peers(run, key));
            all.on_disks = newest_complete(&all.disk, &ram, &ram);
            return Ok(all);
        };
        if scope == Scope::Local || !peers.network.is_settled() {
            return Ok(all);
        }
        let members = peers.members();
        let mut nodes: BTreeSet<_> =
            stores.iter().filter_map(|(_, store)| store.source()).collect();
        if is_awaited {
            let ranks: Vec<u32> = stores.iter().map(|(rank, _)| *rank).collect();
            all.runs_on = all.nodes_of(&peers, &ranks).unwrap_or_default();
        }
        nodes.extend(all.runs_on.values().cloned().chain([peers.network.me()]));
        nodes.extend(members.partners(1, &BTreeSet::new()));
        nodes.extend(peers.cluster.led(&peers.location).map(|led| led.node.clone()));
        let is_asked = |node: &&String| scope == Scope::All || nodes.contains(*node);
        let nodes: Vec<String> = members.alive.iter().filter(is_asked).cloned().collect();
        let within = if is_awaited { REQUEST_WITHIN } else { ANSWER_WITHIN };
        let (inventory, silent) = Inventory::take_within(&peers, &nodes, within);
        all.history.protected.extend(marked_on_peers(&[&PeersTier::both(&inventory)[0]])?);
        if scope == Scope::All && !all.is_bucket_only {
            all.is_deleted = inventory.is_deleted()
                && (silent.is_empty() || has_all_of_job(&peers, &inventory)?);
            if all.is_deleted {
                delete_pointers(&peers, &inventory, &all.disk);
            }
            let staying: Vec<_> = members.alive.difference(&members.leaving).cloned().collect();
            let [rams, disks] = if members.leaving.is_empty() {
                PeersTier::both(&inventory)
            } else {
                PeersTier::both(&Inventory::take_within(&peers, &staying, within).0)
            };
            all.on_disks = newest_complete(&disks, &rams, &ram);
        }
        all.others = Some((peers, inventory));
        all.is_on_two_disks = !parity.is_empty() && all.has_disk_replicas(&ram);
        all.ask_about_earlier(|all, key| all.progress(run, key));
        Ok(all)
    }

    fn ask_about_earlier(
        &mut self,
        ask: impl Fn(&Self, &CheckpointKey) -> Option<EarlierProgress>,
    ) {
        self.earlier = self.earlier.keys().map(|key| (key.clone(), ask(self, key))).collect();
    }

    /// Whether the disks of two nodes have each shard of the newest step on disk.
    fn has_disk_replicas(&self, ram: &dyn Tier) -> bool {
        let Some(key) = &self.on_disks else { return false };
        let record = Attempts::load(&[ram]).ok().and_then(|all| all.find_or_rebuild(&key.attempt));
        record.is_some_and(|it| it.savers.iter().all(|rank| self.disks_with(key, *rank) >= 2))
    }

    fn disks_with(&self, key: &CheckpointKey, rank: u32) -> usize {
        let Some((peers, inventory)) = &self.others else { return 0 };
        let members = peers.members();
        let copies = inventory.copies_of(key, Rank(rank)).into_iter();
        copies
            .filter(|(node, tier)| *tier == TierKind::Disk && !members.leaving.contains(*node))
            .count()
    }

    /// Asks the leader of the newest attempt where these ranks run, if that attempt has resumed.
    fn nodes_of(&self, peers: &Peers, ranks: &[u32]) -> Option<BTreeMap<u32, String>> {
        let newest = self.history.newest.as_ref().filter(|newest| newest.parent.is_some())?;
        let led =
            peers.cluster.led(&peers.location).filter(|led| led.record.attempt == newest.attempt);
        let leader = led.filter(|_| !ranks.is_empty())?.node.clone();
        let mut nodes = BTreeMap::from([(*newest.savers.first()?, leader.clone())]);
        let ask = Ask::Roster(wire::Roster { attempt: newest.attempt.dir() });
        if newest.savers.len() > 1
            && let Ok(Answer::Ranks(roster)) = peers.ask_within(&leader, ask, REQUEST_WITHIN)
        {
            for at in convert::nodes_of(&roster.nodes).ok()? {
                let here = numbers(&at.ranks).ok()?.into_iter().filter(|rank| ranks.contains(rank));
                nodes.extend(here.map(|rank| (rank, at.node.clone())));
            }
        }
        Some(nodes)
    }

    /// Asks the leader of the newest attempt about `key`. `None`: it cannot tell now.
    fn progress(&self, run: &RunMemory, key: &CheckpointKey) -> Option<EarlierProgress> {
        let (peers, _) = self.others.as_ref()?;
        let newest = self.history.newest.as_ref()?;
        let led =
            peers.cluster.led(&peers.location).filter(|led| led.record.attempt == newest.attempt);
        if let Some(led) = led {
            let step = key.step.0;
            let ask = |attempt| Ask::EarlierProgress(wire::AskEarlierProgress { attempt, step });
            return match ask_leader(peers, ask)? {
                Ok(Answer::EarlierProgress(progress)) => Some(progress),
                Ok(_) => None,
                // A leader that has closed has freed its slots. Otherwise its agent is restarting.
                Err(e) => (e.is_not_found()
                    && !self.has_in_ram(&led.node, *newest.savers.first()?))
                .then(EarlierProgress::default),
            };
        }
        // A leader on this node restores its shard before it announces the attempt.
        let here = LocalDecisions::sole([self.disk.root(), &run.ram_dir], &newest.attempt, 0);
        let here = Decisions::spread_from(Arc::new(here));
        here.backlog.is_complete().ok()?.then(|| recorded_in(&here, key))?
    }

    /// The same for an agent that knows no other ones.
    fn progress_without_peers(
        &self,
        run: &RunMemory,
        key: &CheckpointKey,
    ) -> Option<EarlierProgress> {
        let attempt = &self.history.newest.as_ref()?.attempt;
        let sessions = run.sessions();
        let saving = sessions.iter().filter(|hosted| hosted.session.storage.config.saves());
        let mut running = saving.filter_map(|hosted| hosted.session.running());
        match running.find(|(record, _)| record.attempt == *attempt) {
            Some((_, persister)) => persister.earlier_progress(key.step.0).ok(),
            None if sessions.is_empty() && self.is_bucket_only => Some(EarlierProgress::default()),
            None => recorded_in(&Decisions::new(self.disk.root(), attempt, false), key),
        }
    }

    /// Whether the attempt with this number is over: the run was deleted, or the other nodes know of a later
    /// one. A node that was away may have missed its announcement.
    pub(super) fn has_ended(&self, attempt: u32) -> bool {
        let is_later = |(_, inventory): &(Peers, Arc<Inventory>)| {
            let [rams, disks] = PeersTier::both(inventory);
            let own = self.history.newest.as_ref()?;
            let all = Attempts::load(&[&rams, &disks]).ok()?;
            all.newest().map(|it| it.run_id == own.run_id && it.attempt.number > attempt)
        };
        let others = self.others.as_ref().filter(|it| it.1.newest_attempt() > Some(attempt));
        self.is_deleted || others.and_then(is_later) == Some(true)
    }

    /// What the leader has reported about `key`.
    pub(super) fn reported(&self, key: &CheckpointKey) -> EarlierProgress {
        self.earlier.get(key).copied().flatten().unwrap_or_default()
    }

    /// Whether one of the earlier steps in question is on its way to disk or to the bucket.
    pub(super) fn is_copy_pending(&self) -> bool {
        self.earlier.values().flatten().any(|progress| progress.is_pending)
    }

    /// The place of a replica (with its `rank`) or of a parity of `key`, which protects a live job.
    pub(super) fn place_of_protection(&self, key: &CheckpointKey, rank: Option<u32>) -> Reason {
        let in_bucket = self.history.parent().is_some_and(|it| self.reported(&it).is_in_bucket);
        let on_two_disks = match rank {
            Some(rank) => self.disks_with(key, rank) >= 2,
            None => self.is_on_two_disks && self.is_covered(key),
        };
        match () {
            () if self.reported(key).is_kept => Reason::Kept,
            () if in_bucket || on_two_disks => Reason::Redundant,
            () => Reason::Resumed,
        }
    }

    /// Asks the leader of the newest attempt to write its newest step to disk. False if it cannot be asked.
    pub(super) fn ask_to_flush(&self) -> bool {
        let flush = |attempt| Ask::Flush(wire::Flush { attempt });
        let answer = self.others.as_ref().and_then(|(peers, _)| ask_leader(peers, flush));
        answer.is_some_and(|answer| answer.is_ok())
    }

    /// Whether the run may have a live trainer on `node`.
    pub(super) fn may_be_alive(&self, node: &str) -> bool {
        let Some((peers, inventory)) = &self.others else { return true };
        peers.members().alive.contains(node) && inventory.may_have_trainer(node) != Some(false)
    }

    /// Whether the leader of the newest attempt may have a live trainer.
    pub(super) fn may_be_led(&self) -> bool {
        let Some((peers, inventory)) = &self.others else { return false };
        peers
            .cluster
            .led(&peers.location)
            .is_some_and(|led| inventory.may_have_trainer(&led.node) == Some(true))
    }

    fn has_in_ram(&self, node: &str, rank: u32) -> bool {
        self.others.as_ref().is_some_and(|(_, inventory)| inventory.has_in_ram(node, Rank(rank)))
    }

    /// The place of a shard in the eviction order.
    pub(super) fn place_of_shard(&self, shard: &Shard<'_>) -> Result<Reason> {
        let Shard { key, rank, source } = *shard;
        let mut reason = self.place_of_step(key);
        let Some((peers, inventory)) = &self.others else {
            let here = TierListing::of(&self.disk, key)?;
            let is_on_disk = here.sealed && !here.deleted && here.manifests.contains(&Rank(rank));
            return Ok(if is_on_disk { reason.min(Reason::OnDisk) } else { reason });
        };
        let members = peers.members();
        let me = peers.network.me();
        let keepers = [source, self.runs_on.get(&rank).map(String::as_str)];
        for (node, tier) in inventory.copies_of(key, Rank(rank)) {
            if members.leaving.contains(node) {
                continue;
            }
            if tier == TierKind::Disk {
                reason = reason.min(Reason::OnDisk);
            } else if node != me && keepers.contains(&Some(node)) {
                reason = reason.min(Reason::Duplicate);
            }
        }
        if self.is_bucket_only && reason > Reason::Durable && !self.reported(key).is_kept {
            let leader = peers.cluster.led(&peers.location);
            let leader =
                leader.as_ref().and_then(|led| Some((&*led.node, *led.record.savers.first()?)));
            for (node, rank) in source.map(|node| (node, rank)).into_iter().chain(leader) {
                if !self.has_in_ram(node, rank) && self.has_uploaded(node, key)? {
                    return Ok(Reason::Durable);
                }
            }
        }
        Ok(reason)
    }

    /// The place of this node's parity of `key`. `has_slots`: this node still has shards of the run.
    pub(super) fn place_of_parity(&self, key: &CheckpointKey, has_slots: bool) -> Result<Reason> {
        match self.others.as_ref().filter(|_| self.is_bucket_only && !has_slots) {
            _ if self.reported(key).is_kept => Ok(self.place_of_step(key)),
            Some((peers, _)) if self.has_uploaded(&peers.network.me(), key)? => Ok(Reason::Durable),
            _ => Ok(self.place_of_step(key)),
        }
    }

    /// Whether the disks have all shards of `key` or of a newer step.
    fn is_covered(&self, key: &CheckpointKey) -> bool {
        self.on_disks.as_ref().is_some_and(|newest| {
            age(key) <= age(newest)
                && (key.attempt == newest.attempt || key.attempt.number < newest.attempt.number)
        })
    }

    /// What holds for all shards of a checkpoint.
    fn place_of_step(&self, key: &CheckpointKey) -> Reason {
        let reason = self.history.replaces(key).unwrap_or(Reason::LastCopy);
        match self.earlier.get(key) {
            _ if self.is_deleted => Reason::Deleted,
            _ if self.on_disks.as_ref() == Some(key) => Reason::Durable,
            Some(Some(progress)) if progress.is_kept => reason.max(Reason::Kept),
            _ if self.is_covered(key) => Reason::Durable,
            Some(Some(progress)) if progress.is_in_bucket => reason.min(Reason::OnDisk),
            Some(None) => reason.max(Reason::Kept),
            _ => reason,
        }
    }

    /// Whether `node`, which has freed its slots, took part in the attempt of `key` or in a later one.
    /// Without a disk tier, it frees them only after its newest step is complete in the bucket. A node that
    /// has lost its RAM has no marks either.
    fn has_uploaded(&self, node: &str, key: &CheckpointKey) -> Result<bool> {
        let Some((peers, inventory)) = &self.others else { return Ok(false) };
        if !inventory.nodes().iter().any(|other| other == node) {
            return Ok(false);
        }
        let [ram, _] =
            PeersTier::both(&Inventory::take_within(peers, &[node.into()], REQUEST_WITHIN).0);
        // If a newer attempt has resumed from `key`, the node may have freed it for that attempt's memory.
        // The same holds for an older step that may be a kept one.
        let is_parent = self.history.parent().as_ref() == Some(key);
        let may_be_kept = matches!(self.earlier.get(key), Some(None));
        let first =
            if is_parent || may_be_kept { self.history.number() } else { key.attempt.number };
        Ok(marked_on_peers(&[&ram])?.iter().any(|mark| mark.attempt.number >= first))
    }
}

/// What the leader has recorded about `key` at its start.
fn recorded_in(decisions: &Decisions, key: &CheckpointKey) -> Option<EarlierProgress> {
    let is_kept = decisions.backlog.steps().ok()?.iter().any(|(step, _)| *step == key.step.0);
    Some(EarlierProgress { is_kept, ..EarlierProgress::default() })
}

/// Whether all nodes of the newest attempt that are alive have answered.
fn has_all_of_job(peers: &Peers, inventory: &Arc<Inventory>) -> Result<bool> {
    let answering: BTreeSet<String> = inventory.nodes().iter().cloned().collect();
    let alive = &peers.members().alive;
    let roster = Roster::newest(&[&PeersTier::both(inventory)[0]])?;
    Ok(roster.is_some_and(|all| !all.missing(&answering).iter().any(|node| alive.contains(node))))
}

/// Sends the leader a request that `ask` makes for its attempt. `None`: no live node is known to lead.
fn ask_leader(peers: &Peers, ask: impl FnOnce(String) -> Ask) -> Option<Result<Answer>> {
    let led = peers
        .cluster
        .led(&peers.location)
        .filter(|led| peers.members().alive.contains(&led.node))?;
    Some(peers.ask_within(&led.node, ask(led.record.attempt.dir()), REQUEST_WITHIN))
}

/// The newest checkpoint of which `disks` have all shards. A disk that fails is no evidence.
///
/// If two histories have used the same attempt number, `disks` show the record of either. The records in
/// `own_ram` came with this node's shards, so their history counts unless the other one has a later attempt.
fn newest_complete(disks: &dyn Tier, rams: &dyn Tier, own_ram: &dyn Tier) -> Option<CheckpointKey> {
    let log = |e: &Error| tracing::debug!("{}", e.chain());
    let newest_in = |attempts: &Attempts| {
        let decided = decide(&[disks], rams, attempts, &ResumeRequest::default());
        Some(decided.inspect_err(log).ok()?.parent?.key())
    };
    let attempts = Attempts::load(&[disks, rams]).inspect_err(log).ok()?;
    let newest = newest_in(&attempts);
    let own = Attempts::load(&[own_ram]).unwrap_or_default();
    let has_rival = |own: &AttemptRecord| {
        attempts.newest_first().any(|it| it.number == own.attempt.number && it != own.attempt)
    };
    let run_id = own.newest().map(|newest| newest.run_id);
    let foreign = attempts.records().iter().filter(|it| run_id.is_some_and(|id| id != it.run_id));
    let foreign = BTreeSet::from_iter(foreign.map(|record| record.attempt));
    if foreign.is_empty() && !own.records().iter().any(has_rival) {
        return newest;
    }
    let number = |key: &Option<CheckpointKey>| key.as_ref().map(|key| key.attempt.number);
    let of_own = Attempts::load(&[own_ram, disks, rams]).ok();
    let of_own = of_own.and_then(|all| newest_in(&all.without(&foreign)));
    if number(&of_own) >= number(&newest) { of_own } else { newest }
}
