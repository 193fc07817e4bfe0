//! Chooses each tier's interval by Young's formula: the square root of twice the cost of a checkpoint times
//! the mean time between the failures that need it. The optimum is flat, so rough estimates are enough.
//!
//! # Invariants
//!
//! - A durable tier's interval is never shorter than the user's limit in bytes a day allows, nor than its
//!   last copy. The default limits spare disks and bills, and yield where they would cost training.
//! - A slower tier never has a shorter interval than a faster one.

use crate::{
    catalog::timeline::experience::Experience, cluster::decisions::plans::Intervals, config::Config,
};

const HOUR: f64 = 3600.0;

/// Before its first failure, a job is assumed to fail once in this time, and once more for each 1,000 ranks.
const ASSUMED_LIFETIME: f64 = 8.0 * HOUR;

/// That assumption weighs as much as this many seconds of training.
const ASSUMED_FOR: f64 = 60.0;

/// By tier: the assumed share of the failures that need it.
const ASSUMED_SHARE: [f64; 3] = [1.0, 0.5, 0.1];

/// The share of a background copy's time that training loses. benches/suite has about half of this.
pub(super) const SLOWDOWN: f64 = 0.05;

/// The default limits for the disk and the bucket: an interval, and bytes a day.
const SHORTEST: [f64; 2] = [10.0, 60.0];
const BYTES_PER_DAY: u64 = 1_000_000_000_000;

/// How far the default limits may stretch the best interval. That loses under 3 % more work.
const STRETCH_MAX: f64 = 1.25;

/// Until a copy to the disk or the bucket is measured: its latency, and its bytes per second.
const ASSUMED_COPY: [(f64, f64); 2] = [(0.01, 1e9), (0.1, 2e8)];

/// Saves that take this share of the time are free for all purposes, however rare failures are.
pub(super) const FREE_SHARE: f64 = 0.001;

/// The most that a young run spends on saves beyond those that the expected failures justify.
const YOUNG_RUN_SHARE: f64 = 0.01;

/// No save takes less, even if a coarse clock says so.
const COST_MIN: f64 = 1e-4;

/// The share of the training time that the user's limits may cost without a warning, and the default limits
/// while failures are only assumed.
const LIMIT_COST_MAX: f64 = 0.05;

/// What the intervals depend on. Arrays are by `Depth`, and times in seconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Estimates {
    pub(super) earlier: Experience,
    /// The size of this rank's shard.
    pub(super) bytes: u64,
    /// The stalls of the last few saves.
    pub(super) stalls: Vec<f64>,
    /// The time of the last copy to other nodes, to disk and to the bucket.
    pub(super) copies: [f64; 3],
    /// The user's limits for the disk and the bucket.
    pub(super) bytes_per_day_max: [Option<u64>; 2],
    /// A slow disk gets a further slot.
    pub(super) has_spare_memory: bool,
}

impl Estimates {
    /// The lower median, because the first save also allocates memory.
    fn stall(&self) -> f64 {
        let mut all = self.stalls.clone();
        all.extend(self.earlier.stall.filter(|_| all.len() < 2));
        all.sort_by(f64::total_cmp);
        all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or(self.bytes as f64 / 2e9)
    }

    /// What training loses by a save to RAM and its copy to other nodes.
    fn cost(&self) -> f64 {
        (self.stall() + SLOWDOWN * self.copies[0]).max(COST_MIN)
    }

    /// The mean time between failures, after this start has run for `uptime`.
    fn lifetime(&self, config: &Config, uptime: f64) -> f64 {
        let assumed = assumed_lifetime(config);
        let seconds = self.earlier.seconds + uptime;
        match self.earlier.failures[0] {
            0 => assumed + seconds,
            count => (ASSUMED_FOR + seconds) / (ASSUMED_FOR / assumed + f64::from(count)),
        }
    }

    /// The shortest interval that the daily limit of the disk (1) or the bucket (2) allows.
    fn limit(&self, tier: usize) -> f64 {
        let bytes_per_day = self.bytes_per_day_max[tier - 1].unwrap_or(BYTES_PER_DAY);
        24.0 * HOUR * self.bytes as f64 / bytes_per_day.max(1) as f64
    }

