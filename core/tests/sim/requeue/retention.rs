//! Once the faults have ended, the bucket and the disks hold exactly the steps that [`kept`] names.

use std::{collections::BTreeSet, time::Duration};

use tierkeep::{
    catalog::survey::survey,
    checkpointer::Checkpointer,
    config::best::Mode,
    format::paths::{SEAL, step_dir},
    ids::Step,
    persist::save::Level,
    tier::{Tier, disk::DiskTier},
};

use super::{
    Trial, launch,
    setup::{Disks, OBJECT_EVERY, RUN, Setup},
};
use crate::{
    bucket::{Denial, Health, RETRIED_FOR},
    cluster::{Agents, Cluster, NEVER},
    dice::Dice,
    job::{Calls, METRIC, Outcome},
    loss,
    os::{self, disk},
    run::SAVE_WITHIN,
};

/// Neither fits the schedules.
const KEEP_EVERY: u64 = 3;
const OBJECT_KEEP_EVERY: u64 = 7;

const KEEP_LAST: usize = 2;

/// An upload without progress fails after this time.
const UPLOAD_WAIT: Duration = Duration::from_secs(2);

struct Saved {
    step: u64,
    loss: Option<f64>,
    is_pinned: bool,
    is_acknowledged: bool,
}

/// The model of the policy.
fn kept(saves: &[Saved], keep_every: u64, keep_best: usize) -> BTreeSet<u64> {
    let mut steps = kept_at_any_age(saves, keep_every, keep_best);
    steps.extend(saves.iter().rev().take(KEEP_LAST).map(|it| it.step));
    steps
}

fn kept_at_any_age(saves: &[Saved], keep_every: u64, keep_best: usize) -> BTreeSet<u64> {
    let mut ranked = Vec::from_iter(saves.iter().filter(|it| it.loss.is_some_and(f64::is_finite)));
    ranked.sort_by_key(|it| (it.loss.unwrap() as i64, it.step));
    let for_ever = saves.iter().filter(|it| it.is_pinned || it.step % keep_every == 0);
    ranked.into_iter().take(keep_best).chain(for_ever).map(|it| it.step).collect()
}

struct Run {
    trial: Trial,
    keep_best: usize,
    saves: Vec<Saved>,
    /// So many of the saves were on disks that are lost.
    lost_on_disk: usize,
    /// The nodes whose disks have been full.
    full_disks: BTreeSet<usize>,
    /// The steps that have lost a shard before their upload, with a warning that the disks have no room.
    dropped: BTreeSet<u64>,
}

/// Runs the trial of a seed.
pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut dice = Dice::new(seed);
    let setup = Setup::choose(&mut dice);
    let keep_best = 1 + dice.below(2);
    let trial = Trial::new(cluster, dice, Setup { has_bucket: true, ..setup });
    let mut run = Run::new(trial, keep_best);
    let outcome = run.live();
    run.note_events();
    outcome.map_err(|violation| loss::report(violation, || run.check_no_data_is_lost()))
}

/// A script: the job restarts after one node has missed a deletion, because its disk refused the newer step.
pub fn restart_after_a_missed_deletion(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut run = Run::on_three_nodes(cluster, seed)?;
    run.save_to_all_tiers()?;
    run.save_to_all_tiers()?;
    run.save_with_full_disk(2)?;
    run.kill_job();
    run.start()?;
    run.close_and_check(None)
}

/// A script: one disk is full for one save, while a kept step waits for the bucket on all three.
pub fn fill_a_disk_during_an_outage(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut run = Run::on_three_nodes(cluster, seed)?;
    run.save_to_all_tiers()?;
    run.trial.bucket.set_health(Health { down_until: NEVER, refusals: 0 });
    for step in [2 * OBJECT_KEEP_EVERY, 20, 25] {
        run.save(step, None, Level::Disk)?;
    }
    os::sleep(4 * UPLOAD_WAIT); // The first uploads fail.
    run.save_with_full_disk(seed as usize % 3)?;
    os::sleep(RETRIED_FOR);
    run.trial.bucket.set_health(Health::default());
    os::sleep(RETRIED_FOR); // The requests of the outage end.
    run.save_to_all_tiers()?;
    // The other ranks delete a step only after a round that ends later than the leader's catch-up.
    let limit = os::now() + SAVE_WITHIN;
    let is_there =
        || stored_steps(&[&*run.trial.bucket], 3).contains(&(2 * OBJECT_KEEP_EVERY, true));
    while !is_there() && os::now() < limit {
        os::sleep(Duration::from_millis(10));
    }
    run.close_and_check(None)
}

