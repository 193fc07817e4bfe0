//! The loops that touch each byte of a save, a restore or an export.
//!
//! They are a crate of their own because cargo sets the optimisation by crate, and these are fully
//! optimised in every build. A generic or `#[inline]` function would be compiled with its caller, so no
//! public one may be either.

pub mod floats;
pub mod fused;
pub mod numbers;
pub mod transpose;
pub mod words;

/// Bytes that are copied, and then checksummed, at a time. Source, target and the data that the
/// prefetcher reads ahead fit into 32 KiB, the smallest first-level cache in use.
pub const BLOCK_BYTES: usize = 8 << 10;

/// Random bytes for tests, which need gigabytes of them.
#[must_use]
pub fn pattern(len: usize, seed: u64) -> Vec<u8> {
    let mut x = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut bytes = vec![0; len.next_multiple_of(8)];
    for word in bytes.as_chunks_mut().0 {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        *word = x.to_le_bytes();
    }
    bytes.truncate(len);
    bytes
}
