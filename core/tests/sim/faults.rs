//! What can happen to a cluster, by name.

use std::{fs, mem, path::PathBuf, time::Duration};

use crate::{
    cluster::GOSSIP,
    common,
    network::Weather,
    os::{
        self,
        disk::{self, Health},
        process,
    },
    run::Late,
    setup::ATTEMPT_WAIT,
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
    /// One node reboots with what its disk has synced.
    NodeReboots,
    /// All nodes do. One may be late, or may not come back.
    PowerCut,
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
    DiskReadOnly,
    DiskHangs,
    /// A bit flips in a node's RAM.
    BitRot,
    /// A node loses a payload that it has acknowledged.
    HolderForgets,
    /// The state of one node's ranks grows, and the RAM of all other nodes is full.
    HoldersFull,
}

impl Fault {
    pub fn breaks_a_disk(self) -> bool {
        matches!(self, Self::DiskFull | Self::DiskReadOnly)
    }
}

const YEAR: usize = 365 * 24 * 3600;

/// A file that fills a node's RAM budget.
pub const BALLAST: &str = "ballast";

impl Trial {
    pub fn strike(&mut self, fault: Fault) {
        let cluster = self.cluster;
        let nodes = self.run.nodes.clone();
        // Rank 0's node has more to do than the others.
        let node = if self.dice.once_in(4) { nodes[0] } else { *self.dice.pick(&nodes) };
        self.runs().for_each(|run| run.is_disturbed = true);
        happens!("{fault:?}");
        note!("  at node {node}");
        let mut weather = Weather { since: os::now(), ..Weather::default() };
        match fault {
            Fault::TrainerKilled => {
                process::kill(&[self.dice.pick(&self.run.job.ranks).trainer.pid])
            }
            Fault::AgentKilled => {
                cluster.kill_agent(node);
                self.pause(Duration::from_secs(3));
                cluster.start_agent(node);
            }
            Fault::AgentsUpgraded => {
                let half = self.some_nodes(nodes.len() / 2);
                half.iter().for_each(|node| cluster.stop_agent(*node));
                self.pause(Duration::from_secs(1));
                half.into_iter().for_each(|node| cluster.start_agent(node));
            }
            Fault::NodesLost => {
                let most = self.setup.replicas + usize::from(self.dice.once_in(4));
                let count = 1 + self.dice.below(most.max(1));
                self.some_nodes(count).into_iter().for_each(|node| self.lose(node));
            }
            Fault::NodeReboots => {
                self.power_off(node);
                self.pause(Duration::from_secs(3));
                cluster.start_agent(node);
            }
            Fault::PowerCut => self.cut_power(),
            Fault::NodeHangs => {
                cluster.freeze(node);
                self.away.insert(node);
                self.replace(node);
            }
            Fault::NodeDrained => {
                cluster.state().machines[node].is_leaving = true;
                cluster.agent(node).call(|agent| agent.leave(Some("it is cordoned")));
                self.pause(Duration::from_secs(15));
                self.lose(node);
            }
            Fault::Partition => {
                let count = 1 + self.dice.below(nodes.len().max(2) - 1);
                weather.island = self.some_nodes(count).into_iter().collect();
            }
            Fault::OneWayPartition => weather.one_way = Some((node, *self.dice.pick(&nodes))),
            Fault::SlowNetwork => weather.delay_ms = 1 + self.dice.below(500),
            Fault::LossyNetwork => weather.losses = 20 + self.dice.below(100),
            Fault::DamagedChunks => weather.flips = 1 + self.dice.below(4),
            Fault::ClockJumps => {
                process::skew(&process::on(node), self.dice.below(2 * YEAR) as i64 - YEAR as i64);
            }
            Fault::DiskFull => disk::set_health(node, Health::Full),
            Fault::DiskReadOnly => disk::set_health(node, Health::ReadOnly),
            Fault::DiskHangs => disk::set_health(node, Health::Hanging),
            Fault::BitRot | Fault::HolderForgets => self.damage(node, fault),
            Fault::HoldersFull => self.fill_ram_except(node),
        }
        cluster.state().weather = weather;
    }

    /// Ends the faults of network, disks and RAM.
    pub fn clear_faults(&self) {
        self.cluster.state().weather = Weather::default();
        for node in 0..self.cluster.size() {
            disk::set_health(node, Health::Good);
            let _ = fs::remove_file(self.cluster.ram(node).join(BALLAST));
        }
    }

