//! Finds an attempt that went on saving after a later start had replaced it, because it was cut off.
//!
//! The records then show one history, in which the later attempt abandons those steps. But its leader never
//! saw them, and nobody has chosen to give them up.
//!
//! # Invariants
//!
//! - If such a step is durable and higher than the resume point, the start fails and names both.
//! - Steps that a later start has given up knowingly stop no start: by `fresh`, a rollback or `accept_older`,
//!   or because they were damaged. The same is assumed of a start by an earlier release.

use super::{around::ResumeTiers, evidence::Evidence};
use crate::{catalog::attempt::Attempts, error::Error, format::paths::CheckpointKey};

/// The error of a start that would resume from `chosen`, if that leaves such a step behind.
pub(super) fn refusal(
    around: &ResumeTiers<'_>,
    evidence: &Evidence,
    attempts: &Attempts,
    chosen: Option<&CheckpointKey>,
) -> Option<Error> {
    let lineage = attempts.lineage(chosen);
    let head = lineage.head()?;
    let is_unseen = |key: &&CheckpointKey| {
        let mut later = attempts.newest_first().take_while(|one| one.number > key.attempt.number);
        chosen.is_none_or(|chosen| chosen.step < key.step)
            && key.attempt.number < head.number
            && !lineage.contains(key)
            && later.all(|one| attempts.start_info(&one).is_some_and(|info| info.took_newest))
            && evidence.lacking(attempts, key).is_some_and(|lacking| lacking.is_empty())
    };
    let unseen = evidence.sealed.iter().chain(&evidence.on_peers).filter(is_unseen).max()?;
    let keep = |key: &CheckpointKey| {
        let (step, attempt, nodes) = (key.step.0, key.attempt.number, around.place_of(key));
        format!(
            "To keep {key}{nodes}, call restore(state, step={step}, \
             attempt={attempt}, rollback=True) once"
        )
    };
    Some(Error::invalid(format!(
        "{} has 2 histories (diverged series of checkpoints), because attempt {} has saved steps \
         that {head} could not reach. {}. {}",
        around.destination.display(),
        unseen.attempt.number,
        keep(unseen),
        chosen.map_or("To start at step 0, use fresh=True".into(), keep),
    )))
}
