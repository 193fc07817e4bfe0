//! Each tier has its own speed, from instant to a hundred saves. The bucket may have a long outage, and the
//! job is killed inside it. With enough memory and disk:
//!
//! 1. No save waits.
//! 2. The age of a tier's newest step depends on no other tier, except that a step counts as on disk only
//!    with its disk replica.
//! 3. Every kept step arrives, and no warning says otherwise.
//! 4. After a clean end, each tier has exactly the steps that the policy keeps.
//! 5. After a stop, the bucket has the last step as soon as it would without a disk and without replicas.
//! 6. A kept step that has had its replicas survives the loss of a node, however long it waits for the disk.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use tierkeep::{
    persist::save::{Level, Save},
    tier::{Tier, disk::DiskTier},
};

use super::{
    Trial, launch,
    retention::{all, compare, stored_steps},
    setup::{Disks, RUN, Setup},
};
use crate::{
    bucket::Health,
    cluster::{Agents, Cluster, NEVER},
    dice::Dice,
    job::Outcome,
    loss,
    os::{self, disk},
    run::SAVE_WITHIN,
};

/// The time between two saves, and the unit of all other times.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
const SAVES: u64 = 100;
const KEEP_LAST: usize = 2;

/// What messages and small files may add to the age of a tier's newest step.
const SLACK: u64 = 8;

/// The intervals that each tier takes for one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Speeds {
    pub(super) network: u64,
    pub(super) disk: u64,
    pub(super) bucket: u64,
}

impl Speeds {
    fn choose(dice: &mut Dice, setup: &Setup) -> Self {
        let mut time = || *dice.pick(&[0, 0, 0, 1, 3, 10, 30, 100]);
        Self {
            network: if setup.agents == Agents::None { 0 } else { time() },
            disk: if setup.disks == Disks::None { 0 } else { time() },
            bucket: time(),
        }
    }

    /// Without `only_slow_node`, all disks are slow.
    pub(super) fn set(self, trial: &Trial, only_slow_node: Option<usize>) {
        trial.cluster.state().weather.chunk_time = INTERVAL * self.network as u32;
        disk::set_payload_time(INTERVAL * self.disk as u32, only_slow_node);
        trial.bucket.set_payload_time(INTERVAL * self.bucket as u32);
    }

    /// The longest time for one step on disk. Its seal waits for the copy on another node's disk.
    pub(super) fn disk_round(self, setup: &Setup) -> u64 {
        match (setup.disks, setup.agents) {
            (Disks::None, _) => 0,
            (_, Agents::None) => self.disk,
            _ => 2 * self.disk + 3 * self.network,
        }
    }
}

struct Run {
    trial: Trial,
    speeds: Speeds,
    /// For the bucket. Kept steps come no faster than they can leave RAM.
    keep_every: u64,
    /// Rank 0's saves since the last start.
    saves: Vec<Save>,
    step: u64,
    /// The last step whose save has returned on all ranks.
    acknowledged: u64,
}

/// The trial of property 5. Other nodes then resume from that step, with nothing but the bucket.
pub fn run_stop(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let bucket_latency = Duration::from_millis(1);
    let mut setup = Setup { has_bucket: true, bucket_latency, ..Setup::choose(&mut dice) };
    if setup.disks == Disks::None {
        setup.disks = Disks::Local;
    }
    let speeds = Speeds {
        disk: *dice.pick(&[30, 100]),
        bucket: *dice.pick(&[0, 1, 3]),
        ..Speeds::choose(&mut dice, &setup)
    };
    let last = 2 + dice.below(12) as u64;
    let keep_every = *dice.pick(&[7, 1000]);
    note!("{speeds:?}, keep_every {keep_every}, last step {last}");
    let trial = Trial::new(cluster, dice, setup);
    let mut run = Run { trial, speeds, keep_every, saves: Vec::new(), step: 0, acknowledged: 0 };
    run.stop_after(last)?;
    run.check_warnings()
}

/// The trial of property 6.
pub fn run_loss(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let setup = Setup {
        agents: *dice.pick(&[Agents::Installed, Agents::OfJob(RUN)]),
        ..Setup::on_local_disks(2 + dice.below(2))
    };
    let speeds = Speeds { disk: *dice.pick(&[10, 30]), ..Speeds::default() };
    let keep_every = *dice.pick(&[8, 13]);
    let last = keep_every + 1 + dice.below(7) as u64;
    note!("{speeds:?}, keep_every {keep_every}, last step {last}");
    let trial = Trial::new(cluster, dice, setup);
    let mut run = Run { trial, speeds, keep_every, saves: Vec::new(), step: 0, acknowledged: 0 };
    run.lose_node_after(last)?;
    run.trial.check_steps_are_stored(&[keep_every].into())?;
    run.check_warnings()
}

