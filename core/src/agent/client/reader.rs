//! Gives a [`Reader`] the RAM, the disks and the parity of all nodes, through the agent of its own node.
//!
//! ```text
//! Reader -> PeersTier -> Inventory -> Tunnel -socket-> this node's agent -network-> all agents
//! ```
//!
//! A resume uses the same chain without the tunnel. The agent only passes requests on (`server::readers`).
//!
//! # Invariants
//!
//! - Chunks are fetched when they are read, and are stored nowhere on the way.
//! - Without an agent, a reader has its local tiers. A process with a token and without local files gets an
//!   error then, because its runs exist only behind the agent.
//! - A folder that was written without agents is never mixed with another run of the same path.

mod runs;
mod tunnel;

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
};

pub use self::runs::{RemovalReport, RemovalRequest};
use self::tunnel::Tunnel;
use super::{Agent, discover::default_sockets, find_agent};
use crate::{
    agent::protocol::{
        operator_socket,
        query::{Details, FolderId, Query, folder_id},
    },
    catalog::{
        attempt::Attempts,
        last_start::LastStart,
        nodes::names,
        pointer::Pointer,
        resume::{OtherNodes, ReadRun},
    },
    cluster::{
        Peers,
        answers::NodeAnswers,
        inventory::{Inventory, PeersTier},
        json,
        remote_tier::list_places,
    },
    config::{
        self, Config,
        job::{agent_dir, agent_lock},
    },
    error::{Error, ErrorKind, Result},
    format::paths::{CheckpointKey, check_run_name},
    ids::Rank,
    restore::{
        cluster::unavailable,
        reader::Reader,
        view::{Change, Cluster, ClusterView, Nodes},
    },
    tier::{
        Tier, TierKind,
        disk::DiskTier,
        fallback::{optional_disk, read_error},
        memory::MemoryTier,
        object::address::Options,
    },
    util::{
        env,
        lock::{Holder, is_held},
    },
};

/// How a process reaches the agent of its node, to read runs.
#[derive(Clone, Debug)]
pub struct Access {
    /// The socket or `off`, if the caller has named one.
    agent: Option<OsString>,
    token_file: Option<PathBuf>,
    ram_root: PathBuf,
}

/// The RAM and the disks that have a folder's files.
pub(crate) struct AgentTiers {
    pub(crate) ram: Arc<dyn Tier>,
    pub(crate) disk: Arc<dyn Tier>,
    pub(crate) are_of_cluster: bool,
    pub(crate) are_of_tenant: bool,
    /// On some node, the folder belongs to another user, and this one may not write to it.
    pub(crate) are_of_other_user: bool,
}

impl Access {
    /// With the defaults of a job for what is `None`.
    #[must_use]
    pub fn new(agent: Option<OsString>, ram_root: Option<&Path>) -> Self {
        let ram_root = config::ram_root(ram_root);
        Self { agent, token_file: config::token_file(), ram_root }
    }

    /// As a rank with this configuration.
    #[must_use]
    pub fn of(config: &Config, agent: Option<OsString>) -> Self {
        Self { agent, token_file: config.token_file.clone(), ram_root: config.ram_root.clone() }
    }

    /// The same as [`Reader::open_with`], for a run that this node need not have. Asks the other nodes only
    /// if it has nothing: see [`Reader::settled`].
    pub fn open(&self, destination: &Path, options: &Options) -> Result<Reader> {
        let destination = config::absolute(destination)?;
        if let Some(error) = read_error(&destination) {
            return self.without_disk(&destination, error);
        }
        let absent = match Reader::open_with(&destination, Some(&self.ram_root), options) {
            Err(e) if e.is_not_found() => e,
            local => return Ok(self.attach(local?, &destination)),
        };
        let home: Arc<dyn Tier> = match destination.to_str().filter(|_| !destination.is_absolute())
        {
            Some(url) => crate::tier::object::open(url, options)?,
            None => Arc::new(DiskTier::reader(&destination)),
        };
        let run = Some(ReadRun::new(&destination, &self.ram_root, options));
        let reader = self.attach(Reader { run, ..Reader::of(vec![home]) }, &destination);
        let now = reader.refreshed()?;
        let exists = now.attempts()?.newest().is_some() || now.latest_step()?.is_some();
        if exists { Ok(reader) } else { Err(absent) }
    }

