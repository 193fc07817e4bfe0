//! Scripted tests for violations that seeds have found, and that need the simulation's disks, processes or
//! bucket. The others are in `peers/found_by_seeds.rs`.

use std::{fs::File, time::Duration};

use tierkeep::{Target, config::redundancy::Redundancy, ids::Rank, persist::save::Level};

use crate::{
    claims,
    cluster::{Cluster, GOSSIP, NEVER},
    dice::Dice,
    faults::BALLAST,
    job::{self, Outcome},
    os::{self, disk},
    requeue,
    run::{Run, SAVE_WITHIN},
    seeds,
    setup::{KEEP_EVERY, Keep, LARGE_SHARD, Setup},
    trial::{self, PROTECT_WITHIN, REPAIR_WITHIN, Trial},
};

/// A job on all nodes, with one rank each and plenty of RAM.
fn plain_setup(nodes: usize) -> Setup {
    Setup {
        nodes,
        nodes_min: nodes,
        spares: 0,
        racks: 1,
        fan_out: 64,
        ranks_a_node: 1,
        slots: 2,
        replicas: 1,
        redundancy: Redundancy::Copies,
        disk_every: 1,
        keep: Keep::None,
        is_ram_tight: false,
        idle: NEVER,
        has_launcher: true,
        has_stale_node: false,
        has_neighbor: false,
        is_strict: false,
    }
}

/// Starts a job, and saves one step to all tiers.
fn start(cluster: &'static Cluster, seed: u64, setup: Setup) -> Outcome<Trial> {
    let mut trial = trial::prepare_with(cluster, Dice::new(seed), setup);
    trial.restart()?;
    trial.run.save_to_all_tiers()?;
    trial.run.is_disturbed = true;
    Ok(trial)
}

/// The new node has no parity yet when its ranks ask for extra slots. The other nodes have no room for extra
/// slots, and must evict the parity of the old group.
#[test]
fn extra_slots_delay_no_parity_after_a_node_is_replaced() {
    seeds::check(1, 1, |cluster, seed| {
        let redundancy = Redundancy::Xor { nodes: 8 };
        let setup = Setup { ranks_a_node: 2, redundancy, is_ram_tight: true, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        trial.lose(0);
        trial.run.job.kill();
        cluster.state().weather.delay_ms = 20;
        trial.restart()?;
        let begun = os::now();
        trial.run.save(Level::Staged)?;
        trial.run.save(Level::Staged)?;
        assert!(trial.run.save(Level::Peer)?);
        let took = os::now() - begun;
        assert!(took < Duration::from_secs(3), "three saves took {took:?}");
        Ok(())
    });
}

/// The second step has reached no other node yet when the ranks ask for extra slots. With two replicas, the
/// memory that is free then looks plentiful.
#[test]
fn extra_slots_leave_room_for_the_replicas_of_the_first_steps() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { replicas: 2, disk_every: 3, is_ram_tight: true, ..plain_setup(4) };
        let mut trial = start(cluster, seed, setup)?;
        cluster.state().weather.delay_ms = 20;
        let begun = os::now();
        trial.run.save(Level::Staged)?;
        assert!(trial.run.save(Level::Peer)?);
        let took = os::now() - begun;
        assert!(took < Duration::from_secs(3), "two saves took {took:?}");
        Ok(())
    });
}

/// Six nodes refuse the replica, because another run has the same path there.
#[test]
fn repair_of_a_disk_replica_goes_on_past_the_nodes_that_refuse_it() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = trial::prepare_with(cluster, Dice::new(seed), plain_setup(6));
        trial.restart()?;
        trial.run.is_disturbed = true;
        for node in 0..6 {
            trial.power_off(node);
            trial.away.insert(node);
        }
        trial.run.nodes = (0..5).map(|_| trial.add_node()).collect();
        trial.run.start(2, &trial.away, None, false)?;
        trial.run.save_to_all_tiers()?;
        trial.bring_back();
        trial.run.job.kill();
        trial.lose(trial.run.nodes[1]);
        trial.rest(REPAIR_WITHIN)?;
        assert_eq!(trial.run.oracle.on_two_disks(), [trial.run.oracle.head()]);
        Ok(())
    });
}

