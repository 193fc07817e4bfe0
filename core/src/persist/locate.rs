//! Finds the copies of a checkpoint's shards: on this node, on other nodes, in parity and in the bucket. A
//! restore, a repair and the background copies all search through a [`Locator`].
//!
//! # Invariants
//!
//! - A search changes nothing. It writes no mark and repairs nothing.
//! - A place is asked only after those before it had no good copy.
//! - A `Locator` asks all nodes at most once, however many shards it finds.

use std::sync::{Arc, Mutex};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    cluster::{
        Peers, convert,
        inventory::{Inventory, PeersTier},
        remote_tier::{PeerTier, list_places},
        unexpected_answer,
    },
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::{AttemptRef, Id, Rank},
    restore::{
        find::{Found, Wanted},
        shard::ShardReader,
        sources::MoreCopies,
    },
    tier::{Tier, TierKind},
    util::{events::EventLog, notify::locked},
};

/// Where a search looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place<'a> {
    /// This node's RAM and disk.
    Here,
    /// These tiers of other nodes.
    Known(&'a [Holder]),
    /// The nodes on which this start's leader saw the rank's shard when it chose the step to resume from.
    SeenBy(AttemptRef),
    /// The nodes that have the shard now. To find them, all nodes are asked.
    AllNodes,
    Parity,
    Bucket,
}

/// A node, and its tier that has a shard.
pub(crate) type Holder = (String, TierKind);

/// The tiers of other nodes that were listed, and the error of a node that did not answer.
pub(crate) type Listed = (Vec<Arc<PeerTier>>, Option<Error>);

/// Everything that a rank can read shards from.
#[derive(Clone)]
pub(crate) struct ShardSources {
    pub(crate) here: [Arc<dyn Tier>; 2],
    pub(crate) peers: Option<Peers>,
    pub(crate) bucket: Option<Arc<dyn Tier>>,
    pub(crate) event_log: EventLog,
    /// The random id of the rank's process.
    pub(crate) nonce: Id,
}

/// Searches for the shards of one checkpoint. Its clones share the answers of the other nodes.
#[derive(Clone)]
pub(crate) struct Locator {
    sources: ShardSources,
    pub(crate) key: CheckpointKey,
    run_id: Id,
    asked: Arc<Mutex<Option<Asked>>>,
}

/// What all other nodes have, and the error of one that did not answer.
type Asked = (Arc<Inventory>, Option<Error>);

impl Locator {
    pub(crate) fn new(sources: ShardSources, run_id: Id, key: &CheckpointKey) -> Self {
        Self { sources, key: key.clone(), run_id, asked: Arc::default() }
    }

