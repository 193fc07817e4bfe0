//! The life of a run under a scheduler: its job ends in some way, and is started again with the same command
//! on whichever nodes are free. Nobody intervenes.

mod ledger;
pub mod one_more_tier;
pub mod optional_parts;
mod policy;
pub mod retention;
pub mod rivals;
mod scheduler;
mod setup;
pub mod slow_disk;
pub mod slow_replicas;
pub mod speeds;

use std::{collections::BTreeSet, sync::Arc, thread::JoinHandle, time::Duration};

use tierkeep::{
    Target,
    agent::client::reader::Access,
    catalog::{resume_point::ResumeRequest, survey::survey},
    checkpointer::Checkpointer,
    format::paths::CheckpointKey,
    ids::{AttemptRef, Rank, Step},
    persist::save::Level,
    restore::reader::Purpose,
    restore::reader::Reader,
    tier::{Tier, disk::DiskTier},
};

use self::{
    ledger::{Ledger, Reach},
    policy::Start,
    setup::{DISK_EVERY, Disks, OBJECT_EVERY, RUN, Setup},
};
use crate::{
    bucket::{self, Bucket, Health},
    cluster::{Agents, Cluster, NEVER},
    dice::Dice,
    job::{self, Calls, Job, NO_ANSWER, Outcome},
    loss,
    oracle::Nodes,
    os::{self, disk, process::Process},
    run::SAVE_WITHIN,
    setup::ATTEMPT_WAIT,
};

const REQUEUES: usize = 3;

/// A step's thousands count the saves of its history, its tens the starts, and its last digit decides on
/// its tiers. So the bytes of a step belong to one start.
const SAVE: u64 = 1000;

/// After this time, a start hangs.
const START_WITHIN: Duration = Duration::from_secs(240);

struct Trial {
    dice: Dice,
    cluster: &'static Cluster,
    setup: Setup,
    bucket: Arc<Bucket>,
    ledger: Ledger,
    /// The last start, and its nodes by rank.
    job: Job,
    nodes: Vec<usize>,
    starts: u64,
    /// Those that began while the bucket was down.
    in_outage: Vec<AttemptRef>,
    frozen: Option<scheduler::Frozen>,
    /// The trainers have just crashed inside `save`, so an agent may still be publishing a shard.
    has_open_save: bool,
    /// The nodes that work, and those that are off and may come back with their disks.
    up: Nodes,
    away: Nodes,
}

/// Runs the trial of a seed. The error is the rule that did not hold.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let setup = Setup::choose(&mut dice);
    let mut trial = Trial::new(cluster, dice, setup);
    trial.live().map_err(|violation| {
        happens!("Violation of {}", violation.split(':').next().unwrap());
        loss::report(violation, || trial.check_no_data_is_lost())
    })
}

/// A script: the last shard of a step is published between a reader and the next start.
pub fn complete_a_step_after_a_reader(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut trial = Trial::new(cluster, Dice::new(seed), Setup::on_local_disks(2));
    trial.begin()?;
    trial.save(1)?;
    let before = trial.ledger.head;
    let slow_rank = trial.job.ranks.split_off(1);
    trial.begin_save(1).within(SAVE_WITHIN);
    let read = trial.read_newest();
    assert_eq!(read, Ok(before));

    let step = trial.ledger.head;
    trial.job.kill();
    trial.job.ranks = slow_rank;
    trial.job.save(step, None, Level::Staged, SAVE_WITHIN).within(SAVE_WITHIN);
    trial.job.kill();
    trial.job = trial.setup.job(cluster, 2);
    assert_eq!(launch(&mut trial.job, &trial.nodes).result()?, Ok(step));

    assert!(trial.check_reader(read.clone(), step).is_err(), "all saves have returned");
    trial.has_open_save = true;
    assert!(trial.check_reader(Ok(0), step).is_err(), "the reader has missed a complete step");
    trial.check_reader(read, step)
}

/// A script: a run without disks resumes from RAM, and loses power before the bucket has any step.
pub fn cut_power_before_the_first_upload(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let setup = Setup { disks: Disks::None, ..Setup::on_local_disks(2) };
    let mut trial = Trial::new(cluster, Dice::new(seed), setup);
    trial.begin()?;
    trial.bucket.set_payload_time(ATTEMPT_WAIT);
    trial.save(1)?;
    trial.job.kill();
    trial.start(Health::default())?;
    trial.cut_power();
    trial.wait_for_gossip();
    let begun = os::now();
    trial.start(Health::default())?;
    assert!(os::now() > begun + Duration::from_secs(1), "the start has not waited");
    Ok(())
}

