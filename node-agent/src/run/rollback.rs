//! What `--rollback-to` does to a folder. The core decides what it does to the run (`Rollback`).
//!
//! # Invariants
//!
//! - A job may save no checkpoint that lists its request. So while the run has no step that a request would
//!   abandon, the folder's list counts too. Without any checkpoint, so does the snapshot's.
//! - No folder changes before the requested step has been found.
//! - A folder that has missed a rollback has its later steps and models moved aside, also without the flag.
//! - All nodes call these functions together.

use std::{collections::BTreeSet, fs, path::Path};

use tierkeep::{
    ErrorKind, Rollback, Target,
    restore::{fill::ShardRestore, shard::ShardReader},
    util::files::write_note,
};

use super::{
    finished::Phase,
    layout::{Candidate, Pointer},
    listing::{OWN, created_ns},
    messages::{Result, info, warn},
    others::Rewind,
    unpack::move_aside,
    watch::Watcher,
};
use crate::exit::{Failure, NOT_FOUND};

/// This file in the folder has the id of a run, and the requests of that run that the folder has followed.
const NOTE: &str = "rollbacks";

fn noted(folder: &Path, run: &str) -> BTreeSet<String> {
    let bytes = fs::read(folder.join(OWN).join(NOTE)).unwrap_or_default();
    match serde_json::from_slice::<(String, _)>(&bytes) {
        Ok((id, requests)) if id == run => requests,
        _ => BTreeSet::new(),
    }
}

fn no_such_step(step: u64) -> Failure {
    let why = format!(
        "cannot go back to step {step}: the run does not have it, and the folder has no finished copy"
    );
    Failure::own(NOT_FOUND, why, "give --rollback-to a step that `tierkeep ls` shows, or 0")
}

