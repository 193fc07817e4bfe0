//! Saves that a script has made after its loop was stopped, such as `save(total)` after a `break`.
//!
//! Nobody knows whether such a step was trained. The trainer stores it with a tag that names the stop's step.
//!
//! The step in which a script has left `Checkpointer.loop` is one of these, and has a second tag. Its
//! number is right, so it is the newest one for a reader. But it may be half trained, so no start falls
//! back to it.
//!
//! # Invariants
//!
//! - The run resumes from the stop's step (`catalog::resume`), unless the user names the later one.
//! - No tier deletes the stop's step because of the later one (`catalog::holds`).
//! - The tag is in the manifests, so no crash and no lost node separates it from its checkpoint.

use crate::{
    error::{ErrorKind, Result},
    format::{
        manifest::{Meta, head::Head},
        paths::CheckpointKey,
    },
    ids::Rank,
    tier::{Tier, find_record},
};

const TAG: &str = "tierkeep.stopped_at:";
const LEFT_TAG: &str = "tierkeep.left_loop";

/// The stop's step, if the checkpoint was saved after a stop.
pub(crate) fn stopped_at(key: &CheckpointKey, meta: &Meta) -> Option<u64> {
    let mut steps = meta.tags.iter().filter_map(|tag| tag.strip_prefix(TAG)?.parse().ok());
    steps.find(|step| *step < key.step.0)
}

/// Whether the checkpoint has the step in which a script has left its loop.
pub(crate) fn is_left_step(meta: &Meta) -> bool {
    meta.tags.iter().any(|tag| tag == LEFT_TAG)
}

/// [`stopped_at`] by the nearest readable manifest of `rank`.
///
/// # Errors
/// There is none, and a tier did not answer.
pub(crate) fn read_stopped_at(
    tiers: &[&dyn Tier],
    key: &CheckpointKey,
    rank: Rank,
) -> Result<Option<u64>> {
    Ok(read_manifest(tiers, key, rank)?.and_then(|(meta, _)| stopped_at(key, &meta)))
}

/// The nearest readable manifest of `rank`: its metrics and tags, and its bytes.
///
/// # Errors
/// There is none, and a tier did not answer.
pub(crate) fn read_manifest(
    tiers: &[&dyn Tier],
    key: &CheckpointKey,
    rank: Rank,
) -> Result<Option<(Meta, Vec<u8>)>> {
    let mut result = Ok(None);
    for tier in tiers {
        match find_record(*tier, &key.manifest(rank)) {
            Ok(Some(bytes)) => {
                let head = Head::of(&bytes);
                if head != Head::default() {
                    return Ok(Some((head.meta, bytes)));
                }
            }
            Err(e) if e.kind() == ErrorKind::Unavailable => result = Err(e),
            Ok(None) | Err(_) => {}
        }
    }
    result
}
