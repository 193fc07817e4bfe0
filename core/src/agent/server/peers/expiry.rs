//! Frees the replicas and the parity of runs that have ended.
//!
//! A live rank tells its holders what they may delete (`persist::peers::retain`). After the job, each holder
//! has to find that out itself. It asks the other agents what they have of the run, once the run has been
//! idle for [`Settings::idle`](crate::agent::server::Settings::idle), or earlier if another run is short of
//! memory. A clean close frees nothing at once, because a preempted job closes just before its node
//! goes away.
//!
//! # Invariants
//!
//! - Time decides only when a holder asks. It frees a checkpoint only on evidence ([`Evidence`]). A node that
//!   does not answer provides none, and the disk of a node that is being drained does not
//!   count.
//! - All shards of a checkpoint must be on disk, not only that of one rank. If a node is lost, the job
//!   resumes from the newest step of that node's replicas, and needs the replicas of the other ranks for it.
//! - Replicas stay while the rank's own node has one of its shards in RAM. Until then the rank may be alive.
//! - The attempt records stay, so a new job with the same path continues their numbers.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    agent::server::{NodeState, peers::PeerService, recover},
    catalog::{
        attempt::Attempts,
        nodes::marked_on_peers,
        resume_point::{ResumeRequest, decide},
        survey::survey,
    },
    cluster::{
        Peers, RunLocation,
        inventory::{Inventory, PeersTier},
        parity::{self, PARITY},
        replica::ReplicaStore,
    },
    error::{Context, Result},
    format::paths::CheckpointKey,
    restore::origin::Origin,
    tier::{memory::MemoryTier, object::address::is_url},
    util::{clock::Clock, notify::locked},
};

/// The shortest and the longest pause between two checks of an idle run.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// A check asks all nodes, and all holders become idle together. So they take turns, this far apart.
const TURN: Duration = Duration::from_millis(100);

/// The runs that may have memory on this node, by real directory and user.
pub(in crate::agent::server) type TrackedRuns = Mutex<HashMap<(PathBuf, u32), TrackedRun>>;

/// A run that may have memory on this node.
#[derive(Debug)]
pub(in crate::agent::server) struct TrackedRun {
    site: RunLocation,
    /// Set when the budget refuses memory to this run. Each of its sessions and stores has a reference.
    was_refused: Arc<AtomicBool>,
    /// When the run last had a trainer on this node, or a request about its replicas.
    active: Duration,
    /// Since when another run has been short of memory, if no check has started since.
    needed: Option<Duration>,
    /// When the last check started.
    checked: Option<Duration>,
    /// The thread that checks the run has a clone.
    checking: Arc<()>,
}

impl TrackedRun {
    /// When the next check is due. Pauses double up to `idle`, and none is shorter than `pause_min`.
    fn due(&self, idle: Duration, turn: Duration, pause_min: Duration) -> Duration {
        let idle_from = self.active.saturating_add(idle);
        let regular = match self.checked.filter(|checked| *checked >= idle_from) {
            Some(checked) => checked + (checked - idle_from).min(idle).min(PAUSE_MAX),
            None => idle_from.saturating_add(turn),
        };
        let due = self.needed.map_or(regular, |needed| regular.min(needed + turn));
        due.max(self.checked.map_or(Duration::ZERO, |checked| checked + pause_min))
    }
}

/// What shows that copies in RAM are not needed any more.
#[derive(Debug)]
enum Evidence {
    None,
    /// The disks of the nodes have all shards of this checkpoint, so older ones are not needed either.
    OnDisk(CheckpointKey),
    /// No node has the run's directory, and a node that had it has seen that it was deleted.
    Deleted,
    /// A node has taken part in the attempt with this number, and has freed its own slots since. Without a
    /// disk tier, it does that only after its newest step is complete in the bucket.
    InBucket(u32),
}

impl Evidence {
    /// The evidence for a run with a disk tier.
    fn of_disks(inventory: &Arc<Inventory>) -> Result<Self> {
        let [rams, disks] = PeersTier::both(inventory);
        let attempts = Attempts::load(&[&disks, &rams])?;
        let newest = decide(&[&disks], &rams, &attempts, &ResumeRequest::default())?.parent;
        Ok(newest.map_or(Self::None, |newest| Self::OnDisk(newest.key())))
    }

    /// The evidence for a run without a disk tier, from a node that has no slots any more. A node that has
    /// lost its RAM has no marks either.
    fn of_marks(peers: &Peers, node: &str) -> Result<Self> {
        let [ram, _] = PeersTier::both(&Inventory::take(peers, &[node.into()]).0);
        let newest = marked_on_peers(&[&ram])?.iter().map(|key| key.attempt.number).max();
        Ok(newest.map_or(Self::None, Self::InBucket))
    }

