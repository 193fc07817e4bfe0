//! A start would abandon steps, and its record is refused.

use tierkeep::StartOptions;
use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::time::simulated_time,
    peers::{
        forks::{forked, rollback},
        identity::logged,
        late::{begin, leader},
    },
};

#[test]
fn a_choice_that_cannot_be_recorded_leaves_both_histories_and_logs_no_start() {
    let Some(_time) = simulated_time() else { return };
    let world = forked(&[&[3]]);
    disk::set_health(disk::add_common(world.machine("spare").disk.path()), Health::ReadOnly);
    for how in [StartOptions { fresh: true, ..StartOptions::default() }, rollback(3)] {
        let ckpt = world.open("spare", 1);
        let error = ckpt.begin(&how).map(drop).unwrap_err().chain();
        assert!(error.contains("cannot record that"), "{error}");
        assert_eq!(logged(&ckpt, "fresh"), [""; 0]);
        drop(ckpt);
        let error = begin(leader(&world, "a", 1, 0), &StartOptions::default()).unwrap_err().chain();
        assert!(error.contains("2 histories"), "{error}");
    }
}
