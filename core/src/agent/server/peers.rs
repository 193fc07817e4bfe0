//! [`PeerService`] answers the requests of other agents, and holds replicas for their ranks.
//!
//! # Invariants
//!
//! - The agent accesses a user's files as that user, on a separate thread.
//! - A ticket is valid for one transfer, and for a limited time. If nobody continues the transfer, its
//!   slot is freed.
//! - A request that is repeated, because its answer was lost, has its effect only once.

mod disk_replicas;
mod inventory;
mod joins;
mod later_attempts;
pub(crate) mod leader;
pub(crate) mod overview;
pub(crate) mod prefetch;
mod public;
mod queries;
pub(super) mod removal;
pub(crate) mod repair;
pub(crate) mod replicas;

use std::{
    collections::{HashMap, HashSet},
    ops::Deref,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex, atomic::AtomicU64},
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::NodeState;
use crate::{
    agent::protocol::{
        convert,
        query::{Query, READER},
    },
    catalog::{attempt, nodes::ROSTER},
    cluster::{
        IncomingShard, RunLocation, SMALL_BYTES, Ticket,
        extension::{Extension, text_answer},
        key_of, parity,
        replica::{OfferResult, ReplicaStore},
        replica_owner::ReplicaOwner,
        reply_of, shared_fetch,
    },
    error::{Error, Result},
    format::manifest::decode,
    format::{
        chunk::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN},
        paths::{ATTEMPTS, AttemptDir, BAD, CheckpointKey, parse_payload_name, parse_step_dir},
    },
    ids::{Id, Rank},
    tier::{
        Source, Tier, TierKind, disk::DiskTier, fallback::FallbackTier, find_record,
        memory::MemoryTier,
    },
    util::{clock::Clock, events::add, notify::locked, parallel::parallel_map},
};

/// A transfer ends after nobody has continued it for this long.
const TICKET_FOR: Duration = Duration::from_secs(60);

/// The same for a shard that arrives for a job that has ended or restarted, if its memory is needed.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// How many transfers may be open. A transfer into this node also needs a slot.
const TICKETS_MAX: usize = 1024;

/// How many offers of a batch are answered at the same time. Each has a manifest to parse.
const OFFERS_AT_ONCE: usize = 8;

/// How many bytes of files one answer about a tier may contain. Manifests of a run's newest steps are
/// among them.
const SEEN_BYTES_MAX: usize = 48 << 20;

/// A file that another agent reads.
pub struct Outgoing {
    source: Box<dyn Source>,
    chunk_bytes: u64,
    /// Reading may have to wait for a disk.
    waits: bool,
    transfer_counters: Arc<TransferCounters>,
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("bytes", &self.source.len()).finish_non_exhaustive()
    }
}

impl Outgoing {
    /// The offset and the length of a chunk.
    ///
    /// # Errors
    /// There is no such chunk.
    pub fn chunk(&self, index: u64) -> Result<(u64, u64)> {
        let at = index.checked_mul(self.chunk_bytes).filter(|at| *at < self.source.len());
        let at = at.ok_or_else(|| {
            Error::invalid(format!(
                "the requested chunk {index} is past the end of the file, which has {} bytes",
                self.source.len()
            ))
        })?;
        let length = (self.source.len() - at).min(self.chunk_bytes);
        add(&self.transfer_counters.given_bytes, length); // The caller reads it next.
        Ok((at, length))
    }

    /// The file, if its bytes are in memory.
    #[must_use]
    pub fn in_memory(&self) -> Option<&std::fs::File> {
        self.source.file().filter(|_| !self.waits)
    }

    /// Reads `into.len()` bytes.
    ///
    /// # Errors
    /// The file system failed, or the file is shorter than it was.
    pub fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.source.read_at(offset, into)
    }
}

/// An open transfer, into this node or out of it.
#[derive(Clone, Debug)]
pub(super) enum Transfer {
    In { place: (PathBuf, u32), incoming: Arc<IncomingShard> },
    Out(Arc<Outgoing>),
}

#[derive(Debug, Default)]
pub(super) struct Transfers {
    pub(super) open: HashMap<Ticket, (Transfer, Duration)>,
}

