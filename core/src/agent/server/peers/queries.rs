//! Answers the queries of readers about this node.
//!
//! # Invariants
//!
//! - A run's files are accessed as its user, on a separate thread.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use tierkeep_proto::peer::{self as wire, reply::Answer};

use crate::{
    agent::{
        protocol::query::{Details, Query, RunOnNode, Scope, folder_id},
        server::{
            health::nodes::known_locations,
            local_run::LocalRun,
            replicas::Replicas,
            run_folders::{in_each_tenant, run_in, tenant_of},
        },
    },
    catalog::{
        attempt::Attempts,
        nodes::ROSTER,
        notes::NOTES,
        retention::{Collected, PINS},
        survey::survey,
        timeline,
    },
    cluster::{RunLocation, json},
    error::{Error, Result},
    format::paths::ATTEMPTS,
    restore::{damage, reader::Reader, removal, view::Change},
    tier::{TierKind, disk::DiskTier, quota::bytes_below},
    util::lock::{Holder, holder},
};

/// A node with more shards of one checkpoint shares its folder, so the reader has their manifests.
const SIZES_MAX: usize = 256;

/// The calling thread acts as the agent.
pub(super) fn answer(replicas: &Replicas, run: LocalRun<'_>, query: Query) -> Result<Answer> {
    match query {
        Query::Runs { scope, named } => json::answer(&runs_in(replicas, &scope, named.as_deref())),
        Query::Change(change) => json::answer(&run.as_owner(|| apply(run, change))?),
        Query::Hold { id, is_on } => run.as_owner(|| {
            run.node.removals.hold_starts(run, id, is_on);
            json::answer(&removal::held_locks(&run.home().join("_locks")))
        }),
        Query::Remove { removal, is_late } => {
            json::answer(&run.node.removals.remove(replicas, run, &removal, is_late)?)
        }
    }
}

/// What only a reader needs: adds its files to `tiers`, and returns the [`Details`] as JSON.
pub(super) fn details(run: LocalRun<'_>, tiers: &mut [wire::TierInventory]) -> Result<String> {
    let records = Attempts::load(&[&DiskTier::reader(&run.home())]).unwrap_or_default();
    let mut details = Details {
        run_id: records.newest().map(|record| record.run_id),
        folder: folder_id(&run.home()),
        is_in_use: run.is_in_use(),
        start_locks: start_locks(&run.home()),
        is_copying: run.ranks().iter().any(|it| it.is_busy() && !it.is_rescued()),
        sizes: BTreeMap::new(),
    };
    for report in &mut *tiers {
        let kind = crate::cluster::convert::tier_kind(report.tier)?;
        let Some(tier) = run.tier(kind) else { continue };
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
    json::encode(&details)
}

fn apply(run: LocalRun<'_>, change: Change) -> Result<()> {
    let reader = Reader::of(vec![Arc::new(DiskTier::reader(&run.home()))]);
    match change {
        _ if folder_id(&run.home()).is_none() => Ok(()),
        Change::Pin { key, is_pinned } => {
            reader.set_pin(&key, is_pinned)?;
            let mut ranks = run.ranks();
            // Each user has a folder of their own for a run that is only in a bucket.
            ranks.retain(|at| at.session.storage.config.home() == run.home());
            for (_, persister) in ranks.iter().filter_map(|at| at.session.running()) {
                persister.was_pinned(key.step.0, is_pinned)?;
            }
            Ok(())
        }
        Change::ClearMarks(key) => reader.clear_marks(&key).map(drop),
        Change::Damage { key, files } => damage::replace(reader.home(), &key, files),
        Change::Collect(deletions) => match deletions.apply(&run.home())? {
            Collected::All => Ok(()),
            Collected::Superseded => Err(Error::Fenced {
                why: "the job was restarted meanwhile: run the command again".into(),
            }),
        },
    }
}

fn describe(run: LocalRun<'_>, tenant: Option<(String, PathBuf)>) -> RunOnNode {
    let folder = folder_id(&run.location.destination);
    RunOnNode {
        destination: run.location.destination.clone(),
        user: (run.location.uid, run.location.gid, run.location.groups.clone()),
        tenant,
        folder,
        ram_bytes: bytes_below(&run.ram_dir()).unwrap_or(0),
        disk_bytes: folder.and_then(|_| bytes_below(&run.location.destination).ok()).unwrap_or(0),
        is_in_use: run.is_in_use(),
    }
}

fn runs_in(replicas: &Replicas, scope: &Scope, named: Option<&Path>) -> Vec<RunOnNode> {
    let node = &*replicas.node;
    // A folder with only a pointer counts too, or a name would mean another tenant's run while the nodes
    // of the intended one are away.
    let folders = named.map(|name| match &node.settings.tenancy {
        Some(tenancy) => in_each_tenant(&tenancy.disk_dir, name),
        None => Vec::from_iter(name.join(ATTEMPTS).exists().then(|| name.into())),
    });
    let on_disk = folders.iter().flatten().filter_map(|folder| run_in(node, folder));
    // The later ones know the user's groups, and replace the earlier ones.
    let all = on_disk.chain(node.ram.locations()).chain(known_locations(replicas));
    let all: BTreeMap<_, _> =
        all.map(|location| ((location.destination.clone(), location.uid), location)).collect();
    let if_wanted = |location: RunLocation| {
        let tenant = tenant_of(node, &location.destination);
        let is_named =
            |name| location.destination == name || tenant.as_ref().is_some_and(|it| it.1 == name);
        let is_visible = match scope {
            Scope::All => true,
            Scope::User(uid) => location.uid == *uid,
            Scope::Below(dir) => location.destination.starts_with(dir),
        };
        let is_wanted = is_visible && named.is_none_or(is_named);
        let run = node.run(&location);
        is_wanted.then(|| run.as_owner(|| Ok(describe(run, tenant))).ok())?
    };
    let has_pointer = |run: &RunOnNode| {
        named.is_some() && run.tenant.is_some() && run.destination.join(ROSTER).exists()
    };
    let runs = all.into_values().filter_map(if_wanted);
    runs.filter(|run| run.ram_bytes + run.disk_bytes > 0 || has_pointer(run)).collect()
}

fn start_locks(folder: &Path) -> BTreeMap<String, Holder> {
    let starts =
        removal::entries(&folder.join("_locks")).filter(|(name, _)| name.starts_with("start-"));
    starts.filter_map(|(name, path)| Some((name, holder(&path).ok()??))).collect()
}