    /// The interval below which a durable tier never goes.
    fn shortest(&self, tier: usize) -> f64 {
        let limit = self.bytes_per_day_max[tier - 1].map_or(0.0, |_| self.limit(tier));
        limit.max(1.1 * self.copies[tier])
    }

    /// The interval of a durable `tier`. `serves` is the first tier whose failures need it.
    fn durable(&self, config: &Config, uptime: f64, tier: usize, serves: usize) -> f64 {
        let (latency, speed) = ASSUMED_COPY[tier - 1];
        let measured = Some(self.copies[tier]).filter(|it| *it > 0.0);
        let copy = measured.unwrap_or(latency + self.bytes as f64 / speed);
        let rate = self.failure_rate(config, uptime, serves);
        let failures = self.earlier.failures[serves];
        let best = young(SLOWDOWN * copy, 1.0 / rate, failures);
        let affordable = if failures == 0 { 2.0 * LIMIT_COST_MAX / rate } else { 0.0 };
        let sparing = SHORTEST[tier - 1].max(self.limit(tier)).max(2.0 * self.copies[tier]);
        sparing.clamp(best, affordable.max(STRETCH_MAX * best)).max(self.shortest(tier))
    }

    /// With two slots, the second save after a step would wait for that step's copies.
    fn shortest_in_ram(&self, config: &Config) -> f64 {
        let has_two_slots = config.slots == 2 && !self.has_spare_memory;
        if has_two_slots { (2.0 * self.copies[0]).max(0.6 * self.copies[1]) } else { 0.0 }
    }

    /// The intervals in the long run.
    pub(super) fn steady(&self, config: &Config, uptime: f64) -> Intervals {
        let cost = self.cost();
        let best = young(cost, self.lifetime(config, uptime), self.earlier.failures[0]);
        let ram = best.min(cost / FREE_SHARE).max(self.shortest_in_ram(config));
        let durable = |tier, serves| self.durable(config, uptime, tier, serves).max(ram);
        // Each interval is a multiple of the one before, so that no tier needs saves of its own.
        let disk = durable(if config.is_bucket_only() { 2 } else { 1 }, 1);
        let has_both = config.bucket.is_some() && !config.is_bucket_only();
        let writes = (durable(2, 2) / disk).round().max((self.shortest(2) / disk).ceil()).max(1.0);
        let bucket = if has_both { disk * writes } else { disk };
        let count = (disk / ram).round().min((disk / self.shortest_in_ram(config)).floor());
        [if config.slots == 1 { disk } else { disk / count }, disk, bucket]
    }

    /// The same, but new scripts fail early. So a run risks at most a quarter of its work. If saves are
    /// cheap, it also expects to last only as long again as it has lasted so far.
    pub(super) fn current(&self, config: &Config, uptime: f64) -> Intervals {
        let mut intervals = self.steady(config, uptime);
        if config.slots > 1 {
            let age = self.earlier.seconds + uptime;
            let cost = self.cost();
            let if_cheap = (2.0 * cost * age).sqrt().max(cost / YOUNG_RUN_SHARE);
            let early = (age / 4.0).max(20.0 * self.stall()).min(if_cheap);
            intervals[0] = intervals[0].min(early.max(self.shortest_in_ram(config)));
        }
        intervals
    }

    /// The failures per second that need the disk or the bucket (1), or the bucket (2). Other failures do
    /// not count: a script that crashes says nothing about the loss of machines.
    fn failure_rate(&self, config: &Config, uptime: f64, tier: usize) -> f64 {
        let seconds = self.earlier.seconds + uptime;
        match self.earlier.failures[tier] {
            0 => 1.0 / (assumed_lifetime(config) / ASSUMED_SHARE[tier] + seconds),
            count => f64::from(count) / (ASSUMED_FOR + seconds),
        }
    }

