//! Deletes old checkpoints on the disk tier, after a newer one is complete there.
//!
//! # Invariants
//!
//! - If each node has its own disk, the leader decides which checkpoints stay because they are the best.
//!   Before that decision, no other node deletes a complete checkpoint.
//! - The newest checkpoint that is complete in RAM is never marked as deleted, even if its copy to disk
//!   failed: the next start may resume from it.
//! - The newest step with replicas stays (`persist::disk::protected`).

use std::collections::BTreeSet;

use super::{DiskLane, elsewhere::RemoteSteps};
use crate::{
    catalog::{
        attempt::{Attempts, Lineage},
        commit::{TierListing, mark_complete, mark_non_finite},
        disk_replicas::Best,
        notes,
        resume_point::lineage_of,
        retention::{self, merit},
        seal_notes::SealNotes,
        survey::{CheckpointListing, lost_payloads},
    },
    error::{Error, Result},
    format::{manifest::head::Head, paths::CheckpointKey},
    ids::Step,
    tier::fallback::is_broken,
    util::notify::locked,
};

impl DiskLane {
    /// Whether this disk has the seal of `key`. That of an earlier start counts only after the payloads of a
    /// lost drive were written again.
    pub(super) fn has_seal(&self, key: &CheckpointKey) -> Result<bool> {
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
        if self.context.config.leads() || !self.context.decisions.spans_nodes() {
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
        if self.context.decisions.is_non_finite(key.step.0)? {
            mark_non_finite(disk, key, &[])?;
        }
        mark_complete(disk, key)
    }

    /// If each node has only its own ranks' shards: reports to the leader that this rank's weights have NaN
    /// or infinity, if they do.
    pub(super) fn report_non_finite(&self, step: u64) -> Result<()> {
        let has_non_finite = locked(&self.state).now.as_ref().is_some_and(|now| now.has_non_finite);
        match has_non_finite {
            true => self.context.decisions.record_non_finite(step),
            false => Ok(()),
        }
    }

    pub(super) fn has_non_finite(&self, step: u64) -> bool {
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
            }
        }
        Ok(marked)
    }

    /// Deletes the checkpoints that the policy does not keep.
    pub(super) fn retain(&self) -> Result<()> {
        let retained = self.retain_here();
        self.replica.iter().for_each(|replica| replica.was_retained(self.now()));
        retained
            .or_else(|e| if is_broken(&e) && self.refusal().is_some() { Ok(()) } else { Err(e) })
    }

    /// Applies retention again if it has run before the leader's decision about the best checkpoints.
    /// Otherwise this disk would keep a checkpoint whose other copy is deleted.
    pub(in crate::persist) fn retain_after_decision(&self) -> Result<bool> {
        let Some(upto) = locked(&self.state).decided_upto else { return Ok(false) };
        if self.context.decisions.kept()?.is_none_or(|(newest, _)| newest <= upto) {
            return Ok(false);
        }
        locked(&self.state).decided_upto = None;
        self.retain().map(|()| true)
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
        let uploaded = self.bucket.iter().flat_map(|bucket| bucket.needed());
        let written = self.now().into_iter().chain(self.context.backlog_for_disk());
        let written = written.map(|step| self.context.key_of(step));
        let in_flight: BTreeSet<CheckpointKey> = written.chain(uploaded).collect();
        let policy = retention::Policy {
            keep_last: self.context.config.keep_last,
            every: self.context.config.disk_every,
            keep_every: self.context.config.keep_every,
            keep_hours: None,
            abandoned: false,
        };
        let in_ram = self.shards.lock().newest_step();
        let given_up: BTreeSet<CheckpointKey> = {
            let state = locked(&self.state);
            // The checkpoint that this start resumed from may have no other copy.
            let own = state.failed.range(..in_ram).filter(|s| !self.context.is_earlier(**s));
            own.map(|s| self.context.key_of(*s)).collect()
        };
        let (upto, stays) = self.stays(&found, &lineage)?;
        if let (Some(replica), Some(count)) = (&self.replica, self.context.config.keep_best) {
            let newest = found.iter().rfind(|f| f.sealed() && lineage.contains(&f.key));
            let upto = newest.map_or(0, |newest| newest.key.step.min(upto).0);
            replica.set_best(Best { count, upto, keys: stays.clone() });
        }
        let known = retention::RetentionFacts {
            saved: &retention::Saved::new(),
            found: &found,
            lineage: &lineage,
            attempts: &attempts,
            pins: &retention::pins(disk)?.into_iter().chain(stays).collect(),
            in_flight: &in_flight,
            given_up: &given_up,
        };
        let mut victims = retention::plan(&policy, &known);
        let complete = |key: &CheckpointKey| found.iter().any(|f| f.key == *key && f.sealed());
        victims.retain(|victim| victim.key.step <= upto || !complete(&victim.key));
        self.spare_protected(&mut victims);
        let is_newer =
            |f: &CheckpointListing| f.sealed() && f.key.step > upto && lineage.contains(&f.key);
        locked(&self.state).decided_upto = found.iter().any(is_newer).then_some(upto);
        victims.iter().for_each(|victim| survey.forget(victim.key.step));
        locked(&self.state).survey = survey;
        let seal_notes = self.seal_notes();
        victims.iter().for_each(|victim| seal_notes.remove(&victim.key));
        for victim in victims.chunks(1) {
            // This process may have been frozen since it made the plan, and a tombstone is final.
            if retention::has_newer(disk, newest)? {
                return Ok(());
            }
            retention::collect(disk, victim, newest, retention::Grace::default())?;
        }
        notes::forget(disk, &found)
    }

    /// Deletes what failed steps before `step` left on disk, because `step` needs the space.
    pub(super) fn make_room(&self, step: u64) {
        let collects = self.context.config.leads() || self.context.decisions.is_spread();
        {
            let mut state = locked(&self.state);
            let has_older = state.failed.range(..step).next().is_some();
            if !collects || !has_older || !std::mem::take(&mut state.has_leftovers) {
                return;
            }
        }
        if let Err(e) = self.retain() {
            locked(&self.state).has_leftovers = true;
            self.report_cleanup(&format!("failed checkpoints before {step}"), &e);
        }
    }

    /// Logs that `what` could not be deleted, unless the log already says that the disk is broken.
    pub(super) fn report_cleanup(&self, what: &str, error: &Error) {
        match self.failures.is_failing() && is_broken(error) {
            true => tracing::debug!("could not delete {what}: {}", error.chain()),
            false => tracing::warn!("could not delete {what}: {}", error.chain()),
        }
    }

    /// The checkpoints that stay whatever their age, such as the best ones, and the newest
    /// step that this covers.
    fn stays(
        &self,
        found: &[CheckpointListing],
        lineage: &Lineage,
    ) -> Result<(Step, BTreeSet<CheckpointKey>)> {
        let (decisions, config) = (&self.context.decisions, &self.context.config);
        let asks_leader = decisions.is_spread() && config.keep_best.is_some();
        if asks_leader && !config.leads() {
            // Until the leader has decided, no complete checkpoint is deleted.
            return Ok(decisions.kept()?.unwrap_or((Step(0), BTreeSet::new())));
        }
        let mut metas = std::mem::take(&mut locked(&self.state).metas);
        let stays = self.stays_on_any_disk(found, lineage, &mut metas);
        locked(&self.state).metas = metas;
        let mut stays = stays?;
        let newest = found.iter().rev().find(|f| f.sealed() && lineage.contains(&f.key));
        if let (true, Some(newest)) = (asks_leader, newest) {
            stays = decisions.record_kept(newest.key.step, &stays)?;
        }
        Ok((Step(u64::MAX), stays))
    }

    /// Chooses among this disk's checkpoints, and those that earlier attempts have left on other nodes.
    fn stays_on_any_disk(
        &self,
        found: &[CheckpointListing],
        lineage: &Lineage,
        metas: &mut merit::Metas,
    ) -> Result<BTreeSet<CheckpointKey>> {
        let (context, disk) = (&self.context, &*self.context.disk);
        let peers = self
            .peers
            .as_ref()
            .filter(|_| context.record.parent.is_some() && !context.is_bucket_only());
        let Some((peers, best)) = peers.zip(context.config.best()?) else {
            return merit::stays_in(disk, &context.config, found, lineage, metas);
        };
        let known = locked(&self.state).elsewhere.clone();
        let elsewhere = match known {
            Some(known) => known,
            None => RemoteSteps::find(context, peers.agents(), found, &best.metric)?.into(),
        };
        locked(&self.state).elsewhere = Some(elsewhere.clone());
        let mut values = merit::learn_values(disk, found, &best, metas)?;
        for (key, value) in &elsewhere.values {
            // This rank may have evaluated the resumed checkpoint since.
            if !(context.is_parent(key.step.0) && values.contains_key(key)) {
                values.insert(key.clone(), *value);
            }
        }
        let found = elsewhere.with(found);
        let mut stays = merit::stays(Some(&best), &found, lineage, &values);
        values.extend(elsewhere.partial.clone());
        stays.extend(merit::stays(Some(&best), &found, lineage, &values));
        Ok(&stays | &elsewhere.unknown)
    }
}
