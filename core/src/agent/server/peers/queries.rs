//! Answers the queries of readers about this node.
//!
//! # Invariants
//!
//! - A reader gets a run's folder only if it could resume the run: as its owner, or with the right to write.
//! - A run's files are accessed as its user, on a separate thread.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use tierkeep_proto::peer::{self as wire, reply::Answer};

use super::PeerService;
use crate::{
    agent::{
        protocol::query::{Details, Query, RunOnNode, Scope, encode, folder_id},
        server::{process::UserIds, users::on_own_thread},
    },
    catalog::{
        attempt::Attempts,
        nodes::ROSTER,
        notes::NOTES,
        retention::{Collected, PINS},
        survey::survey,
        timeline,
    },
    cluster::{
        RunLocation,
        extension::{Sign, text_answer},
    },
    error::{Error, ErrorKind, Result},
    format::paths::ATTEMPTS,
    restore::{reader::Reader, removal, view::Change},
    tier::{TierKind, disk::DiskTier, quota::bytes_below},
    util::lock::{Holder, holder, is_held},
};

/// A node with more shards of one checkpoint shares its folder, so the reader has their manifests.
const SIZES_MAX: usize = 256;

/// How many directories deep the runs of tenants are searched.
const DEPTH_MAX: usize = 10;

impl PeerService {
    /// The calling thread acts as the agent.
    pub(super) fn answer_query(&self, location: &RunLocation, query: Query) -> Result<Answer> {
        let text = match query {
            Query::Runs { scope, named } => encode(&self.runs_in(&scope, named.as_deref()))?,
            Query::Change(change) => {
                encode(&self.as_owner(location, || self.change(location, change))?)?
            }
            Query::Hold { id, is_on } => self.as_owner(location, || {
                self.hold_starts(location, id, is_on);
                encode(&removal::held_locks(&self.home(location).join("_locks")))
            })?,
            Query::Remove { removal, is_late } => {
                encode(&self.remove(location, &removal, is_late)?)?
            }
        };
        Ok(text_answer(Some(text)))
    }

    pub(super) fn as_owner<T: Send>(
        &self,
        location: &RunLocation,
        work: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        on_own_thread(|| {
            self.act_as(location).and_then(|()| self.check_owner(location)).and_then(|()| work())
        })
    }

    pub(super) fn check_owner(&self, location: &RunLocation) -> Result<()> {
        let home = self.home(location);
        removal::check_path(&location.destination, &home, &self.ram_dir(location))?;
        let meta =
            [ATTEMPTS, ROSTER, "."].iter().find_map(|name| fs::metadata(home.join(name)).ok());
        let Some(meta) = meta.filter(|meta| ![0, meta.uid()].contains(&location.uid)) else {
            return Ok(());
        };
        let is_member = location.gid == meta.gid() || location.groups.contains(&meta.gid());
        if meta.mode() & if is_member { 0o020 } else { 0o002 } != 0 {
            return Ok(());
        }
        let message = format!(
            "{} belongs to user {}: run this as that user or as root",
            home.display(),
            meta.uid()
        );
        Err(Error::Shared { kind: ErrorKind::Fenced, message })
    }

    /// Whether a process on this node has a rank of the run, with or without this agent.
    pub(super) fn is_in_use(&self, location: &RunLocation) -> bool {
        let ranks = self.ranks_of(location);
        ranks.iter().for_each(|hosted| hosted.check_trainer(&self.clock));
        let is_locked = || {
            let live = crate::util::lock::live_lock(&self.ram_dir(location), crate::ids::Rank(0));
            let mut locks = live.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
            locks.any(|lock| is_held(&lock.path()).unwrap_or(false))
        };
        self.may_have_trainer(location) || (ranks.is_empty() && is_locked())
    }

    /// Adds to an inventory what only a reader needs.
    pub(super) fn add_details(
        &self,
        location: &RunLocation,
        tiers: &mut [wire::TierInventory],
    ) -> Result<()> {
        let records =
            Attempts::load(&[&DiskTier::reader(&self.home(location))]).unwrap_or_default();
        let mut details = Details {
            run_id: records.newest().map(|record| record.run_id),
            folder: folder_id(&self.home(location)),
            is_in_use: self.is_in_use(location),
            start_locks: start_locks(&self.home(location)),
            is_copying: self.ranks_of(location).iter().any(|it| it.is_busy() && !it.is_rescued()),
            sizes: BTreeMap::new(),
        };
        for report in &mut *tiers {
            let kind = crate::cluster::convert::tier_kind(report.tier)?;
            let Some(tier) = self.tier_of(location, kind) else { continue };
            for dir in [PINS, NOTES].into_iter().filter(|_| kind == TierKind::Disk) {
                report
                    .files
                    .extend(tier.list(dir)?.iter().map(|entry| format!("{dir}/{}", entry.name)));
            }
            report.files.extend(timeline::files(&*tier).unwrap_or_default());
            for found in survey(&[&*tier])? {
                let payloads = &found.listings[0].payloads;
                for (rank, files) in payloads.iter().filter(|_| payloads.len() <= SIZES_MAX) {
                    if let [file] = &files[..]
                        && let Ok(payload) = tier.open(&found.key.file(file))
                    {
                        details
                            .sizes
                            .entry(found.key.clone())
                            .or_default()
                            .insert(rank.0, payload.len());
                    }
                }
            }
        }
        if let Some(first) = tiers.first_mut() {
            first.files.push(Sign::Details.with(encode(&details)?));
        }
        Ok(())
    }

