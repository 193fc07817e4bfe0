//! The memory and threads that this process uses for buckets. An agent scales them with its node.

use std::sync::OnceLock;

use bytesize::ByteSize;

use crate::{
    error::{Error, Result},
    util::{
        cgroup::cgroup_limit,
        env::{number, variable},
    },
};

/// The buffers of a process without an agent, and the minimum default of an agent.
pub(super) const BUFFER_BYTES: u64 = 416 << 20;
/// For the agent's own code, its threads, and its buffers for the disk and for other nodes.
pub(super) const OTHER_BYTES: u64 = 224 << 20;

/// The largest number of threads that can be set.
pub const THREADS_MAX: usize = 256;

static LIMITS: OnceLock<Limits> = OnceLock::new();

/// The limits of one process, for all its ranks together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The memory for uploads and downloads.
    pub buffer_bytes: u64,
    /// The threads that move bytes between sockets and buffers. TLS takes one core for each 1 to 2 GB/s.
    pub threads: usize,
}

impl Limits {
    /// Two threads leave the other cores to the training.
    const OF_TRAINER: Self = Self { buffer_bytes: BUFFER_BYTES, threads: 2 };

    /// The defaults of an agent with this RAM budget.
    #[must_use]
    pub fn of_agent(budget: u64) -> Self {
        // This number respects the cgroup's CPU quota.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self::of_node(budget, cores, cgroup_limit())
    }

    /// The chart and the systemd unit allow 0.5 % more than the budget. The kernel needs up to 0.4 % to index
    /// and map the pages, and the buffers get the rest.
    fn of_node(budget: u64, cores: usize, cgroup_limit: Option<u64>) -> Self {
        let needed = budget.saturating_add(budget / 250 + BUFFER_BYTES + OTHER_BYTES);
        let free = cgroup_limit.unwrap_or(u64::MAX).saturating_sub(needed);
        Self {
            buffer_bytes: BUFFER_BYTES + free.min(budget / 1000),
            threads: (cores / 4).clamp(2, 32),
        }
    }

    /// Applies these limits, unless the process has opened a bucket already. Returns those that apply.
    pub fn install(self) -> Self {
        *LIMITS.get_or_init(|| self)
    }

    /// The installed limits. If there are none yet, installs those of the environment.
    pub(super) fn load() -> Result<Self> {
        if let Some(limits) = LIMITS.get() {
            return Ok(*limits);
        }
        let mut limits = Self::OF_TRAINER;
        if let Some(text) = variable("TIERKEEP_OBJECT_BUFFER_BYTES")? {
            let size = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
            limits.buffer_bytes = size.filter(|size| *size > 0).ok_or_else(|| {
                Error::invalid(format!(
                    "TIERKEEP_OBJECT_BUFFER_BYTES is {text:?}: give a size, as in 2GiB"
                ))
            })?;
        }
        limits.threads = number("TIERKEEP_OBJECT_THREADS")?.unwrap_or(limits.threads);
        if !(1..=THREADS_MAX).contains(&limits.threads) {
            return Err(Error::invalid(format!(
                "TIERKEEP_OBJECT_THREADS is {}: give a number from 1 to {THREADS_MAX}",
                limits.threads
            )));
        }
        Ok(limits.install())
    }

    /// For code that runs after a bucket was opened, which reports invalid variables.
    pub(super) fn get() -> Self {
        Self::load().unwrap_or(Self::OF_TRAINER)
    }

    /// The memory for ranges that are requested before their reader needs them.
    pub(super) fn readahead_bytes(self) -> u64 {
        (self.buffer_bytes / 3).max(self.buffer_bytes.min(BUFFER_BYTES) * 8 / 13)
    }

    /// The memory for uploads. A part takes 4.5 MiB on S3, and at least 12.5 MiB on other stores.
    pub(super) fn upload_bytes(self) -> u64 {
        self.buffer_bytes - self.readahead_bytes()
    }

    /// The default number of parallel requests for one shard. Large stores give one connection 50 to 90 MB/s,
    /// so 32 fill 10 to 20 Gbit/s. Each request of an upload has a thread.
    pub(super) fn requests(self) -> usize {
        (self.buffer_bytes >> 24).clamp(32, 128) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_bucket_buffers_scale_with_node_size_within_the_cgroup_memory_limit() {
        let small = Limits::OF_TRAINER;
        let budget = 1000 << 30;
        assert_eq!((small.upload_bytes(), small.readahead_bytes()), (160 << 20, 256 << 20));
        let of_chart = budget + budget / 200 + (640 << 20);
        for limit in [None, Some(of_chart)] {
            let large = Limits::of_node(budget, 96, limit);
            assert_eq!((large.upload_bytes(), large.readahead_bytes()), (960 << 20, 480 << 20));
            assert_eq!((large.threads, large.requests()), (24, 90));
        }
        assert_eq!(Limits::of_node(budget, 1, Some(budget + (1 << 30))), small);
    }
}
