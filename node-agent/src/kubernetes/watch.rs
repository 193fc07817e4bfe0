//! Follows the state of this node's Node: reads it, watches it, and reads it again after each watch.
//!
//! # Invariants
//!
//! - Each reported state was the Node's state at some moment, and no older one follows a newer one.
//! - If the server cannot be reached, the last known state stays. The agent tries again, less and less often.
//! - If a thousand agents lose the server at once, they do not come back at once.

use std::time::Duration;

use tierkeep::util::{
    backoff::Backoff,
    clock::{Clock, SystemClock},
};
use tokio::{sync::watch, time::sleep};

use super::{Api, Change, node::Node};

/// The pause before another try.
const AGAIN: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// A watch that ends sooner counts as a failed try, even without an error. A proxy may cut every watch.
const WATCH_MIN: Duration = Duration::from_secs(10);

/// What is known of the Node.
#[derive(Clone, Debug, Default)]
pub(crate) enum NodeStatus {
    /// No request has ended yet.
    #[default]
    Nothing,
    /// A request has failed, and no state is known yet.
    Away,
    /// The Node's last known state.
    Is(Box<Node>),
    /// The Node existed, and was deleted.
    Deleted,
}

/// Reports the state of the Node `name` to `sender`, for as long as that has receivers.
pub(crate) async fn follow(api: Api, name: String, sender: watch::Sender<NodeStatus>) {
    let mut pause = AGAIN.min;
    let mut trouble = None;
    while !sender.is_closed() {
        let began = SystemClock.monotonic();
        match follow_once(&api, &name, &sender).await {
            Ok(()) => {
                if trouble.take().is_some() {
                    tracing::info!("the API server reports on this node again");
                }
            }
            Err(e) => {
                sender.send_if_modified(|status| {
                    let first = matches!(status, NodeStatus::Nothing);
                    if first {
                        *status = NodeStatus::Away;
                    }
                    first
                });
                let why = format!("{e:#}");
                if trouble.as_ref() != Some(&why) {
                    tracing::warn!(
                        "could not learn from the API server whether this node is leaving: {why}"
                    );
                    trouble = Some(why);
                }
            }
        }
        if SystemClock.monotonic().saturating_sub(began) >= WATCH_MIN {
            pause = AGAIN.min;
        }
        sleep(pause + spread(pause)).await;
        pause = AGAIN.after(pause);
    }
}

/// Reports the state until the server ends the watch.
async fn follow_once(
    api: &Api,
    name: &str,
    sender: &watch::Sender<NodeStatus>,
) -> anyhow::Result<()> {
    let Some(node) = api.node(name).await? else {
        // If the Node has never been seen, its name is wrong, or it will be created later.
        if matches!(*sender.borrow(), NodeStatus::Nothing | NodeStatus::Away) {
            anyhow::bail!(
                "there is no Node {name:?}: set `node` to the name of this node in Kubernetes"
            );
        }
        sender.send_replace(NodeStatus::Deleted);
        sleep(AGAIN.max / 4).await; // The Node may be created again, or the machine goes away.
        return Ok(());
    };
    let read = node.version();
    sender.send_replace(NodeStatus::Is(Box::new(node)));
    let mut changes = api.changes(name).await?;
    loop {
        let change = tokio::select! {
            change = changes.next() => change?,
            () = sender.closed() => return Ok(()),
        };
        match change {
            Some(Change::Is(node)) if node.version() < read => continue, // The cache is behind.
            Some(Change::Is(node)) => sender.send_replace(NodeStatus::Is(node)),
            Some(Change::Deleted) => sender.send_replace(NodeStatus::Deleted),
            None => return Ok(()),
        };
    }
}

/// A random time of at most `pause`.
fn spread(pause: Duration) -> Duration {
    let mut drawn = [0; 2];
    let _ = getrandom::fill(&mut drawn); // After an error the time is 0.
    pause.mul_f64(f64::from(u16::from_ne_bytes(drawn)) / f64::from(u16::MAX))
}
