//! Notices that the agents have written the newest step to their disks, after a node of the job was lost
//! (`persist::disk_replicas::rescue`). The lane itself can never seal that step, because a rank is missing.

use super::DiskLane;
use crate::{
    error::Result,
    persist::{outcome::Outcome, save::Level},
    util::notify::locked,
};

impl DiskLane {
    /// Looks for the agents' seal, while a drain waits for the step, or the lane for a lost node.
    pub(in crate::persist) fn watch_rescue(&self) -> Result<bool> {
        let Some((peers, key)) = self.peers.as_ref().zip(self.shards.newest()) else {
            return Ok(false);
        };
        let step = key.step.0;
        let is_stuck =
            || self.context.ask(|plan| plan.is_due_for_disk(step)) && peers.lost_node().is_some();
        let is_rescued = self.context.is_own(&key)
            && self.sealed().max(self.rescued()) < Some(step)
            && (self.context.schedule().is_expedited(step) || is_stuck())
            && self.has_seal(&key)?;
        if is_rescued {
            locked(&self.state).rescued = Some(step);
            self.shards.set_outcome(step, Level::Disk, Outcome::Reached);
        }
        Ok(is_rescued)
    }

    /// The last step for which it has found one.
    pub(in crate::persist) fn rescued(&self) -> Option<u64> {
        locked(&self.state).rescued
    }
}
