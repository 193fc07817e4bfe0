//! Repairs replicas while the training runs. If a node that holds the newest step is lost or is being
//! drained, another node gets a replica, without waiting for the next step. So does the resumed step if a
//! holder has evicted it, because the first save may be far away.
//!
//! # Invariants
//!
//! - While a step is being sent to other nodes, nothing is repaired: that step makes up for
//!   the lost replicas.

use std::{collections::BTreeSet, time::Duration};

use super::PeerLane;
use crate::{
    error::Result,
    util::{clock::Deadline, notify::locked},
};

/// A node that is away for a shorter time is probably being restarted, so its replicas are not replaced.
const REPAIR_AFTER: Duration = Duration::from_secs(10);

/// Pause before nodes are asked again, if they had no room for the replicas of a node
/// that is being drained.
const FULL_PAUSE: Duration = Duration::from_secs(60);

/// How long a repair may take, so that a newer step does not wait for it.
const REPAIR_WITHIN: Duration = Duration::from_secs(10);

impl PeerLane {
    /// Sends the newest step that other nodes hold once more, if one of its holders is lost.
    pub(super) fn repair(&self) -> Result<bool> {
        let (complete, receipts) = {
            let state = locked(&self.state);
            let complete = self.complete().filter(|_| state.now.is_none());
            let receipts = state.adopted.values().flatten().chain(&state.receipts);
            (complete.map(|key| key.step.0), receipts.cloned().collect::<Vec<_>>())
        };
        let Some(step) = complete else { return Ok(false) };
        let is_parent = self.context.is_parent(step);
        let members = self.peers.members();
        let holders: BTreeSet<&String> = receipts.iter().map(|receipt| &receipt.node).collect();
        let others = members.staying.iter().any(|node| !holders.contains(node));
        // A node that is being drained counts as lost if another node could take its place.
        let is_safe = |node: &String| {
            members.staying.contains(node) || (members.alive.contains(node) && !others)
        };
        let now = self.context.clock.monotonic();
        {
            let mut state = locked(&self.state);
            let is_evicted = std::mem::take(&mut state.is_parent_evicted) && is_parent;
            if holders.into_iter().all(is_safe) && !is_evicted {
                state.below = None;
                return Ok(false);
            }
            let since = *state.below.get_or_insert(now);
            if now.saturating_sub(since) < REPAIR_AFTER && !is_evicted {
                return Ok(false);
            }
            state.below = Some(now);
        }
        let key = self.context.key_of(step);
        if !is_parent && self.shards.get(step).is_none() {
            return Ok(false);
        }
        let deadline = Deadline::after(&*self.context.clock, REPAIR_WITHIN);
        // Nodes that already hold a shard answer at once, without a transfer.
        let (_, receipts) = match self.protect(step, &deadline) {
            // A save may have overwritten the only slot. Its step makes up for the lost replicas.
            Err(_) if locked(&self.state).wanted == Some(step) => return Ok(false),
            sent => sent?,
        };
        let mut state = locked(&self.state);
        if self.complete().as_ref() == Some(&key) {
            state.holders.extend(receipts.iter().map(|receipt| receipt.node.clone()));
            // The nodes that stay may be full. Then try again later.
            let mut all = state.adopted.values().flatten().chain(&receipts);
            let stay = all.all(|receipt| members.staying.contains(&receipt.node));
            state.receipts = receipts;
            state.below = (!stay).then_some(now + FULL_PAUSE);
            if stay {
                tracing::info!("{key} has all its replicas again");
            }
        }
        Ok(true)
    }
}