/// A job without replicas has moved, so two nodes have each shard of its first step, until they are idle.
#[test]
fn status_counts_copies_in_ram_only_until_idle_agents_free_them() {
    seeds::check(1, 1, |cluster, seed| {
        let idle = Duration::from_secs(4);
        let setup = Setup { replicas: 0, idle, disk_every: 1001, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        trial.run.job.kill();
        trial.run.nodes.rotate_left(1);
        trial.restart()?;
        trial.run.job.kill();
        let before = claims::settled_status(&mut trial)?.survives;
        assert_eq!(before.node.map(|left| left.step), Some(trial.run.oracle.head()));
        os::sleep(3 * idle);
        let after = claims::settled_status(&mut trial)?.survives;
        // The time of a step is that of whichever rank's shard was read.
        let [kept, was] =
            [after.power, before.process].map(|it| it.map(|it| (it.step, it.attempt)));
        assert_eq!((after.node, kept), (None, was));
        Ok(())
    });
}

#[test]
fn trainer_killed_during_a_restore_delays_no_disk_write_of_other_processes() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, Setup { spares: 1, ..plain_setup(3) })?;
        trial.run.job.kill();
        let mut smaller = trial.setup.job(cluster, &trial.run.name, 1);
        let restore = smaller.add(0, 3).call(move |ckpt| {
            let found = ckpt.begin(&Target::Newest.strict())?.expect("a step");
            let rest = found.find_rest(&[Rank(1)])?;
            cluster.state().weather.delay_ms = 1_000_000;
            job::read(&rest[0])
        });
        assert_eq!(restore.until(os::now() + Duration::from_secs(1)), None);
        assert!(cluster.state().weather.delay_ms > 0, "the trainer has not begun to read");
        smaller.kill();
        trial.clear_faults();
        trial.restart()?;
        let begun = os::now();
        trial.run.save_to_all_tiers()?;
        let took = os::now() - begun;
        assert!(took < Duration::from_secs(5), "a save took {took:?} to reach the disks");
        Ok(())
    });
}

#[test]
fn idle_agents_free_replicas_although_another_history_has_the_same_attempt_number() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { spares: 1, idle: Duration::from_secs(4), ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        trial.rest(PROTECT_WITHIN)?;
        trial.run.job.kill();
        trial.power_off(3); // It misses attempt 2.
        trial.restart()?;
        trial.rest(PROTECT_WITHIN)?;
        for node in 0..3 {
            trial.power_off(node);
            trial.away.insert(node);
        }
        cluster.start_agent(3);
        trial.run.nodes = vec![3, trial.add_node(), trial.add_node()];
        let fresh = Target::Fresh.strict();
        assert_eq!(trial.run.try_start(&fresh, None)?, Ok(0));
        let number = trial.run.job.ranks[0].call(|ckpt| Ok(ckpt.attempt().unwrap().attempt.number));
        assert_eq!(number.until(NEVER), Some(Ok(2)));
        trial.run.save_to_all_tiers()?;
        trial.run.job.kill();
        trial.bring_back();
        trial.check_memory_comes_back()
    });
}

#[test]
fn only_other_node_gets_disk_replicas_as_soon_as_its_disk_has_room_again() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        disk::set_health(0, disk::Health::Full);
        for _ in 0..3 {
            assert!(trial.run.save(Level::Disk)?);
        }
        trial.clear_faults();
        assert!(trial.run.save(Level::Disk)?);
        trial.rest(PROTECT_WITHIN)?;
        assert_eq!(trial.run.oracle.on_two_disks(), [trial.run.oracle.head()]);
        Ok(())
    });
}

#[test]
fn reader_may_miss_only_a_step_whose_save_has_not_returned() {
    seeds::check(1, 1, requeue::complete_a_step_after_a_reader);
}

#[test]
fn check_after_a_violation_reports_whether_data_is_lost() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        trial.run.oracle.keep();
        trial.check_no_data_is_lost()?;
        for node in 0..2 {
            cluster.power_off(node);
            disk::remove(node, &cluster.destination(node, &trial.run.name));
            cluster.start_agent(node);
        }
        assert!(trial.check_no_data_is_lost().is_err());
        Ok(())
    });
}

