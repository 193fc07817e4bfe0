//! Drives the planner, its estimates and the timeline with simulated steps, copies and failures.
#![allow(clippy::print_stdout)]

use std::path::Path;

use super::{
    intervals::{Estimates, FREE_SHARE, SLOWDOWN},
    planner::Planner,
};
use crate::{
    catalog::timeline::{End, Start, Timeline, experience::LostWork},
    cluster::decisions::plans::Depth,
    config::{Config, bucket::Bucket},
    ids::Id,
};

const DAY: f64 = 86_400.0;
const GB: u64 = 1_000_000_000;

/// Seconds for a step, a stall, a write to the first durable tier and an upload from there, the size of a
/// shard, and the user's daily limit.
#[derive(Clone, Copy, Debug)]
struct Job {
    step: f64,
    stall: f64,
    write: f64,
    upload: f64,
    bytes: u64,
    limit: Option<u64>,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The steps that count in the end.
    steps: f64,
    /// How many checkpoints have reached the last tier.
    writes: usize,
    /// The last start's warning about the daily limit.
    warning: Option<String>,
}

/// Its limit allows one write an hour.
const LARGE: Job = Job {
    step: 10.0,
    stall: 2.0,
    write: 100.0,
    upload: 0.0,
    bytes: 42 * GB,
    limit: Some(1000 * GB),
};
const SMALL: Job = Job { step: 1.0, stall: 0.16, write: 2.2, upload: 0.0, bytes: GB, limit: None };

/// How long a start lasts, and the nearest tier that survives its end.
type Life = (f64, Depth);

/// Lives with an exponential distribution, whose ends take turns.
fn lives(count: usize, mean: f64, ends: &[Depth]) -> Vec<Life> {
    let mut seed = 1_u64;
    let mut random = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((seed >> 11) + 1) as f64 / (1_u64 << 53) as f64
    };
    ends.iter().cycle().take(count).map(|end| (-mean * random().ln(), *end)).collect()
}

fn config() -> Config {
    Config { world: 64, ..Config::new(Path::new("/run")).unwrap() }
}

impl Job {
    fn estimates(&self) -> Estimates {
        Estimates { bytes: self.bytes, bytes_per_day_max: [self.limit; 2], ..Estimates::default() }
    }

    /// The time from a save until `tier` has it.
    fn delay(&self, tier: Depth) -> f64 {
        [0.0, self.write, self.write + self.upload][tier as usize]
    }

    /// One start. Returns the time, the step and the depth of each save, and the number of plans.
    fn run(
        &self,
        config: &Config,
        known: Estimates,
        seconds: f64,
    ) -> (Vec<(f64, u64, Depth)>, u64) {
        self.run_after(LostWork::default(), config, known, seconds)
    }

    fn run_after(
        &self,
        lost_work: LostWork,
        config: &Config,
        mut known: Estimates,
        seconds: f64,
    ) -> (Vec<(f64, u64, Depth)>, u64) {
        let mut planner = Planner::new(Some(0));
        let mut saves = Vec::new();
        let mut now = 0.0;
        let mut step = 0;
        planner.lost_work = lost_work;
        while now < seconds {
            now += (planner.next - step) as f64 * self.step;
            step = planner.next;
            planner.intervals = Some(known.current(config, now));
            let plan = planner.propose(config, step, now);
            planner.follow(&plan, now);
            let Some(depth) = plan.save else { continue };
            now += self.stall;
            planner.was_saved(step, depth, now);
            saves.push((now, step, depth));
            known.stalls = vec![self.stall];
            if depth > Depth::Ram {
                known.copies[1 + usize::from(config.is_bucket_only())] = self.write;
            }
            if depth == Depth::Bucket && self.upload > 0.0 {
                known.copies[2] = self.upload;
            }
            now += SLOWDOWN * self.delay(depth);
        }
        (saves, planner.number)
    }

