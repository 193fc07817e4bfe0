//! Calls an [`AgentServer`] from async code. Its methods block, so they run on tokio's blocking threads.
//!
//! # Invariants
//!
//! - An [`BlockingCalls`] runs a limited number of calls at a time. A call that hangs keeps its permit, so
//!   that repeated requests cannot use up the threads.
//! - The caller gets a result or an error within its time limit.

use std::{sync::Arc, time::Duration};

use tierkeep::{Error, Result, agent::server::AgentServer};
use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

/// Runs calls to an [`AgentServer`]. Clones share one limit.
#[derive(Clone, Debug)]
pub(super) struct BlockingCalls {
    host: Arc<AgentServer>,
    room: Arc<Semaphore>,
}

impl BlockingCalls {
    /// `at_once` is the number of calls that may run at a time.
    pub(super) fn new(host: Arc<AgentServer>, at_once: usize) -> Self {
        Self { host, room: Arc::new(Semaphore::new(at_once)) }
    }

    /// Runs `question` and returns its result, or [`Error::Deadline`] after `within`.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        within: Duration,
        question: impl FnOnce(&AgentServer) -> T + Send + 'static,
    ) -> Result<T> {
        let host = self.host.clone();
        let room = self.room.clone();
        let answered = async move {
            let place = room.acquire_owned().await;
            let asked = spawn_blocking(move || {
                let answer = question(&host);
                drop(place); // Only now, because a call goes on after its caller's time limit.
                answer
            });
            asked
                .await
                .map_err(|e| Error::Bug(format!("a background task of the agent failed: {e}")))
        };
        timeout(within, answered).await.unwrap_or_else(|_| {
            Err(Error::Deadline {
                what: "the agent to answer".into(),
                seconds: within.as_secs_f64(),
                missing: String::new(),
            })
        })
    }
}
