//! Lets ranks that share only a folder resume from a step that each of them has in its own node's RAM.
//!
//! The leader cannot read the manifests on other nodes. So each rank checks its own shard, and reports what
//! the manifest says about the checkpoint. The leader then chooses by the usual rules.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::{after_stop::stopped_at, commit::TierListing},
    error::{Error, Result},
    format::{
        manifest::{facts::ShardFacts, replicated::digests_match},
        paths::CheckpointKey,
    },
    ids::Rank,
    restore::{find::Wanted, shard::ShardReader},
    session::context::RankStorage,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind},
};

/// This rank's shard of `key`, if its node's RAM has everything that the rank has saved. Reads no payload.
pub(super) fn own_shard(storage: &RankStorage, key: &CheckpointKey) -> Option<ShardReader> {
    // A trainer with an agent cannot wait for the shards of other nodes (`Session::wait_for_resumed`).
    if storage.is_hosted || storage.config.is_bucket_only() {
        return None;
    }
    let found = Wanted(key, Rank(storage.config.rank), None).find([storage.ram.clone()]).ok()?;
    let shard = found.require(&storage.event_log).ok()?;
    let manifest = shard.manifest();
    let here = TierListing::of(&*storage.ram, key).ok()?;
    // The run may go back from these steps, and only the folder would keep them.
    let may_be_left = !manifest.non_finite.is_empty() || stopped_at(key, &manifest.meta).is_some();
    let is_enough = manifest.identity.savers == storage.config.savers
        && shard.savers_of_replicated().into_iter().all(|saver| here.has(saver));
    (is_enough && !may_be_left).then_some(shard)
}

/// Checks every byte of `shard`, and returns the report for the leader.
pub(super) fn check(shard: &ShardReader) -> Option<String> {
    let ShardFacts { run_id, attempt, savers, replicated } = ShardFacts::of(shard.manifest());
    let report = serde_json::to_string(&(run_id, attempt, &*savers, &*replicated)).ok();
    report.filter(|_| shard.verify().is_empty())
}

fn facts_in(report: &str) -> Option<ShardFacts> {
    let (run_id, attempt, savers, replicated): (_, _, String, String) =
        serde_json::from_str(report).ok()?;
    Some(ShardFacts { run_id, attempt, savers: savers.into(), replicated: replicated.into() })
}

/// The RAM of all nodes as a tier that has one checkpoint. Only the files of this node can be opened.
#[derive(Debug)]
pub(super) struct ReportedStep {
    key: CheckpointKey,
    shards: BTreeMap<Rank, Arc<ShardFacts>>,
    ram: Arc<dyn Tier>,
}

impl ReportedStep {
    /// `None` if a shard is damaged, or if only the manifests can show that replicated tensors are equal.
    pub(super) fn of(
        storage: &RankStorage,
        key: &CheckpointKey,
        reports: &BTreeMap<u32, String>,
    ) -> Option<Self> {
        let shard = |(rank, text): (&u32, &String)| Some((Rank(*rank), Arc::new(facts_in(text)?)));
        let shards: BTreeMap<_, _> = reports.iter().map(shard).collect::<Option<_>>()?;
        let are_equal = digests_match(shards.values().map(|facts| &*facts.replicated));
        are_equal.then(|| Self { key: key.clone(), shards, ram: storage.ram.clone() })
    }
}

fn read_only<T>() -> Result<T> {
    Err(Error::Bug("the RAM of other nodes cannot be changed without agents".into()))
}

impl Tier for ReportedStep {
    fn kind(&self) -> TierKind {
        TierKind::Ram
    }

    fn address(&self) -> String {
        self.ram.address()
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        self.ram.open(name)
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let entry = |rank: &Rank| {
            let path = self.key.manifest(*rank);
            let mut parts = path.strip_prefix(&prefix)?.split('/');
            Some(Entry { name: parts.next()?.into(), is_dir: parts.next().is_some() })
        };
        let mut entries = Vec::from_iter(self.shards.keys().filter_map(entry));
        entries.dedup();
        Ok(entries)
    }

    fn check_shards(&self, key: &CheckpointKey, ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        let facts = |rank: &Rank| Some((*rank, Ok(self.shards.get(rank)?.clone())));
        Ok((*key == self.key).then(|| ranks.iter().filter_map(facts).collect()))
    }

    fn put(&self, _: &str, _: &dyn Payload) -> Result<Receipt> {
        read_only()
    }

    fn create(&self, _: &str, _: &[u8]) -> Result<Created> {
        read_only()
    }

    fn confirm(&self, _: &str) -> Result<()> {
        read_only()
    }

    fn delete(&self, _: &str) -> Result<()> {
        read_only()
    }

    fn repair(&self, _: &str, _: u64, _: &[u8]) -> Result<()> {
        read_only()
    }

    fn retire(&self, _: &str) -> Result<()> {
        read_only()
    }
}
