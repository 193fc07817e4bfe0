//! One run, as its user sees it: jobs start, save and end, and the oracle judges each result.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use tierkeep::{
    Fallback, Named, Request, Target,
    persist::save::Level,
    util::events::{Event, Severity},
};

use crate::{
    cluster::{Cluster, GOSSIP, NEVER},
    common,
    job::{Calls, Job, NO_ANSWER, Outcome},
    oracle::{Nodes, Oracle, Permission},
    os::{
        self,
        disk::{self, Health},
    },
    setup::{ATTEMPT_WAIT, KEEP_EVERY, Keep, Setup},
};

/// Steps count in units of this, and the rest is the number of the start in the trial. So a step, and with
/// it the bytes of its shards, belongs to one start of one run.
const STARTS_MAX: u64 = 64;

/// How long a start, a save and a close may take without a fault, in simulated time like all times here.
const START_WITHIN: Duration = ATTEMPT_WAIT.saturating_add(Duration::from_secs(15));
pub const SAVE_WITHIN: Duration = Duration::from_secs(40);
const CLOSE_WITHIN: Duration = Duration::from_secs(40);

pub struct Run {
    cluster: &'static Cluster,
    setup: Setup,
    pub name: String,
    pub oracle: Oracle,
    /// The nodes of its next start.
    pub nodes: Vec<usize>,
    /// Its last start.
    pub job: Job,
    start: u64,
    /// The job has saved nothing since it resumed.
    pub has_only_resumed: bool,
    /// A save of the job has not returned.
    pub is_stuck: bool,
    /// Something has happened that the ranks may report.
    pub is_disturbed: bool,
    /// So many starts may fail because of a damaged shard.
    pub damaged: usize,
    /// The rank of each error about a disk that was logged.
    pub disk_errors: Vec<usize>,
    /// The job has warned of a step without a disk replica.
    lacks_disk_replica: bool,
    /// How many ranks have saved each step.
    worlds: BTreeMap<u64, u32>,
    has_best: bool,
}

/// A node that boots while a job starts.
#[derive(Clone, Copy)]
pub struct Late {
    pub node: usize,
    pub after: Duration,
}

impl Run {
    pub fn new(cluster: &'static Cluster, setup: Setup, name: &str, nodes: Vec<usize>) -> Self {
        Self {
            cluster,
            setup,
            name: name.into(),
            oracle: Oracle::new(setup.replicas, setup.disk_replicas(), setup.is_strict),
            job: setup.job(cluster, name, nodes.len()),
            nodes,
            start: 0,
            has_only_resumed: false,
            is_stuck: false,
            is_disturbed: false,
            damaged: 0,
            disk_errors: Vec::new(),
            lacks_disk_replica: false,
            worlds: BTreeMap::new(),
            has_best: false,
        }
    }

    pub fn can_train(&self) -> bool {
        self.job.is_alive() && !self.is_stuck
    }

    /// Starts the ranks in any order, and returns their calls of `restore`. Rank 0's is the first.
    pub fn launch(&mut self, options: &Request, late: Option<Late>) -> Calls<u64> {
        note!("{} starts on nodes {:?}", self.name, self.nodes);
        self.job = self.setup.job(self.cluster, &self.name, self.nodes.len());
        (self.lacks_disk_replica, self.oracle.has_warned) = (false, false);
        let node_of = |rank: u32| self.nodes[rank as usize / self.setup.ranks_a_node];
        let spread = 1 + 10_usize.pow(os::below(7) as u32);
        let time_of = |node| match late {
            Some(late) if late.node == node => late.after,
            _ => Duration::from_micros(os::below(spread) as u64),
        };
        let ranks = (0..self.job.config.world).map(|rank| (time_of(node_of(rank)), Some(rank)));
        // Its agent may start after its trainers.
        let boot = late.map(|late| (late.after + Duration::from_secs(os::below(2) as u64), None));
        let begun = os::now();
        let mut calls = Vec::new();
        for (time, rank) in BTreeSet::from_iter(ranks.chain(boot)) {
            os::sleep((begun + time).saturating_sub(os::now()));
            match rank {
                Some(rank) => calls.push((rank, self.job.add(rank, node_of(rank)).begin(*options))),
                None => {
                    note!("node {} boots", late.unwrap().node);
                    self.cluster.start_agent(late.unwrap().node);
                    os::sleep(Duration::from_millis(1));
                }
            }
        }
        calls.sort_by_key(|(rank, _)| *rank);
        self.job.ranks.sort_by_key(|rank| rank.number);
        Calls(calls.into_iter().map(|(_, call)| call).collect())
    }