impl Trial {
    fn new(cluster: &'static Cluster, dice: Dice, setup: Setup) -> Self {
        note!("{setup:?}");
        // Files have real times. With a later clock, a rank would take another's new files for leftovers.
        os::process::skew(&[0], -100_000_000);
        cluster.state().agents = setup.agents;
        cluster.state().fan_out = 64;
        match setup.disks {
            Disks::None => cluster.state().common_root = Some(bucket::ROOT.into()),
            Disks::Shared => cluster.share_folder(),
            Disks::Local => {}
        }
        Self {
            dice,
            cluster,
            setup,
            bucket: Bucket::create(RUN, setup.bucket_latency),
            ledger: Ledger::new(setup),
            job: setup.job(cluster, 1),
            nodes: (0..setup.job_size).collect(),
            starts: 0,
            in_outage: Vec::new(),
            frozen: None,
            has_open_save: false,
            up: Nodes::new(),
            away: Nodes::new(),
        }
    }

    /// Boots the cluster, and starts the first job.
    fn begin(&mut self) -> Outcome<()> {
        (0..self.setup.cluster_size).for_each(|_| self.add_node());
        self.wait_for_gossip();
        self.start_own_agents();
        self.start(Health::default()).map(drop)
    }

    fn live(&mut self) -> Outcome<()> {
        self.begin()?;
        for _ in 0..REQUEUES {
            self.train()?;
            self.thaw();
            self.requeue()?;
            self.check_nothing_is_destroyed()?;
            if !self.restart()? {
                return Ok(());
            }
        }
        self.save(0)?;
        self.check_nothing_is_destroyed()
    }

    /// After a violation: the job must still resume from the step that the ledger demands.
    fn check_no_data_is_lost(&mut self) -> Outcome<()> {
        self.end_job_and_faults();
        let floor = self.ledger.floor(&self.reach(true));
        self.job = self.setup.job(self.cluster, self.nodes.len());
        let resumed = launch(&mut self.job, &self.nodes).result()?;
        if let Some((floor, level)) = floor
            && !resumed.as_ref().is_ok_and(|step| self.ledger.includes(*step, floor))
        {
            return Err(format!("step {floor} was at {level:?}, and a start gives {resumed:?}"));
        }
        self.check_nothing_is_destroyed()
    }

    /// Kills the trainers, and brings back everything that can come back.
    fn end_job_and_faults(&mut self) {
        self.job.kill();
        self.bucket.end_faults();
        for node in 0..self.cluster.size() {
            disk::set_health(node, disk::Health::Good);
        }
        self.thaw();
        for node in self.away.clone() {
            self.boot(node);
        }
        self.wait_for_gossip();
    }

    /// For a job that has just restarted after a violation. It stores what it still has in RAM, and then
    /// the bucket and the disks together must have all shards of these steps.
    fn check_steps_are_stored(&self, steps: &BTreeSet<u64>) -> Outcome<()> {
        self.job.close(SAVE_WITHIN).within(SAVE_WITHIN);
        let tiers = self.durable_tiers(self.up.iter().copied());
        let found = survey(&Vec::from_iter(tiers.iter().map(|tier| &**tier))).unwrap();
        for step in steps {
            let Some(listing) = found.iter().rfind(|it| it.key.step.0 == *step) else {
                return Err(format!("no tier has the kept step {step}"));
            };
            self.read_step(tiers.clone(), listing.key.clone(), self.nodes.len())
                .map_err(|e| format!("the kept step {step} cannot be read: {e}"))?;
        }
        Ok(())
    }

    /// Without disks, no node knows after a power cut where the last start ran. That looks the same as a
    /// restart of all agents, in which those with the last step in their RAM have yet to join. So a start may
    /// give them the short wait before it gives up the only step of the run.
    fn may_miss_nodes(&self, start: &Start) -> bool {
        let is_short = start.ranks.iter().all(|(_, took)| *took < ATTEMPT_WAIT / 4);
        let has_lost_all = start.ranks[0].0 == Ok(0) && self.ledger.head > 0;
        let setup = &self.setup;
        setup.agents == Agents::Installed && setup.disks == Disks::None && has_lost_all && is_short
    }