impl Watcher<'_> {
    /// Begins an attempt. Returns this node's shard of the checkpoint to resume from.
    pub(super) fn resume_or_go_back(&mut self) -> Result<Option<ShardReader>> {
        let newest = self.rank.resume(Target::Newest)?;
        let reached = newest.as_ref().map(|shard| shard.step().0);
        let text = self.args.rollback_to.as_deref().unwrap_or_default();
        let request = text.parse::<Rollback>().ok();
        self.add_unsaved_requests(request, reached)?;
        if !self.rank.rollbacks.is_empty() {
            self.rank.group.all_succeed(self.catch_up(reached.is_some()))?;
        }
        let Some(request) = request else { return Ok(newest) };
        if !request.is_in(&self.rank.rollbacks) {
            self.rank.rollbacks.insert(text.into());
            return self.go_back(request, newest);
        }
        if self.rank.group.rank == 0 {
            let again = request.again(&self.rank.rollbacks);
            info(request.repeat_notice(&format!("`--rollback-to {again}`")));
        }
        Ok(newest)
    }

    /// Only on the first node of a folder.
    pub(super) fn record_rollbacks(&self) -> Result<()> {
        if self.rank.rollbacks.is_empty() {
            return Ok(());
        }
        let run = self.rank.run_id();
        let all = &noted(&self.folder.path, &run) | &self.rank.rollbacks;
        let bytes = serde_json::to_vec(&(run, all)).expect("these are strings");
        Ok(write_note(&self.folder.path.join(OWN).join(NOTE), &bytes)?)
    }

    /// Adds the requests that were carried out, and after which no checkpoint was saved. If the run has a
    /// step that this start's `own` request would abandon, that one stays pending.
    fn add_unsaved_requests(&mut self, own: Option<Rollback>, reached: Option<u64>) -> Result<()> {
        let group = &self.rank.group;
        let mut listed = noted(&self.folder.path, &self.rank.run_id());
        let has_later = |own: &Rollback| reached.is_some_and(|it| it > own.step || own.step == 0);
        let is_noted = own.is_some_and(|own| own.is_in(&listed) && !has_later(&own));
        let decides = own.is_some() && reached.is_none();
        let reads = group.rank == 0 && (decides || !self.is_up_to_date());
        let stored = reads.then(|| self.rank.store.rollbacks()).transpose();
        // Unless the snapshot decides, the restore of the other files reports a failure.
        let stored = if decides { group.all_succeed(stored)? } else { stored.unwrap_or_default() };
        listed.extend(stored.unwrap_or_default());
        listed.retain(|it| decides || is_noted || it.parse().ok() != own);
        self.rank.rollbacks.extend(group.gather(listed)?.swap_remove(0));
        Ok(())
    }

    /// Follows the rollbacks that the job has carried out on other machines.
    fn catch_up(&self, has_checkpoint: bool) -> Result<()> {
        let followed = noted(&self.folder.path, &self.rank.run_id());
        let missed = self.rank.rollbacks.difference(&followed).filter_map(|it| it.parse().ok());
        match missed.min() {
            Some(Rollback { step, .. }) if self.is_same_run() && self.rank.owns_folder() => {
                self.move_steps_after(step, &self.own_steps(i64::MAX)?, has_checkpoint)?;
                Rewind::of(&self.rank.store)?.drop_missed(&self.folder, &self.rank.directories())
            }
            _ => Ok(()),
        }
    }

    fn go_back(
        &mut self,
        request: Rollback,
        newest: Option<ShardReader>,
    ) -> Result<Option<ShardReader>> {
        let step = request.step;
        let group = self.rank.group.clone();
        let store = self.rank.store.clone();
        store.resume_from(newest.as_ref().map(|shard| &shard.key), self.rank.attempt());
        let mut files = group.all_succeed(Rewind::of(&store))?;
        let steps = group.all_succeed(self.own_steps(files.since_ns()))?;
        let copied = files.copies().iter().filter_map(|name| self.folder.number_in(name));
        let numbers = Vec::from_iter(steps.iter().filter_map(|it| it.number).chain(copied));
        let numbers = group.gather(numbers)?.concat();

        let (found, is_adopted) = self.begin_at(request, newest, files.since_ns())?;
        let reached = found.as_ref().map(|shard| shard.step().0);
        let has_step = step == 0 || reached.map_or(numbers.contains(&step), |it| it == step);
        if !has_step && reached.is_none() && numbers.iter().any(|number| *number > step) {
            return Err(no_such_step(step));
        }
        group.all_succeed(self.move_steps_after(step, &steps, found.is_some()))?;

        let folder = &self.folder;
        group.all_succeed(match found.as_ref().filter(|_| !is_adopted) {
            _ if !self.rank.owns_folder() => Ok(()),
            _ if step == 0 => files.start_over(&folder.path),
            Some(shard) => files.return_to(shard, &folder.path),
            None => {
                files.drop_steps_after(step, folder);
                Ok(())
            }
        })?;
        // Node 0's snapshot may show that the request was carried out, so it comes last.
        for has_turn in [group.rank > 0 && self.rank.owns_folder(), group.rank == 0] {
            let publish =
                || files.publish(self.rank.attempt(), reached.unwrap_or(0), &self.rank.rollbacks);
            group.all_succeed(has_turn.then(publish).transpose())?;
        }
        if group.rank == 0 && !has_step {
            // Not an error: the step may have been lost with a node since the rollback.
            warn(format_args!(
                "the run cannot go back to step {step}, because it is not there yet"
            ));
        } else if group.rank == 0 && step > 0 && (is_adopted || found.is_none()) {
            warn(format_args!(
                "the run goes back to step {step}. It had no checkpoint of that step, so a best model \
                 and other files stay as the later steps have left them"
            ));
        }
        Ok(found)
    }

    /// Abandons the checkpoints after `step`. Also returns whether that step was taken from the folder.
    fn begin_at(
        &mut self,
        request: Rollback,
        newest: Option<ShardReader>,
        since_ns: i64,
    ) -> Result<(Option<ShardReader>, bool)> {
        let step = request.step;
        let reached = newest.as_ref().map(|shard| shard.step().0);
        if reached == (step > 0).then_some(step) {
            return Ok((newest, false));
        }
        drop(newest.map(ShardRestore::of)); // Copies wait until the restore has ended.
        if reached >= Some(step) {
            let found = self.rank.resume(Target::Once(request));
            let is_missing = match &found {
                Err(Failure::Core { error, .. }) => error.kind() == ErrorKind::NotFound,
                _ => false,
            };
            if !self.rank.group.gather(is_missing)?[0] {
                return Ok((found?, false));
            }
        }
        // A trainer often keeps older steps than the run.
        self.newest = None;
        self.folder.ignore_nested(self.first_start_ns(since_ns), |_| false);
        let mut steps = self.sightings(step)?;
        steps.retain(|it| it.step.number == Some(step) && it.is_marked());
        let is_foreign = self.rank.owns_folder() && reached.is_some() && !self.is_same_run();
        let is_adopted = !self.rank.group.gather(is_foreign)?.contains(&true)
            && self.are_one_start(&self.last_starts()?)
            && self.save_first(&steps, Phase::NotStarted)?;
        if !is_adopted && reached > Some(step) {
            return Err(no_such_step(step));
        }
        Ok((self.rank.resume(Target::Newest)?, is_adopted))
    }

    /// Nested steps from before this time belong to other experiments.
    fn first_start_ns(&self, stored_ns: i64) -> i64 {
        let in_folder = created_ns(&self.folder.path.join(OWN)).filter(|_| self.is_same_run());
        in_folder.unwrap_or(i64::MAX).min(stored_ns)
    }

    fn own_steps(&self, since_ns: i64) -> Result<Vec<Candidate>> {
        let mut folder = self.folder.with_same_layouts();
        folder.ignore_nested(self.first_start_ns(since_ns), |_| false);
        if self.rank.owns_folder() { folder.scan(0) } else { Ok(Vec::new()) }
    }

    fn move_steps_after(&self, step: u64, steps: &[Candidate], has_checkpoint: bool) -> Result<()> {
        let mut folder = self.folder.with_same_layouts();
        folder.scan(u64::MAX)?;
        // The checkpoint has the right version of a file that is overwritten.
        let is_replaced = has_checkpoint && steps.iter().all(|it| it.number.is_none());
        let why = format!("the run has gone back to step {step}");
        for later in steps.iter().filter(|it| step == 0 || it.number > Some(step) || is_replaced) {
            for (file, pointer) in folder.pointers(&later.name) {
                if Pointer::read(&folder.path.join(&file)) == Some(pointer) {
                    move_aside(&folder.path, &file, &why)?;
                }
            }
            move_aside(&folder.path, &later.name, &why)?;
        }
        Ok(())
    }
}
