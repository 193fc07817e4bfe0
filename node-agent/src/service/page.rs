//! The status page of a node and its cluster, for people, and its data as JSON.
//!
//! The page is one file that loads nothing from other servers. It reads the JSON every few seconds.
//!
//! # Invariants
//!
//! - If the other agents cannot be asked, the page gives the reason in place of their data, and shows the
//!   rest.

use std::{path::PathBuf, sync::Mutex, time::Duration};

use serde_json::{Value, json};
use tierkeep::{
    Result,
    util::clock::{Clock, SystemClock},
};
use tokio::time::sleep;

use super::{
    health::Recent,
    history::{EVERY, History},
    status::StatusReader,
};
use crate::status_json;

/// The page itself.
pub(super) const HTML: &str = include_str!("page.html");

/// The browser may connect only to the agent, and run only the script in the page.
pub(super) const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src data:; \
     style-src 'unsafe-inline'; script-src 'unsafe-inline'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";

/// Collects the data of the page.
pub(super) struct Page {
    looking: StatusReader,
    socket: PathBuf,
    history: Mutex<History>,
    health: Recent,
}

impl Page {
    pub(super) fn new(looking: StatusReader, health: Recent, socket: PathBuf) -> Self {
        Self { looking, socket, history: Mutex::default(), health }
    }

    /// Takes a sample for the charts every few seconds. Never returns.
    pub(super) async fn watch(&self, within: Duration) {
        loop {
            match self.looking.status(within).await {
                Ok(status) => {
                    let mut history = self.history.lock().unwrap_or_else(|e| e.into_inner());
                    history.add(SystemClock.unix_ms(), &status);
                }
                Err(e) => {
                    tracing::debug!("could not collect data for the status page: {}", e.chain())
                }
            }
            sleep(EVERY).await;
        }
    }

    /// All data of the page.
    ///
    /// # Errors
    /// The agent server does not answer.
    pub(super) async fn data(&self, within: Duration) -> Result<Value> {
        let health = self.health.get().await;
        let status = self.looking.status(within).await?;
        let cluster = self.looking.cluster();
        let history = self.history.lock().unwrap_or_else(|e| e.into_inner()).columns();
        Ok(json!({
            "at_unix_ms": SystemClock.unix_ms(),
            "status": status_json::with_health(status_json::status(&self.socket, &status), &health),
            "cluster": status_json::cluster(&cluster, health.as_deref().ok()),
            "cluster_trouble": health.as_ref().err(),
            "history": history,
        }))
    }
}
