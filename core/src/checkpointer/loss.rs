//! Tells a rank that the job has lost another one (`session::local::loss`). An older agent knows of none.

use super::Checkpointer;
use crate::session::extension::{Reply, Request};

#[doc(hidden)]
impl Checkpointer {
    /// Records for the other ranks that this rank's script has failed.
    pub fn report_failure(&self) {
        self.ask_about_loss(Request::ReportFailure);
    }

    /// The rank or the node that the job is known to have lost, in words. `suspects` are other ranks whose
    /// file locks reach this node.
    #[must_use]
    pub fn find_loss(&self, suspects: Vec<u32>) -> Option<String> {
        self.ask_about_loss(Request::FindLoss { suspects })?.loss
    }

    fn ask_about_loss(&self, request: Request) -> Option<Reply> {
        if self.config().is_lone() || !self.inner.context().is_ours() {
            return None;
        }
        let reply = self.inner.owner.running_attempt()?.request(request);
        reply.inspect_err(|e| tracing::debug!("could not ask about lost ranks: {}", e.chain())).ok()
    }
}
