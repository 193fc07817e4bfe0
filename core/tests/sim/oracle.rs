//! Knows what was acknowledged to the jobs of one run and what was lost since, and so what a start may do.
//!
//! # Invariants
//!
//! - It reads no file and asks no agent. So it cannot excuse a loss by what happens to be left.
//! - An acknowledgement makes two promises. The step survives as many losses as the settings say. After more
//!   losses than that, no start goes back behind it without a warning while a node that got the
//!   acknowledgement answers. A strict start then needs the user's permission.

use std::collections::BTreeSet;

use tierkeep::persist::save::Level;

use crate::job::Outcome;

pub type Nodes = BTreeSet<usize>;

/// What the user allows a start to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    None,
    AcceptOlder,
    Fresh,
}

/// The copies of a step in the RAM of all nodes, or on their disks.
#[derive(Default)]
struct Copies {
    /// How many nodes may lose theirs. `None`: nothing is promised.
    may_lose: Option<usize>,
    /// The nodes that have lost this tier since the save began, or since the copies were repaired.
    lost: Nodes,
    /// The nodes that got the acknowledgement and still have this tier.
    witnesses: Nodes,
}

impl Copies {
    fn losses(&self, away: &Nodes) -> usize {
        self.lost.union(away).count()
    }

    fn survive(&self, away: &Nodes) -> bool {
        self.may_lose.is_some_and(|may_lose| self.losses(away) <= may_lose)
    }

    fn renew(&mut self, may_lose: usize) {
        self.may_lose = Some(may_lose);
        self.lost.clear();
    }

    fn lose(&mut self, node: usize) {
        self.lost.insert(node);
        self.witnesses.remove(&node);
    }
}

/// A step whose save has begun. No two starts of a trial use the same number.
#[derive(Default)]
struct Step {
    number: u64,
    /// The step before it in its history, as an index.
    parent: Option<usize>,
    ram: Copies,
    disk: Copies,
    is_kept: bool,
    /// All ranks had it in RAM, and no disk has refused a write since its save began.
    can_reach_disk: bool,
    has_met_bad_disk: bool,
    /// All nodes have lost their RAM since its save began.
    has_left_ram: bool,
    /// The record of a start names it, which is evidence that it was complete.
    was_resumed: bool,
    /// The user has allowed a start to leave it behind.
    is_abandoned: bool,
    /// How many starts there were before its save.
    start: usize,
}

impl Step {
    fn survives(&self, away: &Nodes) -> bool {
        self.ram.survive(away) || self.disk.survive(away)
    }

    fn is_witnessed(&self, away: &Nodes) -> bool {
        self.ram.witnesses.union(&self.disk.witnesses).any(|node| !away.contains(node))
    }
}

#[derive(Default)]
pub struct Oracle {
    replicas: usize,
    disk_replicas: usize,
    /// Jobs pass `accept_older=False`.
    is_strict: bool,
    /// The last start has logged that it leaves steps behind.
    pub has_warned: bool,
    starts: usize,
    /// In the order of their saves.
    steps: Vec<Step>,
    /// The step that the job has saved last, or resumed from.
    head: Option<usize>,
    /// The nodes that have lost their disks since the last save that was acknowledged began.
    dead: Nodes,
    /// Nodes outside the job that were well when a step got to disk, and still have their disks.
    bystanders: Nodes,
    /// A start has begun anew while all nodes that knew the run were away.
    may_have_two_histories: bool,
}

impl Oracle {
    pub fn new(replicas: usize, disk_replicas: usize, is_strict: bool) -> Self {
        Self { replicas, disk_replicas, is_strict, ..Self::default() }
    }

    /// The step that the job has saved last, or resumed from.
    pub fn head(&self) -> u64 {
        self.number(self.head)
    }

    fn number(&self, step: Option<usize>) -> u64 {
        step.map_or(0, |step| self.steps[step].number)
    }

    fn last(&mut self) -> &mut Step {
        &mut self.steps[self.head.expect("a step")]
    }

    /// `step` and the steps before it in its history.
    fn history(&self, step: Option<usize>) -> Vec<usize> {
        std::iter::successors(step, |step| self.steps[*step].parent).collect()
    }

    pub fn save_begins(&mut self, number: u64) {
        self.steps.push(Step { number, parent: self.head, start: self.starts, ..Step::default() });
        self.head = Some(self.steps.len() - 1);
    }

    /// Ranks on these nodes were told that the last step has reached `level`.
    pub fn acknowledged(&mut self, level: Level, nodes: Nodes) {
        let replicas = self.replicas;
        let step = self.last();
        step.can_reach_disk |= level != Level::Staged && !step.has_met_bad_disk;
        let (copies, may_lose) = match level {
            Level::Peer => (&mut step.ram, replicas),
            Level::Disk => (&mut step.disk, 0),
            _ => return,
        };
        copies.may_lose = Some(may_lose);
        copies.witnesses = &nodes - &copies.lost;
        self.dead = step.disk.lost.clone();
    }

