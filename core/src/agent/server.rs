//! The agent: it owns ranks for trainers in other processes.
//!
//! ```text
//! trainer -socket-> AgentServer -> Connection -> HostedRank (its LocalSession, the slots being filled)
//! other agent -network-> PeerService -> Replicas -> ReplicaStore (for one rank of another node)
//! ```
//!
//! Both services share a `NodeState`: the settings, the users, the table of ranks and the cluster.
//!
//! This module decides which process may have which rank, and for how long. It makes no decisions about
//! checkpoints: each rank has a `LocalSession`, as in a trainer without an agent.
//!
//! # Invariants
//!
//! - A rank has one `LocalSession`. A new trainer gets the rank if the trainer before it is dead, has
//!   closed the rank, or is the same process.
//! - A `LocalSession` outlives its trainer, so checkpoints in RAM still go to disk.
//! - The agent survives the truncation of a slot: it reads slots by system calls, and guards the maps
//!   into which it receives replicas (`util::sigbus`).
//! - As long as a live trainer may copy into a slot, nobody else gets that slot.

mod bucket_access;
mod connection;
mod damaged_chunks;
mod detour;
mod drain;
mod files;
mod handover;
pub mod health;
mod job;
mod last_copies;
mod local_run;
mod maintenance;
mod news;
mod notify;
mod other_ranks;
mod peers;
mod process;
mod ram;
mod rank;
mod rank_slot;
mod readers;
mod recover;
mod replicas;
mod reported;
mod requests;
mod run_folders;
mod shares;
mod spare_memory;
mod status;
mod tenants;
mod transfers;
mod users;
mod workers;

use std::{
    collections::HashMap,
    os::unix::{fs::PermissionsExt, net::UnixListener},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use self::{
    connection::Connection,
    local_run::LocalRun,
    peers::{PeerService, later_attempts::LaterAttempts, prefetch::Prefetcher, repair::Repairs},
    process::{Peer, UserIds},
    ram::RamManager,
    rank::HostedRank,
    rank_slot::RankEntry,
    replicas::Replicas,
    shares::RunsInRam,
    transfers::Transfers,
    users::Users,
};
pub use self::{
    drain::Drained,
    job::JobWork,
    peers::prefetch::{Prefetched, RankPrefetched},
    shares::{ShareView, Shares},
    status::{PeersView, RankView},
    tenants::{Identify, NAMESPACE, Tenancy, Tenant},
    users::UID,
};
pub use crate::persist::bucket::ToBucket;
use tierkeep_proto::peer;

use crate::{
    cluster::{Network, Peers, RunLocation, shared::ClusterState},
    config::Config,
    error::{Context, Error, Result},
    ids::Id,
    persist::disk_replicas::{DiskReplicaTarget, DiskReplicas},
    restore::origin::Origin,
    session::{
        CloseMode,
        local::{LocalSession, SessionMode},
    },
    tier::memory::budget::Budget,
    util::{
        clock::{Clock, Deadline, SystemClock},
        lock::Ownership,
        notify::{Notifier, locked},
        thread,
    },
};

/// The settings of an agent.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The socket that trainers connect to.
    pub socket: PathBuf,
    /// The directory of the ram tier, on tmpfs. If it contains [`UID`] and the agent runs as root, the
    /// agent serves every user, each in a directory of its own.
    pub ram_root: PathBuf,
    /// Limit for all files below `ram_root` together. `None`: 80 % of the smaller of the tmpfs and what
    /// the memory control group allows.
    pub ram_bytes_max: Option<u64>,
    /// Limit for the slots of one run on this node, all ranks together.
    pub run_bytes_max: Option<u64>,
    /// Places in buckets, such as `s3://bucket/team/`. There the agent may store checkpoints of other
    /// users, with its own credentials. With tenants, each place contains [`NAMESPACE`].
    pub buckets: Vec<String>,
    /// How the agent identifies trainers, if not by the user id that the kernel reports.
    pub tenancy: Option<Tenancy>,
    /// How many trainers may be connected at once.
    pub trainers_max: usize,
    /// When a trainer has been gone for this long, its rank's newest checkpoint goes to disk, whatever
    /// the schedule says. After that the memory is freed, and so are replicas and parity of
    /// checkpoints that are on disk. A request that does not fit the budget does not wait for this.
    pub idle: Duration,
}

