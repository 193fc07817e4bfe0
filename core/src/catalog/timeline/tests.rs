use super::*;

const SECOND: u64 = 1_000_000;

/// A process that is 5 s old at second `began`, takes 2 s to resume, 1 s a step and 3 s for all its saves.
fn start(attempt: u32, parent: Option<(u32, u64)>, began: u64, steps: u64) -> Start {
    let first = parent.map_or(0, |(_, step)| step);
    Start {
        attempt,
        parent,
        measured: true,
        began_unix_ms: 1000 * began,
        last_unix_ms: 1000 * (began + 5 + steps),
        launch_us: 5 * SECOND,
        resume_us: SECOND,
        training_us: (1 + steps) * SECOND,
        stall_us: 3 * SECOND,
        step: first + steps,
        points: vec![(first + 1, 2 * SECOND)],
        ..Start::default()
    }
}

fn timeline(starts: impl Into<Vec<Start>>) -> Timeline {
    let mut all = Timeline::new(Id([1; 16]));
    all.merge(Timeline { starts: starts.into(), ..all.clone() });
    all
}

fn categories(all: &Timeline) -> [u64; 6] {
    let Times { training, save_stalls, repeated_steps, restarts, downtime, unknown } = all.total();
    [training, save_stalls, repeated_steps, restarts, downtime, unknown].map(|it| it.round() as u64)
}

#[test]
fn wall_time_is_split_into_training_and_losses() {
    let all = timeline([start(1, None, 0, 25), start(2, Some((1, 20)), 100, 30)]);
    assert_eq!(categories(&all), [50, 6, 5, 9, 65, 0]);
    assert_eq!((all.total().wall(), all.split()[1].steps_lost), (135.0, Some(5)));
}

#[test]
fn rollback_turns_the_abandoned_steps_of_all_starts_into_repeated_ones() {
    let all = timeline([
        start(1, None, 0, 20),
        start(2, Some((1, 20)), 30, 20),
        start(3, Some((1, 10)), 60, 5),
    ]);
    assert_eq!(categories(&all), [15, 9, 30, 16, 0, 0]);
}

#[test]
fn steps_after_the_last_record_of_a_lost_node_count_as_training() {
    let all = timeline([start(1, None, 0, 10), start(2, Some((1, 20)), 100, 30)]);
    assert_eq!(categories(&all), [50, 6, 0, 9, 70, 0]);
}

#[test]
fn start_of_a_finished_job_adds_no_time_unless_training_goes_on() {
    let first = start(1, None, 0, 25);
    let idle = Start { end: Some(End::Closed), points: vec![], ..start(2, Some((1, 25)), 900, 0) };
    let finished = timeline([first.clone(), idle.clone()]);
    assert_eq!(categories(&finished), categories(&timeline([first.clone()])));
    assert!(timeline([first, idle, start(3, Some((2, 25)), 1000, 5)]).total().downtime > 900.0);
}

#[test]
fn clock_that_jumps_changes_no_time_within_a_start() {
    let jumped = Start { last_unix_ms: 86_400_000, ..start(1, None, 0, 25) };
    let all = timeline([jumped, start(2, Some((1, 20)), 100, 30)]);
    assert_eq!((categories(&all), all.split()[0].overlaps), ([50, 6, 5, 4, 0, 0], true));
}

#[test]
fn time_of_a_start_without_a_record_is_unknown() {
    let all = timeline([start(1, None, 0, 25), start(3, Some((2, 60)), 100, 30)]);
    assert_eq!((categories(&all), all.split()[1].steps_lost), ([55, 6, 0, 9, 0, 65], None));
}

#[test]
fn timeline_of_many_starts_is_bounded_and_keeps_its_sums() {
    let nth =
        |n: u32| start(n + 1, (n > 0).then_some((n, 20 * u64::from(n))), 100 * u64::from(n), 25);
    let full = timeline(Vec::from_iter((0..300).map(nth)));
    let mut trimmed = timeline([]);
    for number in 0..300 {
        trimmed.merge(timeline([nth(number / 2), nth(number)]));
        trimmed.trim();
    }
    assert_eq!((trimmed.starts.len(), trimmed.unlisted()), (STARTS_MAX, (200, 0)));
    assert_eq!(categories(&trimmed), categories(&full));
    trimmed.merge(timeline([Start { fresh: true, ..start(301, None, 50_000, 7) }]));
    assert_eq!((categories(&trimmed), trimmed.unlisted()), ([7, 3, 0, 2, 0, 0], (0, 0)));
}
