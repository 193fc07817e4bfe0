//! The replicas that this node holds for ranks of other nodes. Each such rank has two slots here: one with
//! the replica that was acknowledged last, and one for the next. A rank with `slots = 1` has one. A kept
//! step that waits for a slow tier gets an extra slot, if memory is plentiful.
//!
//! They lie in the run's ram tier like the slots of any rank. If the rank itself moves to this node, it
//! finds its shard there. A note beside the slots names their owner (`cluster::replica_owner`).
//!
//! # Invariants
//!
//! - An acknowledged replica is deleted only after its owner has said that it is not needed any more, or
//!   after its job has ended or restarted, by the eviction order (`agent::server::ram`).
//! - This node holds no replicas for a rank that it runs itself. Either the rank's session or a
//!   [`ReplicaStore`] has the slots, never both.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

use super::{
    IncomingShard,
    replica_owner::{self, Note, ReplicaOwner},
    send::Keep,
};
use crate::{
    catalog::commit::publish_shard,
    error::{Error, Result},
    format::{manifest::decode, paths::CheckpointKey},
    ids::{Id, Rank},
    tier::{
        Created, Tier, find_record,
        memory::{
            MemoryTier,
            budget::Budget,
            slot::SlotPayload,
            slots::{Memory, SlotGuard, SlotPool},
        },
        read_manifest,
    },
    util::notify::{Notifier, locked},
};

/// One slot has the acknowledged replica, and the other takes the next one.
const SLOTS: usize = 2;

/// So many kept steps may have an extra slot. A rank's own pool has as many for a slow tier.
const SPARE_MAX: usize = 2;

/// The file with the random id of this memory. It is lost together with the memory.
const STORE: &str = "_store";

/// The replicas that this node holds for one rank of another node.
#[derive(Debug)]
pub(crate) struct ReplicaStore {
    pool: Arc<SlotPool>,
    ram: Arc<dyn Tier>,
    destination: PathBuf,
    rank: Rank,
    store: Id,
    /// Locked while the slots are changed. True: the rank runs on this node now, and its
    /// session has the slots.
    over: Mutex<bool>,
    /// The owner as the last offer named it, or the note of an earlier agent.
    owner: Mutex<Option<ReplicaOwner>>,
    /// Shards that are being received into one of the slots.
    arriving: Mutex<Vec<Weak<IncomingShard>>>,
    /// The owner that the note beside the slots names.
    noted: Mutex<Option<ReplicaOwner>>,
    /// The node from which a shard was prefetched.
    fetched_from: Mutex<Option<String>>,
    /// The replicas that stay only while memory is plentiful.
    spare: Mutex<Vec<CheckpointKey>>,
    /// The checkpoint for which an offer is taking a slot now.
    offered: Mutex<Option<CheckpointKey>>,
}

/// The answer to an offer.
pub(crate) enum OfferResult {
    /// This node wants the shard, so its bytes may be sent.
    Wanted(Arc<IncomingShard>),
    /// This node has the shard already.
    Held,
}

impl ReplicaStore {
    /// Opens the slots and finds what an earlier agent held. `destination` is the run's directory.
    pub(crate) fn open(
        destination: PathBuf,
        ram_dir: PathBuf,
        rank: Rank,
        budget: Budget,
    ) -> Result<Self> {
        let ram: Arc<dyn Tier> = Arc::new(MemoryTier::open(&ram_dir, budget.clone())?);
        let store = store(&*ram)?;
        let notifier = Arc::new(Notifier::default());
        let pool = SlotPool::new(ram.clone(), ram_dir, rank, SLOTS, budget, notifier, false);
        pool.adopt()?;
        let over = Mutex::default();
        let owner = Mutex::default();
        let noted = Mutex::default();
        let (arriving, fetched_from, spare, offered) = Default::default();
        Ok(Self {
            pool,
            ram,
            destination,
            rank,
            store,
            over,
            owner,
            noted,
            arriving,
            fetched_from,
            spare,
            offered,
        })
    }

