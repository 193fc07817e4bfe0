//! What a seed chooses before anything runs: the cluster, and the settings of its jobs.

use std::time::Duration;

use tierkeep::config::{best::Mode, redundancy::Redundancy};

use crate::{
    cluster::{Cluster, NEVER},
    dice::Dice,
    job::{Job, METRIC},
};

/// `attempt_wait` and `peer_wait`. They are shorter than the defaults, because waiting ranks poll.
pub const ATTEMPT_WAIT: Duration = Duration::from_secs(24);
pub const PEER_WAIT: Duration = Duration::from_secs(15);

pub const KEEP_EVERY: u64 = 3;

/// A shard if RAM is tight. Each record takes a page, so it must be much larger than that.
pub const LARGE_SHARD: usize = 256 << 10;
pub const SMALL_SHARD: usize = 4000;
const PAGE: usize = 4096;

/// Which steps must stay on disk whatever their age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    None,
    Multiples,
    Pinned,
    Best,
    /// One step has a tag.
    Tagged,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// A job has between `nodes_min` and `nodes` nodes.
    pub nodes: usize,
    pub nodes_min: usize,
    pub spares: usize,
    /// With one rack, no pair of nodes is in two failure domains.
    pub racks: usize,
    pub fan_out: usize,
    pub ranks_a_node: usize,
    pub slots: usize,
    pub replicas: usize,
    pub redundancy: Redundancy,
    pub disk_every: u64,
    pub keep: Keep,
    /// The agents have only as much RAM as docs/sizing.md asks for.
    pub is_ram_tight: bool,
    pub idle: Duration,
    /// A launcher gives all ranks the id of their start.
    pub has_launcher: bool,
    /// An idle node has a stale certificate.
    pub has_stale_node: bool,
    /// A second job with another path runs on the same nodes.
    pub has_neighbor: bool,
    /// Jobs pass `accept_older=False`.
    pub is_strict: bool,
}

impl Setup {
    pub fn choose(dice: &mut Dice, is_strict: bool) -> Self {
        let is_large = dice.once_in(200);
        let nodes = if is_large { 7 + dice.below(24) } else { *dice.pick(&[2, 3, 3, 3, 4, 4, 5]) };
        let replicas = *dice.pick(&[0, 1, 1, 1, 1, 1, if nodes > 3 { 2 } else { 1 }]);
        let has_parity = replicas == 1 && nodes > 2 && dice.once_in(5);
        let is_ram_tight = !is_large && dice.once_in(3);
        let disk_every = *dice.pick(&[1, 1, 1, KEEP_EVERY, 1001]);
        let keeps = [Keep::None, Keep::Multiples, Keep::Tagged, Keep::Pinned, Keep::Best];
        Self {
            nodes,
            nodes_min: match (has_parity, is_ram_tight) {
                (true, _) => 3,
                (false, true) => nodes - dice.below(2),
                (false, false) => nodes.div_ceil(3),
            },
            spares: dice.below(2),
            racks: if is_ram_tight && !dice.once_in(4) { 1 } else { 1 + dice.below(4) },
            fan_out: *dice.pick(&[1, 64, 64]),
            ranks_a_node: if (has_parity && is_ram_tight) || dice.once_in(6) { 2 } else { 1 },
            slots: 2,
            replicas,
            redundancy: if has_parity {
                Redundancy::Xor { nodes: *dice.pick(&[3, 8]) }
            } else {
                Redundancy::Copies
            },
            disk_every,
            keep: if disk_every > KEEP_EVERY { Keep::None } else { *dice.pick(&keeps) },
            is_ram_tight,
            idle: *dice.pick(&[Duration::from_secs(4), NEVER]),
            has_launcher: !dice.once_in(3),
            has_stale_node: dice.once_in(16),
            is_strict,
            has_neighbor: !is_large && dice.once_in(8),
        }
    }

    /// The same with `slots = 1`.
    pub fn with_one_slot(self) -> Self {
        Self { slots: 1, disk_every: 1, ..self }
    }

    pub fn has_parity(&self) -> bool {
        self.redundancy != Redundancy::Copies
    }

    /// How many other disks have a copy of each shard on disk.
    pub fn disk_replicas(&self) -> usize {
        self.replicas.min(1)
    }

    /// The formula of docs/sizing.md for each job that runs, and room for records but not for one more shard.
    pub fn ram_bytes_max(&self) -> u64 {
        if !self.is_ram_tight {
            return 64 << 20;
        }
        // A parity group has at least three nodes.
        let shards =
            if self.has_parity() { self.slots + 1 } else { self.slots * (1 + self.replicas) };
        let is_uneven = self.replicas > 0 && self.has_stale_node;
        let shards = self.ranks_a_node * (shards + if is_uneven { 2 } else { 0 });
        let jobs = 1 + usize::from(self.has_neighbor);
        // A shard has a page for its header and one for its manifest, and a run has a dozen small records.
        let records = jobs * (2 * shards + 16) * PAGE;
        (jobs * shards * LARGE_SHARD + records.max(LARGE_SHARD / 8 * 7)) as u64
    }

    /// A job on so many nodes. No rank runs yet.
    pub fn job(&self, cluster: &'static Cluster, run: &str, nodes: usize) -> Job {
        // The state is sharded over all ranks, and RAM is sized for the smallest job.
        let bytes = if self.is_ram_tight {
            LARGE_SHARD * self.nodes_min / nodes.max(self.nodes_min)
        } else {
            SMALL_SHARD
        };
        let mut job = Job::new(cluster, run, (nodes * self.ranks_a_node) as u32, bytes);
        job.is_strict = self.is_strict;
        let config = &mut job.config;
        config.attempt_id = config.attempt_id.filter(|_| self.has_launcher);
        (config.attempt_wait, config.peer_wait) = (ATTEMPT_WAIT, PEER_WAIT);
        (config.replicas, config.redundancy) = (Some(self.replicas as u32), self.redundancy);
        (config.slots, config.disk_every) = (self.slots, self.disk_every);
        config.keep_every = Some(KEEP_EVERY).filter(|_| self.keep == Keep::Multiples);
        if self.keep == Keep::Best {
            (config.keep_best, config.mode) = (Some(1), Some(Mode::Min));
            config.metric = Some(METRIC.into());
        }
        job
    }
}
