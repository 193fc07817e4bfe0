//! One kind of tier of all other nodes, RAM or disk, as a single tier for reading. A survey of it costs as
//! much as of one tier, however many nodes there are.
//!
//! # Invariants
//!
//! - A name is listed if any node has it. A shard that can be rebuilt from parity counts as one in RAM.
//! - A file is read from a node that has it. If its checksum is wrong there, up to [`TRIED_MAX`] nodes are
//!   tried.
//! - Of the checkpoints' marks and seals, only the names are known here: opening one finds nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use super::Inventory;
use crate::{
    catalog::{attempt::number_of, nodes::ROSTER},
    cluster::remote_tier::{InlineFile, open_file, read_files},
    error::{Error, Result},
    format::{
        paths::{
            ATTEMPTS, AttemptDir, BAD, COMPLETE_MARK, CheckpointKey, NON_FINITE, TOMBSTONE,
            attempt_file, manifest_name, parse_manifest_name, parse_payload_name, parse_step_dir,
            step_dir,
        },
        record,
    },
    ids::Rank,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind},
    util::notify::locked,
};

/// From how many nodes to read a damaged file.
const TRIED_MAX: usize = 3;

/// How many attempt records to read with one request.
const RECORDS_AT_ONCE: usize = 256;

/// RAM or disks of all nodes in an inventory.
#[derive(Debug)]
pub(crate) struct PeersTier {
    inventory: Arc<Inventory>,
    kind: TierKind,
    /// Shards are rebuilt from parity even if some node has a copy.
    only_parity: bool,
    is_for_reader: bool,
    /// Attempt records that were read.
    records: Mutex<BTreeMap<String, Arc<Vec<u8>>>>,
    /// Shards that were checked.
    checked: Mutex<BTreeMap<CheckpointKey, CheckedShards>>,
}

impl PeersTier {
    /// The RAM and the disks of the nodes in `inventory`.
    pub(crate) fn both(inventory: &Arc<Inventory>) -> [Self; 2] {
        [TierKind::Ram, TierKind::Disk].map(|kind| Self {
            inventory: inventory.clone(),
            kind,
            only_parity: false,
            is_for_reader: false,
            records: Mutex::default(),
            checked: Mutex::default(),
        })
    }

    /// The shards that parity gives, for a reader who has found no good copy.
    pub(crate) fn of_parity(inventory: &Arc<Inventory>) -> Self {
        let [ram, _] = Self::both(inventory);
        Self { only_parity: true, ..ram }
    }

    /// For a reader, this counts as RAM or disk. With only parity, it lists only shards that no node has.
    pub(crate) fn for_reader(self) -> Self {
        Self { is_for_reader: true, ..self }
    }

    fn can_rebuild(&self, key: &CheckpointKey, rank: Rank) -> Result<bool> {
        Ok(self.kind == TierKind::Ram && self.inventory.plan(key, rank)?.is_some())
    }

    /// Opens a manifest or a payload from parity, if it can be rebuilt.
    fn rebuild(&self, name: &str) -> Result<Option<Box<dyn Source>>> {
        let (dir, file) = name.rsplit_once('/').unwrap_or_default();
        let shard = key(dir).zip(parse_manifest_name(file).or_else(|| parse_payload_name(file)));
        let Some((key, rank)) = shard.filter(|_| self.kind == TierKind::Ram) else {
            return Ok(None);
        };
        let Some(plan) = self.inventory.plan(&key, rank)? else { return Ok(None) };
        match parse_manifest_name(file) {
            Some(_) => plan.manifest(&self.inventory.peers).map(Some),
            None => plan.payload(&self.inventory.peers, &key).map(Some),
        }
    }

    fn contents(&self) -> &super::Contents {
        self.inventory.contents(self.kind)
    }

    fn numbers(&self) -> BTreeSet<u32> {
        self.contents().records.keys().flatten().copied().collect()
    }

    /// The nodes that have a file.
    fn nodes_with(&self, name: &str) -> Option<&[usize]> {
        let contents = self.contents();
        if let Some(nodes) = contents.files.get(name) {
            return Some(nodes);
        }
        let (dir, file) = name.rsplit_once('/')?;
        if dir == ATTEMPTS {
            let number = number_of(file)?;
            let has = |numbers: &Vec<u32>| numbers.binary_search(&number).is_ok();
            return contents.records.iter().find(|(all, _)| has(all)).map(|(_, nodes)| &nodes[..]);
        }
        let rank = parse_manifest_name(file).or_else(|| parse_payload_name(file))?;
        contents.checkpoints.get(&key(dir)?)?.shards.get(&rank).map(Vec::as_slice)
    }