    fn automatic(&self, config: &Config, lives: &[Life]) -> Outcome {
        let mut timeline = Timeline::new(Id([1; 16]));
        let mut parent = (0, 0);
        let mut tier = "ram";
        let mut outcome = Outcome::default();
        for (attempt, (seconds, needs)) in (1..).zip(lives.iter().copied()) {
            let tiers = [tier.into()].into();
            timeline.starts.push(Start {
                attempt,
                tiers,
                parent: Some(parent),
                ..Start::default()
            });
            let known = Estimates { earlier: timeline.experience(attempt), ..self.estimates() };
            outcome.warning = known.limit_warning(config, 0.0);
            let (saves, _) =
                self.run_after(timeline.lost_work(parent, attempt), config, known, seconds);
            let survives =
                |it: &&(f64, u64, Depth)| it.2 >= needs && it.0 + self.delay(needs) <= seconds;
            outcome.writes +=
                saves.iter().filter(survives).filter(|it| it.2 == Depth::Bucket).count();
            let stalls = saves.len() as f64 * self.stall;
            let start = timeline.starts.last_mut().unwrap();
            start.step = parent.1 + ((seconds - stalls) / self.step) as u64;
            start.saves = saves.len() as u64;
            start.stall_us = (1e6 * stalls) as u64;
            start.training_us = (1e6 * (seconds - stalls)) as u64;
            if let Some(newest) = saves.iter().rfind(survives) {
                parent = (attempt, parent.1 + newest.1);
            }
            tier = ["ram", "disk", "object"][needs as usize];
        }
        Outcome { steps: parent.1 as f64, ..outcome }
    }

    /// The same with fixed numbers of steps for RAM, the first durable tier and the upload. 0 if a tier
    /// cannot keep up.
    fn fixed(&self, lives: &[Life], every: [f64; 3]) -> f64 {
        let costs = [self.stall, SLOWDOWN * self.write, SLOWDOWN * self.upload];
        let step =
            self.step + costs.iter().zip(every).map(|(cost, steps)| cost / steps).sum::<f64>();
        if every[1] * step < self.write || every[2] * step < self.upload {
            return 0.0;
        }
        let kept = |&(seconds, needs): &Life| {
            let steps = every[needs as usize];
            ((seconds - self.delay(needs)).max(0.0) / (steps * step)).floor() * steps
        };
        lives.iter().map(kept).sum()
    }

    /// The shares of the time that the default schedule loses, and the best fixed one in hindsight.
    fn losses(&self, config: &Config, lives: &[Life]) -> (f64, f64) {
        let ladder = |count: i32| (0..count).map(|power| 1.25_f64.powi(power).round());
        let mut best = 0.0_f64;
        for ram in ladder(30) {
            for disk in ladder(30).map(|nth| nth * ram) {
                for nth in ladder(if self.upload > 0.0 { 20 } else { 1 }) {
                    best = best.max(self.fixed(lives, [ram, disk, nth * disk]));
                }
            }
        }
        let total: f64 = lives.iter().map(|it| it.0).sum();
        let lost = |steps: f64| 1.0 - steps * self.step / total;
        (lost(self.automatic(config, lives).steps), lost(best))
    }
}

