//! Jobs that shrink fit the RAM budget of docs/sizing.md.

use tierkeep::{Config, config::redundancy::Redundancy, persist::save::Level};

use crate::{
    common::{self, time::simulated_time},
    peers::{
        eviction::{STATE, cluster, resume_and_train, start},
        last_copies::{BucketOnly, train},
        resumed::settle,
        world::Job,
    },
};

/// Resumes from step 2, lets that get its replicas or parity, and saves two more steps.
fn resume_and_protect(job: &Job) {
    job.each(|ckpt| assert_eq!(common::resume(ckpt, &STATE).unwrap(), 2));
    settle();
    train(job, 3..=4, Level::Peer);
}

#[test]
fn diskless_job_resumes_on_fewer_ranks_within_the_documented_memory_budget() {
    let Some(_time) = simulated_time() else { return };
    let world = cluster(&["a", "b", "c", "d"], 50);
    let run = BucketOnly::new();
    resume_and_train(&run.start(&world, &["a", "b", "c", "d"], |_| ()), 0, Level::Peer);
    *world.bucket_rate.lock().unwrap() = Some(50_000);
    world.lose("d");
    resume_and_protect(&run.start(&world, &["b", "c"], |_| ()));
}

#[test]
fn job_with_parity_resumes_on_fewer_ranks_within_the_documented_memory_budget() {
    let Some(_time) = simulated_time() else { return };
    // A shard of one chunk is not divided, so a parity is as large as a shard.
    let parity = |config: &mut Config| config.redundancy = Redundancy::Xor { nodes: 4 };
    let all = ["a", "b", "c", "d", "e", "f", "g"];
    let world = cluster(&all, 40);
    resume_and_train(&start(&world, "run", &all, parity), 0, Level::Peer);
    resume_and_protect(&start(&world, "run", &["c", "a", "b"], parity));
}