    /// One start. As a launcher does, it kills all ranks if one fails. The inner error is that rank's.
    pub fn try_start(&mut self, options: &Request, late: Option<Late>) -> Outcome<Outcome<u64>> {
        let deadline = os::now() + START_WITHIN;
        let result =
            |call: &os::process::Pending<_>| call.until(deadline).unwrap_or(Err(NO_ANSWER.into()));
        let steps: Outcome<BTreeSet<u64>> =
            self.launch(options, late).0.iter().map(result).collect();
        self.note_events()?;
        note!("{} resumes from {steps:?}", self.name);
        match steps {
            Ok(steps) if steps.len() > 1 => Err(format!("the ranks resume from steps {steps:?}")),
            Ok(steps) => Ok(Ok(*steps.first().unwrap())),
            Err(e) if e == NO_ANSWER => Err("a start neither succeeds nor fails".into()),
            Err(e) if e.contains("memory budget") => Err(format!("a start does not fit: {e}")),
            Err(e) if e.contains("cannot record that") => {
                if !(options.target != Target::Newest || options.fallback == Fallback::AnyStep) {
                    return Err(format!("a broken disk stops an ordinary start: {e}"));
                }
                note!("the user repairs the disk");
                self.job.kill();
                disk::set_health(self.nodes[0], Health::Good);
                self.try_start(options, None)
            }
            Err(e) => {
                self.job.kill();
                Ok(Err(e))
            }
        }
    }

    /// Starts the job while some nodes are `away`. After an error it allows more, as the user would.
    /// If `user_waits`, it returns false instead.
    pub fn start(
        &mut self,
        number: u64,
        away: &Nodes,
        mut late: Option<Late>,
        user_waits: bool,
    ) -> Outcome<bool> {
        let mut permission = Permission::None;
        let mut away = away.clone();
        loop {
            let options = match permission {
                Permission::None => Target::Newest.strict(),
                Permission::AcceptOlder => Target::Newest.with(Fallback::AnyStep),
                Permission::Fresh => Target::Fresh.strict(),
            };
            let error = match self.try_start(&options, late)? {
                Ok(step) => {
                    self.has_started(number);
                    return self.oracle.resumes(step, permission, &away).map(|()| true);
                }
                Err(error) => error,
            };
            late.take().inspect(|late| _ = away.remove(&late.node));
            if self.damaged > 0 && error.contains("no tier has a good") {
                self.damaged -= 1;
                self.oracle.damage_was_reported();
                continue;
            }
            match self.oracle.choice_of_history(&away).filter(|_| error.contains("rollback=True")) {
                Some(0) if permission != Permission::Fresh => {
                    permission = Permission::Fresh;
                    continue;
                }
                Some(floor) if floor > 0 => {
                    // Retention may have deleted `floor` for the later step that the error names.
                    let mut later = self.oracle.later_than(floor).into_iter();
                    let named = later.find(|step| error.contains(&format!("with step {step} ")));
                    if named.is_none_or(|step| self.roll_back(number, step).is_err()) {
                        self.roll_back(number, floor)?;
                    }
                    return Ok(true);
                }
                _ => {}
            }
            if !self.oracle.may_refuse(permission, &away) {
                return Err(format!("the job does not start, with {permission:?}: {error}"));
            }
            if !error.contains("accept_older") && !error.contains("fresh") {
                return Err(format!("an error does not say how to continue: {error}"));
            }
            permission = match permission {
                _ if user_waits => return Ok(false),
                Permission::None => Permission::AcceptOlder,
                _ => Permission::Fresh,
            };
            note!("the user allows {permission:?}");
        }
    }

    /// Starts the job from a kept step.
    pub fn roll_back(&mut self, number: u64, step: u64) -> Outcome<()> {
        let options = Target::Rollback(Named::step(step)).strict();
        match self.try_start(&options, None)? {
            Ok(found) if found == step => self.oracle.rolls_back(step),
            other => return Err(format!("the kept step {step} is lost: {other:?}")),
        }
        self.has_started(number);
        Ok(())
    }

