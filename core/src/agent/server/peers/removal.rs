//! Removes a run from this node, for `tierkeep rm`, and keeps other nodes from copying it back.
//!
//! Each node remembers a removal, and passes it on to the nodes after it in the order of names. So a node
//! that was away deletes its part when it is back.
//!
//! # Invariants
//!
//! - A node refuses copies of the removed attempts, and has ended its own, before it deletes a file. So the
//!   nodes may delete in any order.
//! - A run that a process uses on this node is not removed here, and a refused removal is not recorded.
//! - A removal that arrives late deletes only a run whose newest attempt it names, and that has got no record
//!   or step since. A new run under the same path stays, and so does a restored backup.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tierkeep_proto::peer::request::Ask;

use crate::{
    agent::{
        protocol::query::{Query, Removal},
        server::{NodeState, local_run::LocalRun, replicas::Replicas},
    },
    catalog::{attempt::Attempts, pointer::Pointer},
    cluster::{RunLocation, convert::record_of, key_of},
    config::{Config, real},
    error::{Context, Error, ErrorKind, Result},
    format::paths::{ATTEMPTS, parse_step_dir},
    ids::{AttemptRef, Id},
    restore::removal::{self, Gate, HELD_MAX, entries, held_locks},
    session::CloseMode,
    tier::{disk::DiskTier, memory::MemoryTier},
    util::{clock::Clock, files::write_note, notify::locked, thread},
};

/// A node that is away for longer than this, or than so many removals, keeps its part of the run.
const REMEMBERED_MS: u64 = 30 * 24 * 3600 * 1000;
const REMEMBERED_MAX: usize = 1024;

/// To how many nodes each node passes a removal on.
const SUCCESSORS: usize = 3;

/// The pause after a node has not taken a removal.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The removals that this agent knows.
#[derive(Debug, Default)]
pub(in crate::agent::server) struct Removals {
    known: Mutex<Vec<RemovalRecord>>,
    file: OnceLock<PathBuf>,
    /// The real directories of runs that are about to be removed, with the id and the end of each hold.
    held: Mutex<Vec<(PathBuf, Id, Duration, Gate)>>,
    /// Locked while a run is removed.
    removing: Mutex<()>,
    /// When removals are passed on next. `Duration::MAX` while a thread does that.
    due: Mutex<Duration>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RemovalRecord {
    destination: PathBuf,
    user: (u32, u32, Vec<u32>),
    removal: Removal,
    /// The successors that have it.
    #[serde(skip)]
    informed: BTreeSet<String>,
}

impl RemovalRecord {
    fn is_of(&self, location: &RunLocation) -> bool {
        let own = &self.destination;
        let other = &location.destination;
        self.user.0 == location.uid
            && (own == other
                || own.file_name() == other.file_name() && real(own) == location.real())
    }
}

impl Removals {
    /// Reads the removals of earlier agents from `dir`, and stores later ones there.
    pub(super) fn keep_in(&self, dir: &Path) {
        let stored = fs::read(self.file.get_or_init(|| dir.join("removed"))).ok();
        locked(&self.known).extend(
            stored
                .and_then(|bytes| serde_json::from_slice::<Vec<RemovalRecord>>(&bytes).ok())
                .unwrap_or_default(),
        );
    }

    fn add(&self, location: &RunLocation, removal: &Removal) {
        let mut known = locked(&self.known);
        if !known.iter().any(|it| it.is_of(location) && it.removal == *removal) {
            let RunLocation { destination, uid, gid, groups, .. } = location.clone();
            let removal = removal.clone();
            let informed = BTreeSet::new();
            known.push(RemovalRecord { destination, user: (uid, gid, groups), removal, informed });
            known.sort_by_key(|it| std::cmp::Reverse(it.removal.unix_ms));
            known.truncate(REMEMBERED_MAX);
        }
    }

    fn store(&self) -> Result<()> {
        let Some((file, dir)) = self.file.get().and_then(|file| Some((file, file.parent()?)))
        else {
            return Ok(());
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).at("create", dir)?;
        let text =
            serde_json::to_string(&*locked(&self.known)).map_err(|e| Error::Bug(e.to_string()))?;
        write_note(file, text.as_bytes())
    }

    /// The removed attempts of a run.
    fn of(&self, location: &RunLocation) -> BTreeSet<AttemptRef> {
        let known = locked(&self.known);
        known
            .iter()
            .filter(|it| it.is_of(location))
            .flat_map(|it| it.removal.attempts.clone())
            .collect()
    }