/// An agent. It serves the trainers of its node, and passes the requests of other agents on.
#[derive(Debug)]
pub struct AgentServer {
    node: Arc<NodeState>,
    peer_service: Arc<PeerService>,
    replicas: Arc<Replicas>,
    repairs: Arc<Repairs>,
    later_attempts: Arc<LaterAttempts>,
    prefetcher: Prefetcher,
    clock: SystemClock,
    connected: AtomicUsize,
    readers: AtomicUsize,
    connections: AtomicU64,
    /// Connections that may still be open.
    open: Mutex<Vec<Weak<Connection>>>,
    ending: AtomicBool,
    /// Why this node is about to go away, if it is.
    leaving: Mutex<Option<String>>,
    without_leader: Mutex<Vec<recover::WithoutLeader>>,
}

/// What the service for trainers and the service for peers share.
#[derive(Debug)]
struct NodeState {
    settings: Settings,
    /// Set if a job has started this agent for itself.
    job: Option<job::JobRun>,
    shares: OnceLock<Shares>,
    runs_in_ram: RunsInRam,
    users: Users,
    clock: SystemClock,
    rank_entries: Mutex<HashMap<(PathBuf, u32), Arc<RankEntry>>>,
    changed: Notifier,
    ram: RamManager,
    /// Set once live trainers have had time to reconnect, and the other ranks are being recovered.
    has_recovered: AtomicBool,
    cluster: Arc<ClusterState>,
    transfers: Transfers,
    disk_replicas: DiskReplicas,
    removals: peers::removal::Removals,
    health: health::HealthState,
    /// The agents of other nodes, if there are any.
    network: OnceLock<Arc<dyn Network>>,
    /// The locks of the socket and of the ram tier. Each of them has only one agent.
    _locks: [Ownership; 2],
}

/// Live trainers reconnect within moments after an agent has started. After this time, the agent
/// recovers the ranks that no trainer has come back for.
const LEFT_AFTER: Duration = Duration::from_secs(2);

/// How long a stopping agent waits for its ranks.
const END_WAIT: Duration = Duration::from_secs(3);

/// How often the agent looks for trainers that died unnoticed, and for idle ranks.
const ROUND: Duration = Duration::from_millis(500);

impl AgentServer {
    /// Takes the socket's path and the ram tier. Serves nobody yet.
    ///
    /// # Errors
    /// Another agent has one of the two, or a directory cannot be used.
    pub fn open(settings: Settings) -> Result<(Arc<Self>, UnixListener)> {
        Self::open_with(settings, None)
    }

