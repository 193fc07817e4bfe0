//! Saves that wait for a slot behind slow copies, on simulated time.

use std::time::{Duration, Instant};

use tierkeep::{
    config::{Config, redundancy::Redundancy},
    persist::save::Level,
};

use crate::{
    common::{self, Model, time::simulated_time},
    peers::{PATIENCE, parity::start_with, world::World},
};

/// Rank 1's first replica takes 700 s. Returns whether each rank could save the next step.
fn save_behind_slow_replica(change: impl Fn(&mut Config)) -> Vec<bool> {
    let world = World::without_disk_replicas(&["a", "b"]);
    let job = start_with(&world, &["a", "b"], 2, |config| {
        (config.slots, config.disk_every, config.redundancy) = (1, 1, Redundancy::Copies);
        config.slot_wait = Config::new(&config.destination).unwrap().slot_wait;
        config.peer_wait = Duration::from_secs(120);
        change(config);
    });
    assert_eq!(job.resume(), 0);
    *world.slower_by.lock().unwrap() = Duration::from_secs(49);
    world.slow_links.lock().unwrap().insert("b".into(), Instant::now());
    job.each(|ckpt| {
        let rank = ckpt.config().rank;
        Model::new(rank, &[rank as usize * (13 << 22)]).save(ckpt, 1).unwrap();
        let next = Model::new(rank, &common::SMALL).save(ckpt, 2);
        next.and_then(|save| save.poll(Level::Ram, true, PATIENCE)).unwrap_or(false)
    })
}

#[test]
fn progress_does_not_extend_an_explicit_timeout_for_a_ram_buffer() {
    let Some(_time) = simulated_time() else { return };
    assert_eq!(
        save_behind_slow_replica(|config| config.limit_slot_wait(Duration::from_secs(60))),
        [false; 2]
    );
}

#[test]
fn rank_is_not_timed_out_while_it_waits_for_a_slow_copy_that_makes_progress() {
    let Some(_time) = simulated_time() else { return };
    let world = World::without_disk_replicas(&["a", "b"]);
    let job = start_with(&world, &["a", "b"], 2, |config| {
        // Rank 0 gets one step ahead.
        (config.slots, config.disk_every) = (2 - config.rank as usize, 1);
        (config.redundancy, config.slot_wait) = (Redundancy::Copies, 3 * PATIENCE);
        config.stragglers_wait = Duration::from_secs(2);
    });
    assert_eq!(job.resume(), 0);
    world.slow_links.lock().unwrap().insert("b".into(), Instant::now());
    job.each(|ckpt| {
        let rank = ckpt.config().rank;
        Model::new(rank, &[rank as usize * (6 << 22)]).save(ckpt, 1).unwrap();
        let saves = [2, 3].map(|step| Model::new(rank, &common::SMALL).save(ckpt, step).unwrap());
        saves.iter().for_each(|save| common::wait(save, Level::Ram));
    });
}

mod long {
    use super::*;

    #[test]
    fn progress_of_any_rank_extends_the_default_wait_for_a_ram_buffer() {
        let Some(_time) = simulated_time() else { return };
        assert_eq!(save_behind_slow_replica(|_| ()), [true; 2]);
    }
}