/// The disks take eight times as long as a step of training.
#[test]
fn drain_beside_a_running_job_ends_when_the_step_of_its_call_is_on_disk() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        disk::set_payload_time(Duration::from_secs(2), None);
        trial.run.save(Level::Ram)?;
        let step = trial.run.oracle.head();
        let drain = cluster.agent(1).call(|agent| agent.drain_beside_jobs(Duration::from_secs(30)));
        let drained = loop {
            if let Some(mut ranks) = drain.until(os::now() + Duration::from_millis(250)) {
                break ranks.remove(0);
            }
            trial.run.save(Level::Ram)?;
        };
        assert!(drained.durable && drained.on_disk >= Some(step), "{drained:?}");
        assert_eq!(drained.in_ram, drained.on_disk);
        Ok(())
    });
}

#[test]
fn kept_step_is_uploaded_from_other_disks_after_a_full_one_has_deleted_it() {
    seeds::check(3, 3, requeue::retention::fill_a_disk_during_an_outage);
}

#[test]
fn full_disk_does_not_drop_the_step_that_is_being_caught_up_on() {
    seeds::check(1, 1, requeue::retention::fill_the_disk_during_a_catch_up);
}

#[test]
fn start_that_has_lost_all_ram_waits_shortly_for_unknown_nodes() {
    seeds::check(1, 1, requeue::cut_power_before_the_first_upload);
}

#[test]
fn restart_with_keep_best_deletes_the_rest_of_a_deleted_step() {
    seeds::check(1, 1, requeue::retention::restart_after_a_missed_deletion);
}

/// Node 1 has both the replica and the only disk copy of rank 0's shard.
#[test]
fn clean_end_keeps_the_slot_of_a_shard_that_its_own_disk_has_refused() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { is_strict: true, ..plain_setup(2) };
        let mut trial = start(cluster, seed, setup)?;
        disk::set_health(0, disk::Health::ReadOnly);
        trial.run.oracle.disk_fails();
        assert!(trial.run.save(Level::Peer)?);
        trial.run.close()?;
        trial.lose(1);
        trial.restart()
    });
}

/// A request for disk replicas waits for the lost node, and goes on to the others after the run was deleted.
#[test]
fn deleted_run_leaves_ram_although_a_request_has_waited_for_a_lost_node() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { idle: Duration::from_secs(4), disk_every: 1001, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        trial.rest(PROTECT_WITHIN)?;
        trial.run.close()?;
        trial.lose(0);
        os::sleep(Duration::from_secs(1));
        trial.restart()?;
        trial.rest(PROTECT_WITHIN)?;
        trial.run.save_to_peers()?;
        trial.run.close()?;
        trial.delete_run();
        trial.check_memory_comes_back()
    });
}

/// The second run has deleted its last acknowledged step, so only the step that the error names is left.
#[test]
fn job_that_started_over_on_other_nodes_resumes_from_the_step_that_its_refusal_names() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        for node in 0..2 {
            trial.power_off(node);
            trial.away.insert(node);
        }
        trial.run.nodes = vec![trial.add_node(), trial.add_node(), trial.add_node()];
        os::sleep(GOSSIP);
        trial.restart()?;
        assert_eq!(trial.run.oracle.head(), 0);
        trial.run.save_to_peers()?;
        for _ in 0..3 {
            trial.run.save(Level::Staged)?;
            os::sleep(GOSSIP);
        }
        let newest = trial.run.oracle.head();
        trial.run.job.kill();
        trial.restart()?;
        assert_eq!(trial.run.oracle.head(), newest);
        Ok(())
    });
}

/// After a power cut, all ranks send the resumed step again. One node has no room at first, and all others
/// have room only for their share.
fn resume_beside_a_full_node(cluster: &'static Cluster, seed: u64, setup: Setup) -> Outcome<()> {
    let mut trial = start(cluster, seed, Setup { is_ram_tight: true, ..setup.with_one_slot() })?;
    (0..setup.nodes).for_each(|node| trial.power_off(node));
    (0..setup.nodes).for_each(|node| cluster.start_agent(node));
    File::create(cluster.ram(1).join(BALLAST)).unwrap().set_len(LARGE_SHARD as u64).unwrap();
    os::sleep(GOSSIP);
    trial.restart()?;
    os::sleep(Duration::from_secs(1));
    trial.clear_faults();
    trial.rest(PROTECT_WITHIN)
}