    fn open_with(
        mut settings: Settings,
        job: Option<job::JobRun>,
    ) -> Result<(Arc<Self>, UnixListener)> {
        crate::util::sys::keep_little_memory();
        let clock = SystemClock;
        let users = Users::new(&settings, job.is_some());
        if settings.ram_bytes_max.is_none() {
            settings.ram_bytes_max = Some(Budget::share_of_total(&users.own_root())?);
        }
        users.total_budget(&settings)?.check_ground()?; // Creates the directory, too.
        let lock =
            |path: &Path, what: &str| Ownership::take(path, what, Duration::from_secs(5), &clock);
        let ram_root = users.own_root();
        let ram = format!("the ram tier at {}", ram_root.display());
        let beside = settings.socket.with_extension("lock");
        let of_run = job.as_ref().map(|job| crate::config::job::agent_lock(&job.ram_dir));
        let locks = [
            lock(&beside, &format!("the socket {}", settings.socket.display()))?,
            lock(&of_run.unwrap_or(ram_root.join(".agent.lock")), &ram)?,
        ];
        job.iter().for_each(job::JobRun::sweep_overflow);
        // We have the lock, so an existing socket belongs to a dead agent.
        crate::util::files::remove(&settings.socket)?;
        let listener = UnixListener::bind(&settings.socket);
        let listener = listener.at("listen at", &settings.socket)?;
        // Everybody may connect if the agent identifies each process itself.
        let is_open = users.are_many() || settings.tenancy.is_some();
        let mode = std::fs::Permissions::from_mode(if is_open { 0o666 } else { 0o600 });
        std::fs::set_permissions(&settings.socket, mode)
            .at("set the permissions of", &settings.socket)?;
        let node = Arc::new(NodeState {
            settings,
            job,
            shares: OnceLock::new(),
            runs_in_ram: RunsInRam::default(),
            users,
            clock: SystemClock,
            rank_entries: Mutex::default(),
            changed: Notifier::default(),
            ram: RamManager::default(),
            has_recovered: AtomicBool::new(false),
            cluster: Arc::default(),
            transfers: Transfers::default(),
            disk_replicas: DiskReplicas::default(),
            removals: Default::default(),
            health: health::HealthState::default(),
            network: OnceLock::new(),
            _locks: locks,
        });
        let replicas = Arc::new(Replicas { node: node.clone(), stores: Mutex::default() });
        let host = Self {
            peer_service: Arc::new(PeerService { node: node.clone(), replicas: replicas.clone() }),
            repairs: Arc::new(Repairs::new(replicas.clone())),
            later_attempts: Arc::new(LaterAttempts::new(replicas.clone())),
            prefetcher: Prefetcher::new(replicas.clone()),
            replicas,
            node,
            clock,
            connected: AtomicUsize::new(0),
            readers: AtomicUsize::new(0),
            connections: AtomicU64::new(0),
            open: Mutex::default(),
            ending: AtomicBool::new(false),
            leaving: Mutex::default(),
            without_leader: Mutex::default(),
        };
        host.node.ram.attach(&host.replicas);
        Ok((Arc::new(host), listener))
    }

    /// Connects this agent with those of other nodes. Only the first call has an effect.
    pub fn meet(&self, network: Arc<dyn Network>) {
        let has_one_job =
            self.node.job.is_some() || self.node.cluster.optional_replicas.are_optional();
        let add_detour = |network| detour::add(&self.peer_service, network);
        self.node.network.get_or_init(|| if has_one_job { add_detour(network) } else { network });
    }

    /// The agent's settings.
    #[must_use]
    pub(crate) fn settings(&self) -> &Settings {
        &self.node.settings
    }

    /// Serves trainers until [`end`](Self::end).
    ///
    /// # Errors
    /// The socket failed.
    pub fn serve(self: &Arc<Self>, listener: &UnixListener) -> Result<()> {
        let socket = &self.node.settings.socket;
        listener.set_nonblocking(true).at("set up", socket)?;
        let host = self.clone();
        thread::spawn("tierkeep-rounds", move || host.maintain())?;
        while !self.is_ending() {
            if !process::readable(listener, ROUND).at("wait for connections at", socket)? {
                continue;
            }
            match listener.accept() {
                Ok((stream, _)) => self.welcome(stream, false),
                // The client process went away between the two calls.
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => {
                    // For example, there are too many open files. Connected trainers are still served.
                    tracing::error!("could not accept a client process: {e}");
                    self.clock.pause(ROUND);
                }
            }
        }
        Ok(())
    }

    fn welcome(self: &Arc<Self>, stream: std::os::unix::net::UnixStream, is_private: bool) {
        let before = self.connected.fetch_add(1, Ordering::AcqRel);
        let id = self.connections.fetch_add(1, Ordering::AcqRel) + 1;
        let host = self.clone();
        let full = before >= self.node.settings.trainers_max;
        let serve = move || {
            match Connection::new(host.clone(), id, stream, is_private) {
                Ok(connection) if full => connection.refuse(&Error::Io {
                    what: format!("serve more than {before} client processes (trainers_max)"),
                    source: std::io::ErrorKind::QuotaExceeded.into(),
                }),
                Ok(connection) => {
                    let mut open = locked(&host.open);
                    open.retain(|connection| connection.strong_count() > 0);
                    open.push(Arc::downgrade(&connection));
                    drop(open);
                    connection.run();
                }
                Err(e) => tracing::warn!("could not serve a client process: {}", e.chain()),
            }
            host.connected.fetch_sub(1, Ordering::AcqRel);
        };
        if let Err(e) = thread::try_spawn("tierkeep-trainer", serve) {
            self.connected.fetch_sub(1, Ordering::AcqRel);
            tracing::error!("could not start a thread for a client process: {e}");
        }
    }

