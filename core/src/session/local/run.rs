//! Starts the `Persister` of an attempt, and the threads that copy its checkpoints.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use super::{Leading, LocalSession};
use crate::{
    catalog::attempt::AttemptRecord,
    error::Result,
    persist::{
        PersistStart, Persister,
        context::{Lifecycle, PersistContext},
        earlier::EarlierSteps,
        kept::KeptSteps,
        ledger::{self, SharedLedger},
        peers::PeerTarget,
        shards::Shard,
        timeline::Recorder,
        turns::Thread,
    },
    restore::{deleted, priority::Resuming},
    session::{
        context::RankStorage,
        start::{KnownReplicas, ParentDurability},
    },
    util::{file_server::FileServer, notify::locked, thread},
};

/// The running attempt.
pub(super) struct Running {
    pub(super) record: Arc<AttemptRecord>,
    pub(super) persister: Arc<Persister>,
    pub(super) threads: Vec<Worker>,
    pub(super) recorder: Option<Arc<Recorder>>,
    /// The checkpoint that the attempt resumed from is durable nowhere, and nobody writes it, because other
    /// ranks saved it.
    pub(super) parent_stays_in_ram: bool,
}

/// A background thread of a `Persister`.
pub(super) struct Worker {
    pub(super) thread: JoinHandle<()>,
    /// Set when the thread has finished its work.
    pub(super) over: Arc<AtomicBool>,
}

impl Worker {
    fn start(kind: Thread, persister: &Arc<Persister>, storage: &RankStorage) -> Result<Self> {
        let name = kind.name();
        let runner = persister.clone();
        let notifier = storage.notifier.clone();
        let over = Arc::new(AtomicBool::new(false));
        let is_over = over.clone();
        let thread = thread::spawn(name, move || {
            runner.run(kind);
            is_over.store(true, Ordering::Release);
            notifier.notify();
        })?;
        Ok(Self { thread, over })
    }
}

impl LocalSession {
    /// Starts the persister of an attempt, and its threads. `shards` are those in slots. Its copies wait
    /// until the trainer has read the shard that it resumes from.
    pub(super) fn run(
        &self,
        record: AttemptRecord,
        elsewhere: KnownReplicas,
        stands: ParentDurability,
        shards: Vec<Shard>,
    ) -> Result<Arc<Persister>> {
        let storage = &self.storage;
        // Before the first request for decisions, which tells a relay whether this node will report.
        let saver = storage.peers.as_ref().filter(|_| storage.config.saves());
        let node =
            saver.map(|peers| peers.cluster.add_saver(&peers.location, record.attempt.dir()));
        let decisions = self.decisions(&record)?;
        deleted::note_records(&storage.config, &record.attempt)?;
        let config = storage.config.in_force(record.retention.as_ref());
        let ledger = SharedLedger::new(ledger::Start {
            config: config.clone().into(),
            parent: record.parent.map(|parent| parent.step),
            is_spread: decisions.is_spread(),
            is_embedded: !storage.is_hosted,
        });
        let context = PersistContext {
            config,
            record: record.clone(),
            ram: storage.ram.clone(),
            ram_dir: storage.config.ram_dir(),
            disk: storage.disk.clone(),
            disk_limits: storage.disk_limits.clone(),
            file_server: FileServer::new(
                storage.config.home(),
                storage.clock.clone(),
                storage.event_log.clone(),
            )?,
            decisions,
            event_log: storage.event_log.clone(),
            clock: storage.clock.clone(),
            notifier: storage.notifier.clone(),
            is_embedded: !storage.is_hosted,
            ledger,
            awaited: Default::default(),
            kept: KeptSteps::default(),
            earlier: EarlierSteps::new(stands.is_others),
            sources: storage.sources(),
            extensions: Default::default(),
            waits: Default::default(),
            turns: Default::default(),
            lifecycle: Lifecycle::default(),
            resuming: Resuming::new(&*storage.clock),
        };
        let start = PersistStart {
            shards,
            parent_waits: stands.waits_in_ram(&record) && !storage.config.is_bucket_only(),
            parent_in_bucket: stands.in_bucket,
            parent_for_bucket: stands.for_bucket,
            backlog: elsewhere.backlog.clone(),
            peers: storage.peers.clone().map(|peers| PeerTarget {
                peers,
                node: node.unwrap_or_default(),
                replicas: storage.replicas(),
                disks: storage.disk_replicas.clone().filter(|disks| disks.setting != Some(false)),
                fallback: elsewhere.fallback.clone(),
                holders: elsewhere.holders.get(&storage.config.rank).cloned().unwrap_or_default(),
            }),
            disk_replicas: storage.disk_replicas.clone(),
        };
        // `Persister::new` reads directories. Call it before `running` is locked, so that a slow
        // directory blocks nobody else.
        let persister = Persister::new(context, start)?;
        let kept = persister.decisions().kept_here().filter(|_| storage.config.leads());
        let leading = Leading::new(elsewhere, kept)?;
        let mut running = locked(&self.running);
        *locked(&self.leading) = leading.into();
        // `shut` first sets `closed`, and then takes `running`. So no thread can start after `shut`
        // without being stopped.
        storage.check_closed()?;
        let mut threads = Vec::new();
        for thread in persister.threads() {
            let begun = Worker::start(thread, &persister, storage);
            threads.push(begun.inspect_err(|_| persister.stop(None))?);
        }
        *running = Some(Running {
            record: record.into(),
            persister: persister.clone(),
            threads,
            recorder: Recorder::start(&persister, storage.bucket.clone()),
            parent_stays_in_ram: stands.stays && !stands.is_durable,
        });
        Ok(persister)
    }
}
