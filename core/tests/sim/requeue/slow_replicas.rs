//! The network is slower than the disks, so kept steps wait on the nodes' own disks for their disk replicas.
//! The bucket is away meanwhile, and agents are killed.
//!
//! 1. The disks hold few other steps without a seal.
//! 2. A kept step that waits can be pinned.
//! 3. A step that was reported as on disk survives a power cut together with the loss of a node, and the job
//!    resumes by itself. That promise ends with a warning that a step has no disk replica.
//! 4. If no disk is lost, every kept step gets to the bucket, however long a node is away.

use std::{collections::BTreeSet, time::Duration};

use tierkeep::{
    catalog::survey::survey,
    persist::save::{Level, Save},
    tier::disk::DiskTier,
};

use super::{
    Trial, launch,
    retention::{all, stored_steps},
    setup::{RUN, Setup},
    speeds::{INTERVAL, Speeds},
};
use crate::{
    bucket::{Health, RETRIED_FOR},
    cluster::{Cluster, NEVER},
    dice::Dice,
    job::Outcome,
    os,
};

const KEEP_EVERY: u64 = 5;
const DISK_WAIT: Duration = Duration::from_secs(60);
const WITHIN: Duration = Duration::from_secs(120);

/// One step waits for its replicas, one is the newest on all disks, one is being written, and one is about to
/// be deleted. Two more may stay for each of the bucket and the replicas in RAM.
const UNSEALED_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
enum End {
    PowerCutAndLostNode,
    NodeAwayForLong,
    Close,
}

struct Run {
    trial: Trial,
    step: u64,
    /// Those of rank 0.
    saves: Vec<Save>,
}

/// Runs the trial of a seed.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let setup = Setup::on_local_disks(2 + dice.below(2));
    let speeds = Speeds { network: *dice.pick(&[3, 10, 30]), ..Speeds::default() };
    let last = 20 + dice.below(20) as u64;
    let end = [End::PowerCutAndLostNode, End::NodeAwayForLong, End::Close][seed as usize % 3];
    note!("{speeds:?}, last step {last}");
    let mut run = Run { trial: Trial::new(cluster, dice, setup), step: 0, saves: Vec::new() };
    (0..setup.job_size).for_each(|_| run.trial.add_node());
    run.trial.wait_for_gossip();
    run.start()?;
    run.save(Level::Object)?;
    all(run.trial.job.wait(Level::Disk, WITHIN))?;
    speeds.set(&run.trial, None);
    run.trial.bucket.set_health(Health { down_until: NEVER, refusals: 0 });
    run.train(last, matches!(end, End::PowerCutAndLostNode))?;
    happens!("{end:?}");
    match end {
        End::PowerCutAndLostNode => run.lose_power_and_node(),
        End::NodeAwayForLong => run.miss_node(),
        End::Close => run.close(),
    }
}

impl Run {
    fn start(&mut self) -> Outcome<u64> {
        let trial = &mut self.trial;
        trial.job = trial.setup.job(trial.cluster, trial.nodes.len());
        let config = &mut trial.job.config;
        config.disk_every = 1;
        config.disk_wait = DISK_WAIT;
        config.peer_wait = WITHIN;
        let bucket = config.bucket.as_mut().unwrap();
        bucket.every = 1;
        bucket.keep_every = Some(KEEP_EVERY);
        bucket.wait = 2 * INTERVAL;
        launch(&mut trial.job, &trial.nodes).result()?
    }

    fn save(&mut self, level: Level) -> Outcome<()> {
        self.step += 1;
        note!("step {}", self.step);
        all(self.trial.job.save(self.step, None, level, WITHIN))?;
        self.saves.push(self.trial.job.ranks[0].last_save());
        Ok(())
    }

    /// An agent that is killed may take the round of a kept step with it, so only some trials do that.
    fn train(&mut self, last: u64, kills_agents: bool) -> Outcome<()> {
        while self.step < last {
            os::sleep(INTERVAL);
            if kills_agents && self.trial.dice.once_in(15) {
                happens!("AgentKilled");
                let node = *self.trial.dice.pick(&self.trial.nodes);
                self.trial.cluster.kill_agent(node);
                self.trial.boot(node);
            }
            self.save(Level::Ram)?;
            self.check_unsealed_steps()?;
        }
        Ok(())
    }

    fn check_unsealed_steps(&self) -> Outcome<()> {
        for node in &self.trial.nodes {
            let disk = DiskTier::reader(&self.trial.cluster.destination(*node, RUN));
            let mut found = survey(&[&disk]).unwrap();
            found.retain(|it| !it.sealed() && !it.deleted() && it.key.step.0 % KEEP_EVERY != 0);
            if found.len() > UNSEALED_MAX {
                let steps = Vec::from_iter(found.iter().map(|it| it.key.step.0));
                return Err(format!("property 1, node {node} has {steps:?} without a seal"));
            }
        }
        Ok(())
    }

    fn end_faults(&self) {
        Speeds::default().set(&self.trial, None);
        self.trial.bucket.set_health(Health::default());
    }

    fn lose_power_and_node(&mut self) -> Outcome<()> {
        let mut warnings = self.trial.job.events().concat();
        warnings.retain(|event| event.kind == "no_disk_replicas");
        let warned_from = warnings.iter().filter_map(|event| event.step).min().unwrap_or(u64::MAX);
        let is_on_two_disks = |save: &&Save| {
            save.step() < warned_from
                && save.poll(Level::Disk, false, Duration::ZERO).unwrap_or(false)
        };
        let on_disk = self.saves.iter().rfind(is_on_two_disks).map_or(0, Save::step);
        self.trial.cut_power();
        let rank = self.trial.dice.below(self.trial.nodes.len());
        self.trial.replace_nodes(&[rank]);
        self.end_faults();
        match self.start()? {
            step if step >= on_disk => Ok(()),
            step => Err(format!("property 3, it resumes from {step}, and {on_disk} was on disk")),
        }
    }

    fn miss_node(&mut self) -> Outcome<()> {
        os::sleep(INTERVAL);
        let node = *self.trial.nodes.last().unwrap();
        self.trial.cluster.power_off(node);
        self.trial.job.kill();
        os::sleep(3 * DISK_WAIT);
        self.trial.boot(node);
        self.trial.wait_for_gossip();
        self.end_faults();
        self.start()?;
        self.close()
    }

    fn close(&mut self) -> Outcome<()> {
        self.trial.bucket.set_health(Health::default());
        let waiting = (self.step - KEEP_EVERY) / KEEP_EVERY * KEEP_EVERY;
        for pinned in self.trial.job.pin(waiting, None).within(WITHIN) {
            pinned.map_err(|e| format!("property 2, {e}"))?;
        }
        os::sleep(RETRIED_FOR); // The requests of the outage end.
        self.save(Level::Object)?;
        all(self.trial.job.close(WITHIN))?;
        let stored = stored_steps(&[&*self.trial.bucket], self.trial.nodes.len());
        let kept = (1..=self.step).filter(|step| step % KEEP_EVERY == 0);
        let missing = BTreeSet::from_iter(kept.filter(|step| !stored.contains(&(*step, true))));
        if !missing.is_empty() {
            return Err(format!("property 4, the bucket lacks {missing:?}"));
        }
        Ok(())
    }
}
