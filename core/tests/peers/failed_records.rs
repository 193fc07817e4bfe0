//! A start cannot write what it has to record.

use tierkeep::Target;

use tierkeep_test_os::disk::{self, Health};

use crate::{
    common::time::simulated_time,
    peers::{
        forks::{forked, rollback},
        identity::logged,
        late_nodes::{begin, leader},
        world::World,
    },
};

#[test]
fn resolving_a_diverged_run_on_a_read_only_disk_fails_and_keeps_both_branches() {
    let Some(_time) = simulated_time() else { return };
    let world = forked(&[&[3]]);
    disk::set_health(disk::add_common(world.machine("spare").disk.path()), Health::ReadOnly);
    for options in [Target::Fresh.strict(), rollback(3)] {
        let ckpt = world.open("spare", 1);
        let error = ckpt.begin(&options).map(drop).unwrap_err().chain();
        assert!(error.contains("cannot record that"), "{error}");
        assert_eq!(logged(&ckpt, "fresh"), [""; 0]);
        drop(ckpt);
        let error = begin(leader(&world, "a", 1, 0), &Target::Newest.strict()).unwrap_err().chain();
        assert!(error.contains("2 histories"), "{error}");
    }
}

#[test]
fn startup_fails_if_the_disk_path_of_the_run_cannot_be_written_to_its_ram_directory() {
    let Some(_time) = simulated_time() else { return };
    let world = World::new(&["a"]);
    std::fs::create_dir_all(world.config("a", 0, 1, 1).ram_dir().join("_disk")).unwrap();
    let error = world.open("a", 1).begin(&Target::Newest.strict()).map(drop).unwrap_err().chain();
    assert!(error.contains("_disk"), "{error}");
}
