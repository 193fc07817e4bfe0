//! What one run holds in this node's RAM, and how it is freed.
//!
//! # Invariants
//!
//! - The files of a rank belong to its session or to a `ReplicaStore`. Those of a rank that has moved, and
//!   those that nobody owns, are given to a store first. Those of a trainer without an agent are left alone.
//! - A session whose trainer is gone keeps its newest step until that is on disk, and writes it there now.
//! - While a rank of this node restores, the shards that it may read stay, unless a disk has them and the
//!   job needs their memory for its slots.
//! - An acknowledged replica makes no room for another one of the same step, which can go to another node.

use std::{fmt, sync::Arc};

use super::{
    Requester, RunMemory,
    evidence::{Evidence, Scope, Shard},
    order::{History, Reason, age},
};
use crate::{
    agent::server::rank::HostedRank,
    catalog::attempt::Attempts,
    cluster::{parity, replica::ReplicaStore, replica_owner::ReplicaOwner},
    config::node_disk,
    error::{Context, Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    restore::{copy::spill_shard, origin::Origin},
    tier::{memory::MemoryTier, object::address::is_url, quota::bytes_below},
    util::lock::LIVE,
};

/// Something that takes memory.
#[derive(Clone, Debug)]
pub(super) struct Allocation {
    pub(super) reason: Reason,
    /// `None` for empty slots and for records.
    key: Option<CheckpointKey>,
    holder: Holder,
}

#[derive(Clone, Debug)]
enum Holder {
    /// A rank of this node whose trainer is gone.
    Session(u32),
    /// Replicas, prefetched shards, or the slots of a rank that has left, with their owner at that time.
    Store(u32, Arc<ReplicaStore>, Option<ReplicaOwner>),
    Parity(parity::Stem),
    Records,
}

impl Allocation {
    pub(super) const RECORDS: Self =
        Self { reason: Reason::Records, key: None, holder: Holder::Records };

    /// Older steps go first. Of one step, a node's own shard goes before a replica: its partner does the
    /// same, so one of the two copies is left.
    pub(super) fn age(&self) -> (Option<(u32, u64)>, bool) {
        (self.key.as_ref().map(age), matches!(self.holder, Holder::Store(_, _, Some(_))))
    }
}

impl fmt::Display for Allocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.holder, &self.key) {
            (Holder::Session(rank) | Holder::Store(rank, ..), Some(key)) => {
                write!(f, "rank {rank}'s shard of {}", key.step)
            }
            (Holder::Session(rank) | Holder::Store(rank, ..), None) => {
                write!(f, "a slot of rank {rank}")
            }
            (_, Some(key)) => write!(f, "the parity of {}", key.step),
            (_, None) => write!(f, "the records"),
        }
    }
}

/// What has become of a holding that was to be freed.
pub(super) enum Eviction {
    /// It is freed, or in use again.
    Done,
    /// It has to go to disk first, and that is under way for it or for another one.
    Writing,
    /// It stays. The sentence says why, and what to do.
    Refused(String),
}

/// What a run holds and no live job needs.
#[derive(Debug, Default)]
pub(super) struct Assessment {
    pub(super) holdings: Vec<Allocation>,
    /// A last copy is being written to this node's disk.
    pub(super) is_writing: bool,
    /// The attempt with this number is expected to make another copy of a last one.
    pub(super) awaits: Option<u32>,
    /// The run asks for the memory itself, and is copying a step of an earlier start that has some of it.
    pub(super) is_copying: bool,
    /// Only an answer of all nodes can show that the run's parity may go.
    pub(super) needs_all: bool,
}

impl Assessment {
    /// For messages: the newest of the last copies.
    pub(super) fn last_copies(&self, run: &RunMemory) -> Option<String> {
        let last = self.holdings.iter().filter(|holding| holding.reason == Reason::LastCopy);
        Some(format!(
            "the agent keeps {} of {run}, because {}: resume that run, or delete its directory on all \
             nodes",
            last.max_by_key(|holding| holding.age())?,
            Reason::LastCopy.text()
        ))
    }
}

impl RunMemory {
    fn ram(&self) -> MemoryTier {
        MemoryTier::reader(&self.ram_dir)
    }

