//! The size of chunks. A chunk is a fixed piece of a payload: the unit of checksums, transfers, repairs
//! and partial reads.
//!
//! Chunks count from byte 0 of the payload file, header included. All but the last have the same length.

/// Length of a chunk in bytes. One chunk is one O_DIRECT write, and with 4 MiB a disk reaches its full
/// speed. A shard of 1 TiB has 262,144 checksums, which take 2 MiB of its manifest. A reader needs one
/// chunk of memory for each thread.
pub const CHUNK_BYTES: u64 = 4 << 20;
/// The shortest chunk that a reader accepts. Also the alignment that O_DIRECT needs.
pub(crate) const CHUNK_BYTES_MIN: u64 = 4096;
/// The longest chunk that a reader accepts. Limits the buffer that a forged manifest can make a reader
/// allocate.
pub const CHUNK_BYTES_MAX: u64 = 64 << 20;

const _: () = assert!(CHUNK_BYTES.is_multiple_of(CHUNK_BYTES_MIN));
const _: () = assert!(CHUNK_BYTES <= CHUNK_BYTES_MAX);

/// The number of chunks of a payload of `length` bytes.
#[must_use]
pub(crate) fn chunk_count(length: u64, chunk_bytes: u64) -> u64 {
    length.div_ceil(chunk_bytes)
}

/// The length of chunk `index` in bytes.
#[must_use]
pub(crate) fn chunk_len(length: u64, chunk_bytes: u64, index: usize) -> u64 {
    let begin = (index as u64).saturating_mul(chunk_bytes);
    length.saturating_sub(begin).min(chunk_bytes)
}
