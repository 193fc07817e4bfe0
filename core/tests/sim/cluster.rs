//! The machines of a simulated cluster, each with RAM, a disk and an agent, and what can happen to them.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tierkeep::{
    agent::server::{AgentServer, Settings},
    cluster::placement::Node,
    config::{job::agent_dir, ram_dir},
};

pub use crate::os::host_name as name;
use crate::{
    common,
    network::{Link, Weather},
    os::{
        self, disk,
        process::{self, Process},
    },
    stand_in::Shards,
};

/// How long gossip takes to find an agent, or to miss one (benches/README.md).
pub const GOSSIP: Duration = Duration::from_millis(1500);

/// Longer than any trial.
pub const NEVER: Duration = Duration::from_secs(3600);

pub type Agent = Process<Arc<AgentServer>>;

#[derive(Default)]
pub struct Machine {
    pub agent: Option<Agent>,
    /// The start that its agent belongs to, unless that is installed.
    pub job: Option<u64>,
    pub rack: usize,
    /// Since when its agent does not gossip.
    pub silent_since: Option<Duration>,
    /// It is off, so a connection is not even refused.
    pub is_off: bool,
    pub is_leaving: bool,
    /// Gossip shows it as alive, but no connection to or from it works.
    pub has_stale_certificate: bool,
    /// Until when its cores are busy with messages.
    pub busy_until: Duration,
    /// It refuses to be a relay, and answers all other requests.
    pub refuses_to_relay: bool,
    /// What it was last told about the leader.
    pub led: Option<tierkeep_proto::peer::Led>,
    /// The shards of stand-ins that it holds.
    pub held: Vec<Shards>,
    pub sent: u64,
    pub received: u64,
}

#[derive(Default)]
pub struct State {
    pub machines: Vec<Machine>,
    pub weather: Weather,
    /// With a small one, small clusters have relays too.
    pub fan_out: usize,
    /// `ram_bytes_max` and `idle` of all agents.
    pub ram_bytes_max: u64,
    pub idle: Duration,
    /// The shared folder or the bucket that has the runs, if the nodes' own disks do not.
    pub common_root: Option<PathBuf>,
    pub agents: Agents,
    /// The job has not asked for its agents.
    pub are_agents_optional: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Agents {
    #[default]
    Installed,
    /// Each job of this run starts its own.
    OfJob(&'static str),
    None,
}

impl State {
    /// Whether the agents of two nodes have the same key.
    pub fn are_peers(&self, a: usize, b: usize) -> bool {
        self.machines[a].job == self.machines[b].job
    }
}

pub struct Cluster {
    root: PathBuf,
    state: Mutex<State>,
}

pub fn number(name: &str) -> usize {
    name[1..].parse().unwrap()
}

impl Cluster {
    /// A cluster without machines, whose files lie below `root`. It lives as long as the process.
    pub fn new(root: &Path) -> &'static Self {
        let state = State { ram_bytes_max: 1 << 30, idle: NEVER, ..State::default() };
        Box::leak(Box::new(Self { root: root.into(), state: state.into() }))
    }

    /// The caller must not wait for anything while it has this.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn ram(&self, node: usize) -> PathBuf {
        self.root.join(format!("ram{node}"))
    }

    pub fn disk(&self, node: usize) -> PathBuf {
        self.root.join(format!("disk{node}"))
    }

    /// A run's directory. Real machines would all have the same path.
    pub fn destination(&self, node: usize, run: impl AsRef<Path>) -> PathBuf {
        self.state().common_root.clone().unwrap_or_else(|| self.disk(node)).join(run)
    }

    /// From now on, runs are stored in a folder that all nodes share.
    pub fn share_folder(&self) {
        let folder = self.root.join("shared");
        disk::add_file_server(&folder);
        self.state().common_root = Some(folder);
    }

    /// The nodes whose agents run.
    pub fn running(&self) -> Vec<usize> {
        let machines = &self.state().machines;
        (0..machines.len()).filter(|node| machines[*node].silent_since.is_none()).collect()
    }

