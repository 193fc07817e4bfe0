//! The loops that touch each byte of a save or a restore. Only `tierkeep::state::copy` uses them.
//!
//! They are a crate of their own because cargo sets the optimisation by crate, and these are fully
//! optimised in every build. A generic or `#[inline]` function would be compiled with its caller, so no
//! public one may be either.

#[doc(hidden)]
pub mod floats;
#[doc(hidden)]
pub mod fused;

/// Bytes that are copied, and then checksummed, at a time. Source, target and the data that the
/// prefetcher reads ahead fit into 32 KiB, the smallest first-level cache in use.
#[doc(hidden)]
pub const BLOCK_BYTES: usize = 8 << 10;

/// Bytes without a short period.
#[cfg(test)]
fn pattern(len: u32) -> Vec<u8> {
    (0..len).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}