    /// All ranks were told that the last step is on disk, and none has warned of a missing disk replica.
    pub fn has_disk_replicas(&mut self) {
        self.last().disk.may_lose = Some(self.disk_replicas);
    }

    /// The agents get time to write the newest step to disk. They must, if the job has lost only one node.
    pub fn newest_step_is_rescued(&mut self) {
        let nobody = Nodes::new();
        let newest = self.floor(&nobody).map(|floor| &mut self.steps[floor]);
        let newest = newest.filter(|step| step.ram.lost.len() == 1);
        if let Some(step) =
            newest.filter(|step| step.ram.survive(&nobody) && self.disk_replicas > 0)
        {
            step.disk.renew(self.disk_replicas);
        }
    }

    /// These nodes outside the job must know from now on that the run has steps.
    pub fn is_known_to(&mut self, nodes: Nodes) {
        self.bystanders = nodes;
    }

    /// The last step must stay on disk whatever its age.
    pub fn keep(&mut self) {
        self.last().is_kept = true;
    }

    /// The node has lost its RAM, or some of it.
    pub fn loses_ram(&mut self, node: usize) {
        self.steps.iter_mut().for_each(|step| step.ram.lose(node));
    }

    /// Each node has just lost its RAM.
    pub fn power_is_cut(&mut self) {
        self.steps.iter_mut().for_each(|step| step.has_left_ram = true);
    }

    pub fn loses_disk(&mut self, node: usize) {
        self.dead.insert(node);
        self.bystanders.remove(&node);
        self.steps.iter_mut().for_each(|step| step.disk.lose(node));
    }

    /// A disk refuses writes now, so steps on their way there may fail.
    pub fn disk_fails(&mut self) {
        for step in &mut self.steps {
            (step.can_reach_disk, step.has_met_bad_disk) = (false, true);
        }
    }

    /// A start has failed with an error about a damaged shard. The next one may take an older step.
    pub fn damage_was_reported(&mut self) {
        self.steps.iter_mut().for_each(|step| step.ram.witnesses.clear());
    }

    /// How many nodes have lost their RAM since the last save began.
    pub fn losses(&mut self) -> usize {
        self.last().ram.lost.len()
    }

    /// The job has had time to protect the step that it resumed from.
    pub fn resumed_step_is_protected(&mut self) {
        let replicas = self.replicas;
        self.last().ram.renew(replicas);
        self.last().has_left_ram = false;
    }

    /// The cluster has had time to write kept steps to disk, and to replicate disk steps. With
    /// `only_unharmed`, that holds only for the steps since the last loss.
    pub fn disks_have_caught_up(&mut self, only_unharmed: bool) {
        let nobody = Nodes::new();
        for step in self.history(self.head) {
            let step = &mut self.steps[step];
            // A copy on a lost disk is replaced only after its node has had time to come back.
            let is_waiting = only_unharmed && !step.disk.lost.is_empty();
            let is_unharmed = step.ram.lost.is_empty() && step.can_reach_disk && !is_waiting;
            let is_repaired = !only_unharmed && step.disk.survive(&nobody);
            if is_repaired || (is_unharmed && (step.is_kept || step.disk.may_lose.is_some())) {
                step.disk.renew(self.disk_replicas);
            }
        }
    }

    /// The cluster has had time to make the replicas of lost nodes again.
    pub fn replicas_are_repaired(&mut self) {
        for step in &mut self.steps {
            if step.ram.survive(&Nodes::new()) {
                step.ram.renew(self.replicas);
            }
        }
    }

    /// The job has ended, and its RAM may be freed once its steps are on disk. From then on they
    /// survive only as many losses as steps on disk do.
    pub fn ram_may_be_freed(&mut self) {
        for step in &mut self.steps {
            step.ram.may_lose = step.ram.may_lose.map(|count| count.min(self.disk_replicas));
        }
    }

    /// The newest step that must be restorable without the nodes that are `away`.
    fn floor(&self, away: &Nodes) -> Option<usize> {
        self.steps.iter().rposition(|step| step.survives(away))
    }

    /// If a start may ask the user to choose between two histories: the step to choose, or 0 for none.
    pub fn choice_of_history(&self, away: &Nodes) -> Option<u64> {
        self.may_have_two_histories.then(|| self.number(self.floor(away)))
    }

    /// The steps that continue the step `number`, newest first.
    pub fn later_than(&self, number: u64) -> Vec<u64> {
        let is_later = |step: &usize| {
            self.history(Some(*step))[1..].iter().any(|older| self.steps[*older].number == number)
        };
        (0..self.steps.len()).rev().filter(is_later).map(|step| self.steps[step].number).collect()
    }

