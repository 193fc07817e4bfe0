//! One trial: a small cluster, a job that starts several times, and a fault in each start.

use std::{collections::BTreeSet, time::Duration};

use tierkeep::{config::redundancy::Redundancy, persist::save::Level};

use crate::{
    cluster::{Cluster, GOSSIP},
    common,
    dice::Dice,
    faults::{FAULTS, Fault},
    job::{Calls, Job, Outcome},
    oracle::{Acknowledged, Oracle, STARTS_MAX},
    os,
};

/// How long a start may take, in simulated time like all times here. The leader gives silent nodes 10 s.
const START_WITHIN: Duration = Duration::from_secs(25);

/// How long the job waits for a save: during a fault, and after it.
const SAVE_WAIT: Duration = Duration::from_secs(1);
const SAVE_WITHIN: Duration = Duration::from_secs(40);

/// Longer than a request may take, and than a rank keeps a slot for nodes that do not answer.
const LONG_FAULT: Duration = Duration::from_secs(12);

/// How long survivors may take to replace the replicas of a lost node.
const REPAIR_WITHIN: Duration = Duration::from_secs(15);

pub struct Trial {
    pub dice: Dice,
    pub cluster: &'static Cluster,
    pub oracle: Oracle,
    /// The nodes that the next start of the job uses.
    pub nodes: Vec<usize>,
    pub frozen: Option<usize>,
    pub replicas: usize,
    /// With one rack, no pair of nodes is in two failure domains.
    racks: usize,
    ranks_a_node: usize,
    disk_every: u64,
    redundancy: Redundancy,
    /// The last step that the job has saved or resumed from, and how many starts there were before.
    step: u64,
    start: u64,
    /// A fault has struck.
    is_disturbed: bool,
}

/// Runs the trial of a seed. The error is the guarantee that did not hold.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let count = if dice.once_in(100) { 7 + dice.below(44) } else { 3 + dice.below(4) };
    let replicas = if count > 3 && dice.once_in(3) { 2 } else { 1 };
    let (has_older, fan_out) = (dice.once_in(4), *dice.pick(&[1, 64]));
    let has_parity = replicas == 1 && !has_older && dice.once_in(3);
    cluster.state().fan_out = fan_out;
    let mut trial = Trial {
        redundancy: if has_parity {
            Redundancy::Xor { nodes: *dice.pick(&[3, 8]) }
        } else {
            Redundancy::Copies
        },
        cluster,
        oracle: Oracle::new(replicas),
        nodes: Vec::new(),
        frozen: None,
        replicas,
        racks: 1 + dice.below(4),
        ranks_a_node: if has_parity || dice.once_in(5) { 2 } else { 1 },
        disk_every: *dice.pick(&[1, 1, 3, 1001]),
        step: 0,
        start: 0,
        is_disturbed: false,
        dice,
    };
    trial.nodes = (0..count).map(|_| trial.add_node()).collect();
    let Trial { ranks_a_node, disk_every, .. } = trial;
    note!("{count} nodes of {ranks_a_node} ranks, {replicas} replicas, disk_every {disk_every}");
    note!("redundancy {}, fan-out {fan_out}", trial.redundancy);
    if has_older {
        println!("fault: OlderAgents");
        for machine in &mut cluster.state().machines {
            machine.is_older = trial.dice.once_in(2);
        }
    }
    os::sleep(GOSSIP);
    trial.live()
}

impl Trial {
    pub fn add_node(&mut self) -> usize {
        let node = self.cluster.add(self.dice.below(self.racks));
        self.cluster.start_agent(node);
        node
    }

    /// Lets some time pass: short times are as likely as long ones.
    pub fn pause(&mut self, longest: Duration) {
        let longest = longest.as_micros() as usize >> self.dice.below(8);
        os::sleep(Duration::from_micros(self.dice.below(longest) as u64));
    }

    fn live(&mut self) -> Outcome<()> {
        let mut job = self.restart()?;
        for _ in 0..2 {
            let fault = *self.dice.pick(FAULTS);
            self.train_through(fault, &job)?;
            if self.frozen.is_none() && self.dice.once_in(4) {
                self.strike(Fault::NodesLost, &job); // On top of what the first fault has left.
            }
            job = self.restart_after(fault, &job)?;
        }
        self.check_saves_go_on(&job)?;
        if self.redundancy == Redundancy::Copies && self.dice.once_in(16) {
            self.check_repair(&job)?;
        }
        Ok(())
    }

