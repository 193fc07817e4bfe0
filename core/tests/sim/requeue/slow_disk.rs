//! Scripts in which the bucket reads from RAM because the disks are slow, and something else happens too.

use std::time::Duration;

use tierkeep::{
    Named, Target,
    agent::server::health::Scope,
    persist::save::{Level, Save},
};

use super::{
    Trial, launch,
    retention::{all, stored_steps},
    setup::Setup,
    speeds::{INTERVAL, Speeds},
};
use crate::{
    cluster::{Cluster, NEVER},
    dice::Dice,
    job::{Job, Outcome},
    os::{self, disk},
    run::SAVE_WITHIN,
    seeds,
};

const KEEP_EVERY: u64 = 3;

struct Script {
    trial: Trial,
    step: u64,
}

impl Script {
    /// Step 1 is in all tiers, and the tiers are slow from now on.
    fn begin(cluster: &'static Cluster, speeds: Speeds, change: fn(&mut Job)) -> Outcome<Self> {
        let mut trial = Trial::new(cluster, Dice::new(1), Setup::on_local_disks(2));
        (0..2).for_each(|_| trial.add_node());
        trial.wait_for_gossip();
        trial.job = trial.setup.job(cluster, 2);
        let config = &mut trial.job.config;
        config.disk_every = 1;
        config.peer_wait = Duration::from_secs(120);
        config.bucket.as_mut().unwrap().every = 1;
        change(&mut trial.job);
        launch(&mut trial.job, &trial.nodes).result()??;
        let mut script = Self { trial, step: 0 };
        script.save()?;
        all(script.trial.job.wait(Level::Object, SAVE_WITHIN))?;
        speeds.set(&script.trial, None);
        Ok(script)
    }

    /// Returns rank 0's save.
    fn save(&mut self) -> Outcome<Save> {
        self.step += 1;
        os::sleep(INTERVAL);
        all(self.trial.job.save(self.step, None, Level::Ram, SAVE_WITHIN))?;
        Ok(self.trial.job.ranks[0].last_save())
    }

    fn save_up_to(&mut self, last: u64) -> Outcome<()> {
        (self.step..last).try_for_each(|_| self.save().map(drop))
    }

    fn is_in_bucket(&self, step: u64) -> bool {
        stored_steps(&[&*self.trial.bucket], 2).contains(&(step, true))
    }

    fn findings(&self) -> Vec<String> {
        let health = self.trial.cluster.agent(1).call(|agent| agent.health(Scope::Node, false));
        let findings = health.until(NEVER).unwrap().runs.remove(0).findings;
        note!("{findings:?}");
        findings.into_iter().map(|finding| finding.kind).collect()
    }

    fn events(&self) -> Vec<String> {
        let events = self.trial.job.events().concat();
        events.iter().for_each(|event| note!("  {}: {}", event.kind, event.text));
        events.into_iter().map(|event| event.kind.into()).collect()
    }
}

fn keep_on_disk(job: &mut Job) {
    job.config.keep_every = Some(KEEP_EVERY);
    job.config.bucket.iter_mut().for_each(|bucket| bucket.keep_every = Some(0));
}

fn keep_in_bucket(job: &mut Job) {
    job.config.bucket.as_mut().unwrap().keep_every = Some(KEEP_EVERY);
}

#[test]
fn step_that_fails_on_disk_after_its_upload_stays_in_the_bucket_without_an_alarm() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 10, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, keep_in_bucket)?;
        script.save()?;
        let kept = script.save()?;
        assert!(kept.poll(Level::Object, false, INTERVAL).unwrap());
        (0..2).for_each(|node| disk::set_health(node, disk::Health::Full));
        assert!(kept.poll(Level::Disk, false, SAVE_WITHIN).is_err());
        script.save_up_to(KEEP_EVERY + 2)?;
        os::sleep(30 * INTERVAL);
        assert!(script.is_in_bucket(KEEP_EVERY) && script.is_in_bucket(script.step));
        assert!(!script.events().contains(&"not_kept".into()));
        Ok(())
    });
}

