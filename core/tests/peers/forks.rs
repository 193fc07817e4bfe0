//! Two nodes go on from the same step without knowing of each other, and one of them restarts more often.

use std::sync::Arc;

use tierkeep::{Named, Request, Target, persist::save::Level};

use crate::{
    common::time::simulated_time,
    peers::{
        late_nodes::{ALL, begin, cut_power, disconnect, leader},
        world::{Job, World},
    },
};

/// Node a saves step 2. Then c starts once, saves steps 4 and 5, and stays cut off so that no node learns
/// of them. Then b starts once for each of `starts` and saves those steps.
pub(super) fn forked(starts: &[&[u64]]) -> Arc<World> {
    let world = World::without_disk_replicas(&ALL);
    let job = Job::start(&world, &["a"], 1, 0);
    assert_eq!(job.resume(), 0);
    job.train([2], Level::Disk);
    drop(job);
    cut_power(&world);
    disconnect(&world, &["b", "c", "spare"]);
    for (node, starts) in [("c", &[&[4, 5][..]][..]), ("b", starts)] {
        for steps in starts {
            let links = [("a".into(), node.into()), (node.into(), "a".into())];
            world.cut.lock().unwrap().retain(|link| !links.contains(link));
            let job = Job::start(&world, &[node], 1, 0);
            job.resume();
            disconnect(&world, &[node]);
            job.train(steps.iter().copied(), Level::Disk);
        }
    }
    world.cut.lock().unwrap().clear();
    world
}

pub(super) fn rollback(step: u64) -> Request {
    Target::Rollback(Named::step(step)).strict()
}

/// Starts on `node`, which must restore `from`, and saves `step`. A restart on any node resumes from that.
#[track_caller]
fn go_on(world: &World, node: &str, options: &Request, from: Option<u64>, step: u64) {
    let job = Job::start(world, &[node], 1, 0);
    assert_eq!(job.each(|ckpt| ckpt.begin(options).unwrap().map(|found| found.step().0)), [from]);
    job.train([step], Level::Disk);
    drop(job);
    for node in ["a", "b", "c"] {
        assert_eq!(Job::start(world, &[node], 1, 0).resume(), step, "on {node}");
    }
}

#[test]
fn diverged_run_needs_a_user_choice_even_if_one_branch_has_more_restarts() {
    let Some(_time) = simulated_time() else { return };
    let fresh = Target::Fresh.strict();
    let cases: [(&[u64], _); 4] = [(&[], Some(4)), (&[], Some(5)), (&[], None), (&[3], Some(5))];
    for (first, choice) in cases {
        let world = forked(&[first, &[4]]);
        for node in ["a", "b", "c"] {
            let error = begin(leader(&world, node, 1, 0), &Target::Newest.strict());
            let error = error.unwrap_err().chain();
            for part in ["2 histories", "step 4 of attempt 3 on b", "step 5 of attempt 2 on c"] {
                assert!(error.contains(part), "{error}");
            }
        }
        go_on(&world, "a", &choice.map_or(fresh, rollback), choice, 6);
    }
}

#[test]
fn diverged_run_resumes_from_the_only_branch_that_has_checkpoints() {
    let Some(_time) = simulated_time() else { return };
    let world = forked(&[&[], &[]]);
    go_on(&world, "c", &Target::Newest.strict(), Some(5), 6);
    go_on(&world, "c", &rollback(5), Some(5), 7);
}
