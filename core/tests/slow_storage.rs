//! Writes to a disk or a bucket that take five times their deadline, on simulated time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tierkeep::{
    Checkpointer, Config, Level,
    config::bucket::Bucket,
    testing::hooked::{Hooked, Op},
    tier::{TierKind, retry::ThrottledTier},
    util::clock::SystemClock,
};

use crate::common::{self, Model, Places, gate::broken, time::simulated_time};

const DEADLINE: Duration = Duration::from_secs(2);
const LARGE: [usize; 1] = [40 << 20];
const BYTES_PER_SECOND: u64 = 4 << 20;

#[test]
fn a_restart_waits_for_a_slow_copy_from_ram_to_the_shared_disk() {
    let Some(_time) = simulated_time() else { return };
    let folder = tempfile::tempdir().unwrap();
    let rams = [(); 3].map(|()| common::ram());
    for step in [0, 1] {
        let run = |rank: u32| {
            let config =
                common::config(&folder.path().join("run"), rams[rank as usize].path(), rank, 3);
            let config = Config {
                agent: None,
                disk_every: 1000,
                disk_wait: DEADLINE,
                attempt_wait: DEADLINE,
                ..config
            };
            let ckpt = Checkpointer::open_wrapped(config, &|tier| match tier.kind() {
                TierKind::Disk => {
                    Arc::new(ThrottledTier::new(tier, BYTES_PER_SECOND, Arc::new(SystemClock)))
                }
                _ => tier,
            })
            .unwrap();
            let sizes = if rank == 1 { LARGE } else { [100] };
            assert_eq!(common::resume(&ckpt, &sizes).unwrap(), step);
            if step == 0 {
                common::wait(&Model::at(rank, &sizes, 1).save(&ckpt, 1).unwrap(), Level::Ram);
            }
            ckpt
        };
        std::thread::scope(|scope| {
            [0, 1, 2].map(|rank| scope.spawn(move || run(rank))).map(|rank| rank.join().unwrap())
        });
    }
}

#[test]
fn slow_upload_is_retried_while_it_makes_progress() {
    let Some(_time) = simulated_time() else { return };
    for (failures, succeeds) in [(1, true), (usize::MAX, false)] {
        let places = Places::new();
        let folder = tempfile::tempdir().unwrap();
        let bucket = Bucket::new(&format!("file://{}/run", folder.path().display()), 1).unwrap();
        let bucket =
            Some(Bucket { wait: DEADLINE, bytes_per_second_max: Some(BYTES_PER_SECOND), ..bucket });
        let config = Config { agent: None, bucket, ..places.config_of(0, 1) };
        let ckpt = Checkpointer::open_wrapped(config, &|tier| {
            let puts = AtomicUsize::new(0);
            Arc::new(Hooked::after(tier, move |call| {
                let is_upload = (call.kind, call.op) == (TierKind::Object, Op::Put);
                if is_upload && puts.fetch_add(1, Ordering::Relaxed) < failures {
                    return Err(broken("the answer was lost"));
                }
                Ok(())
            }))
        })
        .unwrap();
        let save = Model::at(0, &LARGE, 1).save(&ckpt, 1).unwrap();
        let result = save.poll(Level::Object, false, 50 * DEADLINE);
        assert_eq!(result.as_ref().ok(), succeeds.then_some(&true), "{result:?}");
    }
}
