//! Chooses the local folder of a run that has a bucket and a disk.
//!
//! The usual folder is `<disk>/<last part of the URL>`. If that belongs to another run
//! (`catalog::folder_owner`) or to another user, the run gets a separate one, with a hash of its URL in the
//! name. RAM, locks and agents identify a run by its folder, so they are separate too.
//!
//! # Invariants
//!
//! - All ranks choose the same folder. Either they see the same facts, in one folder or through connected
//!   agents, or they pass the views of all nodes to [`choose`].
//! - If a run must leave the usual folder because of one node, the others bring its steps along. The
//!   originals stay, because the last job may still be using them. Steps in RAM cannot come along, so a start
//!   that accepts no older step is refused if the newest one is only there.
//! - Looking never fails. What cannot be read counts as empty, and the leader checks the owner again before
//!   it resumes (`session::start::folder_check`).

use std::{
    os::unix::{fs::MetadataExt, net::UnixStream},
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    agent::client::reader::{Access, AgentTiers},
    catalog::{
        attempt::{Attempts, has_records},
        commit::TierListing,
        disk_replicas::DISK_REPLICAS,
        folder_owner::{FIRST_URL, Facts, FolderTiers, Owner, first_url, owner},
        nodes::ROSTER,
        survey::survey,
    },
    config::{Config, bucket::Bucket, ram_dir},
    error::Result,
    format::paths::{ATTEMPTS, BAD, parse_step_dir},
    tier::{Tier, disk::DiskTier, memory::MemoryTier, object},
    util::{
        clock::{Clock, Deadline, SystemClock},
        files::{link_tree, make_dirs},
        thread,
    },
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
    /// The run's newest step in the usual folder's RAM tier, and whether this node's disk has it complete.
    #[serde(default)]
    newest_in_ram: Option<(u64, bool)>,
}

/// The folder for all ranks.
#[derive(Debug)]
pub struct Choice {
    pub folder: PathBuf,
    /// If false, another job may still take the folder before [`claim`].
    pub is_final: bool,
    /// For the start that leaves the usual folder.
    pub warning: Option<String>,
    /// The error for a start that accepts no older step, if the choice leaves the newest one behind.
    pub refusal: Option<String>,
    /// Some nodes have the run in the usual folder, which it now leaves.
    moves: bool,
}

impl Choice {
    fn quiet(folder: PathBuf, is_final: bool) -> Self {
        Self { folder, is_final, warning: None, refusal: None, moves: false }
    }

    /// Brings this node's steps to the chosen folder, if the run moves. `config` has the usual folder.
    pub fn bring_steps(&self, config: &Config) {
        let is_needed = self.moves && look(&Config { agent: None, ..config.clone() }).in_usual > 0;
        if is_needed && let Err(e) = link_run(&config.destination, &self.folder) {
            tracing::warn!(
                "this start may skip steps that are only in {}: {}",
                config.destination.display(),
                e.chain()
            );
        }
    }

    /// Sets the destination, and logs the warning on the leader.
    pub fn apply(self, config: &mut Config) {
        self.bring_steps(config);
        config.destination = self.folder;
        if let Some(warning) = self.warning.filter(|_| config.leads()) {
            tracing::warn!("{warning}");
        }
    }
}

/// The records come last, because they make later starts choose `to`.
fn link_run(from: &Path, to: &Path) -> Result<()> {
    let mut names = Vec::from_iter(DiskTier::reader(from).list("")?.into_iter().map(|it| it.name));
    let beside_steps = [
        ATTEMPTS,
        BAD,
        DISK_REPLICAS,
        ROSTER,
        "_aside",
        "_job_agents",
        "_notes",
        "_pins",
        "_timeline",
    ];
    names.retain(|name| parse_step_dir(name).is_some() || beside_steps.contains(&name.as_str()));
    names.sort_by_key(|name| name == ATTEMPTS);
    make_dirs(to, true)?;
    for name in names {
        link_tree(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

/// Decides from the views of all ranks. `config` has the usual folder.
#[must_use]
pub fn choose(config: &Config, views: &[View]) -> Choice {
    let usual = &config.destination;
    let Some(bucket) = config.bucket_beside_usual_folder() else {
        return Choice::quiet(usual.clone(), true);
    };
    let of_cluster = views.iter().find(|view| view.is_of_cluster);
    let views = of_cluster.map_or(views, std::slice::from_ref);
    let in_usual = views.iter().map(|view| view.in_usual).max();
    let in_separate = views.iter().map(|view| view.in_separate).max();
    let folder = bucket.separate_folder(usual);
    if in_separate > in_usual {
        return Choice::quiet(folder, true);
    }
    let Some(objection) = views.iter().find_map(|view| view.objection.as_ref()) else {
        return Choice::quiet(usual.clone(), of_cluster.is_some());
    };
    let url = &bucket.url;
    let mut warning = format!("{url} uses the folder {}, because {objection}", folder.display());
    let moves = in_usual > Some(0);
    if moves {
        warning +=
            ". The other nodes bring the steps on their disks along, but not those only in RAM";
    }
    let refusal = match views.iter().filter_map(|view| view.newest_in_ram).max() {
        Some((step, false)) => Some(format!(
            "{url} cannot resume from step {step}, and this job accepts no older step. That step is only \
             in RAM, and the run would have to leave it behind for another folder, because on one of the \
             job's nodes {objection}. Start the job without that node, or set TIERKEEP_ACCEPT_OLDER=1"
        )),
        _ => None,
    };
    Choice { folder, is_final: true, warning: Some(warning), refusal, moves }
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
    let mut objection = owner.objection(usual, &bucket.url);
    if let Some(text) = &mut objection
        && let Some(step) = readable(&in_usual).newest_step()
    {
        *text = format!("{text} (that folder has steps up to {step})");
    }
    if in_usual.are_of_other_user && facts.newest == 0 {
        objection.get_or_insert_with(|| format!("{} belongs to another user", usual.display()));
    }
    let may_move = owner == Owner::Ours && config.world > 1 && !in_usual.are_of_cluster;
    View {
        objection,
        in_usual: if owner == Owner::Ours { facts.newest } else { 0 },
        in_separate: separate.newest().map_or(0, |record| record.attempt.number),
        is_of_cluster: in_usual.are_of_cluster,
        newest_in_ram: if may_move { newest_in_ram(&in_usual) } else { None },
    }
}

/// See [`View::newest_in_ram`].
fn newest_in_ram(tiers: &AgentTiers) -> Option<(u64, bool)> {
    let in_ram = survey(&[&*tiers.ram]).ok()?;
    let newest = in_ram.iter().rfind(|found| !found.listings[0].manifests.is_empty())?;
    let is_on_disk = TierListing::of(&*tiers.disk, &newest.key).is_ok_and(|disk| disk.sealed);
    Some((newest.key.step.0, is_on_disk))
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
        are_of_other_user: config.token_file.is_none() && is_of_other_user(folder),
    })
}

/// Whether another user owns `folder`, and this one may not write to it.
fn is_of_other_user(folder: &Path) -> bool {
    use rustix::{fs, io::Errno, process::geteuid};
    std::fs::metadata(folder).is_ok_and(|meta| meta.is_dir() && meta.uid() != geteuid().as_raw())
        && fs::access(folder, fs::Access::WRITE_OK | fs::Access::EXEC_OK) == Err(Errno::ACCESS)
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
    thread::spawn("tierkeep-ask", read).ok()?;
    answer.recv_timeout(BUCKET_WAIT).ok()?.ok()
}
