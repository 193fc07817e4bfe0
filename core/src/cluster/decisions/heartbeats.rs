//! Heartbeats: decisions that only say that some rank still moves bytes of a step.
//!
//! # Invariants
//!
//! - The number of a step's heartbeats grows while any rank makes progress.
//! - Ranks that beat at the same time choose the same name, so that number does not grow with the job.

use std::sync::Arc;

use tierkeep_proto::peer::{self as wire, request::Ask};

use super::{COMPLETE, RankProgress, store::Store, topic::Topic};
use crate::{cluster::Peers, error::Result, ids::AttemptRef};

#[derive(Debug)]
pub(crate) struct Heartbeats {
    pub(super) store: Arc<Store>,
}

impl Heartbeats {
    pub(crate) fn count(&self, step: u64, towards: RankProgress) -> Result<usize> {
        Ok(self.store.names(&Topic::Heartbeat(towards).at(step))?.len())
    }

    /// Records a heartbeat, unless another rank has done so since there were `seen`. Returns their number.
    pub(crate) fn beat(&self, step: u64, towards: RankProgress, seen: usize) -> Result<usize> {
        let count = self.count(step, towards)?;
        if count > seen {
            return Ok(count);
        }
        self.store
            .record(&Topic::Heartbeat(towards).at(step).with(count), COMPLETE)
            .map(|_| count + 1)
    }
}

/// The heartbeat of a rank that still fetches its shard of the resumed `step`, for which all lanes wait.
/// It cannot read the decisions yet, so `number` comes from the time since its start.
pub(crate) fn beat_while_fetching(peers: &Peers, attempt: &AttemptRef, step: u64, number: u128) {
    let Some(led) = peers.cluster.led(&peers.location).filter(|led| led.record.attempt == *attempt)
    else {
        return;
    };
    for towards in [RankProgress::Held, RankProgress::OnDisk] {
        let name =
            Topic::Heartbeat(towards).at(step).with(format_args!("fetch{number}")).to_string();
        let beat = wire::Decide {
            attempt: attempt.dir(),
            name,
            text: Some(COMPLETE.into()),
            remove: false,
        };
        if let Err(e) = peers.ask_leader(&led.node, Ask::Decide(beat)) {
            return tracing::debug!("could not report the progress of a fetch: {}", e.chain());
        }
    }
}
