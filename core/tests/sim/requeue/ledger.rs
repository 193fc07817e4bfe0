//! The oracle of requeued jobs: which steps were acknowledged at which level, and what was lost since.
//!
//! # Invariants
//!
//! - It reads no file and calls nothing of tierkeep.
//! - What a tier promises does not depend on the other tiers. So a set-up with one more tier must restore
//!   at least the same steps.

use tierkeep::{format::paths::CheckpointKey, persist::save::Level};

use super::setup::{Disks, Setup};
use crate::{cluster::Agents, oracle::Nodes};

/// What a start can reach.
#[derive(Debug)]
pub struct Reach {
    /// Its nodes, by rank.
    pub job: Vec<usize>,
    /// Those, and the others with a running agent.
    pub nodes: Nodes,
    pub has_bucket: bool,
}

/// A step whose save has begun. No two starts use the same number.
pub struct Step {
    pub key: CheckpointKey,
    /// The number of the step before it in its history, or 0.
    parent: u64,
    /// The nodes that saved it, by rank.
    pub savers: Vec<usize>,
    /// Those, and the others that may have replicas.
    holders: Nodes,
    /// What was acknowledged, less the tiers in which newer steps may have replaced it.
    levels: Vec<Level>,
    lost_ram: Nodes,
    lost_disks: Nodes,
    /// Its agents were asked to store it and free their memory.
    may_have_left_ram: bool,
}

impl Step {
    fn new(key: CheckpointKey, parent: u64, savers: Vec<usize>, holders: Nodes) -> Self {
        let (levels, lost_ram, lost_disks, may_have_left_ram) = Default::default();
        Self { key, parent, savers, holders, levels, lost_ram, lost_disks, may_have_left_ram }
    }

    pub fn number(&self) -> u64 {
        self.key.step.0
    }

    /// Whether every shard has a copy on a node that is in reach and not `lost`.
    fn is_complete(&self, reach: &Reach, lost: &Nodes, replicas: usize) -> bool {
        let missing = &self.holders - &(&reach.nodes - lost);
        missing.len() <= replicas || !self.savers.iter().any(|node| missing.contains(node))
    }
}

pub struct Ledger {
    setup: Setup,
    steps: Vec<Step>,
    /// The step that the last start has saved last, or resumed from.
    pub head: u64,
    /// A start has begun at step 0, and could not know of the run.
    pub has_two_runs: bool,
}

impl Ledger {
    pub fn new(setup: Setup) -> Self {
        Self { setup, steps: Vec::new(), head: 0, has_two_runs: false }
    }

    fn find(&self, number: u64) -> Option<&Step> {
        self.steps.iter().find(|step| step.number() == number)
    }

    /// A step and those before it in its history, newest first.
    fn history(&self, number: u64) -> impl Iterator<Item = &Step> {
        std::iter::successors(self.find(number), |step| self.find(step.parent))
    }

    /// The step before the head in its history, or 0.
    pub fn before_head(&self) -> u64 {
        self.find(self.head).map_or(0, |step| step.parent)
    }

    /// Whether the step `number` is `earlier`, or was trained from it.
    pub fn includes(&self, number: u64, earlier: u64) -> bool {
        self.history(number).any(|step| step.number() == earlier)
    }

    /// The steps of the last start's history, from `first` on.
    pub fn since(&self, first: u64) -> impl Iterator<Item = u64> {
        self.history(self.head).map(Step::number).take_while(move |step| *step >= first)
    }

    pub fn save_begins(&mut self, key: CheckpointKey, reach: Reach) {
        // Any step may get to disk at the end of a job. There it replaces the smaller ones of other
        // branches, and all of its own but the last one.
        for step in self.steps.iter_mut().filter(|step| step.key.step < key.step) {
            if step.number() != self.head && step.key.attempt != key.attempt {
                step.levels
                    .retain(|level| *level == Level::Object || self.setup.disks == Disks::Shared);
            }
        }
        let parent = std::mem::replace(&mut self.head, key.step.0);
        self.steps.push(Step::new(key, parent, reach.job, reach.nodes));
    }

    /// A job that was replaced comes back on these nodes, and saves. Nothing is promised for that step.
    pub fn old_job_saves(&mut self, key: CheckpointKey, parent: u64, nodes: &[usize]) {
        self.steps.iter_mut().for_each(|step| {
            step.holders.extend(nodes.iter().filter(|_| self.setup.agents == Agents::Installed))
        });
        self.steps.push(Step::new(key, parent, nodes.into(), Nodes::new()));
    }

