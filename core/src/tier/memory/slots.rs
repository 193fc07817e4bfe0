//! The pool of one rank's slots. A slot is a file on tmpfs whose pages stay allocated and mapped, and
//! which is used again and again.
//!
//! A free slot, or one that is being filled, is in `_slots/`. A slot that holds a checkpoint has the
//! checkpoint's payload name. Only the name changes, never the file or its memory map.
//!
//! [`SlotPool`] owns the slots and their states. It does not own the file and map of a single slot (`slot`).
//! It also does not decide which checkpoint may be overwritten: `persist` does, for each request.
//!
//! # Invariants
//!
//! - Readers cannot find a slot that is being filled, because it has no payload name.
//! - Before a slot is reused, the manifest of the checkpoint in it is deleted.

pub(crate) mod further;
mod growth;
mod room;
mod surplus;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use self::further::Further;
use super::{budget::Budget, map::Pin, overflow, slot::Slot};
use crate::{
    error::Result,
    format::paths::{AttemptDir, CheckpointKey, parse_payload_name, parse_step_dir},
    ids::Rank,
    tier::{Source, Tier},
    util::{
        files::writer_suffix,
        notify::{Notifier, locked},
    },
};

pub(crate) const SLOTS: &str = "_slots";

#[derive(Clone, Debug, PartialEq)]
enum SlotState {
    Free,
    /// One thread is filling, growing or populating the slot.
    Busy,
    Holds(CheckpointKey),
    /// The pool had too many slots. The entry stays, because guards know their slots by index.
    Deleted,
}

#[derive(Debug)]
struct SlotEntry {
    /// `None` if the slot has not been created yet.
    slot: Option<Arc<Slot>>,
    used: SlotState,
    populated: bool,
}

/// What is left to delete after a checkpoint was retired.
struct Leftover {
    /// The checkpoint, whose directories are empty.
    key: CheckpointKey,
    /// The manifest, which is open but has no name any more.
    _manifest: Option<Box<dyn Source>>,
}

impl std::fmt::Debug for Leftover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.key.fmt(f)
    }
}

/// Whether a slot's pages are allocated before it is filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// All pages are allocated first, because the slot is filled through a memory map.
    InPlace,
    /// Pages are allocated by the writes themselves, because the slot is filled by system calls.
    AsWritten,
}

/// The pool of one rank's slots.
#[derive(Debug)]
pub struct SlotPool {
    tier: Arc<dyn Tier>,
    root: PathBuf,
    rank: Rank,
    slots_max: usize,
    /// No other lock is taken while this one is held.
    further: Mutex<Further>,
    budget: Budget,
    held: Mutex<Vec<SlotEntry>>,
    /// Deletions that can wait, so that a save does not wait for them.
    left: Mutex<Vec<Leftover>>,
    /// True after [`SlotPool::close`]: no more slots are created or populated.
    closed: AtomicBool,
    notifier: Arc<Notifier>,
    /// False if another process fills the slots, so that this process does not map them.
    mapped: bool,
    /// Pins slots for the device that has the state's tensors. Set when such a tensor is first seen.
    pin: OnceLock<Arc<dyn Pin>>,
    /// See [`SlotPool::allow_growth`].
    allows_growth: AtomicBool,
    numa_node: Mutex<Option<u32>>,
    /// The size of the slots that are being created. The budget counts them before `held` has them.
    new_bytes: AtomicU64,
}

/// A slot that one thread is filling. If it is dropped without [`SlotPool::hold`], the slot is free again.
#[derive(Debug)]
pub struct SlotGuard {
    pool: Arc<SlotPool>,
    index: usize,
    slot: Arc<Slot>,
    done: bool,
}

impl SlotGuard {
    /// The slot to fill.
    #[must_use]
    pub fn slot(&self) -> &Arc<Slot> {
        &self.slot
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if !self.done {
            self.pool.set(self.index, SlotState::Free);
        }
    }
}

