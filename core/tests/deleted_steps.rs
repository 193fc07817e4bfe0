//! The user deletes a step's folder while RAM still has the step.

use std::fs;

use tierkeep::{
    checkpointer::Checkpointer,
    config::{Config, bucket::Bucket},
    persist::save::Level,
};

use crate::common::{Model, Places, SMALL, close, events, files, resume, train, wait};

fn config(places: &Places) -> Config {
    Config { keep_last: Some(5), ..places.alone() }
}

/// Saves steps 1 to 3, and ends as a kill does: RAM keeps steps 2 and 3.
fn killed(config: Config) {
    let ckpt = Checkpointer::open(config).unwrap();
    resume(&ckpt, &SMALL).unwrap();
    train(&ckpt, &SMALL, 1..=3);
}

fn folder(places: &Places, step: u64) -> std::path::PathBuf {
    places.destination().join(format!("{step:020}"))
}

fn delete(places: &Places, steps: &[u64]) {
    steps
        .iter()
        .for_each(|step| tierkeep::testing::folders::remove(folder(places, *step)).unwrap());
}

/// Checks the step of a restart and its one warning. Without `words` there must be none.
#[track_caller]
fn restart(config: Config, step: u64, words: &str) -> Checkpointer {
    let ckpt = Checkpointer::open(config).unwrap();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), step);
    let events = events(&ckpt);
    assert_eq!(events.len(), usize::from(!words.is_empty()), "{events:?}");
    assert!(events.concat().contains(words), "{events:?}");
    ckpt
}

#[test]
fn deleted_steps_stay_deleted_through_restarts() {
    for (deleted, left) in [(&[3][..], 2), (&[2, 3], 1)] {
        let places = Places::new();
        killed(config(&places));
        restart(config(&places), 3, "");
        delete(&places, deleted);
        let reader = tierkeep::Reader::open(&places.destination(), Some(places.ram())).unwrap();
        assert_eq!(reader.latest_step().unwrap().unwrap().0, left);
        assert_eq!(reader.choose(&Default::default()).unwrap().0.step.0, left);
        restart(config(&places), left, "step 3 was deleted");
        close(&restart(config(&places), left, ""));
        assert!(deleted.iter().all(|step| !folder(&places, *step).exists()));
    }
}

#[test]
fn manually_deleted_long_term_checkpoint_is_not_recreated_after_a_restart() {
    let places = Places::new();
    let config = || Config { keep_every: Some(2), ..config(&places) };
    killed(config());
    delete(&places, &[2]);
    close(&restart(config(), 3, ""));
    assert!(!folder(&places, 2).exists());
}

#[test]
fn job_resumes_from_ram_if_all_checkpoints_on_disk_were_deleted() {
    let places = Places::new();
    killed(config(&places));
    delete(&places, &[1, 2, 3]);
    restart(config(&places), 3, "rollback_to=0");
    restart(config(&places), 3, "");
}

#[test]
fn job_resumes_from_the_newest_step_if_its_folder_was_replaced_by_an_older_backup() {
    for is_snapshot in [false, true] {
        let places = Places::new();
        killed(config(&places));
        delete(&places, &[3]);
        let run = places.destination();
        let old = places.destination().with_file_name("old");
        if is_snapshot {
            fs::File::open(&run).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        } else {
            fs::rename(&run, &old).unwrap();
            for file in files(&old).iter().filter(|file| old.join(file).is_file()) {
                fs::create_dir_all(run.join(file).parent().unwrap()).unwrap();
                fs::copy(old.join(file), run.join(file)).unwrap();
            }
        }
        restart(config(&places), 3, "older copy. To go back, use restore(state, rollback_to=2)");
    }
}

#[test]
fn job_resumes_from_a_step_in_ram_that_never_reached_the_disk() {
    for (deleted, words) in [(&[][..], ""), (&[4], "rollback_to=2")] {
        let places = Places::new();
        let config = || Config { disk_every: 2, ..config(&places) };
        let ckpt = restart(config(), 0, "");
        train(&ckpt, &SMALL, [2, 4]);
        wait(&Model::at(0, &SMALL, 5).save(&ckpt, 5).unwrap(), Level::Ram);
        drop(ckpt);
        delete(&places, deleted);
        restart(config(), 5, words);
    }
}

#[test]
fn job_can_resume_from_ram_after_retention_deleted_the_disk_copy_of_the_step() {
    let places = Places::new();
    let config = || Config { keep_last: Some(1), keep_every: Some(10), ..places.alone() };
    let ckpt = restart(config(), 0, "");
    train(&ckpt, &SMALL, 10..=12);
    crate::agent::world::until("step 11 is deleted", || !folder(&places, 11).exists());
    drop(ckpt);
    delete(&places, &[12]);
    restart(config(), 11, "step 12 was deleted");
    restart(config(), 11, "");
}

#[test]
fn step_deleted_from_disk_but_still_in_the_bucket_is_resumed_with_a_warning() {
    let places = Places::new();
    let url = format!("file://{}", places.destination().with_file_name("bucket").display());
    let config = || Config { bucket: Some(Bucket::new(&url, 1).unwrap()), ..config(&places) };
    let ckpt = restart(config(), 0, "");
    train(&ckpt, &SMALL, 1..=3);
    close(&ckpt);
    delete(&places, &[3]);
    restart(config(), 3, "the bucket still has it. To go back, use restore(state, rollback_to=2)");
}

#[test]
fn interrupted_deletion_on_disk_does_not_hide_the_step_in_the_bucket() {
    let places = Places::new();
    let url = format!("file://{}", places.destination().with_file_name("bucket").display());
    let config = || Config { bucket: Some(Bucket::new(&url, 1).unwrap()), ..config(&places) };
    let ckpt = restart(config(), 0, "");
    train(&ckpt, &SMALL, [1]);
    close(&ckpt);
    let attempt = fs::read_dir(folder(&places, 1)).unwrap().next().unwrap().unwrap().path();
    fs::write(attempt.join(tierkeep::format::paths::TOMBSTONE), "").unwrap();
    let ckpt = restart(config(), 1, "");
    train(&ckpt, &SMALL, [2]);
    close(&ckpt);
}