    fn has_started(&mut self, number: u64) {
        assert!(number < STARTS_MAX);
        (self.start, self.has_only_resumed, self.is_stuck) = (number, true, false);
    }

    pub fn next_step(&self) -> u64 {
        (self.oracle.head() / STARTS_MAX + 1) * STARTS_MAX + self.start
    }

    pub fn is_due_for_disk(&self, step: u64) -> bool {
        step.is_multiple_of(self.setup.disk_every)
    }

    pub fn begin_save(&mut self, level: Level, time: Duration) -> Calls<bool> {
        let step = self.next_step();
        self.oracle.save_begins(step);
        self.worlds.insert(step, self.job.config.world);
        self.has_only_resumed = false;
        let has_one = matches!(self.setup.keep, Keep::Best | Keep::Tagged);
        let is_best = has_one && !self.has_best && os::below(2) == 0;
        self.job.tag = (is_best && self.setup.keep == Keep::Tagged).then_some("best");
        self.has_best |= is_best;
        if is_best || (self.setup.keep == Keep::Multiples && step.is_multiple_of(KEEP_EVERY)) {
            self.oracle.keep();
        }
        let loss = (self.setup.keep == Keep::Best).then_some(if is_best { 0.0 } else { 1.0 });
        self.job.save(step, loss, level, time)
    }

    /// Tells the oracle what was acknowledged: one rank is enough for a promise. True if all ranks were told.
    pub fn end_save(&mut self, level: Level, outcomes: &[Outcome<bool>]) -> Outcome<bool> {
        let step = self.oracle.head();
        note!("{}: step {step} to {level:?}: {:?}", self.name, BTreeSet::from_iter(outcomes));
        self.note_events()?;
        self.is_stuck |= outcomes.contains(&Err(NO_ANSWER.into()));
        let acknowledged =
            self.job.ranks.iter().zip(outcomes).filter(|(_, outcome)| **outcome == Ok(true));
        let nodes: Nodes = acknowledged.map(|(rank, _)| rank.node).collect();
        if !nodes.is_empty() {
            self.oracle.acknowledged(level, nodes);
            if level == Level::Disk && !self.is_disturbed {
                let others = self.cluster.running().into_iter();
                self.oracle.is_known_to(others.filter(|node| !self.nodes.contains(node)).collect());
            }
            // Once a trainer is gone, idle holders may free its replicas of a step that is on disk.
            if level == Level::Peer && (self.job.is_alive() || self.setup.idle == NEVER) {
                let wanted = (1 + self.setup.replicas).saturating_sub(self.oracle.losses());
                self.check_copies(wanted)?;
            }
        }
        let is_reached = outcomes.iter().all(|outcome| *outcome == Ok(true));
        if is_reached && level == Level::Disk && self.job.is_alive() && !self.lacks_disk_replica {
            self.oracle.has_disk_replicas();
            self.check_disk_replicas()?;
        }
        Ok(is_reached)
    }

    /// The level that does not depend on a disk.
    pub fn level_in_ram(&self) -> Level {
        if self.setup.replicas == 0 { Level::Ram } else { Level::Peer }
    }

    /// Saves a step and waits for it. True if it has reached `level`.
    pub fn save(&mut self, level: Level) -> Outcome<bool> {
        let outcomes = self.begin_save(level, SAVE_WITHIN).within(SAVE_WITHIN);
        let is_reached = self.end_save(level, &outcomes)?;
        if self.is_stuck { Err("a save hangs without a fault".into()) } else { Ok(is_reached) }
    }

    /// A step must get to other nodes, if not the next one then soon.
    pub fn save_to_peers(&mut self) -> Outcome<()> {
        for _ in 0..3 {
            if self.save(self.level_in_ram())? {
                return Ok(());
            }
            os::sleep(GOSSIP);
        }
        Err("no step gets to other nodes".into())
    }

    /// Saves a step to all tiers that it is due for, and perhaps pins it.
    pub fn save_to_all_tiers(&mut self) -> Outcome<()> {
        self.save_to_peers()?;
        let step = self.oracle.head();
        if !self.is_due_for_disk(step) {
            return Ok(());
        }
        let outcomes = self.job.wait(Level::Disk, SAVE_WITHIN).within(SAVE_WITHIN);
        if !self.end_save(Level::Disk, &outcomes)? {
            return Err(format!("step {step} does not get to disk: {outcomes:?}"));
        }
        if self.setup.keep == Keep::Pinned && os::below(2) == 0 {
            self.pin()?;
        }
        Ok(())
    }