impl SlotPool {
    /// Creates a pool without slots. `root` is the directory of `tier`.
    #[must_use]
    pub fn new(
        tier: Arc<dyn Tier>,
        root: PathBuf,
        rank: Rank,
        slots_max: usize,
        budget: Budget,
        notifier: Arc<Notifier>,
        mapped: bool,
    ) -> Arc<Self> {
        assert!(slots_max >= 1, "a pool needs a slot");
        let empty = || SlotEntry { slot: None, used: SlotState::Free, populated: false };
        let held = Mutex::new((0..slots_max).map(|_| empty()).collect());
        let closed = AtomicBool::new(false);
        let left = Mutex::default();
        let pin = OnceLock::new();
        Arc::new(Self {
            tier,
            root,
            rank,
            slots_max,
            further: Mutex::default(),
            budget,
            held,
            left,
            closed,
            notifier,
            mapped,
            pin,
            allows_growth: false.into(),
            numa_node: Mutex::default(),
            new_bytes: 0.into(),
        })
    }

    /// Pins all slots for a device from now on. Only the first call counts.
    pub(crate) fn pin_with(&self, pin: Arc<dyn Pin>) {
        let _ = self.pin.set(pin);
    }

    /// Sets the NUMA node of the slots that are created from now on.
    pub(crate) fn place_on(&self, numa_node: Option<u32>) {
        *locked(&self.numa_node) = numa_node;
    }

