//! Test support (the feature `testing`): the contract that every tier must fulfil, and tiers that fail on
//! purpose.

pub mod contract;
pub mod faulty;
pub mod folders;
pub mod hooked;
pub mod parsers;
pub mod ports;

use std::{fs::File, io::Write as _};

use crate::tier::{Receipt, TierKind};

/// Records that the calling test returns early, so that `make test` counts it as skipped. The reason is
/// added to the file `$SKIP_REPORT`, if that is set.
///
/// # Panics
/// If the file cannot be written.
#[allow(clippy::print_stderr)] // The test runner captures it.
pub fn skip(reason: &str) {
    eprintln!("skipped: {reason}");
    let Some(path) = std::env::var_os("SKIP_REPORT") else { return };
    let mut report = File::options().create(true).append(true).open(path).expect("open the report");
    // One write, because other tests append at the same time.
    report.write_all(format!("{reason}\n").as_bytes()).expect("write the report");
}

/// The receipt of a bucket that a test implements.
pub fn bucket_receipt(name: &str) -> Receipt {
    Receipt { tier: TierKind::Object, name: name.into() }
}
