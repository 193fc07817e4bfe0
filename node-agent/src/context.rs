//! Opens the run that a command works on, and selects its checkpoint.

use std::{io::Write, path::Path};

use tierkeep::{
    agent::client::reader::Access,
    catalog::commit::TierListing,
    catalog::{availability::Availability, resume_point::ResumeRequest},
    format::paths::CheckpointKey,
    ids::Step,
    restore::reader::{Overview, Purpose, Reader, StepInfo},
    tier::{TierKind, object::address::Options},
};

use crate::{
    cli::{CheckpointArgs, StepChoice},
    exit::{Failure, NOT_FOUND, print_line},
};

/// What every command on a run needs.
pub(crate) struct Context<'a> {
    pub(crate) dest: &'a Path,
    pub(crate) ram_dir: Option<&'a Path>,
    /// Options for the bucket, if the run is in one.
    pub(crate) options: &'a Options,
    pub(crate) json: bool,
    pub(crate) out: &'a mut dyn Write,
}

impl Context<'_> {
    pub(crate) fn access(&self) -> Access {
        Access::new(None, self.ram_dir)
    }

    /// The run, as all nodes have it now.
    pub(crate) fn open(&self) -> Result<Reader, Failure> {
        let reader = self.access().open(self.dest, self.options)?.refreshed()?;
        if let Some(why) = reader.doubt_about_tenant() {
            print_line(&format!("warning: {why}"));
        }
        Ok(reader)
    }

    /// For a command that changes the run.
    pub(crate) fn warn_of_unreached(&self, reader: &Reader) {
        if let Some(nodes) = reader.unreached().filter(|_| reader.home().kind() == TierKind::Disk) {
            let run = self.dest.display();
            print_line(&format!(
                "warning: could not reach {nodes}, which may also have {run}: repeat this \
                 when agents run on all nodes"
            ));
        }
    }

    /// See [`Reader::overview_checking`].
    pub(crate) fn overview(
        &self,
        is_checked: impl Fn(u64) -> bool,
    ) -> Result<(Reader, Overview), Failure> {
        overview_of(&self.open()?, is_checked)
    }
}

/// The same as [`Context::overview`], for a run that is open already.
pub(crate) fn overview_of(
    reader: &Reader,
    is_checked: impl Fn(u64) -> bool,
) -> Result<(Reader, Overview), Failure> {
    let is_sound = |info: &StepInfo| !matches!(info.reach, Availability::Broken(_));
    let is_good = |view: &Overview| view.trouble.is_empty() && view.steps.iter().all(is_sound);
    Ok(reader.settled(|reader| reader.overview_checking(&is_checked), is_good)?)
}

/// The number of the step that `which` names, if it names one.
pub(crate) fn named_step(reader: &Reader, which: &CheckpointArgs) -> Result<Option<u64>, Failure> {
    let no_best = || {
        let hint =
            "a job records one with keep_best, metric and mode. `tierkeep ls` lists the steps";
        Failure::own(NOT_FOUND, "the run has no best step", hint)
    };
    let number = |choice| match choice {
        StepChoice::Number(step) => Ok(step),
        StepChoice::Best => reader.best_step().map(|(step, _)| step).ok_or_else(no_best),
    };
    which.step.map(number).transpose()
}

/// The checkpoint that `which` selects, and the ranks that saved it. Prints a warning for each checkpoint
/// that was skipped.
pub(crate) fn choose(
    reader: &mut Reader,
    which: &CheckpointArgs,
    purpose: Purpose,
) -> Result<(CheckpointKey, Vec<u32>), Failure> {
    let request = ResumeRequest {
        step: named_step(reader, which)?.map(Step),
        attempt: which.attempt,
        accept_older: false,
    };
    let (key, savers, skipped);
    (*reader, (key, savers, skipped)) = reader.choose_now(&request, purpose)?;
    for why in skipped {
        print_line(&format!("warning: skipped {why}"));
    }
    let mut listings =
        reader.tiers().into_iter().filter_map(|tier| TierListing::of(tier, &key).ok());
    if which.step.is_none() && listings.any(|listing| listing.non_finite) {
        print_line(&format!(
            "warning: {key} has NaN or infinity: `tierkeep ls` shows the last step without them"
        ));
    }
    Ok((key, savers))
}

/// The ranks whose shards belong to the checkpoint, as far as they are known.
pub(crate) fn savers(info: &StepInfo) -> Vec<u32> {
    let mut ranks: Vec<u32> = info.shards.iter().map(|s| s.rank.0).collect();
    if let Availability::Complete(savers) | Availability::Unfinished(savers) = &info.reach {
        ranks.extend(savers);
    }
    ranks.sort_unstable();
    ranks.dedup();
    ranks
}