    /// Called when the rank itself starts on this node. From then on, nothing here touches its slots.
    pub(crate) fn end(&self) {
        let mut over = locked(&self.over);
        *over = true;
        let arriving = std::mem::take(&mut *locked(&self.arriving));
        arriving.iter().filter_map(Weak::upgrade).for_each(|incoming| drop(incoming.take()));
    }

    fn changing(&self) -> Result<MutexGuard<'_, bool>> {
        let over = locked(&self.over);
        if *over {
            return Err(Error::Fenced {
                why: format!(
                    "this node refuses the replica, because {} runs on this node now, and \
                     a replica must be on another node",
                    self.rank
                ),
            });
        }
        Ok(over)
    }

    /// The random id of the memory in which the slots lie.
    pub(crate) fn store(&self) -> Id {
        self.store
    }

    /// The owner of the replicas, if it is known.
    pub(crate) fn owner(&self) -> Option<ReplicaOwner> {
        locked(&self.owner).clone()
    }

    /// The node that the shards came from, if it is known.
    pub(crate) fn source(&self) -> Option<String> {
        self.owner().map(|owner| owner.node).or_else(|| locked(&self.fetched_from).clone())
    }

    /// Notes where a prefetched shard came from.
    pub(crate) fn fetched_from(&self, node: &str) {
        *locked(&self.fetched_from) = Some(node.into());
    }

    /// Sets the owner that an earlier agent has noted, unless an offer has already named one.
    pub(crate) fn recall(&self, owner: ReplicaOwner) {
        let mut known = locked(&self.owner);
        if known.is_none() {
            *locked(&self.noted) = Some(owner.clone());
            *known = Some(owner);
        }
    }

    /// Writes the note beside the slots if the owner has changed. Replicas are held even without the note.
    fn remember(&self) {
        let Some(owner) = self.owner() else { return };
        // A failure is reported once, not at each step.
        if locked(&self.noted).replace(owner.clone()).as_ref() == Some(&owner) {
            return;
        }
        if let Err(e) = Note::new(&self.destination, self.rank, owner).keep(&*self.ram) {
            let run = self.destination.display();
            tracing::warn!(
                "{run}, {}: could not record the owner of the replica: {}",
                self.rank,
                e.chain()
            );
        }
    }

    /// The checkpoints that are held, the newest first.
    pub(crate) fn held(&self) -> Vec<CheckpointKey> {
        let mut held = self.pool.holds();
        held.sort_by(|a, b| b.cmp(a));
        held
    }

    /// How many bytes the slots have room for.
    pub(crate) fn bytes(&self) -> u64 {
        self.pool.bytes()
    }

    /// The tier in which the replicas lie, for reading.
    pub(crate) fn ram(&self) -> &Arc<dyn Tier> {
        &self.ram
    }

    /// Makes room for a shard. `owner` says for whom, if that is known. Other replicas of the rank stay if
    /// `keep` names them, or if they are newer and of the same start. Without `keep`, or if a later start
    /// has sent a shard, all of them stay. An extra slot leaves room for `promised` bytes.
    pub(crate) fn offer(
        &self,
        key: &CheckpointKey,
        manifest: Vec<u8>,
        owner: Option<ReplicaOwner>,
        keep: Option<&Keep>,
        promised: u64,
    ) -> Result<OfferResult> {
        let _changing = self.changing()?;
        let attempt = owner.as_ref().map_or(0, |owner| owner.attempt);
        if owner.is_some() {
            let mut known = locked(&self.owner);
            if known.as_ref().is_none_or(|known| known.attempt <= attempt) {
                *known = owner;
            }
        }
        let described =
            decode(&manifest, "the manifest of a replica from another node", key, self.rank)?;
        if self.holds(key) {
            let (_, there) = read_manifest(&*self.ram, key, self.rank, None)?;
            if there == manifest {
                self.remember();
                return Ok(OfferResult::Held);
            }
            return Err(Error::Fenced {
                why: format!(
                    "this node already has a replica of {key} of {} with other content than \
                     the one that was sent: check that only one job uses this run",
                    self.rank
                ),
            });
        }
        let keep = keep.filter(|_| !self.has_ended(attempt));
        let may_go = |old: &CheckpointKey| {
            let over = old.attempt.number < attempt || old.step < key.step;
            over && keep.is_some_and(|keep| !keep.needed.contains(old))
        };
        let has_one_slot = keep.is_some_and(|keep| keep.has_one_slot);
        if has_one_slot {
            self.pool.keep_one_free(&may_go)?;
        }
        let len = described.payload.length;
        let mut spare = self.pool.holds();
        spare.retain(|old| may_go(old) && keep.is_some_and(|it| it.spare.contains(old)));
        spare.sort();
        // One replica that must stay fits the usual slots. Others are kept steps of an earlier start.
        let mut staying = self.pool.holds();
        staying.retain(|old| !has_one_slot && keep.is_some_and(|it| it.needed.contains(old)));
        let extra = SPARE_MAX.min(spare.len() + staying.len().saturating_sub(1));
        *locked(&self.offered) = Some(key.clone());
        let filling = self.acquire(len, &may_go, (spare, extra), promised);
        *locked(&self.offered) = None;
        let Some(filling) = filling? else {
            let why = format!("both RAM buffers for the replicas of {} are in use", self.rank);
            return Err(Error::unavailable(why));
        };
        let incoming = Arc::new(IncomingShard::new(filling, described, manifest, true));
        let mut arriving = locked(&self.arriving);
        arriving.retain(|incoming| incoming.strong_count() > 0);
        arriving.push(Arc::downgrade(&incoming));
        drop(arriving);
        Ok(OfferResult::Wanted(incoming))
    }

    /// The checkpoint for which an offer needs memory at this moment.
    pub(crate) fn offered(&self) -> Option<CheckpointKey> {
        locked(&self.offered).clone()
    }

    /// Whether a shard from before the attempt `number` is arriving. It can be evicted only afterwards.
    pub(crate) fn receives_older_than(&self, number: u32) -> bool {
        let arriving = Vec::from_iter(locked(&self.arriving).iter().filter_map(Weak::upgrade));
        let keys = arriving.iter().map(|incoming| incoming.manifest.identity.key());
        keys.chain(self.offered()).any(|key| key.attempt.number < number)
    }

    /// Takes a slot of a replica that `may_go`. It spares the oldest ones of `spare` if `extra` slots fit.
    fn acquire(
        &self,
        len: u64,
        may_go: &dyn Fn(&CheckpointKey) -> bool,
        (mut spare, extra): (Vec<CheckpointKey>, usize),
        promised: u64,
    ) -> Result<Option<SlotGuard>> {
        locked(&self.spare).clone_from(&spare);
        spare.truncate(SPARE_MAX);
        if extra == 0 && self.pool.count() > SLOTS {
            self.pool.forbid_further();
            self.pool.trim_if(may_go)?;
        }
        let is_unwanted = |old: &CheckpointKey| may_go(old) && !spare.contains(old);
        let filling = self.pool.acquire(len, Memory::AsWritten, &is_unwanted)?;
        if filling.is_some() || extra == 0 {
            return Ok(filling);
        }
        if self.pool.count() < SLOTS + extra {
            self.pool.add_further(len, promised, Memory::AsWritten);
        }
        self.pool.acquire(len, Memory::AsWritten, may_go) // It prefers a free slot.
    }

    pub(crate) fn has_extra_slots(&self) -> bool {
        self.pool.has_further()
    }

    /// Frees the extra slots if their memory is wanted. While there are any, call this twice a second.
    pub(crate) fn review_extra_slots(&self, is_owner_alive: bool) -> Result<()> {
        let Some(_changing) = self.try_changing() else { return Ok(()) };
        if !is_owner_alive {
            self.pool.forbid_further(); // They may have last copies now, so only an eviction frees them.
            return Ok(());
        }
        let spare = locked(&self.spare).clone();
        self.pool.review_further(&|key| spare.contains(key))
    }

    /// Called after all chunks of a shard have arrived: from now on it is held. Returns how many bytes
    /// were not held before.
    pub(crate) fn publish(&self, incoming: &IncomingShard) -> Result<u64> {
        let _changing = self.changing()?;
        let key = incoming.manifest.identity.key();
        let Some(filling) = incoming.take() else {
            // The sender did not get the first answer, and asks again.
            return if self.holds(&key) { Ok(0) } else { Err(super::send::late(&key)) };
        };
        self.remember();
        let len = incoming.manifest.payload.length;
        let payload = SlotPayload { slot: filling.slot().clone(), len };
        let name = key.file(&incoming.manifest.payload.file);
        let receipt = self.ram.put(&name, &payload)?;
        publish_shard(&*self.ram, &incoming.manifest.identity, &incoming.bytes, receipt)?;
        self.pool.hold(filling, key);
        self.pool.tidy();
        Ok(len)
    }

    pub(crate) fn holds(&self, key: &CheckpointKey) -> bool {
        self.pool.find(key).is_some()
    }

    /// Whether a later attempt has sent a shard. A request that a partition held up can arrive after that.
    fn has_ended(&self, attempt: u32) -> bool {
        self.owner().is_some_and(|owner| owner.attempt > attempt)
    }

    /// Frees all memory, unless a replica in `keep` is there. True if nothing is held any more.
    ///
    /// `attempt` is that of the rank that asks.
    pub(crate) fn release(&self, keep: &[CheckpointKey], attempt: u32) -> Result<bool> {
        let _changing = self.changing()?;
        if self.has_ended(attempt) {
            let why =
                format!("a newer launch of the job has already sent the replicas of {}", self.rank);
            return Err(Error::Fenced { why });
        }
        if self.pool.holds().iter().all(|key| !keep.contains(key)) {
            self.give_back()?;
        }
        Ok(self.pool.holds().is_empty())
    }

    /// Locks the slots, unless that means waiting: the offer that has them may itself wait for memory.
    fn try_changing(&self) -> Option<MutexGuard<'_, bool>> {
        self.over.try_lock().ok().filter(|over| !**over)
    }

    /// Frees the slot of `key`, or the empty slots. Does nothing if the store is in use, or if an offer has
    /// named another owner than `owner`. True if memory was freed.
    pub(crate) fn evict(
        &self,
        key: Option<&CheckpointKey>,
        owner: Option<&ReplicaOwner>,
    ) -> Result<bool> {
        let Some(_changing) = self.try_changing().filter(|_| self.owner().as_ref() == owner) else {
            return Ok(false);
        };
        let is_freed = self.pool.give_back_if(|held| held == key)?;
        if self.pool.holds().is_empty() {
            self.give_back()?;
        }
        Ok(is_freed)
    }

    /// Frees the empty slots, and those of the replicas that `may_go`. Does nothing if the store is in use.
    /// True if memory was freed.
    pub(crate) fn free_if(&self, may_go: impl Fn(&CheckpointKey) -> bool) -> Result<bool> {
        let Some(_changing) = self.try_changing() else { return Ok(false) };
        let is_freed = self.pool.give_back_if(|held| held.is_none_or(&may_go))?;
        if is_freed && self.pool.holds().is_empty() {
            self.give_back()?;
        }
        Ok(is_freed)
    }

    /// Takes over shards of the rank that were written beside the slots.
    pub(crate) fn adopt_again(&self) -> Result<()> {
        self.try_changing().map_or(Ok(()), |_changing| self.pool.adopt_again())
    }

    fn give_back(&self) -> Result<()> {
        self.pool.give_back()?;
        replica_owner::forget(&*self.ram, self.rank)?;
        *locked(&self.noted) = None;
        Ok(())
    }
}

/// The random id of the memory in which this ram tier lies.
pub(crate) fn store(ram: &dyn Tier) -> Result<Id> {
    let read = |bytes: Vec<u8>| {
        let text = String::from_utf8(bytes).ok();
        let id = text.and_then(|text| Id::parse(text.trim()));
        id.ok_or_else(|| {
            Error::damaged(format!("{}/{STORE}", ram.address()), "it does not contain a valid ID")
        })
    };
    if let Some(bytes) = find_record(ram, STORE)? {
        return read(bytes);
    }
    let id = Id::random()?;
    match ram.create(STORE, format!("{id}\n").as_bytes())? {
        Created::New => Ok(id),
        Created::Exists => find_record(ram, STORE)?.map_or(Ok(id), read),
    }
}