    /// Opens a run whose disk on this node has failed with `error`, if RAM or other nodes have a step.
    fn without_disk(&self, destination: &Path, error: Error) -> Result<Reader> {
        let ram = config::ram_dir(&self.ram_root, destination);
        let tiers = vec![Arc::new(MemoryTier::reader(&ram)), optional_disk(destination, &ram)];
        let reader = self.attach(Reader::of(tiers), destination);
        if !matches!(reader.refreshed()?.latest_step(), Ok(Some(_))) {
            return Err(error);
        }
        tracing::warn!("reading the run without this node's disk: {}", error.chain());
        Ok(reader)
    }

    /// Lets a reader of the local tiers of `destination` ask the other nodes.
    #[must_use]
    pub fn attach(&self, local: Reader, destination: &Path) -> Reader {
        let run = Run { access: self.clone(), destination: destination.into() };
        Reader { cluster: Some(Arc::new(run)), ..local }
    }

    /// Checks that no node has another run than that of `from` under the path `to`, which is about to get a
    /// copy. A job there would find two histories.
    pub fn check_target(&self, from: &Reader, to: &Path) -> Result<()> {
        let to = config::absolute(to)?;
        if !to.is_absolute() || !self.is_served() {
            return Ok(());
        }
        let there =
            self.attach(Reader::of(vec![Arc::new(DiskTier::reader(&to))]), &to).refreshed()?;
        let other = match there.attempts()?.newest() {
            Some(record) => Some(record.run_id),
            None => Pointer::newest(&there.tiers(), |_| true)?.pop().map(|it| it.run_id),
        };
        if other.is_none() || other == from.attempts()?.newest().map(|record| record.run_id) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{} holds another run on a node of this cluster: give a new directory, or remove that run \
             with `tierkeep rm`",
            to.display()
        )))
    }

    /// What the agents of all nodes have in each of `folders`. `None` if this node's does not answer.
    pub(crate) fn tiers_of(&self, folders: [&Path; 2]) -> Option<[AgentTiers; 2]> {
        let socket = Path::new(self.agent.as_ref()?);
        let tunnel = Arc::new(Tunnel::open(socket, self.token_file.clone()).ok()?);
        let mut nodes = tunnel.names();
        Some(folders.map(|folder| {
            let (inventory, silent) = Inventory::take(&runs::own(&tunnel, folder), &nodes);
            // Wait only once for a node that hangs.
            let is_silent = |node: &String| {
                let has_answered =
                    |e: &Error| e.kind() == ErrorKind::Invalid || is_of_other_user(e);
                silent.iter().any(|(name, e)| name == node && !has_answered(e))
            };
            nodes.retain(|node| !is_silent(node));
            let [ram, disk] = PeersTier::both(&inventory);
            AgentTiers {
                ram: Arc::new(ram),
                disk: Arc::new(disk),
                are_of_cluster: tunnel.members.gossips,
                are_of_tenant: tunnel.members.has_tenants,
                are_of_other_user: silent.iter().any(|(_, e)| is_of_other_user(e)),
            }
        }))
    }

    /// Whether an agent serves readers now.
    #[must_use]
    pub fn is_served(&self) -> bool {
        matches!(self.connect(None), Ok(Some(_)))
    }

    /// `None`: there is no agent, or the user wants none.
    fn connect(&self, destination: Option<&Path>) -> Result<Option<Arc<Tunnel>>> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let named =
            self.agent.clone().or_else(|| variable("TIERKEEP_AGENT")).filter(|it| it != "job");
        let of_job = destination
            .map(|run| config::ram_dir(&self.ram_root, run))
            .filter(|ram_dir| is_held(&agent_lock(ram_dir)).unwrap_or(true))
            .map(|ram_dir| agent_dir(&ram_dir).join("agent.sock"));
        let mut sockets = match named.map(|named| find_agent(Some(&named))).transpose()? {
            Some(Agent::At { socket, .. }) => vec![socket],
            Some(_) => return Ok(None),
            None => of_job.into_iter().chain(default_sockets()).collect(),
        };
        if self.token_file.is_none() {
            let control = env::path("TIERKEEP_CONTROL");
            let private = control.iter().chain(&sockets).map(|socket| operator_socket(socket));
            sockets = private.chain(sockets.clone()).collect();
        }
        let mut result = match self.token_file {
            Some(_) => Err(unavailable(format!(
                "no agent runs on this node: {}",
                super::NO_AGENT_ON_KUBERNETES
            ))),
            None => Ok(None),
        };
        for socket in sockets.iter().filter(|socket| socket.exists()) {
            result =
                Tunnel::open(socket, self.token_file.clone()).map(|tunnel| Some(tunnel.into()));
            if result.as_ref().err().is_none_or(|e| e.kind() == ErrorKind::Unsupported) {
                break;
            }
        }
        result
    }
}

