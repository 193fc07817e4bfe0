//! The names of all files and directories of a run: types for their parts, and the functions that format
//! and parse them.
//!
//! # Invariants
//!
//! - A name from a disk, a user or the network becomes a path only through a `parse` function of this
//!   module.
//! - Sorting step directories by name sorts them by step, because all names have twenty digits, as
//!   `u64::MAX` has.

use std::fmt;

use crate::{
    error::{Error, Result},
    ids::{AttemptRef, Id, Rank, Step, is_hex},
};

/// The directory of an attempt as storage has it: the attempt's number and the first digits of its id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptDir {
    /// The attempt's number.
    pub number: u32,
    /// The first eight hex digits of its id.
    pub id_head: String,
}

impl AttemptDir {
    pub(crate) fn of(attempt: &AttemptRef) -> Self {
        Self { number: attempt.number, id_head: attempt.id.short() }
    }

    /// Parses a name such as `00000007-1a2b3c4d`.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let (number, id_head) = name.split_once('-')?;
        if id_head.len() != 8 || !is_hex(id_head) {
            return None;
        }
        Some(Self { number: digits(number, 8)?, id_head: id_head.into() })
    }

    /// True if this is the directory of `attempt`.
    #[must_use]
    pub(crate) fn is(&self, attempt: &AttemptRef) -> bool {
        self.number == attempt.number && self.id_head == attempt.id.short()
    }
}

impl fmt::Display for AttemptDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08}-{}", self.number, self.id_head)
    }
}

/// Identifies a checkpoint of a run. Also gives its directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckpointKey {
    /// The step.
    pub step: Step,
    /// The attempt that saved it.
    pub attempt: AttemptDir,
}

impl CheckpointKey {
    /// The key of the checkpoint that `attempt` saved at `step`.
    #[must_use]
    pub fn new(step: Step, attempt: &AttemptRef) -> Self {
        Self { step, attempt: AttemptDir::of(attempt) }
    }

    /// The checkpoint's directory in the run: `00000000000000001000/00000007-1a2b3c4d`.
    #[must_use]
    pub fn dir(&self) -> String {
        format!("{}/{}", step_dir(self.step), self.attempt)
    }

    /// The path of a file in that directory.
    #[must_use]
    pub fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.dir())
    }

    /// The path of the shard manifest of `rank`.
    #[must_use]
    pub fn manifest(&self, rank: Rank) -> String {
        self.file(&manifest_name(rank))
    }
}

impl fmt::Display for CheckpointKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of attempt {}", self.step, self.attempt.number)
    }
}

/// The seal. While this file exists, the checkpoint exists in this tier.
pub const SEAL: &str = "CHECKPOINT.json";
/// The tombstone. While this file exists, the checkpoint counts as deleted, whatever other files are
/// there.
pub const TOMBSTONE: &str = "DELETED.json";
/// The directory for payloads of the RAM tier that have no room in memory.
pub(crate) const OVERFLOW: &str = "_overflow";
/// The mark that replaces the seal on a node-local disk, which has only the shards of this node's ranks.
/// When the mark was written, all ranks had their shards on their nodes' disks.
pub(crate) const COMPLETE_MARK: &str = "_whole";
/// The mark of a checkpoint that has NaN, or infinity where the attempt's first save had none. Names the
/// tensors.
pub(crate) const NON_FINITE: &str = "_nonfinite";

/// Where the record of an attempt is stored after its history was given up.
pub(crate) fn aside_file(attempt: &AttemptRef) -> String {
    format!("_aside/{}.json", attempt.dir())
}
/// The directory of the attempt records.
pub const ATTEMPTS: &str = "attempts";
/// The directory of the files beside a trainer's steps.
pub const FILES: &str = "_files";
/// In [`FILES`], followed by the attempt of a `tierkeep reset`.
pub const RESET: &str = "reset-";
/// The directory of reports that a rank found no good copy of its shard. The next resume skips these
/// checkpoints.
pub const BAD: &str = "bad";
/// In a run's folder: the root of the RAM tier of a single process that has no room in memory.
pub(crate) const SLOTS_ON_DISK: &str = "_memory";
/// In a run's RAM tier: the directory with one file for each rank that an agent owns.
pub(crate) const AGENT_RANKS: &str = "_agent";

/// The file that shows that an agent owns this rank's slots.
pub(crate) fn agent_rank_file(rank: u32) -> String {
    format!("{AGENT_RANKS}/{rank:06}")
}

