//! One trial: the life of a small cluster. A job trains, is interrupted and starts again, several times.
//! Then it ends, other jobs follow, and the memory must come back.

use std::{collections::BTreeSet, mem, time::Duration};

use tierkeep::{Target, persist::save::Level};

use crate::{
    cluster::{self, Cluster, GOSSIP, NEVER},
    common,
    dice::Dice,
    faults::{FAULTS, Fault},
    job::{Job, Outcome},
    loss,
    oracle::Nodes,
    os::{self, disk},
    run::{Late, Run},
    setup::{Keep, PEER_WAIT, SMALL_SHARD, Setup},
};

/// How long the job waits for a save during a fault.
const SAVE_WAIT: Duration = Duration::from_secs(1);

/// Longer than a request may take, and than a rank keeps a slot for nodes that do not answer.
const LONG_FAULT: Duration = Duration::from_secs(12);

/// How long a live job may take to protect the step that it resumed from, and to replicate its disk steps.
pub const PROTECT_WITHIN: Duration = Duration::from_secs(3);

/// How long the agents may take to replace the copies of a lost node.
pub const REPAIR_WITHIN: Duration = Duration::from_secs(30);

/// How long they may take to free the memory of jobs that have ended, if `idle` is short.
const FREE_WITHIN: Duration = Duration::from_secs(60);

pub struct Trial {
    pub dice: Dice,
    pub cluster: &'static Cluster,
    pub setup: Setup,
    /// The run that the story is about now, and the others that exist.
    pub run: Run,
    pub others: Vec<Run>,
    /// The nodes that are frozen or off, and will be back.
    pub away: Nodes,
    /// One of them boots during the next start.
    pub late: Option<Late>,
    /// Ranks of an older start that are still alive, and the step that they save next.
    zombies: Option<(Job, u64)>,
    starts: u64,
}

/// Runs the trial of a seed. The error is the guarantee that did not hold.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut trial = prepare(cluster, seed);
    trial.live().map_err(|violation| loss::report(violation, || trial.check_no_data_is_lost()))
}

/// Starts the cluster of a seed.
pub fn prepare(cluster: &'static Cluster, seed: u64) -> Trial {
    let mut dice = Dice::new(seed);
    let setup = Setup::choose(&mut dice, seed.is_multiple_of(3));
    // Not by the dice, so that the other seeds keep their stories.
    let has_one_slot =
        crate::seeds::number("TIERKEEP_SIM_SLOTS").map_or(seed % 8 == 1, |slots| slots == 1);
    let setup = if has_one_slot { setup.with_one_slot() } else { setup };
    prepare_with(cluster, dice, setup)
}

/// Starts a cluster with these settings.
pub fn prepare_with(cluster: &'static Cluster, dice: Dice, setup: Setup) -> Trial {
    note!("{setup:?}");
    let mut state = cluster.state();
    (state.fan_out, state.idle) = (setup.fan_out, setup.idle);
    state.ram_bytes_max = setup.ram_bytes_max();
    drop(state);
    let run = Run::new(cluster, setup, "first", (0..setup.nodes).collect());
    let others = Vec::new();
    let away = Nodes::new();
    let mut trial =
        Trial { dice, cluster, setup, run, others, away, late: None, zombies: None, starts: 0 };
    (0..setup.nodes + setup.spares).for_each(|_| _ = trial.add_node());
    if setup.has_stale_node {
        happens!("StaleCertificate");
        let node = trial.add_node();
        cluster.state().machines[node].has_stale_certificate = true;
        trial.run.is_disturbed = true;
    }
    os::sleep(GOSSIP);
    trial
}

impl Trial {
    pub fn add_node(&mut self) -> usize {
        let node = self.cluster.add(self.dice.below(self.setup.racks));
        self.cluster.start_agent(node);
        node
    }

    pub fn runs(&mut self) -> impl Iterator<Item = &mut Run> {
        self.others.iter_mut().chain([&mut self.run])
    }

    /// Lets some time pass: short times are as likely as long ones.
    pub fn pause(&mut self, longest: Duration) {
        let longest = longest.as_micros() as usize >> self.dice.below(8);
        os::sleep(Duration::from_micros(self.dice.below(longest) as u64));
    }

