//! Goes on after the run's folder was deleted under the job, and remembers the kept steps that went with it.
//! At the close, it also finds the multiples of `keep_every` that were deleted one by one.
//!
//! # Invariants
//!
//! - Only a write notices the deletion. So a script may delete its run after its last save.
//! - The records return only with a step that was saved after that. So a late write of a killed job does not
//!   bring a deleted run back.
//! - A node-local disk with replicas is left to their repair.

use std::collections::{BTreeMap, BTreeSet};

use super::DiskLane;
use crate::{
    catalog::{
        attempt::{self, Attempts},
        commit::TierListing,
        holds::{Hold, Holds},
    },
    cluster::decisions::Lane,
    error::Result,
    format::paths::{ATTEMPTS, CheckpointKey, parse_step_dir},
    persist::kept::Reason,
    restore::deleted::has_lost_folder,
    tier::Tier,
    util::notify::locked,
};

#[derive(Debug, Default)]
pub(super) struct Deletion {
    /// The kept steps that the folder had at the last retention, and the seals and pins since.
    kept: BTreeMap<CheckpointKey, Reason>,
    /// Those that it had when it was deleted.
    gone: BTreeMap<CheckpointKey, Reason>,
    /// The newest step in RAM at that time, until the folder has its records again.
    noticed_at: Option<u64>,
}

impl DiskLane {
    fn has_records_folder(&self) -> bool {
        self.context.config.home().join(ATTEMPTS).is_dir()
    }

    pub(super) fn is_repaired_from_replicas(&self) -> bool {
        self.replica.is_some() && !self.context.disk.is_shared()
    }

    /// Called with the holds that retention has found.
    pub(super) fn note_kept(&self, holds: &Holds) {
        if !self.has_records_folder() {
            return;
        }
        let kept = holds.iter().filter_map(|(key, all)| {
            let hold =
                [Hold::Pinned, Hold::Multiple, Hold::Best].into_iter().find(|it| all.contains(it));
            Some((key.clone(), Reason::for_hold(hold?)?))
        });
        locked(&self.state).deletion.kept = kept.collect();
    }

    /// Called at a seal, because the folder may go before retention has seen the step.
    pub(super) fn note_if_kept(&self, key: &CheckpointKey) {
        let reason = self.context.ask(|plan| plan.why_kept(Lane::Disk, key.step.0));
        if let Some(reason @ (Reason::Pinned | Reason::Multiple | Reason::Best)) = reason {
            locked(&self.state).deletion.kept.insert(key.clone(), reason);
        }
    }

    pub(in crate::persist) fn note_pin(&self, step: u64, is_pinned: bool) {
        let key = self.context.key_of(step);
        let Deletion { kept, gone, .. } = &mut locked(&self.state).deletion;
        if is_pinned {
            kept.entry(key).or_insert(Reason::Pinned);
            return;
        }
        for steps in [kept, gone] {
            steps.retain(|key, reason| key.step.0 != step || *reason != Reason::Pinned);
        }
    }

    /// Called before `step` is written.
    pub(super) fn follow_deletion(&self, step: u64) -> Result<()> {
        let context = &self.context;
        let config = &context.config;
        let noticed_at = locked(&self.state).deletion.noticed_at;
        if (noticed_at.is_none() && self.has_records_folder())
            || self.is_repaired_from_replicas()
            || context.disk_limits.check_mounted().is_err()
        {
            return Ok(());
        }
        if !has_lost_folder(config) {
            locked(&self.state).deletion.noticed_at = None;
        } else if noticed_at.is_none() {
            let newest = self.shards.lock().newest_step();
            {
                let deletion = &mut locked(&self.state).deletion;
                deletion.gone.append(&mut deletion.kept);
                deletion.noticed_at = Some(newest.max(step));
            }
            let text = format!(
                "{} was deleted while the job was running, and its steps are gone with it. The job \
                 stores its next steps there again",
                config.home().display()
            );
            context.event_log.error("disk_copy_gone", None, text);
        } else if noticed_at < Some(step) && context.manages_disk() {
            let ram = [&*context.ram];
            attempt::keep_missing(&Attempts::load(&ram)?, &ram, &*context.disk)?;
            attempt::join(&*context.disk, &context.record.attempt)?;
            locked(&self.state).deletion.noticed_at = None;
        }
        Ok(())
    }

    /// In words, each kept step that was deleted under the job and that no durable tier has.
    pub(in crate::persist) fn deleted_kept_steps(&self) -> Vec<String> {
        let context = &self.context;
        let mut gone = locked(&self.state).deletion.gone.clone();
        if let Some(best) = context.config.disk_rules().best {
            let scores = context.kept.scores(&best).into_iter();
            let scores = BTreeMap::from_iter(scores.map(|(step, it)| (context.key_of(step), it)));
            let best = best.choose(&scores);
            gone.retain(|key, reason| *reason != Reason::Best || best.contains(key));
        }
        let tiers = [Some(&*context.disk), context.sources.bucket.as_deref()];
        let vanished = self.vanished_multiples(tiers.iter().flatten().copied()).inspect_err(|e| {
            let text = format!("could not check that the kept steps still exist: {}", e.chain());
            context.event_log.warn("not_kept", None, text);
        });
        for key in vanished.unwrap_or_default() {
            gone.entry(key).or_insert(Reason::Multiple);
        }
        let lacks = |tier: &dyn Tier, key| TierListing::of(tier, key).is_ok_and(|it| !it.sealed);
        let lost = gone.iter().filter(|(key, _)| tiers.iter().flatten().all(|it| lacks(*it, key)));
        lost.map(|(key, reason)| {
            format!("{} {}, but it was deleted while the job ran", key.step, reason.in_words())
        })
        .collect()
    }

    /// The multiples whose folders no tier has, with one listing for each tier.
    fn vanished_multiples<'a>(
        &self,
        tiers: impl Iterator<Item = &'a dyn Tier>,
    ) -> Result<BTreeSet<CheckpointKey>> {
        let mut multiples = self.context.kept.multiples();
        if multiples.is_empty() {
            return Ok(multiples);
        }
        let mut steps = BTreeSet::new();
        for tier in tiers {
            steps.extend(tier.list("")?.iter().filter_map(|it| parse_step_dir(&it.name)));
        }
        // Without a later step, the script may have deleted its run after its last save.
        multiples.retain(|key| !steps.contains(&key.step) && steps.last() > Some(&key.step));
        Ok(multiples)
    }
}