    /// Takes over the slots that an earlier process of this rank left, with the checkpoints in them, even if
    /// they are more than `slots_max`. Call this once, before any other method.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub(crate) fn adopt(&self) -> Result<()> {
        // An agent may still be serving the last request of a dead trainer, which renames one slot.
        let found = match self.open_own() {
            Err(e) if e.is_not_found() => self.open_own()?,
            other => other?,
        };
        let mut held = locked(&self.held);
        held.retain(|h| h.slot.is_some());
        held.extend(found);
        while held.len() < self.slots_max {
            held.push(SlotEntry { slot: None, used: SlotState::Free, populated: false });
        }
        drop(held);
        self.notifier.notify();
        Ok(())
    }

    /// Opens the rank's files as slots, newest first.
    fn open_own(&self) -> Result<Vec<SlotEntry>> {
        let mut found = self.find_own()?;
        self.tidy();
        found.sort_by_key(|(key, _)| std::cmp::Reverse(key.clone()));
        let mut entries = Vec::new();
        for (key, path) in found {
            if overflow::is_lost(&path) {
                key.iter().try_for_each(|key| self.tier.delete(&key.manifest(self.rank)))?;
                overflow::remove(&path)?;
                continue;
            }
            let slot = Arc::new(Slot::adopt(&path, self.mapped)?);
            let used = match key {
                Some(key) => SlotState::Holds(key),
                None => {
                    slot.take_back(&slot_path(&self.root, self.rank))?;
                    SlotState::Free
                }
            };
            entries.push(SlotEntry { slot: Some(slot), used, populated: false });
        }
        Ok(entries)
    }

    /// Adopts the rank's files again, unless a slot is busy. Nobody may acquire a slot meanwhile.
    pub(crate) fn adopt_again(&self) -> Result<()> {
        let mut held = locked(&self.held);
        if held.iter().any(|h| h.used == SlotState::Busy) {
            return Ok(());
        }
        held.clear();
        drop(held);
        self.adopt()
    }

    fn remove(&self, held: &SlotEntry) -> Result<()> {
        if let SlotState::Holds(key) = &held.used {
            self.tier.delete(&key.manifest(self.rank))?;
        }
        if let Some(slot) = &held.slot {
            slot.remove()?;
        }
        if let SlotState::Holds(key) = &held.used {
            self.tier.delete(&key.dir())?;
            self.tier.delete(&crate::format::paths::step_dir(key.step))?;
        }
        Ok(())
    }

    /// Finds all payload files of this rank, each with its checkpoint if a manifest names the file.
    fn find_own(&self) -> Result<Vec<(Option<CheckpointKey>, PathBuf)>> {
        let mut found = Vec::new();
        for entry in self.tier.list(SLOTS)? {
            if entry.name.starts_with(&format!("rank-{:06}-", self.rank.0)) {
                found.push((None, self.root.join(SLOTS).join(&entry.name)));
            }
        }
        for step in self.tier.list("")? {
            let Some(number) = parse_step_dir(&step.name) else { continue };
            for attempt in self.tier.list(&step.name)? {
                let Some(dir) = AttemptDir::parse(&attempt.name) else { continue };
                let key = CheckpointKey { step: number, attempt: dir };
                let files = self.tier.list(&key.dir())?;
                if files.is_empty() {
                    locked(&self.left).push(Leftover { key, _manifest: None });
                    continue; // The process that retired its last file died before it removed the directory.
                }
                // If there are several payloads, the manifest names the valid one.
                // Without a manifest, none is valid.
                let named = crate::tier::read_outline(&*self.tier, &key, self.rank)
                    .map(|(manifest, _)| manifest.payload.file);
                for file in files.iter().filter(|f| parse_payload_name(&f.name) == Some(self.rank))
                {
                    let path = self.root.join(key.file(&file.name));
                    let holds = match &named {
                        Ok(named) => *named == file.name,
                        // The manifest is damaged. A restore may repair it, so keep the payload.
                        Err(e) => !e.is_not_found(),
                    };
                    found.push((holds.then(|| key.clone()), path));
                }
            }
        }
        Ok(found)
    }

    /// Creates all slots with room for `len` bytes and populates their pages. This runs on a
    /// background thread, so that not even the first save waits for page faults. A save that comes
    /// meanwhile waits for its slot.
    ///
    /// # Errors
    /// [`Error::Budget`] with the sum for all slots, before any slot is created.
    pub(crate) fn prepare(self: &Arc<Self>, len: u64) -> Result<()> {
        // A save that creates its slot during the check would count twice, and cause a switch to files.
        if self.budget.overflow().is_none() {
            self.check_budget(len)?;
        }
        let count = locked(&self.held).len();
        for index in 0..count {
            let mut held = locked(&self.held);
            let place = &mut held[index];
            match (&place.used, &place.slot) {
                (SlotState::Free, _) => place.used = SlotState::Busy,
                (SlotState::Holds(_), Some(slot)) => {
                    // Populating pages does not disturb readers of the slot.
                    let slot = slot.clone();
                    let populated = std::mem::replace(&mut place.populated, true);
                    drop(held);
                    self.put_in_place(&slot, populated)?;
                    continue;
                }
                _ => continue,
            }
            drop(held);
            let made = self.ready(index, len, Memory::InPlace);
            self.set(index, SlotState::Free);
            made?;
        }
        Ok(())
    }

    /// Creates the slot at `index`, or adapts it to `len`. The caller has marked the slot as busy.
    fn ready(&self, index: usize, len: u64, memory: Memory) -> Result<Arc<Slot>> {
        let (existing, populated) = {
            let held = locked(&self.held);
            (held[index].slot.clone(), held[index].populated)
        };
        if let Some(slot) = existing {
            if let Some(now) = slot.len_at_its_path()
                && self.is_reusable(&slot)
                && self.resize(&slot, now, len)?
            {
                if memory == Memory::InPlace {
                    self.put_in_place(&slot, populated)?;
                    locked(&self.held)[index].populated = true;
                }
                return Ok(slot);
            }
            // The slot cannot be used for this length. Free its memory before asking for more.
            slot.remove()?;
            let place = &mut locked(&self.held)[index];
            place.slot = None;
            place.populated = false;
        }
        self.new_bytes.fetch_add(len, Ordering::AcqRel);
        let created = self.create(index, len, memory, &self.budget);
        self.new_bytes.fetch_sub(len, Ordering::AcqRel);
        created
    }

    fn create(&self, index: usize, len: u64, memory: Memory, budget: &Budget) -> Result<Arc<Slot>> {
        let path = slot_path(&self.root, self.rank);
        let go_on: &dyn Fn() -> bool = &|| self.is_open();
        let in_place = memory == Memory::InPlace;
        let go_on = in_place.then_some(go_on);
        let node = *locked(&self.numa_node);
        let slot = Arc::new(Slot::create(&path, (len, node), self.mapped, budget, go_on)?);
        slot.fit(slot.file_len()?, len)?;
        if in_place {
            // No entry has the file yet. Return the first error.
            self.put_in_place(&slot, false).inspect_err(|_| drop(slot.remove()))?;
        }
        let place = &mut locked(&self.held)[index];
        place.slot = Some(slot.clone());
        place.populated = in_place;
        Ok(slot)
    }

    fn put_in_place(&self, slot: &Slot, populated: bool) -> Result<()> {
        let Some(map) = slot.map() else {
            return if populated { Ok(()) } else { slot.allocate(&|| self.is_open()) };
        };
        if !populated {
            map.populate(&|| self.is_open())?;
        }
        self.pin.get().map_or(Ok(()), |pin| map.pin(pin))
    }

    fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Acquire)
    }

    /// Stops creating and populating slots. Threads that do so stop after their current piece.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    fn set(&self, index: usize, used: SlotState) {
        locked(&self.held)[index].used = used;
        self.notifier.notify();
    }

    /// Acquires a slot for `len` bytes: a free one, else a new one, else the one with the oldest checkpoint
    /// for which `may_go` returns true. Returns `None` if all slots are in use.
    ///
    /// # Errors
    /// [`Error::Budget`], or tmpfs did not answer.
    pub fn acquire(
        self: &Arc<Self>,
        len: u64,
        memory: Memory,
        may_go: &dyn Fn(&CheckpointKey) -> bool,
    ) -> Result<Option<SlotGuard>> {
        self.budget.or_overflow(len, || self.acquire_within_budget(len, memory, may_go))
    }

    /// The same, but does not switch to files if memory is short.
    pub(crate) fn acquire_within_budget(
        self: &Arc<Self>,
        len: u64,
        memory: Memory,
        may_go: &dyn Fn(&CheckpointKey) -> bool,
    ) -> Result<Option<SlotGuard>> {
        let chosen = match self.take_free() {
            Some(index) => Some((index, None)),
            // `may_go` also releases the checkpoint, so ask about one at a time, oldest first. It may wait
            // for a directory that does not answer, so hold no lock meanwhile.
            None => self.holders().into_iter().find_map(|(key, index)| {
                let taken = may_go(&key) && self.take_if(index, &SlotState::Holds(key.clone()));
                taken.then_some((index, Some(key)))
            }),
        };
        let Some((index, retired)) = chosen else { return Ok(None) };
        if let Some(key) = retired
            && let Err(e) = self.retire(index, &key)
        {
            self.set(index, SlotState::Holds(key));
            return Err(e);
        }
        match self.ready(index, len, memory) {
            Ok(slot) => Ok(Some(SlotGuard { pool: self.clone(), index, slot, done: false })),
            Err(e) => {
                self.set(index, SlotState::Free);
                Err(e)
            }
        }
    }

    /// Marks a free slot as busy. Prefers slots that exist over slots that must be created.
    fn take_free(&self) -> Option<usize> {
        let mut held = locked(&self.held);
        let free = |made: bool| {
            held.iter().position(|h| h.used == SlotState::Free && h.slot.is_some() == made)
        };
        let index = free(true).or(free(false))?;
        held[index].used = SlotState::Busy;
        Some(index)
    }

    fn take_if(&self, index: usize, used: &SlotState) -> bool {
        let mut held = locked(&self.held);
        let there = held.get_mut(index).filter(|h| h.used == *used);
        there.map(|h| h.used = SlotState::Busy).is_some()
    }

    /// The checkpoints in slots, oldest first, each with the index of its slot.
    fn holders(&self) -> Vec<(CheckpointKey, usize)> {
        let held = locked(&self.held);
        let holders = held.iter().enumerate().filter_map(|(i, h)| match &h.used {
            SlotState::Holds(key) => Some((key.clone(), i)),
            _ => None,
        });
        let mut holders: Vec<_> = holders.collect();
        holders.sort();
        holders
    }

    fn retire(&self, index: usize, key: &CheckpointKey) -> Result<()> {
        let slot = locked(&self.held)[index].slot.clone();
        // Keep the manifest open, so that the kernel frees its pages later, in `tidy`. Freeing them takes
        // longer than everything else here.
        let manifest = self.tier.open(&key.manifest(self.rank)).ok();
        self.tier.delete(&key.manifest(self.rank))?;
        if let Some(slot) = slot {
            match slot.take_back(&slot_path(&self.root, self.rank)) {
                // Somebody deleted the file. `ready` creates a new slot.
                Err(e) if e.is_not_found() => {}
                other => other?,
            }
        }
        locked(&self.left).push(Leftover { key: key.clone(), _manifest: manifest });
        Ok(())
    }

    /// Deletes what retired checkpoints left: empty directories, and manifests that are still open.
    pub(crate) fn tidy(&self) {
        for Leftover { key, .. } in std::mem::take(&mut *locked(&self.left)) {
            for dir in [key.dir(), crate::format::paths::step_dir(key.step)] {
                if let Err(e) = self.tier.delete(&dir) {
                    tracing::debug!("could not remove {dir}: {}", e.chain());
                }
            }
        }
    }

    /// Records that the filled slot holds `key` now, and no other slot does: the new payload has replaced
    /// the file of an older one.
    pub fn hold(&self, mut filling: SlotGuard, key: CheckpointKey) {
        filling.done = true;
        let replaced = |(i, h): &(usize, &mut SlotEntry)| {
            *i != filling.index && h.used == SlotState::Holds(key.clone())
        };
        for (_, old) in locked(&self.held).iter_mut().enumerate().filter(replaced) {
            *old = SlotEntry { slot: None, used: SlotState::Free, populated: false };
        }
        self.set(filling.index, SlotState::Holds(key));
    }

    /// The slot that has this rank's shard of `key`.
    #[must_use]
    pub fn find(&self, key: &CheckpointKey) -> Option<Arc<Slot>> {
        let held = locked(&self.held);
        held.iter().find(|h| h.used == SlotState::Holds(key.clone()))?.slot.clone()
    }

    /// The checkpoints in this rank's slots.
    #[must_use]
    pub fn holds(&self) -> Vec<CheckpointKey> {
        let held = locked(&self.held);
        let keys = held.iter().filter_map(|h| match &h.used {
            SlotState::Holds(key) => Some(key.clone()),
            _ => None,
        });
        keys.collect()
    }

    /// The slots whose pages are populated.
    #[must_use]
    pub(crate) fn ready_slots(&self) -> Vec<Arc<Slot>> {
        let held = locked(&self.held);
        held.iter().filter(|h| h.populated).filter_map(|h| h.slot.clone()).collect()
    }

    /// The inodes of all slots that exist.
    #[must_use]
    pub(crate) fn inodes(&self) -> Vec<u64> {
        let held = locked(&self.held);
        held.iter().filter_map(|h| h.slot.as_ref()).map(|slot| slot.inode()).collect()
    }

    /// Acquires the free slot with this inode. A trainer was filling it when its agent died, and
    /// goes on with the next agent.
    pub(crate) fn refill(self: &Arc<Self>, inode: u64) -> Option<SlotGuard> {
        let mut held = locked(&self.held);
        let of = |h: &SlotEntry| h.slot.as_ref().is_some_and(|slot| slot.inode() == inode);
        let index = held.iter().position(|h| h.used == SlotState::Free && of(h))?;
        let slot = held[index].slot.clone()?;
        held[index].used = SlotState::Busy;
        Some(SlotGuard { pool: self.clone(), index, slot, done: false })
    }

    /// True if the slot with this inode holds `key`.
    #[must_use]
    pub fn has(&self, inode: u64, key: &CheckpointKey) -> bool {
        self.find(key).is_some_and(|slot| slot.inode() == inode)
    }

    /// Deletes all slots. Used when a run has ended and its checkpoints are durable in another tier.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub(crate) fn give_back(&self) -> Result<()> {
        self.give_back_but(None)
    }

    /// Same as [`give_back`](Self::give_back), but keeps the slot that holds `keep`.
    ///
    /// # Errors
    /// tmpfs did not answer.
    pub(crate) fn give_back_but(&self, keep: Option<&CheckpointKey>) -> Result<()> {
        self.give_back_if(|held| held.is_none() || held != keep).map(drop)
    }

    /// Deletes the slots that are not busy and for whose checkpoint `may_go` is true. True if there was one.
    pub(crate) fn give_back_if(
        &self,
        may_go: impl Fn(Option<&CheckpointKey>) -> bool,
    ) -> Result<bool> {
        let goes = |entry: &&mut SlotEntry| match &entry.used {
            SlotState::Free => entry.slot.is_some() && may_go(None),
            SlotState::Busy | SlotState::Deleted => false,
            SlotState::Holds(key) => may_go(Some(key)),
        };
        let mut held = locked(&self.held);
        let mut is_freed = false;
        for place in held.iter_mut().filter(goes) {
            let empty = SlotEntry { slot: None, used: SlotState::Free, populated: false };
            self.remove(&std::mem::replace(place, empty))?;
            is_freed = true;
        }
        Ok(is_freed)
    }
}

fn slot_path(root: &Path, rank: Rank) -> PathBuf {
    root.join(SLOTS).join(format!("rank-{:06}-{}.slot", rank.0, writer_suffix()))
}

#[cfg(test)]
mod tests;