    fn live(&mut self) -> Outcome<()> {
        self.restart()?;
        if self.setup.has_neighbor {
            happens!("Neighbor");
            self.begin_run("neighbor")?;
            self.switch_to(0);
        }
        for _ in 0..2 {
            self.train()?;
            self.interrupt()?;
            // Without replicas, a job has no tier that could take the place of the disk.
            // And a choice between two histories has to be written to all disks.
            let breaks = self.away.is_empty() && self.setup.replicas > 0 && self.dice.once_in(12);
            if breaks && self.run.oracle.choice_of_history(&self.away).is_none() {
                self.restart_without_disk()?
            } else {
                self.restart()?
            }
            if self.setup.has_neighbor {
                self.switch_to(0);
                self.run.job.kill();
                self.restart()?;
                self.run.save_to_peers()?;
                self.switch_to(0);
            }
        }
        if self.is_healthy() {
            self.rest(PROTECT_WITHIN)?;
        }
        if let Some(step) = self.run.oracle.kept().pop() {
            happens!("Rollback");
            self.run.job.kill();
            self.starts += 1;
            self.run.roll_back(self.starts, step)?;
        }
        self.run.save_to_peers()?;
        self.end_jobs()
    }

    /// After a violation: ends all faults and jobs, and checks that the run still has the steps that it must.
    pub fn check_no_data_is_lost(&mut self) -> Outcome<()> {
        self.clear_faults();
        self.late = None;
        self.bring_back();
        if let Some((job, _)) = self.zombies.take() {
            job.kill();
        }
        self.kill_jobs();
        self.run.is_disturbed = true;
        os::sleep(GOSSIP);
        self.starts += 1;
        self.run.start(self.starts, &self.away, None, false)?;
        for step in self.run.oracle.kept() {
            self.run.job.kill();
            self.run.roll_back(self.starts, step)?;
        }
        Ok(())
    }

    pub fn switch_to(&mut self, other: usize) {
        mem::swap(&mut self.run, &mut self.others[other]);
    }

    /// Starts a new run on any nodes, and fills its slots. The story is about that run from now on.
    pub fn begin_run(&mut self, name: &str) -> Outcome<()> {
        let count = self.any_size();
        let mut run = Run::new(self.cluster, self.setup, name, self.any_nodes(count));
        run.is_disturbed = true;
        let before = mem::replace(&mut self.run, run);
        self.others.extend(Some(before).filter(|before| before.name != name));
        self.restart()?;
        (0..2).try_for_each(|_| self.run.save_to_peers())
    }

    /// What the job does between a start and its end.
    pub fn train(&mut self) -> Outcome<()> {
        let is_on_disks = self.run.oracle.on_two_disks().contains(&self.run.oracle.head());
        if self.setup.keep == Keep::Pinned && is_on_disks && self.is_healthy() {
            self.run.pin()?; // Other nodes may have saved it.
        }
        match self.dice.below(6) {
            0 | 1 if self.run.oracle.head() > 0 => happens!("NoSave"),
            0..=2 => (0..=self.dice.below(4)).try_for_each(|_| self.run.save_to_all_tiers())?,
            _ => {
                let fault = *self.dice.pick(FAULTS);
                self.train_through(fault)?;
            }
        }
        if self.is_healthy() && self.dice.once_in(12) {
            self.check_second_job_is_refused()?;
        }
        if self.is_healthy() && !self.dice.once_in(3) {
            let is_long = self.dice.once_in(8);
            self.rest(if is_long { REPAIR_WITHIN } else { PROTECT_WITHIN })?;
        }
        Ok(())
    }

    fn is_healthy(&self) -> bool {
        self.run.can_train() && self.away.is_empty()
    }

    fn any_level(&mut self) -> Level {
        let in_ram = self.run.level_in_ram();
        let on_disk =
            if self.run.is_due_for_disk(self.run.next_step()) { Level::Disk } else { in_ram };
        *self.dice.pick(&[Level::Staged, Level::Ram, on_disk, in_ram, in_ram])
    }

