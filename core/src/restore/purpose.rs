//! Chooses between the checkpoint that a start resumes from and a newer one that can only be read.

use crate::catalog::resume::{Checked, Plan};

/// What a reader wants the newest checkpoint for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To train on from it.
    Resume,
    /// To load or export it. That may be the step in which a script has left its loop.
    Read,
}

impl Purpose {
    pub(super) fn choice(self, plan: &Plan) -> &Checked {
        plan.left_step.as_deref().filter(|_| self == Self::Read).unwrap_or(&plan.found)
    }
}