/// The directory of a step, as in `00000000000000001000`.
#[must_use]
pub fn step_dir(step: Step) -> String {
    format!("{:020}", step.0)
}

/// The inverse of [`step_dir`].
#[must_use]
pub fn parse_step_dir(name: &str) -> Option<Step> {
    digits(name, 20).map(Step)
}

/// The file name of a shard manifest, as in `rank-000003.json`.
#[must_use]
pub fn manifest_name(rank: Rank) -> String {
    format!("rank-{:06}.json", rank.0)
}

/// The inverse of [`manifest_name`].
#[must_use]
pub fn parse_manifest_name(name: &str) -> Option<Rank> {
    digits(name.strip_prefix("rank-")?.strip_suffix(".json")?, 6).map(Rank)
}

/// The file name of a payload, as in `rank-000003-1a2b3c4d.safetensors`. `nonce` is the id of the writer.
#[must_use]
pub(crate) fn payload_name(rank: Rank, nonce: &Id) -> String {
    format!("rank-{:06}-{}.safetensors", rank.0, nonce.short())
}

/// The file name of a compressed payload, as in `rank-000003-1a2b3c4d.packed`.
#[must_use]
pub(crate) fn packed_name(rank: Rank, nonce: &Id) -> String {
    format!("rank-{:06}-{}.packed", rank.0, nonce.short())
}

/// The rank in the name of a payload, compressed or not. `None` if it is not the name of a payload.
#[must_use]
pub(crate) fn parse_payload_name(name: &str) -> Option<Rank> {
    let name = name.strip_prefix("rank-")?;
    let name = name.strip_suffix(".safetensors").or_else(|| name.strip_suffix(".packed"))?;
    let (rank, nonce) = name.split_once('-')?;
    if nonce.len() != 8 || !is_hex(nonce) {
        return None;
    }
    digits(rank, 6).map(Rank)
}

/// The path of an attempt record in the run, as in `attempts/00000007.json`.
#[must_use]
pub(crate) fn attempt_file(number: u32) -> String {
    format!("{ATTEMPTS}/{number:08}.json")
}

/// Parses the file name of an attempt record. The inverse of [`attempt_file`] without its directory.
#[must_use]
pub(crate) fn parse_attempt_file(name: &str) -> Option<u32> {
    digits(name.strip_suffix(".json")?, 8)
}

/// The maximum length of a run's name in bytes. A file system accepts names of 255 bytes. In RAM, the
/// run's directory has this name and a suffix of nine bytes. A user may open that directory as a run
/// itself, and its directory in RAM then gets a second suffix.
const RUN_NAME_BYTES_MAX: usize = 255 - 2 * "-01234567".len();

/// Checks the name of a run, which is also the name of its directory. People and sweeps choose it: any
/// text is allowed that has no `/` and no control characters, is not too long and is not reserved.
///
/// # Errors
/// [`Error::Invalid`] that says what is wrong with the name.
pub(crate) fn check_run_name(name: &str) -> Result<()> {
    let wrong = if name.is_empty() {
        "the destination ends without a run name: give a path such as ckpt/gpt, in UTF-8".into()
    } else if let Some(c) = name.chars().find(|c| c.is_control() || *c == '/') {
        format!(
            "run name {name:?} has {c:?}: a run name may have neither '/' nor control characters"
        )
    } else if name.starts_with(['.', '_']) {
        format!("run name {name:?}: names that begin with '.' or '_' are reserved")
    } else if name.len() > RUN_NAME_BYTES_MAX {
        let bytes = name.len();
        format!("run name {name:?} has {bytes} bytes: use {RUN_NAME_BYTES_MAX} at most")
    } else {
        return Ok(());
    };
    Err(Error::invalid(wrong))
}

fn digits<T: std::str::FromStr>(text: &str, width: usize) -> Option<T> {
    if text.len() != width || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// A list of ranks for messages, as in `rank 3` or `ranks 3, 5, 7, 8 and 2 more`.
pub(crate) fn ranks(list: &[u32]) -> String {
    let shown: Vec<String> = list.iter().take(4).map(ToString::to_string).collect();
    match list.len() {
        1 => format!("rank {}", list[0]),
        n if n <= 4 => format!("ranks {}", shown.join(", ")),
        n => format!("ranks {} and {} more", shown.join(", "), n - 4),
    }
}

pub(crate) fn is_overflow_file(path: &std::path::Path) -> bool {
    path.parent().is_some_and(|dir| dir.ends_with(OVERFLOW))
}