/// A script: the only disk is full for one save, while the leader catches up on a kept step.
pub fn fill_the_disk_during_a_catch_up(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let setup = Setup { agents: Agents::None, ..Setup::on_local_disks(1) };
    let mut run = Run::new(Trial::new(cluster, Dice::new(seed), setup), 1);
    run.start_on_new_nodes()?;
    run.save_to_all_tiers()?;
    run.trial.bucket.set_health(Health { down_until: NEVER, refusals: 0 });
    run.save(2 * OBJECT_KEEP_EVERY, None, Level::Ram)?;
    os::sleep(4 * UPLOAD_WAIT + 2 * RETRIED_FOR); // The upload and the first catch-up fail.
    run.trial.bucket.set_health(Health::default());
    let upload = Duration::from_millis(500);
    run.trial.bucket.set_payload_time(upload);
    run.save(25, None, Level::Disk)?;
    run.save_to_all_tiers()?;
    os::sleep(upload / 2); // The catch-up has opened its file.
    run.save_with_full_disk(0)?;
    run.trial.bucket.set_payload_time(Duration::ZERO);
    os::sleep(8 * upload);
    run.note_events();
    assert_eq!(run.dropped, BTreeSet::new());
    run.close_and_check(None)
}

impl Run {
    fn new(trial: Trial, keep_best: usize) -> Self {
        Self {
            trial,
            keep_best,
            saves: Vec::new(),
            lost_on_disk: 0,
            full_disks: BTreeSet::new(),
            dropped: BTreeSet::new(),
        }
    }

    fn on_three_nodes(cluster: &'static Cluster, seed: u64) -> Outcome<Self> {
        let trial = Trial::new(cluster, Dice::new(seed), Setup::on_local_disks(3));
        let mut run = Self::new(trial, 1);
        run.start_on_new_nodes()?;
        Ok(run)
    }

    fn live(&mut self) -> Outcome<()> {
        self.start_on_new_nodes()?;
        let first = self.save_to_all_tiers()?;
        let read_only = self.trial.dice.once_in(4).then_some(first);
        if read_only.is_some() {
            happens!("ReadOnlyStep");
            self.trial.bucket.deny(Denial::Change, Some(step_dir(Step(first))));
        }
        (0..6).try_for_each(|_| self.train())?;
        self.trial.bucket.deny(Denial::Read, None);
        self.save_to_all_tiers()?;
        os::sleep(Duration::from_secs(2)); // Failed uploads are repeated.
        if self.trial.setup.disks != Disks::None && self.trial.dice.once_in(2) {
            self.preempt_with_queued_uploads()?;
        }
        if self.trial.setup.disks != Disks::None && self.trial.dice.once_in(3) {
            self.restart_with_old_upload_unfinished()?;
        }
        self.close_and_check(read_only)
    }

    /// `read_only` is a step that the bucket refuses to delete.
    fn close_and_check(&mut self, read_only: Option<u64>) -> Outcome<()> {
        (0..2).try_for_each(|_| self.save_to_all_tiers().map(drop))?;
        let last = self.next(|_| true);
        self.save(last, None, Level::Ram)?;
        // As Python's `close` does.
        all(self
            .trial
            .job
            .each(move |ckpt| ckpt.promote(last).and(ckpt.close(SAVE_WITHIN, false))))?;

        self.note_events();

        self.check_bucket(read_only)?;
        if self.trial.setup.disks != Disks::None {
            os::sleep(Duration::from_millis(200)); // Agents delete after the trainer has closed.
            self.check_disks()?;
        }
        Ok(())
    }

