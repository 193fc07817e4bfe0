//! Lists, finds and removes the runs of a cluster.
//!
//! # Invariants
//!
//! - A name that fits the runs of several tenants or users is an error that names them.
//! - Nothing is removed if any node reports that the run is in use, or has another run under its path.
//!   If no node of its last job answers, a removal must be forced.
//! - From before these checks until the end, the agents let no job start. A node may miss that request,
//!   so a job there may interrupt a removal. That is a failure of its own, never a refusal.

mod all_tiers;
mod local_removal;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Serialize, de::IgnoredAny};

pub use self::all_tiers::{RemovalReport, RemovalRequest};
use self::local_removal::last_nodes;
use super::{Access, Tunnel, check_all, details_of, failures_of, refusal};
use crate::{
    agent::protocol::query::{Details, Query, Removal, RunOnNode, Scope},
    catalog::{attempt::Attempts, nodes::names, pointer::Pointer},
    cluster::{
        Peers, RunLocation,
        answers::NodeAnswers,
        inventory::{Inventory, PeersTier},
    },
    config,
    error::{Error, ErrorKind, Result},
    ids::Id,
    restore::cluster::unavailable,
    util::umask::{self, Umask},
    util::{
        clock::{Clock, SystemClock},
        files,
        lock::Holder,
        sys::host,
    },
};

/// How often a node is asked to remove a run. Deleting many files takes longer than one request may.
const TRIES: usize = 6;

/// A run, summed over all nodes.
#[derive(Debug, Default, Serialize)]
pub struct ClusterRun {
    /// The name that its trainers use.
    pub run: PathBuf,
    /// Its path on the nodes.
    pub(crate) destination: PathBuf,
    /// Its tenant, or the id of its user.
    pub owner: String,
    pub ram_bytes: u64,
    pub disk_bytes: u64,
    pub in_use: bool,
    pub nodes: BTreeSet<String>,
    #[serde(skip)]
    user: (u32, u32, Vec<u32>),
}

/// The result of a removal.
#[derive(Debug, Default, Serialize)]
pub struct Removed {
    /// The run's path on the nodes, which shows its tenant.
    pub destination: PathBuf,
    /// The nodes that had a part of the run.
    pub nodes: BTreeSet<String>,
    /// The nodes that did not answer. They delete their part when they are back.
    pub absent: BTreeSet<String>,
    /// The nodes that may keep a part, because no installed agent passes the removal on.
    pub unreached: BTreeSet<String>,
}

impl Access {
    /// The runs that this process may read, and each node that did not answer, with the reason.
    pub fn runs(&self) -> Result<(Vec<ClusterRun>, Vec<String>)> {
        let advice =
            "this needs an agent on this node: start one, or name its socket in TIERKEEP_AGENT";
        list(&self.connect(None)?.ok_or_else(|| unavailable(advice.into()))?, None)
    }

    /// Whether `path` is a tenant's name for a run on the nodes, and so not a folder of this process.
    #[must_use]
    pub fn is_name_of_run(&self, path: &Path) -> bool {
        let Some(path) = config::absolute(path).ok().filter(|path| path.is_absolute()) else {
            return false;
        };
        let tunnel = self.connect(None).ok().flatten().filter(|it| it.members.has_tenants);
        let (runs, _) =
            tunnel.and_then(|tunnel| list(&tunnel, Some(&path)).ok()).unwrap_or_default();
        runs.iter().any(|run| run.run == path && run.destination != path)
    }

    /// Removes a run from the RAM and the disks of all nodes.
    pub fn remove(&self, destination: &Path, dry_run: bool, force: bool) -> Result<Removed> {
        let destination = &config::absolute(destination)?;
        let last = last_nodes(destination);
        let removed = match (self.connect(Some(destination))?, &last) {
            (Some(tunnel), _) => Self::remove_with_agents(tunnel, destination, dry_run, force),
            (None, Some((_, hosts))) if !force && !hosts.contains(&host()) => {
                Err(may_be_in_use(destination, hosts))
            }
            (None, _) => self.remove_here(destination, dry_run, force),
        };
        let Some((record, hosts)) = last else { return removed };
        let mut removed = match removed {
            Err(e) if e.is_not_found() && !force => return Err(may_be_in_use(destination, &hosts)),
            Err(e) if e.is_not_found() => {
                Removed { destination: destination.clone(), ..Removed::default() }
            }
            other => other?,
        };
        removed.absent = &removed.absent - &hosts;
        removed.unreached.extend(&hosts - &removed.nodes);
        if !dry_run {
            files::remove(&record)?;
        }
        Ok(removed)
    }