/// Runs the trial of a seed.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let bucket_latency = Duration::from_millis(1);
    let setup = Setup { has_bucket: true, bucket_latency, ..Setup::choose(&mut dice) };
    let speeds = Speeds::choose(&mut dice, &setup);
    let leaves_ram =
        if setup.disks == Disks::None { speeds.bucket } else { speeds.disk_round(&setup) };
    let keep_every = 2 + 3 * leaves_ram;
    let has_outage = setup.disks != Disks::None && dice.once_in(2);
    let outage = if has_outage { 10..90 } else { 0..0 };
    note!("{speeds:?}, keep_every {keep_every}, outage {outage:?}");
    let trial = Trial::new(cluster, dice, setup);
    let mut run = Run { trial, speeds, keep_every, saves: Vec::new(), step: 0, acknowledged: 0 };
    let outcome = run.train(&outage).and_then(|()| run.end());
    let outcome = outcome.and(run.check_warnings());
    outcome.map_err(|violation| loss::report(violation, || run.check_no_data_is_lost()))
}

impl Run {
    fn begin(&mut self) -> Outcome<()> {
        for _ in 0..self.trial.setup.job_size {
            self.trial.add_node();
        }
        self.trial.wait_for_gossip();
        self.trial.start_own_agents();
        self.start()?;
        self.save(Level::Object)?;
        self.set_speeds(self.speeds);
        Ok(())
    }

    fn lose_node_after(&mut self, last: u64) -> Outcome<()> {
        self.begin()?;
        while self.step < last {
            os::sleep(INTERVAL);
            self.save(Level::Peer)?;
        }
        let rank = self.trial.dice.below(self.trial.nodes.len());
        self.trial.replace_nodes(&[rank]);
        self.set_speeds(Speeds::default());
        self.start()?;
        self.save(Level::Object)
    }

    fn stop_after(&mut self, last: u64) -> Outcome<()> {
        self.begin()?;
        while self.step + 1 < last {
            os::sleep(INTERVAL);
            self.save(Level::Ram)?;
        }
        all(self.trial.job.each(move |ckpt| {
            ckpt.end_with(last);
            Ok(true)
        }))?;
        let begun = os::now();
        self.save(Level::Object)?;
        // An upload may be running, and a kept step goes first.
        let limit = INTERVAL * (3 * self.speeds.bucket + SLACK) as u32;
        let took = os::now() - begun;
        if took > limit {
            return Err(format!("property 5, the last step took {took:?}: {:?}", self.speeds));
        }
        if self.trial.dice.once_in(2) {
            self.set_speeds(Speeds::default());
            all(self.trial.job.close(500 * INTERVAL))?;
            let kept = (1..=last).filter(|step| step % self.keep_every == 0);
            let stored = stored_steps(&[&*self.trial.bucket], self.trial.nodes.len());
            let missing = Vec::from_iter(kept.filter(|step| !stored.contains(&(*step, true))));
            if !missing.is_empty() {
                return Err(format!("property 3, the bucket lacks {missing:?}"));
            }
            return Ok(());
        }
        self.trial.replace_nodes(&Vec::from_iter(0..self.trial.nodes.len()));
        self.set_speeds(Speeds::default());
        self.start()
    }

    fn train(&mut self, outage: &Range<u64>) -> Outcome<()> {
        self.begin()?;
        while self.step < SAVES {
            let is_down = outage.contains(&self.step);
            let down_until = if is_down { NEVER } else { Duration::ZERO };
            self.trial.bucket.set_health(Health { down_until, refusals: 0 });
            if is_down && self.trial.dice.once_in(40) {
                happens!("KilledInOutage");
                self.check_warnings()?;
                self.trial.job.kill();
                self.start()?;
            }
            os::sleep(INTERVAL);
            let begun = os::now();
            self.save(Level::Ram)?;
            let took = os::now() - begun;
            if took > INTERVAL {
                return Err(format!("property 1, step {} has waited {took:?}", self.step));
            }
            self.check_ages(outage.is_empty())?;
        }
        Ok(())
    }

    fn set_speeds(&mut self, speeds: Speeds) {
        let Trial { dice, nodes, .. } = &mut self.trial;
        let only_slow_node = dice.once_in(3).then(|| *dice.pick(nodes));
        speeds.set(&self.trial, only_slow_node);
    }

