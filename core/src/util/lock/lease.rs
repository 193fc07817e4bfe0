//! Tells a live holder of a rank's lock from a dead or frozen one.
//!
//! A lock is no proof of life: a frozen process keeps it, and an NFS 3 server keeps that of a dead node for
//! ever. So the holder renews a lease in the lock file. If it stops, the next process deletes the file and
//! locks a new one.
//!
//! # Invariants
//!
//! - A holder is displaced only if it has written a lease, and has not renewed it for its whole length.
//!   Earlier releases write none, and truncate the file.
//! - The waiting process measures that time on its own clock, and only while it can write to the directory
//!   itself. So an outage, a full disk or a wrong clock expires no lease.
//! - The silence before its wait counts too. That is the difference between the times of two files, which a
//!   file server takes from one clock. Some file systems ask each writer's clock instead, so the waiting
//!   process must still see for itself that two renewals in a row are missing.
//! - A holder with the same RAM tier is never displaced, because it could still write into the slots.
//! - If two processes take over at once, one of them finds at its next renewal that it is displaced.
//!   Checkpoints do not depend on that: each attempt has its own names, and a newer one fences it.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    error::{Context, Result},
    util::{mount::is_local, sys},
};

/// The default lease of NFS 4. A client may also need that long to reconnect after an outage.
pub(crate) const NETWORK_LEASE: Duration = Duration::from_secs(90);
const LOCAL_LEASE: Duration = Duration::from_secs(20);
const RENEWALS_PER_LEASE: u32 = 10;
/// If two reads of a lease are further apart, the file system was unavailable in between.
const OUTAGE: Duration = Duration::from_secs(5);

/// The second line of a rank's lock file. The first one is the pid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pid: u32,
    host: String,
    /// Identifies the holder's RAM tier. A host name would not: a pod keeps its name on another node.
    pub(super) memory: String,
    seconds: u64,
    pub(super) renewals: u64,
}

impl Lease {
    /// This process's lease for the lock at `path`.
    pub(crate) fn new(path: &Path, ram_root: &Path) -> Result<Self> {
        let ram = fs::metadata(ram_root).at("stat", ram_root)?;
        let host = sys::host();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let memory = format!("{}:{}:{}", boot.trim(), ram.dev(), ram.ino());
        let seconds = if is_local(path) { LOCAL_LEASE } else { NETWORK_LEASE }.as_secs();
        Ok(Self { pid: std::process::id(), host, memory, seconds, renewals: 0 })
    }

    pub(super) fn read(file: &File) -> Option<Self> {
        // FUSE may keep its cache when a file is opened.
        let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
        let mut bytes = [0; 1024];
        let len = file.read_at(&mut bytes, 0).ok()?;
        serde_json::from_slice(bytes[..len].split(|byte| *byte == b'\n').nth(1)?).ok()
    }

    /// Overwrites the text in place, because truncating frees a block, which waits for a busy disk.
    pub(super) fn write(&self, file: &File) -> io::Result<()> {
        let text = format!("{}\n{}\n", self.pid, serde_json::to_string(self)?);
        file.write_all_at(format!("{text:256}").as_bytes(), 0)?;
        if self.is_remote() { file.sync_data() } else { Ok(()) }
    }

    pub(super) fn is_remote(&self) -> bool {
        self.length() == NETWORK_LEASE
    }

    pub(super) fn length(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    pub(super) fn interval(&self) -> Duration {
        self.length() / RENEWALS_PER_LEASE
    }
}

impl std::fmt::Display for Lease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {} on host {}", self.pid, self.host)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Renewed,
    Unknown,
    Expired,
}

/// What a waiting process has seen of another one's lease.
#[derive(Debug, Default)]
pub(super) struct Watch {
    last: Option<Lease>,
    read_at: Duration,
    silent_since: Duration,
    /// For how long the holder had been silent by then.
    silent_before: Duration,
}

impl Watch {
    /// After the first `observe`: the file system says that the last renewal was `age` before `now`. That
    /// counts only if the answer has come quickly, because after an outage a holder needs time to reconnect.
    pub(super) fn note_age(&mut self, age: Duration, now: Duration) {
        if now <= OUTAGE
            && let Some(lease) = &self.last
        {
            let watched_at_least = lease.interval() * 5 / 2;
            self.silent_before = age.min(lease.length().saturating_sub(watched_at_least));
        }
    }

    /// How long the last lease may still be silent.
    pub(super) fn left(&self) -> Duration {
        let silent = self.read_at.saturating_sub(self.silent_since) + self.silent_before;
        self.last.as_ref().map_or(Duration::ZERO, |lease| lease.length().saturating_sub(silent))
    }

    /// `lease` was read at `now`, and the directory was writable since the last call.
    pub(super) fn observe(&mut self, lease: &Lease, now: Duration) -> Liveness {
        let before = self.last.replace(lease.clone());
        if before.as_ref() != Some(lease) || now > self.read_at + OUTAGE {
            self.silent_since = now;
            self.silent_before = Duration::ZERO;
        }
        self.read_at = now;
        match before {
            Some(before) if before != *lease => Liveness::Renewed,
            _ if now.saturating_sub(self.silent_since) + self.silent_before > lease.length() => {
                Liveness::Expired
            }
            _ => Liveness::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// After each outage the holder reconnects later than the waiting process.
        #[test]
        fn lease_outlasts_outages_and_expires_after_its_holder_has_died(
            phases in prop::collection::vec((0_u64..400, 0_u64..75, 1_u64..30), 1..6),
        ) {
            let mut lease = Lease::new("/proc".as_ref(), "/".as_ref()).unwrap();
            let mut watch = Watch::default();
            let mut now = 0;
            let mut after = |seconds, lease: &Lease| {
                now += seconds;
                watch.observe(lease, Duration::from_secs(now))
            };
            for (outage, reconnect, healthy) in phases {
                prop_assert_eq!(after(outage, &lease), Liveness::Unknown);
                for second in 0..reconnect + healthy {
                    let renews = second >= reconnect && (second - reconnect) % 9 == 0;
                    lease.renewals += u64::from(renews);
                    let expected = if renews { Liveness::Renewed } else { Liveness::Unknown };
                    prop_assert_eq!(after(1, &lease), expected);
                }
            }
            let expired_after = (1..200).find(|_| after(1, &lease) == Liveness::Expired);
            prop_assert!(matches!(expired_after, Some(82..=91)), "{expired_after:?}");
        }

        /// `age` is what the times of the files claim, which may come from two clocks.
        #[test]
        fn earlier_silence_shortens_the_wait_but_never_displaces_a_holder_that_renews(
            age in 0_u64..100_000,
            first_renewal in prop::option::of(1_u64..=18),
        ) {
            let mut lease = Lease::new("/proc".as_ref(), "/".as_ref()).unwrap();
            let mut watch = Watch::default();
            let expired_after = (0..200).find(|second| {
                let renews = first_renewal.is_some_and(|at| *second >= at && (second - at) % 9 == 0);
                lease.renewals += u64::from(renews);
                let now = Duration::from_secs(*second);
                let liveness = watch.observe(&lease, now);
                if *second == 0 {
                    watch.note_age(Duration::from_secs(age), now);
                }
                liveness == Liveness::Expired
            });
            let expected = 91_u64.saturating_sub(age).max(23);
            prop_assert_eq!(expired_after, first_renewal.is_none().then_some(expected));
        }
    }
}
