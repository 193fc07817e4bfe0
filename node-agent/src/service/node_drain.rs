//! Watches this node's Kubernetes Node, and annotates it.
//!
//! If the cluster is about to remove the node, this module informs [`Leaving`].
//! While the node has state that no bucket has, this module asks autoscalers to keep the node.
//!
//! A SIGTERM of the agent does not mean that the node is leaving: usually it comes from an upgrade. If the
//! node is leaving, `last_steps` says when the agent stops.
//!
//! # Invariants
//!
//! - The request to keep the node ends `node_hold` after the last progress, at the latest.
//! - Annotations that another client has set stay unchanged.
//! - The API server gets a request when training begins and when it has ended, not at each step.
//! - An agent that stops withdraws its request.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tierkeep::{
    agent::server::{AgentServer, RankView},
    util::{
        clock::{Clock, SystemClock},
        files::write_note,
    },
};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{blocking::BlockingCalls, leaving::Leaving, node::NodeWatchSettings};
use crate::kubernetes::{
    HELD, is_conflict,
    watch::{NodeStatus, follow},
};

/// The text of [`HELD`] on a node that stays, and on one that is leaving.
const STAYS: &str = "it has state of a training run that no bucket has";
const LEAVES: &str =
    "it is leaving, and the agent copies the newest steps to other nodes and the bucket";

/// The annotations that make autoscalers keep a Node.
const HOLDS: [(&str, &str); 2] = [
    ("cluster-autoscaler.kubernetes.io/scale-down-disabled", "true"),
    ("karpenter.sh/do-not-disrupt", "true"),
];

/// The file with the node's labels, for the next agent. It lies in the directory of the ram tier.
const COPY: &str = ".node-labels.json";

/// How long a starting agent waits for the API server, if no earlier agent has saved the labels.
const FIRST_WITHIN: Duration = Duration::from_secs(5);

/// The same if an earlier agent has saved them.
const AGAIN_WITHIN: Duration = Duration::from_secs(1);

/// Time between two checks whether the node is to be kept, and before a failed request is repeated.
const LOOK: Duration = Duration::from_secs(2);
const AGAIN: Duration = Duration::from_secs(30);

const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// How long an agent that stops waits for the API server.
const ENDING_WITHIN: Duration = Duration::from_secs(3);

/// Watches the Node and reports its changes.
pub(super) struct Departure {
    watching: NodeWatchSettings,
    node_status: watch::Receiver<NodeStatus>,
    following: JoinHandle<()>,
    copy: PathBuf,
}

impl Departure {
    /// Starts to watch the Node. Also returns where the node is: as the API server reports it, or, if that
    /// does not answer in time, as the last agent saved it.
    pub(super) async fn begin(
        watching: &NodeWatchSettings,
        ram_dir: &Path,
    ) -> (Self, BTreeMap<String, String>) {
        let (sender, mut node_status) = watch::channel(NodeStatus::Nothing);
        let api = watching.api.clone();
        let name = watching.name.clone();
        let following = tokio::spawn(follow(api, name, sender));
        // Client processes wait meanwhile. If the API server refuses or cannot be reached, this ends early.
        let first = node_status.wait_for(|node_status| !matches!(node_status, NodeStatus::Nothing));
        let copy = ram_dir.join(COPY);
        let within = if copy.exists() { AGAIN_WITHIN } else { FIRST_WITHIN };
        let _ = timeout(within, first).await;
        let places = match &*node_status.borrow() {
            NodeStatus::Is(node) => Some(node.places(&watching.labels)),
            _ => None,
        };
        let places = places.or_else(|| {
            let kept = serde_json::from_slice(&std::fs::read(&copy).ok()?).ok();
            if kept.is_some() {
                tracing::info!(
                    "using this node's labels as they were recorded before the agent restarted"
                );
            }
            kept
        });
        let watching = watching.clone();
        (Self { watching, node_status, following, copy }, places.unwrap_or_default())
    }

