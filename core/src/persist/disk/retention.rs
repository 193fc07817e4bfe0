//! Deletes old checkpoints on the disk tier, after a newer one is complete there.
//!
//! # Invariants
//!
//! - If each node has its own disk, the leader decides which checkpoints stay because they are the best.
//!   Before that decision, no other node deletes a complete checkpoint.
//! - The newest checkpoint that is complete in RAM is never marked as deleted, even if its copy to disk
//!   failed: the next start may resume from it.
//! - The newest step with replicas stays (`persist::disk::protected`).

use std::collections::{BTreeSet, btree_map::Entry};

use super::{DiskLane, space};
use crate::{
    catalog::{
        attempt::Attempts,
        commit::{TierListing, mark_complete, mark_non_finite},
        disk_replicas::Best,
        holds::{Facts, Hold, Holds, holds},
        notes,
        resume_point::lineage_of,
        retention,
        seal_notes::SealNotes,
        survey::{CheckpointListing, lost_payloads},
    },
    cluster::decisions::Lane,
    config::retention::Rules,
    error::Result,
    format::{manifest::head::Head, paths::CheckpointKey},
    ids::Step,
    persist::{
        ledger::{Event, Source, Stage},
        plan::Claim,
        save::Level,
    },
    tier::fallback::is_broken,
    util::notify::locked,
};

impl DiskLane {
    /// Whether this disk has the seal of `key`. That of an earlier start counts only after the payloads of a
    /// lost drive were written again.
    pub(in crate::persist) fn has_seal(&self, key: &CheckpointKey) -> Result<bool> {
        let disk = &*self.context.disk;
        let listing = match TierListing::of(disk, key) {
            Err(e) if self.replica.is_some() && is_broken(&e) => return Ok(false),
            other => other?,
        };
        Ok(listing.sealed
            && (self.context.is_own(key) || lost_payloads(disk, key, &listing).is_empty()))
    }

    fn seal_notes(&self) -> SealNotes {
        let context = &self.context;
        SealNotes::at(context.ram_dir.clone(), context.config.home(), context.record.attempt)
    }

    /// Lets the next start recognise a deletion of `key`. Of nodes that share a folder, only the leader's
    /// does, to spare the file server.
    pub(super) fn note_seal(&self, key: &CheckpointKey) {
        if self.context.config.leads() || !self.context.decisions.topology.spans_nodes() {
            self.seal_notes().add(key);
        }
    }

    /// The last step that an earlier owner of this rank sealed, if the user has deleted it since. It is not
    /// written again.
    pub(super) fn deleted_step(&self) -> Option<u64> {
        let notes = self.seal_notes();
        let key = notes.keys().pop_last().filter(|key| self.context.key_of(key.step.0) == *key)?;
        notes.is_deleted(&key).then_some(key.step.0)
    }

    /// If each node has only its own ranks' shards: marks beside them that all ranks have theirs, and
    /// whether the weights of any rank have NaN or infinity.
    pub(super) fn mark_complete(&self, key: &CheckpointKey) -> Result<()> {
        let disk = &*self.context.disk;
        if self.mark_on_other_disk(key) {
            return Ok(());
        }
        let mark = || {
            if self.context.decisions.retention.is_non_finite(key.step.0)? {
                mark_non_finite(disk, key, &[])?;
            }
            mark_complete(disk, key)
        };
        match mark() {
            // It has no slot for another try. The disk copies the marks from its peers when it has room.
            Err(e) if is_broken(&e) && self.is_unreplicated(key.step.0) => Ok(()),
            // A shard without its mark does not count, so this disk has refused the step after all.
            Err(e) if is_broken(&e) && self.now() == Some(key.step.0) => {
                let is_stored = self.write_to_other_disk(key.step.0, &e).is_ok();
                if is_stored && self.mark_on_other_disk(key) { Ok(()) } else { Err(e) }
            }
            marked => marked,
        }
    }

    /// If each node has only its own ranks' shards: reports to the leader that this rank's weights have NaN
    /// or infinity, if they do.
    pub(super) fn report_non_finite(&self, step: u64) -> Result<()> {
        if self.with_transfer(step, |it| it.has_non_finite) == Some(true) {
            self.context.decisions.retention.record_non_finite(step)
        } else {
            Ok(())
        }
    }

    pub(in crate::persist) fn has_non_finite(&self, step: u64) -> bool {
        self.shards.get(step).is_some_and(|shard| Head::of(&shard.manifest).has_non_finite)
    }

    /// Marks checkpoints that were sealed while this node's agent was away. The leader keeps the record of
    /// a seal until after the next one.
    fn mark_missed_seals(&self, found: &[CheckpointListing]) -> Result<bool> {
        let mut marked = false;
        let unmarked = |f: &&CheckpointListing| {
            self.context.decisions.is_spread() && !f.sealed() && !f.deleted()
        };
        for key in found.iter().filter(unmarked).map(|f| &f.key) {
            if self.is_sealed(key)? {
                self.mark_complete(key)?;
                marked = true;
                self.context.note_readable(key.step.0, Source::Usual);
            }
        }
        Ok(marked)
    }