#[test]
fn replica_of_the_resumed_step_evicts_no_other_replica_of_that_step() {
    seeds::check(1, 1, |cluster, seed| resume_beside_a_full_node(cluster, seed, plain_setup(4)));
}

#[test]
fn resumed_step_gets_both_its_replicas_although_a_node_is_full_at_first() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { ranks_a_node: 2, replicas: 2, ..plain_setup(4) };
        resume_beside_a_full_node(cluster, seed, setup)
    });
}

/// A second job fills its slots on the same nodes between the start of a job and its first save. If node 0
/// is in another `rack` than 0, the usual placement would send all replicas there.
fn start_two_jobs(cluster: &'static Cluster, setup: Setup, rack: usize) -> Outcome<Trial> {
    let setup = Setup { is_ram_tight: true, has_neighbor: true, ..setup };
    let mut trial = trial::prepare_with(cluster, Dice::new(1), setup);
    cluster.state().machines[0].rack = rack;
    os::sleep(GOSSIP);
    trial.restart()?;
    trial.begin_run("neighbor")?;
    trial.switch_to(0);
    Ok(trial)
}

#[test]
fn replicas_avoid_a_crowded_node_whose_room_a_later_job_has_taken() {
    seeds::check(1, 1, |cluster, _| {
        let mut trial = start_two_jobs(cluster, plain_setup(3), 1)?;
        (0..2).try_for_each(|_| trial.run.save_to_all_tiers())
    });
}

/// The new agent asks for the crowded node's room after the second job has started, and the others before.
#[test]
fn nodes_agree_on_the_placement_although_they_first_asked_for_room_at_different_times() {
    seeds::check_from(2, 1, 1, |cluster, _| {
        let mut trial = start_two_jobs(cluster, plain_setup(4).with_one_slot(), 1)?;
        trial.run.is_disturbed = true;
        cluster.kill_agent(3);
        cluster.start_agent(3);
        os::sleep(2 * GOSSIP);
        assert!(trial.run.save(Level::Peer)?);
        Ok(())
    });
}

#[test]
fn two_jobs_with_two_replicas_fit_into_the_documented_ram() {
    seeds::check(1, 1, |cluster, _| {
        let setup = Setup { ranks_a_node: 2, replicas: 2, ..plain_setup(4) };
        let mut trial = start_two_jobs(cluster, setup, 0)?;
        (0..2).try_for_each(|_| trial.run.save_to_all_tiers())
    });
}

#[test]
fn rank_is_not_stopped_by_the_record_of_a_start_that_its_leader_never_knew() {
    seeds::check(1, 1, requeue::rivals::join_with_the_record_of_a_rival);
}

/// The network fails for two seconds, around the first regular check after a step has got no disk replica.
#[test]
fn lost_answer_of_a_live_peer_delays_the_repair_of_a_disk_replica_only_briefly() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        disk::set_health(0, disk::Health::Full);
        assert!(trial.run.save(Level::Disk)?);
        os::sleep(Duration::from_secs(4));
        cluster.state().weather.losses = 1000;
        os::sleep(Duration::from_secs(2));
        trial.clear_faults();
        trial.rest(PROTECT_WITHIN)?;
        assert_eq!(trial.run.oracle.on_two_disks(), [trial.run.oracle.head()]);
        Ok(())
    });
}

/// The job resumes from a kept step whose shards are on the disks, but whose marks are not.
#[test]
fn disk_that_has_a_shard_but_no_room_for_its_mark_holds_up_no_save() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { keep: Keep::Multiples, is_ram_tight: true, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        disk::set_health(2, disk::Health::Hanging);
        assert!(trial.run.save(Level::Peer)?);
        os::sleep(Duration::from_secs(1));
        (0..3).for_each(|node| cluster.kill_agent(node));
        trial.run.job.kill();
        trial.clear_faults();
        (0..3).for_each(|node| cluster.start_agent(node));
        trial.restart()?;
        disk::set_health(0, disk::Health::Full);
        trial.run.oracle.disk_fails();
        for _ in 0..3 {
            assert!(trial.run.save(Level::Disk)?);
        }
        Ok(())
    });
}

