//! The status of a rank, and of this agent among the others, for people.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use super::{AgentServer, rank::HostedRank};
use crate::{
    cluster::RunLocation,
    each_counter,
    error::Error,
    format::paths::CheckpointKey,
    persist::bucket::ToBucket,
    util::{
        clock::Clock,
        failed_saves::{FailedSaves, Stage},
        notify::locked,
    },
};

/// The status of one rank.
#[derive(Clone, Debug, Default)]
pub struct RankView {
    /// The run's directory.
    pub destination: PathBuf,
    /// The rank.
    pub rank: u32,
    /// How many ranks the job has.
    pub world: u32,
    /// The user that the run belongs to.
    pub uid: u32,
    /// The process that trains. `None`: there is none any more.
    pub pid: Option<u32>,
    /// For how long there has been no trainer.
    pub gone: Option<Duration>,
    /// The number of the attempt, if one has started.
    pub attempt: Option<u32>,
    /// The newest step that is complete in RAM.
    pub in_ram: Option<u64>,
    /// The newest step that this session has seen sealed on disk.
    pub on_disk: Option<u64>,
    /// The newest step that this session has seen complete on other nodes.
    pub on_peers: Option<u64>,
    /// How many replicas of its shard other nodes should hold.
    pub copies_wanted: u64,
    /// How many live nodes hold the shard that was sent last.
    pub copies_there: u64,
    /// The step that is being written to disk.
    pub carrying: Option<u64>,
    /// A step is being written to disk, or is about to be.
    pub busy: bool,
    /// Bytes of its slots.
    pub slot_bytes: u64,
    /// Why nothing goes to disk, if that is so.
    pub trouble: Option<String>,
    /// The URL of the bucket that its checkpoints go to, if there is one.
    pub bucket: Option<String>,
    /// How far it is on the way to the bucket.
    pub to_bucket: ToBucket,
    /// Saves that were published. All sums count from the moment when the agent took the rank.
    pub saves: u64,
    /// Saves that failed.
    pub saves_failed: u64,
    /// Saves that were skipped because every slot was in use.
    pub saves_skipped: u64,
    /// Bytes that were copied into slots.
    pub captured_bytes: u64,
    /// Nanoseconds from a save's request for a slot until its shard was published.
    pub captured_ns: u64,
    /// Bytes written to disk.
    pub disk_bytes: u64,
    /// Nanoseconds of writing to disk.
    pub disk_ns: u64,
    /// Checkpoints that were seen sealed on disk.
    pub disk_sealed: u64,
    /// Steps that were complete in RAM, and were skipped for disk.
    pub disk_passed_over: u64,
    /// Bytes sent to other nodes, for all replicas together.
    pub peer_bytes: u64,
    /// Nanoseconds of sending to other nodes.
    pub peer_ns: u64,
    /// Checkpoints that were seen complete on other nodes.
    pub peer_whole: u64,
    /// Steps that did not get all their replicas on other nodes.
    pub peer_failed: u64,
    /// Replicas that another node refused or failed to store.
    pub peer_refused: u64,
    /// Bytes fetched from other nodes.
    pub peer_fetched_bytes: u64,
    /// Bytes sent to the bucket.
    pub object_bytes: u64,
    /// Nanoseconds of sending to the bucket.
    pub object_ns: u64,
    /// Checkpoints seen sealed in the bucket.
    pub object_sealed: u64,
    /// Steps that were due for the bucket, and were skipped for a newer one.
    pub object_passed_over: u64,
    /// Steps that failed to reach the bucket.
    pub object_failed: u64,
    /// Bytes fetched from the bucket.
    pub object_fetched_bytes: u64,
    /// Chunks that did not match their checksum.
    pub checksum_failures: u64,
    /// Copies that were repaired from a good one.
    pub repairs: u64,
}

/// What this agent does in its cluster. Sums count from the agent's start.
#[derive(Clone, Debug)]
pub struct PeersView {
    /// Live agents, including this one.
    pub nodes_alive: u64,
    /// Agents that were alive and are gone.
    pub nodes_lost: u64,
    /// Shards that this node holds for ranks of other nodes.
    pub held_shards: u64,
    /// Bytes of the slots for these shards.
    pub held_bytes: u64,
    /// Bytes of replicas that this node has received.
    pub received_bytes: u64,
    /// Bytes that other agents have read from this node.
    pub given_bytes: u64,
    /// Bytes sent to repair replicas of ranks whose node is lost.
    pub healed_bytes: u64,
    /// Replicas that were offered to this node, and that it refused.
    pub offers_refused: u64,
}

impl AgentServer {
    /// The goodput of each run whose leader is on this node.
    #[must_use]
    pub fn goodput(&self) -> BTreeMap<String, f64> {
        let of = |hosted: &HostedRank| {
            let config = &hosted.session.storage.config;
            let recorder = hosted.session.recorder().filter(|_| config.leads())?;
            Some((config.destination.display().to_string(), recorder.known().total().goodput()?))
        };
        self.node.hosted_ranks().iter().filter_map(|hosted| of(hosted)).collect()
    }