    fn change(&self, location: &RunLocation, change: Change) -> Result<()> {
        let reader = Reader::of(vec![Arc::new(DiskTier::reader(&self.home(location)))]);
        match change {
            _ if folder_id(&self.home(location)).is_none() => Ok(()),
            Change::Pin { key, is_pinned } => {
                reader.set_pin(&key, is_pinned)?;
                for (_, persister) in
                    self.ranks_of(location).iter().filter_map(|at| at.session.running())
                {
                    persister.was_pinned(key.step.0, is_pinned)?;
                }
                Ok(())
            }
            Change::ClearMarks(key) => reader.clear_marks(&key).map(drop),
            Change::Collect(deletions) => match deletions.apply(&self.home(location))? {
                Collected::All => Ok(()),
                Collected::Superseded => Err(Error::Fenced {
                    why: "the job was restarted meanwhile: run the command again".into(),
                }),
            },
        }
    }

    /// The runs in the tenants' directory, also those that no job has started on this node.
    pub(in crate::agent::server) fn runs_of_tenants(&self) -> Vec<RunLocation> {
        let mut folders = Vec::new();
        if let Some(tenancy) = &self.settings.tenancy {
            find_runs(&tenancy.disk_dir, DEPTH_MAX, &mut folders);
        }
        folders.retain(|folder| {
            self.tenant_of(folder).is_some_and(|(name, _)| !name.starts_with('.'))
        });
        folders.iter().filter_map(|folder| self.run_in(folder)).collect()
    }

    fn run_in(&self, folder: &Path) -> Option<RunLocation> {
        let part = |name| fs::symlink_metadata(folder.join(name)).ok();
        let meta = part(ATTEMPTS).or_else(|| part(ROSTER))?;
        let uid = if self.users.are_many() { meta.uid() } else { UserIds::own().uid };
        RunLocation::new(folder.into(), uid, meta.gid(), Vec::new()).ok()
    }

    fn runs_in(&self, scope: &Scope, named: Option<&Path>) -> Vec<RunOnNode> {
        // A folder with only a pointer counts too, or a name would mean another tenant's run while the nodes
        // of the intended one are away.
        let folders = named.map(|name| match &self.settings.tenancy {
            Some(tenancy) => in_each_tenant(&tenancy.disk_dir, name),
            None => Vec::from_iter(name.join(ATTEMPTS).exists().then(|| name.into())),
        });
        let on_disk = folders.iter().flatten().filter_map(|folder| self.run_in(folder));
        // The later ones know the user's groups, and replace the earlier ones.
        let all = on_disk.chain(self.ram.locations()).chain(self.known_locations());
        let all: BTreeMap<_, _> =
            all.map(|location| ((location.destination.clone(), location.uid), location)).collect();
        let describe = |location: RunLocation| {
            let tenant = self.tenant_of(&location.destination);
            let is_named = |name| {
                location.destination == name || tenant.as_ref().is_some_and(|it| it.1 == name)
            };
            let is_visible = match scope {
                Scope::All => true,
                Scope::User(uid) => location.uid == *uid,
                Scope::Below(dir) => location.destination.starts_with(dir),
            };
            let is_wanted = is_visible && named.is_none_or(is_named);
            is_wanted
                .then(|| self.as_owner(&location, || Ok(self.describe(&location, tenant))).ok())?
        };
        let has_pointer = |run: &RunOnNode| {
            named.is_some() && run.tenant.is_some() && run.destination.join(ROSTER).exists()
        };
        let runs = all.into_values().filter_map(describe);
        runs.filter(|run| run.ram_bytes + run.disk_bytes > 0 || has_pointer(run)).collect()
    }

    fn describe(&self, location: &RunLocation, tenant: Option<(String, PathBuf)>) -> RunOnNode {
        let folder = folder_id(&location.destination);
        RunOnNode {
            destination: location.destination.clone(),
            user: (location.uid, location.gid, location.groups.clone()),
            tenant,
            folder,
            ram_bytes: bytes_below(&self.ram_dir(location)).unwrap_or(0),
            disk_bytes: folder.and_then(|_| bytes_below(&location.destination).ok()).unwrap_or(0),
            is_in_use: self.is_in_use(location),
        }
    }

    fn tenant_of(&self, destination: &Path) -> Option<(String, PathBuf)> {
        let mut parts =
            destination.strip_prefix(&self.settings.tenancy.as_ref()?.disk_dir).ok()?.iter();
        let tenant = format!("{}/{}", parts.next()?.display(), parts.next()?.display());
        Some((tenant, Path::new("/").join(parts.as_path())))
    }
}

fn start_locks(folder: &Path) -> BTreeMap<String, Holder> {
    let starts =
        removal::entries(&folder.join("_locks")).filter(|(name, _)| name.starts_with("start-"));
    starts.filter_map(|(name, path)| Some((name, holder(&path).ok()??))).collect()
}

/// Where the run `name` would be for each namespace and service account.
fn in_each_tenant(disk_dir: &Path, name: &Path) -> Vec<PathBuf> {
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
