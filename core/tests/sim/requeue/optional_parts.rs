//! A job on a shared folder loses a part that it must be able to do without.
//!
//! 1. A file server that hangs destroys no save that has returned on all ranks, and does not keep the next
//!    start from resuming it. With agents, it delays no save either.
//! 2. If the agents cannot reach each other, a job with default agents stores no less than one without.
//! 3. In both cases, no rank is blamed for a step that it has saved.

use std::{collections::BTreeSet, time::Duration};

use tierkeep::persist::save::Level;

use super::{
    Trial, launch,
    retention::all,
    setup::{Disks, RUN, Setup},
};
use crate::{
    cluster::{Agents, Cluster},
    dice::Dice,
    job::Outcome,
    os::{self, disk},
    run::SAVE_WITHIN,
};

const INTERVAL: Duration = Duration::from_secs(4);
/// From SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(30);

/// Begins the line of a story that [`judge`] reads.
const RESULT: &str = "result: ";

fn prepare(cluster: &'static Cluster, mut dice: Dice, has_agents: bool) -> Trial {
    let setup = Setup {
        agents: if has_agents { Agents::OfJob(RUN) } else { Agents::None },
        disks: Disks::Shared,
        has_bucket: false,
        ..Setup::on_local_disks(2 + dice.below(2))
    };
    let mut trial = Trial::new(cluster, dice, setup);
    cluster.state().are_agents_optional = true;
    (0..setup.job_size).for_each(|_| trial.add_node());
    trial.start_own_agents();
    trial
}

fn start(trial: &mut Trial, disk_every: u64, keep_every: u64) -> Outcome<u64> {
    trial.job = trial.setup.job(trial.cluster, trial.nodes.len());
    trial.job.config.disk_every = disk_every;
    trial.job.config.keep_every = Some(keep_every);
    launch(&mut trial.job, &trial.nodes).result()?
}

fn end_with(trial: &Trial, step: u64) -> Outcome<()> {
    all(trial.job.each(move |ckpt| {
        ckpt.end_with(step);
        Ok(true)
    }))
}

/// Property 3.
fn check_blame(trial: &Trial) -> Outcome<()> {
    let events = trial.job.events().concat();
    events.iter().for_each(|event| note!("  {}: {}", event.kind, event.text));
    let blame = events.iter().find(|event| event.kind == "incomplete");
    blame.map_or(Ok(()), |event| Err(format!("property 3, {}", event.text)))
}

/// Property 1. An odd seed has agents.
pub fn run_hang(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let has_agents = seed % 2 == 1;
    let trial = &mut prepare(cluster, Dice::new(seed), has_agents);
    start(trial, 1, 0)?;
    all(trial.job.save(1, None, Level::Disk, SAVE_WITHIN))?;
    os::sleep(INTERVAL);

    disk::set_file_server_hanging(true);
    let (level, count) = if has_agents { (Level::Peer, 6) } else { (Level::Staged, 1) };
    let mut returned = 1;
    for step in 2..2 + count {
        note!("step {step}");
        let saving = trial.job.save(step, None, level, INTERVAL);
        os::sleep(INTERVAL);
        let outcomes = saving.within(Duration::ZERO);
        // Without agents, a save that may not be skipped waits for its report, after it has filled its slot.
        if has_agents && outcomes.iter().any(|it| *it != Ok(true)) {
            return Err(format!("property 1, step {step} is delayed: {outcomes:?}"));
        }
        returned = step;
    }
    let server_returns = seed % 4 < 2;
    if server_returns {
        happens!("ServerReturns");
        trial.job.save(returned + 1, None, Level::Ram, GRACE);
        os::sleep(GRACE / 2);
        disk::set_file_server_hanging(false);
        os::sleep(GRACE / 2);
    }
    check_blame(trial)?;
    trial.job.kill();
    trial.nodes.iter().filter(|_| has_agents).for_each(|node| cluster.kill_agent(*node));
    disk::set_file_server_hanging(false);

    trial.start_own_agents();
    let resumed = start(trial, 1, 0)?;
    if resumed < returned {
        return Err(format!("property 1, it resumes from {resumed}, not from {returned}"));
    }
    Ok(())
}

/// An odd seed has agents, and the even one before it has not.
pub fn run_partition(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let has_agents = seed % 2 == 1;
    let trial = &mut prepare(cluster, Dice::new(seed / 2), has_agents);
    let reconnects = (seed / 2).is_multiple_of(2);
    let dice = &mut trial.dice;
    let victim = dice.below(trial.nodes.len());
    let is_one_way = dice.once_in(3);
    let (disk_every, keep_every) = *dice.pick(&[(1, 3), (1, 4), (4, 4)]);
    let cut_at = 1 + dice.below(4) as u64;
    let reconnected_at = if reconnects { cut_at + 1 + dice.below(10) as u64 } else { u64::MAX };
    let last = 20;
    note!("node {victim}, one way: {is_one_way}, from step {cut_at} to {reconnected_at}");
    start(trial, disk_every, keep_every)?;

    let begun = os::now();
    for step in 1..=last {
        os::sleep((begun + INTERVAL * step as u32).saturating_sub(os::now()));
        if step == cut_at || step == reconnected_at {
            let weather = &mut cluster.state().weather;
            *weather = crate::network::Weather { since: os::now(), ..Default::default() };
            if step == cut_at && is_one_way {
                weather.one_way = Some(((victim + 1) % trial.nodes.len(), victim));
            } else if step == cut_at {
                weather.island.insert(victim);
            }
        }
        if step == last {
            end_with(trial, last)?;
        }
        let outcomes = trial.job.save(step, None, Level::Staged, GRACE).within(GRACE);
        note!("step {step}: {outcomes:?}");
        if outcomes.iter().any(|it| *it != Ok(true)) {
            break;
        }
    }
    if has_agents && reconnects {
        all(trial.job.wait(Level::Peer, GRACE)).map_err(|e| format!("no replicas again: {e}"))?;
    }
    check_blame(trial)?;
    let closed = trial.job.close(GRACE).within(GRACE);
    note!("closed: {closed:?}");
    let mut stored = BTreeSet::from_iter(1..=last);
    stored.retain(|step| *step == last || step % keep_every == 0);
    stored.retain(|step| trial.check_steps_are_stored(&[*step].into()).is_ok());
    let is_closed = closed.iter().all(|it| *it == Ok(true));
    println!("{RESULT}{}", serde_json::json!([is_closed, stored]));
    Ok(())
}

/// Property 2.
pub fn judge(without: &str, with: &str) -> Outcome<()> {
    let result = |story: &str| -> (bool, BTreeSet<u64>) {
        let line = story.lines().find_map(|line| line.strip_prefix(RESULT)).unwrap();
        serde_json::from_str(line).unwrap()
    };
    let without = result(without);
    let with = result(with);
    assert!(without.0 && !without.1.is_empty(), "the job without agents has failed");
    if with != without {
        return Err(format!("property 2, closed and stored: {with:?}, not {without:?}"));
    }
    Ok(())
}