    /// Begins or ends a hold. When this returns, a trainer has its rank or will wait. The calling thread acts
    /// as the run's owner.
    pub(super) fn hold_starts(&self, run: LocalRun<'_>, id: Id, is_on: bool) {
        let dir = run.location.real();
        let now = run.node.clock.monotonic();
        let ended = locked(&self.held).extract_if(.., |hold| hold.1 == id).next();
        ended.into_iter().for_each(|(.., gate)| gate.open());
        if is_on {
            let gate = Gate::close(&run.home(), &run.ram_dir());
            locked(&self.held).push((dir.clone(), id, now + HELD_MAX, gate));
            let ranks = run.node.rank_entries().into_iter().filter(|(place, _)| place.0 == dir);
            ranks.for_each(|(_, entry)| drop(entry.lock_for_trainer()));
        }
    }

    /// Refuses a request that would store a part of a removed run.
    pub(super) fn check_not_removed(&self, run: LocalRun<'_>, ask: &Ask) -> Result<()> {
        let removed = self.of(run.location);
        // A job may have resumed one of these attempts from the bucket or a backup.
        let led = || run.node.cluster.led(run.location);
        let is_over = || led().is_none_or(|led| removed.contains(&led.record.attempt));
        let is_removed = match ask {
            _ if removed.is_empty() => false,
            Ask::Offer(offer) => {
                let key = key_of(offer.key.as_ref())?;
                is_over() && removed.iter().any(|attempt| key.attempt.is(attempt))
            }
            Ask::Records(all) => {
                let attempts =
                    all.records.iter().filter_map(|bytes| Some(record_of(bytes).ok()?.attempt));
                is_over() && attempts.max().is_some_and(|newest| removed.contains(&newest))
            }
            _ => false,
        };
        if is_removed { Err(was_removed(run.location)) } else { Ok(()) }
    }

    /// The same for a node whose disk has no newer attempt than `newest`.
    pub(super) fn check_attempt(&self, location: &RunLocation, newest: AttemptRef) -> Result<()> {
        if self.of(location).contains(&newest) { Err(was_removed(location)) } else { Ok(()) }
    }

    /// Whether a job that starts with this run has to wait for `tierkeep rm`.
    pub(in crate::agent::server) fn is_being_removed(&self, config: &Config) -> bool {
        let dir = config.real();
        Gate::is_closed(config) || locked(&self.held).iter().any(|hold| hold.0 == dir)
    }

    /// The calling thread acts as the agent.
    pub(super) fn remove(
        &self,
        replicas: &Replicas,
        run: LocalRun<'_>,
        removal: &Removal,
        is_late: bool,
    ) -> Result<()> {
        let _removing = locked(&self.removing);
        let id = Id::random()?;
        let removed = run.as_owner(|| {
            if is_late && !has_missed(run, removal)? {
                self.add(run.location, removal);
                return Ok(());
            }
            // A late removal comes without a hold.
            self.hold_starts(run, id, true);
            let deleted = self.delete_run(replicas, run, removal);
            self.hold_starts(run, id, false);
            deleted
        });
        if let Err(e) = self.store() {
            tracing::warn!(
                "could not record which runs were removed, so the agent will forget them when it \
                 restarts: {}",
                e.chain()
            );
        }
        removed
    }

    fn delete_run(&self, replicas: &Replicas, run: LocalRun<'_>, removal: &Removal) -> Result<()> {
        let dir = run.location.real();
        let home = run.home();
        let ram_dir = run.ram_dir();
        let in_use = || Error::Shared {
            kind: ErrorKind::Fenced,
            message: format!("a job uses {}: stop it first", run.location.destination.display()),
        };
        let mut ranks = run.node.rank_entries();
        ranks.retain(|(place, _)| place.0 == dir);
        let mut taken: Vec<_> = ranks.iter().map(|(_, entry)| entry.lock_for_trainer()).collect();
        if run.is_in_use() {
            return Err(in_use());
        }
        for slot in &mut taken {
            slot.take_if(|hosted| hosted.who.uid == run.location.uid)
                .inspect(|hosted| hosted.end(CloseMode::Now));
        }
        drop(taken);
        ranks.iter().for_each(|(place, entry)| run.node.forget(place, entry));
        // A job may run without this agent. The ranks that have just ended had locks here too.
        if !held_locks(&home.join("_locks")).is_empty() {
            return Err(in_use());
        }
        self.add(run.location, removal);
        let stores = locked(&replicas.stores).clone().into_iter();
        for (place, _) in stores.filter(|(place, _)| place.0 == ram_dir) {
            replicas.release(&ram_dir, crate::ids::Rank(place.1));
        }
        run.node.disk_replicas.remove(run.location)?;
        run.node.cluster.forget(run.location);
        run.node.ram.forget(run.location);
        tracing::info!("removing {}", run.location.destination.display());
        // A job's own agents end with it, so they cannot pass the removal on later.
        let last = removal.attempts.last().filter(|_| run.node.job.is_some());
        removal::delete_files(&home, &ram_dir, last)?;
        run.node.transfers.end_for_deleted_files();
        Ok(())
    }

