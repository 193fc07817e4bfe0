//! Tests that explore: random histories against a plain model (`reference`, `real`), and the schedules of
//! threads in the state machines of slots and seals (`schedules`).
//!
//! `TIERKEEP_MODEL_CASES` is the number of histories (default 3); 60 times as many schedules run.

mod real;
mod reference;
mod schedules;

use crate::common;
use proptest::{collection::vec, prelude::*, sample::Index};
use real::Job;
use reference::{Run, Settings};

fn cases() -> u32 {
    std::env::var("TIERKEEP_MODEL_CASES").map_or(3, |text| text.parse().unwrap())
}

/// One thing that happens to a run. An `Index` chooses among the checkpoints on disk.
#[derive(Clone, Debug)]
enum Action {
    /// All ranks save the step that comes so many steps later.
    Save(u64),
    Pin(Index),
    Unpin(Index),
    /// The job ends. The next one may have other ranks and settings, and may roll back.
    Restart(End, Settings, Option<Index>),
}

#[derive(Clone, Copy, Debug)]
enum End {
    Close,
    Kill,
    /// Rank 0 has saved one more step, and no other rank has.
    KillInSave,
    /// Memory is lost too.
    Reboot,
}

fn settings() -> impl Strategy<Value = Settings> {
    (1..=3_u32, 1..=3_u64, 1..=3_usize, any::<bool>()).prop_map(
        |(ranks, disk_every, keep_last, keeps_sixth)| Settings {
            ranks,
            disk_every,
            keep_last,
            keep_every: keeps_sixth.then_some(6),
        },
    )
}

fn action() -> impl Strategy<Value = Action> {
    let end = proptest::sample::select(&[End::Close, End::Kill, End::KillInSave, End::Reboot]);
    let rollback = proptest::option::weighted(0.3, any::<Index>());
    prop_oneof![
        8 => (1..=2_u64).prop_map(Action::Save),
        1 => any::<Index>().prop_map(Action::Pin),
        1 => any::<Index>().prop_map(Action::Unpin),
        4 => (end, settings(), rollback).prop_map(|(end, next, to)| Action::Restart(end, next, to)),
    ]
}

fn play(first: Settings, actions: &[Action]) {
    let places = common::Places::new();
    let mut run = Run::new(first);
    let mut job = Job::start(&places, &run, None);
    // Each save has other bytes, also where a rollback makes the job save a step again.
    for (content, action) in (1..).zip(actions) {
        let on_disk = run.on_disk();
        let choose = |index: &Index| (!on_disk.is_empty()).then(|| *index.get(&on_disk));
        match action {
            Action::Save(steps) => {
                let step = run.newest().map_or(0, |(step, _)| step) + steps;
                job.save(step, content);
                run.save(step, content);
            }
            Action::Pin(index) | Action::Unpin(index) => {
                let Some(step) = choose(index) else { continue };
                let pinned = matches!(action, Action::Pin(_));
                job.pin(step, pinned);
                run.pin(step, pinned);
                if !pinned {
                    // Retention of the last save may still run, and see this or not. The next one sees it.
                    let newest = run.newest().map_or(0, |(step, _)| step);
                    let due = (newest + 1).next_multiple_of(run.settings.disk_every);
                    job.save(due, content);
                    run.save(due, content);
                }
            }
            Action::Restart(end, next, to) => {
                match end {
                    End::Close => job.close(),
                    End::KillInSave => job.save_on_first_rank(&run, content),
                    End::Kill | End::Reboot => {}
                }
                drop(job);
                let mut next = *next;
                if let End::Reboot = end {
                    places.wipe_ram();
                    run.lose_memory();
                } else {
                    // A new `keep_every` may rescue a deleted step from a slot, and the model has no slots.
                    next.keep_every = run.settings.keep_every.and(next.keep_every);
                }
                let to = to.as_ref().and_then(choose);
                run.restart(next, to);
                job = Job::start(&places, &run, to);
            }
        }
        job.comes_to(&run);
    }
}

#[test]
fn ram_checkpoint_survives_a_restart_on_fewer_ranks_that_closes_without_saving() {
    let with = |ranks| Settings { ranks, disk_every: 3, keep_last: 1, keep_every: None };
    let restart = |end, ranks| Action::Restart(end, with(ranks), None);
    play(with(3), &[Action::Save(1), restart(End::Kill, 1), restart(End::Close, 3)]);
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_time: 30_000, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn random_operation_sequences_match_the_reference_model(
        first in settings(),
        actions in vec(action(), 1..30),
    ) {
        play(first, &actions);
    }
}