    /// Informs `leaving` whether the node is leaving, and autoscalers whether to keep it, until
    /// `ending` completes. The two run side by side, so that a slow answer to an annotation does not delay
    /// the news that the node is leaving.
    pub(super) async fn serve(
        self,
        host: Arc<AgentServer>,
        leaving: Arc<Leaving>,
        ending: impl Future<Output = ()>,
    ) {
        let asking = BlockingCalls::new(host.clone(), 1);
        let mut hold = Hold::new(self.watching.hold);
        tokio::select! {
            () = self.watch(&leaving) => {}
            () = self.hold_on(&leaving, &asking, &mut hold) => {}
            () = ending => {}
        }
        self.following.abort();
        if hold.may_be_asked() {
            let nothing = BTreeMap::new();
            let released = self.watching.api.annotate(&self.watching.name, &nothing);
            match timeout(ENDING_WITHIN, released).await {
                Ok(Ok(())) => {}
                // The next agent withdraws the request, or keeps it.
                Ok(Err(e)) => {
                    tracing::warn!(
                        "could not withdraw the request that autoscalers keep this node: {e:#}"
                    )
                }
                Err(_) => tracing::warn!(
                    "timed out withdrawing the request that autoscalers keep this node"
                ),
            }
        }
    }

    /// Reports the Node after each change, and every [`LOOK`]. Never returns.
    async fn watch(&self, leaving: &Leaving) {
        let mut node_status = self.node_status.clone();
        loop {
            let now = node_status.borrow_and_update().clone();
            self.report(&now, leaving);
            tokio::select! {
                Ok(()) = node_status.changed() => {}
                () = sleep(LOOK) => {}
            }
        }
    }

    /// Checks after each change, and every [`LOOK`], whether autoscalers are to keep the node. Never returns.
    async fn hold_on(&self, leaving: &Leaving, asking: &BlockingCalls, hold: &mut Hold) {
        let mut node_status = self.node_status.clone();
        loop {
            // The Node shows what is in force: an earlier agent may have set the annotation, and somebody may
            // have removed it.
            let why = if leaving.for_certain().is_some() { LEAVES } else { STAYS };
            if let NodeStatus::Is(node) = &*node_status.borrow_and_update() {
                hold.is_asked = Some(node.annotation(HELD).is_some());
                hold.is_outdated = node.annotation(HELD) != Some(why);
            }
            if self.watching.hold.is_zero() {
                hold.wanted = false;
            } else {
                match asking.ask(ANSWER_WITHIN, AgentServer::ranks).await {
                    Ok(ranks) => hold.update(&ranks, SystemClock.monotonic()),
                    Err(e) => tracing::debug!(
                        "could not check which checkpoints this node holds: {}",
                        e.chain()
                    ),
                }
            }
            self.ask_autoscalers(hold, why).await;
            tokio::select! {
                Ok(()) = node_status.changed() => {}
                () = sleep(LOOK) => {}
            }
        }
    }

    /// Reports `node_status`, the last known state of the Node.
    fn report(&self, node_status: &NodeStatus, leaving: &Leaving) {
        let (why, places) = match node_status {
            NodeStatus::Nothing | NodeStatus::Away => return,
            NodeStatus::Deleted => (Some("its Node was deleted".to_owned()), None),
            NodeStatus::Is(node) => {
                (node.leaving(&self.watching.taints), Some(node.places(&self.watching.labels)))
            }
        };
        if let Some(places) = &places {
            self.keep(places);
        }
        let is_cordoned = matches!(node_status, NodeStatus::Is(node) if node.is_cordoned());
        leaving.by_node(why, is_cordoned, places.as_ref());
    }

    /// Saves the labels for the next agent. If this fails, that agent waits for the API server.
    fn keep(&self, places: &BTreeMap<String, String>) {
        let bytes = serde_json::to_vec(places).unwrap_or_default();
        if let Err(e) = write_note(&self.copy, &bytes) {
            tracing::warn!("could not save {}: {}", self.copy.display(), e.chain());
        }
    }