/// The sums of [`PeersView`](super::PeersView).
#[derive(Debug, Default)]
pub(super) struct TransferCounters {
    pub(super) received_bytes: AtomicU64,
    pub(super) given_bytes: AtomicU64,
    pub(super) repaired_bytes: AtomicU64,
    pub(super) offers_refused: AtomicU64,
}

/// The run that a rank of another node belongs to, and the replicas that this node holds for that rank.
type RemoteRank = (RunLocation, Arc<ReplicaStore>);

/// The part of an agent that serves other agents.
#[derive(Debug)]
pub(super) struct PeerService {
    node: Arc<NodeState>,
    /// Transfers of shards to and from other agents.
    transfers: Mutex<Transfers>,
    /// Replicas for ranks of other nodes, by the run's directory and the rank.
    pub(super) replica_stores: Mutex<HashMap<(PathBuf, u32), RemoteRank>>,
    /// Ranks of lost nodes whose replicas this node has to repair.
    repairs: Mutex<HashMap<(PathBuf, u32), repair::Repair>>,
    /// Ranks that are expected on this node, and whose shards are being fetched.
    prefetching: Mutex<HashSet<(PathBuf, u32)>>,
    /// The thread that repairs replicas holds a clone, so that there is only one such thread.
    repair_token: Arc<()>,
    asked: later_attempts::AskedNodes,
    /// Bytes that went to and from other agents.
    pub(super) transfer_counters: Arc<TransferCounters>,
}

impl Deref for PeerService {
    type Target = NodeState;
    fn deref(&self) -> &NodeState {
        &self.node
    }
}

impl PeerService {
    pub(super) fn new(node: Arc<NodeState>) -> Self {
        Self {
            node,
            transfers: Mutex::default(),
            replica_stores: Mutex::default(),
            repairs: Mutex::default(),
            prefetching: Mutex::default(),
            repair_token: Arc::default(),
            asked: Default::default(),
            transfer_counters: Arc::default(),
        }
    }

    fn answer(&self, request: wire::Request) -> wire::Reply {
        let from = request.from.clone();
        let answer = self.answer_peer(request).unwrap_or_else(|e| {
            tracing::debug!("refused a request from {from:?}: {}", e.chain());
            Answer::Failure(convert::failure(&e))
        });
        wire::Reply { answer: Some(answer) }
    }

    fn answer_peer(&self, request: wire::Request) -> Result<Answer> {
        let location = request.site.ok_or_else(|| {
            Error::invalid(
                "the request from another agent does not name a run: run the same version of \
                 tierkeep on all nodes",
            )
        })?;
        let mut location = RunLocation::of(location)?;
        if let Some(job) = &self.job {
            job.confine(&mut location, request.ask.as_ref())?;
        }
        if let Some(query) = request.ask.as_ref().and_then(Query::of) {
            return self.answer_query(&location, query?);
        }
        self.act_as(&location)?;
        let from = request.from;
        if from == READER && !matches!(request.ask, Some(Ask::Relay(_))) {
            self.check_owner(&location)?;
        }
        let Some(Ask::Batch(batch)) = request.ask else {
            return self.answer_one(&location, &from, request.ask);
        };
        let answer = |request: &wire::Request| {
            use Ask::{Confirm, Decide, Finish, Offer, Release};
            reply_of(match request.ask {
                Some(Confirm(_) | Decide(_) | Finish(_) | Offer(_) | Release(_)) => {
                    self.answer_one(&location, &from, request.ask.clone())
                }
                // One long answer would hold up the others, and many would take too much memory.
                _ => Err(Error::invalid(
                    "another agent sent a batch with a type of request that cannot be \
                     batched: run the same version of tierkeep on all nodes",
                )),
            })
        };
        let has_offers =
            batch.requests.iter().any(|request| matches!(request.ask, Some(Ask::Offer(_))));
        let replies =
            parallel_map(if has_offers { OFFERS_AT_ONCE } else { 1 }, &batch.requests, answer);
        Ok(Answer::Replies(wire::Replies { replies }))
    }

