//! Deletes checkpoints on demand, for `tierkeep gc`.
//!
//! This module checks whether the job is still running, and frees files that only a running job would reuse.
//! `catalog::holds` decides which checkpoints stay.

use std::{path::Path, time::Duration};

use crate::{
    catalog::{
        disk_replicas::{DISK_REPLICAS, mark_collected},
        holds::{Facts, Hold, Metas, awaiting_upload, holds},
        nodes::ROSTER,
        resume_point::{ResumeRequest, decide, lineage_of},
        retention::{self, Collected, Grace, Victim},
        survey::{CheckpointListing, bad_marks, look_for_seals, survey},
    },
    config::{
        best::KeepBest,
        retention::{Policy, Rules},
    },
    error::{Error, ErrorKind, Result},
    format::paths::{CheckpointKey, parse_step_dir},
    ids::{AttemptRef, Rank, Step},
    restore::{
        reader::Reader,
        view::{Change, Deletions},
    },
    tier::{Tier, TierKind, disk::DiskTier},
    util::{
        clock::{Clock, SystemClock},
        failed_saves::is_full,
        files::sweep_dead,
        lock::Ownership,
    },
};

/// The checkpoints that a collection would delete.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Checkpoints to delete, oldest first, each with the bytes of its payloads.
    pub victims: Vec<(Victim, u64)>,
    /// True if a live process leads the newest attempt. The lineage's unsealed checkpoints then stay.
    pub live: bool,
    newest: Option<AttemptRef>,
    /// The newest sealed step of the newest attempt.
    sealed_own: Option<Step>,
    ranks: Vec<u32>,
    /// The victims whose disk replicas go too. One that is incomplete here may be sealed on other nodes.
    everywhere: Vec<CheckpointKey>,
    retired: Vec<u64>,
    awaiting_upload: Vec<CheckpointKey>,
}

impl Plan {
    /// The sizes of the files that a job has kept for reuse and left behind. They are deleted too.
    #[must_use]
    pub fn retired(&self) -> &[u64] {
        &self.retired
    }

    /// Takes the steps that wait for their upload out of the plan, and returns their number.
    pub fn spare_uploads(&mut self) -> usize {
        let before = self.victims.len();
        self.victims.retain(|(victim, _)| !self.awaiting_upload.contains(&victim.key));
        self.everywhere.retain(|key| !self.awaiting_upload.contains(key));
        before - self.victims.len()
    }

    fn number(&self) -> u32 {
        self.newest.map_or(0, |attempt| attempt.number)
    }

    /// Whether a running job may still be uploading this file to the bucket.
    fn is_left(&self, name: &str) -> bool {
        name.split('/').next().and_then(parse_step_dir) > self.sealed_own
    }
}

/// True if at least half of the run's nodes did not answer. They may have pins that a plan does not know.
#[must_use]
pub fn may_miss_pins(reader: &Reader) -> bool {
    let is_local = reader.home().kind() == TierKind::Disk && !reader.home().is_shared();
    is_local && reader.view.as_ref().is_some_and(|view| view.absent.len() >= view.folders.max(1))
}

/// Plans a collection of the disk tier, or of a bucket. The run's own rules apply in place of those that
/// `policy` leaves out, and 0 turns one off.
///
/// # Errors
/// There is no such tier, or it did not answer.
pub fn plan(reader: &Reader, policy: &Policy) -> Result<Plan> {
    plan_beside(reader, policy, None)
}

