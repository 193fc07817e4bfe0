//! A network for unit tests, on which a function answers every request.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use tierkeep_proto::peer::{Reply, Request};

use super::{ChunkSink, Chunks, Network, Peers, RunLocation, Ticket, placement::Node};
use crate::{error::Result, tier::Source};

struct FakeNetwork<F>(F);

/// Peers whose requests go to `answer`, with the name of the node.
pub(super) fn peers<F>(answer: F) -> Peers
where
    F: Fn(&str, Request) -> Result<Reply> + Send + Sync + 'static,
{
    let location = RunLocation::new("/runs/gpt".into(), 0, 0, vec![]).expect("a run");
    Peers { network: Arc::new(FakeNetwork(answer)), location, cluster: Arc::default() }
}

impl<F> fmt::Debug for FakeNetwork<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a network for a test")
    }
}

impl<F: Fn(&str, Request) -> Result<Reply> + Send + Sync> Network for FakeNetwork<F> {
    fn me(&self) -> String {
        "me".into()
    }
    fn nodes(&self) -> Vec<Node> {
        Vec::new()
    }
    fn is_settled(&self) -> bool {
        true
    }
    fn lost(&self) -> Vec<String> {
        Vec::new()
    }
    fn leaving(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }
    fn ask(&self, node: &str, request: Request, _: Duration) -> Result<Reply> {
        (self.0)(node, request)
    }
    fn push(&self, _: &str, _: &Ticket, _: &dyn Source, _: &Chunks<'_>) -> Result<()> {
        unreachable!("no chunks here")
    }
    fn pull(&self, _: &str, _: &Ticket, _: &dyn ChunkSink, _: &Chunks<'_>) -> Result<()> {
        unreachable!("no chunks here")
    }
}
