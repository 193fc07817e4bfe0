//! Whether the ranks of a shared directory are on several nodes, and how a rank hears from its leader.

use std::sync::Arc;

use super::{
    COMPLETE,
    node::NodeView,
    store::{Backend, Store},
    topic::Topic,
};
use crate::error::Result;

#[derive(Debug)]
pub(crate) struct Topology {
    pub(super) store: Arc<Store>,
}

impl Topology {
    /// False if another node keeps the decisions, and its agent does not answer.
    pub(crate) fn leader_answers(&self) -> bool {
        let Backend::Home(remote) = &self.store.at else { return true };
        remote.ask_for(&Topic::Stop.name()).is_ok() && !remote.is_silent()
    }

    /// Whether another node keeps the decisions, and no news of them arrives. Asks nobody.
    pub(crate) fn misses_news(&self) -> bool {
        matches!(&self.store.at, Backend::Home(remote) if remote.is_feed_broken())
    }

    /// In a shared directory: records that some rank does not share the leader's RAM.
    pub(crate) fn record_several_nodes(&self) -> Result<()> {
        self.store.record(&Topic::SeveralNodes.name(), COMPLETE).map(drop)
    }

    /// Whether [`record_several_nodes`](Self::record_several_nodes) was called.
    pub(crate) fn has_several_nodes(&self) -> Result<bool> {
        Ok(self.store.get(&Topic::SeveralNodes.name())?.is_some())
    }

    /// Called at each save. Returns whether the ranks share a directory, and are on several nodes.
    pub(crate) fn look_for_other_nodes(&self) -> Result<bool> {
        self.store.node.as_ref().map_or(Ok(()), NodeView::look_for_other_nodes)?;
        self.expect_news();
        Ok(self.spans_nodes())
    }

    /// The last answer to that.
    pub(crate) fn spans_nodes(&self) -> bool {
        self.store.view().is_some()
    }

    /// This rank has done something that the leader will answer soon.
    pub(crate) fn expect_news(&self) {
        self.store.node.iter().for_each(NodeView::expect_news);
    }

    /// Whether this rank leaves it to the leader to look at other ranks' files in a shared directory. That
    /// ends when a newer start has deleted the decisions.
    pub(crate) fn relies_on_leader(&self) -> Result<bool> {
        Ok(self.store.view().is_some_and(|node| !node.leads) && self.has_several_nodes()?)
    }
}