    /// The ranks of this node, with or without a trainer.
    pub(super) fn sessions(&self) -> Vec<Arc<HostedRank>> {
        let entries = self.node.rank_entries().into_iter();
        let of_run = entries.filter(|((dir, _), _)| *dir == self.key.0);
        of_run.filter_map(|(_, entry)| entry.seen()).filter(|at| at.who.uid == self.key.1).collect()
    }

    /// Frees what an idle run gives up.
    pub(super) fn free_idle(&self, scope: Scope) -> Result<()> {
        let holdings = self.assess(scope, None)?.holdings.into_iter();
        for holding in holdings.filter(|holding| holding.reason.goes_when_idle()) {
            // A new job may have started while the other nodes were asked.
            if self.node.ram.if_unchanged(self, |_| ()).is_some() {
                self.evict(&holding)?;
            }
        }
        self.replicas.drop_empty_stores();
        Ok(())
    }

    /// Deletes the run's directory if only records are left in it.
    pub(super) fn free_records(&self) -> Result<()> {
        self.note_if_empty()?;
        let has_only_records = self.node.ram.if_unchanged(self, |runs| runs[&self.key].records);
        has_only_records.flatten().map_or(Ok(()), |_| self.evict(&Allocation::RECORDS).map(drop))
    }

    /// Finds what the run holds, with its places in the eviction order. Without `requester` the run is idle.
    pub(super) fn assess(&self, scope: Scope, requester: Option<&Requester>) -> Result<Assessment> {
        self.act_as_user()?;
        let replicas = &self.replicas;
        let history = self.history();
        let number = history.number();
        self.hand_over(|attempt| attempt < number);
        let (live, gone): (Vec<_>, Vec<_>) =
            self.sessions().into_iter().partition(|hosted| hosted.trainer().is_some());
        let mut stores = replicas.adopt_stores(&self.location, !live.is_empty())?;
        let is_own = requester.is_some_and(|requester| requester.run == self.key);
        let is_for_replica = requester.is_some_and(|requester| !requester.is_session);
        let offered = Vec::from_iter(stores.iter().filter_map(|(_, store)| store.offered()));
        // Other ranks send the resumed step, and may be faster than the ranks of this node fetch theirs.
        let awaits = (is_own && !is_for_replica)
            .then_some(number)
            .filter(|_| stores.iter().any(|(_, store)| store.receives_older_than(number)));
        // A live job's replicas need no question to other nodes, unless some may give way to the job itself.
        let is_current = |owner: &ReplicaOwner| owner.attempt >= number;
        stores.retain(|(_, store)| {
            live.is_empty()
                || !store.owner().as_ref().is_some_and(is_current)
                || (is_own && store.held().iter().any(|key| key.attempt.number < number))
        });
        let mut parity = parity::stems(&self.ram(), &self.ram_dir)?;
        parity.retain(|(key, _)| live.is_empty() || key.attempt.number < number);
        let was_deleted = live.is_empty() && Origin::was_deleted(&self.ram_dir);
        if gone.is_empty() && stores.is_empty() && parity.is_empty() {
            if was_deleted && requester.is_none() {
                // This deletes the run's pointers on other nodes, and nothing checks the run again.
                Evidence::gather(self, history, (Scope::All, false), &[], &[])?;
            }
            self.note_if_empty()?;
            return Ok(Assessment { awaits, ..Assessment::default() });
        }
        let scope = if was_deleted { Scope::All } else { scope };
        let evidence =
            Evidence::gather(self, history, (scope, requester.is_some()), &stores, &parity)?;
        let is_over = !gone.is_empty() && evidence.has_ended(number);
        if is_over {
            self.hand_over(|_| true); // A flush would never end, or would create the directory again.
            stores = replicas.adopt_stores(&self.location, !live.is_empty())?;
        }

        let is_copying = is_own && evidence.is_copy_pending();
        let mut found = Assessment { is_copying, awaits, ..Assessment::default() };
        for hosted in gone.iter().filter(|_| !is_over && live.is_empty()) {
            self.assess_session(hosted, &evidence, &mut found)?;
        }
        let parent = evidence.history.parent();
        let is_read = self.may_read_others(&live, &evidence.history, requester.filter(|_| is_own));
        let is_running = !live.is_empty() || evidence.may_be_led();
        let wants_replicas = live.iter().any(|hosted| hosted.session.storage.replicas() > 0);
        let savers = evidence.history.newest.as_ref().map_or(&[][..], |newest| &newest.savers);
        for (rank, store) in stores {
            let owner = store.owner();
            let source = store.source();
            let protects = |owner: &ReplicaOwner| {
                is_current(owner) && (!live.is_empty() || evidence.may_be_alive(&owner.node))
            };
            let is_live = owner.as_ref().is_some_and(protects);
            if is_live && !is_own {
                continue;
            }
            // The replicas of the start before protect a job until it has made its own. An adopted shard is
            // in no slot, so any copy may be the one that the rank in charge relies on.
            let is_protection = is_live
                || (is_running && owner.is_some() && requester.is_some() && !is_own)
                || (wants_replicas && savers.binary_search(&rank).is_err());
            let sent_in = owner.as_ref().map_or(0, |owner| owner.attempt);
            let holder = Holder::Store(rank, store.clone(), owner);
            if !is_live {
                self.node.transfers.end_stalled_arrivals(&(self.ram_dir.clone(), rank));
                let holder = holder.clone();
                found.holdings.push(Allocation { reason: Reason::Empty, key: None, holder });
            }
            for key in
                store.held().into_iter().filter(|key| !is_live || key.attempt.number < number)
            {
                // The sender of an earlier start's step may hold it as a replica for this very node.
                let source = source.as_deref().filter(|_| sent_in <= key.attempt.number);
                let shard = Shard { key: &key, rank, source };
                let reason = evidence.place_of_shard(&shard)?;
                // A run does not make room at the cost of its own newest step, as in a prefetch.
                let is_newest =
                    key.attempt.number >= number && evidence.history.replaces(&key).is_none();
                let is_parent = parent.as_ref() == Some(&key);
                // A restore that lacks its slot would never end, and can read the disk instead.
                let gives_way = is_own && !is_for_replica && reason <= Reason::OnDisk;
                let is_needed = is_read && is_parent && !gives_way;
                if is_needed && is_for_replica {
                    found.awaits = Some(number); // A replica waits for the end of the restore.
                }
                let is_same_step = is_live && is_for_replica && offered.contains(&key);
                if (is_own && is_newest) || is_needed || is_same_step {
                    continue;
                }
                let protects = is_protection && evidence.history.relies_on(&key);
                let reason = if protects && reason != Reason::Deleted {
                    evidence.place_of_protection(&key, Some(rank))
                } else {
                    reason
                };
                found.holdings.push(Allocation { reason, key: Some(key), holder: holder.clone() });
            }
        }
        let has_slots = !live.is_empty() || found.holdings.iter().any(|held| held.key.is_some());
        for (index, (key, stem)) in parity.iter().enumerate() {
            let mut reason = evidence.place_of_parity(key, has_slots)?;
            if parity[index + 1..].iter().any(|(other, _)| other == key) {
                reason = reason.min(Reason::Fallback); // Other groups have made parity of this step since.
            } else if !live.is_empty()
                && parent.as_ref() == Some(key)
                && evidence.history.relies_on(key)
            {
                if !is_own {
                    continue;
                }
                reason = evidence.place_of_protection(key, None);
                let is_on_disk = evidence.reported(key).is_on_disk;
                found.needs_all |= reason == Reason::Resumed && is_on_disk && scope != Scope::All;
            }
            let holder = Holder::Parity(stem.clone());
            found.holdings.push(Allocation { reason, key: Some(key.clone()), holder });
        }
        // Only the job itself may give up what protects it.
        let fallbacks = found.holdings.iter_mut().filter(|held| held.reason == Reason::Fallback);
        fallbacks.filter(|_| !is_own).for_each(|held| held.reason = Reason::Resumed);

        // The ranks of a new start fetch their shards, and the leader of a dead one writes them to disk.
        let has = |reason: Reason| found.holdings.iter().any(|held| held.reason == reason);
        let has_last = has(Reason::LastCopy);
        let has_duplicate = has(Reason::Duplicate);
        let is_flushed = live.is_empty() && (has_last || has_duplicate) && evidence.ask_to_flush();
        let is_fetched = |held: &Allocation| held.reason == Reason::LastCopy && held.key == parent;
        let is_starting = evidence.may_be_led() && found.holdings.iter().any(is_fetched);
        if (has_last && is_flushed) || is_starting {
            found.awaits = Some(number);
        }
        // Ranks that have swapped their nodes may each need the memory of the other's shard.
        for held in found.holdings.iter_mut().filter(|held| is_own && is_fetched(held)) {
            if matches!(held.holder, Holder::Store(..)) {
                held.reason = Reason::Unfetched;
            }
        }
        Ok(found)
    }