    /// Reads an attempt record, together with those after it.
    fn record(&self, name: &str, node: &str) -> Result<Arc<Vec<u8>>> {
        if let Some(bytes) = locked(&self.records).get(name) {
            return Ok(bytes.clone());
        }
        let first = name.rsplit('/').next().and_then(number_of).unwrap_or(0);
        let numbers = self.numbers();
        let next = numbers.range(first..).take(RECORDS_AT_ONCE).copied().map(attempt_file);
        let mut names: Vec<String> = next.collect();
        if !names.iter().any(|one| one == name) {
            names = vec![name.to_owned()];
        }
        let read = read_files(&self.inventory.peers, node, self.kind, &names)?;
        let is_there = read.iter().any(|(read, _)| read == name);
        let mut records = locked(&self.records);
        for (name, bytes) in read.into_iter().filter(|(_, bytes)| record::is_sound(bytes)) {
            records.entry(name).or_insert_with(|| Arc::new(bytes));
        }
        records.get(name).cloned().ok_or_else(|| {
            if is_there {
                damaged(node, name)
            } else {
                Error::NotFound { what: format!("{node}:{name}") }
            }
        })
    }

    /// Opens a file on one node, and checks it if it is a record.
    fn open_at(&self, name: &str, node: &str) -> Result<Box<dyn Source>> {
        if name.starts_with(ATTEMPTS) {
            return self
                .record(name, node)
                .map(|bytes| Box::new(InlineFile(bytes)) as Box<dyn Source>);
        }
        let peers = &self.inventory.peers;
        let kind = self.kind;
        if name.ends_with(".json") {
            let read = read_files(peers, node, kind, &[name.to_owned()])?;
            if let Some((_, bytes)) = read.into_iter().next() {
                return if record::is_sound(&bytes) {
                    Ok(Box::new(InlineFile(bytes.into())))
                } else {
                    Err(damaged(node, name))
                };
            }
        }
        open_file(peers, node, kind, name) // A payload, or a long manifest.
    }

    fn refused<T>(&self) -> Result<T> {
        Err(Error::Bug(format!(
            "tried to write to {}, which only the agents of those nodes may write to",
            self.address()
        )))
    }
}

fn damaged(node: &str, name: &str) -> Error {
    Error::damaged(format!("{node}:{name}"), "its checksum is wrong")
}

fn key(dir: &str) -> Option<CheckpointKey> {
    let (step, attempt) = dir.split_once('/')?;
    Some(CheckpointKey { step: parse_step_dir(step)?, attempt: AttemptDir::parse(attempt)? })
}

fn entries(names: impl IntoIterator<Item = String>, is_dir: bool) -> Vec<Entry> {
    names.into_iter().map(|name| Entry { name, is_dir }).collect()
}

#[deny(clippy::missing_trait_methods)]
impl Tier for PeersTier {
    fn set_shared(&self) {}

    fn is_shared(&self) -> bool {
        false
    }

    fn kind(&self) -> TierKind {
        if self.is_for_reader { self.kind } else { TierKind::Peer }
    }