#[test]
fn upload_keeps_the_slot_of_a_step_that_the_disk_skips() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 100, bucket: 10, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, |_| ())?;
        script.save()?;
        let skipped = script.save()?;
        os::sleep(10 * INTERVAL); // Its upload begins after that of step 2.
        let begun = os::now();
        script.save_up_to(20)?;
        assert!(os::now() - begun < 18 * INTERVAL, "a save has waited");
        assert!(skipped.poll(Level::Object, false, Duration::ZERO).unwrap());
        assert!(skipped.poll(Level::Disk, false, Duration::ZERO).is_err());
        assert_eq!((script.events(), script.findings()), (vec![], vec![]));
        Ok(())
    });
}

#[test]
fn uploads_wait_for_the_disk_if_the_slots_are_fixed_and_status_reports_it() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 30, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, |job| {
            job.config.slots = 3;
            job.has_fixed_slots = true;
        })?;
        script.save_up_to(6)?;
        assert!((2..=6).all(|step| !script.is_in_bucket(step)));
        assert_eq!(script.findings(), ["slow_disk"]);
        all(script.trial.job.wait(Level::Object, 500 * INTERVAL))
    });
}

#[test]
fn status_names_a_kept_step_that_a_slow_network_has_skipped() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 100, network: 3, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, keep_on_disk)?;
        script.save_up_to(KEEP_EVERY + 2)?;
        all(script.trial.job.wait(Level::Peer, SAVE_WITHIN))?;
        assert!(script.findings().contains(&"kept_step".into()));
        Speeds::default().set(&script.trial, None);
        all(script.trial.job.wait(Level::Disk, SAVE_WITHIN))?;
        assert!(!script.findings().contains(&"kept_step".into()));
        Ok(())
    });
}

#[test]
fn rollback_abandons_a_step_that_is_being_uploaded_from_ram() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 100, bucket: 4, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, |job| {
            job.config.bucket.as_mut().unwrap().keep_last = Some(10);
        })?;
        script.save_up_to(9)?;
        assert!(script.is_in_bucket(2));
        let trial = &mut script.trial;
        trial.job.kill();
        let config = trial.job.config.clone();
        trial.job = trial.setup.job(cluster, 2);
        trial.job.config = tierkeep::Config { attempt_id: trial.job.config.attempt_id, ..config };
        let options = Target::Rollback(Named::step(1)).strict();
        let calls = [0, 1].map(|rank| trial.job.add(rank, rank as usize).begin(options));
        assert!(calls.iter().all(|call| call.until(NEVER) == Some(Ok(1))));
        script.step = 1;
        script.save_up_to(3)?;
        all(script.trial.job.wait(Level::Object, SAVE_WITHIN))?;
        let trial = &mut script.trial;
        trial.replace_nodes(&[0, 1]);
        Speeds::default().set(trial, None);
        trial.job = trial.setup.job(cluster, 2);
        assert_eq!(launch(&mut trial.job, &trial.nodes).result()?, Ok(3));
        Ok(())
    });
}

#[test]
fn new_steps_get_replicas_while_a_kept_step_of_an_earlier_start_waits_for_the_disk() {
    seeds::check(1, 1, |cluster, _| {
        let speeds = Speeds { disk: 100, ..Speeds::default() };
        let mut script = Script::begin(cluster, speeds, keep_on_disk)?;
        script.save_up_to(KEEP_EVERY + 2)?;
        all(script.trial.job.wait(Level::Peer, SAVE_WITHIN))?;
        let trial = &mut script.trial;
        trial.job.kill();
        trial.job = trial.setup.job(cluster, 2);
        keep_on_disk(&mut trial.job);
        launch(&mut trial.job, &trial.nodes).result()??;
        script.step = 2 * KEEP_EVERY;
        script.save()?;
        all(script.trial.job.wait(Level::Peer, 4 * INTERVAL))
    });
}
