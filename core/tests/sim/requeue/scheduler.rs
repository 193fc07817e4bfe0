//! How a job ends, what happens to the nodes meanwhile, and where the next job runs.

use std::{fs, mem, time::Duration};

use tierkeep::{agent::server::JobWork, checkpointer::Checkpointer, format::paths::CheckpointKey};

use super::{
    Trial,
    setup::{DISK_EVERY, Disks},
};
use crate::{
    bucket::Health,
    cluster::{Agents, GOSSIP},
    job::{Job, NO_ANSWER, Outcome},
    os,
    run::SAVE_WITHIN,
};

/// The time from SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Only the trainers die, and their launcher restarts them in place.
    Crash,
    /// SIGKILL for all processes of the job.
    Kill,
    /// SIGTERM, which the trainers do not handle.
    Sigterm,
    /// SIGTERM, after which the trainers save a last step and close.
    Stop,
    /// Some nodes fail, and the job is killed or gets SIGTERM.
    NodesFail,
    PowerCut,
    /// All nodes of the job stand still, until its replacement has trained.
    Freeze,
}

/// A job that stands still, its next step and its last one.
pub struct Frozen {
    job: Job,
    key: CheckpointKey,
    parent: u64,
}

impl Trial {
    pub(super) fn add_node(&mut self) {
        self.boot(self.cluster.add(0));
    }

    pub(super) fn boot(&mut self, node: usize) {
        note!("node {node} boots");
        match self.setup.agents {
            Agents::Installed => self.cluster.start_agent(node),
            _ => self.cluster.power_on(node),
        }
        self.away.remove(&node);
        self.up.insert(node);
    }

    fn power_off(&mut self, node: usize) {
        self.cluster.power_off(node);
        self.ledger.loses_ram(node);
        self.up.remove(&node);
        self.away.insert(node);
    }

    pub(super) fn wait_for_gossip(&self) {
        if self.setup.agents == Agents::Installed {
            os::sleep(GOSSIP);
        }
    }

    pub(super) fn start_own_agents(&self) {
        for node in self.nodes.iter().filter(|_| self.setup.has_own_agents()) {
            self.cluster.state().machines[*node].job = Some(self.starts);
            self.cluster.start_agent(*node);
        }
        self.wait_for_agents();
    }

    /// The ranks start when their agents answer.
    fn wait_for_agents(&self) {
        for node in self.nodes.iter().filter(|_| self.setup.agents != Agents::None) {
            self.cluster.agent(*node).call(|_| ()).until(os::now() + SAVE_WITHIN).unwrap();
        }
    }

    /// The nodes of these ranks are lost with their disks. The job dies, and gets new nodes in their place.
    pub(super) fn replace_nodes(&mut self, ranks: &[usize]) {
        for &rank in ranks {
            self.up.remove(&self.nodes[rank]);
            self.cluster.power_off(self.nodes[rank]);
        }
        self.job.kill();
        for &rank in ranks {
            self.add_node();
            self.nodes[rank] = *self.up.last().unwrap();
            if self.setup.has_own_agents() {
                self.cluster.state().machines[self.nodes[rank]].job = Some(self.starts);
                self.cluster.start_agent(self.nodes[rank]);
            }
        }
        self.wait_for_gossip();
        self.wait_for_agents();
    }

    /// All nodes lose power, and come back with their disks.
    pub(super) fn cut_power(&mut self) {
        let nodes = self.up.clone();
        nodes.iter().for_each(|node| self.power_off(*node));
        nodes.iter().for_each(|node| self.boot(*node));
    }

    /// Ends the job, and prepares the nodes of the next one.
    pub(super) fn requeue(&mut self) -> Outcome<()> {
        use End::{Crash, Freeze, Kill, NodesFail, PowerCut, Sigterm, Stop};
        let end = *self
            .dice
            .pick(&[Crash, Kill, Kill, Sigterm, Stop, NodesFail, NodesFail, PowerCut, Freeze]);
        let mut saving = None;
        if end != Stop && self.dice.once_in(2) {
            let digit = *self.dice.pick(&[0, DISK_EVERY, 1]);
            saving = Some(self.begin_save(digit));
            self.pause(Duration::from_millis(200));
        }
        happens!("{end:?}");
        match end {
            Stop => self.stop()?,
            NodesFail => self.fail_nodes(),
            PowerCut => self.cut_power(),
            Freeze => self.freeze(),
            Crash | Kill | Sigterm => {}
        }
        self.job.kill();
        if let Some(saving) = saving.filter(|_| end == Crash) {
            self.has_open_save = saving.within(Duration::ZERO).contains(&Err(NO_ANSWER.into()));
        }
        if end != Crash {
            let has_grace =
                matches!(end, Sigterm | Stop) || (end == NodesFail && self.dice.once_in(2));
            self.release_nodes(self.nodes.clone(), has_grace, end == Stop);
        }
        self.bucket.set_health(Health::default());
        if end != Crash {
            self.place();
        }
        Ok(())
    }