#[derive(Debug)]
struct Run {
    access: Access,
    destination: PathBuf,
}

impl Cluster for Run {
    fn view(&self, local: &[Arc<dyn Tier>]) -> Result<Option<ClusterView>> {
        let destination = &self.destination;
        let local = Reader::of(local.to_vec());
        if check_run_name(&destination.file_name().unwrap_or_default().to_string_lossy()).is_err() {
            return Ok(None);
        }
        // A damaged record is reported when the run is read.
        let run_id = |tiers: &[&dyn Tier]| Some(Attempts::load(tiers).ok()?.newest()?.run_id);
        let is_here = || !destination.is_absolute() || run_id(&local.tiers()).is_some();
        let tunnel = match self.access.connect(Some(destination)) {
            Ok(Some(tunnel)) if tunnel.members.gossips || tunnel.members.has_tenants => tunnel,
            Err(e) if e.kind() == ErrorKind::Unsupported => return Err(e),
            Err(e) if self.access.token_file.is_some() && !is_here() => return Err(e),
            _ => return Ok(None),
        };
        let peers = runs::locate(&tunnel, destination)?;
        let disk = DiskTier::reader(destination);
        if let Some(own) = run_id(&[&disk])
            && LastStart::on(&disk)? == LastStart::WithoutPeers
            && !(tunnel.members.has_tenants && tunnel.members.is_operator)
        {
            let [rams, disks] = PeersTier::both(&Inventory::of_others(&peers).0);
            if run_id(&[&rams, &disks]) != Some(own) {
                return Ok(None);
            }
        }
        let (inventory, mut silent) = Inventory::take(&peers, &tunnel.names());
        if inventory.newest_attempt().is_none() {
            match refusal(&inventory, &mut silent) {
                _ if run_id(&local.tiers()).is_some() => return Ok(None),
                Some(_) if is_here() => return Ok(None),
                Some(e) => return Err(e),
                None => {}
            }
        }
        let details = details_of(&inventory)?;
        let own_folder = folder_id(destination);
        let mut seen = BTreeSet::new();
        let folder_of = |node: &String| (node.clone(), details.get(node).and_then(|it| it.folder));
        let mut nodes = Vec::from_iter(inventory.nodes_with(TierKind::Disk));
        nodes.sort_by_key(|node| **node != tunnel.members.me);
        let folders = nodes.into_iter().map(folder_of);
        let folders: Vec<_> =
            folders.filter(|(_, id)| id.is_none_or(|id| seen.insert(id))).collect();
        let is_other = |id: Option<FolderId>| {
            id.map_or_else(|| !disk.is_shared(), |id| Some(id) != own_folder)
        };
        let doubt = runs::doubt_about(&tunnel, destination, &peers, &silent);
        let answers = NodeAnswers::new(peers, (inventory.clone(), silent), &[])?;
        let mut view = ClusterView {
            tiers: PeersTier::both(&inventory)
                .map(|tier| Arc::new(tier.for_reader()) as Arc<dyn Tier>),
            absent: answers.absent()?,
            folders: folders.len(),
            is_live: details.values().any(|node| node.is_in_use || node.is_copying),
            is_spread: destination.is_absolute() && folders.iter().any(|(_, id)| is_other(*id)),
            sizes: BTreeMap::new(),
            nodes: Box::new(Answers {
                answers,
                doubt,
                folders: folders.into_iter().map(|it| it.0).collect(),
            }),
        };
        for (key, sizes) in details.into_values().flat_map(|node| node.sizes) {
            view.sizes.entry(key).or_default().extend(sizes);
        }
        Ok(Some(view))
    }
}

fn is_of_other_user(error: &Error) -> bool {
    matches!(error, Error::OtherUser { .. })
}

