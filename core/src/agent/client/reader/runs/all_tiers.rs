//! Removes a run from all its tiers, for `tierkeep rm` and `tierkeep.remove`.
//!
//! [`Access::remove`] deletes one destination from the nodes, and `restore::removal::bucket` deletes the
//! objects. This module finds the local folders of a run in a bucket, and puts the steps in order.
//!
//! # Invariants
//!
//! - The locks of all local copies and the lease in the bucket are checked before anything changes.
//! - A local folder is deleted only if its last start has saved to this URL.
//! - A dry run writes nothing, so it cannot test the lease.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::{Access, Removed};
use crate::{
    catalog::{
        attempt::{Attempts, OtherCopies},
        folder_owner::{Facts, FolderTiers},
        nodes::names,
    },
    config::{self, bucket::separate_folder},
    error::{Error, Result},
    format::paths::{FILES, check_run_name, parse_step_dir},
    restore::{
        origin::Origin,
        removal::{GATE, bucket::BucketRun, entries, has_run, is_ours},
    },
    tier::{
        TierKind,
        disk::DiskTier,
        object::{
            self,
            address::{Options, folder_of, is_url, parse_local},
        },
    },
    util::sys::host,
};

/// In the folder of a `file://` URL: the disk tier of several nodes without agents.
const STAGE: &str = "_disk";

/// How to remove a run.
#[derive(Clone, Debug, Default)]
pub struct RemovalRequest {
    /// The job's `disk=`.
    pub disk: Option<PathBuf>,
    pub options: Options,
    pub dry_run: bool,
    pub force: bool,
}

/// What a removal has deleted, or would delete, and what it has left.
#[derive(Debug, Default, Serialize)]
pub struct RemovalReport {
    #[serde(flatten)]
    pub on_nodes: Removed,
    /// The steps that the bucket and this node had files of.
    pub steps: BTreeSet<u64>,
    /// The run's objects in the bucket.
    pub objects: usize,
    /// The unfinished uploads that were aborted.
    pub uploads: usize,
    /// The local folders of a run in a bucket.
    pub folders: Vec<PathBuf>,
    /// The paths and URLs that were left, because they are not the run's.
    pub left: Vec<String>,
    /// The bucket keeps the record of the removal, because copies may be out of reach.
    pub keeps_record: bool,
    /// The run may have a local folder that its records do not name.
    pub needs_disk: bool,
    /// For a dry run: the bucket has the lease of a job, which is running or was killed.
    pub has_lease: bool,
    /// `tierkeep run` has stored files of the trainer's own folder, which stays.
    #[serde(skip)]
    pub has_results: bool,
    /// If a run's local folder was named: the URL under which the bucket keeps the run.
    pub bucket: Option<String>,
}

/// A destination under which the nodes have a run.
struct LocalCopy {
    destination: PathBuf,
    /// The number of its newest attempt.
    newest: u32,
}

/// What the nodes have in a folder.
enum FolderState {
    Absent,
    OfThisUrl { newest: u32 },
    OfOtherRun,
}

impl Access {
    /// Removes a run from the RAM and the disks of all nodes, and from its bucket.
    pub fn remove_everywhere(&self, run: &Path, request: &RemovalRequest) -> Result<RemovalReport> {
        let run = config::absolute(run)?;
        if let Some(url) = run.to_str().filter(|text| is_url(text)) {
            return self.remove_with_bucket(url, request);
        }
        if request.disk.is_some() {
            return Err(Error::invalid(format!(
                "{} is a directory: leave out the disk, which is only for a run in a bucket",
                run.display()
            )));
        }
        let mut report = RemovalReport::default();
        self.describe(&run, &mut report);
        let attempts = Attempts::load(&[&DiskTier::reader(&run)]).unwrap_or_default();
        let last = attempts.newest().and_then(|record| record.start.as_ref());
        report.bucket = last.and_then(|info| info.url.clone());
        report.on_nodes = self.remove(&run, request.dry_run, request.force)?;
        Ok(report)
    }