    /// The bucket, and the disks of these nodes.
    fn durable_tiers(&self, nodes: impl Iterator<Item = usize>) -> Vec<Arc<dyn Tier>> {
        let mut tiers: Vec<Arc<dyn Tier>> = vec![self.bucket.clone()];
        for node in nodes.filter(|_| self.setup.disks != Disks::None) {
            tiers.push(Arc::new(DiskTier::reader(&self.cluster.destination(node, RUN))));
        }
        tiers
    }

    /// Reads the shards of all ranks, and checks every bit.
    fn read_step(
        &self,
        tiers: Vec<Arc<dyn Tier>>,
        key: CheckpointKey,
        ranks: usize,
    ) -> Outcome<()> {
        let ranks = Vec::from_iter((0..ranks as u32).map(Rank));
        self.as_reader(move || {
            Reader::of(tiers).shards(&key, &ranks)?.iter().try_for_each(job::read)
        })
    }

    fn reach(&self, has_bucket: bool) -> Reach {
        let nodes = match self.setup.agents {
            Agents::Installed => self.up.clone(),
            _ => self.nodes.iter().copied().collect(),
        };
        Reach { job: self.nodes.clone(), nodes, has_bucket }
    }

    /// Starts the job, perhaps while the bucket is down. If it is rightly refused, everything that can come
    /// back does, and it starts again. False if the run is lost.
    fn restart(&mut self) -> Outcome<bool> {
        let mut health = Health::default();
        match self.dice.below(12) {
            0 if self.setup.has_bucket => {
                happens!("StartInLongOutage");
                health.down_until = NEVER;
            }
            1 if self.setup.has_bucket => {
                happens!("StartInShortOutage");
                health.down_until =
                    os::now() + bucket::RETRIED_FOR * (1 + self.dice.below(3) as u32);
            }
            2 => {
                happens!("StartKilled");
                let mut job = self.setup.job(self.cluster, self.nodes.len());
                (0..).zip(&self.nodes).for_each(|(rank, node)| _ = job.add(rank, *node));
                job.resume();
                self.pause(Duration::from_millis(400));
                job.kill();
            }
            _ => {}
        }
        let head = self.ledger.head;
        if !self.start(health)? {
            happens!("Refused");
        } else if !health.down_until.is_zero() && self.gives_way_to_bucket()? {
            happens!("GivesWayToBucket");
            self.ledger.resumed(head, &self.reach(true));
        } else {
            return Ok(true);
        }
        self.end_job_and_faults();
        self.start(Health::default())
    }

    /// For a job that has started during an outage: whether the bucket has a start that it has missed. The
    /// job then ends, at the latest with an error on all ranks at its first upload.
    fn gives_way_to_bucket(&mut self) -> Outcome<bool> {
        let own = self.attempt();
        self.in_outage.push(own);
        if !self.in_outage.iter().any(|attempt| self.bucket.has_rival_of(attempt)) {
            return Ok(false);
        }
        let has_rival = self.bucket.has_rival_of(&own);
        self.begin_save(if has_rival && os::below(2) == 0 { DISK_EVERY } else { 0 })
            .within(SAVE_WITHIN);
        if !self.ledger.head.is_multiple_of(OBJECT_EVERY) {
            self.pause(Duration::from_secs(1));
            return Ok(true);
        }
        let outcomes = self.job.wait(Level::Object, SAVE_WITHIN).within(SAVE_WITHIN);
        if outcomes.iter().all(|it| it.as_ref().is_err_and(|e| e != NO_ANSWER)) {
            return Ok(true);
        }
        if has_rival {
            Err(format!("rule 5, a job that has missed a start goes on: {outcomes:?}"))
        } else {
            self.wait(Level::Object, SAVE_WITHIN).map(|()| false)
        }
    }

    fn attempt(&self) -> AttemptRef {
        let attempt = self.job.ranks[0].call(|ckpt| Ok(ckpt.attempt().unwrap().attempt));
        attempt.until(NEVER).unwrap().unwrap()
    }