    pub(super) fn answer_one(
        &self,
        location: &RunLocation,
        from: &str,
        ask: Option<Ask>,
    ) -> Result<Answer> {
        ask.iter().try_for_each(|ask| self.check_not_removed(location, ask))?;
        match ask {
            Some(Ask::Look(look)) => self.list_tier(location, &look),
            Some(Ask::Offer(offer)) => {
                let offered = self.offer(location, from.into(), offer);
                offered.inspect_err(|_| add(&self.transfer_counters.offers_refused, 1))
            }
            Some(Ask::Finish(finish)) => self.finish(&finish.ticket),
            Some(Ask::Open(open)) => self.open_for(location, &open),
            Some(Ask::Records(records)) => self.keep_records(location, records),
            Some(Ask::Confirm(confirm)) => self.confirm(location, &confirm),
            Some(Ask::Release(release)) => self.release(location, &release),
            Some(Ask::Lead(lead)) => self.is_led(location, from.into(), lead),
            Some(Ask::WhoLeads(_)) => self.who_leads(location),
            Some(Ask::Join(join)) => self.join(location, from, join),
            Some(Ask::Joins(joins)) => self.admit(location, &joins, false).map(Answer::Admitted),
            Some(Ask::Report(report)) => self.report(location, &report),
            Some(Ask::Forward(forward)) => self.forward(location, from, *forward),
            Some(Ask::Roster(roster)) => self.roster(location, &roster),
            Some(Ask::Holders(holders)) => self.holders(location, &holders),
            Some(Ask::Decide(decide)) => {
                self.answer_decide(location, from, &decide).map(text_answer)
            }
            Some(Ask::News(news)) => self.news(location, from, &news),
            Some(Ask::Relay(relay)) => self.relay(location, from, *relay),
            Some(Ask::TakeInventory(_)) => self.take_inventory(location, from == READER),
            Some(Ask::CheckShards(check)) => self.check_shards(location, &check),
            Some(Ask::Batch(_)) | None => {
                Err(Error::invalid("this agent is too old to understand the request: upgrade it"))
            }
        }
    }

    fn answer_decide(
        &self,
        location: &RunLocation,
        from: &str,
        decide: &wire::Decide,
    ) -> Result<Option<String>> {
        let extension = Extension::decode(decide);
        if !extension.is_some_and(Extension::has_free_text) {
            leader::check_decision(&decide.name, decide.text.as_deref())?;
        }
        let Some(extension) = extension else { return self.decide(location, decide) };
        Ok(match extension {
            Extension::Flush => self.flush(location, &decide.attempt).map(|()| None)?,
            Extension::Drain => {
                self.leader(location, &decide.attempt)?.0.flush_now();
                None
            }
            Extension::EarlierProgress(step) => {
                Some(self.earlier_progress(location, &decide.attempt, step)?.text())
            }
            Extension::Room => Some(self.room_for(location)?.to_string()),
            Extension::Health(text) => Some(self.answer_health(location, text)?),
            Extension::DiskReplicas(text) => Some(self.answer_disk_replicas(location, from, text)?),
            Extension::FetchParent(text) => {
                shared_fetch::answer_parent(&self.ram_dir(location), from, text)
            }
            Extension::FetchProgress(text) => {
                shared_fetch::answer_progress(&self.ram_dir(location), text)
            }
        })
    }

    fn incoming(&self, ticket: &Ticket) -> Result<Arc<IncomingShard>> {
        match self.transfer(ticket)? {
            Transfer::In { incoming, .. } => Ok(incoming),
            Transfer::Out(_) => Err(Error::invalid(
                "another agent tried to upload data in a transfer that was opened for \
                 download: run the same version of tierkeep on all nodes",
            )),
        }
    }

    fn outgoing(&self, ticket: &Ticket) -> Result<Arc<Outgoing>> {
        match self.transfer(ticket)? {
            Transfer::Out(outgoing) => Ok(outgoing),
            Transfer::In { .. } => Err(Error::invalid(
                "another agent tried to download data in a transfer that was opened for \
                 upload: run the same version of tierkeep on all nodes",
            )),
        }
    }

    fn transfer(&self, ticket: &Ticket) -> Result<Transfer> {
        let mut transfers = locked(&self.transfers);
        let open = transfers.open.get_mut(ticket);
        let (transfer, used) = open.ok_or_else(|| Error::NotFound {
            what: "the requested transfer, which may have ended or expired,".into(),
        })?;
        *used = self.clock.monotonic();
        Ok(transfer.clone())
    }