    /// Opens a `LocalSession` for a rank that has none in this agent.
    fn session(&self, config: Config, who: &UserIds, start: Id, nonce: Id) -> Result<LocalSession> {
        self.node.job.iter().try_for_each(|job| job.admit(&config))?;
        let bucket = bucket_access::open(&self.node, &config, who, config.leads())?;
        let location = who.run_of(&config);
        self.node.ram.touch(&self.node, &location);
        let budget = self.node.budget(&location, true)?;
        let disk_quotas = self.node.disk_quotas(&location);
        let disk_replicas = self.node.disk_replicas_of(&location);
        let peers = self.node.network.get().map(|network| Peers {
            network: network.clone(),
            location,
            cluster: self.node.cluster.clone(),
        });
        let ground =
            SessionMode::Agent { budget: budget.into(), disk_quotas, start, nonce, peers, bucket };
        // Replicas that this node holds for the rank become the rank's own shards.
        let place = (config.real(), config.rank);
        self.prefetcher.wait_for(&place, config.agent_wait());
        self.replicas.release(&config.ram_dir(), crate::ids::Rank(config.rank));
        let setting = config.disk_replicas;
        // An older session of this rank has ended by now, so there is nothing to take over from.
        let mut session = LocalSession::open(config, ground, &|tier| tier, &|_| Ok(()))?;
        session.storage.disk_replicas = disk_replicas.map(|run| DiskReplicaTarget { run, setting });
        Ok(session)
    }

    /// Waits until the trainer of `hosted` is dead, for at most `wait`.
    fn wait_for_death(&self, hosted: &HostedRank, newcomer: &Peer, wait: Duration) -> Result<()> {
        let deadline = Deadline::after(&self.clock, wait);
        loop {
            hosted.check_trainer(&self.clock);
            let Some(pid) = hosted.other_trainer(newcomer) else { return Ok(()) };
            if self.is_ending() || deadline.left(&self.clock).is_none() {
                let who = match pid {
                    0 => "a live process of another container".to_owned(),
                    pid => format!("live process {pid}"),
                };
                let node =
                    self.node.network.get().map(|network| format!(" on node {}", network.me()));
                let node = node.unwrap_or_default();
                return Err(Error::Fenced {
                    why: format!(
                        "{} is owned by {who}{node}: stop that process, or give this one another \
                         rank or destination",
                        hosted.name()
                    ),
                });
            }
            self.clock.pause(Duration::from_millis(20));
        }
    }

    /// The status of each rank, for people.
    #[must_use]
    pub fn ranks(&self) -> Vec<RankView> {
        let nodes = self.node.network.get().map(|network| network.nodes()).unwrap_or_default();
        let alive = nodes.into_iter().map(|node| node.name).collect();
        let hosted_ranks = self.node.hosted_ranks().into_iter();
        let mut views: Vec<RankView> =
            hosted_ranks.map(|hosted| hosted.view(&self.clock, &alive)).collect();
        views.sort_by(|a, b| (&a.destination, a.rank).cmp(&(&b.destination, b.rank)));
        views
    }

    /// Bytes of all files in the ram tier, and the current limit.
    ///
    /// # Errors
    /// The file system did not answer.
    pub fn memory(&self) -> Result<(u64, u64)> {
        let budget = self.node.users.total_budget(&self.node.settings)?;
        let used = budget.used()?;
        Ok((used, budget.limit(used)?.0))
    }