/// The error of a node that refuses this user or this protocol, or any error if no node has answered.
fn refusal(inventory: &Inventory, silent: &mut Vec<(String, Error)>) -> Option<Error> {
    let refuses = |(_, e): &(String, Error)| {
        matches!(e.kind(), ErrorKind::Fenced | ErrorKind::Unsupported)
            || inventory.nodes().is_empty()
    };
    let (_, error) = silent.remove(silent.iter().position(refuses)?);
    Some(if error.kind() == ErrorKind::Fenced { Error::invalid(error.chain()) } else { error })
}

fn details_of(inventory: &Inventory) -> Result<BTreeMap<String, Details>> {
    let reported = inventory.states().filter_map(|(node, it)| Some((node, it.details.as_ref()?)));
    let decoded = reported.map(|(node, body)| Ok((node.into(), json::decode(body)?)));
    let mut details: BTreeMap<String, Details> = decoded.collect::<Result<_>>()?;
    // In a shared folder, each agent also sees the locks of the other agents.
    let locks = details.values().flat_map(|node| node.start_locks.clone());
    let of_agents: BTreeMap<_, _> =
        locks.filter(|(_, holder)| *holder == Holder::ThisProcess).collect();
    for node in details.values_mut() {
        node.is_in_use |= node.start_locks.keys().any(|lock| !of_agents.contains_key(lock));
    }
    Ok(details)
}

/// One error for the nodes that have failed, with the reason of the first.
fn check_all(what: &str, failures: &[(String, Error)]) -> Result<()> {
    let Some((_, first)) = failures.first() else { return Ok(()) };
    let nodes = names(failures.iter().map(|(node, _)| node));
    Err(Error::Shared {
        kind: first.kind(),
        message: format!("could not {what} on {nodes}: {}", first.chain()),
    })
}

fn failures_of(query: &Query, peers: &Peers, nodes: &[String]) -> Result<Vec<(String, Error)>> {
    let answers = nodes.iter().zip(query.ask::<()>(peers, nodes)?);
    Ok(answers.filter_map(|(node, answer)| Some((node.clone(), answer.err()?))).collect())
}

#[derive(Debug)]
struct Answers {
    /// Why this may be the run of another tenant than the intended one.
    doubt: Option<String>,
    answers: NodeAnswers,
    /// One node for each folder of the run.
    folders: Vec<String>,
}

impl Nodes for Answers {
    fn answers(&self) -> &dyn OtherNodes {
        &self.answers
    }

    fn holders(&self, key: &CheckpointKey, rank: Rank) -> Vec<Arc<dyn Tier>> {
        let NodeAnswers { peers, inventory, .. } = &self.answers;
        let places = inventory.places(key).remove(&rank.0).unwrap_or_default();
        let copies =
            list_places(peers, &places, Some(key)).0.into_iter().map(|it| it as Arc<dyn Tier>);
        copies.chain([Arc::new(PeersTier::of_parity(inventory)) as Arc<dyn Tier>]).collect()
    }

    fn directories(&self, local: &[Arc<dyn Tier>]) -> Result<Vec<Arc<dyn Tier>>> {
        let NodeAnswers { peers, inventory, .. } = &self.answers;
        let rams = inventory
            .nodes_with(TierKind::Ram)
            .into_iter()
            .map(|node| (node.clone(), TierKind::Ram));
        let disks = self.folders.iter().map(|node| (node.clone(), TierKind::Disk));
        let (mut found, silent) = list_places(peers, &Vec::from_iter(rams.chain(disks)), None);
        check_all("list the run", &silent)?;
        let me = peers.network.me();
        found.retain(|tier| {
            !local.iter().any(|own| tier.address() == format!("{me}:{}", own.address()))
        });
        let found = found.into_iter().map(|tier| tier as Arc<dyn Tier>);
        Ok(found
            .chain([Arc::new(PeersTier::of_parity(inventory).for_reader()) as Arc<dyn Tier>])
            .collect())
    }

    fn doubt(&self) -> Option<&str> {
        self.doubt.as_deref()
    }

    fn change(&self, change: Change) -> Result<()> {
        if let Some(why) = &self.doubt {
            return Err(Error::invalid(format!("nothing was changed, because {why}")));
        }
        check_all(
            "change the run",
            &failures_of(&Query::Change(change), &self.answers.peers, &self.folders)?,
        )
    }
}