    /// Saves some steps. The fault strikes in the middle of one.
    fn train_through(&mut self, fault: Fault) -> Outcome<()> {
        if fault == Fault::HoldersFull {
            return self.train_without_room();
        }
        for _ in 0..self.dice.below(3) {
            let level = self.any_level();
            self.run.save(level)?;
        }
        for save in 0..=self.dice.below(3) {
            let level = self.any_level();
            let saving = self.run.begin_save(level, SAVE_WAIT);
            if save == 0 {
                self.pause(Duration::from_millis(40));
                self.strike(fault);
                if self.dice.once_in(12) {
                    os::sleep(LONG_FAULT);
                }
            }
            if fault.breaks_a_disk() {
                self.runs().for_each(|run| run.oracle.disk_fails());
            }
            self.run.end_save(level, &saving.within(2 * SAVE_WAIT))?;
            // A job continues only if all its ranks do.
            if self.run.is_stuck {
                break;
            }
        }
        if fault.breaks_a_disk() {
            if self.run.is_stuck && self.setup.slots > 1 {
                return Err("a save hangs because of one disk".into());
            }
            self.train_without_disk()?;
        }
        if fault == Fault::DiskHangs && self.dice.once_in(2) {
            // Kept steps are still on their way.
            let restart = *self.dice.pick(&[Fault::TrainerKilled, Fault::AgentKilled]);
            self.strike(restart);
        }
        self.clear_faults();
        if self.is_healthy() && self.dice.once_in(2) {
            self.run.save_to_peers()?;
        }
        Ok(())
    }

    /// A disk is broken. Steps still get to other nodes, and if they do, no rank logs the error twice.
    fn train_without_disk(&mut self) -> Outcome<()> {
        self.run.disk_errors.clear();
        // With one slot, saves fail until the disk is repaired.
        if self.setup.slots > 1 {
            (0..2).try_for_each(|_| self.run.save_to_peers())?;
        }
        self.runs().for_each(|run| run.oracle.disk_fails());
        let ranks = &self.run.disk_errors;
        if self.setup.replicas == 0 || BTreeSet::from_iter(ranks).len() == ranks.len() {
            Ok(())
        } else {
            Err(format!("a broken disk is logged more than once, by ranks {ranks:?}"))
        }
    }

    /// The job starts while the disk of one of its nodes is broken.
    fn restart_without_disk(&mut self) -> Outcome<()> {
        happens!("StartWithBrokenDisk");
        let fault = *self.dice.pick(&[Fault::DiskFull, Fault::DiskReadOnly]);
        self.strike(fault);
        self.restart()?;
        self.train_without_disk()?;
        self.clear_faults();
        Ok(())
    }

    /// A node fetches the shard of a rank before the start. The rank may get another node after all.
    fn prefetch(&mut self) {
        happens!("Prefetch");
        let node = *self.dice.pick(&self.cluster.running());
        let rank = self.dice.below(self.run.nodes.len() * self.setup.ranks_a_node) as u32;
        let run = self.cluster.destination(node, &self.run.name);
        let fetch = self.cluster.agent(node).call(move |agent| {
            agent.prefetch(&run, None, &[rank], PEER_WAIT).map(drop).map_err(|e| e.chain())
        });
        note!("  rank {rank} to node {node}: {:?}", fetch.until(os::now() + PEER_WAIT));
    }

    /// The state of one node grows, and no other node has room for its replicas. The job continues.
    fn train_without_room(&mut self) -> Outcome<()> {
        (0..2).try_for_each(|_| self.run.save_to_all_tiers())?;
        if self.setup.is_ram_tight {
            return Ok(()); // The node has no room for a larger state either.
        }
        self.strike(Fault::HoldersFull);
        for _ in 0..3 {
            let level = self.run.level_in_ram();
            let outcomes = self.run.begin_save(level, PEER_WAIT + SAVE_WAIT).within(2 * PEER_WAIT);
            self.run.end_save(level, &outcomes)?;
            if self.run.is_stuck {
                break;
            }
        }
        self.run.is_stuck = true; // Nothing is promised about its next steps.
        // The newer steps lack only the replicas of the node that has grown.
        let grown = self.run.job.ranks.iter().max_by_key(|rank| rank.bytes).unwrap().node;
        if self.dice.once_in(3) {
            self.strike(Fault::NodesLost)
        } else {
            self.lose(grown)
        }
        self.clear_faults();
        Ok(())
    }

