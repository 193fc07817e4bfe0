//! What an agent does if it must stop while its node is leaving the cluster. No next agent will bring the
//! newest steps to safety, and each trainer may still save its last one. So the agent goes on until the
//! trainers have ended and the newest steps are on other nodes or in the bucket.
//!
//! # Invariants
//!
//! - On a node that stays, as during an upgrade, the agent stops at once.
//! - A second signal stops the agent at once. So does the end of the pod's grace period; no step is lost by
//!   that which would have been safe without the wait.

use std::{sync::Arc, time::Duration};

use tierkeep::agent::server::{AgentServer, RankView};
use tokio::time::sleep;

use super::{blocking::BlockingCalls, leaving::Leaving};

/// The kubelet stops pods and reports that its host is shutting down at the same moment. The report takes a
/// little longer.
const NEWS_WITHIN: Duration = Duration::from_millis(500);

const LOOK: Duration = Duration::from_millis(200);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Returns when this agent may stop. `has_peers`: other agents are alive.
pub(super) async fn bring_to_safety(
    host: &Arc<AgentServer>,
    leaving: &Leaving,
    has_peers: impl Fn() -> bool,
) {
    let mut waited = Duration::ZERO;
    let why = loop {
        match leaving.for_certain() {
            Some(why) => break why,
            None if waited >= NEWS_WITHIN => return,
            None => {
                sleep(LOOK / 4).await;
                waited += LOOK / 4;
            }
        }
    };
    tracing::info!(
        "received a signal to stop, and this node is leaving the cluster ({why}): the agent stops \
         when the trainers have ended and their newest steps are on other nodes or in the bucket"
    );
    let asking = BlockingCalls::new(host.clone(), 1);
    let mut last = String::new();
    loop {
        let open = match asking.ask(ANSWER_WITHIN, AgentServer::ranks).await {
            Ok(ranks) => {
                let has_peers = has_peers();
                ranks.iter().find_map(|rank| waits_for(rank, has_peers))
            }
            Err(e) => Some(format!("the ranks do not answer: {}", e.chain())),
        };
        let Some(open) = open else { break };
        if open != last {
            tracing::info!("{open}");
            last = open;
        }
        sleep(LOOK).await;
    }
    tracing::info!("the newest steps of all ranks are safe");
}

/// What the agent waits for because of this rank.
fn waits_for(rank: &RankView, has_peers: bool) -> Option<String> {
    let name = format!("rank {} of {}", rank.rank, rank.destination.display());
    if let Some(pid) = rank.pid {
        // The kernel reports 0 for a process of another container.
        let who = if pid == 0 { "its trainer".into() } else { format!("process {pid}") };
        return Some(format!("{name}: waiting for {who}, which may save once more"));
    }
    let newest = rank.in_ram.max(rank.on_disk)?;
    let on_peers = rank.on_peers.filter(|_| has_peers);
    if on_peers.max(rank.to_bucket.sealed) >= Some(newest) {
        return None;
    }
    let to = match (&rank.bucket, has_peers && rank.copies_wanted > 0) {
        (Some(bucket), _) => format!("in {bucket}"),
        (None, true) => "on other nodes".into(),
        (None, false) if rank.on_disk < Some(newest) => "on disk".into(),
        (None, false) => return None, // There is no better place.
    };
    Some(format!("{name}: waiting until step {newest} is {to}"))
}

#[cfg(test)]
mod tests {
    use tierkeep::agent::server::ToBucket;

    use super::*;

    #[test]
    fn agent_shutdown_waits_only_for_steps_that_can_still_be_saved() {
        let rank = RankView { in_ram: Some(7), on_disk: Some(5), ..RankView::default() };
        let reason = |rank: &RankView, has_peers| waits_for(rank, has_peers).unwrap_or_default();
        assert!(reason(&rank, false).contains("step 7 is on disk"));
        assert_eq!(reason(&RankView { on_disk: Some(7), ..rank.clone() }, false), "");
        assert!(reason(&RankView { pid: Some(17), ..rank.clone() }, false).contains("process 17"));
        assert_eq!(reason(&RankView::default(), true), "", "a rank without any step");

        let peers = RankView { copies_wanted: 1, on_peers: Some(6), ..rank.clone() };
        assert!(reason(&peers, true).contains("step 7 is on other nodes"));
        assert!(reason(&peers, false).contains("on disk"), "there are no other nodes");
        assert_eq!(reason(&RankView { on_peers: Some(7), ..peers.clone() }, true), "");

        let sealed = |sealed| ToBucket { sealed: Some(sealed), ..ToBucket::default() };
        let bucket = RankView { bucket: Some("s3://b/run".into()), to_bucket: sealed(6), ..rank };
        assert!(reason(&bucket, true).contains("step 7 is in s3://b/run"));
        assert_eq!(reason(&RankView { to_bucket: sealed(7), ..bucket }, true), "");
    }
}
