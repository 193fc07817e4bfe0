//! What the disk lane asks about replicas in RAM, because their holder writes the disk replica from there.

use super::PeerLane;
use crate::util::notify::locked;

impl PeerLane {
    /// Whether another node will soon have this rank's shard of `step` in RAM. `may_be_chosen`: the leader
    /// may not have chosen the step yet.
    pub(in crate::persist) fn is_about_to_send(&self, step: u64, may_be_chosen: bool) -> bool {
        if self.replicas == 0 || self.peers.members().alive.len() < 2 {
            return false;
        }
        let state = locked(&self.state);
        let is_next = match &state.now {
            Some(now) => now.step < step || (now.step == step && !now.own_done),
            None => may_be_chosen && self.chosen() < Some(step),
        };
        is_next && !state.trouble && !state.has_parity
    }

    /// A node that holds the shard that was sent last.
    pub(in crate::persist) fn first_holder(&self) -> Option<String> {
        locked(&self.state).receipts.first().map(|receipt| receipt.node.clone())
    }
}