    /// The share of the training time that those failures undo, if they come at random.
    fn lost_share(&self, config: &Config, uptime: f64, intervals: &Intervals) -> f64 {
        let per_interval = intervals[1] * self.failure_rate(config, uptime, 1)
            + (intervals[2] - intervals[1]) * self.failure_rate(config, uptime, 2);
        // The timers continue across starts, so each write keeps the work since the last write or failure.
        1.0 + (-per_interval).exp_m1() / per_interval
    }

    /// The warning, if the user's daily limits cost much training.
    pub(super) fn limit_warning(&self, config: &Config, uptime: f64) -> Option<String> {
        let limited = self.steady(config, uptime);
        let free = Self { bytes_per_day_max: [None; 2], ..self.clone() }.steady(config, uptime);
        let cost =
            self.lost_share(config, uptime, &limited) - self.lost_share(config, uptime, &free);
        let mut writes = Vec::new();
        let mut settings = Vec::new();
        for (tier, name, setting) in durable_tiers(config) {
            if cost > LIMIT_COST_MAX && self.shortest(tier) > free[tier] {
                writes.push(format!("to {name} only every {}", time(limited[tier])));
                settings.push(format!("{setting} (TIERKEEP_{})", setting.to_uppercase()));
            }
        }
        if settings.is_empty() {
            return None;
        }
        let source = match self.earlier.failures[1] {
            0 => "an assumption".into(),
            count => format!("this run had {count} in {}", time(self.earlier.seconds + uptime)),
        };
        Some(format!(
            "every=\"auto\": the daily limit of bytes costs about {:.0}% of the training time. Steps go \
             {}, and a failure that loses the checkpoints in RAM is expected every {} ({source}). To \
             repeat fewer steps, raise {}",
            100.0 * cost,
            writes.join(" and "),
            time(1.0 / self.failure_rate(config, uptime, 1)),
            settings.join(" and ")
        ))
    }

    /// The choice and its reason, for the log.
    pub(super) fn explain(&self, config: &Config, uptime: f64) -> String {
        let intervals = self.steady(config, uptime);
        let mut text = format!("every=\"auto\": saving to RAM every {}", time(intervals[0]));
        if self.current(config, uptime)[0] < intervals[0] {
            text += " (more often at first)";
        }
        for (tier, name, setting) in durable_tiers(config) {
            text += &format!(", to {name} every {}", time(intervals[tier]));
            if (0.9..1.01).contains(&(self.limit(tier) / intervals[tier])) {
                text += &format!(" (limited by {setting})");
            }
        }
        let source = match self.earlier.failures[0] {
            0 => format!("assumed for a world size of {}", config.world),
            count => format!("this run had {count} in {}", time(self.earlier.seconds + uptime)),
        };
        let lifetime = self.lifetime(config, uptime);
        format!(
            "{text}, because a save costs {} and a failure is expected every {} ({source})",
            time(self.cost()),
            time(lifetime)
        )
    }
}

/// The best interval for saves of this `cost`, if a failure comes once in a `lifetime`. That is only an
/// assumption until there are `failures`, so it risks no more than an hour.
fn young(cost: f64, lifetime: f64, failures: u32) -> f64 {
    let best = (2.0 * cost * lifetime).sqrt();
    if failures == 0 { best.min(HOUR) } else { best }
}

fn assumed_lifetime(config: &Config) -> f64 {
    ASSUMED_LIFETIME / (1.0 + f64::from(config.world) / 1000.0)
}

/// The run's durable tiers, each with its name and the setting of its daily limit.
fn durable_tiers(config: &Config) -> impl Iterator<Item = (usize, &'static str, &'static str)> {
    let disk = (!config.is_bucket_only()).then_some((1, "disk", "disk_bytes_per_day_max"));
    let bucket = config.bucket.is_some().then_some((2, "the bucket", "object_bytes_per_day_max"));
    disk.into_iter().chain(bucket)
}

fn time(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{:.1} ms", 1000.0 * seconds),
        ..120.0 => format!("{seconds:.1} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / HOUR),
    }
}
