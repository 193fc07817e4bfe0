//! What can happen to a cluster, by name.

use std::{path::PathBuf, time::Duration};

use crate::{
    common,
    job::Job,
    network::Weather,
    os::{self, disk, process},
    trial::Trial,
};

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault { $($(#[$doc])* $name),* }
        pub const FAULTS: &[Fault] = &[$(Fault::$name),*];
    };
}

faults! {
    TrainerKilled,
    /// The next agent starts a moment later.
    AgentKilled,
    /// Half of the agents stop, and start again as the newest release.
    AgentsUpgraded,
    /// Some nodes are gone with RAM and disk, perhaps more than the job can lose. Others take their places.
    NodesLost,
    /// One node, or all, reboot with what their disks have synced.
    PowerLost,
    /// A node stands still. The job restarts without it, and it comes back with yesterday's state.
    NodeHangs,
    /// A node is told that it will go away, and it does.
    NodeDrained,
    Partition,
    OneWayPartition,
    SlowNetwork,
    LossyNetwork,
    /// Bits flip on their way.
    DamagedChunks,
    /// A node's wall clock jumps by up to a year.
    ClockJumps,
    DiskFull,
    DiskHangs,
    /// A bit flips in a node's RAM.
    BitRot,
    /// A node loses a payload that it has acknowledged.
    HolderForgets,
    /// The ranks go on beside the next start, which has them on other nodes. So there are two leaders.
    Zombies,
}

const YEAR: usize = 365 * 24 * 3600;

impl Trial {
    pub fn strike(&mut self, fault: Fault, job: &Job) {
        let (cluster, node) = (self.cluster, *self.dice.pick(&self.nodes));
        println!("fault: {fault:?}");
        note!("{fault:?} at node {node}");
        let mut weather = Weather { since: os::now(), ..Weather::default() };
        match fault {
            Fault::TrainerKilled => process::kill(&[self.dice.pick(&job.ranks).trainer.pid]),
            Fault::AgentKilled => {
                cluster.kill_agent(node);
                self.pause(Duration::from_secs(3));
                cluster.start_agent(node);
            }
            Fault::AgentsUpgraded => {
                let half = self.some_nodes(self.nodes.len() / 2);
                half.iter().for_each(|node| cluster.stop_agent(*node));
                self.pause(Duration::from_secs(1));
                for node in half {
                    cluster.state().machines[node].is_older = false;
                    cluster.start_agent(node);
                }
            }
            Fault::NodesLost => {
                let count = 1 + self.dice.below(self.replicas + 1);
                self.some_nodes(count).into_iter().for_each(|node| self.lose(node));
            }
            Fault::PowerLost => {
                let nodes = if self.dice.once_in(3) { self.nodes.clone() } else { vec![node] };
                note!("nodes {nodes:?} reboot");
                for node in &nodes {
                    self.oracle.forgets(*node);
                    cluster.power_off(*node);
                }
                self.pause(Duration::from_secs(3));
                nodes.into_iter().for_each(|node| cluster.start_agent(node));
            }
            Fault::NodeHangs => {
                cluster.freeze(node);
                self.frozen = Some(node);
                self.oracle.loses(node);
                self.replace(node);
            }
            Fault::NodeDrained => {
                cluster.state().machines[node].is_leaving = true;
                cluster.agent(node).call(|agent| agent.leave(Some("it is cordoned")));
                self.pause(Duration::from_secs(15));
                self.lose(node);
            }
            Fault::Partition => {
                let count = 1 + self.dice.below(self.nodes.len() - 1);
                weather.island = self.some_nodes(count).into_iter().collect();
            }
            Fault::OneWayPartition => weather.one_way = Some((node, *self.dice.pick(&self.nodes))),
            Fault::SlowNetwork => weather.delay_ms = 1 + self.dice.below(500),
            Fault::LossyNetwork => weather.losses = 20 + self.dice.below(100),
            Fault::DamagedChunks => weather.flips = 1 + self.dice.below(4),
            Fault::ClockJumps => {
                process::skew(&process::on(node), self.dice.below(2 * YEAR) as i64 - YEAR as i64);
            }
            Fault::DiskFull => disk::set_health(node, disk::Health::Full),
            Fault::DiskHangs => disk::set_health(node, disk::Health::Hanging),
            Fault::BitRot | Fault::HolderForgets => self.damage(node, fault),
            Fault::Zombies => self.nodes.rotate_left(1),
        }
        cluster.state().weather = weather;
    }

    /// Ends the faults of network and disks.
    pub fn heal(&self) {
        self.cluster.state().weather = Weather::default();
        for node in 0..self.cluster.size() {
            disk::set_health(node, disk::Health::Good);
        }
    }

    fn some_nodes(&mut self, count: usize) -> Vec<usize> {
        let mut nodes = self.nodes.clone();
        self.dice.shuffle(&mut nodes);
        nodes.truncate(count);
        note!("  nodes {nodes:?}");
        nodes
    }

    pub fn lose(&mut self, node: usize) {
        self.oracle.loses(node);
        self.cluster.power_off(node);
        self.replace(node);
    }

    /// The next start of the job has a new node in the place of this one.
    fn replace(&mut self, node: usize) {
        let new = self.add_node();
        note!("node {new} replaces node {node}");
        self.nodes.iter_mut().filter(|at| **at == node).for_each(|at| *at = new);
    }

    fn damage(&mut self, node: usize, fault: Fault) {
        let ram = self.cluster.ram(node);
        let is_data = |file: &PathBuf| {
            file.extension().is_some_and(|end| end == "safetensors" || end == "xor")
        };
        let files = common::files(&ram).into_iter().filter(is_data).map(|file| ram.join(file));
        let files: Vec<PathBuf> =
            files.filter(|file| file.metadata().is_ok_and(|m| m.len() > 0)).collect();
        if files.is_empty() {
            return;
        }
        let file = self.dice.pick(&files);
        note!("  {}", file.display());
        self.oracle.damages(node);
        match fault {
            Fault::BitRot => common::flip(file, 8 * file.metadata().unwrap().len() - 100),
            _ => std::fs::remove_file(file).unwrap(),
        }
    }
}