    /// Starts to write the newest step of a rank without a trainer, and adds its slots to `found`.
    fn assess_session(
        &self,
        hosted: &HostedRank,
        evidence: &Evidence,
        found: &mut Assessment,
    ) -> Result<()> {
        let Some((record, persister)) = hosted.session.running() else { return Ok(()) };
        let pool = &hosted.session.storage.pool;
        let rank = hosted.session.storage.config.rank;
        // Some steps were never due for disk. Nobody will save a newer one, so the newest goes there now.
        persister.flush_now();
        let is_durable = hosted.may_free_slots();
        let holder = Holder::Session(rank);
        found.holdings.push(Allocation {
            reason: Reason::Empty,
            key: None,
            holder: holder.clone(),
        });
        for key in pool.holds() {
            let shard = Shard { key: &key, rank, source: None };
            let reason =
                if is_durable { Reason::Durable } else { evidence.place_of_shard(&shard)? };
            found.holdings.push(Allocation { reason, key: Some(key), holder: holder.clone() });
        }
        if !is_durable && persister.trouble().is_none() {
            found.is_writing |= persister.carrying().is_some();
            found.awaits = Some(record.attempt.number);
        }
        Ok(())
    }

    /// The newest attempt, from the records in RAM and from the leader's announcement.
    fn history(&self) -> History {
        let stored = Attempts::load(&[&self.ram()]).ok().and_then(|all| all.newest().cloned());
        let led = self.node.cluster.led(&self.location).map(|led| led.record.clone());
        let newest = match (stored, led) {
            (Some(stored), Some(led))
                if led.run_id == stored.run_id && led.attempt.number > stored.attempt.number =>
            {
                Some(led)
            }
            (stored, _) => stored,
        };
        History { newest, ..History::default() }
    }