    fn remove_with_agents(
        tunnel: Arc<Tunnel>,
        destination: &Path,
        dry_run: bool,
        force: bool,
    ) -> Result<Removed> {
        let peers = locate(&tunnel, destination)?;
        let path = destination.display();
        let hold = (!dry_run).then(|| Hold::take(&peers, tunnel.names())).transpose()?;
        let (inventory, mut silent) = Inventory::take(&peers, &tunnel.names());
        refusal(&inventory, &mut silent).map_or(Ok(()), Err)?;
        if let Some(why) = doubt_about(&tunnel, destination, &peers, &silent) {
            return Err(Error::invalid(format!("nothing was removed, because {why}")));
        }
        let details = details_of(&inventory)?;
        let users = details.iter().filter(|(_, node)| node.is_in_use).map(|(name, _)| name);
        let mut users = BTreeSet::from_iter(users);
        users.extend(hold.iter().flat_map(|hold| hold.users(&details)));
        if !users.is_empty() {
            return Err(in_use(destination, &names(users)));
        }
        let first = details.values().find_map(|node| node.run_id);
        let others =
            details.iter().filter(|(_, node)| node.run_id.is_some() && node.run_id != first);
        let others = names(others.map(|(name, _)| name));
        if !others.is_empty() {
            return Err(Error::invalid(format!(
                "nothing was removed, because {path} on {others} is a different run from the one \
                 on the other nodes: rename the folder of the run that you want to keep, or \
                 delete one of them by hand"
            )));
        }
        let [rams, disks] = PeersTier::both(&inventory);
        let mut attempts: BTreeSet<_> = Attempts::load(&[&disks, &rams])?.newest_first().collect();
        attempts
            .extend(Pointer::newest(&[&disks], |_| true)?.iter().map(|at| at.checkpoint.attempt));
        if attempts.is_empty() && inventory.newest_attempt().is_none() {
            return Err(Error::NotFound { what: format!("run {path} (no node has it)") });
        }
        let answers = NodeAnswers::new(peers.clone(), (inventory.clone(), silent), &[])?;
        if let Some(nodes) = answers.unreachable_job()?.filter(|_| !force) {
            return Err(may_be_in_use(destination, &nodes));
        }
        let absent = answers.absent()?;
        let removal = Removal { attempts, unix_ms: SystemClock.unix_ms() };
        let query = Query::Remove { removal, is_late: false };
        // All nodes get it, because any of them may be asked to store a copy.
        let mut left = inventory.nodes().to_vec();
        let mut failures = Vec::new();
        for _ in (0..TRIES).filter(|_| !dry_run) {
            failures = failures_of(&query, &peers, &left)?;
            failures.retain(|(node, _)| details.contains_key(node));
            left = failures.iter().map(|(node, _)| node.clone()).collect();
            if left.is_empty() {
                break;
            }
            SystemClock.pause(Duration::from_millis(500));
        }
        check_all(&format!("remove {path}"), &failures)
            .map_err(|e| all_tiers::unfinished(unavailable(e.chain())))?;
        let destination = peers.location.destination;
        Ok(Removed {
            destination,
            nodes: details.into_keys().collect(),
            absent,
            ..Removed::default()
        })
    }
}

fn in_use(run: &Path, nodes: &str) -> Error {
    let message = format!("{} is in use on {nodes}: stop its job first", run.display());
    Error::Shared { kind: ErrorKind::Fenced, message }
}

fn may_be_in_use<'a>(run: &Path, nodes: impl IntoIterator<Item = &'a String>) -> Error {
    let message = format!(
        "a job may still use {}, because there is no answer from {}, where it last ran: try \
         again later, or pass --force if the job has ended",
        run.display(),
        names(nodes)
    );
    Error::Shared { kind: ErrorKind::Fenced, message }
}

/// Keeps jobs from starting with a run, until it is dropped.
struct Hold {
    peers: Peers,
    /// For each node, the locks that were held in its folder.
    locks: BTreeMap<String, BTreeMap<String, Holder>>,
    id: Id,
}

impl Hold {
    /// Leaves out nodes that refuse or are silent: the checks that follow report those.
    fn take(peers: &Peers, nodes: Vec<String>) -> Result<Self> {
        let id = Id::random()?;
        let answers = Query::Hold { id, is_on: true }.ask(peers, &nodes)?;
        let locks = nodes.into_iter().zip(answers).filter_map(|(node, it)| Some((node, it.ok()?)));
        Ok(Self { peers: peers.clone(), locks: locks.collect(), id })
    }