/// The leader reads the step from its disk. The two nodes with the disk copies of a shard are lost too soon
/// after each other for the agents' repair.
#[test]
fn resumed_step_gets_its_second_disk_copy_before_another_node_is_lost() {
    seeds::check(1, 1, |cluster, seed| {
        let idle = Duration::from_secs(4);
        let mut trial = start(cluster, seed, Setup { idle, ..plain_setup(4) })?;
        trial.run.job.kill();
        os::sleep(3 * idle);
        trial.lose(2);
        trial.restart()?;
        os::sleep(Duration::from_secs(1));
        trial.run.oracle.disks_have_caught_up(false);
        assert_eq!(trial.run.oracle.on_two_disks(), [trial.run.oracle.head()]);
        trial.run.check_disk_replicas()
    });
}

#[test]
fn slow_disk_costs_no_kept_step_if_the_cluster_is_lost_as_its_upload_ends() {
    use requeue::one_more_tier::{judge, lose_the_cluster_as_an_upload_ends};
    seeds::check_pairs(4, 1, lose_the_cluster_as_an_upload_ends, judge);
}

/// The smaller job has no memory for the parity of a new step, so the resumed one stays the protected step.
#[test]
fn full_disk_holds_up_no_save_while_new_steps_get_no_parity() {
    seeds::check_from(6, 2, 1, |cluster, seed| {
        let redundancy = Redundancy::Xor { nodes: 3 };
        let tight = Setup { ranks_a_node: 2, redundancy, is_ram_tight: true, ..plain_setup(4) };
        let mut trial = start(cluster, seed, Setup { nodes_min: 3, disk_every: 1001, ..tight })?;
        assert!(trial.run.save(Level::Peer)?);
        trial.run.job.kill();
        trial.run.nodes = vec![2, 0, 3];
        disk::set_health(2, disk::Health::Full);
        trial.run.oracle.disk_fails();
        trial.restart()?;
        let begun = os::now();
        for _ in 0..4 {
            trial.run.save(Level::Peer)?;
        }
        let took = os::now() - begun;
        assert!(took < Duration::from_secs(10), "four saves took {took:?}");
        trial.check_no_data_is_lost()
    });
}

/// Each node's only slot has the last copy of a shard that another node needs now. The leader has never
/// learned that the step is complete, so it cannot write it to disk.
#[test]
fn job_with_one_slot_and_no_spare_ram_restarts_on_its_nodes_in_another_order() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { slots: 1, replicas: 0, is_ram_tight: true, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        cluster.state().weather.delay_ms = 1000;
        let outcomes = trial.run.begin_save(Level::Staged, SAVE_WITHIN).within(SAVE_WITHIN);
        trial.run.end_save(Level::Staged, &outcomes)?;
        trial.run.job.kill();
        trial.clear_faults();
        trial.run.nodes = vec![1, 2, 0];
        trial.restart()
    });
}

/// Node 2 freezes with steps that only its RAM has, and returns after the job has resumed without it. The
/// job then runs for the time `rest`, and the next one needs the memory of node 2. Returns how long that one
/// takes to start and save.
fn use_a_node_that_a_job_has_left(
    cluster: &'static Cluster,
    seed: u64,
    rest: Duration,
) -> Outcome<Duration> {
    let plain = Setup { ranks_a_node: 2, replicas: 0, disk_every: 1001, ..plain_setup(2) };
    let tight = Setup { is_ram_tight: true, ..plain };
    let mut trial = start(cluster, seed, Setup { nodes_min: 1, spares: 1, ..tight })?;
    trial.run.close()?;
    os::sleep(GOSSIP);
    disk::set_payload_time(Duration::from_secs(2), None);
    trial.run.nodes = vec![2, 1];
    trial.restart()?;
    for _ in 0..3 {
        trial.run.save(Level::Ram)?;
    }
    cluster.freeze(1);
    trial.run.begin_save(Level::Staged, GOSSIP).within(GOSSIP / 4);
    cluster.freeze(2);
    trial.away.insert(2);
    trial.run.job.kill();
    cluster.thaw(1);
    disk::set_payload_time(Duration::ZERO, None);
    trial.run.nodes = vec![0, 1];
    trial.restart()?;
    trial.bring_back();
    os::sleep(rest);
    trial.run.save_to_all_tiers()?;
    trial.run.close()?;
    let begun = os::now();
    trial.run = Run::new(cluster, trial.setup, "next", vec![2]);
    trial.restart()?;
    trial.run.save_to_all_tiers()?;
    Ok(os::now() - begun)
}

