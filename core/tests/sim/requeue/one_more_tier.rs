//! Two jobs with default settings and enough memory meet the same events: slow tiers, a disk that is full for
//! a while, and in the end a loss. One job has a disk, a bucket or replicas that the other lacks.
//!
//! 1. The job with the further tier resumes from no older step, and loses no further kept step. It gets one
//!    save interval for timing, except after a stop.
//! 2. A kept step survives the loss of a node unless `status` has named it.
//! 3. A warning that a kept step is lost means that it is.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use tierkeep::{agent::server::health::Scope, persist::save::Level};

use super::{
    Trial, launch,
    retention::all,
    setup::{Disks, RUN, Setup},
    speeds::{INTERVAL, Speeds},
};
use crate::{
    cluster::{Agents, Cluster, NEVER},
    dice::Dice,
    job::Outcome,
    os::{self, disk},
    run::SAVE_WITHIN,
};

const GRACE: Duration = Duration::from_secs(10);

/// Begins the line of a story that [`judge`] reads.
const RESULT: &str = "result: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    NodeLost,
    PowerCut,
    ClusterLost,
    /// The cluster is lost a grace period after the last save.
    Stop,
}

/// What both jobs meet.
#[derive(Debug)]
struct Events {
    further_tier: Level,
    speeds: Speeds,
    only_slow_node: Option<usize>,
    keep_every: u64,
    /// The disk of `victim` is full during these steps.
    full: Range<u64>,
    last: u64,
    end: End,
    victim: usize,
}

impl Events {
    fn choose(dice: &mut Dice, setup: &Setup) -> Self {
        let further_tier = *dice.pick(&[Level::Disk, Level::Disk, Level::Disk, Level::Object]);
        let speeds = Speeds {
            network: *dice.pick(&[0, 0, 1, 3, 10]),
            disk: *dice.pick(&[0, 3, 10, 30, 100]),
            bucket: *dice.pick(&[0, 0, 1, 3, 10]),
        };
        // Kept steps come no faster than the job without the further tier can store them.
        let round =
            if further_tier == Level::Disk { speeds.bucket } else { speeds.disk_round(setup) };
        let last = 8 + dice.below(40) as u64;
        let full_from = 2 + dice.below(last as usize) as u64;
        let full_for = *dice.pick(&[0, 0, 4, 24]);
        Self {
            further_tier,
            speeds,
            only_slow_node: dice.once_in(3).then(|| dice.below(setup.job_size)),
            keep_every: 5 + 3 * round,
            full: full_from..full_from + full_for,
            last,
            end: *dice.pick(&[End::NodeLost, End::PowerCut, End::ClusterLost, End::Stop]),
            victim: dice.below(setup.job_size),
        }
    }

    /// Replicas come with disk replicas, so slow or full disks would have twice as much to write. What is
    /// left to compare is a slow network, and a power cut.
    fn for_replicas(dice: &mut Dice, setup: &Setup) -> Self {
        let network = *dice.pick(&[1, 3, 10, 30]);
        Self {
            further_tier: Level::Peer,
            speeds: Speeds { network, ..Speeds::default() },
            keep_every: *dice.pick(&[5, 7, 11]),
            full: 0..0,
            end: End::PowerCut,
            ..Self::choose(dice, setup)
        }
    }
}

struct Run {
    trial: Trial,
    events: Events,
    has_further_tier: bool,
    /// The steps of the warnings about kept steps.
    warned: BTreeSet<u64>,
}

/// An odd seed has the further tier, and the even one before it has not.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    run_with(cluster, seed, Events::choose)
}

/// The same, and the further tier is the replicas.
pub fn run_replicas(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    run_with(cluster, seed, Events::for_replicas)
}

/// A script: the cluster is lost just when the upload of a kept step ends.
pub fn lose_the_cluster_as_an_upload_ends(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    run_with(cluster, seed, |_, _| Events {
        further_tier: Level::Disk,
        speeds: Speeds { network: 10, disk: 30, bucket: 3 },
        only_slow_node: None,
        keep_every: 14,
        full: 0..0,
        last: 32,
        end: End::ClusterLost,
        victim: 0,
    })
}

fn run_with(
    cluster: &'static Cluster,
    seed: u64,
    choose: fn(&mut Dice, &Setup) -> Events,
) -> Outcome<()> {
    let mut dice = Dice::new(seed / 2);
    let mut setup = Setup {
        agents: *dice.pick(&[Agents::Installed, Agents::OfJob(RUN)]),
        ..Setup::on_local_disks(2 + dice.below(2))
    };
    let events = choose(&mut dice, &setup);
    note!("{events:?}");
    let has_further_tier = seed % 2 == 1;
    setup.has_bucket = events.further_tier != Level::Peer;
    match events.further_tier {
        _ if has_further_tier => happens!("{:?}", events.end),
        Level::Disk => setup.disks = Disks::None,
        _ => setup.has_bucket = false,
    }
    let trial = Trial::new(cluster, dice, setup);
    Run { trial, events, has_further_tier, warned: BTreeSet::new() }.live()
}

/// Property 1.
pub fn judge(without: &str, with: &str) -> Outcome<()> {
    let result = |story: &str| -> (u64, u64, BTreeSet<u64>) {
        let line = story.lines().find_map(|line| line.strip_prefix(RESULT)).unwrap();
        serde_json::from_str(line).unwrap()
    };
    let (resumed_without, _, kept_without) = result(without);
    let (resumed, allowance, kept) = result(with);
    if resumed + allowance < resumed_without {
        return Err(format!("property 1, it resumes from {resumed}, not from {resumed_without}"));
    }
    if !kept.is_superset(&kept_without) {
        return Err(format!("property 1, it keeps {kept:?}, not {kept_without:?}"));
    }
    Ok(())
}

