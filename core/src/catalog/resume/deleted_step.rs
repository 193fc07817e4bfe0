//! Keeps a start from resuming a step that the user has deleted from disk while RAM still has it.
//!
//! # Invariants
//!
//! - The start goes back only if the step was sealed on this very disk (`catalog::seal_notes`), all nodes and
//!   the bucket answer, no disk or bucket has a part of it, no newer step was saved, and a disk still has an
//!   older one. In any other case it resumes as usual, with a warning.
//! - It goes back by a rollback, so that later starts and other nodes need no note.

use std::path::PathBuf;

use super::{
    request::{Named, Target},
    sources::Sources,
};
use crate::{
    catalog::{
        attempt::Attempts,
        resume_point::{decide, lineage_of},
        seal_notes::{Absence, SealNotes},
        survey::{CheckpointListing, survey},
    },
    error::{ErrorKind, Result},
    format::paths::{ATTEMPTS, CheckpointKey},
    tier::TierKind,
    util::events::Event,
};

/// The newest step that was sealed on this node's disk, and that is now only elsewhere.
pub(super) struct DeletedStep {
    pub(super) key: CheckpointKey,
    /// The newest restorable checkpoint before it that was not deleted.
    older: Option<CheckpointKey>,
    /// Why the start does not go back to `older`.
    doubt: Option<&'static str>,
    home: PathBuf,
}

impl DeletedStep {
    /// # Errors
    /// A tier did not answer.
    pub(super) fn find(
        sources: &Sources<'_>,
        attempts: &Attempts,
        target: Target,
    ) -> Result<Option<Self>> {
        let abandons = matches!(target, Target::Fresh | Target::Rollback(_));
        let (Some(last), Some((ram_dir, home)), false) =
            (attempts.newest(), sources.dirs.clone(), abandons)
        else {
            return Ok(None);
        };
        let notes = SealNotes::at(ram_dir, home.clone(), last.attempt);
        let is_recent = |key: &CheckpointKey| last.parent.is_none_or(|parent| parent.key() <= *key);
        let Some(key) = notes.keys().pop_last().filter(is_recent) else { return Ok(None) };
        let Some(absence) = notes.absence(&key) else { return Ok(None) };
        if sources.home.list(ATTEMPTS)?.is_empty() {
            return Ok(None); // The whole run is gone from this disk.
        }
        let tiers = &sources.tiers;
        let mut found = survey(tiers)?;
        let lineage = lineage_of(tiers, &found, attempts)?;
        found.retain(|found| lineage.contains(&found.key) && !found.deleted());
        // The RAM and the disks of other nodes are both of the kind `Peer`.
        let other_disks = sources.others.map(|others| others.tiers()[1].address());
        let kinds = Vec::from_iter(tiers.iter().map(|tier| {
            if Some(tier.address()) == other_disks { TierKind::Disk } else { tier.kind() }
        }));
        let is_in = |found: &CheckpointListing, kind| {
            kinds.iter().zip(&found.listings).any(|(own, at)| *own == kind && !at.is_empty())
        };
        let (before, rest) = found.split_at(found.partition_point(|found| found.key < key));
        let (own, newer) = rest.split_at(rest.partition_point(|found| found.key == key));
        if rest.is_empty() || newer.iter().any(CheckpointListing::sealed) {
            return Ok(None);
        }
        let restorable = |found: &CheckpointListing| match decide(
            tiers,
            sources.home,
            attempts,
            &Named::of(&found.key).request(),
        ) {
            Ok(_) => Some(Ok(found.key.clone())),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => None,
            Err(e) => Some(Err(e)),
        };
        let is_durable = |found: &_| is_in(found, TierKind::Disk) || is_in(found, TierKind::Object);
        let left = before.iter().filter(|found| is_durable(found) || !notes.is_deleted(&found.key));
        let older = left.rev().find_map(restorable).transpose()?;
        // Nodes that only share a folder do not see each other's shards in RAM.
        let has_newer = newer.iter().find_map(restorable).transpose()?.is_some()
            || (!newer.is_empty()
                && sources.starter.map_or(Ok(false), |it| it.has_several_nodes(last))?);
        let is_node_away = sources.others.is_some_and(|others| others.liveness().is_incomplete());
        let doubts = [
            (absence == Absence::Unknown, "the folder may have been replaced by an older copy"),
            (has_newer, "a newer step was saved after it"),
            (own.iter().any(|own| is_in(own, TierKind::Object)), "the bucket still has it"),
            (own.iter().any(|own| is_in(own, TierKind::Disk)), "other nodes still have it on disk"),
            (is_node_away || !sources.silent.is_empty(), "a node or a tier does not answer"),
            (
                older.is_none()
                    || !before.iter().any(|it| it.sealed() && is_in(it, TierKind::Disk)),
                "no older step is left on disk",
            ),
            (
                !older.as_ref().is_some_and(|key| target.accepts(key)),
                "the job has asked for this step",
            ),
        ];
        let doubt = doubts.into_iter().find_map(|(applies, why)| applies.then_some(why));
        Ok(Some(Self { key, older, doubt, home }))
    }

    /// A step that was certainly deleted by the user.
    #[cfg(test)]
    pub(super) fn certain(key: CheckpointKey, older: CheckpointKey) -> Self {
        Self { key, older: Some(older), doubt: None, home: PathBuf::new() }
    }

    pub(super) fn goes_back_to(&self) -> Option<&CheckpointKey> {
        self.older.as_ref().filter(|_| self.doubt.is_none())
    }

    /// What a start that resumes from `parent` has done about the step.
    pub(super) fn warning(&self, parent: &CheckpointKey) -> Option<Event> {
        let step = self.key.step;
        let resumed = parent.step;
        let path = self.home.display();
        let warning = |text: String| Event::warning("deleted_step", Some(step.0), text);
        Some(match self.doubt {
            None => warning(format!(
                "{step} was deleted from {path}, so the run resumes from {resumed} and abandons the \
                 copy of {step} in memory"
            )),
            Some(_) if *parent < self.key => return None,
            Some(why) => {
                let (purpose, older) = match &self.older {
                    Some(older) => ("To go back", older.step.0),
                    None => ("To start over at step 0", 0),
                };
                let text = format!(
                    "{step} is no longer in {path}, but the run resumes from {resumed}, because {why}. \
                     {purpose}, use"
                );
                Event { go_back: Some(older), ..warning(text) }
            }
        })
    }
}