#[test]
fn next_job_does_not_wait_for_the_extra_slots_of_a_replaced_start() {
    seeds::check(1, 1, |cluster, seed| {
        let took = use_a_node_that_a_job_has_left(cluster, seed, 5 * GOSSIP)?;
        assert!(took < Duration::from_secs(3), "a start and a save took {took:?}");
        Ok(())
    });
}

#[test]
fn next_job_gets_the_memory_of_a_start_whose_successor_its_node_has_missed() {
    seeds::check(1, 1, |cluster, seed| {
        use_a_node_that_a_job_has_left(cluster, seed, Duration::ZERO).map(drop)
    });
}

/// The first run has had two attempts, and the one that has started over on other nodes only one.
#[test]
fn finished_run_gives_up_its_memory_although_another_with_its_path_has_more_attempts() {
    seeds::check(1, 1, |cluster, seed| {
        let redundancy = Redundancy::Xor { nodes: 3 };
        let setup = Setup { redundancy, ranks_a_node: 2, is_ram_tight: true, ..plain_setup(3) };
        let mut trial = start(cluster, seed, setup)?;
        trial.run.job.kill();
        trial.restart()?;
        for node in 0..3 {
            trial.power_off(node);
            trial.away.insert(node);
        }
        trial.run.nodes = (0..3).map(|_| trial.add_node()).collect();
        os::sleep(GOSSIP);
        trial.restart()?;
        assert_eq!(trial.run.oracle.head(), 0);
        trial.run.save_to_all_tiers()?;
        trial.run.close()?;
        trial.bring_back();
        trial.run = Run::new(cluster, setup, "next", vec![3, 4, 5]);
        trial.restart()?;
        for _ in 0..3 {
            assert!(trial.run.save(Level::Peer)?);
        }
        Ok(())
    });
}

/// The job has no replicas and no memory for a further slot, so a kept step lasts only while its slot does.
#[test]
fn saves_go_on_while_the_disk_is_full_and_kept_steps_reach_it_afterwards() {
    seeds::check(1, 1, |cluster, seed| {
        let plain = Setup { replicas: 0, keep: Keep::Multiples, ..plain_setup(2) };
        let mut trial = start(cluster, seed, Setup { is_ram_tight: true, ..plain })?;
        disk::set_health(1, disk::Health::Full);
        assert!(trial.run.next_step().is_multiple_of(KEEP_EVERY));
        for _ in 0..3 {
            assert!(trial.run.save(Level::Ram)?);
        }
        while !trial.run.next_step().is_multiple_of(KEEP_EVERY) {
            assert!(trial.run.save(Level::Ram)?);
        }
        let kept = trial.run.next_step();
        assert!(trial.run.save(Level::Ram)?);
        os::sleep(SAVE_WITHIN);
        trial.clear_faults();
        os::sleep(2 * SAVE_WITHIN);
        for _ in 0..2 {
            assert!(trial.run.save(Level::Ram)?);
        }
        trial.run.job.kill();
        trial.run.roll_back(2, kept)
    });
}

/// Repairs wait for the lost node meanwhile, because it may only be restarting.
#[test]
fn new_steps_get_disk_replicas_as_soon_as_the_disk_of_a_replacement_works() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(2))?;
        trial.lose(1);
        trial.run.job.kill();
        os::sleep(GOSSIP);
        disk::set_health(trial.run.nodes[1], disk::Health::ReadOnly);
        trial.run.oracle.disk_fails();
        trial.restart()?;
        for _ in 0..3 {
            assert!(trial.run.save(Level::Disk)?);
        }
        trial.clear_faults();
        for _ in 0..3 {
            assert!(trial.run.save(Level::Disk)?);
        }
        trial.rest(PROTECT_WITHIN)
    });
}

