//! What the lane does in the bucket besides uploading shards: it copies the records of all starts
//! there, writes seals, and deletes what the retention policy does not keep.
//!
//! # Invariants
//!
//! - The leader writes a seal only after it has found no newer start of the job in the
//!   bucket, right before.
//! - A step that is being uploaded is not deleted. A leader that was replaced by a newer
//!   start deletes nothing.

use std::collections::BTreeSet;

use super::BucketLane;
use crate::{
    catalog::{
        attempt::{self, Attempts},
        commit::TierListing,
        holds::{Facts, Hold, holds},
        notes,
        resume_point::lineage_of,
        retention,
        survey::look_for_seals,
    },
    error::{ErrorKind, Result},
    format::paths::{AttemptDir, CheckpointKey, attempt_file, parse_step_dir},
    persist::context::FencedBy,
    tier::Tier,
    util::notify::locked,
};

impl BucketLane {
    /// Copies the records of all starts to the bucket, so that it shows the lineage without this cluster.
    /// Every rank stops if the bucket contradicts them, or it would wait for the leader.
    pub(super) fn keep_records(&self) -> Result<()> {
        if locked(&self.state).has_records {
            return Ok(());
        }
        let attempts = self.read_records()?;
        if attempts.contradict(&*self.tier)? {
            let why = "another start has continued this run in the bucket, which did not answer when this \
                       job began: start the job again to resume from that one";
            return Err(self.shards.fence(why.into(), FencedBy::OtherJob));
        }
        if self.context.config.leads() {
            let here: [&dyn Tier; 2] = [&*self.context.ram, &*self.context.disk];
            attempt::keep_missing(&attempts, &here, &*self.tier)?;
        }
        let mut state = locked(&self.state);
        state.has_records = true;
        state.records = None;
        Ok(())
    }

    /// The records of all starts. They are read only once, because the disk may hang by the first upload.
    pub(super) fn read_records(&self) -> Result<Attempts> {
        if let Some(records) = &locked(&self.state).records {
            return Ok(records.clone());
        }
        let mut records = Attempts::load(&[&*self.context.disk, &*self.context.ram])?;
        if !self.context.config.leads() {
            records = records.known_to(&self.context.record);
        }
        locked(&self.state).records = Some(records.clone());
        Ok(records)
    }

    /// Ends this rank's work if another job has taken over through the bucket.
    pub(super) fn check_successor(&self) -> Result<()> {
        let own = self.context.record.attempt;
        for number in [own.number + 1, own.number] {
            match attempt::read_file(&*self.tier, &attempt_file(number), number) {
                Ok((other, _)) if other.attempt.id != own.id => {
                    let why = format!(
                        "another launch of this run has begun (attempt {number}) on {}: {own} stops writing",
                        other.host
                    );
                    return Err(self.shards.fence(why, FencedBy::OtherJob));
                }
                Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
                _ => {}
            }
        }
        Ok(())
    }

    /// Seals a checkpoint whose shards are all in the bucket.
    pub(super) fn seal(&self, key: &CheckpointKey, savers: &[u32]) -> Result<()> {
        if TierListing::of(&*self.tier, key)?.sealed {
            return Ok(());
        }
        self.finish(key).seal(savers)
    }

    /// Deletes `victims`, and remembers those whose payloads stay for their readers.
    pub(super) fn delete(&self, victims: &[retention::Victim]) -> Result<retention::Collected> {
        let own = self.context.record.attempt.number;
        let grace =
            retention::Grace { bytes: self.settings.grace, unix_ms: self.context.clock.unix_ms() };
        let mut in_grace = locked(&self.state).in_grace.clone();
        let collected = retention::collect_noting(&*self.tier, victims, own, grace, &mut in_grace);
        let mut state = locked(&self.state);
        state.in_grace = in_grace;
        for victim in victims {
            state.survey.forget(victim.key.step);
        }
        collected
    }

    /// Deletes the checkpoints in the bucket that the policy does not keep. The uploads of all steps up to
    /// `ended` are over. Later steps stay untouched, because ranks may begin to upload them at any moment.
    /// That includes the steps of earlier starts that this one uploads.
    pub(super) fn retain(&self, ended: u64) -> Result<()> {
        let is_later =
            |key: &CheckpointKey| key.step.0 > ended && *key == self.context.key_of(key.step.0);
        let tier = &*self.tier;
        let mut survey = std::mem::take(&mut locked(&self.state).survey);
        let mut found = survey.take(tier, crate::ids::Step(ended))?;
        look_for_seals(tier, &mut found)?;
        let attempts = Attempts::load(&[tier])?;
        let newest = attempts.newest().map_or(0, |r| r.attempt.number);
        if newest != self.context.record.attempt.number {
            return Ok(()); // A newer start has begun, and its leader deletes.
        }
        let lineage = lineage_of(&[tier], &found, &attempts)?;
        let Some(rules) = self.context.config.bucket_rules() else { return Ok(()) };
        // Metrics and tags that came after a save count here too, also for readers that have only the bucket.
        let keys: BTreeSet<_> = found.iter().map(|f| f.key.clone()).collect();
        notes::copy(&*self.context.disk, tier, &keys)?;
        let mut facts = Facts::new(&found, &lineage, &attempts);
        let mut metas = std::mem::take(&mut locked(&self.state).metas);
        let read = facts.read(tier, &rules, &mut metas);
        locked(&self.state).metas = metas;
        read?;
        facts.read_stop(&[&*self.context.ram, &*self.context.disk, tier])?;
        // A pin that only the disk has would be lost with it.
        let pinned = retention::pins(tier)?;
        let on_disk = retention::pins(&*self.context.disk)?;
        let mut missing = on_disk.difference(&pinned).filter(|key| keys.contains(key));
        missing.try_for_each(|key| retention::pin(tier, key))?;
        facts.hold(Hold::Pinned, &pinned | &on_disk);
        facts.hold(Hold::Copying, keys.into_iter().filter(is_later).chain(self.passed()));
        let mut metas = std::mem::take(&mut locked(&self.state).metas);
        facts.read_tags(tier, &rules, &mut metas)?;
        locked(&self.state).metas = metas;
        let held = holds(&rules, &facts);
        self.context.kept.note_multiples(&found, &held);
        let mut victims = retention::victims(&rules, &facts, &held);
        {
            let mut state = locked(&self.state);
            victims.retain(|victim| !state.in_grace.contains(&victim.key));
            state.survey = survey;
        }
        let collected = self.delete(&victims);
        if collected.as_ref().is_ok_and(|it| *it == retention::Collected::Superseded)
            || (collected.is_err() && retention::has_newer(tier, newest)?)
        {
            return Ok(()); // Unfinished uploads may be those of the newer start.
        }
        self.context.report_deletion(&mut locked(&self.state).cannot_delete, collected.err());
        if !victims.is_empty() {
            notes::forget(tier, &found)?;
        }
        self.catch_up(ended, &lineage, |key| {
            found.iter().any(|it| it.key == *key && (it.sealed() || it.deleted()))
        })?;
        let swept = tier.sweep(&|name| checkpoint_of(name).is_none_or(|key| is_later(&key)))?;
        if swept > 0 {
            tracing::info!("removed {swept} unfinished uploads of dead processes from the bucket");
        }
        Ok(())
    }
}

/// The checkpoint that a file belongs to.
fn checkpoint_of(name: &str) -> Option<CheckpointKey> {
    let mut parts = name.split('/');
    let step = parse_step_dir(parts.next()?)?;
    Some(CheckpointKey { step, attempt: AttemptDir::parse(parts.next()?)? })
}
