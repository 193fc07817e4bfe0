//! When the command has run in this folder. A file that was written at any other time is not its work.
//!
//! `.tierkeep/periods` lists the earlier starts and the beginning of the last one. A killed start cannot
//! record its end, so a thread keeps the note's modification time current.
//!
//! # Invariants
//!
//! - All times are those of the folder's file system, so its server's clock may differ from this node's.
//! - A change of a file's name, owner or permissions is no write, if the file system records creation times.

use std::{
    fs::{self, Metadata},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    time::Duration,
};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};
use serde::{Deserialize, Serialize};
use tierkeep::util::{
    clock::{Clock, SystemClock},
    files::write_note,
};

use crate::run::{
    listing::{OWN, birth_ns, modified_ns},
    messages::{At, Result},
};

const NOTE: &str = "periods";
const HEARTBEAT: Duration = Duration::from_secs(1);
/// A killed start may have run for this long after its last heartbeat.
const AFTER_HEARTBEAT_NS: i64 = 2_000_000_000;

/// Times in nanoseconds since 1970.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(in crate::run) struct Periods {
    ended: Vec<(i64, i64)>,
    running_since: Option<i64>,
}

impl Periods {
    /// Only the current start, which has begun `elapsed` ago.
    pub(in crate::run) fn of_last(elapsed: Duration, folder: &Path) -> Self {
        const SECOND: i64 = 1_000_000_000;
        let before = folder.metadata().ok().map(|it| modified_ns(&it));
        let touched = touch(folder).ok();
        let own_time = SystemClock.unix_ms().cast_signed() * 1_000_000;
        let now = touched.filter(|_| touched != before).unwrap_or(own_time);
        let mut since = now - i64::try_from(elapsed.as_nanos()).unwrap_or(0);
        if touched.is_some_and(|time| time % SECOND == 0) {
            since -= since % SECOND; // The file system has only whole seconds.
        }
        Self { ended: Vec::new(), running_since: Some(since) }
    }

    /// Whether a start of the command has created or written this entry.
    pub(super) fn has_written(&self, entry: &Metadata) -> bool {
        let changed = changed_ns(entry);
        let created = birth_ns(entry).unwrap_or(changed);
        // A copy may keep the modification time of its source, which can even be in the future.
        let written = modified_ns(entry).max(created).min(changed);
        self.contains(written) && self.contains(changed)
    }

    /// Whether the starts are known, and none has written this entry.
    pub(super) fn excludes(&self, entry: &Metadata) -> bool {
        !self.ended.is_empty() && !self.has_written(entry)
    }

    /// Whether this time is after the beginning of the current start, and so after its restore.
    pub(super) fn is_current(&self, time: i64) -> bool {
        self.running_since.is_some_and(|since| time > since)
    }

    fn contains(&self, time: i64) -> bool {
        self.running_since.is_some_and(|since| time >= since)
            || self.ended.iter().any(|(since, until)| (*since..=*until).contains(&time))
    }

    fn end(&mut self, time: i64) {
        if let Some(since) = self.running_since.take() {
            self.ended.push((since, time));
        }
    }

    /// The earlier starts. Those of earlier releases are unknown.
    pub(super) fn read(folder: &Path) -> Self {
        let note = folder.join(OWN).join(NOTE);
        let recorded = fs::read(&note).ok().and_then(|it| serde_json::from_slice::<Self>(&it).ok());
        if let (Some(mut periods), Ok(heartbeat)) = (recorded, note.metadata()) {
            periods.end(modified_ns(&heartbeat).saturating_add(AFTER_HEARTBEAT_NS));
            return periods;
        }
        Self::default()
    }
}

/// The period of the current start. It ends when this is dropped.
pub(in crate::run) struct CurrentPeriod {
    pub(in crate::run) periods: Periods,
    note: PathBuf,
    _heartbeat: mpsc::Sender<()>,
}

impl CurrentPeriod {
    /// An empty folder stays empty, because some trainers refuse one with other files.
    pub(in crate::run) fn begin(folder: &Path) -> Result<Self> {
        let own = folder.join(OWN);
        let mut periods = Periods::read(folder);
        let is_empty = fs::read_dir(folder).at("list", folder)?.next().is_none();
        let now = if is_empty {
            changed_ns(&folder.metadata().at("read", folder)?)
        } else {
            fs::create_dir_all(&own).at("create", &own)?;
            touch(&own)?
        };
        periods.end(now);
        periods.running_since = Some(now);

        let (heartbeat, stopped) = mpsc::channel();
        let note = own.join(NOTE);
        let current = Self { periods, note: note.clone(), _heartbeat: heartbeat };
        std::thread::spawn(move || {
            while stopped.recv_timeout(HEARTBEAT) == Err(RecvTimeoutError::Timeout) {
                let _ = touch(&note); // An empty or wiped folder has no note.
            }
        });
        Ok(current)
    }

    /// Writes the note. tierkeep's directory in the folder must exist.
    pub(in crate::run) fn record(&self) -> Result<()> {
        let text = serde_json::to_vec(&self.periods).expect("periods are numbers");
        Ok(write_note(&self.note, &text)?)
    }
}

impl Drop for CurrentPeriod {
    fn drop(&mut self) {
        if let Ok(now) = touch(&self.note) {
            self.periods.end(now);
            let _ = self.record(); // The next start then takes this one for killed.
        }
    }
}

/// Sets the modification time to the file system's present time, if it allows that, and returns it.
fn touch(path: &Path) -> Result<i64> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    let _ = utimensat(CWD, path, &times, AtFlags::empty());
    Ok(modified_ns(&path.metadata().at("read", path)?))
}

fn changed_ns(entry: &Metadata) -> i64 {
    entry.ctime().saturating_mul(1_000_000_000).saturating_add(entry.ctime_nsec())
}
