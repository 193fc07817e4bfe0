//! Without a disk tier, other nodes keep the shards of a kept step until the bucket has them.

use crate::{
    common::time::simulated_time,
    peers::{kept_in_ram::KEPT, last_copies::BucketOnly, world::World},
};

#[test]
fn new_replica_does_not_evict_a_long_term_checkpoint_awaiting_upload() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let run = BucketOnly::new();
    run.crash(&world, &["a"]);
    *world.slow_step.lock().unwrap() = Some(KEPT);
    run.restart(&world, &["b"], 1, KEPT);
}

#[test]
fn long_term_checkpoint_is_still_uploaded_after_a_restart_on_fewer_ranks() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a", "b"]);
    let run = BucketOnly::new();
    run.crash(&world, &["a", "b"]);
    *world.bucket_rate.lock().unwrap() = Some(200_000);
    run.restart(&world, &["a"], 1, 4);
}