    /// Ends expired holds. Passes removals on to the successors that lack them, on a thread of its own.
    pub(in crate::agent::server) fn pass_on(&self, node: &Arc<NodeState>) {
        locked(&self.held).retain(|(_, _, until, _)| node.clock.monotonic() < *until);
        let mut due = locked(&self.due);
        let mut known = locked(&self.known);
        known.retain(|it| node.clock.unix_ms().abs_diff(it.removal.unix_ms) < REMEMBERED_MS);
        let Some(network) = node.network.get().filter(|_| !known.is_empty()) else { return };
        let members = node.cluster.members(&**network);
        let me = network.me();
        let (before, after): (Vec<_>, Vec<_>) = members.alive.iter().partition(|name| **name <= me);
        let others = after.into_iter().chain(before).filter(|name| **name != me);
        let successors: BTreeSet<String> = others.take(SUCCESSORS).cloned().collect();
        let mut work = Vec::new();
        for it in known.iter_mut() {
            it.informed.retain(|name| successors.contains(name));
            if it.informed != successors && node.clock.monotonic() >= *due {
                let destination = it.destination.clone();
                let (uid, gid, groups) = it.user.clone();
                let nodes = Vec::from_iter(&successors - &it.informed);
                work.push((
                    RunLocation { destination, uid, gid, groups, ..Default::default() },
                    it.removal.clone(),
                    nodes,
                ));
            }
        }
        if work.is_empty() {
            return;
        }
        let node = node.clone();
        let pass_on = move || {
            let failed = work.iter().filter(|(location, removal, nodes)| {
                !node.removals.inform(node.run(location), removal, nodes)
            });
            let pause = if failed.count() > 0 { RETRY_AFTER } else { Duration::ZERO };
            *locked(&node.removals.due) = node.clock.monotonic() + pause;
        };
        if thread::spawn("tierkeep-remove", pass_on).is_ok() {
            *due = Duration::MAX;
        }
    }

    /// True if all `nodes` have taken the removal.
    fn inform(&self, run: LocalRun<'_>, removal: &Removal, nodes: &[String]) -> bool {
        let query = Query::Remove { removal: removal.clone(), is_late: true };
        let answers =
            run.peers().and_then(|peers| query.ask::<()>(&peers, nodes)).unwrap_or_default();
        let informed = Vec::from_iter(
            nodes.iter().zip(answers).filter_map(|(node, it)| it.ok().map(|()| node)),
        );
        for it in locked(&self.known)
            .iter_mut()
            .filter(|it| it.is_of(run.location) && it.removal == *removal)
        {
            it.informed.extend(informed.iter().copied().cloned());
        }
        informed.len() == nodes.len()
    }
}

/// Whether this node still has the run as it was before `removal`.
fn has_missed(run: LocalRun<'_>, removal: &Removal) -> Result<bool> {
    let home = run.home();
    let ram_dir = run.ram_dir();
    let disk = DiskTier::reader(&home);
    let newest = match Attempts::load(&[&disk, &MemoryTier::reader(&ram_dir)])?.newest() {
        Some(record) => Some(record.attempt),
        None => Pointer::newest(&[&disk], |_| true)?.pop().map(|at| at.checkpoint.attempt),
    };
    if !newest.is_some_and(|newest| removal.attempts.contains(&newest)) {
        return Ok(false);
    }
    let steps =
        entries(&home).chain(entries(&ram_dir)).filter(|(name, _)| parse_step_dir(name).is_some());
    let files =
        steps.chain(entries(&home.join(ATTEMPTS)).filter(|(name, _)| name.ends_with(".json")));
    let changed = files.filter_map(|(_, path)| fs::metadata(path).ok());
    let changed =
        changed.map(|meta| (meta.ctime() * 1000 + meta.ctime_nsec() / 1_000_000).unsigned_abs());
    let is_unchanged = changed.max() <= Some(removal.unix_ms);
    if !is_unchanged {
        tracing::info!(
            "{} was removed on other nodes, but has changed on this node since then, so this \
             node keeps it",
            home.display()
        );
    }
    Ok(is_unchanged)
}

fn was_removed(location: &RunLocation) -> Error {
    Error::Fenced {
        why: format!("{} was removed with `tierkeep rm`", location.destination.display()),
    }
}