/// Checks each set-up with slow and fast storage, for these gigabytes a rank and mean minutes of a life.
fn check_grid(sizes: &[f64], minutes: &[f64]) {
    let bucket = Bucket::new("file:///bucket/run", 1).ok();
    let both = Config { bucket, ..config() };
    let only_bucket = Config { destination: "file:///bucket/run".into(), ..both.clone() };
    let ram = Depth::Ram;
    let disk = Depth::Disk;
    let object = Depth::Bucket;
    let set_ups: [(&str, &Config, &[Depth]); 6] = [
        ("folder, crashes", &config(), &[ram, ram, ram, disk]),
        ("folder, spot", &config(), &[disk]),
        ("bucket, crashes", &only_bucket, &[ram, ram, ram, object]),
        ("bucket, spot", &only_bucket, &[object]),
        ("both, crashes", &both, &[ram, disk, ram, object]),
        ("both, spot", &both, &[object]),
    ];
    let mut misses = Vec::new();
    for (name, config, ends) in set_ups {
        for (size, minutes) in sizes.iter().flat_map(|it| minutes.iter().map(move |m| (it, m))) {
            // In GB/s: the copy to RAM, a write to disk, and an upload.
            for (speed, [copy, write, upload]) in
                [("slow", [2.0, 0.2, 0.05]), ("fast", [10.0, 2.0, 1.0])]
            {
                let write = 0.02 + size / write;
                let upload = 0.5 + size / upload;
                let job = Job {
                    step: (minutes / 100.0).max(1.0),
                    stall: 0.005 + size / copy,
                    write: if config.is_bucket_only() { upload } else { write },
                    upload: if std::ptr::eq(config, &raw const both) { upload } else { 0.0 },
                    bytes: (1e9 * size) as u64,
                    limit: None,
                };
                let (auto, best) = job.losses(config, &lives(100, 60.0 * minutes, ends));
                let line = format!(
                    "{name}, {speed}, {size} GB, lives of {minutes} min: {:.3}% / {:.3}% = {:.2}",
                    100.0 * auto,
                    100.0 * best,
                    auto / best
                );
                println!("{line}");
                // The schedule spends a thousandth of the time on purpose.
                misses.extend((auto > 1.25 * best + FREE_SHARE).then_some(line));
            }
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn default_schedule_loses_nearly_as_little_as_the_best_fixed_one() {
    check_grid(&[0.1, 14.0], &[8.0]);
}

#[test]
#[ignore = "takes minutes: `make test-long` runs it"]
fn default_schedule_loses_nearly_as_little_in_the_full_grid() {
    check_grid(&[0.1, 1.0, 14.0, 80.0], &[5.0, 60.0, 1440.0, 10_080.0]);
}

#[test]
fn rank_without_intervals_plans_again_at_the_next_step() {
    let mut planner = Planner::new(Some(0));
    planner.follow(&planner.propose(&config(), 1, 0.2), 0.2);
    assert_eq!(planner.propose(&config(), 2, 0.4).next, 3);
}

#[test]
fn crash_loop_does_not_lift_the_default_limit() {
    let job = Job { limit: None, ..LARGE };
    let outcome = job.automatic(&config(), &[(600.0, Depth::Ram); 144]);
    assert!(outcome.writes <= 24, "{outcome:?}");
}

#[test]
fn steps_of_a_millisecond_need_few_plans_and_steps_of_ten_minutes_are_all_saved() {
    let (saves, plans) = Job { step: 0.001, ..SMALL }.run(&config(), SMALL.estimates(), 3600.0);
    // In its first hour, the run spends between 0.5 and 1 % on saves. It plans about once a second.
    let share = SMALL.stall * saves.len() as f64 / 3600.0;
    assert!((0.005..0.01).contains(&share) && plans < 4500, "{} saves, {plans} plans", saves.len());
    let (saves, plans) = Job { step: 600.0, ..SMALL }.run(&config(), SMALL.estimates(), 6000.0);
    assert_eq!((saves.len(), plans), (10, 10));
}

#[test]
fn single_process_notices_at_once_that_its_steps_have_become_slow() {
    let mut planner = Planner::new(Some(0));
    planner.next = 1000;
    let lone = Config { world: 1, ..config() };
    assert!(planner.needs_plan(&lone, 1, 600.0) && !planner.needs_plan(&lone, 1, 0.001));
    assert!(!planner.needs_plan(&config(), 1, 600.0));
}

#[test]
fn slow_steps_make_a_plan_late_but_one_pause_does_not() {
    let mut planner = Planner::new(Some(0));
    planner.next = 1000;
    assert!(!planner.is_late(1, 600.0) && !planner.is_late(2, 600.1));
    assert!(planner.is_late(3, 1200.0));
}

#[test]
fn automatic_schedule_respects_the_limits_of_disk_and_bucket() {
    let config = Config { bucket: Some(Bucket::new("file:///bucket/run", 1).unwrap()), ..config() };
    let known =
        Estimates { bytes_per_day_max: [Some(100 * GB), Some(10 * GB)], ..SMALL.estimates() };
    let (saves, _) = SMALL.run(&config, known, DAY);
    let count = |depth| saves.iter().filter(|it| it.2 >= depth).count();
    assert!((90..=100).contains(&count(Depth::Disk)) && (8..=10).contains(&count(Depth::Bucket)));
    assert!(count(Depth::Ram) > 400);
}

#[test]
fn requested_stop_does_not_count_as_a_failure() {
    let mut timeline = Timeline::new(Id([1; 16]));
    let ends = [Some(End::Closed), Some(End::Failed), None, Some(End::Closed)];
    timeline.starts.extend(ends.map(|end| Start { end, step: 1, ..Start::default() }));
    assert_eq!(timeline.experience(1).failures, [2, 0, 0]);
}

#[test]
fn job_that_another_tool_has_resumed_plans_again_within_a_few_steps() {
    let mut planner = Planner::new(None);
    planner.intervals = Some([60.0; 3]);
    assert_eq!(planner.propose(&config(), 100_000, 30.0).next, 100_001);
}

#[test]
fn machines_that_live_for_less_than_an_interval_make_progress_within_the_limit() {
    let bucket = Bucket::new("file:///bucket/run", 1).ok();
    for config in [config(), Config { bucket, ..config() }] {
        // The first is too short for a write that begins halfway. Some others divide the interval.
        for seconds in [190.0, 600.0, 1210.0, 1815.0, 2400.0, 3600.0, 3700.0] {
            let outcome =
                LARGE.automatic(&config, &vec![(seconds, Depth::Bucket); (DAY / seconds) as usize]);
            let kept_by_write = outcome.steps * LARGE.step / outcome.writes as f64;
            assert!((11..=24).contains(&outcome.writes), "{seconds} s: {outcome:?}");
            assert!(kept_by_write > seconds / 4.0, "{seconds} s: {outcome:?}");
        }
    }
}

#[test]
fn warning_gives_the_share_of_training_that_the_daily_limit_has_cost() {
    let unlimited = Job { limit: None, ..LARGE };
    for hours in [1.0, 4.0] {
        // The quantiles of an exponential distribution, shuffled.
        let life = |index: u32| -3600.0 * hours * ((f64::from(index * 7 % 30) + 0.5) / 30.0).ln();
        let lives: Vec<_> = (0..60).map(|index| (life(index), Depth::Disk)).collect();
        let [limited, free] = [LARGE, unlimited].map(|job| job.automatic(&config(), &lives));
        let total: f64 = lives.iter().map(|it| it.0).sum();
        let lost = 100.0 * (free.steps - limited.steps) * LARGE.step / total;
        let text = limited.warning.unwrap();
        let share: f64 = text.split(' ').find_map(|it| it.strip_suffix('%')?.parse().ok()).unwrap();
        println!("{lost:.1}% were lost. {text}");
        assert!((0.6..1.6).contains(&(share / lost)));
        assert!(text.contains("raise disk_bytes_per_day_max") && !text.contains("object"));
        assert_eq!(free.warning, None);
    }
    assert_eq!(LARGE.automatic(&config(), &[(60.0, Depth::Ram); 5]).warning, None);
}

#[test]
fn host_that_runs_ahead_of_its_device_still_plans_every_few_steps() {
    let config = config();
    let mut planner = Planner::new(Some(0));
    let mut furthest = 0;
    while planner.next < 1000 {
        let step = planner.next;
        // A step takes 2 s, but the host waits for its device only at every tenth one.
        let now = (step / 10 * 20) as f64 + (step % 10) as f64 / 1000.0;
        let plan = planner.propose_no_save(&config, step, now);
        planner.follow(&plan, now);
        if step >= 50 {
            furthest = furthest.max(plan.next - step);
        }
    }
    assert!(furthest <= 4, "{furthest}");
}

#[test]
fn save_that_is_nearly_free_is_frequent_and_one_that_is_not_follows_the_failures() {
    let interval = |stall: f64| {
        Estimates { stalls: vec![stall], bytes: 1, ..SMALL.estimates() }.current(&config(), DAY)[0]
    };
    assert!((0.1..0.3).contains(&interval(0.0002)), "{}", interval(0.0002));
    assert!((400.0..600.0).contains(&interval(1.0)), "{}", interval(1.0));
}

#[test]
fn young_run_spends_at_most_a_hundredth_on_protection_against_an_early_failure() {
    for (stall, age) in
        [(0.0005, 3.0), (0.004, 30.0), (0.004, 600.0), (0.25, 600.0), (0.25, 7200.0)]
    {
        let known = Estimates { stalls: vec![stall], bytes: 1, ..SMALL.estimates() };
        let interval = known.current(&config(), age)[0];
        // Young's interval for a failure after as much time again.
        let best = (2.0 * stall * age).sqrt();
        assert!(interval <= best.max(100.0 * stall), "{stall} {age}: {interval}");
        assert!(stall / interval <= 0.010_001, "{stall} {age}: {interval}");
    }
}