    /// Nothing goes wrong for some time, so the copies that are missing must be made.
    pub fn rest(&mut self, time: Duration) -> Outcome<()> {
        note!("nothing happens for {time:?}");
        os::sleep(time);
        let setup = self.setup;
        let is_long = time >= REPAIR_WITHIN;
        for run in self.runs() {
            if run.can_train() && run.has_only_resumed && run.oracle.head() > 0 {
                run.oracle.resumed_step_is_protected();
                run.check_copies(setup.replicas)?;
            }
            if is_long || run.can_train() {
                run.oracle.disks_have_caught_up(!is_long);
                run.check_disk_replicas()?;
            }
            if is_long && !setup.has_parity() {
                run.oracle.replicas_are_repaired();
            }
        }
        Ok(())
    }

    /// The job ends, things happen to the cluster while it is down, and the scheduler places it again.
    pub fn interrupt(&mut self) -> Outcome<()> {
        self.runs().for_each(|run| run.is_disturbed = true);
        if self.is_healthy() && self.dice.once_in(3) {
            happens!("CleanEnd");
            self.run.close()?;
        }
        // Ranks that live on keep their slots, and tight RAM is sized for one job.
        let has_zombies =
            self.run.job.is_alive() && !self.setup.is_ram_tight && self.dice.once_in(12);
        if has_zombies {
            happens!("Zombies");
            self.run.job.kill_if(|rank| self.run.job.ranks[0].node == rank.node);
            self.run.nodes.rotate_left(1);
        } else if self.away.is_empty() {
            self.outage()?;
        }
        if !has_zombies {
            self.kill_jobs();
            self.pause(Duration::from_secs(3));
            self.place();
            if self.dice.once_in(8) {
                self.prefetch();
            }
        }
        let step = self.run.next_step();
        let idle = self.setup.job(self.cluster, "none", 1);
        self.zombies = Some((mem::replace(&mut self.run.job, idle), step));
        if self.late.is_none() && self.dice.once_in(8) {
            happens!("StartKilled");
            self.run.launch(&Target::Newest.strict(), None);
            self.pause(Duration::from_millis(60));
            self.run.job.kill();
        }
        Ok(())
    }

    /// Kills the ranks of all jobs, except on nodes that stand still.
    fn kill_jobs(&mut self) {
        let away = self.away.clone();
        let may_free = self.setup.idle < NEVER || self.setup.is_ram_tight;
        for run in self.runs() {
            run.job.kill_if(|rank| !away.contains(&rank.node));
            if may_free {
                run.oracle.ram_may_be_freed();
            }
        }
    }

    /// Perhaps nodes are lost, or the power fails. Sometimes more is lost after the agents have repaired.
    fn outage(&mut self) -> Outcome<()> {
        if self.dice.once_in(10) {
            happens!("Repair");
            self.strike(Fault::NodesLost);
            self.kill_jobs();
            self.run.oracle.newest_step_is_rescued();
            self.rest(REPAIR_WITHIN)?;
        } else if !self.run.job.is_alive() && self.setup.idle < NEVER && self.dice.once_in(4) {
            happens!("Idle");
            self.kill_jobs();
            os::sleep(3 * self.setup.idle);
        }
        match self.dice.below(3) {
            0 => self.strike(Fault::NodesLost),
            1 => self.cut_power(),
            _ => {}
        }
        Ok(())
    }

    fn any_size(&mut self) -> usize {
        self.setup.nodes_min + self.dice.below(self.setup.nodes - self.setup.nodes_min + 1)
    }

    /// So many of the nodes that work, in any order.
    pub fn any_nodes(&mut self, count: usize) -> Vec<usize> {
        let mut nodes = self.cluster.running();
        nodes.retain(|node| !self.cluster.state().machines[*node].has_stale_certificate);
        while nodes.len() < count {
            nodes.push(self.add_node());
        }
        self.dice.shuffle(&mut nodes);
        nodes[..count].into()
    }

    fn place(&mut self) {
        let count = match self.dice.below(4) {
            0 => self.run.nodes.len(),
            1 => self.any_size(),
            _ => return,
        };
        happens!("{}", if count == self.run.nodes.len() { "Shuffled" } else { "Resized" });
        self.run.nodes = self.any_nodes(count);
    }