    fn covers(&self, key: &CheckpointKey) -> bool {
        match self {
            Self::None => false,
            Self::OnDisk(newest) => {
                let is_before = key.attempt == newest.attempt && key.step <= newest.step;
                is_before || key.attempt.number < newest.attempt.number
            }
            Self::Deleted => true,
            Self::InBucket(attempt) => key.attempt.number <= *attempt,
        }
    }
}

impl NodeState {
    /// Records that a run is active on this node. Returns the flag that its budget sets after a refusal.
    pub(in crate::agent::server) fn track(&self, site: &RunLocation) -> Arc<AtomicBool> {
        let key = (crate::config::real(&site.destination), site.uid);
        let now = self.clock.monotonic();
        let mut runs = locked(&self.tracked_runs);
        let run = runs.entry(key).or_insert_with(|| TrackedRun {
            site: site.clone(),
            was_refused: Arc::default(),
            active: now,
            needed: None,
            checked: None,
            checking: Arc::default(),
        });
        run.active = now;
        run.was_refused.clone()
    }
}

impl PeerService {
    /// Finds the runs of which earlier agents have left parity.
    pub(in crate::agent::server) fn recover_parity(self: &Arc<Self>) {
        let files =
            self.users.roots().into_iter().flat_map(|root| recover::kept_below(&root, PARITY));
        let dirs: BTreeSet<PathBuf> =
            files.filter_map(|file| Some(file.parent()?.parent()?.into())).collect();
        for dir in dirs {
            let host = self.clone();
            spawn(move || {
                if let Err(e) = host.track_dir(&dir) {
                    tracing::warn!(
                        "could not recover the parity in {}: {}",
                        dir.display(),
                        e.chain()
                    );
                }
            });
        }
    }

    /// Tracks the run of a RAM directory, for the user who owns the directory.
    fn track_dir(&self, dir: &Path) -> Result<()> {
        let meta = std::fs::symlink_metadata(dir).at("stat", dir)?;
        let Some(origin) = Origin::read(dir) else { return Ok(()) };
        let site = RunLocation::new(origin.destination, meta.uid(), meta.gid(), vec![meta.gid()])?;
        self.act_as(&site)?;
        if self.ram_dir(&site) == dir {
            self.track(&site);
        }
        Ok(())
    }

    /// Starts the checks that are due, each on a thread of its own. Touches no disk.
    pub(in crate::agent::server) fn expire_runs(self: &Arc<Self>) {
        let network = self.network.get();
        if network.is_some_and(|network| !network.is_settled()) {
            return;
        }
        let (position, nodes) = network.map_or((0, 0), |network| {
            let (members, me) = (self.cluster.members(&**network), network.me());
            (members.nodes.partition_point(|node| node.name < me), members.nodes.len())
        });
        let turns = |count: usize| TURN.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        let (turn, pause_min) = (turns(position), turns(nodes).max(PAUSE_MIN));
        // For each run with ranks on this node, whether one of them has a trainer.
        let mut hosted: BTreeMap<PathBuf, bool> = BTreeMap::new();
        for ((dir, _), rank_entry) in self.rank_entries() {
            if let Some(rank) = rank_entry.seen() {
                *hosted.entry(dir).or_default() |= rank.trainer().is_some();
            }
        }
        let now = self.clock.monotonic();
        let mut runs = locked(&self.tracked_runs);
        let refused = runs.iter().filter(|(_, run)| run.was_refused.swap(false, Ordering::AcqRel));
        let refused: Vec<_> = refused.map(|(key, _)| key.clone()).collect();
        for (key, run) in runs.iter_mut() {
            if let Some(has_trainer) = hosted.get(&key.0) {
                run.active = if *has_trainer { now } else { run.active };
                continue;
            }
            if refused.iter().any(|other| other != key) {
                run.needed.get_or_insert(now);
            }
            let due = run.due(self.settings.idle, turn, pause_min);
            if now < due || Arc::strong_count(&run.checking) > 1 {
                continue;
            }
            (run.checked, run.needed) = (Some(now), None);
            let (host, checking) = (self.clone(), run.checking.clone());
            let (key, site, active) = (key.clone(), run.site.clone(), run.active);
            spawn(move || {
                let _checking = checking;
                if let Err(e) = host.expire_run(&key, &site, active) {
                    let run = site.destination.display();
                    tracing::warn!("{run}: could not free replicas and parity: {}", e.chain());
                }
            });
        }
    }