    fn remove_with_bucket(&self, url: &str, request: &RemovalRequest) -> Result<RemovalReport> {
        let name = Path::new(url).file_name().unwrap_or_default();
        check_run_name(&name.to_string_lossy())?;
        let bucket = object::open(url, &request.options)?;
        let mut run = BucketRun::read(&*bucket, url)?;
        let foreign = run.objects.foreign.iter().filter(|it| **it != format!("{STAGE}/"));
        let mut report = RemovalReport {
            steps: run.objects.steps().collect(),
            objects: run.objects.own.len(),
            left: foreign.map(|name| format!("{url}/{name}")).collect(),
            has_results: run.objects.has_results(),
            has_lease: request.dry_run && run.objects.has_lease(),
            ..RemovalReport::default()
        };
        report.on_nodes.destination = url.into();

        let mut before = run.other_copies();
        let mut copies = Vec::new();
        for copy in self.local_copies(&run, url, request, &mut report)? {
            if self.remove_copy(&copy, true, request.force, &mut report)? {
                self.describe(&copy.destination, &mut report);
                copies.push(copy);
            }
        }
        if !run.exists() && copies.is_empty() {
            return Err(no_run(url, &run));
        }
        let folders = copies.iter().map(|copy| copy.destination.clone());
        report.folders = folders.filter(|folder| folder.is_absolute()).collect();
        report.needs_disk |=
            before.has_unknown_folder && request.disk.is_none() && report.folders.is_empty();
        before.folders.extend(report.folders.iter().map(|it| it.to_string_lossy().into_owned()));
        let named_here = &report.on_nodes.absent | &report.on_nodes.unreached;
        before.hosts.extend(&named_here - &before.cleaned);
        before.has_unknown_folder = report.needs_disk;
        let mut cleaned = &before.cleaned | &report.on_nodes.nodes;
        cleaned.extend(before.hosts.get(&host()).cloned());
        let mut after = OtherCopies { hosts: &before.hosts - &cleaned, cleaned, ..before.clone() };
        if request.force && run.is_removed() {
            after = OtherCopies::default();
        }
        report.on_nodes.unreached = &after.hosts - &report.on_nodes.absent;
        report.needs_disk = after.has_unknown_folder;
        report.keeps_record = run.exists() && !after.is_empty();
        if request.dry_run {
            return Ok(report);
        }

        if run.exists() {
            run.check_idle()?;
            run.abandon(&before, copies.iter().map(|copy| copy.newest).max().unwrap_or(0))?;
        }
        for copy in &copies {
            let mut repeated = RemovalReport::default();
            self.remove_copy(copy, false, request.force, &mut repeated).map_err(unfinished)?;
        }
        if run.exists() {
            report.uploads = run.delete(&after).map_err(unfinished)?;
        }
        if let Some(folder) = folder_of(url) {
            let dirs = [folder.join(STAGE), folder.join("_staging"), folder.into()];
            dirs.iter().for_each(|dir| _ = std::fs::remove_dir(dir));
        }
        Ok(report)
    }

    /// The destinations that may have the run at `url`. Adds the folders of other runs to the report.
    fn local_copies(
        &self,
        run: &BucketRun<'_>,
        url: &str,
        request: &RemovalRequest,
        report: &mut RemovalReport,
    ) -> Result<Vec<LocalCopy>> {
        let name = Path::new(url).file_name().unwrap_or_default();
        let mut named = BTreeSet::new();
        if let Some(disk) = &request.disk {
            let usual = config::absolute(&parse_local("--disk", disk)?.join(name))?;
            named.extend([separate_folder(&usual, url), usual]);
        }
        let recorded = BTreeSet::from_iter(run.other_copies().folders.iter().map(PathBuf::from));
        // The records of earlier releases name no folder, but its directory in RAM does.
        let in_ram = entries(&self.ram_root).filter_map(|(_, dir)| Origin::read(&dir));
        let mut folders = BTreeSet::from_iter(in_ram.map(|origin| origin.destination));
        folders.retain(|it| it.is_absolute() && is_named_after(it, url));
        folders.extend(folder_of(url).map(|folder| folder.join(STAGE).join(name)));
        folders.extend(&named | &recorded);

        let mut copies = vec![LocalCopy { destination: url.into(), newest: 0 }];
        // A job may have this run as a plain folder, and then has locks in place of a lease.
        let plain = folder_of(url).filter(|folder| folder.join("_locks").exists());
        copies.extend(plain.map(|folder| LocalCopy { destination: folder.into(), newest: 0 }));
        for folder in folders {
            let is_expected = named.contains(&folder) || recorded.contains(&folder);
            match self.folder_state(&folder, url, run) {
                Ok(FolderState::OfThisUrl { newest }) => {
                    copies.push(LocalCopy { destination: folder, newest });
                }
                Ok(FolderState::OfOtherRun) if is_expected => {
                    report.left.push(folder.to_string_lossy().into());
                }
                Err(e) if named.contains(&folder) => return Err(e),
                Err(e) if is_expected => {
                    tracing::warn!("could not read {}: {}", folder.display(), e.chain());
                    report.needs_disk = true;
                }
                _ => {}
            }
        }
        Ok(copies)
    }

