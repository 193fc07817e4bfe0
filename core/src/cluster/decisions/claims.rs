//! Which process has joined an attempt as which rank, and from which node. The leader's agent keeps this
//! among its reports, so that hundreds of ranks join with one write.
//!
//! # Invariants
//!
//! - The first process that claims a rank has it. The same process may claim it again.

use super::local::LocalDecisions;
use crate::{error::Result, ids::Id};

/// The topic. A rank's text is stored as `<writer> new <node>`. The middle word has no meaning.
const JOINED: &str = "joined";

/// A process that is, or wants to be, a rank of the attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim<'a> {
    pub(crate) rank: u32,
    pub(crate) writer: Id,
    pub(crate) node: &'a str,
}

impl<'a> Claim<'a> {
    fn parse(rank: u32, text: &'a str) -> Option<Self> {
        let (writer, rest) = text.split_once(' ')?;
        let (_, node) = rest.split_once(' ')?;
        Some(Self { rank, writer: Id::parse(writer)?, node })
    }
}

impl LocalDecisions {
    /// Records the claims, and returns for each whether its process has the rank.
    pub(crate) fn claim(&self, claims: &[Claim<'_>]) -> Result<Vec<bool>> {
        self.topic(JOINED, |joined| {
            let grant = |&Claim { rank, writer, node }: &Claim<'_>| {
                if let Some(first) = joined.text(rank).and_then(|text| Claim::parse(rank, text)) {
                    return first.writer == writer;
                }
                joined.add(&[rank], &format!("{writer} new {node}"));
                true
            };
            claims.iter().map(grant).collect()
        })
    }

    /// How many ranks have joined.
    pub(crate) fn joined(&self) -> Result<usize> {
        self.topic(JOINED, |joined| joined.count())
    }

    pub(crate) fn has_joined(&self, rank: u32) -> Result<bool> {
        self.topic(JOINED, |joined| joined.text(rank).is_some())
    }

    /// The process that has joined as this rank.
    pub(crate) fn writer_of(&self, rank: u32) -> Result<Option<Id>> {
        self.topic(JOINED, |joined| Some(Claim::parse(rank, joined.text(rank)?)?.writer))
    }

    /// Calls `visit` for each rank that has joined, in ascending order.
    pub(crate) fn each_claim(&self, visit: impl FnMut(Claim<'_>)) -> Result<()> {
        self.topic(JOINED, |joined| {
            joined.iter().filter_map(|(rank, text)| Claim::parse(rank, text)).for_each(visit);
        })
    }
}