    fn check_no_data_is_lost(&mut self) -> Outcome<()> {
        self.set_speeds(Speeds::default());
        self.trial.end_job_and_faults();
        self.start()?;
        let kept = (1..=self.acknowledged).filter(|step| step % self.keep_every == 0);
        self.trial.check_steps_are_stored(&kept.collect())
    }

    fn start(&mut self) -> Outcome<()> {
        let trial = &mut self.trial;
        trial.job = trial.setup.job(trial.cluster, trial.nodes.len());
        let config = &mut trial.job.config;
        config.disk_every = 1;
        config.keep_last = Some(KEEP_LAST);
        config.peer_wait = Duration::from_secs(120);
        let bucket = config.bucket.as_mut().unwrap();
        bucket.every = 1;
        bucket.keep_last = Some(KEEP_LAST);
        bucket.keep_every = Some(self.keep_every);
        bucket.grace = Duration::ZERO;
        self.saves.clear();
        match launch(&mut trial.job, &trial.nodes).result()?? {
            step if (self.acknowledged..=self.step).contains(&step) => Ok(()),
            step => Err(format!("the job resumes from step {step}, and not from {}", self.step)),
        }
    }

    fn save(&mut self, level: Level) -> Outcome<()> {
        self.step += 1;
        note!("step {}", self.step);
        let limit = 500 * INTERVAL;
        let outcomes = self.trial.job.save(self.step, None, level, limit).within(limit);
        if outcomes.iter().any(|it| *it != Ok(true)) {
            return Err(format!("step {} does not reach {level:?}: {outcomes:?}", self.step));
        }
        self.acknowledged = self.step;
        self.saves.push(self.trial.job.ranks[0].last_save());
        Ok(())
    }

    /// A tier's newest step is replaced after two rounds, or three if a kept step comes between.
    fn check_ages(&self, is_bucket_up: bool) -> Outcome<()> {
        let setup = &self.trial.setup;
        if setup.agents != Agents::None {
            self.check_age(Level::Peer, 2 * self.speeds.network)?;
        }
        if setup.disks != Disks::None {
            self.check_age(Level::Disk, 3 * self.speeds.disk_round(setup))?;
        }
        let keeps_up = self.keep_every > 2 * self.speeds.bucket;
        if is_bucket_up && keeps_up {
            self.check_age(Level::Object, 3 * self.speeds.bucket)?;
        }
        Ok(())
    }

    fn check_age(&self, level: Level, limit: u64) -> Outcome<()> {
        let is_missing = |save: &&Save| !save.poll(level, false, Duration::ZERO).unwrap_or(false);
        let age = self.saves.iter().rev().take_while(is_missing).count() as u64;
        if age > limit + SLACK {
            return Err(format!("property 2, {level:?} is {age} saves behind: {:?}", self.speeds));
        }
        Ok(())
    }

    fn check_warnings(&self) -> Outcome<()> {
        let mut outcome = Ok(());
        for event in self.trial.job.events().concat() {
            note!("  {}: {}", event.kind, event.text);
            if event.kind == "not_kept" {
                outcome = Err(format!("property 3, {}", event.text));
            }
        }
        outcome
    }

    /// The last steps reach all tiers, so that it is certain which ones `keep_last` keeps.
    fn end(&mut self) -> Outcome<()> {
        self.set_speeds(Speeds::default());
        for _ in 0..KEEP_LAST {
            self.save(Level::Object)?;
            if self.trial.setup.disks != Disks::None {
                all(self.trial.job.wait(Level::Disk, 500 * INTERVAL))?;
            }
            os::sleep(SLACK as u32 * INTERVAL);
        }
        all(self.trial.job.close(SAVE_WITHIN))?;
        os::sleep(INTERVAL); // Agents delete after the trainer has closed.

        let Trial { nodes, cluster, setup, bucket, .. } = &self.trial;
        let newest = BTreeSet::from_iter((1..=self.step).rev().take(KEEP_LAST));
        let kept = BTreeSet::from_iter((1..=self.step).filter(|it| it % self.keep_every == 0));
        compare("the bucket", &stored_steps(&[&**bucket], nodes.len()), &(&kept | &newest))?;
        if setup.disks == Disks::None {
            return Ok(());
        }
        let open = |node: &usize| DiskTier::reader(&cluster.destination(*node, RUN));
        let disks = Vec::from_iter(nodes.iter().map(open));
        let disks = Vec::from_iter(disks.iter().map(|disk| disk as &dyn Tier));
        compare("the disks", &stored_steps(&disks, nodes.len()), &newest)
    }
}
