//! The room that checkpoints leave on the disk of a Kubernetes node.
//!
//! When the kubelet's file system is nearly full, the kubelet kills pods on the node, trainings among them,
//! and lets no others in. By default it does so with less than 10 % free, or 15 % where images lie there too.
//! A checkpoint that would need this room fails as on a full disk.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::{
    error::{Error, Result},
    tier::disk::DiskTier,
    util::parse,
};

/// A file that the kubelet keeps on its file system, and mounts into each container.
const KUBELETS_FILE: &str = "/etc/hosts";

/// Bytes that must stay free on the file system that has `root`: `TIERKEEP_DISK_FREE_MIN`, else 15 % of a
/// disk that a kubelet needs too, else 0.
///
/// # Errors
/// The variable is not a size.
pub(crate) fn bytes_to_leave(root: &Path) -> Result<u64> {
    if let Some(bytes) = super::size("TIERKEEP_DISK_FREE_MIN")? {
        return Ok(bytes);
    }
    let is_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
    Ok(if is_pod && shares_disk(root, Path::new(KUBELETS_FILE)) { share(root) } else { 0 })
}

/// The disk tier for writing payloads to `root`: with [`bytes_to_leave`] and `TIERKEEP_EXTRA_DISKS`.
///
/// # Errors
/// A variable is invalid.
pub(crate) fn writer(root: &Path) -> Result<DiskTier> {
    let list = std::env::var_os("TIERKEEP_EXTRA_DISKS").unwrap_or_default();
    let mut extra = Vec::new();
    for disk in std::env::split_paths(&list).flat_map(paths_in) {
        let disk = parse::path(disk)?;
        if !disk.is_absolute() {
            return Err(Error::invalid(format!(
                "TIERKEEP_EXTRA_DISKS = {list:?}: it must be absolute paths, as in /mnt/nvme1:/mnt/nvme2"
            )));
        }
        let leaves = bytes_to_leave(&disk)?;
        extra.push((disk, leaves));
    }
    Ok(DiskTier::reader(root).leaving(bytes_to_leave(root)?).spread_over(extra))
}

/// The paths between two colons. A comma or a space may also be a part of one path.
fn paths_in(part: PathBuf) -> Vec<PathBuf> {
    let is_path = |text: &str| text.starts_with(['/', '~']);
    match part.to_str().map(|text| parse::list_of(text, is_path)) {
        Some(all) if all.iter().all(|it| is_path(it)) => all.into_iter().map(Into::into).collect(),
        _ => vec![part],
    }
}

fn shares_disk(root: &Path, file: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(root).is_some() && device(root) == device(file)
}

/// 15 % of the file system.
fn share(root: &Path) -> u64 {
    let total = rustix::fs::statvfs(root).map(|stat| stat.f_blocks.saturating_mul(stat.f_frsize));
    total.unwrap_or(0) / 100 * 15
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_is_reserved_only_on_the_kubelet_disk() {
        let dir = tempfile::tempdir().unwrap();
        let beside = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        assert!(shares_disk(dir.path(), beside.path()));
        assert!(!shares_disk(Path::new("/proc"), beside.path()));
        assert!(!shares_disk(dir.path(), &dir.path().join("missing")));
        assert!(share(dir.path()) > 0);
    }
}