    fn ticket_for(&self, transfer: Transfer) -> Result<Ticket> {
        let ticket = Id::random()?.0;
        let mut transfers = locked(&self.transfers);
        if transfers.open.len() >= TICKETS_MAX {
            // A reader does not say when it is done. The one that has been silent longest most likely is.
            let reads = transfers
                .open
                .iter()
                .filter(|(_, (transfer, _))| matches!(transfer, Transfer::Out(_)));
            if let Some((&oldest, _)) = reads.min_by_key(|(_, (_, used))| *used) {
                transfers.open.remove(&oldest);
            }
        }
        if transfers.open.len() >= TICKETS_MAX {
            return Err(Error::Io {
                what: format!("start more than {TICKETS_MAX} transfers at once"),
                source: std::io::ErrorKind::QuotaExceeded.into(),
            });
        }
        transfers.open.insert(ticket, (transfer, self.clock.monotonic()));
        Ok(ticket)
    }

    /// Ends transfers that nobody continues, and frees their slots and files.
    pub(super) fn end_transfers(&self) {
        let now = self.clock.monotonic();
        let old: Vec<_> = {
            let open = &mut locked(&self.transfers).open;
            let over = |used: &Duration| now.saturating_sub(*used) > TICKET_FOR;
            let over: Vec<Ticket> =
                open.iter().filter(|(_, (_, used))| over(used)).map(|(t, _)| *t).collect();
            over.iter().filter_map(|ticket| open.remove(ticket)).collect()
        };
        drop(old);
    }

    /// Ends transfers into the store at `place` that nobody continues.
    pub(super) fn end_stalled_arrivals(&self, place: &(PathBuf, u32)) {
        let now = self.clock.monotonic();
        locked(&self.transfers).open.retain(|_, (transfer, used)| {
            let is_arrival = matches!(transfer, Transfer::In { place: at, .. } if at == place);
            !is_arrival || now.saturating_sub(*used) < STALLED_AFTER
        });
    }

    /// Closes evicted files, because their memory is free only then. A reader goes on with another copy.
    pub(super) fn end_transfers_of_deleted_files(&self) {
        locked(&self.transfers).open.retain(|_, (transfer, _)| {
            let file = match transfer {
                Transfer::In { incoming, .. } => Some(incoming.file()),
                Transfer::Out(outgoing) => outgoing.in_memory(),
            };
            !file.is_some_and(|file| file.metadata().is_ok_and(|meta| meta.nlink() == 0))
        });
    }

    fn offer(&self, location: &RunLocation, from: String, offer: wire::Offer) -> Result<Answer> {
        let (key, rank) = (key_of(offer.key.as_ref())?, Rank(offer.rank));
        let keep: Vec<CheckpointKey> =
            offer.keep.iter().map(|key| key_of(Some(key))).collect::<Result<_>>()?;
        // Only the rank itself says which of its older shards may go. If another node offers this one,
        // all stay.
        let keep = Some(&*keep).filter(|_| offer.owner.is_empty());
        // A node that was cut off may send steps before it hears of the attempt that has replaced its own.
        if let Some(led) = self.cluster.led(location).filter(|_| offer.owner.is_empty())
            && led.record.attempt.number > offer.attempt
            && led.record.run_id
                == decode(
                    &offer.manifest,
                    "the manifest of a replica from another node",
                    &key,
                    rank,
                )?
                .identity
                .run_id
        {
            let why = format!("a newer start of this run has begun ({})", led.record.attempt);
            return Err(Error::Fenced { why });
        }
        let owner = ReplicaOwner {
            node: if offer.owner.is_empty() { from } else { offer.owner },
            attempt: offer.attempt,
            replicas: usize::try_from(offer.replicas).unwrap_or(usize::MAX),
        };
        let (place, replica_store) = self.replica_store(location, rank)?;
        let store = replica_store.store().0.to_vec();
        // The offer may be a repeated one. Then keep the chunks that have arrived, unless somebody has
        // truncated the file.
        let before = locked(&self.transfers).open.iter().find_map(|(ticket, (t, _))| match t {
            Transfer::In { place: p, incoming } if *p == place => Some((*ticket, incoming.clone())),
            _ => None,
        });
        if let Some((ticket, incoming)) = before {
            let goes_on = !incoming.missing().is_empty() && incoming.has_its_length();
            if incoming.bytes == offer.manifest && goes_on {
                return Ok(Answer::Taken(wire::Taken { ticket: ticket.to_vec(), store }));
            }
            locked(&self.transfers).open.remove(&ticket);
            drop(incoming.take());
        }
        let bytes_before = replica_store.bytes();
        let ticket = match replica_store.offer(&key, offer.manifest, Some(owner), keep)? {
            OfferResult::Held => Vec::new(),
            OfferResult::Wanted(incoming) => {
                if replica_store.bytes() > bytes_before
                    && let Err(e) = self.check_room_for_own_slots(location)
                {
                    drop(incoming.take());
                    replica_store.evict(None, replica_store.owner().as_ref())?;
                    return Err(e);
                }
                self.ticket_for(Transfer::In { place, incoming })?.to_vec()
            }
        };
        Ok(Answer::Taken(wire::Taken { ticket, store }))
    }