    /// Starts the job with default options, and checks the result. False if it is rightly refused.
    fn start(&mut self, health: Health) -> Outcome<bool> {
        self.starts += 1;
        self.bucket.set_health(health);
        self.job = self.setup.job(self.cluster, self.nodes.len());
        let mut reach = self.reach(health.down_until < NEVER);
        let is_down = health.down_until > os::now();
        let may_boot =
            self.setup.agents == Agents::Installed && self.up.len() < self.cluster.size();
        let late =
            (may_boot && !self.dice.once_in(4)).then(|| self.boot_late(&mut reach)).flatten();
        let reads = late.is_none()
            && !is_down
            && self.ledger.is_visible_from_one_node()
            && self.dice.once_in(2);
        let read = reads.then(|| self.read_newest());
        let start = launch(&mut self.job, &self.nodes);
        self.bucket.set_health(Health::default());
        late.into_iter().for_each(|booting| booting.join().unwrap());
        let result = start.result()?;
        match &result {
            Ok(step) => start.check_resume(*step, &self.setup, &self.ledger, &reach)?,
            Err(error) => policy::check_refusal(error, &self.setup, &self.ledger, &reach)?,
        }
        // A rank waits for a lease before it has events.
        if !(self.frozen.is_some() && self.setup.has_leases()) {
            start.check_wait(is_down || may_boot || self.may_miss_nodes(&start))?;
        }
        let step = result.clone().unwrap_or(0);
        if let Some(read) = read {
            self.check_reader(read, step)?;
        }
        self.has_open_save = false;
        if result.is_ok() {
            happens!("{}", if step < self.ledger.head { "FellBack" } else { "Resumed" });
            self.ledger.resumed(step, &reach);
        }
        Ok(result.is_ok())
    }

    /// A node boots during the start, if the others know that a newer step needs its disk.
    fn boot_late(&mut self, reach: &mut Reach) -> Option<JoinHandle<()>> {
        let node = *self.away.first()?;
        let known = self.ledger.known_from_a_disk(reach)?;
        let mut later = self.reach(reach.has_bucket);
        later.nodes.insert(node);
        let [now, then] = [&*reach, &later].map(|it| self.ledger.floor(it).map(|floor| floor.0));
        if then != Some(known) || now == then {
            return None;
        }
        happens!("NodeLate");
        *reach = later;
        self.away.remove(&node);
        self.up.insert(node);
        let cluster = self.cluster;
        let after = ATTEMPT_WAIT * self.dice.below(50) as u32 / 100;
        Some(std::thread::spawn(move || {
            os::sleep(after);
            cluster.start_agent(node);
        }))
    }

    /// Lets some time pass: short times are as likely as long ones.
    fn pause(&mut self, longest: Duration) {
        let longest = longest.as_micros() as usize >> self.dice.below(8);
        os::sleep(Duration::from_micros(self.dice.below(longest) as u64));
    }

    /// A reader just before a start must have chosen the `resumed` step, unless it was not yet complete.
    fn check_reader(&self, mut read: Outcome<u64>, resumed: u64) -> Outcome<()> {
        let is_one_behind = read.clone().unwrap_or(0) == self.ledger.before_head();
        if self.has_open_save && resumed == self.ledger.head && is_one_behind {
            read = self.read_newest();
        }
        if read.clone().unwrap_or(0) != resumed {
            return Err(format!("agreement, a reader and the resume differ: {read:?}, {resumed}"));
        }
        Ok(())
    }

    /// The step that `tierkeep.load` reads on rank 0's node.
    fn read_newest(&self) -> Outcome<u64> {
        let config = self.job.config_of(0, self.nodes[0]);
        self.as_reader(move || {
            let agent = config.agent.clone().map_or("off".into(), Into::into);
            let reader = Access::of(&config, Some(agent))
                .attach(Checkpointer::look(&config)?, &config.destination);
            let (reader, (key, ..)) =
                reader.choose_now(&ResumeRequest::default(), Purpose::Resume)?;
            job::read(&reader.shard(&key, Rank(0))?).map(|()| key.step.0)
        })
    }