    fn check_bucket(&self, read_only: Option<u64>) -> Outcome<()> {
        let found = stored_steps(&[&*self.trial.bucket], self.trial.nodes.len());
        let mut expected = kept(&self.saves, OBJECT_KEEP_EVERY, self.keep_best);
        expected.extend(read_only);
        compare("the bucket", &found, &(&expected - &self.dropped))
    }

    fn check_disks(&self) -> Outcome<()> {
        let disks = Vec::from_iter(self.trial.up.iter().map(|node| self.disk(*node)));
        let disks = Vec::from_iter(disks.iter().map(|disk| disk as &dyn Tier));
        let expected = kept(&self.saves[self.lost_on_disk..], KEEP_EVERY, self.keep_best);
        let mut found = Vec::from_iter(stored_steps(&disks, self.trial.nodes.len()));
        // The other nodes still keep a dropped step for its upload.
        found.retain(|(step, _)| expected.contains(step) || !self.dropped.contains(step));
        compare("the disks", &found, &expected)
    }

    fn disk(&self, node: usize) -> DiskTier {
        DiskTier::reader(&self.trial.cluster.destination(node, RUN))
    }

    fn note_events(&mut self) {
        for event in self.trial.job.events().concat() {
            note!("  {}: {}", event.kind, event.text);
            let is_dropped =
                event.kind == "not_kept" && event.text.contains("no room for new steps");
            if is_dropped && self.full_disks.len() > self.trial.setup.disk_replicas() {
                self.dropped.extend(event.step);
            }
        }
    }

    fn kill_job(&mut self) {
        self.note_events();
        self.trial.job.kill();
    }

    fn check_no_data_is_lost(&mut self) -> Outcome<()> {
        self.trial.end_job_and_faults();
        self.start()?;
        let mut steps = kept_at_any_age(&self.saves, OBJECT_KEEP_EVERY, self.keep_best);
        if self.trial.setup.disks != Disks::None {
            let on_disks = &self.saves[self.lost_on_disk..];
            steps.extend(kept_at_any_age(on_disks, KEEP_EVERY, self.keep_best));
        }
        for save in self.saves.iter().filter(|it| !it.is_acknowledged) {
            steps.remove(&save.step);
        }
        self.trial.check_steps_are_stored(&steps)
    }

    fn start_on_new_nodes(&mut self) -> Outcome<()> {
        let trial = &mut self.trial;
        (0..trial.setup.job_size).for_each(|_| trial.add_node());
        trial.nodes = trial.up.iter().copied().collect();
        trial.wait_for_gossip();
        trial.start_own_agents();
        self.start()
    }

    fn start(&mut self) -> Outcome<()> {
        let trial = &mut self.trial;
        trial.starts += 1;
        trial.job = trial.setup.job(trial.cluster, trial.nodes.len());
        trial.job.has_loss_by_rank = true;
        let config = &mut trial.job.config;
        (config.keep_last, config.keep_every) = (Some(KEEP_LAST), Some(KEEP_EVERY));
        (config.keep_best, config.metric) = (Some(self.keep_best), Some(METRIC.into()));
        config.mode = Some(Mode::Min);
        let bucket = config.bucket.as_mut().unwrap();
        (bucket.keep_last, bucket.keep_every) = (Some(KEEP_LAST), Some(OBJECT_KEEP_EVERY));
        (bucket.grace, bucket.wait) = (Duration::ZERO, UPLOAD_WAIT);
        let acknowledged = self.saves.iter().rfind(|it| it.is_acknowledged).map_or(0, |it| it.step);
        match launch(&mut trial.job, &trial.nodes).result()?? {
            step if (acknowledged..self.next(|_| true)).contains(&step) => Ok(()),
            step => Err(format!("progress, the job resumes from another step: {step}")),
        }
    }