    fn finish(&self, ticket: &[u8]) -> Result<Answer> {
        let ticket = ticket.try_into().map_err(|_| {
            Error::invalid("the request has an invalid transfer ID: expected 16 bytes")
        })?;
        let Transfer::In { place, incoming } = self.transfer(&ticket)? else {
            return Err(Error::invalid(
                "another agent tried to upload data in a transfer that was opened for \
                 download: run the same version of tierkeep on all nodes",
            ));
        };
        let replica_store = locked(&self.replica_stores)
            .get(&place)
            .map(|(_, replica_store)| replica_store.clone());
        let replica_store = replica_store.ok_or_else(|| Error::Fenced {
            why: "this node refuses the replica, because the rank runs on this node now, and a \
                 replica must be on another node"
                .into(),
        })?;
        let store = replica_store.store().0.to_vec();
        let missing: Vec<u64> = incoming.missing().iter().map(|chunk| *chunk as u64).collect();
        if missing.is_empty() {
            // The ticket stays for a while, because the answer may be lost and the request repeated.
            add(&self.transfer_counters.received_bytes, replica_store.publish(&incoming)?);
        }
        Ok(Answer::Finished(wire::Finished { missing, store }))
    }

    fn confirm(&self, location: &RunLocation, confirm: &wire::Confirm) -> Result<Answer> {
        let (key, rank) = (key_of(confirm.key.as_ref())?, Rank(confirm.rank));
        let (_, replica_store) = self.replica_store(location, rank)?;
        if replica_store.store().0 != confirm.store.as_slice() || !replica_store.holds(&key) {
            return Err(Error::NotFound { what: format!("{key} of {rank}") });
        }
        Ok(Answer::Done(wire::Done {}))
    }

    fn release(&self, location: &RunLocation, release: &wire::Release) -> Result<Answer> {
        let keep: Vec<CheckpointKey> =
            release.keep.iter().map(|key| key_of(Some(key))).collect::<Result<_>>()?;
        let (place, replica_store) = self.replica_store(location, Rank(release.rank))?;
        // The job may have left this node, and then no rank here frees its parity.
        let age = |key: &CheckpointKey| (key.attempt.number, key.step);
        parity::free(&**replica_store.ram(), |key| Some(age(key)) < keep.iter().map(age).min())?;
        if replica_store.release(&keep, release.attempt)? {
            locked(&self.replica_stores).remove(&place);
        }
        Ok(Answer::Done(wire::Done {}))
    }

    /// A tier of the run on this node, for reading. `None`: the run has nothing here.
    pub(super) fn tier_of(&self, location: &RunLocation, kind: TierKind) -> Option<Box<dyn Tier>> {
        let root = match kind {
            TierKind::Ram => self.ram_dir(location),
            _ => self.home(location),
        };
        root.is_dir().then(|| match kind {
            TierKind::Ram => Box::new(MemoryTier::reader(&root)) as Box<dyn Tier>,
            _ => Box::new(FallbackTier::new(DiskTier::reader(&root), &self.ram_dir(location))),
        })
    }