    /// Frees what this node holds of a run and nobody needs. `active` is the run's last activity.
    fn expire_run(&self, run: &(PathBuf, u32), site: &RunLocation, active: Duration) -> Result<()> {
        self.act_as(site)?;
        let ram = MemoryTier::reader(&self.ram_dir(site));
        let (stores, parity) = (self.stores_of(run), parity::held(&ram)?);
        let has_copies = !stores.is_empty() || !parity.is_empty();
        let Some(network) = self.network.get().filter(|_| has_copies).cloned() else {
            let is_used = |run: &TrackedRun| Arc::strong_count(&run.was_refused) > 1;
            locked(&self.tracked_runs).retain(|key, tracked| key != run || is_used(tracked));
            return Ok(());
        };
        let peers = Peers { network, site: site.clone(), cluster: self.cluster.clone() };
        let members = peers.members();
        let alive: Vec<String> = members.alive.iter().cloned().collect();
        let (inventory, silent) = Inventory::take(&peers, &alive);
        let on_disks = if site.destination.to_str().is_some_and(is_url) {
            None
        } else if silent.is_empty() && inventory.is_deleted() {
            Some(Evidence::Deleted)
        } else if members.leaving.is_empty() {
            Some(Evidence::of_disks(&inventory)?)
        } else {
            let staying: Vec<_> = members.alive.difference(&members.leaving).cloned().collect();
            Some(Evidence::of_disks(&Inventory::take(&peers, &staying).0)?)
        };
        // Whether the copies of `keys` may go, which protect the shards of the node `owner`.
        let may_go = |keys: &[CheckpointKey], owner: Option<&str>| -> Result<bool> {
            let covers = |evidence: &Evidence| keys.iter().all(|key| evidence.covers(key));
            let is_covered = match (&on_disks, owner) {
                (Some(evidence), _) => covers(evidence),
                (None, Some(owner)) => covers(&Evidence::of_marks(&peers, owner)?),
                (None, None) => keys.is_empty(),
            };
            // A new job may have started while the other nodes were asked.
            let runs = locked(&self.tracked_runs);
            Ok(is_covered && runs.get(run).is_some_and(|tracked| tracked.active == active))
        };
        let (in_ram, name) = (inventory.ram_holders(), site.destination.display());
        for (rank, store) in stores {
            let (held, owner) = (store.held(), store.owner().map(|owner| owner.node));
            let may_be_live = |node: &String| {
                !inventory.nodes().contains(node)
                    || in_ram.get(&rank).is_some_and(|nodes| nodes.contains(node))
            };
            let owner = owner.filter(|node| members.alive.contains(node));
            if owner.as_ref().is_some_and(may_be_live) || !may_go(&held, owner.as_deref())? {
                continue;
            }
            store.free(&held)?;
            if !held.is_empty() && store.held().is_empty() {
                tracing::info!(
                    "{name}: freed the replicas of rank {rank}, because its job has ended"
                );
            }
            // The table has one reference, and this thread has one. Any other is that of a new offer.
            let is_unused = || Arc::strong_count(&store) == 2 && store.bytes() == 0;
            locked(&self.replica_stores)
                .retain(|_, (_, other)| !(Arc::ptr_eq(other, &store) && is_unused()));
        }
        // Without a disk tier, the evidence is that this node has freed its own slots.
        let has_slots = || -> Result<bool> {
            let found = survey(&[&ram])?;
            Ok(found.iter().flat_map(|found| &found.listings).any(|l| !l.manifests.is_empty()))
        };
        let is_ready = !parity.is_empty() && (on_disks.is_some() || !has_slots()?);
        if is_ready && may_go(&parity, Some(&peers.network.me()))? {
            parity::free(&ram, |key| parity.contains(key))?;
            tracing::info!("{name}: freed the parity, because its job has ended");
        }
        Ok(())
    }

    /// The replica stores of a run, with their ranks.
    fn stores_of(&self, (dir, uid): &(PathBuf, u32)) -> Vec<(u32, Arc<ReplicaStore>)> {
        let stores = locked(&self.replica_stores);
        let of_run = stores.iter().filter(|(place, (site, _))| place.0 == *dir && site.uid == *uid);
        of_run.map(|(place, (_, store))| (place.1, store.clone())).collect()
    }
}

/// Runs `work` on a thread of its own, because it acts as a run's user, and a disk may hang.
fn spawn(work: impl FnOnce() + Send + 'static) {
    if let Err(e) = std::thread::Builder::new().name("tierkeep-expiry".into()).spawn(work) {
        tracing::error!("could not start a thread to free replicas: {e}");
    }
}