    /// Saves a step, perhaps with a fault.
    fn train(&mut self) -> Outcome<()> {
        let disks = self.trial.setup.disks;
        let node = *self.trial.dice.pick(&self.trial.nodes);
        match self.trial.dice.below(10) {
            0 if disks == Disks::Local => {
                happens!("DiskFull");
                self.save_to_all_tiers()?;
                self.save_with_full_disk(node)?;
                if self.trial.dice.once_in(2) {
                    return self.save_to_all_tiers().map(drop);
                }
                os::sleep(Duration::from_secs(4));
            }
            1 if disks != Disks::None => {
                happens!("UploadFails");
                self.trial.bucket.set_health(Health { down_until: NEVER, refusals: 0 });
                self.save(self.next(|step| step % OBJECT_KEEP_EVERY == 0), None, Level::Ram)?;
                self.trial.job.wait(Level::Object, SAVE_WITHIN).within(SAVE_WITHIN);
                self.trial.bucket.set_health(Health::default());
                os::sleep(RETRIED_FOR); // The requests of the outage end.
            }
            2 => {
                happens!("Crash");
                self.evaluate()?;
                self.trial.pause(Duration::from_millis(200));
                self.kill_job();
                self.start()?;
            }
            3 => {
                happens!("StepArchived");
                let best = kept(&self.saves, u64::MAX, 1).pop_first().unwrap();
                (0..2).try_for_each(|_| self.save_to_all_tiers().map(drop))?;
                self.kill_job();
                self.trial.bucket.deny(Denial::Read, Some(step_dir(Step(best))));
                self.start()?;
                self.save_to_all_tiers()?;
            }
            4 if disks != Disks::Shared => self.lose_nodes_during_upload()?,
            _ => self.evaluate()?,
        }
        Ok(())
    }

    /// Saves a kept step while the disk of `node` is full.
    fn save_with_full_disk(&mut self, node: usize) -> Outcome<()> {
        disk::set_health(node, disk::Health::Full);
        let step = self.next(|step| step % KEEP_EVERY == 0);
        self.full_disks.insert(node);
        self.save(step, None, Level::Ram)?;
        self.trial.job.wait(Level::Disk, SAVE_WITHIN).within(SAVE_WITHIN);
        disk::set_health(node, disk::Health::Good);
        Ok(())
    }

    /// Saves a step whose metric is missing, NaN or often equal to another one, and may come late.
    fn evaluate(&mut self) -> Outcome<()> {
        let step = self.next(|_| true) + self.trial.dice.below(3) as u64;
        let dice = &mut self.trial.dice;
        let loss = *dice.pick(&[None, Some(f64::NAN), Some(1.0), Some(1.0), Some(2.0), Some(3.0)]);
        let is_late = dice.once_in(3);
        let is_pinned = dice.once_in(5);
        let pinning_rank = dice.below(self.trial.nodes.len()) as u32;
        self.save(step, if is_late { None } else { loss }, Level::Ram)?;
        self.trial.pause(Duration::from_millis(300));
        if is_late {
            happens!("LateMetric");
            self.saves.pop();
            self.save(step, loss, Level::Ram)?;
        }
        if is_pinned {
            happens!("Pin");
            self.trial.job.pin(step, Some(pinning_rank)).within(SAVE_WITHIN).remove(0)?;
            self.saves.last_mut().unwrap().is_pinned = true;
        }
        Ok(())
    }

    fn lose_nodes_during_upload(&mut self) -> Outcome<()> {
        happens!("NodesLostDuringUpload");
        self.trial.bucket.deny(Denial::Read, None); // Else a kept step may have no copy that survives.
        (0..2).try_for_each(|_| self.save_to_all_tiers().map(drop))?;
        os::sleep(Duration::from_secs(2)); // Failed uploads are repeated.
        self.trial.bucket.deny(Denial::Create, Some("rank-000000.json".into()));
        self.save(self.next(|step| step % OBJECT_EVERY == 0), None, Level::Ram)?;
        os::sleep(Duration::from_millis(300));
        self.note_events();
        for node in std::mem::take(&mut self.trial.up) {
            self.trial.cluster.power_off(node);
        }
        self.trial.bucket.deny(Denial::Create, None);
        self.saves.pop();
        self.lost_on_disk = self.saves.len();
        self.start_on_new_nodes()
    }

