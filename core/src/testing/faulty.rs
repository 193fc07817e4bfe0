//! A tier with a fault: it stops working, loses an answer, fills up, is slow or returns wrong bytes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    tier::{
        CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, memory::slot::Slot,
    },
    util::{buffer::AlignedBuf, clock::SharedClock},
};

/// The fault of a [`Faulty`] tier. Operations count from 0.
#[derive(Clone, Debug)]
pub enum Fault {
    /// This operation and all later ones fail before they do anything, as if the process had died.
    DiesAt(u64),
    /// This operation does its work, but returns an error as if its answer had been lost.
    LosesAnswerOf(u64),
    /// From this operation on, every `put` and `create` finds the medium full. A `put` fails after half
    /// of its payload.
    FullFrom(u64),
    /// Every operation takes this much longer.
    Stalls(Duration, SharedClock),
    /// Every read returns its bytes with one bit flipped.
    Lies,
    /// Payloads can be opened, but every read of one finds its connection reset.
    Resets,
}

/// A tier with one fault.
#[derive(Debug)]
pub struct Faulty {
    inner: Arc<dyn Tier>,
    fault: Fault,
    operations: AtomicU64,
}

enum Turn {
    Well,
    Full,
    LoseAnswer,
}

impl Faulty {
    /// Adds `fault` to `inner`.
    pub fn new(inner: Arc<dyn Tier>, fault: Fault) -> Self {
        Self { inner, fault, operations: AtomicU64::new(0) }
    }

    /// The number of operations so far.
    pub(crate) fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    /// True once the fault has occurred.
    pub fn has_struck(&self) -> bool {
        match self.fault {
            Fault::DiesAt(n) | Fault::LosesAnswerOf(n) | Fault::FullFrom(n) => {
                self.operations() > n
            }
            Fault::Stalls(..) | Fault::Lies | Fault::Resets => true,
        }
    }

    fn turn(&self) -> Result<Turn> {
        let now = self.operations.fetch_add(1, Ordering::Relaxed);
        match &self.fault {
            Fault::DiesAt(n) if now >= *n => Err(broken("the tier is dead")),
            Fault::LosesAnswerOf(n) if now == *n => Ok(Turn::LoseAnswer),
            Fault::FullFrom(n) if now >= *n => Ok(Turn::Full),
            Fault::Stalls(time, clock) => {
                clock.pause(*time);
                Ok(Turn::Well)
            }
            _ => Ok(Turn::Well),
        }
    }

    fn around<T>(&self, operation: impl FnOnce() -> Result<T>) -> Result<T> {
        match self.turn()? {
            Turn::LoseAnswer => operation().and_then(|_| Err(broken("the answer was lost"))),
            Turn::Well | Turn::Full => operation(),
        }
    }
}

fn broken(why: &str) -> Error {
    Error::Io { what: "reach the tier".into(), source: std::io::Error::other(why.to_owned()) }
}

fn full() -> Error {
    Error::Io { what: "write".into(), source: std::io::Error::from_raw_os_error(libc::ENOSPC) }
}

/// A payload whose second half fails with a full disk.
struct HalfWrittenPayload<'a>(&'a dyn Payload);

impl Payload for HalfWrittenPayload<'_> {
    fn len(&self) -> u64 {
        self.0.len()
    }
    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        if offset + len as u64 > self.len() / 2 {
            return Err(full());
        }
        self.0.block(offset, len, scratch)
    }
    fn slot(&self) -> Option<&Slot> {
        None
    }
}

struct CorruptingSource(Box<dyn Source>);

impl Source for CorruptingSource {
    fn len(&self) -> u64 {
        self.0.len()
    }
    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        self.0.read_at(offset, into)?;
        if let Some(byte) = into.first_mut() {
            *byte ^= 1;
        }
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for Faulty {
    fn kind(&self) -> TierKind {
        self.inner.kind()
    }
    fn set_shared(&self) {
        self.inner.set_shared();
    }
    fn is_shared(&self) -> bool {
        self.inner.is_shared()
    }
    fn address(&self) -> String {
        self.inner.address()
    }
    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        match self.turn()? {
            Turn::Well => self.inner.put(name, payload),
            Turn::Full => {
                self.inner.put(name, &HalfWrittenPayload(payload)).and_then(|_| Err(full()))
            }
            Turn::LoseAnswer => {
                self.inner.put(name, payload).and_then(|_| Err(broken("the answer was lost")))
            }
        }
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        match self.turn()? {
            Turn::Well => self.inner.create(name, bytes),
            Turn::Full => Err(full()),
            Turn::LoseAnswer => {
                self.inner.create(name, bytes).and_then(|_| Err(broken("the answer was lost")))
            }
        }
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let source = self.around(|| self.inner.open(name))?;
        Ok(if matches!(self.fault, Fault::Lies) {
            Box::new(CorruptingSource(source))
        } else if matches!(self.fault, Fault::Resets) && name.ends_with(".safetensors") {
            Box::new(ResetSource(source.len()))
        } else {
            source
        })
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.around(|| self.inner.list(dir))
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.around(|| self.inner.check_shards(key, ranks))
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.around(|| self.inner.list_flat(dir, max))
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.around(|| self.inner.confirm(dir))
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.around(|| self.inner.delete(name))
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.around(|| self.inner.delete_all(names))
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.around(|| self.inner.repair(name, offset, bytes))
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.around(|| self.inner.retire(name))
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.around(|| self.inner.sweep(stays))
    }
}

struct ResetSource(u64);

impl Source for ResetSource {
    fn len(&self) -> u64 {
        self.0
    }
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<()> {
        let source = std::io::ErrorKind::ConnectionReset.into();
        Err(Error::Io { what: "read a payload".into(), source })
    }
}
