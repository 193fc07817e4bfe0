//! Continues an attempt in a new session, because the agent that owned the rank is gone.
//!
//! # Invariants
//!
//! - Nothing is decided again. The recorded attempt stays, and the claim has the same writer.
//! - Shards of this attempt in RAM are copied on to the other tiers, and checked on the way.
//! - A save reports a level only if this session saw the level, or if it is recorded.

use super::LocalSession;
use crate::{
    catalog::{
        attempt,
        nodes::{Roster, marked_on_peers},
        survey::{CheckpointListing, survey},
    },
    cluster::shared::ask_who_leads,
    error::{Error, Result},
    format::{manifest::facts::ShardFacts, paths::CheckpointKey},
    ids::Rank,
    persist::{Persister, save::Save, shards::Shard},
    session::start::{KnownReplicas, ParentDurability, backlog},
    tier::{memory::slot::SlotPayload, read_outline},
};

impl LocalSession {
    /// Continues `attempt`. `decisions` is the number of resume decisions that the trainer has seen.
    ///
    /// # Errors
    /// The record is missing or was replaced, another writer has the claim, or the job needs other nodes and
    /// this agent has none.
    pub(crate) fn go_on(&self, attempt: &attempt::AttemptRecord, decisions: u32) -> Result<()> {
        let storage = &self.storage;
        let tiers = [&*storage.disk, &*storage.ram];
        let (mut record, _) = attempt::read(&tiers, attempt.attempt.number)?;
        if record.retention.is_none() {
            // The stored records of earlier releases may have none.
            let given = storage.config.retention();
            let has_disk = storage.config.keeps_steps_on_disk();
            record.retention =
                Some(attempt::Attempts::load(&tiers)?.retention_with(&given, has_disk));
        }
        if record.attempt != attempt.attempt {
            return Err(Error::Fenced {
                why: format!(
                    "the job was restarted: {} was replaced by {}",
                    attempt.attempt, record.attempt
                ),
            });
        }
        let is_spread = |all: Roster| all.is_of(record.attempt.number) && all.nodes().count() > 1;
        if storage.peers.is_none() && Roster::newest(&tiers)?.is_some_and(is_spread) {
            return Err(Error::invalid(
                "the job runs on several nodes, but this node's agent is no longer connected to other \
                 agents: restart it with gossip (peers.enabled in the chart)",
            ));
        }
        let rank = Rank(storage.config.rank);
        attempt::claim(&*storage.disk, &record.attempt, rank, &storage.nonce)?;
        self.set_decisions(decisions);
        let mut stands = ParentDurability::of(storage, &record)?;
        // Retention may have deleted the parent since, for a checkpoint of this attempt.
        let is_newer =
            |found: &CheckpointListing| found.sealed() && found.key.attempt.is(&record.attempt);
        if record.parent.is_some() && !stands.is_durable {
            stands.is_durable = survey(&[&*storage.disk])?.iter().any(is_newer);
        }
        let in_ram = stands.waits_in_ram(&record);
        let ours = |key: &CheckpointKey| {
            key.attempt.is(&record.attempt)
                || (in_ram && record.parent.is_some_and(|parent| parent.key() == *key))
        };
        let held =
            storage.pool.holds().into_iter().filter(|key| storage.config.saves() && ours(key));
        let shards = held.filter_map(|key| self.shard_in_ram(key)).collect();
        if !storage.config.leads() {
            self.find_leader(&record);
        }
        let marked = marked_on_peers(&[&*storage.ram]).unwrap_or_default();
        let parent = record.parent.map(|parent| parent.key()).filter(|key| !marked.contains(key));
        let fallback = parent.and_then(|parent| marked.into_iter().rfind(|key| *key < parent));
        // A single rank has recorded neither its marks nor its backlog.
        let backlog = if storage.config.is_lone() {
            backlog::find(storage, &record, None)
        } else {
            Vec::new()
        };
        let elsewhere = KnownReplicas { fallback, backlog, ..KnownReplicas::default() };
        self.run(record.clone(), elsewhere, stands, shards)?.was_read();
        self.lease_bucket(&record)?;
        // The agents that knew the leader may all be gone, because agents are upgraded one after the
        // other.
        self.announce(&record)
    }

    /// Asks other agents for the leader of the attempt, until this agent knows it.
    fn find_leader(&self, record: &attempt::AttemptRecord) {
        let Some(peers) = self.storage.peers.as_ref().filter(|_| self.storage.is_spread()) else {
            return;
        };
        let knows = || {
            let led = peers.cluster.led(&peers.location);
            led.is_some_and(|led| led.record.attempt == record.attempt)
        };
        for node in peers.members().neighbours() {
            if knows() {
                return;
            }
            if let Err(e) = ask_who_leads(peers, node) {
                tracing::debug!("could not ask {} for the leader of the run: {}", node, e.chain());
            }
        }
    }

    /// This rank's shard of `key`, if a slot holds it with a good manifest.
    fn shard_in_ram(&self, key: CheckpointKey) -> Option<Shard> {
        let storage = &self.storage;
        let slot = storage.pool.find(&key)?;
        let read = read_outline(&*storage.ram, &key, Rank(storage.config.rank));
        let (manifest, bytes) = match read {
            Ok(found) => found,
            Err(e) => {
                storage.event_log.warn("damaged_copy", Some(key.step.0), e.chain());
                return None;
            }
        };
        Some(Shard {
            identity: manifest.identity.clone(),
            digest: ShardFacts::of(&manifest).replicated.to_string(),
            payload: SlotPayload { slot, len: manifest.payload.length },
            manifest: std::sync::Arc::new(bytes),
            save: Save::new(key.step.0),
            published: true,
            complete: false,
            reported: false,
            chunks: Some(manifest.payload.chunks),
            key,
        })
    }

    /// Reports to `save`, which the trainer still waits for, what became of it.
    ///
    /// # Errors
    /// A directory did not answer.
    pub(crate) fn resume_waiting(&self, save: &Save, persister: &Persister) -> Result<()> {
        if !self.storage.config.saves() {
            persister.follow(save);
            return Ok(());
        }
        persister.resume_waiting(save)
    }
}