    /// What a training loop does after `stop_requested`. The last step must get to every tier.
    fn stop(&mut self) -> Outcome<()> {
        self.bucket.set_health(Health::default());
        let last = self.next_key(1).step.0;
        let end = move |ckpt: &Checkpointer| {
            ckpt.end_with(last);
            Ok(())
        };
        self.job.each(end).within(SAVE_WITHIN);
        self.save(1)?;
        let closed = self.job.close(SAVE_WITHIN).within(SAVE_WITHIN);
        if closed.iter().any(|closed| *closed != Ok(true)) {
            return Err(format!("progress, the job does not close: {closed:?}"));
        }
        self.setup.levels(0).into_iter().for_each(|level| self.ledger.acknowledged(level));
        self.ledger.ram_may_be_freed();
        Ok(())
    }

    fn freeze(&mut self) {
        let key = self.next_key(0);
        let parent = self.ledger.head;
        for node in &self.nodes {
            self.cluster.freeze(*node);
            self.up.remove(node);
        }
        let job = mem::replace(&mut self.job, self.setup.job(self.cluster, 1));
        self.frozen = Some(Frozen { job, key, parent });
    }

    /// A frozen job wakes up and tries to save another step, before the scheduler kills it.
    pub(super) fn thaw(&mut self) {
        let Some(Frozen { job, key, parent }) = self.frozen.take() else { return };
        happens!("OldJobWakes");
        let nodes = Vec::from_iter(job.ranks.iter().map(|rank| rank.node));
        nodes.iter().for_each(|node| self.cluster.thaw(*node));
        self.up.extend(&nodes);
        os::sleep(GRACE / 4); // Its last save returns first.
        let level = self.setup.levels(0).pop().unwrap();
        let outcomes = job.save(key.step.0, None, level, GRACE / 2).within(GRACE);
        note!("  {} to {level:?}: {outcomes:?}", key.step);
        self.ledger.old_job_saves(key, parent, &nodes);
        job.kill();
        self.release_nodes(nodes, false, false);
    }

    fn fail_nodes(&mut self) {
        let mut nodes = self.nodes.clone();
        self.dice.shuffle(&mut nodes);
        nodes.truncate(if self.dice.once_in(2) { 1 } else { 1 + self.dice.below(nodes.len()) });
        for node in nodes {
            self.power_off(node);
            if self.dice.once_in(2) {
                self.away.remove(&node);
                self.ledger.loses_disk(node);
            }
            note!("  node {node} is {}", if self.away.contains(&node) { "off" } else { "lost" });
        }
    }

    /// Ends the job's own agents and its `/dev/shm`, if it has them.
    fn release_nodes(&mut self, mut nodes: Vec<usize>, has_grace: bool, is_closed: bool) {
        nodes.retain(|node| self.up.contains(node));
        if self.setup.has_own_agents() {
            if has_grace {
                self.finish_own_agents(&nodes, is_closed);
            }
            nodes.iter().for_each(|node| self.cluster.kill_agent(*node));
        }
        for node in nodes.into_iter().filter(|_| self.setup.ram_ends_with_job) {
            fs::remove_dir_all(self.cluster.ram(node)).unwrap();
            fs::create_dir(self.cluster.ram(node)).unwrap();
            self.ledger.loses_ram(node);
        }
    }

    /// Stands for `node-agent/src/service/job.rs`: the agents store what they have, and end together.
    fn finish_own_agents(&mut self, nodes: &[usize], is_closed: bool) {
        self.ledger.ram_may_be_freed();
        let deadline = os::now() + GRACE;
        let is_shared = self.setup.disks == Disks::Shared;
        let agents = Vec::from_iter(nodes.iter().map(|node| self.cluster.agent(*node)));
        let finishing = Vec::from_iter(agents.iter().map(|agent| {
            agent.call(move |agent| {
                agent.leave((!is_closed).then_some("the job's trainers have ended"));
                let is_busy = |it: JobWork| it.is_copying || it.is_rescuing || it.holds_steps;
                while is_busy(agent.job_work(true)) {
                    os::sleep(Duration::from_millis(100));
                }
            })
        }));
        if finishing.iter().all(|call| call.until(deadline).is_some()) {
            happens!("AgentsFinished");
            for agent in agents {
                agent.call(|agent| agent.end()).until(deadline);
                agent.call(move |agent| agent.clear_job(is_shared).is_ok()).until(deadline);
            }
        }
    }

    /// Chooses the next job's nodes: those of the last one as far as they work, or any in any order.
    fn place(&mut self) {
        for node in self.away.clone() {
            if self.dice.once_in(3) {
                self.boot(node);
            }
        }
        let is_resized = self.setup.job_size > 1 && self.dice.once_in(6);
        let size = if is_resized { 2 + self.dice.below(2) } else { self.nodes.len() };
        while self.up.len() < size {
            self.add_node();
        }
        let mut free = Vec::from_iter(self.up.iter().copied());
        self.dice.shuffle(&mut free);
        if is_resized || !self.dice.once_in(4) {
            if self.dice.once_in(2) {
                // Jobs that alternate between two sets of nodes leave branches.
                free.sort_by_key(|node| self.nodes.contains(node));
            }
            self.nodes = free[..size].into();
        } else {
            free.retain(|node| !self.nodes.contains(node));
            let failed = self.nodes.iter_mut().filter(|node| !self.up.contains(node));
            failed.for_each(|node| *node = free.pop().unwrap());
        }
        self.wait_for_gossip();
        self.start_own_agents();
    }
}