/// The job has started over while the run's nodes were away. Its restart finds the old steps, while some
/// ranks of the replaced start still live.
#[test]
fn replaced_start_of_another_history_keeps_no_rank_from_joining() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, plain_setup(3))?;
        for node in 0..3 {
            trial.power_off(node);
            trial.away.insert(node);
        }
        trial.run.nodes = (0..3).map(|_| trial.add_node()).collect();
        os::sleep(GOSSIP);
        trial.restart()?;
        trial.bring_back();
        trial.run.job.kill_if(|rank| rank.node == 3);
        let idle = trial.setup.job(cluster, "none", 1);
        let _zombies = std::mem::replace(&mut trial.run.job, idle);
        trial.run.nodes.rotate_left(1);
        assert_eq!(trial.run.try_start(&Target::Newest.strict(), None)?, Ok(65));
        Ok(())
    });
}

/// Node 2 has no room for the slots of its new ranks beside the shards of its old ones, which they will read.
#[test]
fn smaller_job_with_one_slot_reads_from_disk_what_takes_the_memory_of_its_slots() {
    seeds::check(1, 1, |cluster, seed| {
        let plain = Setup { ranks_a_node: 2, slots: 1, replicas: 0, ..plain_setup(3) };
        let setup = Setup { nodes_min: 2, spares: 1, is_ram_tight: true, ..plain };
        let mut trial = start(cluster, seed, setup)?;
        trial.run.job.kill();
        trial.run.nodes = vec![2, 3];
        trial.restart()?;
        trial.run.save_to_all_tiers()
    });
}

/// No node has spare RAM. Had node 1 sent its first replica to node 0, that would lack room for the second
/// one of node 2, and no step would replace the first.
#[test]
fn restart_of_an_agent_during_the_first_step_costs_no_later_replicas() {
    seeds::check_from(5, 2, 1, |cluster, seed| {
        let setup = Setup { is_ram_tight: true, ..plain_setup(3) };
        let mut trial = trial::prepare_with(cluster, Dice::new(seed), setup);
        trial.restart()?;
        trial.run.is_disturbed = true;
        let saving = trial.run.begin_save(Level::Peer, SAVE_WITHIN);
        os::sleep(Duration::from_micros(250 * seed));
        cluster.stop_agent(2);
        os::sleep(Duration::from_millis(200));
        cluster.start_agent(2);
        trial.run.end_save(Level::Peer, &saving.within(SAVE_WITHIN))?;
        for _ in 0..3 {
            assert!(trial.run.save(Level::Peer)?);
        }
        Ok(())
    });
}

/// The leader tries the kept step twice before the other ranks have seen the first failure.
#[test]
fn full_disk_of_the_leader_holds_up_no_save_of_other_ranks() {
    seeds::check(1, 1, |cluster, seed| {
        let plain = Setup { replicas: 0, keep: Keep::Multiples, ..plain_setup(3) };
        let mut trial = start(cluster, seed, Setup { is_ram_tight: true, ..plain })?;
        disk::set_health(0, disk::Health::Full);
        cluster.state().weather.delay_ms = 20;
        assert!(trial.run.next_step().is_multiple_of(KEEP_EVERY));
        for _ in 0..4 {
            assert!(trial.run.save(Level::Staged)?);
        }
        Ok(())
    });
}

/// A node misses the leader's last news, and asks again only after the leader's agent has freed the run.
#[test]
fn job_closes_although_a_node_has_missed_the_news_of_the_last_step() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { idle: Duration::from_secs(4), ..plain_setup(4) };
        let mut trial = start(cluster, seed, setup)?;
        cluster.state().weather.chunk_time = Duration::from_millis(100);
        let _saving = trial.run.begin_save(Level::Staged, SAVE_WITHIN);
        os::sleep(Duration::from_millis(20));
        cluster.state().weather.one_way = Some((0, 2));
        os::sleep(Duration::from_secs(2));
        trial.clear_faults();
        trial.run.close()
    });
}

/// A thread of the old leader still waits for a frozen node, and the new rank on its node needs its slots.
#[test]
fn start_gets_the_memory_of_a_leader_that_still_sends_to_a_frozen_node() {
    seeds::check_from(3_000_123, 1, 1, trial::run);
}

