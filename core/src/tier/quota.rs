//! Quotas: how much of a node's RAM or disk the files of one run, or of one user, may take.
//!
//! # Invariants
//!
//! - A file counts from the moment when its pages or blocks are reserved. So several ranks that write at the
//!   same time see each other's files. Only on a file system that cannot reserve blocks may they exceed a
//!   quota together.

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::TierKind;
use crate::{
    format::paths::{is_overflow_file, parse_payload_name},
    util::size::human,
};

/// Finds the directories that a quota counts. Runs come and go, so it is called for each count.
pub(crate) type Dirs = Arc<dyn Fn() -> Vec<PathBuf> + Send + Sync>;

/// A limit for the files of one run, or of one user.
#[derive(Clone)]
pub(crate) struct Quota {
    /// Whose files count, as in `run /ckpt/gpt` or `user 1000`.
    pub(crate) owner: String,
    pub(crate) tier: TierKind,
    pub(crate) bytes_max: u64,
    /// The agent's setting with the limit.
    pub(crate) setting: &'static str,
    pub(crate) dirs: Dirs,
}

impl fmt::Debug for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {} for {}", self.setting, self.bytes_max, self.owner)
    }
}

impl Quota {
    /// Bytes that the files take now.
    pub(crate) fn used(&self) -> io::Result<u64> {
        (self.dirs)().iter().try_fold(0_u64, |sum, dir| Ok(sum.saturating_add(bytes_below(dir)?)))
    }

    /// Why `more` bytes do not fit. `None`: they do.
    pub(crate) fn excess(&self, more: u64) -> io::Result<Option<String>> {
        let sum = self.used()?.saturating_add(more);
        let tier = if self.tier == TierKind::Ram { "memory" } else { "disk" };
        Ok((sum > self.bytes_max).then(|| {
            format!(
                "{} would use {} of this node's {tier}, but its quota is {} ({} of its agent): \
                 free some with `tierkeep gc RUN`, delete old runs, or raise the limit",
                self.owner,
                human(sum),
                human(self.bytes_max),
                self.setting,
            )
        }))
    }
}

/// The size of all files below a directory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// Sum over all files of the larger of length and allocated blocks.
    pub(crate) used: u64,
    /// The part of `used` that has no pages yet.
    pub(crate) reserved: u64,
}

/// The longest file that counts with its length. A longer one is none of ours, and may be a hole of an
/// exabyte that takes no memory.
const LEN_MAX: u64 = 1 << 48;

/// How many directories deep files are counted. Runs are not deeper.
const LEVELS: usize = 32;

/// Bytes that all files below a directory take, except in directories that this user may not read, such as
/// `lost+found`: they have no checkpoints.
pub(crate) fn bytes_below(dir: &Path) -> io::Result<u64> {
    let skip = |e: &io::Error| gone(e) || e.kind() == io::ErrorKind::PermissionDenied;
    usage_below(dir, LEVELS, skip).map(|usage| usage.used)
}

/// Whether a file has vanished.
pub(crate) fn gone(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound
}

/// Counts the files at most `levels` directories below `dir`. Skips files and directories with an error for
/// which `skip` is true.
pub(crate) fn usage_below(
    dir: &Path,
    levels: usize,
    skip: fn(&io::Error) -> bool,
) -> io::Result<Usage> {
    let mut sum = Usage::default();
    let Some(levels) = levels.checked_sub(1) else { return Ok(sum) };
    let entries = match fs::read_dir(dir) {
        Err(e) if gone(&e) => return Ok(sum),
        other => other?,
    };
    for entry in entries {
        let part = entry.and_then(|entry| {
            let mut meta = entry.metadata()?;
            if meta.is_symlink()
                && entry.file_name().to_str().and_then(parse_payload_name).is_some()
                && !fs::read_link(entry.path()).is_ok_and(|target| is_overflow_file(&target))
            {
                // The payload is on another disk.
                meta =
                    fs::metadata(entry.path()).ok().filter(fs::Metadata::is_file).unwrap_or(meta);
            }
            if meta.is_dir() {
                return usage_below(&entry.path(), levels, skip);
            }
            let blocks = meta.blocks() * 512;
            if meta.len() > LEN_MAX {
                return Ok(Usage { used: blocks, reserved: 0 }); // Not one of our slots.
            }
            Ok(Usage { used: meta.len().max(blocks), reserved: meta.len().saturating_sub(blocks) })
        });
        match part {
            Ok(part) => {
                sum.used = sum.used.saturating_add(part.used);
                sum.reserved = sum.reserved.saturating_add(part.reserved);
            }
            Err(e) if skip(&e) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(sum)
}
