//! The leader's check that the run's folder does not belong to another URL.
//!
//! Ranks avoid such a folder (`checkpointer::folder`), but they may see less than the leader: they may lack
//! the bucket's credentials.

use crate::{
    catalog::{
        attempt::Attempts,
        folder_owner::{Facts, FolderTiers, Owner, owner},
        resume::Sources,
    },
    config::Config,
    error::{Error, Result},
    tier::TierKind,
};

/// Returns a warning if the owner is in doubt.
///
/// # Errors
/// The folder has steps of another URL.
pub(super) fn check_folder(config: &Config, sources: &Sources<'_>) -> Result<Option<String>> {
    let Some(bucket) = config.bucket_beside_usual_folder() else { return Ok(None) };
    let folder = &config.destination;
    let url = &bucket.url;
    let tiers = FolderTiers {
        rams: sources.on_nodes(TierKind::Ram),
        disks: sources.on_nodes(TierKind::Disk),
        are_remote: sources.others.is_some(),
    };
    let read_bucket = || Attempts::load(&[sources.bucket()?]).ok();
    let owner = owner(&Facts::gather(folder, &tiers, url, read_bucket)?);
    // The rules of a resume choose between two runs.
    if matches!(owner, Owner::Ours | Owner::Nobody | Owner::OtherRun) || !tiers.have_steps() {
        return Ok(None);
    }
    match owner.objection(folder, url) {
        Some(objection) => Err(Error::invalid(format!(
            "{url} cannot start, because {objection}. Give this job another disk=, or remove that \
             folder's checkpoints with `tierkeep rm {}`",
            folder.display()
        ))),
        None => Ok(owner.doubt(folder, url)),
    }
}
