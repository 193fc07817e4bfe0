//! The set-ups of docs/start/choosing.md, of which a seed chooses one.

use std::time::Duration;

use tierkeep::{config::bucket::Bucket, persist::save::Level};

use crate::{
    bucket,
    cluster::{Agents, Cluster},
    dice::Dice,
    job::Job,
    setup::{ATTEMPT_WAIT, PEER_WAIT, SMALL_SHARD},
};

pub const RUN: &str = "gpt";

pub const DISK_EVERY: u64 = 5;
pub const OBJECT_EVERY: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disks {
    None,
    Shared,
    Local,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub agents: Agents,
    pub disks: Disks,
    pub has_bucket: bool,
    pub bucket_latency: Duration,
    /// The nodes of the first job, with one rank each, and those of the cluster.
    pub job_size: usize,
    pub cluster_size: usize,
    /// Each job has a `/dev/shm` of its own.
    pub ram_ends_with_job: bool,
}

impl Setup {
    pub fn choose(dice: &mut Dice) -> Self {
        let own = Agents::OfJob(RUN);
        let agents = *dice.pick(&[Agents::None, own, own, Agents::Installed]);
        let disks = *dice.pick(&[Disks::None, Disks::Shared, Disks::Local, Disks::Local]);
        let is_alone = agents == Agents::None && disks != Disks::Shared;
        let job_size = if is_alone { 1 } else { *dice.pick(&[2, 2, 3]) };
        Self {
            agents,
            disks,
            has_bucket: match disks {
                Disks::Shared => dice.once_in(3),
                // Without installed agents, only the Python package knows where such a run was last.
                Disks::Local if agents == Agents::Installed => dice.once_in(2),
                _ => true,
            },
            bucket_latency: Duration::from_millis(*dice.pick(&[1, 3, 10])),
            job_size,
            cluster_size: job_size + 1 + dice.below(job_size),
            ram_ends_with_job: agents != Agents::Installed && dice.once_in(2),
        }
    }

    /// For scripts: installed agents, a bucket, and no node besides those of the job.
    pub fn on_local_disks(nodes: usize) -> Self {
        Self {
            agents: Agents::Installed,
            disks: Disks::Local,
            has_bucket: true,
            bucket_latency: Duration::from_millis(1),
            job_size: nodes,
            cluster_size: nodes,
            ram_ends_with_job: false,
        }
    }

    pub fn has_own_agents(&self) -> bool {
        matches!(self.agents, Agents::OfJob(_))
    }

    pub fn has_leases(&self) -> bool {
        self.agents != Agents::Installed && self.disks == Disks::Shared
    }

    /// Whether some tier survives the loss of all nodes.
    pub fn has_shared_storage(&self) -> bool {
        self.has_bucket || self.disks == Disks::Shared
    }

    /// How many other disks have a copy of each shard on a local disk.
    pub fn disk_replicas(&self) -> usize {
        usize::from(self.agents != Agents::None)
    }

    /// The levels that a step is due for, lowest first.
    pub fn levels(&self, step: u64) -> Vec<Level> {
        let mut levels = vec![if self.agents == Agents::None { Level::Ram } else { Level::Peer }];
        if self.disks != Disks::None && step.is_multiple_of(DISK_EVERY) {
            levels.push(Level::Disk);
        }
        if self.has_bucket && step.is_multiple_of(OBJECT_EVERY) {
            levels.push(Level::Object);
        }
        levels
    }

    /// A job with the default settings, except for its schedule and shorter waits. No rank runs yet.
    pub fn job(&self, cluster: &'static Cluster, nodes: usize) -> Job {
        let mut job = Job::new(cluster, RUN, nodes as u32, SMALL_SHARD);
        let config = &mut job.config;
        let url = format!("{}/{RUN}", bucket::ROOT);
        // The length of a lease is no setting, and ranks must wait longer than that.
        if !self.has_leases() {
            (config.attempt_wait, config.peer_wait) = (ATTEMPT_WAIT, PEER_WAIT);
        }
        config.lock_wait = ATTEMPT_WAIT / 12;
        // The default depends on the memory of the real machine.
        config.ram_bytes_max = (self.agents == Agents::None).then_some(1 << 30);
        config.bucket = self.has_bucket.then(|| Bucket::new(&url, OBJECT_EVERY).unwrap());
        if self.disks != Disks::None {
            config.disk_every = DISK_EVERY;
        }
        job
    }
}
