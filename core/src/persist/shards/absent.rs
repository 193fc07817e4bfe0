//! Warns, on the leader, about ranks that the oldest incomplete step has waited for: once about ranks that
//! have not started, and once about ranks that train and do not save.
//!
//! Ranks that have not started may still be on their way, or may never come: some launchers start several
//! separate trainings and number them as if they were the ranks of one job. Nothing tells these cases apart
//! for certain, because a slow rank 1 is missing too. Ranks that do not save are mostly those of a script
//! that calls `save` on rank 0 alone. Without the warning, nobody would know before the training dies.

use std::{sync::Mutex, time::Duration};

use super::RamShards;
use crate::{
    catalog::attempt,
    config::Config,
    error::Result,
    format::paths::ranks,
    ids::{Rank, Step},
    util::{clock::Deadline, notify::locked},
};

/// How long a step waits for ranks that have not started before the leader warns.
pub(crate) const REPORT_AFTER: Duration = Duration::from_secs(5);
/// The same for ranks that have started, if `slot_wait` is not shorter. They may be some seconds behind, as
/// after an evaluation.
const REPORT_SILENT_AFTER: Duration = Duration::from_secs(30);

/// What the leader knows of missing ranks, and what it has reported.
#[derive(Debug, Default)]
pub(super) struct Absent(Mutex<IncompleteStep>);

#[derive(Debug, Default)]
struct IncompleteStep {
    /// The oldest incomplete step, and when it has waited long enough for each of the warnings.
    step: Option<(Step, [Deadline; 2])>,
    warned_absent: bool,
    warned_silent: bool,
}

impl RamShards {
    /// Called at each turn with the oldest step that is incomplete, and the ranks that have no shard of it.
    pub(in crate::persist) fn report_missing(
        &self,
        oldest: Option<(Step, Vec<u32>)>,
    ) -> Result<()> {
        if !self.context.config.leads() {
            return Ok(());
        }
        let silent_for = REPORT_SILENT_AFTER.min(self.context.config.slot_wait);
        let mut waiting = locked(&self.absent.0);
        let Some((step, missing)) = oldest else {
            waiting.step = None;
            return Ok(());
        };
        let clock = &*self.context.clock;
        let [absent, silent] = match &waiting.step {
            Some((known, ends)) if *known == step => {
                ends.each_ref().map(|end| end.left(clock).is_none())
            }
            _ => {
                let ends = [REPORT_AFTER, silent_for];
                waiting.step = Some((step, ends.map(|after| Deadline::after(clock, after))));
                return Ok(());
            }
        };
        let warns_absent = absent && !waiting.warned_absent;
        let warns_silent = silent && !waiting.warned_silent;
        waiting.warned_absent |= warns_absent;
        drop(waiting);
        if !warns_absent && !warns_silent {
            return Ok(());
        }
        let attempt = &self.context.record.attempt;
        let mut here = Vec::new();
        let mut gone = Vec::new();
        for rank in missing {
            let has_joined = self.context.decisions.kept_here().map(|kept| kept.has_joined(rank));
            if has_joined.unwrap_or(Ok(false))?
                || attempt::is_claimed(&*self.context.disk, attempt, Rank(rank))?
            {
                here.push(rank)
            } else {
                gone.push(rank)
            }
        }
        let config = &self.context.config;
        if warns_absent && !gone.is_empty() {
            let text = format!(
                "{step} waits for {}, not started yet in {}{}",
                ranks(&gone),
                config.destination.display(),
                if_alone(config)
            );
            self.context.event_log.warn("waiting", Some(step.0), text);
        }
        if warns_silent {
            let mut waiting = locked(&self.absent.0);
            // Ranks that have not started yet may be silent later, so look again after the same time.
            (waiting.warned_silent, waiting.step) = (!here.is_empty(), None);
        }
        if warns_silent && !here.is_empty() {
            let text = format!(
                "{step} has waited {} s for {}: a checkpoint is complete only when every rank has saved \
                 it, so call save on every rank, also with `ranks=[0]`. If you do, look for a failed \
                 save in the other ranks' logs",
                silent_for.as_secs(),
                ranks(&here),
            );
            self.context.event_log.warn("waiting", Some(step.0), text);
        }
        Ok(())
    }
}

/// Advice for a process to which no other rank will come. Empty if all ranks were given the id of this
/// start, because then there are others for certain.
pub(crate) fn if_alone(config: &Config) -> &'static str {
    match config.attempt_id {
        None => "; if this process is the job's only one, give it rank=0, world_size=1",
        Some(_) => "",
    }
}
