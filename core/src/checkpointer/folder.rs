//! Chooses the local folder of a run that has a bucket and a disk.
//!
//! The usual folder is `<disk>/<last part of the URL>`. If that belongs to another run
//! (`catalog::folder_owner`), the run gets a separate one, with a hash of its URL in the name. RAM, locks
//! and agents identify a run by its folder, so they are separate too.
//!
//! # Invariants
//!
//! - All ranks choose the same folder. Either they see the same facts, in one folder or through connected
//!   agents, or they pass the views of all nodes to [`choose`].
//! - Looking never fails. What cannot be read counts as empty, and the leader checks the owner again before
//!   it resumes (`session::start::folder_check`).

use std::{
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    agent::client::reader::{Access, AgentTiers},
    catalog::{
        attempt::{Attempts, has_records},
        folder_owner::{FIRST_URL, Facts, FolderTiers, Owner, first_url, owner},
    },
    config::{Config, bucket::Bucket, ram_dir},
    tier::{Tier, disk::DiskTier, memory::MemoryTier, object},
    util::clock::{Clock, Deadline, SystemClock},
};

/// The bucket's own retries take minutes, and only the node's agent may have its credentials.
const BUCKET_WAIT: Duration = Duration::from_secs(10);

/// In a larger job, a question from every rank to every agent would delay the start.
const ASKING_RANKS_MAX: u32 = 512;

/// What one rank sees of the two folders.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct View {
    /// Why the run must not use the usual folder.
    objection: Option<String>,
    /// The number of the run's newest attempt in each folder, or 0.
    in_usual: u32,
    in_separate: u32,
    /// Connected agents have answered for all nodes.
    is_of_cluster: bool,
}

/// The folder for all ranks.
#[derive(Debug)]
#[non_exhaustive]
pub struct Choice {
    pub folder: PathBuf,
    /// If false, another job may still take the folder before [`claim`].
    pub is_final: bool,
    /// For the start that leaves the usual folder.
    pub warning: Option<String>,
}

impl Choice {
    /// Sets the destination, and logs the warning on the leader.
    pub fn apply(self, config: &mut Config) {
        config.destination = self.folder;
        if let Some(warning) = self.warning.filter(|_| config.leads()) {
            tracing::warn!("{warning}");
        }
    }
}

/// Decides from the views of all ranks. `config` has the usual folder.
#[must_use]
pub fn choose(config: &Config, views: &[View]) -> Choice {
    let usual = &config.destination;
    let Some(bucket) = config.bucket_beside_usual_folder() else {
        return Choice { folder: usual.clone(), is_final: true, warning: None };
    };
    let of_cluster = views.iter().find(|view| view.is_of_cluster);
    let views = of_cluster.map_or(views, std::slice::from_ref);
    let in_usual = views.iter().map(|view| view.in_usual).max();
    let in_separate = views.iter().map(|view| view.in_separate).max();
    let folder = bucket.separate_folder(usual);
    if in_separate > in_usual {
        return Choice { folder, is_final: true, warning: None };
    }
    let Some(objection) = views.iter().find_map(|view| view.objection.as_ref()) else {
        return Choice { folder: usual.clone(), is_final: of_cluster.is_some(), warning: None };
    };
    let url = &bucket.url;
    let mut warning = format!("{url} uses the folder {}, because {objection}", folder.display());
    if in_usual > Some(0) {
        warning +=
            ". Other nodes have this run under that name: steps that are only there are skipped";
    }
    Choice { folder, is_final: true, warning: Some(warning) }
}

/// Reads both folders, through `config.agent` if there is one. Changes nothing.
#[must_use]
pub fn look(config: &Config) -> View {
    let Some(bucket) = config.bucket_beside_usual_folder() else { return View::default() };
    let usual = &config.destination;
    let [in_usual, in_separate] = tiers_of(config, [usual, &bucket.separate_folder(usual)]);
    let separate = Attempts::load(&readable(&in_separate).all()).unwrap_or_default();
    let has_left = separate.newest().is_some();
    let ask_bucket = || if has_left { None } else { read_bucket(config, bucket) };
    let facts = Facts::gather(usual, &readable(&in_usual), &bucket.url, ask_bucket);
    let facts = facts.unwrap_or_default();
    let owner = owner(&facts);
    View {
        objection: owner.objection(usual, &bucket.url),
        in_usual: if owner == Owner::Ours { facts.newest } else { 0 },
        in_separate: separate.newest().map_or(0, |record| record.attempt.number),
        is_of_cluster: in_usual.are_of_cluster,
    }
}

/// The same for a rank that is about to start. Reserves the usual folder if it is free.
#[must_use]
pub fn claim(config: &Config) -> View {
    let Some(bucket) = config.bucket_beside_usual_folder() else { return View::default() };
    if let Some(socket) = config.agent.as_ref().filter(|_| config.token_file.is_some()) {
        // Only the agent sees the folders of a tenant.
        let deadline = Deadline::after(&SystemClock, config.attempt_wait / 2);
        while UnixStream::connect(socket).is_err() && deadline.left(&SystemClock).is_some() {
            SystemClock.pause(Duration::from_millis(100));
        }
        return look(config);
    }
    let view = look(config);
    let is_free = view.objection.is_none() && view.in_usual == 0 && view.in_separate == 0;
    if !is_free || view.is_of_cluster {
        return view;
    }
    // Opening the rank reports a folder that cannot be written.
    let _ = DiskTier::open(&config.destination)
        .and_then(|disk| disk.create_unsynced(FIRST_URL, bucket.url.as_bytes()));
    let is_lost = first_url(&config.destination).is_some_and(|first| first != bucket.url);
    if is_lost { look(config) } else { view }
}

/// Ends the reservation after a start has failed, so that a corrected URL gets the usual folder.
pub(super) fn release(config: &Config) {
    if let Some(bucket) = config.bucket_beside_usual_folder()
        && config.leads()
        && first_url(&config.destination).as_ref() == Some(&bucket.url)
    {
        let _ = DiskTier::reader(&config.destination).delete(FIRST_URL);
    }
}

fn tiers_of(config: &Config, folders: [&Path; 2]) -> [AgentTiers; 2] {
    let may_ask = config.rank == 0 || config.world <= ASKING_RANKS_MAX;
    if let Some(socket) = config.agent.as_ref().filter(|_| may_ask)
        && let Some(tiers) = Access::of(config, Some(socket.into())).tiers_of(folders)
    {
        return tiers;
    }
    folders.map(|folder| AgentTiers {
        ram: Arc::new(MemoryTier::reader(&ram_dir(&config.ram_root, folder))),
        disk: Arc::new(DiskTier::reader(folder)),
        are_of_cluster: false,
        are_of_tenant: false,
    })
}

/// A broken disk must not hide the records in RAM.
fn readable(tiers: &AgentTiers) -> FolderTiers<'_> {
    let disk = has_records(&*tiers.disk).is_ok().then_some(&*tiers.disk);
    FolderTiers {
        rams: vec![&*tiers.ram],
        disks: Vec::from_iter(disk),
        are_remote: tiers.are_of_cluster || tiers.are_of_tenant,
    }
}

fn read_bucket(config: &Config, bucket: &Bucket) -> Option<Attempts> {
    if config.token_file.is_some() {
        return None; // The agent has the credentials.
    }
    let tier = object::open(&bucket.url, &bucket.options).ok()?;
    let (done, answer) = mpsc::channel();
    let read = move || done.send(Attempts::load(&[&*tier])).is_ok();
    std::thread::Builder::new().spawn(read).ok()?;
    answer.recv_timeout(BUCKET_WAIT).ok()?.ok()
}
