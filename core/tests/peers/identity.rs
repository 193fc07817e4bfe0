//! A job starts after another job with the same path has ended.

use std::{sync::Arc, time::Duration};

use tierkeep::{
    Error, Fallback, Named, Request, Target, checkpointer::Checkpointer, persist::save::Level,
};

use crate::{
    common::time::simulated_time,
    peers::{
        late_nodes::{ALL, cut_power},
        world::{Job, World},
    },
};

/// A job of one rank. A name with a colon is that of a scheduler, and an empty one is none.
fn open(world: &World, node: &str, name: &str) -> Job {
    open_rank(world, node, name, (0, 1))
}

fn open_rank(world: &World, node: &str, name: &str, (rank, ranks): (u32, u32)) -> Job {
    let mut config = tierkeep::Config { attempt_id: None, ..world.config(node, rank, ranks, 1) };
    match name {
        "" => {}
        _ if name.contains(':') => config.job.derived = Some(name.into()),
        _ => config.job.given = Some(name.into()),
    }
    let ckpt = Checkpointer::open(config).unwrap();
    Job { ckpts: vec![(node.into(), ckpt)] }
}

fn begin(job: &Job, options: &Request) -> Result<Option<u64>, Error> {
    Ok(job.ckpts[0].1.begin(options)?.map(|found| found.step().0))
}

fn trained(name: &str) -> Arc<World> {
    let world = World::new(&ALL);
    let job = open(&world, "a", name);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    world
}

#[track_caller]
fn assert_refused(world: &World, node: &str, name: &str, parts: &[&str]) {
    let error = begin(&open(world, node, name), &Target::Newest.strict()).unwrap_err().chain();
    assert!(parts.iter().all(|part| error.contains(part)), "on {node}: {error}");
}

/// The texts of a job's events of one kind.
pub(super) fn logged(ckpt: &Checkpointer, kind: &str) -> Vec<String> {
    std::thread::sleep(Duration::from_secs(1));
    let events = std::iter::from_fn(|| ckpt.event_log().next(Duration::ZERO).ok()?);
    events.filter(|event| event.kind == kind).map(|event| event.text).collect()
}

#[test]
fn urls_with_the_same_folder_are_separate_runs_on_any_nodes() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let buckets = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    for (bucket, nodes, resumed, saved) in [
        (0, ["a", "b"], 0, 2),
        (1, ["spare", "b"], 0, 10),
        (0, ["c", "spare"], 2, 4),
        (1, ["a", "c"], 10, 12),
    ] {
        let url = format!("file://{}/run", buckets[bucket].path().display());
        *world.bucket.lock().unwrap() = Some(url);
        let job = Job::start(&world, &nodes, 2, 1);
        assert_eq!(job.resume(), resumed);
        job.train([saved], Level::Disk);
        job.each(|ckpt| ckpt.close(Duration::from_secs(60), false).unwrap());
    }
}

#[test]
fn different_job_on_new_nodes_is_refused_but_a_restart_is_allowed() {
    let Some(_time) = simulated_time() else { return };
    let world = trained("slurm:one");
    for _ in 0..2 {
        // One of these nodes has the replicas.
        for node in ["b", "c", "spare"] {
            let parts = ["job \"slurm:one\" (step 2 on a", "job \"slurm:two\"", "fresh=True"];
            assert_refused(&world, node, "slurm:two", &parts);
        }
        cut_power(&world);
    }
    assert_refused(&world, "c", "", &["job=\"slurm:one\"", "a job without a name"]);
    assert_eq!(open(&world, "c", "slurm:one").resume(), 2);
}

#[test]
fn run_keeps_its_original_job_name_if_restarted_under_another_on_the_same_node() {
    let Some(_time) = simulated_time() else { return };
    let world = trained("slurm:one");
    for (name, step) in [("", 2), ("slurm:bash", 3)] {
        let job = open(&world, "a", name);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Disk);
    }
    assert_refused(&world, "c", "slurm:two", &["step 4"]);
    assert_eq!(open(&world, "c", "slurm:one").resume(), 4);
}

