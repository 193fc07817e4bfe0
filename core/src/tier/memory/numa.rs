//! Chooses the NUMA nodes of a file's pages, before they are allocated.
//!
//! tmpfs stores a policy with the file, so it holds for every process and thread that allocates pages.
//! Containers often forbid `mbind`, so the thread that allocates a slot also runs on the node's CPUs.
//!
//! # Invariants
//!
//! - A node that is full, missing or forbidden fails no save: the pages go to another one.
//! - With a policy, no page goes to a node without CPUs. On Grace systems those are the GPUs' own memory.

use std::{fs::File, path::Path};

use memmap2::MmapOptions;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The most nodes that Linux supports.
const NODES_MAX: usize = 1024;

#[derive(Debug, PartialEq)]
pub(super) struct Placement {
    /// The mode for `mbind`, and its nodes.
    policy: Option<(libc::c_int, Vec<usize>)>,
    cpus: Vec<usize>,
}

impl Placement {
    pub(super) fn on(node: Option<u32>) -> Self {
        Self::read(Path::new("/sys/devices/system/node"), node)
    }

    fn read(nodes: &Path, node: Option<u32>) -> Self {
        let list =
            |name: &str| numbers(&std::fs::read_to_string(nodes.join(name)).unwrap_or_default());
        let with_cpus = list("has_cpu");
        let (usable, others): (Vec<_>, Vec<_>) =
            list("has_memory").into_iter().partition(|node| with_cpus.contains(node));
        let node = node.map(|node| node as usize);
        let policy = if others.is_empty() || usable.is_empty() {
            node.filter(|node| usable.contains(node)).map(|node| (libc::MPOL_PREFERRED, vec![node]))
        } else {
            // A preferred node would overflow to any other. This takes the one nearest to the thread.
            Some((libc::MPOL_BIND, usable))
        };
        Self {
            policy,
            cpus: node.map(|node| list(&format!("node{node}/cpulist"))).unwrap_or_default(),
        }
    }

    /// Sets the policy of a file that will have `len` bytes, and may grow.
    pub(super) fn apply(&self, file: &File, len: u64) {
        let Some((mode, nodes)) = &self.policy else { return };
        let len = usize::try_from(len).unwrap_or(usize::MAX).saturating_mul(8);
        let Ok(map) = MmapOptions::new().len(len).map_raw(file) else { return };
        let mut mask = [0_u64; NODES_MAX / 64];
        nodes
            .iter()
            .filter(|node| **node < NODES_MAX)
            .for_each(|node| mask[node / 64] |= 1 << (node % 64));
        let mode = libc::c_long::from(*mode);
        // SAFETY: the range is this map, whose bytes are not accessed. The kernel reads one bit less of the
        // mask than it is told.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mbind,
                map.as_ptr(),
                len,
                mode,
                mask.as_ptr(),
                NODES_MAX + 1,
                0_usize,
            )
        };
        if result != 0 {
            tracing::debug!("could not set a NUMA policy: {}", std::io::Error::last_os_error());
        }
    }

    /// Runs `work` on the node's CPUs, if this thread may use any of them.
    pub(super) fn run_near<T>(&self, work: impl FnOnce() -> T) -> T {
        let Ok(before) = sched_getaffinity(None) else { return work() };
        let mut near = CpuSet::new();
        let is_allowed = |cpu: &&usize| **cpu < CpuSet::MAX_CPU && before.is_set(**cpu);
        self.cpus.iter().filter(is_allowed).for_each(|cpu| near.set(*cpu));
        let has_moved = near.count() > 0 && sched_setaffinity(None, &near).is_ok();
        let result = work();
        if has_moved && let Err(e) = sched_setaffinity(None, &before) {
            tracing::info!("could not restore the CPU affinity of a thread: {e}");
        }
        result
    }
}

/// Parses a list of the kernel, as in `0-3,8`.
fn numbers(list: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // The tests write stand-ins for files in sysfs.
mod tests {
    use super::*;

    #[test]
    fn memory_policy_prefers_the_given_numa_node_and_avoids_numa_nodes_without_cpus() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, text| std::fs::write(dir.path().join(name), text).unwrap();
        let read = |node| Placement::read(dir.path(), node);
        assert_eq!(read(Some(1)), Placement { policy: None, cpus: vec![] });
        std::fs::create_dir(dir.path().join("node1")).unwrap();
        write("node1/cpulist", "2-3,6\n");
        write("has_cpu", "0-1\n");
        write("has_memory", "0-1\n");
        let policy = Some((libc::MPOL_PREFERRED, vec![1]));
        assert_eq!(read(Some(1)), Placement { policy, cpus: vec![2, 3, 6] });
        assert_eq!([read(None).policy, read(Some(7)).policy], [None, None]);
        write("has_memory", "0-2,10\n");
        for node in [None, Some(1), Some(2)] {
            assert_eq!(read(node).policy, Some((libc::MPOL_BIND, vec![0, 1])));
        }
    }

    #[test]
    fn cpu_affinity_of_a_thread_is_restored_after_a_numa_local_allocation() {
        let cpus = || sched_getaffinity(None).unwrap();
        let before = cpus();
        let placement = Placement { policy: None, cpus: vec![rustix::thread::sched_getcpu()] };
        assert_eq!(placement.run_near(cpus).count(), 1);
        assert!(cpus() == before);
    }
}