    /// Pins the last step.
    pub fn pin(&mut self) -> Outcome<()> {
        let step = self.oracle.head();
        let is_one = os::below(2) == 0;
        let only = is_one.then(|| os::below(self.job.ranks.len()) as u32);
        let pinned: Outcome<()> =
            self.job.pin(step, only).within(SAVE_WITHIN).into_iter().collect();
        note!("{}: step {step} is pinned: {pinned:?}", self.name);
        pinned.map_err(|e| format!("step {step} cannot be pinned: {e}"))?;
        self.oracle.keep();
        Ok(())
    }

    /// Ends the job cleanly.
    pub fn close(&mut self) -> Outcome<()> {
        let outcomes = BTreeSet::from_iter(self.job.close(CLOSE_WITHIN).within(CLOSE_WITHIN));
        note!("{} closes: {outcomes:?}", self.name);
        self.job.kill();
        if outcomes == [Ok(true)].into() {
            Ok(())
        } else {
            Err(format!("the job does not close: {outcomes:?}"))
        }
    }

    fn note_events(&mut self) -> Outcome<()> {
        let mut all = BTreeSet::new();
        for (rank, events) in self.job.events().into_iter().enumerate() {
            // That is so by the settings.
            let is_due = |event: &Event| match &*event.kind {
                "no_disk_replicas" => self.setup.replicas == 0,
                // An agent that has just started takes a moment to find the others.
                "waiting" => {
                    event.severity == Severity::Info && event.text.ends_with("discovered yet")
                }
                kind => kind == "replicas_in_same_domain" && self.setup.is_ram_tight,
            };
            for event in events.into_iter().filter(|event| !is_due(event)) {
                if event.kind == "disk_failed" && event.severity == Severity::Error {
                    self.disk_errors.push(rank);
                }
                self.lacks_disk_replica |= event.text.contains("no disk replica");
                self.oracle.has_warned |=
                    matches!(&*event.kind, "passed_over" | "other_history" | "no_checkpoint_left");
                all.insert(format!("{}: {}", event.kind, event.text));
            }
        }
        for event in all {
            note!("  {event}");
            if !self.is_disturbed {
                return Err(format!("a false alarm: {event}"));
            }
        }
        Ok(())
    }

    /// Each shard of the last step must be in the RAM of `wanted` nodes.
    pub fn check_copies(&self, wanted: usize) -> Outcome<()> {
        if self.setup.has_parity() {
            return Ok(()); // Only a resume shows what parity is worth.
        }
        self.count_copies(self.oracle.head(), wanted, "in RAM", |node| {
            let destination = self.cluster.destination(node, &self.name);
            tierkeep::config::ram_dir(&self.cluster.ram(node), &destination)
        })
    }

    /// The steps that survive the loss of a disk by now must be on two.
    pub fn check_disk_replicas(&self) -> Outcome<()> {
        let run_on = |node| self.cluster.destination(node, &self.name);
        let mut steps = self.oracle.on_two_disks().into_iter();
        steps.try_for_each(|step| self.count_copies(step, 2, "on disk", run_on))
    }

    fn count_copies(
        &self,
        step: u64,
        wanted: usize,
        tier: &str,
        run_on: impl Fn(usize) -> PathBuf,
    ) -> Outcome<()> {
        let is_on = |node: &usize| !self.cluster.state().machines[*node].is_off;
        let of_node = |node| common::files(&run_on(node).join(format!("{step:020}")));
        let files: Vec<_> = (0..self.cluster.size()).filter(is_on).flat_map(of_node).collect();
        for rank in (0..self.worlds[&step]).map(tierkeep::ids::Rank) {
            let manifest = tierkeep::format::paths::manifest_name(rank);
            let copies = files.iter().filter(|file| file.ends_with(&manifest)).count();
            if copies < wanted {
                return Err(format!(
                    "step {step} of {rank} has {copies} of {wanted} copies {tier}"
                ));
            }
        }
        Ok(())
    }
}