/// The job has one node, so no rank joins it that would show that the other agents know of it.
#[test]
fn holder_refuses_the_replica_of_a_frozen_job_as_soon_as_its_successor_has_started() {
    seeds::check(8, 1, |cluster, seed| {
        let plain = Setup { nodes_min: 1, disk_every: 1001, ..plain_setup(2) };
        let mut trial = start(cluster, seed, plain)?;
        trial.run.job.kill();
        trial.run.nodes = vec![0];
        trial.restart()?;
        trial.run.save_to_peers()?;
        cluster.freeze(0);
        trial.away.insert(0);
        trial.run.nodes = vec![trial.add_node()];
        os::sleep(2 * GOSSIP);
        let step = trial.run.next_step();
        let frozen = std::mem::replace(&mut trial.run.job, plain.job(cluster, "none", 1));
        cluster.state().weather.delay_ms = 40;
        trial.run.start(3, &trial.away, None, false)?;
        cluster.state().weather.delay_ms = 0;
        trial.bring_back();
        let outcomes = frozen.save(step, None, Level::Peer, GOSSIP).within(GOSSIP);
        assert!(!outcomes.contains(&Ok(true)), "the frozen job has got its replica");
        Ok(())
    });
}

/// The ranks of the first node fetch their shards, while the other ranks send theirs to that node.
#[test]
fn job_with_one_slot_and_no_spare_ram_resumes_from_the_disks_of_other_nodes() {
    seeds::check_from(16, 1, 1, |cluster, seed| {
        let plain =
            Setup { ranks_a_node: 2, spares: 1, racks: 2, is_ram_tight: true, ..plain_setup(3) };
        let mut trial = start(cluster, seed, plain.with_one_slot())?;
        trial.run.close()?;
        trial.lose(0);
        trial.rest(REPAIR_WITHIN)?;
        let nodes = cluster.running();
        nodes.iter().for_each(|node| trial.power_off(*node));
        trial.run.oracle.power_is_cut();
        nodes.iter().for_each(|node| cluster.start_agent(*node));
        trial.restart()?;
        trial.run.save_to_all_tiers()
    });
}

#[test]
fn agent_keeps_the_records_of_only_its_newest_finished_runs() {
    seeds::check(1, 1, |cluster, seed| {
        let setup = Setup { replicas: 0, ..plain_setup(1) };
        let mut trial = start(cluster, seed, setup)?;
        trial.run.close()?;
        let first = std::mem::replace(&mut trial.run, Run::new(cluster, setup, "none", vec![0]));
        for number in 0..36 {
            trial.run = Run::new(cluster, setup, &format!("trial{number}"), vec![0]);
            trial.restart()?;
            trial.run.save_to_all_tiers()?;
            trial.run.close()?;
        }
        os::sleep(Duration::from_secs(15));
        let entries = std::fs::read_dir(cluster.ram(0)).unwrap().flatten();
        assert_eq!(entries.filter(|it| it.path().join("attempts").exists()).count(), 32);
        trial.run = first;
        trial.restart()
    });
}

#[test]
fn tagged_step_outlasts_newer_ones_and_the_loss_of_a_node() {
    seeds::check(1, 1, |cluster, seed| {
        let mut trial = start(cluster, seed, Setup { keep: Keep::Tagged, ..plain_setup(3) })?;
        (0..8).try_for_each(|_| trial.run.save_to_all_tiers())?;
        trial.rest(PROTECT_WITHIN)?;
        assert_eq!(trial.run.oracle.on_two_disks().len(), 2, "the tagged step and the newest one");
        trial.run.job.kill();
        trial.lose(0);
        trial.restart()?;
        (0..3).try_for_each(|_| trial.run.save_to_all_tiers())?;
        trial.check_no_data_is_lost()
    });
}

#[test]
fn files_have_the_simulated_time_in_the_order_of_their_creation() {
    seeds::check(1, 1, |cluster, _| {
        os::sleep(Duration::from_secs(86_400));
        std::fs::create_dir_all(cluster.root()).unwrap();
        let created = |name| File::create(cluster.root().join(name))?.metadata()?.modified();
        let [first, second] = ["first", "second"].map(|name| created(name).unwrap());
        os::sleep(Duration::from_secs(7));
        assert!(first < second && first.elapsed().unwrap().as_secs_f32().round() == 7.0);
        Ok(())
    });
}
