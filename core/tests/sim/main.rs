//! Whole clusters in one process: real agents and real ranks on simulated time, network and disks, with
//! faults that a seed chooses. An oracle knows what was acknowledged.
//! See docs/contributing/simulation.md.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Tests.
#![allow(clippy::print_stdout, unreachable_pub)]

/// Prints a line of a trial's story, with the simulated time.
macro_rules! note {
    ($($text:tt)*) => { println!("{:10.6} {}", $crate::os::now().as_secs_f64(), format!($($text)*)) };
}

/// The same for a kind of fault or event. The summary of all seeds counts them.
macro_rules! happens {
    ($($text:tt)*) => { note!("happens: {}", format!($($text)*)) };
}

mod bucket;
mod claims;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod faults;
mod found_by_seeds;
mod job;
mod large;
mod loss;
mod stand_in;
mod network;
mod oracle;
mod requeue;
mod run;
mod seeds;
mod setup;
mod trial;

use tierkeep_test_os::{self as os, dice};

#[global_allocator]
static HEAP: os::heap::Counting = os::heap::Counting;

/// For `make test`: about 6 CPU seconds in all.
mod few_seeds {
    use super::*;

    #[test]
    fn faults() {
        seeds::check(1, 1, trial::run);
    }

    #[test]
    fn requeues() {
        seeds::check(2, 1, requeue::run);
    }

    #[test]
    fn retention() {
        seeds::check(1, 1, requeue::retention::run);
    }

    #[test]
    fn status() {
        seeds::check(1, 1, claims::run);
    }
}

/// For CI: about 50 CPU seconds in all. `make test-long` runs thousands of seeds.
mod slow {
    use super::*;

    /// Repeats none of `few_seeds`.
    const FIRST: u64 = 3;

    #[test]
    fn job_resumes_from_an_acknowledged_step_under_random_faults() {
        seeds::check_from(FIRST, 4, usize::MAX, trial::run);
    }

    #[test]
    fn requeued_job_follows_the_resume_policy() {
        seeds::check_from(FIRST, 4, usize::MAX, requeue::run);
    }

    #[test]
    fn tiers_hold_exactly_the_steps_that_retention_keeps() {
        seeds::check_from(FIRST, 2, usize::MAX, requeue::retention::run);
    }

    #[test]
    fn tiers_run_at_their_own_speeds() {
        seeds::check(1, 1, requeue::speeds::run);
    }

    #[test]
    fn last_step_before_a_stop_waits_for_no_slower_tier() {
        seeds::check_from(FIRST, 6, usize::MAX, requeue::speeds::run_stop);
    }

    #[test]
    fn kept_step_that_waits_for_a_slow_disk_survives_a_lost_node() {
        seeds::check_from(FIRST, 4, usize::MAX, requeue::speeds::run_loss);
    }

    #[test]
    fn steps_that_wait_for_slow_disk_replicas_are_not_lost() {
        seeds::check_from(FIRST, 4, usize::MAX, requeue::slow_replicas::run);
    }

    #[test]
    fn job_with_one_more_tier_is_no_less_safe() {
        use requeue::one_more_tier::{judge, run};
        seeds::check_pairs(FIRST, 4, run, judge);
    }

    #[test]
    fn job_whose_replicas_are_slow_is_no_less_safe_than_one_without() {
        use requeue::one_more_tier::{judge, run_replicas};
        seeds::check_pairs(FIRST, 2, run_replicas, judge);
    }

    #[test]
    fn hanging_file_server_costs_no_step_in_ram() {
        seeds::check(4, usize::MAX, requeue::optional_parts::run_hang);
    }

    #[test]
    fn job_with_default_agents_stores_no_less_than_one_without() {
        use requeue::optional_parts::{judge, run_partition};
        seeds::check_pairs(1, 2, run_partition, judge);
    }

    #[test]
    fn step_that_status_shows_as_recoverable_can_really_be_resumed() {
        seeds::check_from(FIRST, 3, usize::MAX, claims::run);
    }

    #[test]
    fn simulation_is_deterministic_for_a_given_seed() {
        seeds::run_if_child(trial::run);
        let stories = [1, 2].map(|seed| (seeds::story(seed, 0), seeds::story(seed, 1)));
        for (first, second) in &stories {
            assert!(first.contains("fingerprint"), "{first}");
            assert_eq!(first, second);
        }
        assert_ne!(stories[0], stories[1]);
    }

    #[test]
    fn a_large_job_saves_through_relays_and_resumes_without_many_nodes() {
        // One at a time, because 10,000 nodes take most of the threads that Linux allows by default.
        seeds::check(1, 1, large::run);
    }
}