    pub fn size(&self) -> usize {
        self.state().machines.len()
    }

    /// Adds a machine without an agent.
    pub fn add(&self, rack: usize) -> usize {
        let node = disk::add_machine(&self.disk(self.size()));
        self.state().machines.push(Machine { rack, ..Machine::default() });
        node
    }

    pub fn agent(&self, node: usize) -> Agent {
        self.state().machines[node].agent.clone().expect("an agent")
    }

    pub fn power_on(&self, node: usize) {
        fs::create_dir_all(self.ram(node)).unwrap();
        fs::create_dir_all(self.disk(node)).unwrap();
        self.state().machines[node].is_off = false;
    }

    pub fn start_agent(&'static self, node: usize) {
        self.power_on(node);
        let ram = self.ram(node);
        let agents = self.state().agents;
        let settings = {
            let State { ram_bytes_max, idle, .. } = *self.state();
            Settings { ram_bytes_max: Some(ram_bytes_max), idle, ..common::settings(&ram) }
        };
        let agent = Process::spawn(node, move || {
            let (opened, state_dir) = match agents {
                Agents::OfJob(run) => {
                    let run = self.destination(node, run);
                    (AgentServer::open_for_job(settings, &run), agent_dir(&ram_dir(&ram, &run)))
                }
                _ => (AgentServer::open(settings), self.disk(node).join("agent")),
            };
            let (agent, listener) = opened.unwrap();
            if self.state().are_agents_optional {
                agent.make_replicas_optional();
            }
            agent.meet(Arc::new(Link { cluster: self, node, since: os::now() }));
            agent.list_runs_in(state_dir).unwrap();
            let serving = agent.clone();
            std::thread::spawn(move || serving.serve(&listener).unwrap());
            agent
        });
        let machine = &mut self.state().machines[node];
        (machine.agent, machine.silent_since) = (Some(agent), None);
    }

    fn falls_silent(&self, node: usize) {
        self.state().machines[node].silent_since.get_or_insert(os::now());
    }

    /// SIGKILL for the agent.
    pub fn kill_agent(&self, node: usize) {
        process::kill(&[self.agent(node).pid]);
        self.falls_silent(node);
    }

    /// SIGTERM for the agent.
    pub fn stop_agent(&self, node: usize) {
        self.agent(node).call(|agent| agent.end()).until(os::now() + Duration::from_secs(30));
        self.kill_agent(node);
    }

    /// The machine loses its processes, its RAM, and what its disk has not synced.
    pub fn power_off(&self, node: usize) {
        self.state().machines[node].is_off = true;
        self.falls_silent(node);
        process::kill(&process::on(node));
        if self.ram(node).exists() {
            fs::remove_dir_all(self.ram(node)).unwrap();
            disk::lose_power(node);
        }
    }

    /// All processes of the machine stand still, as in a paused virtual machine.
    pub fn freeze(&self, node: usize) {
        process::freeze(&process::on(node));
        self.falls_silent(node);
    }

    pub fn thaw(&self, node: usize) {
        process::thaw(&process::on(node));
        self.state().machines[node].silent_since = None;
    }

    /// The nodes that gossip shows to `from` as alive, or as lost.
    pub fn members(&self, from: usize, alive: bool) -> Vec<Node> {
        let state = self.state();
        let now = os::now();
        let is_noticed = |since: Duration| now >= since + GOSSIP;
        let is_alive = |node: usize, machine: &Machine| {
            let is_cut = state.weather.splits(from, node) && is_noticed(state.weather.since);
            node == from || !(is_cut || machine.silent_since.is_some_and(is_noticed))
        };
        let member = |(node, machine): (usize, &Machine)| Node {
            name: name(node),
            domains: vec![machine.rack.to_string(), name(node)],
        };
        let all =
            state.machines.iter().enumerate().filter(|(node, _)| state.are_peers(from, *node));
        all.filter(|(node, machine)| is_alive(*node, machine) == alive).map(member).collect()
    }
}