    /// The good copies in the first of `places` that has any. A place that fails hides no later one.
    ///
    /// # Errors
    /// No tier and no node that answers has a good copy.
    pub(crate) fn find(&self, rank: Rank, places: &[Place<'_>]) -> Result<ShardReader> {
        let mut why = String::from(
            "no reachable disk, bucket or node has this rank's part of the checkpoint",
        );
        let mut failure = None;
        for place in places {
            let found = self.copies(rank, *place).and_then(|found| {
                // Parity reports a shard that it does not cover as a bad copy.
                let bad = found.bad.iter().filter(|_| *place != Place::Parity);
                why.extend(bad.map(|bad| format!("; {}", bad.why)));
                found.reader(&self.sources.event_log)
            });
            match found {
                Ok(Some(shard)) => return Ok(shard),
                Ok(None) => {}
                Err(e) => failure = Some(e),
            }
        }
        Err(failure.unwrap_or(Error::Lost { step: self.key.step, rank, why }))
    }

    /// What one place has of a shard. A node that does not answer has nothing.
    pub(crate) fn copies(&self, rank: Rank, place: Place<'_>) -> Result<Found> {
        let wanted = self.wanted(rank);
        match (place, &self.sources.peers) {
            (Place::Here, _) => wanted.find(self.sources.here.clone()),
            (Place::Bucket, _) => wanted.find(self.sources.bucket.clone()),
            (Place::Parity, Some(peers)) => {
                wanted.open(Arc::new(PeersTier::of_parity(&self.ask_all(peers).0)))
            }
            _ => {
                // The first copy is read, so each rank begins with another one of those in RAM.
                let (mut tiers, _) = self.list(rank, place);
                let in_ram = tiers.partition_point(|tier| tier.kind == TierKind::Ram);
                tiers[..in_ram].rotate_left(usize::from(self.sources.nonce.0[0]) % in_ram.max(1));
                wanted.find_on(&tiers)
            }
        }
    }

    /// The same, for a reader whose copies turn out not to be enough.
    pub(crate) fn later(&self, rank: Rank, place: Place<'static>) -> MoreCopies {
        let locator = self.clone();
        MoreCopies::new(move || {
            let found = locator.copies(rank, place)?;
            let silent = found.silent.filter(|_| found.good.is_empty());
            silent.map_or(Ok((found.tiers, found.good)), Err)
        })
    }

    /// Lists the tiers of other nodes that `place` stands for, RAM first.
    pub(crate) fn list(&self, rank: Rank, place: Place<'_>) -> Listed {
        let Some(peers) = &self.sources.peers else { return Listed::default() };
        let (holders, silent) = match place {
            Place::Known(holders) => (holders.to_vec(), None),
            Place::SeenBy(start) => {
                // The shard may have moved from RAM to disk since.
                let both = |node: String| [(node.clone(), TierKind::Ram), (node, TierKind::Disk)];
                (last_seen_on(peers, start, rank).into_iter().flat_map(both).collect(), None)
            }
            Place::AllNodes => {
                let (inventory, silent) = self.ask_all(peers);
                (inventory.holders_of(&self.key, rank), silent)
            }
            Place::Here | Place::Parity | Place::Bucket => return Listed::default(),
        };
        let (tiers, gone) = list_places(peers, &holders, Some(&self.key));
        (tiers, silent.or(gone.into_iter().next().map(|(_, e)| e)))
    }

    /// Whether shards have changed their nodes since all nodes were asked. Asks them again.
    pub(crate) fn is_outdated(&self) -> bool {
        self.sources.peers.as_ref().is_some_and(|peers| {
            self.ask_all(peers).0.places(&self.key)
                != Inventory::of_others(peers).0.places(&self.key)
        })
    }

    pub(crate) fn wanted(&self, rank: Rank) -> Wanted<'_> {
        Wanted(&self.key, rank, Some(&self.run_id))
    }

    fn ask_all(&self, peers: &Peers) -> Asked {
        let mut asked = locked(&self.asked);
        let (inventory, silent) = asked.get_or_insert_with(|| {
            let (inventory, silent) = Inventory::of_others(peers);
            (inventory, silent.into_iter().next().map(|(_, e)| e))
        });
        (inventory.clone(), silent.as_ref().map(Error::shared))
    }
}

/// The nodes of [`Place::SeenBy`]. Empty if the leader does not know them, or does not answer.
pub(super) fn last_seen_on(peers: &Peers, start: AttemptRef, rank: Rank) -> Vec<String> {
    let leader = peers.cluster.led(&peers.location);
    let holders = leader.map(|led| ask_holders(peers, &led.node, start, rank)).unwrap_or_default();
    let mut nodes = Vec::from_iter(holders.into_iter().map(|(node, _)| node));
    nodes.sort();
    nodes.dedup();
    nodes
}

/// Where the leader of `start` saw the shard of `rank`. Asks its agent even if that is on this node, because
/// only the leader's session knows the answer.
pub(crate) fn ask_holders(
    peers: &Peers,
    leader: &str,
    start: AttemptRef,
    rank: Rank,
) -> Vec<Holder> {
    let ask = Ask::Holders(wire::Holders { attempt: start.dir(), rank: rank.0 });
    let holders = peers.ask_leader(leader, ask).and_then(|answer| match answer {
        Answer::Places(message) => holders_in(message.places),
        _ => Err(unexpected_answer(leader)),
    });
    holders.unwrap_or_else(|e| {
        tracing::debug!("could not ask {leader} which nodes hold {rank}'s shard: {}", e.chain());
        Vec::new()
    })
}

pub(crate) fn holders_in(message: Vec<wire::Place>) -> Result<Vec<Holder>> {
    let holder = |place: wire::Place| Ok((place.node, convert::tier_kind(place.tier)?));
    message.into_iter().map(holder).collect()
}