    fn some_nodes(&mut self, count: usize) -> Vec<usize> {
        let mut nodes = self.run.nodes.clone();
        self.dice.shuffle(&mut nodes);
        nodes.truncate(count);
        note!("  nodes {nodes:?}");
        nodes
    }

    pub fn power_off(&mut self, node: usize) {
        self.runs().for_each(|run| run.oracle.loses_ram(node));
        self.cluster.power_off(node);
    }

    pub fn lose(&mut self, node: usize) {
        self.power_off(node);
        self.runs().for_each(|run| run.oracle.loses_disk(node));
        self.replace(node);
    }

    /// The next starts have a new node in the place of this one.
    fn replace(&mut self, node: usize) {
        let new = self.add_node();
        note!("node {new} replaces node {node}");
        let places = self.runs().flat_map(|run| &mut run.nodes);
        places.filter(|at| **at == node).for_each(|at| *at = new);
    }

    /// All nodes lose their power, and come back at once, except one or all of those of the job.
    pub fn cut_power(&mut self) {
        let cluster = self.cluster;
        let node = *self.dice.pick(&self.run.nodes);
        let mut nodes = cluster.running();
        note!("the power fails, and node {node} may not be back with the others");
        process::kill(&nodes.iter().flat_map(|node| process::on(*node)).collect::<Vec<_>>());
        nodes.iter().for_each(|node| self.power_off(*node));
        self.runs().for_each(|run| run.oracle.power_is_cut());
        self.pause(Duration::from_secs(3));
        let outcome = self.dice.below(7);
        let missing = if outcome == 4 { self.run.nodes.clone() } else { vec![node] };
        nodes.retain(|node| !missing.contains(node));
        nodes.into_iter().for_each(|node| cluster.start_agent(node));
        match outcome {
            0 => {
                happens!("PowerCutAllBack");
                cluster.start_agent(node);
            }
            1 => {
                happens!("PowerCutNodeLate");
                let after = self.dice.below(ATTEMPT_WAIT.as_millis() as usize / 2);
                self.late = Some(Late { node, after: Duration::from_millis(after as u64) });
                self.away.insert(node);
            }
            2 => {
                happens!("PowerCutNodeTooLate");
                self.away.insert(node);
                self.replace(node);
            }
            3 => {
                happens!("PowerCutDiskEmpty");
                for run in fs::read_dir(cluster.disk(node)).unwrap() {
                    disk::remove(node, &run.unwrap().path());
                }
                self.runs().for_each(|run| run.oracle.loses_disk(node));
                cluster.start_agent(node);
            }
            4 => {
                happens!("PowerCutJobElsewhere");
                self.away.extend(&missing);
                missing.into_iter().for_each(|node| self.replace(node));
            }
            _ => {
                happens!("PowerCutNodeDead");
                self.lose(node);
            }
        }
    }

    /// The nodes that were away come back.
    pub fn bring_back(&mut self) {
        for node in mem::take(&mut self.away) {
            note!("node {node} is back");
            if self.cluster.state().machines[node].is_off {
                self.cluster.start_agent(node);
                os::sleep(GOSSIP);
            } else {
                self.cluster.thaw(node);
            }
        }
    }

    fn fill_ram_except(&mut self, node: usize) {
        for other in self.cluster.running().into_iter().filter(|other| *other != node) {
            let memory = self.cluster.agent(other).call(|agent| agent.memory().unwrap());
            let (used, limit) = memory.until(os::now() + GOSSIP).unwrap();
            let ballast = fs::File::create(self.cluster.ram(other).join(BALLAST)).unwrap();
            ballast.set_len(limit - used - (128 << 10)).unwrap();
        }
        let ranks = self.run.job.ranks.iter_mut().filter(|rank| rank.node == node);
        ranks.for_each(|rank| rank.bytes = 256 << 10);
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
        match fault {
            Fault::BitRot => common::flip(file, 8 * file.metadata().unwrap().len() - 100),
            _ => fs::remove_file(file).unwrap(),
        }
        for run in self.runs() {
            run.damaged += 1;
            run.oracle.loses_ram(node);
        }
    }
}