    /// The last step goes first, so the next start uploads the queue while it deletes.
    fn preempt_with_queued_uploads(&mut self) -> Outcome<()> {
        happens!("PreemptedWithQueue");
        self.trial
            .bucket
            .set_health(Health { down_until: os::now() + UPLOAD_WAIT / 2, refusals: 0 });
        for _ in 0..5 {
            self.save(self.next(|step| step % OBJECT_KEEP_EVERY == 0), None, Level::Disk)?;
        }
        let last = self.next(|_| true);
        let end = move |ckpt: &Checkpointer| {
            ckpt.end_with(last);
            Ok(true)
        };
        all(self.trial.job.each(end))?;
        self.save(last, None, Level::Disk)?;
        all(self.trial.job.close(SAVE_WITHIN))?;
        self.kill_job();
        self.start()?;
        self.save_to_all_tiers().map(drop)
    }

    /// Newer kept steps are in the bucket. The leader may be on a new node, and its first upload may fail.
    fn restart_with_old_upload_unfinished(&mut self) -> Outcome<()> {
        happens!("OldUploadUnfinished");
        let is_kept_by_both = |step| step % (KEEP_EVERY * OBJECT_KEEP_EVERY) == 0;
        let old = Step(self.next(is_kept_by_both));
        (0..4).try_for_each(|_| self.save(self.next(is_kept_by_both), None, Level::Object))?;
        self.kill_job();
        let trial = &mut self.trial;
        let found = survey(&[&*trial.bucket]).unwrap().into_iter().find(|it| it.key.step == old);
        let seal = found.unwrap().key.file(SEAL);
        trial.bucket.deny(Denial::Create, Some(seal.clone()));
        trial.bucket.delete(&seal).unwrap();
        if trial.setup.agents == Agents::Installed {
            happens!("LeaderOnNewNode");
            trial.add_node();
            trial.nodes[0] = *trial.up.last().unwrap();
            trial.wait_for_gossip();
        }
        self.start()?;
        if self.trial.dice.once_in(2) {
            os::sleep(2 * UPLOAD_WAIT);
        }
        self.trial.bucket.deny(Denial::Create, None);
        Ok(())
    }

    fn next(&self, fits: impl Fn(u64) -> bool) -> u64 {
        (self.saves.last().map_or(1, |it| it.step + 1)..).find(|step| fits(*step)).unwrap()
    }

    /// Saves a step that is due for all tiers, and that only `keep_last` keeps.
    fn save_to_all_tiers(&mut self) -> Outcome<u64> {
        let is_plain = |step| step % KEEP_EVERY != 0 && step % OBJECT_KEEP_EVERY != 0;
        let step = self.next(|step| step % OBJECT_EVERY == 0 && is_plain(step));
        self.save(step, None, Level::Object).map(|()| step)
    }

    fn save(&mut self, step: u64, loss: Option<f64>, level: Level) -> Outcome<()> {
        note!("step {step} with the loss {loss:?}");
        let outcome = all(self.trial.job.save(step, loss, level, SAVE_WITHIN));
        self.saves.push(Saved { step, loss, is_pinned: false, is_acknowledged: outcome.is_ok() });
        outcome
    }
}

pub(super) fn all(calls: Calls<bool>) -> Outcome<()> {
    let outcomes = calls.within(2 * SAVE_WITHIN);
    if outcomes.iter().all(|it| *it == Ok(true)) {
        Ok(())
    } else {
        Err(format!("progress, a call fails: {outcomes:?}"))
    }
}

/// The steps of which the tiers have a file, and whether together they have all its shards sealed. The shard
/// of a disk that was full is on another one.
pub(super) fn stored_steps(tiers: &[&dyn Tier], ranks: usize) -> Vec<(u64, bool)> {
    Vec::from_iter(survey(tiers).unwrap().iter().map(|it| {
        let shards = it.listings.iter().filter(|it| it.sealed).flat_map(|it| &it.manifests);
        (it.key.step.0, BTreeSet::from_iter(shards).len() == ranks && !it.deleted())
    }))
}

/// The expected steps must be complete, and there must be no other step.
pub(super) fn compare(name: &str, found: &[(u64, bool)], expected: &BTreeSet<u64>) -> Outcome<()> {
    if found.iter().copied().eq(expected.iter().map(|step| (*step, true))) {
        return Ok(());
    }
    Err(format!("retention, {name} should have {expected:?}, and has {found:?}"))
}