#[test]
fn host_with_a_fast_clock_spares_the_staging_file_of_another_host() {
    use tierkeep::{ids::Rank, tier::disk::DiskTier};
    seeds::check(1, 1, |cluster, _| {
        let run = cluster.destination(cluster.add(0), "run");
        let file = run.join("_staging/record.4194305-00000000-0.part");
        std::fs::create_dir_all(run.join("_staging")).unwrap();
        std::fs::write(&file, "").unwrap();
        os::process::skew(&[0], 1_000_000_000);
        DiskTier::reader(&run).sweep(Rank(0), false).unwrap();
        if file.exists() { Ok(()) } else { Err("the file is deleted".into()) }
    });
}

/// Two threads read a counter and then increment it, each in a lock section of its own. Neither ever waits.
#[test]
fn another_thread_can_run_between_two_lock_sections() {
    use tierkeep::util::notify::Notifier;
    fn count_races(counter: &Notifier) -> usize {
        let mut races = 0;
        for _ in 0..5000 {
            let before = counter.seen();
            counter.notify();
            races += usize::from(counter.seen() != before + 1);
        }
        races
    }
    seeds::check(1, 1, |cluster, _| {
        let process = os::process::Process::spawn(cluster.add(0), Notifier::default);
        let races_of_two_threads = || {
            let calls = [process.call(count_races), process.call(count_races)];
            calls.iter().map(|call| call.until(cluster::NEVER).unwrap()).sum::<usize>()
        };
        assert!(races_of_two_threads() > 0, "no thread was preempted at a lock");
        os::locks::preempt_once_in(0);
        assert_eq!(races_of_two_threads(), 0, "the threads switch for another reason");
        Ok(())
    });
}

/// A simulation whose disks and processes forgive everything would find nothing.
#[test]
fn simulated_power_loss_keeps_only_synced_data() {
    use std::{fs, time::Duration};
    seeds::check(1, 1, |cluster, _| {
        let node = cluster.add(0);
        cluster.start_agent(node);
        let disk = cluster.disk(node);
        let written = cluster.agent(node).call(move |_| {
            let sync = |name| fs::File::open(disk.join(name)).unwrap().sync_all().unwrap();
            let write = |name| fs::write(disk.join(name), name).unwrap();
            ["whole", "empty", "deleted"].into_iter().for_each(write);
            ["whole", "deleted", "."].into_iter().for_each(sync);
            write("unnamed");
            sync("unnamed");
            fs::remove_file(disk.join("deleted")).unwrap();
        });
        written.until(Duration::from_secs(1)).unwrap();
        cluster.power_off(node);
        let left = ["whole", "empty", "deleted", "unnamed"]
            .map(|name| fs::read_to_string(cluster.disk(node).join(name)).ok());
        assert_eq!(
            left.each_ref().map(Option::as_deref),
            [Some("whole"), Some(""), Some("deleted"), None]
        );

        Ok(())
    });
}

/// A node outside the job gets its run directory from the first file that another node sends it.
#[test]
fn a_run_directory_that_a_write_creates_survives_a_power_loss() {
    use tierkeep::tier::{Tier, disk::DiskTier};
    seeds::check(1, 1, |cluster, _| {
        let node = cluster.add(0);
        cluster.start_agent(node);
        let run = cluster.destination(node, "runs/first");
        let file = run.join("_roster/file");
        let write = move |_: &_| DiskTier::reader(&run).create("_roster/file", b"1").is_ok();
        assert_eq!(cluster.agent(node).call(write).until(cluster::GOSSIP), Some(true));
        cluster.power_off(node);
        if file.exists() { Ok(()) } else { Err("the run's directory is lost".into()) }
    });
}

/// An oracle that forgives everything would find nothing either.
#[test]
fn simulation_forbids_starting_over_after_a_power_cut_and_a_dead_node() {
    use oracle::{Nodes, Oracle, Permission};
    for (disk_replicas, is_strict) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut oracle = Oracle::new(1, disk_replicas, is_strict);
        let nobody = Nodes::new();
        oracle.save_begins(64);
        oracle.acknowledged(tierkeep::persist::save::Level::Disk, [0, 1, 2].into());
        oracle.disks_have_caught_up(true);
        (0..3).for_each(|node| oracle.loses_ram(node));
        oracle.loses_disk(2);
        oracle.has_warned = true;
        assert!(oracle.resumes(0, Permission::None, &nobody).is_err());
        assert!(oracle.resumes(0, Permission::AcceptOlder, &nobody).is_err());
        assert_eq!(oracle.may_refuse(Permission::AcceptOlder, &nobody), disk_replicas == 0);
        assert_eq!(oracle.resumes(0, Permission::Fresh, &nobody).is_ok(), disk_replicas == 0);
    }
}