    /// A rank was told that the last step has reached `level`.
    pub fn acknowledged(&mut self, level: Level) {
        self.steps.last_mut().expect("a step").levels.push(level);
    }

    /// A start has resumed. It may reuse the memory of all earlier steps.
    pub fn resumed(&mut self, number: u64, reach: &Reach) {
        let is_unknown = |step: &Step| {
            let witnesses = if step.levels.is_empty() { &Nodes::new() } else { &step.holders };
            witnesses.is_disjoint(&(&reach.nodes - &step.lost_disks))
        };
        self.has_two_runs |= number == 0
            && self.head > 0
            && !self.setup.has_shared_storage()
            && self.steps.iter().all(is_unknown);
        self.head = number;
        for step in &mut self.steps {
            if step.number() != number || step.savers != reach.job {
                step.levels.retain(|level| matches!(level, Level::Disk | Level::Object));
            }
            step.holders.extend(&reach.nodes);
        }
    }

    pub fn loses_ram(&mut self, node: usize) {
        self.steps.iter_mut().for_each(|step| _ = step.lost_ram.insert(node));
    }

    pub fn loses_disk(&mut self, node: usize) {
        self.steps.iter_mut().for_each(|step| _ = step.lost_disks.insert(node));
    }

    pub fn ram_may_be_freed(&mut self) {
        self.steps.iter_mut().for_each(|step| step.may_have_left_ram = true);
    }

    fn survives(&self, step: &Step, level: Level, reach: &Reach) -> bool {
        let in_next_tier = || match self.setup.disks {
            Disks::None => reach.has_bucket,
            Disks::Shared => true,
            Disks::Local => step.is_complete(reach, &step.lost_disks, self.setup.disk_replicas()),
        };
        match level {
            Level::Object => reach.has_bucket,
            Level::Disk => in_next_tier(),
            _ if step.may_have_left_ram && !in_next_tier() => false,
            Level::Peer => step.is_complete(reach, &step.lost_ram, 1),
            _ => step.savers == reach.job && step.is_complete(reach, &step.lost_ram, 0),
        }
    }

    /// The newest step of the last start's history that must be restorable, and from which tier.
    pub fn floor(&self, reach: &Reach) -> Option<(u64, Level)> {
        self.history(self.head).find_map(|step| {
            let level = step.levels.iter().rfind(|level| self.survives(step, **level, reach))?;
            Some((step.number(), *level))
        })
    }

    /// The newest step of that history that was on local disks, of which one is in reach.
    pub fn known_from_a_disk(&self, reach: &Reach) -> Option<u64> {
        let is_known = |step: &&Step| {
            let witnesses = &reach.nodes - &step.lost_disks;
            step.levels.contains(&Level::Disk)
                && step.savers.iter().any(|it| witnesses.contains(it))
        };
        let known = self.history(self.head).find(is_known);
        known.filter(|_| self.setup.disks == Disks::Local).map(Step::number)
    }

    /// Whether that history has a step that was acknowledged at `level`.
    pub fn has_reached(&self, level: Level) -> bool {
        self.history(self.head).any(|step| step.levels.contains(&level))
    }

    /// The durable steps that a start has left behind, and that the run has not passed since. Of each start
    /// only the last one counts, because retention may have deleted the others.
    pub fn left_behind(&self) -> Vec<&Step> {
        let is_stored = |step: &Step| {
            let has_disks = !step.savers.iter().any(|node| step.lost_disks.contains(node));
            step.levels.contains(&Level::Object)
                || (step.levels.contains(&Level::Disk) && has_disks)
        };
        let is_replaced = |at: usize, step: &Step| {
            let newer =
                Vec::from_iter(self.steps[at..].iter().filter(|it| it.key.step > step.key.step));
            newer.len() > 1 || newer.iter().any(|it| it.key.attempt != step.key.attempt)
        };
        let stays = |(at, step): &(usize, &Step)| {
            step.number() > self.head && is_stored(step) && !is_replaced(*at, step)
        };
        self.steps.iter().enumerate().filter(stays).map(|(_, step)| step).collect()
    }

    /// Whether a reader on one node sees all steps that a start can restore.
    pub fn is_visible_from_one_node(&self) -> bool {
        let is_out_of_ram = |step: &Step| step.savers.iter().all(|it| step.lost_ram.contains(it));
        self.setup.agents != Agents::None
            || self.setup.job_size == 1
            || self.steps.iter().all(is_out_of_ram)
    }
}
