//! Tells a rank that the job has lost another one (`session::local::loss`).

use super::Checkpointer;
use crate::{error::Result, session::RunningAttempt};

impl Checkpointer {
    /// Records for the other ranks that this rank's script has failed.
    pub fn report_failure(&self) {
        self.ask_about_loss(|running| running.report_failure());
    }

    /// The rank or the node that the job is known to have lost, in words. `suspects` are other ranks whose
    /// file locks reach this node.
    #[must_use]
    pub fn find_loss(&self, suspects: Vec<u32>) -> Option<String> {
        self.ask_about_loss(|running| running.find_loss(suspects))?
    }

    fn ask_about_loss<T>(&self, ask: impl FnOnce(&dyn RunningAttempt) -> Result<T>) -> Option<T> {
        if self.config().is_lone() || !self.inner.context().is_ours() {
            return None;
        }
        let reply = ask(&*self.inner.owner.running_attempt()?);
        reply.inspect_err(|e| tracing::debug!("could not ask about lost ranks: {}", e.chain())).ok()
    }
}