    fn folder_state(&self, folder: &Path, url: &str, run: &BucketRun<'_>) -> Result<FolderState> {
        let reader = match self.open(folder, &Options::new()) {
            Err(e) if e.is_not_found() => return Ok(FolderState::Absent),
            other => other?.refreshed()?,
        };
        let (rams, disks) = reader.tiers().into_iter().partition(|it| it.kind() == TierKind::Ram);
        let tiers = FolderTiers { rams, disks, are_remote: reader.view.is_some() };
        let facts = Facts::gather(folder, &tiers, url, || Some(run.attempts.clone()))?;
        // An interrupted removal may have left only slots.
        let is_empty = facts.newest == 0 && !tiers.have_steps() && !has_run(folder);
        if is_empty || facts.has_saved_to_url() {
            return Ok(FolderState::OfThisUrl { newest: facts.newest });
        }
        Ok(FolderState::OfOtherRun)
    }

    /// Returns false if no node has the copy.
    fn remove_copy(
        &self,
        copy: &LocalCopy,
        dry_run: bool,
        force: bool,
        report: &mut RemovalReport,
    ) -> Result<bool> {
        let removed = match self.remove(&copy.destination, dry_run, force) {
            Err(e) if e.is_not_found() => return Ok(false),
            other => other?,
        };
        report.on_nodes.nodes.extend(removed.nodes);
        report.on_nodes.absent.extend(removed.absent);
        report.on_nodes.unreached.extend(removed.unreached);
        Ok(true)
    }

    /// Adds the steps that this node has of `destination`, and the foreign files in its folder.
    fn describe(&self, destination: &Path, report: &mut RemovalReport) {
        let home = config::home(&self.ram_root, destination);
        let ram_dir = config::ram_dir(&self.ram_root, destination);
        let all = entries(&home).chain(entries(&ram_dir));
        report.steps.extend(all.filter_map(|(name, _)| Some(parse_step_dir(&name)?.0)));
        report.has_results |= home.join(FILES).exists();
        let foreign = entries(&home).filter(|(name, _)| !is_ours(name) && name != GATE);
        let shown = foreign
            .map(|(_, path)| format!("{}{}", path.display(), if path.is_dir() { "/" } else { "" }));
        report.left.extend(BTreeSet::from_iter(shown));
    }
}

/// Whether `folder` has one of the two names that the local folder of `url` can have.
fn is_named_after(folder: &Path, url: &str) -> bool {
    let usual = folder.with_file_name(Path::new(url).file_name().unwrap_or_default());
    folder == usual || folder == separate_folder(&usual, url)
}

fn no_run(url: &str, run: &BucketRun<'_>) -> Error {
    let detail = match &run.objects.foreign {
        others if others.is_empty() => "it is neither in the bucket nor on this node".into(),
        others => {
            format!("that prefix has only other runs or objects, which stay: {}", names(others))
        }
    };
    Error::NotFound { what: format!("run {url} ({detail})") }
}

pub(super) fn unfinished(error: Error) -> Error {
    if matches!(error, Error::PartlyRemoved { .. }) {
        return error;
    }
    let message = format!("{}. The run is partly removed: run `tierkeep rm` again", error.chain());
    Error::PartlyRemoved { kind: error.kind(), message }
}