#[test]
fn explicit_job_name_must_match_on_any_node() {
    let Some(_time) = simulated_time() else { return };
    let world = trained("one");
    assert_refused(&world, "a", "two", &["job \"one\"", "job \"two\""]);
    let job = open(&world, "c", "one");
    assert_eq!(job.resume(), 2);
    assert_eq!(logged(&job.ckpts[0].1, "other_job"), [""; 0]);
}

#[test]
fn run_in_a_bucket_resumes_under_any_auto_detected_job_name() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&ALL);
    let bucket = tempfile::tempdir().unwrap();
    *world.bucket.lock().unwrap() = Some(format!("file://{}/run", bucket.path().display()));
    for (node, name, step) in [("a", "slurm:one", 0), ("c", "slurm:two", 1)] {
        let job = open(&world, node, name);
        assert_eq!(job.resume(), step);
        job.train([step + 1], Level::Disk);
    }
}

#[test]
fn a_run_without_a_name_resumes_on_other_nodes_with_a_warning() {
    let Some(_time) = simulated_time() else { return };
    let world = trained("");
    for (node, name, count) in [("a", "", 0), ("c", "slurm:one", 1)] {
        let job = open(&world, node, name);
        assert_eq!(job.resume(), 2);
        let lines = logged(&job.ckpts[0].1, "other_job");
        assert_eq!(lines.len(), count, "{lines:?}");
        assert!(lines.iter().all(|line| line.contains("resumes from step 2 on a")), "{lines:?}");
    }
}

#[test]
fn job_whose_path_was_reused_by_another_job_resumes_only_by_an_explicit_rollback() {
    let Some(_time) = simulated_time() else { return };
    for (other, steps) in [("slurm:two", &[5][..]), ("", &[5]), ("slurm:two", &[])] {
        let world = trained("slurm:one");
        let job = open(&world, "c", other);
        let fresh = Target::Fresh.strict();
        assert_eq!(begin(&job, &fresh).unwrap(), None);
        job.train(steps.iter().copied(), Level::Disk);
        drop(job);
        assert_refused(&world, "a", "slurm:one", &["attempt=1, rollback=True"]);
        let options = Target::Rollback(Named { step: Some(2), attempt: Some(1) }).strict();
        assert_eq!(begin(&open(&world, "a", "slurm:one"), &options).unwrap(), Some(2));
    }
}

#[test]
fn rank_does_not_join_rank_0_of_another_job() {
    let Some(_time) = simulated_time() else { return };
    for (first, second) in [("one", "two"), ("slurm:sweep[1]", "slurm:sweep[2]")] {
        let world = World::new(&ALL);
        let options = Target::Newest.strict();
        let leader = open_rank(&world, "a", first, (0, 2));
        assert_eq!(begin(&leader, &options).unwrap(), None);
        let error = begin(&open_rank(&world, "c", second, (1, 2)), &options).unwrap_err().chain();
        assert!(error.contains(&format!("is in use by job {first:?}")), "{error}");
        assert_eq!(begin(&open_rank(&world, "b", first, (1, 2)), &options).unwrap(), None);
    }
}

#[test]
fn renamed_job_resumes_if_any_of_its_ranks_is_on_a_node_of_the_run() {
    let Some(_time) = simulated_time() else { return };
    for (node, step) in [("a", Some(2)), ("b", None)] {
        let world = trained("slurm:one");
        let _other = open_rank(&world, node, "slurm:two", (1, 2));
        let leader = open_rank(&world, "spare", "slurm:two", (0, 2));
        let found = leader.ckpts[0].1.begin(&Target::Newest.with(Fallback::Automatic));
        assert_eq!(found.ok().map(|found| found.unwrap().step().0), step);
    }
}