impl Run {
    fn live(mut self) -> Outcome<()> {
        (0..self.trial.setup.job_size).for_each(|_| self.trial.add_node());
        self.trial.wait_for_gossip();
        self.trial.start_own_agents();
        self.start()?;
        self.train()?;
        let allowance = u64::from(self.has_further_tier && self.events.end != End::Stop);
        os::sleep(if self.events.end == End::Stop { GRACE } else { INTERVAL * allowance as u32 });
        self.note_warnings();
        let safe_up_to = self.suffer_loss();
        // A job that has nothing left may be refused.
        let resumed = self.start().unwrap_or(0);
        self.note_warnings();
        let kept = self.stored_kept_steps();
        let is_lost = |step: &u64| *step <= safe_up_to && !kept.contains(step);
        if let Some(step) = self.kept_steps().filter(|it| !self.warned.contains(it)).find(is_lost) {
            return Err(format!("property 2, step {step} is lost"));
        }
        if let Some(step) = self.warned.intersection(&kept).next() {
            return Err(format!("property 3, step {step} is not lost"));
        }
        println!("{RESULT}{}", serde_json::json!([resumed, allowance, kept]));
        Ok(())
    }

    fn start(&mut self) -> Outcome<u64> {
        let trial = &mut self.trial;
        trial.job = trial.setup.job(trial.cluster, trial.nodes.len());
        let config = &mut trial.job.config;
        config.disk_every = 1;
        config.peer_wait = Duration::from_secs(120);
        if self.events.further_tier == Level::Peer && !self.has_further_tier {
            config.replicas = Some(0);
        }
        if let Some(bucket) = &mut config.bucket {
            bucket.every = 1;
        }
        // The tier that both jobs have keeps the steps.
        match (self.events.further_tier, &mut config.bucket) {
            (Level::Disk, Some(bucket)) => bucket.keep_every = Some(self.events.keep_every),
            _ => config.keep_every = Some(self.events.keep_every),
        }
        launch(&mut trial.job, &trial.nodes).result()?
    }

    /// Saves at fixed times, so that a job whose saves wait gets less far.
    fn train(&mut self) -> Outcome<()> {
        let Self { trial, events, .. } = self;
        trial.job.save(1, None, Level::Ram, SAVE_WITHIN).within(SAVE_WITHIN);
        let mut levels = trial.setup.levels(0);
        levels.retain(|level| *level != Level::Peer || trial.job.config.replicas != Some(0));
        for level in levels {
            all(trial.job.wait(level, SAVE_WITHIN))?;
        }
        events.speeds.set(trial, events.only_slow_node);
        let begun = os::now();
        let time_of = |step: u64| begun + INTERVAL * step as u32;
        let end = time_of(events.last) + INTERVAL / 2;
        for step in 2..=events.last {
            os::sleep(time_of(step).saturating_sub(os::now()));
            let is_full = events.full.contains(&step);
            let health = if is_full { disk::Health::Full } else { disk::Health::Good };
            disk::set_health(events.victim, health);
            let is_stop = events.end == End::Stop && (step == events.last || os::now() > end);
            if is_stop {
                all(trial.job.each(move |ckpt| {
                    ckpt.end_with(step);
                    Ok(true)
                }))?;
            }
            note!("step {step}");
            let saving = trial.job.save(step, None, Level::Ram, SAVE_WITHIN);
            let outcomes = saving.within(end.saturating_sub(os::now()));
            if is_stop || outcomes.iter().any(|it| *it != Ok(true)) {
                note!("  {outcomes:?}");
                break;
            }
        }
        os::sleep(end.saturating_sub(os::now()));
        Ok(())
    }

    /// Returns the step up to which `status` has promised all kept steps.
    fn suffer_loss(&mut self) -> u64 {
        let mut safe_up_to = 0;
        match self.events.end {
            End::NodeLost => {
                safe_up_to = self.promise_of_status();
                self.trial.replace_nodes(&[self.events.victim]);
            }
            End::PowerCut => {
                self.trial.cut_power();
                self.trial.wait_for_gossip();
                self.trial.start_own_agents();
            }
            End::ClusterLost | End::Stop => {
                self.trial.replace_nodes(&Vec::from_iter(0..self.trial.nodes.len()));
            }
        }
        Speeds::default().set(&self.trial, None);
        disk::set_health(self.events.victim, disk::Health::Good);
        safe_up_to
    }

    fn promise_of_status(&self) -> u64 {
        let agent = self.trial.cluster.agent(self.trial.nodes[0]);
        let health = agent.call(|agent| agent.health(Scope::Node, false)).until(NEVER).unwrap();
        let status = &health.runs[0];
        note!("{:?} {:?}", status.survives, status.findings);
        if status.findings.iter().any(|finding| finding.kind == "kept_step") {
            happens!("KeptStepAtRisk");
            return 0;
        }
        status.survives.node.map_or(0, |left| left.step)
    }

    fn note_warnings(&mut self) {
        for event in self.trial.job.events().concat() {
            note!("  {}: {}", event.kind, event.text);
            self.warned.extend(event.step.filter(|_| event.kind == "not_kept"));
        }
    }

    fn kept_steps(&self) -> impl Iterator<Item = u64> {
        (1..=self.events.last).filter(|step| step % self.events.keep_every == 0)
    }

    fn stored_kept_steps(&self) -> BTreeSet<u64> {
        let is_stored = |step: &u64| self.trial.check_steps_are_stored(&[*step].into()).is_ok();
        self.kept_steps().filter(is_stored).collect()
    }
}
