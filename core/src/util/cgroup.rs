//! The memory limits of this process's control groups, and what the kernel has charged to them.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The names of one version of the kernel's interface.
struct Version {
    mount: &'static str,
    /// In `/proc/self/cgroup`.
    controller: &'static str,
    max: &'static str,
    usage: &'static str,
    peak: &'static str,
    /// Of the counters in `memory.stat` that include child groups.
    prefix: &'static str,
}

const V1: Version = Version {
    mount: "/sys/fs/cgroup/memory",
    controller: "memory",
    max: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    peak: "memory.max_usage_in_bytes",
    prefix: "total_",
};

const V2: Version = Version {
    mount: "/sys/fs/cgroup",
    controller: "",
    max: "memory.max",
    usage: "memory.current",
    peak: "memory.peak",
    prefix: "",
};

/// A memory control group that limits this process.
pub(crate) struct Group {
    pub(crate) dir: PathBuf,
    /// Above this, the kernel kills a process.
    max: u64,
    /// Above this, it throttles or kills.
    pub(crate) high: u64,
    /// The bytes that the kernel cannot reclaim. It keeps caches until the limit is reached, so they
    /// count as free.
    used: u64,
    /// The part of `used` that is on tmpfs.
    pub(crate) shared: u64,
    /// How far the group is below its highest charge, or 0 if the kernel does not record that. A file's
    /// cache stays charged when the file is unmapped, so it is no part of this.
    pub(crate) released: u64,
}

impl Group {
    pub(crate) fn free(&self) -> u64 {
        self.high.saturating_sub(self.used)
    }

    /// The memory of the processes themselves.
    pub(crate) fn private(&self) -> u64 {
        self.used.saturating_sub(self.shared)
    }
}

/// The memory that the whole machine can still give out, whatever the groups allow.
pub(crate) fn machine_available() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let kib: u64 = text.split_once("MemAvailable:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

impl Version {
    /// The directories of the group that `/proc/self/cgroup` names, and of its parents.
    fn dirs(&self, membership: &str) -> Vec<PathBuf> {
        let own = membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|name| name == self.controller).then_some(Path::new(path))
        });
        own.into_iter().flat_map(Path::ancestors).map(|at| Path::new(self.mount).join(at)).collect()
    }

    /// Those of them that have a limit.
    fn groups(&self, membership: &str, read: &dyn Fn(&Path) -> Option<String>) -> Vec<Group> {
        let mut all = Vec::new();
        let mut children = Vec::<PathBuf>::new();
        for dir in self.dirs(membership) {
            let read_current = |file: &str| {
                // While a child has changes that nobody has read, the kernel may report statistics that are
                // 2 s old. Cache that was evicted since would count as free memory.
                if file == "memory.stat" {
                    children.iter().for_each(|child| drop(read(&child.join(file))));
                }
                read(&dir.join(file))
            };
            all.extend(self.group(&dir, &read_current));
            children.push(dir);
        }
        all
    }

    /// The group whose files `read` returns, if it has a limit.
    fn group(&self, dir: &Path, read: &dyn Fn(&str) -> Option<String>) -> Option<Group> {
        let number = |file| read(file)?.trim().parse::<u64>().ok();
        let max = number(self.max).unwrap_or(u64::MAX);
        let high = Some(number("memory.high").unwrap_or(max).min(max)).filter(is_limit)?;
        let stat = read("memory.stat").unwrap_or_default();
        let counter = |name: &str| {
            let key = format!("{}{name} ", self.prefix);
            stat.lines().find_map(|line| line.strip_prefix(&key)?.parse::<u64>().ok())
        };
        // Version 1 has one number for all kernel memory. If it is large, it is cached inodes.
        let slab = counter("slab_reclaimable").or_else(|| number("memory.kmem.usage_in_bytes"));
        let caches = [counter("active_file"), counter("inactive_file"), slab];
        let charged = number(self.usage)?;
        Some(Group {
            dir: dir.into(),
            max,
            high,
            used: charged.saturating_sub(caches.into_iter().flatten().sum()),
            shared: counter("shmem").unwrap_or(0),
            released: number(self.peak).unwrap_or(0).saturating_sub(charged),
        })
    }
}

fn is_limit(bytes: &u64) -> bool {
    *bytes < u64::MAX / 4
}

/// All control groups of this process that have a limit.
pub(crate) fn groups() -> Vec<Group> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let read = |path: &Path| fs::read_to_string(path).ok();
    [V2, V1].iter().flat_map(|version| version.groups(&membership, &read)).collect()
}

/// The memory that control groups leave to this process. `None` if there is no limit.
#[must_use]
pub fn group_headroom() -> Option<u64> {
    groups().iter().map(Group::free).min()
}

/// The lowest memory limit, if there is one.
pub(crate) fn cgroup_limit() -> Option<u64> {
    groups().iter().map(|group| group.max).filter(is_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(version: &Version, files: &[(&str, &str)]) -> Option<Group> {
        version.group(Path::new(""), &|name| {
            files.iter().find(|it| it.0 == name).map(|it| it.1.into())
        })
    }

    #[test]
    fn caches_count_as_free_memory_and_shared_memory_does_not() {
        let stat = "anon 100\nfile 850\nshmem 50\ninactive_file 500\nactive_file 300\nslab_reclaimable 40\n";
        let files = [(V2.max, "1000\n"), (V2.usage, "990\n"), ("memory.stat", stat)];
        assert_eq!(group(&V2, &files).unwrap().used, 150);
        let stat =
            "active_file 1\ntotal_shmem 50\ntotal_inactive_file 500\ntotal_active_file 300\n";
        let kernel = ("memory.kmem.usage_in_bytes", "40\n");
        let files = [(V1.max, "1000\n"), (V1.usage, "990\n"), ("memory.stat", stat), kernel];
        assert_eq!(group(&V1, &files).unwrap().used, 150);
        assert!(group(&V2, &[(V2.max, "max\n"), (V2.usage, "1\n")]).is_none());
        assert!(group(&V1, &[(V1.max, "9223372036854771712\n"), (V1.usage, "1\n")]).is_none());
    }

    #[test]
    fn statistics_of_a_parent_include_the_unread_changes_of_its_child() {
        let cache = std::cell::Cell::new(800);
        let read = |path: &Path| match path.strip_prefix(V2.mount).ok()?.to_str()? {
            "job/task/memory.stat" => Some(format!("active_file {}", cache.replace(100))),
            "job/memory.stat" => Some(format!("active_file {}", cache.get())),
            "job/memory.max" | "job/memory.current" => Some("1000".into()),
            _ => None,
        };
        assert_eq!(V2.groups("0::/job/task", &read)[0].free(), 100);
    }

    #[test]
    fn limits_are_read_from_a_group_and_its_parents() {
        let membership = "5:pids:/other\n4:cpu,memory:/job/step:0\n0::/\n";
        let expected = ["job/step:0", "job", ""].map(|at| Path::new(V1.mount).join(at));
        assert_eq!(V1.dirs(membership), expected);
        assert_eq!(V2.dirs(membership), [Path::new(V2.mount)]);
    }
}