    /// The steps that must be on two disks now, and that retention cannot have deleted.
    pub fn on_two_disks(&self) -> Vec<u64> {
        let history = self.history(self.head).into_iter();
        let staying = history.filter(|step| Some(*step) == self.head || self.steps[*step].is_kept);
        let is_safe = |step: &&Step| step.disk.may_lose > Some(0) && step.disk.lost.is_empty();
        staying.map(|step| &self.steps[step]).filter(is_safe).map(|step| step.number).collect()
    }

    /// The kept steps that must be restorable, newest first.
    pub fn kept(&self) -> Vec<u64> {
        let steps = self.history(self.head).into_iter().map(|step| &self.steps[step]);
        let kept = steps.filter(|step| step.is_kept && step.disk.survive(&Nodes::new()));
        kept.map(|step| step.number).collect()
    }

    /// Whether a start may fail and ask the user for more than `permission`.
    pub fn may_refuse(&self, permission: Permission, away: &Nodes) -> bool {
        let floor = self.floor(away);
        let newer = &self.steps[floor.map_or(0, |floor| floor + 1)..];
        // The loss of a node in the middle of a save is what replicas are for.
        let is_routine = floor.is_some_and(|floor| self.steps[floor].ram.survive(away))
            && newer.len() <= 1
            && newer.iter().all(|step| step.disk.may_lose.or(step.ram.may_lose).is_none());
        // Nobody knows what the missing nodes have saved, if they are more than the job can lose.
        let is_unknown = self.dead.union(away).count() > self.replicas;
        let may_be_missed = |step: &Step| {
            step.disk.losses(away) > 0 || (step.ram.losses(away) > 0 && !step.has_left_ram)
        };
        let starts_over = floor.is_none()
            && self.history(self.head).into_iter().any(|step| self.steps[step].was_resumed);
        let is_in_doubt =
            is_unknown || starts_over || (!is_routine && newer.iter().any(may_be_missed));
        // Within one start, an older step is as far behind as the job's schedule allows.
        let may_be_far = floor.is_none_or(|floor| self.steps[floor].start < self.starts);
        match permission {
            Permission::None => is_in_doubt && (self.is_strict || is_unknown || may_be_far),
            Permission::AcceptOlder => floor.is_none(),
            Permission::Fresh => false,
        }
    }

    /// A start resumes from the step `number`. The error says what is wrong with that.
    pub fn resumes(&mut self, number: u64, permission: Permission, away: &Nodes) -> Outcome<()> {
        let step = self.steps.iter().position(|step| step.number == number);
        if step.is_none() && number != 0 {
            return Err(format!("it resumes from step {number}, which another job has saved"));
        }
        let history = self.history(step);
        let what = match step {
            Some(_) => format!("it resumes from step {number}"),
            None => "it starts over".into(),
        };
        if let Some(floor) = self.floor(away).filter(|floor| !history.contains(floor)) {
            return Err(format!("{what}, and step {} had to survive", self.steps[floor].number));
        }
        let known = self.steps.iter().rposition(|step| step.is_witnessed(away));
        if let Some(known) = known.filter(|known| !history.contains(known)) {
            let falls_back = (!self.is_strict || permission != Permission::None) && self.has_warned;
            let was_on_disk = self.steps.iter().any(|step| !step.disk.witnesses.is_subset(away));
            let is_allowed = match step {
                Some(step)
                    if self.steps[step].is_abandoned
                        && !self.history(Some(known)).contains(&step) =>
                {
                    return Err(format!("{what}, which was abandoned"));
                }
                Some(_) => permission != Permission::None || falls_back,
                None => permission == Permission::Fresh || (falls_back && !was_on_disk),
            };
            if !is_allowed {
                let known = self.steps[known].number;
                return Err(format!("{what} unasked, and a node knows of step {known}"));
            }
        }
        let is_noticed = !self.bystanders.is_subset(away);
        if step.is_none() && is_noticed && permission != Permission::Fresh {
            return Err(format!("{what} unasked, and a node outside the job knows of the run"));
        }
        self.may_have_two_histories |= step.is_none()
            && permission != Permission::Fresh
            && self.head.is_some()
            && !away.is_empty();
        step.into_iter().for_each(|step| self.steps[step].was_resumed = true);
        self.goes_back_to(step, self.is_strict || permission != Permission::None);
        Ok(())
    }

    /// The user rolls the run back to the step `number`.
    pub fn rolls_back(&mut self, number: u64) {
        self.goes_back_to(self.steps.iter().position(|step| step.number == number), true);
    }

    /// Ends the promises for all steps that do not lead to `head`.
    fn goes_back_to(&mut self, head: Option<usize>, abandons: bool) {
        self.starts += 1;
        self.head = head;
        self.bystanders.retain(|_| head.is_some());
        let history = self.history(head);
        for (_, step) in self.steps.iter_mut().enumerate().filter(|(at, _)| !history.contains(at)) {
            step.is_abandoned |= abandons;
            for copies in [&mut step.ram, &mut step.disk] {
                (copies.may_lose, copies.witnesses) = (None, Nodes::new());
            }
        }
    }
}
