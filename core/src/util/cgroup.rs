//! The memory limits of this process's control groups.

use std::{fs, path::Path};

/// A memory control group that limits this process.
struct Group {
    max: u64,
    used: u64,
}

/// The memory that control groups (v2, then v1) leave to this process. `None` if there is no limit.
pub(crate) fn group_headroom() -> Option<u64> {
    groups().iter().map(|group| group.max.saturating_sub(group.used)).min()
}

/// All control groups of this process that have a limit.
fn groups() -> Vec<Group> {
    let number = |path: &Path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let Ok(own) = fs::read_to_string("/proc/self/cgroup") else { return Vec::new() };
    let v2 = own.lines().find_map(|l| l.strip_prefix("0::/")).map(|p| ("/sys/fs/cgroup", p));
    let v1 = own
        .lines()
        .find(|l| l.split(':').nth(1) == Some("memory"))
        .and_then(|l| l.splitn(3, ':').nth(2))
        .map(|p| ("/sys/fs/cgroup/memory", p.trim_start_matches('/')));
    let mut all = Vec::new();
    for ((mount, path), max, current) in [
        (v2, "memory.max", "memory.current"),
        (v1, "memory.limit_in_bytes", "memory.usage_in_bytes"),
    ]
    .into_iter()
    .filter_map(|(place, max, current)| Some((place?, max, current)))
    {
        // The limits of parent groups apply too.
        for dir in Path::new(mount).join(path).ancestors() {
            if !dir.starts_with(mount) {
                break;
            }
            if let (Some(max), Some(used)) = (number(&dir.join(max)), number(&dir.join(current)))
                && max < u64::MAX / 4
            {
                all.push(Group { max, used });
            }
        }
    }
    all
}

/// The lowest memory limit, if there is one.
pub(crate) fn cgroup_limit() -> Option<u64> {
    groups().iter().map(|group| group.max).min()
}
