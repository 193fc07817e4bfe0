//! Which shards can be rebuilt from the parity that the nodes of an inventory have.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::Inventory;
use crate::{
    cluster::{
        parity::{Layout, Stem, rebuild::Plan},
        remote_tier::read_all,
    },
    error::{ErrorKind, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    tier::TierKind,
    util::notify::locked,
};

/// The parity in an inventory.
#[derive(Debug, Default)]
pub(super) struct KnownParity {
    /// What this node has, if it is not in the inventory. It is a member of some group too.
    own: Option<Arc<Inventory>>,
    /// The layouts that each shard is in.
    stems: BTreeMap<(CheckpointKey, Rank), Vec<Stem>>,
    layouts: Mutex<BTreeMap<Stem, Arc<Layout>>>,
}

impl Inventory {
    /// Reads from the names of the files which shards have parity. `own` is what this node has.
    pub(super) fn find_parity(&mut self, own: Option<Arc<Self>>) {
        let names = self.ram.files.keys().chain(own.iter().flat_map(|own| own.ram.files.keys()));
        for (stem, key, rank) in names.filter_map(|name| Stem::of_manifest(name)) {
            // After a clean close, RAM has only the parity, and the shards are on disk.
            self.ram.checkpoints.entry(key.clone()).or_default();
            self.parity.stems.entry((key, Rank(rank))).or_default().push(stem);
        }
        self.parity.own = own;
    }

    fn with_own(&self) -> impl Iterator<Item = &Self> {
        self.parity.own.as_deref().into_iter().chain([self])
    }

    fn nodes_with_parity(&self, file: &str) -> impl Iterator<Item = &String> {
        self.with_own().flat_map(move |part| {
            part.ram.files.get(file).into_iter().flatten().map(|node| &part.nodes[*node])
        })
    }

    /// The ranks whose shards of `key` have parity somewhere.
    pub(crate) fn with_parity(&self, key: &CheckpointKey) -> impl Iterator<Item = Rank> {
        let of_key = (key.clone(), Rank(0))..=(key.clone(), Rank(u32::MAX));
        self.parity.stems.range(of_key).map(|((_, rank), _)| *rank)
    }

    /// How a shard can be rebuilt without any copy of it. `None`: too much of its group is gone.
    ///
    /// # Errors
    /// A node of the group no longer answers.
    pub(crate) fn plan(&self, key: &CheckpointKey, rank: Rank) -> Result<Option<Plan>> {
        let node_with = |file: &str| self.nodes_with_parity(file).next().cloned();
        let in_tier = |rank, kind| {
            self.with_own().find_map(|part| {
                let nodes = part.contents(kind).checkpoints.get(key)?.shards.get(&Rank(rank))?;
                Some((part.nodes[*nodes.first()?].clone(), kind))
            })
        };
        let places_of = |rank| {
            [TierKind::Ram, TierKind::Disk].iter().filter_map(|kind| in_tier(rank, *kind)).collect()
        };
        for stem in self.parity.stems.get(&(key.clone(), rank)).into_iter().flatten() {
            let Some(layout) = self.layout(stem)? else { continue };
            if let Some(plan) = Plan::new((layout, stem.clone()), rank.0, node_with, places_of) {
                return Ok(Some(plan));
            }
        }
        Ok(None)
    }

    /// Reads a layout from the first node that has a good copy.
    fn layout(&self, stem: &Stem) -> Result<Option<Arc<Layout>>> {
        if let Some(layout) = locked(&self.parity.layouts).get(stem) {
            return Ok(Some(layout.clone()));
        }
        let name = stem.layout();
        let mut found = Ok(None);
        for node in self.nodes_with_parity(&name) {
            let read = read_all(&self.peers, node, TierKind::Ram, std::slice::from_ref(&name));
            match read.and_then(|files| Layout::open(&files[0], &format!("{node}:{name}"))) {
                Ok(layout) => {
                    let mut layouts = locked(&self.parity.layouts);
                    return Ok(Some(layouts.entry(stem.clone()).or_insert(layout.into()).clone()));
                }
                Err(e) if e.kind() == ErrorKind::Unavailable => found = Err(e),
                Err(e) => tracing::warn!("{}", e.chain()),
            }
        }
        found
    }
}