    fn address(&self) -> String {
        match (self.is_for_reader, self.only_parity) {
            (true, true) => "parity".into(),
            (true, false) => format!("{} of all nodes", self.kind),
            (false, _) => format!("{} of other nodes", self.kind),
        }
    }

    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let absent = || Error::NotFound { what: format!("{}/{name}", self.address()) };
        if name.strip_suffix(".joined").is_some() {
            return Ok(Box::new(InlineFile(Arc::default())));
        }
        let nodes = self.nodes_with(name).filter(|_| !self.only_parity).unwrap_or_default();
        let mut last = Err(absent());
        for node in nodes.iter().take(TRIED_MAX) {
            last = self.open_at(name, &self.inventory.nodes[*node]);
            if last.is_ok() {
                return last;
            }
        }
        self.rebuild(name)?.map_or(last, Ok)
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let contents = self.contents();
        if dir.is_empty() {
            let steps: BTreeSet<String> =
                contents.checkpoints.keys().map(|key| step_dir(key.step)).collect();
            let others = [ROSTER, ATTEMPTS, BAD].map(String::from);
            return Ok(entries(steps.into_iter().chain(others), true));
        }
        let only_lost = self.is_for_reader && self.only_parity;
        if dir == ATTEMPTS && !only_lost {
            let mut names: Vec<String> =
                contents.joined.iter().map(|number| format!("{number:08}.joined")).collect();
            names.extend(self.numbers().into_iter().map(|number| format!("{number:08}.json")));
            names.sort_unstable();
            return Ok(entries(names, false));
        }
        if let Some(step) = parse_step_dir(dir) {
            let of_step = contents.checkpoints.keys().filter(|key| key.step == step);
            return Ok(entries(of_step.map(|key| key.attempt.to_string()), true));
        }
        if let Some((key, found)) =
            key(dir).and_then(|key| contents.checkpoints.get_key_value(&key))
        {
            let marks = [
                (TOMBSTONE, found.deleted),
                (NON_FINITE, found.non_finite),
                (COMPLETE_MARK, found.sealed),
            ];
            let marks = marks.into_iter().filter(|(_, is_there)| *is_there);
            let mut ranks: BTreeSet<Rank> = found.shards.keys().copied().collect();
            let on_disk = self.inventory.disk.checkpoints.get(key);
            for rank in self.inventory.with_parity(key) {
                let has_copy = ranks.contains(&rank)
                    || on_disk.is_some_and(|all| all.shards.contains_key(&rank));
                if !has_copy && self.can_rebuild(key, rank)? {
                    ranks.insert(rank);
                }
            }
            ranks.retain(|rank| !only_lost || !found.shards.contains_key(rank));
            let shards = ranks.into_iter().map(manifest_name);
            return Ok(entries(marks.map(|(name, _)| name.to_owned()).chain(shards), false));
        }
        let prefix = format!("{dir}/");
        let below = contents.files.range(prefix.clone()..);
        let names = below.map_while(|(name, _)| name.strip_prefix(&prefix).map(String::from));
        Ok(entries(names, false))
    }

    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        let known = locked(&self.checked).get(key).cloned().unwrap_or_default();
        let new: Vec<Rank> =
            ranks.iter().copied().filter(|rank| !known.contains_key(rank)).collect();
        let mut checked = known;
        let mut silent = Vec::new();
        if !new.is_empty() {
            for (node, found) in self.inventory.check(self.kind, key, &new) {
                let name = &self.inventory.nodes[node];
                match found {
                    Ok(found) => found.into_iter().for_each(|(rank, shard)| {
                        let shard = shard.map_err(|why| format!("{name}: {why}"));
                        match checked.get(&rank) {
                            Some(Ok(_)) => {}
                            Some(Err(_)) if shard.is_err() => {}
                            _ => drop(checked.insert(rank, shard)),
                        }
                    }),
                    Err(e) => silent.push((node, e)),
                }
            }
            // A node that has become silent may have the only good copy.
            let shards = self.contents().checkpoints.get(key).map(|found| &found.shards);
            for (node, e) in silent {
                let is_here = |rank: &&Rank| {
                    shards.and_then(|all| all.get(rank)).is_some_and(|nodes| nodes.contains(&node))
                };
                if new.iter().filter(is_here).any(|rank| !matches!(checked.get(rank), Some(Ok(_))))
                {
                    return Err(e);
                }
            }
            for rank in &new {
                if matches!(checked.get(rank), Some(Err(_))) && self.can_rebuild(key, *rank)? {
                    checked.remove(rank); // The caller then opens its files.
                }
            }
            locked(&self.checked).insert(key.clone(), checked.clone());
        }
        checked.retain(|rank, _| ranks.binary_search(rank).is_ok());
        Ok(Some(checked))
    }

    fn put(&self, _name: &str, _payload: &dyn Payload) -> Result<Receipt> {
        self.refused()
    }

    fn create(&self, _name: &str, _bytes: &[u8]) -> Result<Created> {
        self.refused()
    }

    fn list_flat(&self, _dir: &str, _max: usize) -> Result<Option<Vec<(String, u64)>>> {
        Ok(None)
    }
    fn confirm(&self, _dir: &str) -> Result<()> {
        self.refused()
    }

    fn delete(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn delete_all(&self, _names: &[String]) -> Result<()> {
        self.refused()
    }

    fn repair(&self, _name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        self.refused()
    }

    fn retire(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn sweep(&self, _stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.refused()
    }
}