    /// Deletes the checkpoints that have no hold. A failure fails no step, and is logged when it begins.
    pub(super) fn retain(&self) {
        let mut failure = self.retain_here().err();
        if failure.is_none() && self.has_spared_too_much() {
            failure = self.retain_here().err(); // The last upload has ended meanwhile, and the job may close.
        }
        self.replica.iter().for_each(|replica| replica.was_retained(self.next_to_seal()));
        let is_logged = self.failures.is_failing() && failure.as_ref().is_some_and(is_broken);
        let cannot_delete = &mut locked(&self.state).cannot_delete;
        *cannot_delete |= is_logged;
        self.context.report_deletion(cannot_delete, failure);
    }

    /// Applies retention again if it has run before the leader's decision about the best checkpoints.
    /// Otherwise this disk would keep a checkpoint whose other copy is deleted.
    pub(in crate::persist) fn retain_after_decision(&self) -> Result<bool> {
        let Some(upto) = locked(&self.state).decided_upto else { return Ok(false) };
        if self.context.decisions.retention.kept()?.is_none_or(|(newest, _)| newest <= upto) {
            return Ok(false);
        }
        locked(&self.state).decided_upto = None;
        self.retain();
        Ok(true)
    }

    fn retain_here(&self) -> Result<()> {
        let disk = &*self.context.disk;
        let mut survey = std::mem::take(&mut locked(&self.state).survey);
        let open = Step(self.sealed().unwrap_or(0));
        let mut found = survey.take(disk, open)?;
        let attempts = Attempts::load(&[disk, &*self.context.ram])?;
        let newest = attempts.newest().map_or(0, |r| r.attempt.number);
        if newest != self.context.record.attempt.number {
            return Ok(()); // A newer start has begun, and its leader deletes.
        }
        if self.mark_missed_seals(&found)? {
            found = survey.take(disk, open)?;
        }
        let lineage = lineage_of(&[disk], &found, &attempts)?;
        let mut facts = Facts::new(&found, &lineage, &attempts);
        let written = self.now().into_iter().chain(self.context.backlog_for_disk());
        let written = written.chain(self.may_be_retried());
        let unsealed =
            self.context.ledger().disk.steps_at(&[Stage::Unreplicated, Stage::Postponed]);
        let written = written.chain(unsealed);
        facts.hold(Hold::Copying, written.map(|step| self.context.key_of(step)));
        facts.hold(Hold::Owed, self.context.owed_to_bucket());
        facts.hold(Hold::Protected, self.to_spare());
        facts.hold(Hold::Pinned, retention::pins(disk)?);
        let in_ram = self.shards.lock().newest_step();
        for step in self.failed_steps() {
            // The checkpoint that this start resumed from may have no other copy.
            if step < in_ram && !self.context.is_earlier(step) {
                facts.failed.insert(self.context.key_of(step));
            }
        }
        facts.failed.extend(self.dropped_among(&found));
        let rules = self.context.config.disk_rules();
        facts.read_stop(&[&*self.context.ram, disk])?;
        self.add_ranking(&rules, &mut facts)?;
        let mut metas = std::mem::take(&mut locked(&self.state).metas);
        facts.read_tags(disk, &rules, &mut metas)?;
        locked(&self.state).metas = metas;
        let mut held = holds(&rules, &facts);
        self.drop_owed_if_full(&found, &mut held);
        self.note_spared(&found, &held);
        self.note_kept(&held);
        if !self.is_repaired_from_replicas() {
            self.context.kept.note_multiples(&found, &held);
        }
        let victims = retention::victims(&rules, &facts, &held);
        victims.iter().for_each(|victim| survey.forget(victim.key.step));
        locked(&self.state).survey = survey;
        let seal_notes = self.seal_notes();
        victims.iter().for_each(|victim| seal_notes.remove(&victim.key));
        match retention::collect(disk, &victims, newest, retention::Grace::default()) {
            Ok(retention::Collected::Superseded) => Ok(()),
            collected => collected.and(notes::forget(disk, &found)),
        }
    }

    /// Ends the holds of as many steps that only wait for the bucket as new steps need the space of.
    fn drop_owed_if_full(&self, found: &[CheckpointListing], held: &mut Holds) {
        let sealed = Vec::from_iter(found.iter().filter(|it| it.sealed() && !it.deleted()));
        let mut candidates = Vec::from_iter(sealed.iter().map(|it| it.key.clone()));
        candidates.retain(|key| held.get(key) == Some(&[Hold::Owed].into()));
        if candidates.is_empty() {
            return;
        }
        let Some(newest) = sealed.last() else { return };
        let measured = self.context.disk_limits.spare_bytes();
        let Some(spare_bytes) = locked(&self.state).room.take_spare(measured) else { return };
        let step_bytes = space::bytes_of(&*self.context.disk, newest);
        // Another rank of this node may be deleting at the same time.
        let deleted = found.iter().filter(|it| it.deleted() && !it.listings[0].payloads.is_empty());
        let freed =
            deleted.count() + sealed.iter().filter(|it| !held.contains_key(&it.key)).count();
        let count = space::steps_to_drop(spare_bytes, step_bytes, freed);
        for key in self.drop_owed(&candidates, count) {
            held.remove(&key);
        }
    }

