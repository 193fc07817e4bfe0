//! Wrappers for tiers: retries, a rate limit, and counters.
//!
//! # Invariants
//!
//! - A wrapper keeps the contract of its inner tier (`testing::contract` is run against each wrapper).
//! - Errors that a retry cannot fix are not retried, such as a full disk, a damaged file
//!   or a missing permission.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{
    CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, fallback::is_broken,
    payload::ObservedPayload,
};
use crate::{
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    util::{clock::SharedClock, notify::locked},
};

/// Retries operations that failed for a reason that may pass.
#[derive(Debug)]
pub struct RetryTier<T> {
    inner: T,
    clock: SharedClock,
    /// No retries before this time, because they have not helped with an I/O error.
    broken_until: Mutex<Duration>,
}

/// Otherwise each call to a failed disk would delay the lane that saves wait for.
const BROKEN_FOR: Duration = Duration::from_secs(10);

/// Pauses between four tries, 0.35 s in total. That is enough for a short fault of a network file system.
/// Longer faults are left to `persist`, whose deadlines are minutes long.
const PAUSES_MS: [u64; 3] = [10, 60, 280];

impl<T: Tier> RetryTier<T> {
    /// Wraps `inner`.
    pub fn new(inner: T, clock: SharedClock) -> Self {
        Self { inner, clock, broken_until: Mutex::default() }
    }

    fn again<R>(&self, operation: impl Fn() -> Result<R>) -> Result<R> {
        if self.clock.monotonic() < *locked(&self.broken_until) {
            return operation();
        }
        for pause in PAUSES_MS {
            match operation() {
                Err(e) if is_transient(&e) => {
                    tracing::debug!("{}: retrying: {}", self.inner.address(), e.chain());
                    self.clock.pause(Duration::from_millis(pause));
                }
                other => return other,
            }
        }
        operation().inspect_err(|e| {
            if is_broken(e) {
                *locked(&self.broken_until) = self.clock.monotonic() + BROKEN_FOR;
            }
        })
    }
}

fn is_transient(error: &Error) -> bool {
    use std::io::ErrorKind as Kind;
    let Error::Io { source, .. } = error else { return false };
    !matches!(
        source.kind(),
        Kind::NotFound
            | Kind::PermissionDenied
            | Kind::AlreadyExists
            | Kind::StorageFull
            | Kind::QuotaExceeded
            | Kind::ReadOnlyFilesystem
            | Kind::FileTooLarge
            | Kind::NotADirectory
            | Kind::IsADirectory
            | Kind::InvalidInput
            | Kind::Unsupported
    )
}

#[deny(clippy::missing_trait_methods)]
impl<T: Tier> Tier for RetryTier<T> {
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
        self.again(|| self.inner.put(name, payload))
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.again(|| self.inner.create(name, bytes))
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.again(|| self.inner.create_unsynced(name, bytes))
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.again(|| self.inner.open(name))
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.again(|| self.inner.list(dir))
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.again(|| self.inner.check_shards(key, ranks))
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.again(|| self.inner.list_flat(dir, max))
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.again(|| self.inner.confirm(dir))
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.again(|| self.inner.delete(name))
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.again(|| self.inner.delete_all(names))
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.again(|| self.inner.repair(name, offset, bytes))
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.again(|| self.inner.retire(name))
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.again(|| self.inner.sweep(stays))
    }
}

/// Limits the rate at which payloads are written, so that checkpoints leave disk
/// bandwidth to the data loader.
#[derive(Debug)]
pub struct ThrottledTier<T> {
    inner: T,
    bytes_per_second_max: u64,
    clock: SharedClock,
    /// When the next write may start, so that the bytes so far keep to the limit.
    paid_until: Mutex<Duration>,
}

impl<T: Tier> ThrottledTier<T> {
    /// Wraps `inner`.
    pub fn new(inner: T, bytes_per_second_max: u64, clock: SharedClock) -> Self {
        let bytes_per_second_max = bytes_per_second_max.max(1);
        Self { inner, bytes_per_second_max, clock, paid_until: Mutex::default() }
    }

    fn pay(&self, bytes: u64) {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second_max);
        let price = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let now = self.clock.monotonic();
        let wait = {
            let mut paid = locked(&self.paid_until);
            let start = now.max(*paid);
            *paid = start + price;
            start - now
        };
        if !wait.is_zero() {
            self.clock.pause(wait);
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<T: Tier> Tier for ThrottledTier<T> {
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
        let before = |len| self.pay(len as u64);
        self.inner.put(name, &ObservedPayload::paced(payload, &before, self.bytes_per_second_max))
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.inner.create(name, bytes)
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.inner.open(name)
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.inner.list(dir)
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.inner.check_shards(key, ranks)
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.inner.list_flat(dir, max)
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.inner.confirm(dir)
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.inner.delete(name)
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.inner.delete_all(names)
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.inner.repair(name, offset, bytes)
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.inner.retire(name)
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.inner.sweep(stays)
    }
}

/// Counters of a tier's operations.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Number of calls.
    pub(crate) operations: AtomicU64,
    /// Number of calls that failed.
    pub(crate) failures: AtomicU64,
    /// Payload bytes that were written.
    pub(crate) bytes_put: AtomicU64,
    /// Time spent in `put`, in nanoseconds.
    pub(crate) put_ns: AtomicU64,
}

/// Counts the operations of a tier.
#[derive(Debug)]
pub struct Metered<T> {
    inner: T,
    clock: SharedClock,
    /// The counters.
    pub(crate) meter: Meter,
}

impl<T: Tier> Metered<T> {
    /// Wraps `inner`.
    pub fn new(inner: T, clock: SharedClock) -> Self {
        Self { inner, clock, meter: Meter::default() }
    }

    fn count<R>(&self, answer: Result<R>) -> Result<R> {
        self.meter.operations.fetch_add(1, Ordering::Relaxed);
        if answer.is_err() {
            self.meter.failures.fetch_add(1, Ordering::Relaxed);
        }
        answer
    }
}

#[deny(clippy::missing_trait_methods)]
impl<T: Tier> Tier for Metered<T> {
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
        let begun = self.clock.monotonic();
        let receipt = self.count(self.inner.put(name, payload))?;
        let took = self.clock.monotonic().saturating_sub(begun);
        self.meter.bytes_put.fetch_add(payload.len(), Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.meter.put_ns.fetch_add(nanos, Ordering::Relaxed);
        Ok(receipt)
    }
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.count(self.inner.create(name, bytes))
    }
    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.count(self.inner.open(name))
    }
    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        self.count(self.inner.list(dir))
    }
    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        self.count(self.inner.check_shards(key, ranks))
    }
    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        self.count(self.inner.list_flat(dir, max))
    }
    fn confirm(&self, dir: &str) -> Result<()> {
        self.count(self.inner.confirm(dir))
    }
    fn delete(&self, name: &str) -> Result<()> {
        self.count(self.inner.delete(name))
    }
    fn delete_all(&self, names: &[String]) -> Result<()> {
        self.count(self.inner.delete_all(names))
    }
    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        self.count(self.inner.repair(name, offset, bytes))
    }
    fn retire(&self, name: &str) -> Result<()> {
        self.count(self.inner.retire(name))
    }
    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.count(self.inner.sweep(stays))
    }
}