    fn as_reader<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> tierkeep::Result<T> + Send + 'static,
    ) -> Outcome<T> {
        let process = Process::spawn(self.nodes[0], || ());
        let result =
            process.call(|()| read().map_err(|e| e.chain())).until(os::now() + START_WITHIN);
        os::process::kill(&[process.pid]);
        result.expect("a reader hangs")
    }

    /// The steps that starts have left behind must be readable from the bucket and all disks together.
    fn check_nothing_is_destroyed(&self) -> Outcome<()> {
        for step in self.ledger.left_behind() {
            happens!("StepLeftBehind");
            let tiers = self.durable_tiers(0..self.cluster.size());
            self.read_step(tiers, step.key.clone(), step.savers.len())
                .map_err(|e| format!("rule 2, a step left behind is destroyed: {e}"))?;
        }
        Ok(())
    }

    fn train(&mut self) -> Outcome<()> {
        // Each tier is often ahead of the next one.
        for digit in [0, DISK_EVERY, 1] {
            if self.dice.once_in(2) {
                self.save(digit)?;
            }
        }
        match self.dice.below(16) {
            0 | 1 if self.setup.has_bucket => self.train_with_bad_bucket(),
            // A start in an outage is not in the bucket before its first upload.
            2 if !self.in_outage.contains(&self.attempt()) => self.check_second_job_is_refused(),
            _ => Ok(()),
        }
    }

    /// Steps get to the other tiers meanwhile. The bucket recovers when the job has ended.
    fn train_with_bad_bucket(&mut self) -> Outcome<()> {
        let (name, health) = *self.dice.pick(&[
            ("BucketDown", Health { down_until: NEVER, refusals: 0 }),
            ("BucketRefuses", Health { down_until: Duration::ZERO, refusals: 10 }),
        ]);
        happens!("{name}");
        self.bucket.set_health(health);
        for _ in 0..2 {
            self.save_up_to(0, Level::Disk)?;
            let _ = self.wait(Level::Object, Duration::from_millis(500));
        }
        Ok(())
    }

    fn check_second_job_is_refused(&mut self) -> Outcome<()> {
        happens!("SamePath");
        let free =
            Vec::from_iter(self.up.iter().copied().filter(|it| !self.nodes.contains(it)).take(2));
        if free.is_empty() {
            return Ok(());
        }
        let mut second = self.setup.job(self.cluster, free.len());
        let result = launch(&mut second, &free).result()?;
        second.kill();
        match result {
            Ok(step) => Err(format!("rule 4, a second job starts beside a live one: step {step}")),
            Err(_) => self.save(1),
        }
    }

    /// The next step that ends in `digit`.
    fn next_key(&self, digit: u64) -> CheckpointKey {
        let step = (self.ledger.head / SAVE + 1) * SAVE + self.starts * OBJECT_EVERY + digit;
        CheckpointKey::new(Step(step), &self.attempt())
    }

    fn begin_save(&mut self, digit: u64) -> Calls<bool> {
        self.ledger.save_begins(self.next_key(digit), self.reach(true));
        let step = self.ledger.head;
        note!("step {step} begins");
        self.job.save(step, None, Level::Staged, SAVE_WITHIN)
    }

    fn save(&mut self, digit: u64) -> Outcome<()> {
        self.save_up_to(digit, Level::Object)
    }

    /// Saves a step, which must get to the tiers up to `last` that it is due for.
    fn save_up_to(&mut self, digit: u64, last: Level) -> Outcome<()> {
        let outcomes = self.begin_save(digit).within(SAVE_WITHIN);
        if outcomes.iter().any(|outcome| *outcome != Ok(true)) {
            return Err(format!("progress, a save fails: {outcomes:?}"));
        }
        let mut levels =
            self.setup.levels(digit).into_iter().filter(|level| *level as u8 <= last as u8);
        levels.try_for_each(|level| self.wait(level, SAVE_WITHIN))
    }

    /// Waits until the last step has reached `level`. One rank's acknowledgement is a promise.
    fn wait(&mut self, level: Level, time: Duration) -> Outcome<()> {
        let outcomes = self.job.wait(level, time).within(2 * time);
        note!("  to {level:?}: {outcomes:?}");
        if outcomes.contains(&Ok(true)) {
            self.ledger.acknowledged(level);
        }
        if outcomes.iter().all(|outcome| *outcome == Ok(true)) {
            Ok(())
        } else {
            Err(format!("progress, a step does not get to {level:?}: {outcomes:?}"))
        }
    }
}

/// Starts a rank on each node, and waits until all have restored or failed.
fn launch(job: &mut Job, nodes: &[usize]) -> Start {
    note!("a job starts on nodes {nodes:?}");
    let begun = os::now();
    let begin = |(rank, node): (u32, &usize)| job.add(rank, *node).begin(Target::Newest.strict());
    let calls = Vec::from_iter((0..).zip(nodes).map(begin));
    let results = calls.iter().map(|call| call.until(begun + START_WITHIN));
    let timed = |result: Option<_>| (result.unwrap_or(Err(NO_ANSWER.into())), os::now() - begun);
    let start = Start { ranks: results.map(timed).collect(), events: job.events().concat() };
    start.events.iter().for_each(|event| note!("  {}: {}", event.kind, event.text));
    note!("it resumes from {:?}", start.ranks);
    start
}