    /// Gives up this disk's copies of `count` of the `candidates`, and returns those. Their uploads read the
    /// disk replicas then, or fail if the run has none.
    fn drop_owed(&self, candidates: &[CheckpointKey], count: usize) -> Vec<CheckpointKey> {
        let context = &self.context;
        let has_other_copy = self.has_disk_replicas();
        let mut candidates = candidates.to_vec();
        candidates.retain(|key| context.key_of(key.step.0) == *key);
        let mut ledger = context.ledger();
        let mut steps = ledger.plan().droppable();
        steps.retain(|(_, step)| candidates.iter().any(|key| key.step.0 == *step));
        steps.truncate(count);
        for &(_, step) in &steps {
            if has_other_copy {
                ledger.apply(Event::OnlyOnOtherDisk(step));
            } else {
                ledger.apply(Event::Lost(Level::Object, step));
            }
        }
        drop(ledger);
        for &(claim, step) in &steps {
            if has_other_copy {
                tracing::warn!(
                    "this disk is full, so step {step} waits for the bucket on other disks"
                );
            } else if let (Claim::UntilUploaded, Some(reason)) =
                (claim, context.ask(|plan| plan.why_kept(Lane::Bucket, step)))
            {
                let text = format!(
                    "step {step} {}, but it is deleted before the bucket has confirmed it, because {} has \
                     no room for new steps: free some space, and check the bucket with `tierkeep doctor`",
                    reason.in_words(),
                    context.config.destination.display(),
                );
                context.event_log.warn("not_kept", Some(step), text);
            }
        }
        steps.into_iter().map(|(_, step)| context.key_of(step)).collect()
    }

    /// Deletes what failed steps before `step` left on disk, because `step` needs the space.
    pub(super) fn make_room(&self, step: u64) {
        let collects = self.context.manages_disk();
        let mut state = locked(&self.state);
        let has_older = self.failed_steps().first().is_some_and(|oldest| *oldest < step);
        if collects
            && has_older
            && (std::mem::take(&mut state.has_leftovers) || state.cannot_delete)
        {
            drop(state);
            self.retain();
        }
    }

    /// Adds the facts about the best checkpoints. If each node has its own disk, the leader ranks for all.
    fn add_ranking(&self, rules: &Rules, facts: &mut Facts<'_>) -> Result<()> {
        let Some(best) = &rules.best else { return Ok(()) };
        let context = &self.context;
        let decisions = &self.context.decisions;
        let lineage = facts.lineage;
        let sealed = facts.found.iter().filter(|it| it.sealed() && lineage.contains(&it.key));
        let newest = sealed.clone().next_back().map(|it| it.key.step);
        let (upto, keys) = if context.config.leads() {
            let mut metas = std::mem::take(&mut locked(&self.state).metas);
            facts.read(&*context.disk, rules, &mut metas)?;
            locked(&self.state).metas = metas;
            self.add_remote_steps(best, facts)?;
            for (step, score) in rules.best.iter().flat_map(|it| context.kept.scores(it)) {
                // This disk may have refused a step that the other disks have.
                if let Entry::Vacant(entry) = facts.scores.entry(context.key_of(step)) {
                    facts.partial.insert(entry.key().clone());
                    entry.insert(score);
                }
            }
            let keys = kept_for_content(holds(rules, facts));
            match newest {
                Some(step) if decisions.is_spread() => {
                    (step, decisions.retention.record_kept(step, &keys)?)
                }
                _ => (newest.unwrap_or(Step(0)), keys),
            }
        } else {
            decisions.retention.kept()?.unwrap_or((Step(0), BTreeSet::new()))
        };
        facts.hold(Hold::Best, keys.clone());
        // The newest step of a decision may have got its metric since.
        facts.hold(Hold::Unknown, sealed.map(|it| it.key.clone()).filter(|key| key.step >= upto));
        locked(&self.state).decided_upto = (newest > Some(upto)).then_some(upto);
        if let Some(replica) = &self.replica {
            let upto = newest.map_or(0, |newest| newest.min(upto).0);
            replica.set_best(Best { count: best.count, upto, keys });
        }
        Ok(())
    }
}

/// The checkpoints whose holds only the leader can know.
fn kept_for_content(mut holds: Holds) -> BTreeSet<CheckpointKey> {
    holds.retain(|_, all| !all.is_disjoint(&[Hold::Best, Hold::LastFinite, Hold::Unknown].into()));
    holds.into_keys().collect()
}
