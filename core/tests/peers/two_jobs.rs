//! Two jobs with the same path, each on its own nodes' disks.

use std::time::Duration;

use tierkeep::{
    Config, Error, ErrorKind, Request, Target, checkpointer::Checkpointer, ids::Id,
    persist::save::Level,
};

use crate::{
    common::{self, Model, SMALL, time::simulated_time},
    peers::world::{Job, World},
};

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// A job with one rank on each node, whose ranks know no common id unless they are given one.
fn open(world: &World, nodes: &[&str], attempt_id: Option<Id>) -> Job {
    let ranks = u32::try_from(nodes.len()).unwrap();
    let open = |(rank, node): (u32, &&str)| {
        let config = Config { attempt_id, ..world.config(node, rank, ranks, 1) };
        ((*node).to_owned(), Checkpointer::open(config).unwrap())
    };
    Job { ckpts: (0..).zip(nodes).map(open).collect() }
}

fn begin(job: &Job, options: &Request) -> Vec<Result<Option<u64>, Error>> {
    job.each(|ckpt| Ok(ckpt.begin(options)?.map(|found| found.step().0)))
}

fn trained(world: &World, nodes: &[&str]) -> Job {
    let job = open(world, nodes, Some(Id::random().unwrap()));
    assert_eq!(job.resume(), 0);
    job.train(1..=2, Level::Peer);
    job
}

#[track_caller]
fn assert_refused(outcome: &Result<Option<u64>, Error>, node: &str) {
    let error = outcome.as_ref().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{}", error.chain());
    assert!(error.chain().contains(&format!("on node {node}")), "{}", error.chain());
}

fn cut_off(world: &World, node: &str) {
    let others = NODES.into_iter().filter(|other| *other != node);
    world.cut.lock().unwrap().extend(others.map(|other| (node.to_owned(), other.to_owned())));
}

#[test]
fn second_job_is_refused_on_every_rank_and_the_first_continues() {
    let Some(_time) = simulated_time() else { return };
    // The last job meets the replicas of its own ranks on its nodes.
    let placements = [
        (&["a"][..], &["c", "d"][..]),
        (&["a"], &["c"]),
        (&["a", "b"], &["c", "d"]),
        (&["a", "b"], &["b", "a"]),
    ];
    for (nodes, others) in placements {
        let world = World::new(&NODES);
        let first = trained(&world, nodes);
        for (fresh, attempt_id) in [(false, Some(Id::random().unwrap())), (true, None)] {
            let second = open(&world, others, attempt_id);
            let options = if fresh { Target::Fresh } else { Target::Newest }.strict();
            begin(&second, &options).iter().for_each(|outcome| assert_refused(outcome, "a"));
        }
        first.train([3], Level::Peer);
        first.train([4], Level::Disk);
        drop(first);
        assert_eq!(open(&world, nodes, None).resume(), 4);
    }
}

#[test]
fn failed_restore_of_any_rank_reaches_the_other_node_and_no_later_start() {
    let Some(_time) = simulated_time() else { return };
    let cause = "the experts do not fit";
    let wait = Duration::from_secs(10);
    let world = World::new(&NODES);
    drop(trained(&world, &["a", "b"]));
    for (refusing, is_other_late) in [(0, false), (1, false), (0, true)] {
        let job = open(&world, &["a", "b"], Some(Id::random().unwrap()));
        let own = &job.ckpts[refusing].1;
        let other = &job.ckpts[1 - refusing].1;
        if is_other_late {
            own.begin(&Target::Newest.strict()).unwrap();
        } else {
            assert_eq!(job.resume(), 2);
        }
        assert_eq!(own.refusal(), None);
        own.set_refusal(Some(cause.into()));
        if !own.close_failed(wait).unwrap() {
            own.close(wait, true).unwrap();
        }
        let text = if is_other_late {
            match other.begin(&Target::Newest.strict()) {
                Ok(_) => other.refusal().unwrap(),
                Err(e) => e.chain(),
            }
        } else {
            let save = Model::at(other.config().rank, &SMALL, 3).save(other, 3);
            save.and_then(|save| save.poll(Level::Disk, false, wait)).unwrap_err().chain()
        };
        assert!(text.contains(cause), "rank {refusing}: {text}");
    }
}

#[test]
fn only_one_of_two_simultaneously_started_jobs_runs() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    // Both leaders wait for this node, so each asks while the other has recorded nothing.
    world.hanging.lock().unwrap().insert("d".into());
    let both = Job { ckpts: ["a", "b"].map(|node| (node.into(), world.open(node, 1))).into() };
    let outcomes = std::thread::scope(|scope| {
        let starts = scope.spawn(|| begin(&both, &Target::Newest.strict()));
        std::thread::sleep(Duration::from_millis(100));
        world.hanging.lock().unwrap().clear();
        starts.join().unwrap()
    });
    assert!(matches!(outcomes[0], Ok(None)), "{outcomes:?}");
    assert_refused(&outcomes[1], "a");
}

#[test]
fn restart_on_another_node_does_not_wait_for_an_agent_whose_trainer_is_dead() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    drop(trained(&world, &["a"]));
    assert_eq!(world.machine("a").host.ranks().len(), 1, "its agent still has the rank");
    let config = Config { lock_wait: Duration::ZERO, ..world.config("c", 0, 1, 1) };
    assert_eq!(common::resume(&Checkpointer::open(config).unwrap(), &SMALL).unwrap(), 2);
}

#[test]
fn restart_waits_for_the_old_rank_0_to_exit() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let old = trained(&world, &["a"]);
    let config = world.config("c", 0, 1, 1);
    let Config { lock_wait, attempt_wait, .. } = Config::new(&config.destination).unwrap();
    let new = Checkpointer::open(Config { lock_wait, attempt_wait, ..config }).unwrap();
    std::thread::scope(|scope| {
        let resumed = scope.spawn(|| common::resume(&new, &SMALL).unwrap());
        std::thread::sleep(Duration::from_secs(30)); // The grace period of a pod.
        old.train([3], Level::Peer);
        drop(old);
        assert_eq!(resumed.join().unwrap(), 3);
    });
}

#[test]
fn job_replaced_during_a_partition_is_stopped_when_it_reconnects() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let old = trained(&world, &["a"]);
    cut_off(&world, "a");
    let new = open(&world, &["c"], None);
    assert_eq!(new.resume(), 2);
    world.cut.lock().unwrap().clear();
    std::thread::sleep(Duration::from_secs(3));
    let save = Model::at(0, &SMALL, 30).save(&old.ckpts[0].1, 30);
    let error = save.and_then(|save| save.poll(Level::Disk, false, Duration::from_secs(20)));
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Fenced);
    new.train([3], Level::Peer);
}

#[test]
fn jobs_that_began_during_a_partition_do_not_stop_each_other() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&NODES);
    let pairs = ["a", "b"].into_iter().flat_map(|one| [(one, "c"), (one, "d")]);
    world.cut.lock().unwrap().extend(pairs.map(|(one, other)| (one.into(), other.into())));
    let first = trained(&world, &["a", "b"]);
    drop(trained(&world, &["c", "d"]));
    // This job has the higher attempt number.
    let second = open(&world, &["c", "d"], Some(Id::random().unwrap()));
    assert_eq!(second.resume(), 2);
    world.cut.lock().unwrap().clear();
    std::thread::sleep(Duration::from_secs(3));
    for job in [&first, &second] {
        job.train([3], Level::Peer);
        job.train([4], Level::Disk);
    }
}