    async fn ask_autoscalers(&self, hold: &mut Hold, why: &str) {
        let now = SystemClock.monotonic();
        let Some(wanted) = hold.wants(now) else { return };
        hold.asks = true; // Until the server has answered, the annotations may be set or not.
        let annotations = if wanted {
            HOLDS.into_iter().chain([(HELD, why)]).map(|(key, text)| (key, text.into())).collect()
        } else {
            BTreeMap::new()
        };
        let asked = self.watching.api.annotate(&self.watching.name, &annotations).await;
        let first = hold.was_answered(asked.is_ok(), now);
        match asked {
            Ok(()) => {
                let what = if wanted {
                    "must not remove this node yet, because it has state that no bucket has"
                } else {
                    "may remove this node"
                };
                tracing::info!("autoscalers {what}");
            }
            Err(e) if is_conflict(&e) && first => tracing::info!(
                "another client has set whether autoscalers may remove this node, and the agent \
                 leaves that unchanged: {e:#}"
            ),
            Err(e) if first => {
                tracing::warn!(
                    "could not tell autoscalers whether they may remove this node: {e:#}"
                );
            }
            Err(_) => {}
        }
    }
}

/// Decides whether autoscalers are to keep the node.
#[derive(Debug, Default)]
struct Hold {
    most: Duration,
    /// The ranks that had a step in no bucket, at the last check.
    seen: Vec<ExposedRank>,
    moved: Option<Duration>,
    wanted: bool,
    /// Whether the Node has the annotations; `None` until the API server has reported it.
    is_asked: Option<bool>,
    /// The annotation for people has another text than it should.
    is_outdated: bool,
    asked: Option<Duration>,
    failed: bool,
    /// A request to the API server is under way, or the last one failed.
    asks: bool,
}

/// A rank whose newest step is in no bucket: the run, the rank, and its newest steps in RAM, on disk and in
/// the bucket.
type ExposedRank = (PathBuf, u32, [Option<u64>; 3]);

impl Hold {
    fn new(most: Duration) -> Self {
        Self { most, ..Self::default() }
    }

    /// Updates `wanted` from the state of the ranks.
    fn update(&mut self, ranks: &[RankView], now: Duration) {
        let exposed = ranks.iter().filter(|rank| is_exposed(rank)).map(|rank| {
            let steps = [rank.in_ram, rank.on_disk, rank.to_bucket.sealed];
            (rank.destination.clone(), rank.rank, steps)
        });
        let seen: Vec<ExposedRank> = exposed.collect();
        if seen != self.seen {
            self.moved = Some(now);
            self.seen = seen;
        }
        let idle = self.moved.map_or(Duration::ZERO, |moved| now.saturating_sub(moved));
        // A bucket that keeps up with training has every step now and then. Keep the annotations meanwhile,
        // so that a thousand nodes do not send a request each time.
        let goes_on = self.is_asked == Some(true) && ranks.iter().any(|rank| rank.pid.is_some());
        self.wanted = (!self.seen.is_empty() || goes_on) && idle < self.most;
    }

    /// What to request of the API server now. `None` if nothing is to change, if the Node is not known yet,
    /// or if it is too early to repeat a failed request.
    fn wants(&self, now: Duration) -> Option<bool> {
        let may = !self.failed || self.asked.is_none_or(|asked| now.saturating_sub(asked) >= AGAIN);
        let differs = self.is_asked? != self.wanted || (self.wanted && self.is_outdated);
        (differs && may).then_some(self.wanted)
    }

    /// Whether the annotations may be set. A request without an answer may have taken effect.
    fn may_be_asked(&self) -> bool {
        self.is_asked == Some(true) || self.asks
    }

    /// Records the answer to a request. Returns whether to log it: each success, and the first failure in a
    /// row.
    fn was_answered(&mut self, good: bool, now: Duration) -> bool {
        let first = good || !self.failed;
        (self.failed, self.asked, self.asks) = (!good, Some(now), !good);
        if good {
            (self.is_asked, self.is_outdated) = (Some(self.wanted), false);
        }
        first
    }
}

/// Whether the rank's newest step is in no bucket, and the agent still has it in a slot or uploads it. Copies
/// in the nodes' RAM and on their disks do not count, because an autoscaler may remove a whole group of
/// nodes.
fn is_exposed(rank: &RankView) -> bool {
    let has = rank.slot_bytes > 0 || rank.to_bucket.sending.or(rank.to_bucket.next).is_some();
    has && rank.in_ram.max(rank.on_disk) > rank.to_bucket.sealed
}

#[cfg(test)]
mod tests {
    use tierkeep::agent::server::ToBucket;

