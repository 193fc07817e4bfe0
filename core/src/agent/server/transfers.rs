//! The open transfers of shards between this node and others.
//!
//! # Invariants
//!
//! - A ticket is valid for one transfer, and for a limited time. If nobody continues the transfer, its
//!   slot is freed.

use std::{
    collections::HashMap,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex, atomic::AtomicU64},
    time::Duration,
};

use crate::{
    cluster::{IncomingShard, Ticket},
    error::{Error, Result},
    ids::Id,
    tier::Source,
    util::{
        clock::{Clock, SystemClock},
        events::add,
        notify::locked,
    },
};

/// A transfer ends after nobody has continued it for this long.
const TICKET_FOR: Duration = Duration::from_secs(60);

/// The same for a shard that arrives for a job that has ended or restarted, if its memory is needed.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// How many transfers may be open. A transfer into this node also needs a slot.
const TICKETS_MAX: usize = 1024;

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

/// The sums of [`PeersView`](super::PeersView).
#[derive(Debug, Default)]
pub(super) struct TransferCounters {
    pub(super) received_bytes: AtomicU64,
    pub(super) given_bytes: AtomicU64,
    pub(super) repaired_bytes: AtomicU64,
    pub(super) offers_refused: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// Each with the time of its last use.
    open: Mutex<HashMap<Ticket, (Transfer, Duration)>>,
    pub(super) counters: Arc<TransferCounters>,
}

impl Transfers {
    pub(super) fn incoming(&self, ticket: &Ticket) -> Result<Arc<IncomingShard>> {
        match self.get(ticket)? {
            Transfer::In { incoming, .. } => Ok(incoming),
            Transfer::Out(_) => Err(Error::invalid(
                "another agent tried to upload data in a transfer that was opened for \
                 download: run the same version of tierkeep on all nodes",
            )),
        }
    }

    pub(super) fn outgoing(&self, ticket: &Ticket) -> Result<Arc<Outgoing>> {
        match self.get(ticket)? {
            Transfer::Out(outgoing) => Ok(outgoing),
            Transfer::In { .. } => Err(Error::invalid(
                "another agent tried to download data in a transfer that was opened for \
                 upload: run the same version of tierkeep on all nodes",
            )),
        }
    }

    pub(super) fn get(&self, ticket: &Ticket) -> Result<Transfer> {
        let mut transfers = locked(&self.open);
        let open = transfers.get_mut(ticket);
        let (transfer, used) = open.ok_or_else(|| Error::NotFound {
            what: "the requested transfer, which may have ended or expired,".into(),
        })?;
        *used = SystemClock.monotonic();
        Ok(transfer.clone())
    }

    pub(super) fn start(&self, transfer: Transfer) -> Result<Ticket> {
        let ticket = Id::random()?.0;
        let mut transfers = locked(&self.open);
        if transfers.len() >= TICKETS_MAX {
            // A reader does not say when it is done. The one that has been silent longest most likely is.
            let reads =
                transfers.iter().filter(|(_, (transfer, _))| matches!(transfer, Transfer::Out(_)));
            if let Some((&oldest, _)) = reads.min_by_key(|(_, (_, used))| *used) {
                transfers.remove(&oldest);
            }
        }
        if transfers.len() >= TICKETS_MAX {
            return Err(Error::Io {
                what: format!("start more than {TICKETS_MAX} transfers at once"),
                source: std::io::ErrorKind::QuotaExceeded.into(),
            });
        }
        transfers.insert(ticket, (transfer, SystemClock.monotonic()));
        Ok(ticket)
    }

    /// Ends transfers that nobody continues, and frees their slots and files.
    pub(super) fn end_expired(&self) {
        let now = SystemClock.monotonic();
        let old: Vec<_> = {
            let open = &mut locked(&self.open);
            let over = |used: &Duration| now.saturating_sub(*used) > TICKET_FOR;
            let over: Vec<Ticket> =
                open.iter().filter(|(_, (_, used))| over(used)).map(|(t, _)| *t).collect();
            over.iter().filter_map(|ticket| open.remove(ticket)).collect()
        };
        drop(old);
    }

    /// Ends transfers into the store at `place` that nobody continues.
    pub(super) fn end_stalled_arrivals(&self, place: &(PathBuf, u32)) {
        let now = SystemClock.monotonic();
        locked(&self.open).retain(|_, (transfer, used)| {
            let is_arrival = matches!(transfer, Transfer::In { place: at, .. } if at == place);
            !is_arrival || now.saturating_sub(*used) < STALLED_AFTER
        });
    }

    /// Closes evicted files, because their memory is free only then. A reader goes on with another copy.
    pub(super) fn end_for_deleted_files(&self) {
        locked(&self.open).retain(|_, (transfer, _)| {
            let file = match transfer {
                Transfer::In { incoming, .. } => Some(incoming.file()),
                Transfer::Out(outgoing) => outgoing.in_memory(),
            };
            !file.is_some_and(|file| file.metadata().is_ok_and(|meta| meta.nlink() == 0))
        });
    }

    pub(super) fn start_read(
        &self,
        source: Box<dyn Source>,
        chunk_bytes: u64,
        waits: bool,
    ) -> Result<Ticket> {
        let transfer_counters = self.counters.clone();
        let outgoing = Outgoing { source, chunk_bytes, waits, transfer_counters };
        self.start(Transfer::Out(Arc::new(outgoing)))
    }

    /// A shard that is arriving in the store at `place`.
    pub(super) fn arrival(&self, place: &(PathBuf, u32)) -> Option<(Ticket, Arc<IncomingShard>)> {
        locked(&self.open).iter().find_map(|(ticket, (transfer, _))| match transfer {
            Transfer::In { place: at, incoming } if at == place => {
                Some((*ticket, incoming.clone()))
            }
            _ => None,
        })
    }

    pub(super) fn end(&self, ticket: &Ticket) {
        locked(&self.open).remove(ticket);
    }

    pub(super) fn end_arrivals(&self, place: &(PathBuf, u32)) {
        let theirs = |t: &Transfer| matches!(t, Transfer::In { place: p, .. } if p == place);
        locked(&self.open).retain(|_, (transfer, _)| !theirs(transfer));
    }
}