    /// A node for each folder with a lock that none of its agents has. If one was silent, that is unknown.
    fn users<'a>(&self, details: &'a BTreeMap<String, Details>) -> Vec<&'a String> {
        let mut folders = BTreeMap::<_, Vec<_>>::new();
        details.iter().for_each(|(node, it)| folders.entry(it.folder).or_default().push(node));
        let user = |nodes: Vec<&'a String>| {
            let mut is_of_agent = BTreeMap::<_, bool>::new();
            for node in &nodes {
                for (lock, holder) in self.locks.get(*node)? {
                    *is_of_agent.entry(lock).or_default() |= *holder == Holder::ThisProcess;
                }
            }
            nodes.into_iter().find(|node| self.locks[*node].keys().any(|lock| !is_of_agent[lock]))
        };
        folders.into_values().filter_map(user).collect()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // On a node that misses this, the hold expires.
        let nodes = Vec::from_iter(self.locks.keys().cloned());
        let _ = Query::Hold { id: self.id, is_on: false }.ask::<IgnoredAny>(&self.peers, &nodes);
    }
}

/// The run of this process's user or tenant.
pub(super) fn own(tunnel: &Arc<Tunnel>, destination: &Path) -> Peers {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let umask = Umask::of_command(umask::current());
    let location =
        RunLocation { destination: destination.into(), uid, gid, umask, ..Default::default() };
    Peers { network: tunnel.clone(), location, cluster: Arc::default() }
}

/// Why the run that [`locate`] has found for `name` may be the wrong one.
pub(super) fn doubt_about(
    tunnel: &Tunnel,
    name: &Path,
    found: &Peers,
    silent: &[(String, Error)],
) -> Option<String> {
    let away = names(silent.iter().map(|(node, _)| node).chain(&tunnel.members.lost));
    let path = &found.location.destination;
    (path != name && !away.is_empty()).then(|| {
        format!(
            "another tenant may have a run named {} on {away}, which did not answer: if you mean {}, \
             give that path",
            name.display(),
            path.display()
        )
    })
}

/// The run that trainers call `name`. An operator gets that of any user or tenant.
pub(super) fn locate(tunnel: &Arc<Tunnel>, name: &Path) -> Result<Peers> {
    use std::os::unix::fs::MetadataExt;
    let mut peers = own(tunnel, name);
    let records = std::fs::metadata(name.join(crate::format::paths::ATTEMPTS));
    if !tunnel.members.is_operator || records.is_ok_and(|meta| meta.uid() == peers.location.uid) {
        return Ok(peers);
    }
    let (mut runs, _) = list(tunnel, Some(name))?;
    if runs.iter().any(|run| run.destination == name && run.user.0 == peers.location.uid) {
        return Ok(peers);
    }
    if runs.len() > 1 {
        let all = Vec::from_iter(
            runs.iter().map(|it| format!("{} of {}", it.destination.display(), it.owner)),
        );
        let advice = if tunnel.members.has_tenants {
            "give the full path"
        } else {
            "run this as the user who owns the run"
        };
        return Err(Error::invalid(format!(
            "several runs are named {} ({}): {advice}",
            name.display(),
            names(&all)
        )));
    }
    if let Some(ClusterRun { destination, user: (uid, gid, groups), .. }) = runs.pop() {
        peers.location = RunLocation { destination, uid, gid, groups, ..peers.location };
    }
    Ok(peers)
}

fn list(tunnel: &Arc<Tunnel>, named: Option<&Path>) -> Result<(Vec<ClusterRun>, Vec<String>)> {
    let nodes = tunnel.names();
    let query = Query::Runs { scope: Scope::All, named: named.map(Into::into) };
    // Each request names a run, even this one.
    let answers = query.ask::<Vec<RunOnNode>>(&own(tunnel, Path::new("/all")), &nodes)?;
    let mut silent = Vec::from_iter(
        tunnel.members.lost.iter().map(|node| format!("{node}: the node is unreachable")),
    );
    let mut runs = BTreeMap::new();
    let mut folders = BTreeSet::new();
    for (node, answer) in nodes.iter().zip(answers) {
        for part in answer
            .inspect_err(|e| silent.push(format!("{node}: {}", e.chain())))
            .unwrap_or_default()
        {
            let run: &mut ClusterRun =
                runs.entry((part.destination.clone(), part.user.0)).or_default();
            (run.owner, run.run) =
                part.tenant.unwrap_or((part.user.0.to_string(), part.destination.clone()));
            run.ram_bytes += part.ram_bytes;
            run.disk_bytes += if folders.insert(part.folder) { part.disk_bytes } else { 0 };
            run.in_use |= part.is_in_use;
            run.nodes.insert(node.clone());
            run.destination = part.destination;
            if part.user.2.len() >= run.user.2.len() {
                run.user = part.user;
            }
        }
    }
    Ok((runs.into_values().collect(), silent))
}