    /// Saves some steps. The fault strikes in the middle of one.
    fn train_through(&mut self, fault: Fault, job: &Job) -> Outcome<()> {
        let before = self.dice.below(3);
        for save in 0..=before + self.dice.below(3) {
            let levels = [Level::Staged, Level::Ram, Level::Disk, Level::Peer, Level::Peer];
            let level = *self.dice.pick(&levels);
            let saving = self.begin_save(job, level, SAVE_WAIT);
            if save == before {
                self.pause(Duration::from_millis(40));
                self.is_disturbed = true;
                self.strike(fault, job);
                if self.dice.once_in(12) {
                    os::sleep(LONG_FAULT);
                }
            }
            let wait = if save < before { SAVE_WITHIN } else { 2 * SAVE_WAIT };
            let outcomes = self.end_save(job, level, saving.within(wait))?;
            // A training goes on only if all its ranks do.
            if outcomes.contains(&Err("no answer".into())) {
                self.heal();
                return if save < before {
                    Err("a save hangs without a fault".into())
                } else {
                    Ok(())
                };
            }
        }
        self.heal();
        if job.is_whole() && self.frozen.is_none() && self.dice.once_in(2) {
            self.check_saves_go_on(job)?;
        }
        Ok(())
    }

    fn restart_after(&mut self, fault: Fault, old: &Job) -> Outcome<Job> {
        let late_step = self.step + STARTS_MAX;
        self.start += 1;
        if fault != Fault::Zombies {
            old.kill_on(|node| self.frozen != Some(node));
            self.pause(Duration::from_secs(3));
            if self.dice.once_in(3) {
                self.dice.shuffle(&mut self.nodes);
            }
        }
        if self.dice.once_in(6) {
            println!("fault: StartKilled");
            let job = self.launch();
            job.resume(false);
            self.pause(Duration::from_millis(60));
            note!("a start is killed");
            job.kill();
        }
        let job = self.restart()?;
        self.frozen.take().into_iter().for_each(|node| self.cluster.thaw(node));
        let late = old.save(late_step, Level::Peer, SAVE_WAIT).within(SAVE_WAIT);
        old.kill();
        match late.contains(&Ok(true)) {
            true => Err(format!("an older start was told that step {late_step} is on other nodes")),
            false => Ok(job),
        }
    }

    fn launch(&self) -> Job {
        let world = self.nodes.len() * self.ranks_a_node;
        let ranks = (0..world).map(|rank| (rank as u32, self.nodes[rank / self.ranks_a_node]));
        Job::launch(self.cluster, ranks, world as u32, |config| {
            config.replicas = Some(self.replicas as u32);
            config.disk_every = self.disk_every;
            config.redundancy = self.redundancy;
        })
    }

    /// Starts the job, as often as a launcher has to. It must resume from what was acknowledged.
    fn restart(&mut self) -> Outcome<Job> {
        let (mut accept_older, mut may_find_damage) = (false, self.oracle.damaged());
        let mut fresh = false;
        loop {
            note!("a start on nodes {:?}", self.nodes);
            let of_last_start = |step: &u64| step % STARTS_MAX + 1 == self.start;
            let sealed = self.sealed_steps().into_iter().rfind(of_last_start);
            let job = self.launch();
            let steps = job.begin(accept_older, fresh).within(START_WITHIN);
            self.note_events(&job)?;
            let steps: BTreeSet<Outcome<u64>> = steps.into_iter().collect();
            note!("it resumes from {steps:?}");
            if steps.iter().flatten().count() > 1 {
                return Err(format!("the ranks resume from different steps: {steps:?}"));
            }
            if let Some(Ok(step)) = steps.last() {
                let starts_over = *step == 0 && !fresh && self.oracle.damaged() == 0;
                if let Some(sealed) = sealed.filter(|_| starts_over) {
                    return Err(format!("it starts over by itself, and step {sealed} was sealed"));
                }
                self.step = *step;
                return self.oracle.resumes(*step).map(|()| job);
            }
            job.kill();
            let is_lost = |step: &Outcome<u64>| {
                step.as_ref().is_err_and(|e| e.contains("no tier has a good"))
            };
            let may_refuse = self.oracle.lacks_promised()
                || self.oracle.may_lack_complete(self.sealed_steps().pop_last());
            if may_find_damage > 0 && steps.iter().any(is_lost) {
                // The rank has marked its damaged shard, so the next start takes an older step.
                may_find_damage -= 1;
            } else if !accept_older && may_refuse {
                // More nodes are gone than the job can lose. It goes on only if somebody allows that.
                accept_older = true;
            } else if !fresh && may_refuse && self.oracle.floor() == 0 {
                // No older step is left either.
                fresh = true;
            } else {
                return Err(format!("the job does not start: {steps:?}"));
            }
        }
    }