    /// What this agent does in its cluster. `None`: there are no other agents.
    #[must_use]
    pub fn peers(&self) -> Option<PeersView> {
        let network = self.node.network.get()?;
        let number = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        let replica_stores: Vec<_> = locked(&self.replicas.stores)
            .values()
            .map(|(_, replica_store)| replica_store.clone())
            .collect();
        let counters = &self.node.transfers.counters;
        let sum = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Some(PeersView {
            nodes_alive: number(network.nodes().len()),
            nodes_lost: number(network.lost().len()),
            held_shards: number(
                replica_stores.iter().map(|replica_store| replica_store.held().len()).sum(),
            ),
            held_bytes: replica_stores.iter().map(|replica_store| replica_store.bytes()).sum(),
            received_bytes: sum(&counters.received_bytes),
            given_bytes: sum(&counters.given_bytes),
            healed_bytes: sum(&counters.repaired_bytes),
            offers_refused: sum(&counters.offers_refused),
        })
    }
}

const SAVE_TIMES_MAX: usize = 1024;

impl HostedRank {
    pub(super) fn location(&self) -> RunLocation {
        self.who.run_of(&self.session.storage.config)
    }

    pub(super) fn was_saved(&self, key: CheckpointKey) {
        let mut times = locked(&self.save_times);
        times.truncate(SAVE_TIMES_MAX - 1);
        times.push_front((key, self.session.storage.clock.unix_ms()));
    }

    pub(super) fn saved_at(&self, key: &CheckpointKey) -> Option<u64> {
        locked(&self.save_times).iter().find(|(saved, _)| saved == key).map(|(_, time)| *time)
    }

    /// The agent could not give the save a slot, or could not publish it.
    pub(super) fn save_failed(&self, step: u64, error: &Error) {
        let reason = match error {
            Error::Skipped { .. } => error.chain(),
            _ => format!("step {step} was not saved: {}", error.chain()),
        };
        locked(&self.session.storage.event_log.failures).add(Stage::Ram, step, &reason, false);
    }

    /// The trainer has given up these steps. After a reconnect it repeats old ones, which do not count again.
    pub(super) fn failed_in_trainer(&self, steps: &[u64]) {
        let newest = self.session.storage.pool.holds().into_iter().map(|key| key.step.0).max();
        for step in steps.iter().filter(|step| Some(**step) > newest) {
            let reason = format!("step {step} failed in the trainer, whose log has the reason");
            locked(&self.session.storage.event_log.failures).add(Stage::Ram, *step, &reason, true);
        }
    }

    /// The stages at which saves have failed, or are stuck.
    pub(super) fn failed_saves(&self) -> BTreeMap<Stage, FailedSaves> {
        let mut all = locked(&self.session.storage.event_log.failures).by_stage();
        let Some((_, persister)) = self.session.running() else { return all };
        for (stage, newest, stuck) in [
            (Stage::Ram, persister.newest().map(|key| key.step.0), None),
            (Stage::Peer, persister.on_peers(), None),
            (Stage::Disk, persister.sealed(), persister.trouble()),
            (Stage::Bucket, persister.in_bucket(), persister.to_bucket().trouble),
        ] {
            all.entry(stage).and_modify(|failed| failed.is_current &= newest < Some(failed.step));
            if let Some(reason) = stuck {
                let failed = all.entry(stage).or_default();
                (failed.reason, failed.is_current) = (reason, true);
            }
        }
        all
    }

    /// The status of this rank. `alive`: the names of all live nodes.
    pub(super) fn view(&self, clock: &dyn Clock, alive: &BTreeSet<String>) -> RankView {
        let pid = self.trainer();
        let gone = self.gone_for(clock);
        let config = &self.session.storage.config;
        let running = self.session.running();
        let persister = running.as_ref().map(|(_, persister)| persister);
        let (wanted, there) = persister.map_or((0, 0), |c| c.copies(alive));
        let counters = &self.session.storage.event_log.counters;
        let sum = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let failed = self.failed_saves();
        macro_rules! view {
            ($($name:ident)*) => {
                RankView {
                    destination: config.destination.clone(),
                    rank: config.rank,
                    world: config.world,
                    uid: self.who.uid,
                    pid,
                    gone,
                    attempt: running.as_ref().map(|(record, _)| record.attempt.number),
                    in_ram: persister.and_then(|c| c.newest()).map(|key| key.step.0),
                    on_disk: persister.and_then(|c| c.sealed()),
                    on_peers: persister.and_then(|c| c.on_peers()),
                    copies_wanted: wanted as u64,
                    copies_there: there as u64,
                    carrying: persister.and_then(|c| c.carrying()),
                    busy: persister.is_some_and(|c| c.is_carrying()),
                    slot_bytes: self.session.storage.pool.bytes(),
                    trouble: failed.get(&Stage::Disk).filter(|it| it.is_current).map(|it| it.reason.clone()),
                    bucket: config.bucket.as_ref().map(|bucket| bucket.url.clone()),
                    to_bucket: persister.map(|c| c.to_bucket()).unwrap_or_default(),
                    captured_ns: sum(&counters.stall_ns),
                    $($name: sum(&counters.$name),)*
                }
            };
        }
        let mut view = each_counter!(view);
        // The counter lacks these, because it is sent to the trainer, which counts its own failures.
        view.saves_failed += failed.get(&Stage::Ram).map_or(0, |failed| failed.count);
        view
    }
}