    /// Ends the sessions without a trainer whose attempt `is_over`. Their slots stay.
    fn hand_over(&self, is_over: impl Fn(u32) -> bool) {
        for hosted in self.sessions() {
            let place = (self.key.0.clone(), hosted.session.storage.config.rank);
            self.replicas.leave_to_replicas(&self.location, &place, &is_over);
        }
    }

    /// Whether one of the `live` ranks may read other ranks' shards of the step that it resumes from. A rank
    /// that needs its own slots first is trusted not to, if the same ranks save as before.
    fn may_read_others(
        &self,
        live: &[Arc<HostedRank>],
        history: &History,
        requester: Option<&Requester>,
    ) -> bool {
        let is_restoring = |hosted: &Arc<HostedRank>| {
            hosted.session.running().is_none_or(|(_, persister)| persister.is_restoring())
        };
        let reads_own_shard = || {
            let newest = history.newest.as_ref()?;
            let parent = history.parent()?;
            let before = Attempts::load(&[&self.ram()]).ok()?.find_or_rebuild(&parent.attempt)?;
            let all_save = live.iter().all(|hosted| hosted.session.storage.config.saves());
            Some(all_save && before.savers == newest.savers && !before.replicated)
        };
        live.iter().any(is_restoring)
            && !(requester.is_some_and(|own| own.is_session) && reads_own_shard() == Some(true))
    }

    /// Notes if only records are left, so that the run is not checked any more.
    fn note_if_empty(&self) -> Result<()> {
        if self.replicas.has_ranks_of(&self.location)? || !parity::held(&self.ram())?.is_empty() {
            return Ok(());
        }
        let bytes = bytes_below(&self.ram_dir).at("count the files below", &self.ram_dir)?;
        // A trainer without an agent may use the directory at any time.
        let is_ours = bytes > 0 && !self.ram_dir.join(LIVE).exists();
        self.node.ram.if_unchanged(self, |runs| match runs.get_mut(&self.key) {
            Some(run) if is_ours => run.records = Some(bytes),
            _ => drop(runs.remove(&self.key)),
        });
        Ok(())
    }