    /// The steps that the disks of the running nodes have marked as sealed.
    fn sealed_steps(&self) -> BTreeSet<u64> {
        let files =
            self.nodes.iter().flat_map(|node| common::files(&self.cluster.destination(*node)));
        let marks = files.filter(|file| file.ends_with(tierkeep::format::paths::WHOLE));
        marks.filter_map(|mark| mark.iter().next()?.to_str()?.parse().ok()).collect()
    }

    fn begin_save(&mut self, job: &Job, level: Level, time: Duration) -> Calls<bool> {
        self.oracle.save_begins();
        self.step = (self.step / STARTS_MAX + 1) * STARTS_MAX + self.start;
        job.save(self.step, level, time)
    }

    /// Tells the oracle what was acknowledged. One rank that was told is enough for a promise.
    fn end_save(
        &mut self,
        job: &Job,
        level: Level,
        outcomes: Vec<Outcome<bool>>,
    ) -> Outcome<BTreeSet<Outcome<bool>>> {
        let (step, outcomes) = (self.step, BTreeSet::from_iter(outcomes));
        note!("step {step} to {level:?}: {outcomes:?}");
        self.note_events(job)?;
        match level {
            _ if !outcomes.contains(&Ok(true)) => {}
            Level::Peer => {
                self.oracle.acknowledged(step, Acknowledged::OnPeers);
                self.check_copies(job, (1 + self.replicas).saturating_sub(self.oracle.losses()))?;
            }
            Level::Disk => self.oracle.acknowledged(step, Acknowledged::OnDisks),
            _ => {}
        }
        Ok(outcomes)
    }

    fn note_events(&mut self, job: &Job) -> Outcome<()> {
        for event in BTreeSet::from_iter(job.events()) {
            note!("  {event}");
            if !self.is_disturbed {
                return Err(format!("a false alarm: {event}"));
            }
            if event.starts_with("peers_failed") && event.contains("in RAM is damaged") {
                self.oracle.replicas_fail();
            }
        }
        Ok(())
    }

    /// Each shard of the last step must be in the RAM of `wanted` nodes.
    fn check_copies(&self, job: &Job, wanted: usize) -> Outcome<()> {
        if self.redundancy != Redundancy::Copies {
            return Ok(()); // Only a resume shows what parity is worth.
        }
        let step = format!("{:020}", self.step);
        let of_node = |node| {
            let run =
                tierkeep::config::ram_dir(&self.cluster.ram(node), &self.cluster.destination(node));
            common::files(&run.join(&step))
        };
        let files: Vec<_> = (0..self.cluster.size()).flat_map(of_node).collect();
        for rank in job.ranks.iter().map(|rank| tierkeep::ids::Rank(rank.number)) {
            let manifest = tierkeep::format::paths::manifest_name(rank);
            let copies = files.iter().filter(|file| file.ends_with(&manifest)).count();
            if copies < wanted {
                return Err(format!(
                    "too few copies: step {} of {rank} is on {copies} nodes, not {wanted}",
                    self.step
                ));
            }
        }
        Ok(())
    }

    /// With all faults gone, a step must get to other nodes.
    fn check_saves_go_on(&mut self, job: &Job) -> Outcome<()> {
        for _ in 0..3 {
            let outcomes = self.begin_save(job, Level::Peer, SAVE_WITHIN).within(SAVE_WITHIN);
            if self.end_save(job, Level::Peer, outcomes)? == [Ok(true)].into() {
                return Ok(());
            }
            os::sleep(GOSSIP);
        }
        Err("no step gets to other nodes".into())
    }

    /// With nobody training, the survivors must make the copies of a lost node again.
    fn check_repair(&mut self, job: &Job) -> Outcome<()> {
        os::sleep(SAVE_WAIT);
        let node = *self.dice.pick(&self.nodes);
        self.lose(node);
        job.kill();
        os::sleep(REPAIR_WITHIN);
        self.check_copies(job, 1 + self.replicas).map_err(|why| format!("no repair: {why}"))
    }
}