    use super::*;

    /// A rank that has slots.
    fn rank(ram: Option<u64>, bucket: Option<u64>) -> RankView {
        let to_bucket = ToBucket { sealed: bucket, ..ToBucket::default() };
        let destination = "/ckpt/run".into();
        let slot_bytes = 1 << 20;
        RankView { destination, in_ram: ram, slot_bytes, to_bucket, ..RankView::default() }
    }

    const fn minutes(minutes: u64) -> Duration {
        Duration::from_secs(60 * minutes)
    }

    #[test]
    fn node_removal_is_blocked_while_a_checkpoint_is_not_uploaded() {
        let mut hold = Hold::new(minutes(15));
        hold.update(&[rank(None, None)], minutes(0));
        assert_eq!(hold.wants(minutes(0)), None, "nobody knows");
        hold.is_asked = Some(true);
        assert_eq!(hold.wants(minutes(0)), Some(false), "what an agent before it has left");
        assert!(hold.was_answered(true, minutes(0)));
        assert_eq!(hold.wants(minutes(0)), None);
        hold.update(&[rank(Some(5), Some(5)), rank(Some(5), Some(4))], minutes(1));
        assert_eq!(hold.wants(minutes(1)), Some(true));
        hold.was_answered(true, minutes(1));
        hold.update(&[rank(Some(5), Some(5)), rank(Some(5), Some(5))], minutes(2));
        assert_eq!(hold.wants(minutes(2)), Some(false));
    }

    #[test]
    fn node_annotation_does_not_flap_while_uploads_keep_up_with_training() {
        let mut hold = Hold::new(minutes(15));
        hold.is_asked = Some(false);
        let trains = |ram, bucket| RankView { pid: Some(7), ..rank(Some(ram), Some(bucket)) };
        hold.update(&[trains(5, 5)], minutes(0));
        assert_eq!(hold.wants(minutes(0)), None);
        hold.update(&[trains(6, 5)], minutes(1));
        assert_eq!(hold.wants(minutes(1)), Some(true));
        hold.was_answered(true, minutes(1));
        for minute in 2..60 {
            hold.update(&[trains(minute, minute - minute % 2)], minutes(minute));
            assert_eq!(hold.wants(minutes(minute)), None);
        }
        hold.update(&[rank(Some(60), Some(60))], minutes(60));
        assert_eq!(hold.wants(minutes(60)), Some(false), "it has ended");
    }

    #[test]
    fn node_removal_block_expires_after_the_last_progress() {
        let mut hold = Hold::new(minutes(15));
        for minute in 0..60 {
            hold.update(&[rank(Some(minute), None)], minutes(minute));
            assert!(hold.wanted, "it trains");
        }
        hold.update(&[rank(Some(59), None)], minutes(73));
        assert!(hold.wanted);
        hold.update(&[rank(Some(59), None)], minutes(74));
        assert!(!hold.wanted, "15 minutes after the last step");
        hold.update(&[rank(Some(60), None)], minutes(75));
        assert!(hold.wanted, "it trains again");
    }

    #[test]
    fn failing_api_server_is_retried_periodically_and_logged_once() {
        let mut hold = Hold::new(minutes(15));
        hold.was_answered(true, minutes(0));
        hold.update(&[rank(Some(1), None)], minutes(1));
        assert_eq!(hold.wants(minutes(1)), Some(true));
        assert!(hold.was_answered(false, minutes(1)));
        assert_eq!(hold.wants(minutes(1)), None, "not at once");
        assert_eq!(hold.wants(minutes(2)), Some(true));
        assert!(!hold.was_answered(false, minutes(2)), "it was told");
        assert!(hold.was_answered(true, minutes(3)));
        assert_eq!(hold.wants(minutes(3)), None);
    }

    #[test]
    fn finished_rank_blocks_node_removal_only_while_it_is_uploading() {
        let mut rests = rank(None, Some(3));
        (rests.slot_bytes, rests.on_disk) = (0, Some(4));
        assert!(!is_exposed(&rests), "its job ended, and nobody carries it");
        rests.to_bucket.sending = Some(4);
        assert!(is_exposed(&rests));
    }
}
