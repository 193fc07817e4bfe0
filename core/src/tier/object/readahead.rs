//! Read-ahead for large objects: requests ranges before a reader asks for them.
//!
//! Readers take chunks in sequence, on a few threads, and wait for each. Large stores give one request only
//! 50 to 90 MB/s, after some latency, so many requests must be in flight. As file systems do, read-ahead
//! doubles its window with each sequential read. Reads at random positions cause none.
//!
//! # Invariants
//!
//! - For one object, at most `requests` ranges are requested or kept, each as long as the reader's own reads.
//!   For all objects of this process, they stay within `Limits::readahead_bytes`.
//! - If a range that was read ahead has failed, the reader requests it again.
//! - After the object is closed, no request is in flight.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::limits::Limits;
use crate::util::notify::locked;

/// Threads that read in sequence ask for chunks slightly out of order. A read that is at most this many
/// chunks ahead still counts as sequential.
const NEAR: u64 = 8;

/// Shorter reads, as of headers, cause no read-ahead.
const LEN_MIN: u64 = 1 << 20;

/// What all read-ahead of this process holds. It is limited, so that reading 64 shards in parallel takes no
/// more memory than reading one.
static BYTES: AtomicU64 = AtomicU64::new(0);

/// The blocks of a range as they came from the network. Joining them would copy every byte once more.
pub(super) type Fetched = Result<Vec<Bytes>, object_store::Error>;

/// A range that is being fetched. Dropping it aborts the request.
pub(super) struct PendingRange {
    task: JoinHandle<Fetched>,
    len: u64,
}

impl PendingRange {
    pub(super) fn new(task: JoinHandle<Fetched>, len: u64) -> Self {
        BYTES.fetch_add(len, Ordering::Relaxed);
        Self { task, len }
    }

    /// Waits for the bytes and copies them to `into`. Returns false if the request failed.
    pub(super) async fn copy_to(mut self, into: &mut [u8]) -> bool {
        let Ok(Ok(blocks)) = (&mut self.task).await else { return false };
        let is_complete = blocks.iter().map(Bytes::len).sum::<usize>() == into.len();
        if is_complete {
            let mut at = 0;
            for block in blocks {
                into[at..at + block.len()].copy_from_slice(&block);
                at += block.len();
            }
        }
        is_complete
    }
}

impl Drop for PendingRange {
    fn drop(&mut self) {
        self.task.abort();
        BYTES.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// The read position in an object, and the ranges ahead of it.
struct ReadCursor<T> {
    /// Nearly everything before this offset has been read.
    frontier: u64,
    /// How many ranges to request ahead.
    window: usize,
    /// All ranges up to this offset have been requested.
    upto: u64,
    kept: BTreeMap<u64, (u64, T)>,
}

impl<T> ReadCursor<T> {
    fn from(frontier: u64) -> Self {
        Self { frontier, window: 0, upto: frontier, kept: BTreeMap::new() }
    }
}

/// The read-ahead of one object.
pub(super) struct ReadAhead<T = PendingRange> {
    len: u64,
    requests: usize,
    reading: Mutex<ReadCursor<T>>,
}

impl<T> ReadAhead<T> {
    pub(super) fn new(len: u64, requests: usize) -> Self {
        Self { len, requests, reading: Mutex::new(ReadCursor::from(0)) }
    }

    /// Called for each read of `len` bytes at `offset`. Returns the range if it was requested ahead, and
    /// requests following ranges with `ask`.
    pub(super) fn reads(&self, offset: u64, len: u64, ask: impl Fn(Range<u64>) -> T) -> Option<T> {
        if len < LEN_MIN.min(self.len) || self.requests < 2 {
            return None;
        }
        let mut reading = locked(&self.reading);
        let kept = reading.kept.remove(&offset).filter(|(kept, _)| *kept == len);
        if kept.is_none() && offset > reading.frontier + NEAR * len {
            // A jump. Start again here, without read-ahead, because it may be the only read.
            *reading = ReadCursor::from(offset + len);
            return None;
        }
        reading.frontier = reading.frontier.max(offset + len);
        reading.upto = reading.upto.max(reading.frontier);
        reading.window = (2 * reading.window).clamp(1, self.requests - 1);
        let until = reading.frontier.saturating_add(reading.window as u64 * len).min(self.len);
        let has_room = || BYTES.load(Ordering::Relaxed) + len <= Limits::get().readahead_bytes();
        while reading.upto < until && reading.kept.len() < reading.window && has_room() {
            let begin = reading.upto;
            let end = (begin + len).min(self.len);
            reading.kept.insert(begin, (end - begin, ask(begin..end)));
            reading.upto = end;
        }
        kept.map(|(_, on_its_way)| on_its_way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 4 << 20;

    fn asked(ahead: &ReadAhead<()>, offset: u64, asked: &Mutex<Vec<u64>>) -> bool {
        let ask = |range: Range<u64>| locked(asked).push(range.start / CHUNK);
        ahead.reads(offset, CHUNK.min(ahead.len - offset), ask).is_some()
    }

    #[test]
    fn sequential_reads_are_prefetched_and_each_range_is_requested_once() {
        let ahead = ReadAhead::new(100 * CHUNK - 5, 16);
        let list = Mutex::default();
        let was_ahead: Vec<bool> = (0..100).map(|i| asked(&ahead, i * CHUNK, &list)).collect();
        assert!(!was_ahead[0] && was_ahead[1..].iter().all(|ahead| *ahead), "{was_ahead:?}");
        assert_eq!(*locked(&list), (1..100).collect::<Vec<u64>>());
    }

    #[test]
    fn slightly_out_of_order_reads_still_count_as_sequential() {
        let ahead = ReadAhead::new(64 * CHUNK, 8);
        let list = Mutex::default();
        for i in 0..16_u64 {
            for j in [1, 0, 3, 2] {
                asked(&ahead, (4 * i + j) * CHUNK, &list);
            }
        }
        let mut all = locked(&list).clone();
        all.sort_unstable();
        all.dedup();
        assert!(all.len() == locked(&list).len() && all.len() > 56, "{all:?}");
    }

    #[test]
    fn random_access_triggers_no_readahead() {
        let ahead = ReadAhead::new(100 * CHUNK, 16);
        let list = Mutex::default();
        for chunk in [50, 10, 70, 30, 90] {
            assert!(!asked(&ahead, chunk * CHUNK, &list));
        }
        assert!(locked(&list).len() <= 2, "{:?}", locked(&list));
        let small = ReadAhead::<()>::new(100 * CHUNK, 16);
        assert!(small.reads(0, 100, |_| unreachable!("a header")).is_none());
    }
}