    /// Frees `holding`, unless it has come into use since it was assessed. If it has to go to disk first and
    /// cannot, returns why it stays.
    pub(super) fn evict(&self, holding: &Allocation) -> Result<Eviction> {
        let key = holding.key.as_ref();
        let mut reason = holding.reason;
        // The session itself decides about its slots.
        if reason.needs_disk() && !matches!(holding.holder, Holder::Session(_)) {
            let Ok(_writing) = self.writing.try_lock() else { return Ok(Eviction::Writing) };
            match self.write_to_disk(holding) {
                Ok(()) => reason = Reason::OnDisk,
                // A job has to restart although its disk is broken, and its newer step is complete.
                Err(e) if reason == Reason::Fallback => tracing::debug!("{self}: {}", e.chain()),
                Err(e) => {
                    return Ok(Eviction::Refused(format!(
                        "the agent keeps {holding} of {self}, because {}, and it cannot be \
                         written to this node's disk ({}): repair the run's disk or bucket, \
                         restart the job on its former nodes, or raise ram_bytes_max",
                        reason.text(),
                        e.chain()
                    )));
                }
            }
        }
        let is_freed = match &holding.holder {
            Holder::Session(rank) => self.evict_slot(*rank, key, holding.reason)?,
            Holder::Store(_, store, owner) => store.evict(key, owner.as_ref())?,
            Holder::Parity(stem) => parity::free_stem(&self.ram(), stem).map(|()| true)?,
            Holder::Records => {
                let remove = |runs: &mut std::collections::HashMap<_, _>| {
                    runs.remove(&self.key);
                    std::fs::remove_dir_all(&self.ram_dir).at("delete", &self.ram_dir)
                };
                self.node.ram.if_unchanged(self, remove).transpose()?.is_some()
            }
        };
        self.node.transfers.end_for_deleted_files();
        let why = reason.text();
        if is_freed && reason.may_lose_step() {
            tracing::warn!("{self}: freed {holding}, which may be its last copy, because {why}");
        } else if is_freed && reason != Reason::Empty {
            tracing::info!("{self}: freed {holding}, because {why}");
        }
        Ok(Eviction::Done)
    }

    /// Copies a shard to this node's disk, where the rank in charge and the next start find it.
    fn write_to_disk(&self, holding: &Allocation) -> Result<()> {
        let (Holder::Store(rank, ..), Some(key)) = (&holding.holder, &holding.key) else {
            return Err(Error::invalid(
                "parity data is stored in RAM only, and cannot be written to disk",
            ));
        };
        let home = self.node.home(&self.location);
        let rank = Rank(*rank);
        // A write would create the directory of a deleted run again.
        if self.location.destination.to_str().is_some_and(is_url) || !home.exists() {
            return Err(Error::invalid("the run has no directory on this node's disk"));
        }
        let quotas = self.node.disk_quotas(&self.location);
        let disk = node_disk::writer(&home)?.within(quotas);
        spill_shard(Arc::new(self.ram()), &disk, key, rank)
    }

    fn evict_slot(&self, rank: u32, key: Option<&CheckpointKey>, reason: Reason) -> Result<bool> {
        let Some(entry) = self.node.entry_at(&(self.key.0.clone(), rank)) else {
            return Ok(false);
        };
        // No trainer takes the rank while the entry is locked.
        let Some(taken) = entry.try_lock() else { return Ok(false) };
        let Some(hosted) = taken.as_ref().filter(|hosted| hosted.trainer().is_none()) else {
            return Ok(false);
        };
        let Some((_, persister)) = hosted.session.running() else { return Ok(false) };
        // A rank whose leader is gone may never learn that its newest step is on disk.
        let is_durable = reason <= Reason::Durable && !persister.is_carrying();
        if key.is_some_and(|key| !is_durable && !persister.release(key, true)) {
            return Ok(false);
        }
        hosted.session.storage.pool.give_back_if(|held| held == key)
    }
}
