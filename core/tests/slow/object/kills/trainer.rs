//! A rank's life: resume, then save every step until killed. What it was promised goes to a log.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tierkeep::{
    Named, Target,
    checkpointer::Checkpointer,
    config::bucket::Bucket,
    config::retention::Policy,
    persist::save::{Level, Save},
    restore::{gc, reader::Reader},
};

use crate::{
    common::{Model, config, events, read_all, trials::log_line},
    slow::object::servers::{Place, s3_place},
};

/// Longer than any wait of a rank that is well, also where the server stands still for a minute because the
/// machine has other things to do: nothing here is about how long things take.
const LONG: Duration = Duration::from_secs(600);

fn text(name: &str) -> String {
    std::env::var(name).expect(name)
}

fn number(name: &str) -> u64 {
    text(name).parse().expect(name)
}

fn bucket() -> Place {
    s3_place(text("TIERKEEP_TEST_URL"), number("TIERKEEP_TEST_PORT") as u16)
}

pub(super) fn live(place: &Path) {
    let rank = number("TIERKEEP_TEST_RANK") as u32;
    let world = number("TIERKEEP_TEST_WORLD") as u32;
    let steps = number("TIERKEEP_TEST_STEPS");
    let back = number("TIERKEEP_TEST_BACK_TO");
    let lockstep = number("TIERKEEP_TEST_LOCKSTEP") == 1;
    let pause = Duration::from_micros(number("TIERKEEP_TEST_STEP_MICROS"));
    let sizes = [number("TIERKEEP_TEST_BYTES") as usize, 13, 0];
    let ram = PathBuf::from(text("TIERKEEP_TEST_RAM"));
    let mut config = config(&place.join("run"), &ram, rank, world);
    (config.lock_wait, config.attempt_wait, config.slot_wait) = (LONG, LONG, LONG);
    let there = bucket();
    let settings = Bucket::new(&there.url, config.disk_every).expect("bucket");
    config.bucket = Some(Bucket { options: there.options, grace: Duration::ZERO, ..settings });
    let ckpt = Checkpointer::open(config).expect("open");
    let options = match back {
        0 => Target::Newest.strict(),
        step => Target::Rollback(Named::step(step)).strict(),
    };
    let found = ckpt.begin(&options).expect("begin");
    let begun = found.map_or(0, |found| {
        read_all(&found, &sizes).expect("read");
        found.step().0
    });
    log_line(place, rank, &format!("resumed {begun}"));
    let mut open = Vec::new();
    for step in begun + 1..=begun.saturating_add(steps) {
        std::thread::sleep(pause);
        let save = Model::at(rank, &sizes, step).save(&ckpt, step).expect("save");
        if lockstep && save.is_due(Level::Object) {
            let _ = save.poll(Level::Object, false, LONG);
        }
        open.push(save);
        open.retain_mut(|save| is_open(save, place, rank));
        events(&ckpt).iter().for_each(|event| log_line(place, rank, &format!("event {event}")));
    }
    assert!(ckpt.close(LONG, false).expect("close"), "it does not close");
    open.retain_mut(|save| is_open(save, place, rank));
    assert!(open.is_empty(), "closed, and undecided: {open:?}");
    events(&ckpt).iter().for_each(|event| log_line(place, rank, &format!("event {event}")));
    log_line(place, rank, "closed");
}

/// Says what became of a save; whether something still may.
fn is_open(save: &mut Save, place: &Path, rank: u32) -> bool {
    match save.poll(Level::Object, false, Duration::ZERO) {
        Ok(true) => log_line(place, rank, &format!("object {}", save.step())),
        Ok(false) => return true,
        // Not due there, or skipped for a newer one.
        Err(e) if e.chain().contains("skipped for disk because disk_every") => {}
        Err(e) if e.chain().contains("skipped for the bucket") => {}
        Err(e)
            if e.chain().contains("skipped for disk")
                && !matches!(save.poll(Level::Disk, false, Duration::ZERO), Ok(true)) => {}
        Err(e) => log_line(place, rank, &format!("failed {}: {}", save.step(), e.chain())),
    }
    false
}

/// Collects in the bucket for as long as it lives.
pub(super) fn collect(keep_last: &str) {
    let place = bucket();
    let policy = Policy {
        keep_last: keep_last.parse().expect("keep_last"),
        every: 1,
        keep_every: None,
        keep_hours: None,
        abandoned: number("TIERKEEP_TEST_ABANDONED") == 1,
    };
    loop {
        let elsewhere = Path::new("/nowhere");
        let opened = Reader::open_with(Path::new(&place.url), Some(elsewhere), &place.options);
        let reader = match opened {
            Err(e) if e.is_not_found() => continue, // The job has not begun.
            other => other.expect("open"),
        };
        let plan = gc::plan(&reader, &policy).expect("plan");
        gc::collect(&reader, &plan, Duration::ZERO).expect("collect");
        std::thread::sleep(Duration::from_millis(20));
    }
}