/// Same as [`plan`], but with `best` in place of the run's `keep_best`.
///
/// # Errors
/// As [`plan`].
pub fn plan_beside(reader: &Reader, policy: &Policy, best: Option<&KeepBest>) -> Result<Plan> {
    let disk = reader.records();
    let spread = reader.spread();
    if !matches!(disk.kind(), TierKind::Disk | TierKind::Object) {
        return Err(Error::invalid(format!(
            "{} is a ram tier, which the job itself empties: run gc on the run's destination, or \
             delete this directory when no process uses it",
            disk.address()
        )));
    }
    let mut found = survey(&[disk])?;
    look_for_seals(disk, &mut found)?;
    let attempts = reader.attempts()?;
    let lineage = lineage_of(&[disk], &found, &attempts)?;
    let newest = attempts.newest();
    let live = reader.is_running(&attempts)?;
    let is_own = |f: &&CheckpointListing| newest.is_some_and(|r| f.key.attempt.is(&r.attempt));
    let sealed_own = found.iter().filter(is_own).filter(|f| f.sealed()).map(|f| f.key.step).max();
    // In a bucket or a shared folder, no lock shows for certain whether the job runs. So treat unsealed
    // checkpoints that are newer than everything the newest attempt sealed as being written.
    let may_grow = |f: &&CheckpointListing| {
        live || ((disk.kind() == TierKind::Object || disk.is_shared())
            && Some(f.key.step) > sealed_own)
    };
    // A job also writes the kept steps of its earlier attempts.
    let unsealed = found.iter().filter(|f| !f.sealed() && (is_own(f) || lineage.contains(&f.key)));
    let of_run = attempts.retention().rules(disk.kind(), 1);
    let policy = Policy {
        keep_every: policy.keep_every.or(of_run.policy.keep_every),
        keep_hours: policy.keep_hours.or(of_run.policy.keep_hours),
        ..policy.clone()
    };
    let rules = Rules { policy, best: best.cloned().or(of_run.best).filter(|it| it.count > 0) };
    let mut facts = Facts::new(&found, &lineage, &attempts);
    facts.is_gc = true;
    facts.read_stop(&[disk])?;
    facts.read(disk, &rules, &mut Metas::new())?;
    facts.hold(Hold::Pinned, retention::pins(disk)?);
    facts.hold(Hold::Copying, unsealed.filter(may_grow).map(|f| f.key.clone()));
    if spread.is_some_and(|view| !view.absent.is_empty()) {
        // Their marks may be on the nodes that do not answer.
        facts.hold(Hold::Unknown, found.iter().filter(|f| !f.sealed()).map(|f| f.key.clone()));
    }
    if spread.is_some() || !bad_marks(disk)?.is_empty() {
        // Newer steps may be sealed, but damaged or without the shards of a lost node.
        for tiers in [vec![disk], reader.tiers()] {
            let next = decide(&tiers, disk, &attempts, &ResumeRequest::default())?;
            facts.hold(Hold::Parent, next.parent.map(|it| it.key()));
        }
    }
    facts.read_tags(disk, &rules, &mut Metas::new())?;
    let mut victims = Vec::new();
    let held = holds(&rules, &facts);
    let unheld = retention::victims(&rules, &facts, &held).into_iter();
    for victim in unheld.filter(|victim| !held.contains_key(&victim.key)) {
        let listing = found.iter().find(|f| f.key == victim.key).map(|f| &f.listings[0]);
        let sizes = spread.and_then(|view| view.sizes.get(&victim.key));
        let mut bytes: u64 = sizes.map_or(0, |all| all.values().sum());
        for file in listing.into_iter().flat_map(|l| l.payloads.values().flatten()) {
            match disk.open(&victim.key.file(file)) {
                Ok(source) => bytes = bytes.saturating_add(source.len()),
                Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
                Err(_) => {} // It is gone, or archived.
            }
        }
        victims.push((victim, bytes));
    }
    let ranks = attempts.all_savers().into_iter().collect();
    let is_sealed = |key: &CheckpointKey| found.iter().any(|f| f.key == *key && f.sealed());
    let keys = victims.iter().map(|(victim, _)| victim.key.clone());
    let everywhere = keys.filter(|key| is_sealed(key) || !lineage.contains(key)).collect();
    let newest = newest.map(|r| r.attempt);
    let mut retired = Vec::new();
    if disk.kind() == TierKind::Disk && !live {
        let files = DiskTier::reader(Path::new(&reader.home().address())).retired()?;
        retired.extend(files.into_iter().map(|(_, bytes)| bytes));
    }
    Ok(Plan {
        victims,
        live,
        newest,
        sealed_own,
        ranks,
        everywhere,
        retired,
        awaiting_upload: awaiting_upload(&facts),
    })
}

/// Deletes the checkpoints in `plan`. Returns how the collection ended, and how many unfinished uploads of
/// dead processes were aborted in a bucket.
///
/// Also deletes files that the disk tier keeps for reuse by the next save. Those of live ranks are deleted
/// only if the disk is full. `grace` is how long payloads stay in a bucket after their checkpoint is deleted
/// ([`Bucket::grace`](crate::config::bucket::Bucket::grace)).
///
/// # Errors
/// The tier did not answer. The next collection finishes the deletions that were begun.
pub fn collect(reader: &Reader, plan: &Plan, grace: Duration) -> Result<(Collected, usize)> {
    let home = reader.home();
    let victims: Vec<Victim> = plan.victims.iter().map(|(v, _)| v.clone()).collect();
    let grace = Grace { bytes: grace, unix_ms: SystemClock.unix_ms() };
    if home.kind() != TierKind::Disk {
        let collected = retention::collect(home, &victims, plan.number(), grace)?;
        return Ok((collected, home.sweep(&|name| plan.is_left(name))?));
    }
    let deletions = Deletions {
        victims: victims.into_iter().map(|victim| (victim.key, victim.why)).collect(),
        everywhere: plan.everywhere.clone(),
        newest: plan.number(),
        live: plan.live,
        ranks: plan.ranks.clone(),
    };
    let collected = match reader.spread() {
        Some(view) => view.nodes.change(Change::Collect(deletions)).map(|()| Collected::All),
        None => deletions.apply(Path::new(&home.address())),
    };
    Ok((collected?, 0))
}

impl Deletions {
    /// Deletes in the run's folder `root`.
    pub(crate) fn apply(self, root: &Path) -> Result<Collected> {
        let disk = DiskTier::reader(root);
        let here = self.victims.into_iter().filter(|(key, _)| root.join(key.dir()).exists());
        let victims: Vec<Victim> =
            here.map(|(key, why)| Victim { key, why, is_begun: false }).collect();
        let has_room = disk.has_room()?;
        if !has_room {
            disk.drop_retired()?;
        }
        let collected = retention::collect(&disk, &victims, self.newest, Grace::default())?;
        // An agent still holds the locks of a dead job's ranks.
        if !has_room || !self.live {
            disk.drop_retired()?;
        }
        if collected == Collected::All {
            match mark_collected(&disk, &self.everywhere) {
                Err(e) if is_full(&e) => {} // Then no replica fits here either.
                other => other?,
            }
        }
        if disk.is_shared() {
            // The locks of other hosts may not show here.
            disk.drop_retired()?;
            return sweep_dead(disk.root(), Duration::from_secs(600)).map(|()| collected);
        }
        let has_peers = [ROSTER, DISK_REPLICAS].iter().any(|dir| root.join(dir).exists());
        for rank in &self.ranks {
            let path = root.join(format!("_locks/rank-{rank:06}"));
            if !path.exists() && has_peers {
                continue; // A lock file would say that the rank has run on this node.
            }
            match Ownership::if_free(&path) {
                Ok(Some(_lock)) => disk.sweep(Rank(*rank), false)?,
                Ok(None) => {}              // A live process will reuse them.
                Err(e) if is_full(&e) => {} // The disk is still full, so no lock file fits.
                Err(e) => return Err(e),
            }
        }
        Ok(collected)
    }
}
