//! A cluster of one, so that an agent without peers is checked by the same code.

use std::{sync::Arc, time::Duration};

use tierkeep_proto::peer as wire;

use super::PeerService;
use crate::{
    cluster::{ChunkSink, Chunks, Network, Ticket, placement::Node},
    error::{Error, Result},
    tier::Source,
    util::sys,
};

#[derive(Debug)]
pub(super) struct Loopback(pub(super) Arc<PeerService>);

impl Network for Loopback {
    fn me(&self) -> String {
        sys::host()
    }

    fn nodes(&self) -> Vec<Node> {
        vec![Node { name: self.me(), domains: Vec::new() }]
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn lost(&self) -> Vec<String> {
        Vec::new()
    }

    fn leaving(&self) -> std::collections::BTreeSet<String> {
        Default::default()
    }

    fn ask(&self, _: &str, request: wire::Request, _: Duration) -> Result<wire::Reply> {
        let location =
            self.0.node.locate(request.location.unwrap_or_default(), request.ask.as_ref())?;
        Ok(wire::Reply { answer: Some(self.0.answer_one(&location, &request.from, request.ask)?) })
    }

    fn push(&self, _: &str, _: &Ticket, _: &dyn Source, _: &Chunks<'_>) -> Result<()> {
        Err(Error::invalid("this agent has no peers: start it with --gossip"))
    }

    fn pull(&self, _: &str, _: &Ticket, _: &dyn ChunkSink, _: &Chunks<'_>) -> Result<()> {
        Err(Error::invalid("this agent has no peers: start it with --gossip"))
    }
}
