//! Finds runs by their folders on this node's disk, and the tenants that they belong to.

use std::{
    ffi::OsStr,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::{NodeState, process::UserIds};
use crate::{
    catalog::nodes::ROSTER, cluster::RunLocation, format::paths::ATTEMPTS, restore::removal,
};

/// How many directories deep the runs of tenants are searched.
const DEPTH_MAX: usize = 10;

/// The runs in the tenants' directory, also those that no job has started on this node.
pub(super) fn runs_of_tenants(node: &NodeState) -> Vec<RunLocation> {
    let mut folders = Vec::new();
    if let Some(tenancy) = &node.settings.tenancy {
        find_runs(&tenancy.disk_dir, DEPTH_MAX, &mut folders);
    }
    folders
        .retain(|folder| tenant_of(node, folder).is_some_and(|(name, _)| !name.starts_with('.')));
    folders.iter().filter_map(|folder| run_in(node, folder)).collect()
}

pub(super) fn run_in(node: &NodeState, folder: &Path) -> Option<RunLocation> {
    let part = |name| fs::symlink_metadata(folder.join(name)).ok();
    let meta = part(ATTEMPTS).or_else(|| part(ROSTER))?;
    let uid = if node.users.are_many() { meta.uid() } else { UserIds::own().uid };
    RunLocation::new(folder.into(), uid, meta.gid(), Vec::new()).ok()
}

pub(super) fn tenant_of(node: &NodeState, destination: &Path) -> Option<(String, PathBuf)> {
    let mut parts =
        destination.strip_prefix(&node.settings.tenancy.as_ref()?.disk_dir).ok()?.iter();
    let tenant = format!("{}/{}", parts.next()?.display(), parts.next()?.display());
    Some((tenant, Path::new("/").join(parts.as_path())))
}

/// Where the run `name` would be for each namespace and service account.
pub(super) fn in_each_tenant(disk_dir: &Path, name: &Path) -> Vec<PathBuf> {
    let below =
        |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path());
    let name =
        PathBuf::from_iter(name.iter().filter(|part| !["/", ".."].map(OsStr::new).contains(part)));
    below(disk_dir.into()).flat_map(below).map(|tenant| tenant.join(&name)).collect()
}

fn find_runs(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    if dir.join(ATTEMPTS).is_dir() {
        found.push(dir.into());
    }
    for entry in fs::read_dir(dir).into_iter().flatten().flatten().filter(|_| depth > 0) {
        let is_part_of_run = removal::is_ours(&entry.file_name().to_string_lossy());
        if !is_part_of_run && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            find_runs(&entry.path(), depth - 1, found);
        }
    }
}
