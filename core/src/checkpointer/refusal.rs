//! Passes the cause of one rank's failed restore to the other ranks.
//!
//! # Invariants
//!
//! - It is recorded only when the rank closes, because a program may catch the error and restore again.
//! - It is a decision of one attempt, so no later start sees it.
//! - Only a saving rank records it. The others can complete their checkpoints without any other rank.

use super::{Checkpointer, Inner};
use crate::{
    agent::client::has_connected_agent,
    session::{CloseMode, wait_for_late_ranks},
    tier::TierKind,
    util::notify::locked,
};

impl Checkpointer {
    /// Notes why this rank could not restore its state, or that it has.
    pub fn set_refusal(&self, why: Option<String>) {
        *locked(&self.inner.refusal) = why;
    }

    /// That text of a rank that has closed. `None` also if the agent is away.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        if self.config().is_lone() {
            return None;
        }
        self.inner.owner.running_attempt()?.find_refusal().ok()?
    }
}

impl Inner {
    /// Called before the session ends.
    pub(super) fn report_refusal(&self, how: CloseMode) {
        let context = self.context();
        let Some(why) = locked(&self.refusal).take() else { return };
        let Some(running) = self.owner.running_attempt() else { return };
        if context.config.is_lone() || !context.config.saves() {
            return;
        }
        if let Err(e) = running.refuse(why) {
            tracing::debug!(
                "could not report the failed restore to the other ranks: {}",
                e.chain()
            );
            return;
        }
        // A clean end waits for them anyway.
        if how == CloseMode::Failed
            && let Some(disk) = self.owner.tiers().iter().find(|it| it.kind() == TierKind::Disk)
        {
            wait_for_late_ranks(context, Some(running.record()), &**disk, has_connected_agent);
        }
    }
}
