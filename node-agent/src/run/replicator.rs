//! `--replicator`: the work that Orbax's `ReplicatorCheckpointManager` leaves to a service. That is to choose
//! the steps for the run's last tier, and to delete old steps from the folder.
//!
//! # Invariants
//!
//! - Node 0's interval and clock decide for all nodes. Until the job names an interval, every step is due.
//! - If a step that is due or requested is skipped, the next saved one takes its place.
//! - A step is deleted only after all nodes have saved a newer one, and it loses its name first.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    group::Group,
    handshake::{self, Interval},
    launcher::Position,
    layout::{Folder, ORBAX},
    listing::OWN,
    messages::{Result, info, warn},
    rank::{Backup, Rank},
    unpack::{rename, staged},
};
use crate::exit::{Failure, USAGE};

/// `save(backup=True)` puts this file into the step.
const REQUESTED: &str = "_BACKUP_REQUESTED";

pub(super) struct Replicator {
    position: Position,
    interval: Interval,
    /// The number and the time of the last backup. A start backs up the step that it resumes from.
    last_backup: Option<(u64, Duration)>,
    /// The unsaved steps of which the job has requested a backup. The same on all nodes.
    requested: BTreeSet<u64>,
}

impl Replicator {
    pub(super) fn new(position: Position) -> Self {
        Self {
            position,
            interval: Interval::EveryStep,
            last_backup: None,
            requested: BTreeSet::new(),
        }
    }

    pub(super) fn check_folders(rank: &Rank) -> Result<()> {
        for (node, owner) in rank.owners.iter().enumerate() {
            if node != *owner {
                let why = format!("nodes {owner} and {node} share --folder");
                let hint = "with --replicator each needs a local folder, such as one in /dev/shm";
                return Err(Failure::own(USAGE, why, hint));
            }
        }
        Ok(())
    }

    /// Call this before each start of the command.
    pub(super) fn begin(&mut self, folder: &Path, resumed: Option<u64>) -> Result<()> {
        self.interval = Interval::EveryStep;
        self.last_backup = resumed.map(|step| (step, SystemClock.monotonic()));
        self.requested.clear();
        handshake::begin(folder, &self.position)
    }

    /// Reads what the job asks for after the step `saved`. All nodes call this together, after a scan.
    pub(super) fn poll(&mut self, folder: &Folder, rank: &Rank, saved: Option<u64>) -> Result<()> {
        if let Some(request) = handshake::answer(&folder.path, &self.position)? {
            self.interval = request.interval;
            if let Some(slice) = request.slice {
                rank.set_slice(slice);
            }
        }
        let mut own = Vec::new();
        for (name, is_step) in folder.names() {
            if *is_step && folder.path.join(name).join(REQUESTED).exists() {
                own.extend(folder.number_in(name).filter(|step| Some(*step) > saved));
            }
        }
        self.requested.extend(rank.group.gather(own)?.into_iter().flatten());
        Ok(())
    }

    pub(super) fn is_requested(&self, step: Option<u64>) -> bool {
        step.is_some_and(|step| self.requested.contains(&step))
    }

    /// All nodes call this together.
    pub(super) fn choose(&self, step: u64, group: &Group) -> Result<Backup> {
        if self.requested.first().is_some_and(|first| *first <= step) {
            return Ok(Backup::Requested);
        }
        let is_due = self.last_backup.is_none_or(|(last, at)| match self.interval {
            Interval::EveryStep => true,
            Interval::Steps(every) => step / every > last / every,
            Interval::Time(time) => SystemClock.monotonic().saturating_sub(at) >= time,
        });
        Ok(if group.gather(is_due)?[0] { Backup::Due } else { Backup::NotDue })
    }

    pub(super) fn was_saved(&mut self, folder: &Folder, step: u64, backup: Backup) {
        if backup != Backup::NotDue {
            self.last_backup = Some((step, SystemClock.monotonic()));
        }
        for skipped in self.requested.range(..step) {
            info(format_args!("step {step} is backed up in place of the skipped step {skipped}"));
        }
        self.requested.retain(|requested| *requested > step);
        delete_steps_before(step, folder, &folder.path);
        // The folder is usually in RAM, where steps that were moved aside would pile up too.
        for aside in
            fs::read_dir(folder.path.join(OWN).join("aside")).into_iter().flatten().flatten()
        {
            delete_steps_before(step, folder, &aside.path());
            let _ = fs::remove_dir(aside.path()); // Only if it is empty.
        }
    }
}

fn delete_steps_before(step: u64, folder: &Folder, dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let number = folder.number_in(&entry.file_name().to_string_lossy());
        let is_old_step = number.is_some_and(|number| number < step) && path.join(ORBAX).exists();
        if is_old_step
            && let Err(e) = staged(&folder.path, |trash| rename(&path, &trash.join("old")))
            && path.exists()
        {
            warn(format_args!(
                "an old step is not deleted, so the folder may fill up: {}",
                e.why()
            ));
        }
    }
}