    /// Starts the job. After that, all nodes that were away are back.
    pub fn restart(&mut self) -> Outcome<()> {
        self.starts += 1;
        let user_waits = !self.away.is_empty() && self.dice.once_in(2);
        let late = self.late.take();
        let has_started = self.run.start(self.starts, &self.away, late, user_waits)?;
        late.inspect(|late| _ = self.away.remove(&late.node));
        let zombies = self.zombies.take();
        if !has_started {
            zombies.iter().for_each(|(job, _)| job.kill());
        }
        self.bring_back();
        if !has_started {
            return self.run.start(self.starts, &self.away, None, false).map(drop);
        }
        let Some((job, step)) = zombies else { return Ok(()) };
        let outcomes = job.save(step, None, Level::Peer, SAVE_WAIT).within(SAVE_WAIT);
        job.kill();
        if outcomes.contains(&Ok(true)) && self.setup.replicas > 0 {
            Err(format!("an older start was told that step {step} is on other nodes"))
        } else {
            Ok(())
        }
    }

    /// Another job with the same path must be refused, and must not disturb the live one.
    fn check_second_job_is_refused(&mut self) -> Outcome<()> {
        happens!("SamePath");
        let mut nodes = self.any_nodes(self.run.nodes.len() + 1);
        nodes.retain(|node| !self.run.nodes.contains(node));
        os::sleep(GOSSIP);
        let mut second = Run::new(self.cluster, self.setup, &self.run.name, nodes);
        (second.is_disturbed, self.run.is_disturbed) = (true, true);
        let options = if self.dice.once_in(3) { Target::Fresh } else { Target::Newest }.strict();
        let names_a_node =
            |e: &str| self.run.nodes.iter().any(|node| e.contains(&cluster::name(*node)));
        match second.try_start(&options, None)? {
            Err(e) if names_a_node(&e) => self.run.save_to_peers(),
            Err(e) => {
                Err(format!("a second job on the path is not told where the first runs: {e}"))
            }
            Ok(step) => Err(format!("a second job on the path starts, from step {step}")),
        }
    }

    /// The job ends for good, others follow, and an earlier run may be resumed once more.
    fn end_jobs(&mut self) -> Outcome<()> {
        let followers =
            *self.dice.pick(if self.setup.is_ram_tight { &[0, 1, 2] } else { &[0, 0, 1] });
        for follower in 0..=followers {
            let (is_clean, is_deleted) =
                *self.dice.pick(&[(false, false), (true, false), (true, true)]);
            if is_clean {
                self.run.close()?;
            }
            self.kill_jobs();
            if is_deleted {
                happens!("Deleted");
                self.delete_run();
            }
            if follower < followers {
                happens!("NextJob");
                self.pause(Duration::from_secs(3));
                let name = if is_deleted && self.dice.once_in(2) {
                    self.run.name.clone()
                } else {
                    format!("next{follower}")
                };
                self.begin_run(&name)?;
            }
        }
        if !self.others.is_empty() && self.dice.once_in(2) {
            happens!("EarlierRunResumes");
            self.switch_to(0);
            self.restart()?;
            if self.run.oracle.head() == 0 {
                // Until a new run has a step, what it abandons is freed only on demand.
                self.run.save_to_peers()?;
            }
            self.run.job.kill();
        }
        self.check_memory_comes_back()
    }

    pub fn delete_run(&mut self) {
        os::sleep(SAVE_WAIT); // The agents write the last step after the job has closed.
        note!("{} is deleted", self.run.name);
        for node in self.cluster.running() {
            disk::remove(node, &self.cluster.destination(node, &self.run.name));
        }
        self.run = Run::new(self.cluster, self.setup, &self.run.name, self.run.nodes.clone());
        self.run.is_disturbed = true;
    }

    pub fn check_memory_comes_back(&self) -> Outcome<()> {
        // Of two histories, no agent may free either before the user has chosen.
        let mut runs = self.others.iter().chain([&self.run]);
        let is_undecided = runs.any(|run| run.oracle.choice_of_history(&self.away).is_some());
        if self.setup.idle == NEVER || is_undecided {
            return Ok(());
        }
        let shards_of = |node| {
            let ram = self.cluster.ram(node);
            let files = common::files(&ram).into_iter().map(move |file| ram.join(file));
            files.filter(|file| file.metadata().is_ok_and(|m| m.len() >= SMALL_SHARD as u64))
        };
        let deadline = os::now() + FREE_WITHIN;
        while let Some(file) = self.cluster.running().into_iter().flat_map(shards_of).next() {
            if os::now() > deadline {
                return Err(format!("memory does not come back: {}", file.display()));
            }
            os::sleep(Duration::from_secs(1));
        }
        Ok(())
    }
}