    /// Stops the agent. It accepts no more trainers, and disconnects those that it has. Checkpoints in
    /// RAM stay there for the next agent. If a step is on its way to disk, the next agent writes it
    /// again.
    pub fn end(&self) {
        self.ending.store(true, Ordering::Release);
        self.node.disk_replicas.end();
        self.node.changed.notify();
        let (done, ended) = std::sync::mpsc::channel();
        // A rank that another thread opens or closes is left to that thread.
        let hosted_ranks = self.node.rank_entries().into_iter();
        let hosted_ranks =
            hosted_ranks.filter_map(|(_, rank_entry)| rank_entry.try_lock()?.clone());
        for hosted in hosted_ranks {
            let done = done.clone();
            let end = move || {
                hosted.end(CloseMode::HandOver);
                let _ = done.send(()); // The receiver may be gone.
            };
            if let Err(e) = thread::try_spawn("tierkeep-ending", end) {
                tracing::error!("could not start a thread to close a rank's session: {e}");
            }
        }
        drop(done);
        // A rank that hangs does not hold up the others. The next agent repeats what the rank was
        // doing.
        let deadline = Deadline::after(&self.clock, END_WAIT);
        while let Some(left) = deadline.left(&self.clock) {
            if ended.recv_timeout(left).is_err() {
                break; // All ranks have ended, or the time is up.
            }
        }
        // Their threads wait for requests. Without this, they would notice the end only after a while.
        locked(&self.open).iter().filter_map(Weak::upgrade).for_each(|open| open.hang_up());
    }

    fn is_ending(&self) -> bool {
        self.ending.load(Ordering::Acquire)
    }
}

impl NodeState {
    fn run<'a>(&'a self, location: &'a RunLocation) -> LocalRun<'a> {
        LocalRun { node: self, location }
    }

    fn rank_entries(&self) -> Vec<((PathBuf, u32), Arc<RankEntry>)> {
        locked(&self.rank_entries)
            .iter()
            .map(|(place, rank_entry)| (place.clone(), rank_entry.clone()))
            .collect()
    }

    /// The entry of a rank. Creates it if there is none.
    fn rank_entry(&self, config: &Config) -> Arc<RankEntry> {
        locked(&self.rank_entries).entry((config.real(), config.rank)).or_default().clone()
    }

    fn entry_at(&self, place: &(PathBuf, u32)) -> Option<Arc<RankEntry>> {
        locked(&self.rank_entries).get(place).cloned()
    }

    /// All ranks. While another thread opens or closes a rank, this returns the rank as it was before.
    fn hosted_ranks(&self) -> Vec<Arc<HostedRank>> {
        let rank_entries = self.rank_entries().into_iter();
        rank_entries.filter_map(|(_, rank_entry)| rank_entry.seen()).collect()
    }

    /// Removes an entry that has no rank, unless another thread uses it.
    fn forget(&self, place: &(PathBuf, u32), rank_entry: &Arc<RankEntry>) {
        let mut rank_entries = locked(&self.rank_entries);
        // One reference is in the table, and the caller has one.
        if Arc::strong_count(rank_entry) <= 2
            && rank_entry.try_lock().is_some_and(|taken| taken.is_none())
        {
            rank_entries.remove(place);
        }
    }

    /// From now on, this thread accesses files as the run's user. Fails if the agent does not serve the run.
    fn act_as(&self, location: &RunLocation) -> Result<()> {
        self.job.iter().try_for_each(|job| job.check(location))?;
        let RunLocation { uid, gid, groups, umask, .. } = location.clone();
        self.users.act_as(&UserIds { uid, gid, groups, umask })
    }

    /// The run that a peer's request is about. Afterwards this thread acts as the run's user, unless the
    /// request is a query, which may be about no run.
    fn locate(
        &self,
        message: peer::Location,
        ask: Option<&peer::request::Ask>,
    ) -> Result<RunLocation> {
        let real_path = message.real_path.clone();
        let mut location = RunLocation::of(message)?;
        if let Some(job) = &self.job {
            job.confine(&mut location, ask)?;
        }
        if matches!(ask, Some(peer::request::Ask::Query(_))) {
            return Ok(location);
        }
        self.act_as(&location)?;
        if self.job.is_none() {
            let root = self.users.root_of(location.uid);
            let confirmed = Origin::confirm(&root, &location.destination, real_path.as_deref());
            location.resolved = confirmed.unwrap_or_default();
        }
        Ok(location)
    }

    fn ram_dir(&self, location: &RunLocation) -> PathBuf {
        crate::config::ram_dir_of_real(&self.users.root_of(location.uid), &location.real())
    }

    /// The directory of this node with the run's records.
    fn home(&self, location: &RunLocation) -> PathBuf {
        crate::config::home(&self.users.root_of(location.uid), &location.real())
    }
}