    fn list_tier(&self, location: &RunLocation, look: &wire::Look) -> Result<Answer> {
        let Some(tier) = self.tier_of(location, convert::tier_kind(look.tier)?) else {
            return Ok(Answer::Seen(wire::Seen::default()));
        };
        let left = if look.names_only { 0 } else { SEEN_BYTES_MAX };
        let mut seen = FileCollector { tier: &*tier, files: Vec::new(), left };
        if !look.files.is_empty() || look.key.is_some() {
            look.files.iter().try_for_each(|file| seen.file(file.clone()))?;
            if let Some(key) = &look.key {
                seen.dir(&key_of(Some(key))?.dir())?;
            }
            let (address, files) = (tier.address(), seen.files);
            return Ok(Answer::Seen(wire::Seen { address, files }));
        }
        for dir in [ATTEMPTS, BAD, ROSTER] {
            seen.dir(dir)?;
        }
        let steps = tier.list("")?.into_iter().filter(|e| parse_step_dir(&e.name).is_some());
        let steps: Vec<_> = steps.collect();
        for step in steps.iter().rev() {
            for attempt in tier.list(&step.name)? {
                if AttemptDir::parse(&attempt.name).is_some() {
                    seen.dir(&format!("{}/{}", step.name, attempt.name))?;
                }
            }
        }
        let (address, files) = (tier.address(), seen.files);
        Ok(Answer::Seen(wire::Seen { address, files }))
    }

    fn open_for(&self, location: &RunLocation, open: &wire::Open) -> Result<Answer> {
        let chunk_bytes = open.chunk_bytes;
        if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&chunk_bytes) {
            return Err(Error::invalid(format!(
                "the requested chunk size of {chunk_bytes} bytes is out of range"
            )));
        }
        let kind = convert::tier_kind(open.tier)?;
        let absent = || Error::NotFound { what: open.name.clone() };
        let source = self.tier_of(location, kind).ok_or_else(absent)?.open(&open.name)?;
        let length = source.len();
        let outgoing = Outgoing {
            source,
            chunk_bytes,
            waits: kind != TierKind::Ram,
            transfer_counters: self.transfer_counters.clone(),
        };
        let ticket = self.ticket_for(Transfer::Out(Arc::new(outgoing)))?;
        Ok(Answer::Opened(wire::Opened { ticket: ticket.to_vec(), length }))
    }

    /// Stores the attempt records of a run whose shards this node holds. Without them, nobody could
    /// find out the run's lineage.
    fn keep_records(&self, location: &RunLocation, records: wire::Records) -> Result<Answer> {
        let ram_dir = self.ram_dir(location);
        self.ram.touch(self, location);
        let budget = self.budget(location, false)?;
        let ram = MemoryTier::open(&ram_dir, budget)?;
        for bytes in &records.records {
            let record = convert::record_of(bytes)?;
            self.check_same_run(location, &record, bytes)?;
            attempt::keep(&ram, &record, bytes)?;
        }
        for number in &records.joined {
            attempt::join_number(&ram, *number)?;
        }
        Ok(Answer::Done(wire::Done {}))
    }
}

/// Collects the files of one tier for an answer.
struct FileCollector<'a> {
    tier: &'a dyn Tier,
    files: Vec<wire::File>,
    left: usize,
}

impl FileCollector<'_> {
    fn dir(&mut self, dir: &str) -> Result<()> {
        let entries = self.tier.list(dir)?.into_iter().filter(|entry| !entry.is_dir);
        entries.map(|entry| format!("{dir}/{}", entry.name)).try_for_each(|name| self.file(name))
    }

    fn file(&mut self, name: String) -> Result<()> {
        let length = match self.tier.open(&name) {
            Ok(source) => source.len(),
            Err(e) if e.is_not_found() => return Ok(()), // Deleted a moment ago.
            Err(e) => return Err(e),
        };
        let last = name.rsplit('/').next().unwrap_or(&name);
        let small = parse_payload_name(last).is_none()
            && length <= SMALL_BYTES
            && usize::try_from(length).is_ok_and(|length| length <= self.left);
        let bytes = if small { find_record(self.tier, &name)? } else { None };
        if small && bytes.is_none() {
            return Ok(());
        }
        self.left -= bytes.as_ref().map_or(0, Vec::len);
        self.files.push(wire::File { name, length, bytes });
        Ok(())
    }
}
