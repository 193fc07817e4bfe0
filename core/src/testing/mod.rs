//! Test support, also for programs that use this crate: the contract that every tier must fulfil, and
//! tiers that fail on purpose.

pub mod contract;
pub mod faulty;
#[doc(hidden)]
pub mod folders;
pub mod hooked;
#[doc(hidden)]
pub mod parsers;
#[doc(hidden)]
pub mod ports;

use crate::tier::{Receipt, TierKind};

/// The receipt of a bucket that a test implements.
#[doc(hidden)]
pub fn bucket_receipt(name: &str, length: u64) -> Receipt {
    Receipt { tier: TierKind::Object, name: name.into(), length }
}
