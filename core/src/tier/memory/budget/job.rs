//! The budget of a process that shares its memory limit with the training: a trainer, or a job's own agent.
//!
//! The kernel charges a page of tmpfs to the control group that allocated it, and cannot reclaim it. So
//! slots get only what the job has not needed so far, less a margin. The rest goes to [`Overflow`].

use std::{
    fs::File,
    path::Path,
    sync::{Arc, OnceLock},
};

use super::{Budget, LEVELS, LOADERS_BYTES, SHARE_PERCENT, default_share};
use crate::{
    error::{Error, Result},
    tier::{
        memory::overflow::Overflow,
        quota::{gone, usage_below},
    },
    util::{
        cgroup::{Group, groups},
        files::create_staged,
        mount::is_memory,
        notify::locked,
        size::human,
    },
};

/// With this much free memory, a job is not close to its limit, however large its slots are.
const AMPLE_BYTES: u64 = 4 << 30;

impl Budget {
    pub(crate) fn with_overflow(self, overflow: Option<Arc<Overflow>>) -> Self {
        Self { overflow, ..self }
    }

    /// Replaces a fixed limit by the default, which follows the free memory.
    pub(crate) fn with_default_limit(self) -> Self {
        Self { bytes_max: None, ..self }
    }

    pub(crate) fn overflow(&self) -> Option<&Overflow> {
        self.overflow.as_deref()
    }

    pub(crate) fn active_overflow(&self) -> Option<&Overflow> {
        self.overflow().filter(|overflow| overflow.is_active())
    }

    /// The bytes that memory and files can hold together.
    pub(crate) fn capacity(&self) -> Result<u64> {
        let in_files = self.overflow().map_or(0, Overflow::free_bytes);
        let total = self.limit(self.used()?)?.0.saturating_add(in_files);
        Ok(total.min(self.bytes_max.unwrap_or(u64::MAX)))
    }

    /// Creates an empty file for a payload.
    pub(crate) fn create(&self, path: &Path) -> Result<File> {
        self.active_overflow().map_or_else(|| create_staged(path), |overflow| overflow.create(path))
    }

    /// Runs `request`, and again with files on disk if memory has no room. `more` bytes beyond a limit
    /// that the user has set stay an error.
    pub(crate) fn or_overflow<T>(&self, more: u64, request: impl Fn() -> Result<T>) -> Result<T> {
        let is_needed = self.spare_beyond.is_none();
        let overflow = self.overflow().filter(|overflow| is_needed && !overflow.is_active());
        let is_allowed = || match self.bytes_max {
            Some(_) => !self.groups().is_empty() && self.check_tmpfs(more, "").is_ok(),
            None => self.check_quotas(more).is_ok(),
        };
        match (request(), overflow) {
            (Err(Error::Budget { ref sum }), Some(overflow)) if is_allowed() => {
                overflow.activate(sum, request)
            }
            (result, _) => result,
        }
    }

    /// The control groups in which the slots compete with a job. Records the job's peak in each.
    pub(crate) fn groups(&self) -> Vec<Group> {
        let has_own_group = self.among.is_some() && self.overflow.is_none();
        let groups = if has_own_group || !is_memory(&self.root) { Vec::new() } else { groups() };
        for group in groups.iter().filter(|_| self.overflow.is_some()) {
            let mut peaks = locked(&self.peaks);
            let peak = peaks
                .entry(group.dir.clone())
                .or_insert_with(|| group.private() + start_up_bytes(group));
            *peak = group.private().max(*peak);
        }
        groups
    }

    /// How many more bytes the tightest group allows, and its limit. `used` bytes are below the root.
    pub(super) fn group_room(&self, used: u64) -> Option<(u64, u64)> {
        let room = |group: &Group| {
            let peak = locked(&self.peaks).get(&group.dir).copied().unwrap_or(0);
            let free = group.free().saturating_sub(peak.saturating_sub(group.private()));
            // The slots of other jobs, and of a killed one, may be charged to other groups.
            let charged = used.min(group.shared);
            let total = charged + free;
            let share = match (self.bytes_max, &self.overflow) {
                (None, _) => default_share(total),
                (Some(_), Some(_)) => total - (total / 3).min(LOADERS_BYTES / 2),
                (Some(_), None) => total,
            };
            (share.saturating_sub(charged), group.high)
        };
        self.groups().iter().map(room).min()
    }

    /// With less free memory than this, slots of `bytes` endanger the job. It is at most half of the margin
    /// that they were admitted with.
    pub(crate) fn low_mark(&self, bytes: u64) -> u64 {
        let margin = match self.bytes_max {
            None => bytes.min(LOADERS_BYTES).max(bytes / SHARE_PERCENT * (100 - SHARE_PERCENT)),
            Some(_) => bytes.min(LOADERS_BYTES) / 2,
        };
        (margin / 2).min(AMPLE_BYTES)
    }

    /// The bytes that ranks of this run have reserved, and that the kernel has not charged yet.
    pub(super) fn reserved_by_run(&self) -> u64 {
        let usage = self.overflow().and_then(|it| usage_below(&it.ram_dir, LEVELS, gone).ok());
        usage.map_or(0, |usage| usage.reserved)
    }

    pub(super) fn check_groups(&self, used: u64, more: u64, what: &str) -> Result<()> {
        match self.group_room(used) {
            Some((room, limit)) if more > room => Err(Error::Budget {
                sum: format!(
                    "{what}, but the job's memory limit of {} (its control group) leaves {} for \
                     the checkpoints of all its ranks; raise the limit (Slurm: --mem, Docker: \
                     --memory, Kubernetes: limits.memory)",
                    human(limit),
                    human(room),
                ),
            }),
            _ => Ok(()),
        }
    }
}

/// The memory that this process had used and freed again before it had slots, as for loading a model. A
/// restart needs it beside the slots of the killed process.
///
/// The process's own counters include mapped files, and the group's include other processes. So only what
/// both have released counts.
fn start_up_bytes(group: &Group) -> u64 {
    static BYTES: OnceLock<Option<u64>> = OnceLock::new();
    let measure = || {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let kib = |name| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
        Some(kib("VmHWM:")?.saturating_sub(kib("VmRSS:")?) << 10)
    };
    BYTES.get_or_init(measure).unwrap_or(0).min(group.released)
}
