//! One rank's proposals. It reads no clock and no file: times are seconds since the start began.

use crate::{
    catalog::timeline::experience::LostWork,
    cluster::decisions::plans::{Depth, Intervals, Plan},
    config::Config,
};

/// The longest time between two plans. It limits the delay of a stop.
const PLAN_SECONDS: f64 = 5.0;

/// The most steps between two plans. It limits the damage if steps suddenly get slower.
const PLAN_STEPS: u64 = 1000;

/// The speed of the steps is averaged over one to two times this. A host that only queues work for its device
/// finishes several steps at once, and then waits for all of them.
const AVERAGE_SECONDS: f64 = 30.0;

/// The shortest delay of a plan that is worth a warning.
const LATE_SECONDS: f64 = 60.0;

#[derive(Debug)]
pub(super) struct Planner {
    /// `None` until the leader has chosen them.
    pub(super) intervals: Option<Intervals>,
    pub(super) lost_work: LostWork,
    has_checkpoint: bool,
    /// When this start last sent a step to each tier.
    saved_at: [Option<f64>; 3],
    /// The step and the time of the last plan or save.
    previous: (u64, f64),
    /// The steps and the times of two earlier plans. The average speed counts from the older one.
    averaged_from: Option<[(u64, f64); 2]>,
    /// When a step first found the next plan overdue.
    late_since: Option<f64>,
    /// The number and the step of the next plan.
    pub(super) number: u64,
    pub(super) next: u64,
}

/// The multiples that stay for ever in each tier. A value of 1 singles out no step.
fn kept_multiples(config: &Config) -> impl Iterator<Item = (u64, Depth)> {
    let in_bucket = config.bucket.as_ref().and_then(|bucket| bucket.keep_every);
    let all = [(config.keep_every, Depth::Disk), (in_bucket, Depth::Bucket)].into_iter();
    all.filter_map(|(every, depth)| Some((every.filter(|every| *every > 1)?, depth)))
}

/// The tier that has to get `step` whatever the intervals are.
pub(super) fn kept_in(config: &Config, step: u64) -> Option<Depth> {
    kept_multiples(config).filter(|it| step.is_multiple_of(it.0)).map(|it| it.1).max()
}

/// When a durable tier is first due after a resume. Every start sends the step that it resumes from to all
/// tiers, so their timers have run for as long as the `lost` work has taken.
///
/// A write right after the resume would spend a whole interval on a few steps. So it waits for half of the
/// time that the start is likely to have, and for less if even such writes have not arrived.
fn first_due(interval: f64, lost: LostWork) -> f64 {
    let intervals_lost = (lost.seconds / interval).max(1.0);
    let earliest = lost.lifetime / 2.0 / intervals_lost;
    (interval - lost.seconds).max(earliest).min(interval)
}

impl Planner {
    pub(super) fn new(resumed: Option<u64>) -> Self {
        let step = resumed.unwrap_or(0);
        Self {
            intervals: None,
            lost_work: LostWork::default(),
            has_checkpoint: resumed.is_some(),
            saved_at: [None; 3],
            previous: (step, 0.0),
            averaged_from: None,
            late_since: None,
            number: 0,
            next: step.saturating_add(1),
        }
    }

    /// The seconds until each tier is due. The first step of a run is due for all, which measures them.
    fn waits(&self, now: f64) -> [f64; 3] {
        if !self.has_checkpoint {
            return [0.0; 3];
        }
        let Some(intervals) = self.intervals else { return [f64::MAX; 3] };
        [0, 1, 2].map(|tier| match self.saved_at[tier] {
            Some(saved_at) => saved_at + intervals[tier] - now,
            None if tier == Depth::Ram as usize => intervals[tier] - now,
            None => first_due(intervals[tier], self.lost_work) - now,
        })
    }

    /// Whether `step` needs a plan. A single process agrees with nobody, so it can follow its clock.
    pub(super) fn needs_plan(&self, config: &Config, step: u64, now: f64) -> bool {
        step >= self.next
            || (config.is_lone() && step > self.previous.0 && now - self.previous.1 > PLAN_SECONDS)
    }

    /// Whether steps have become so slow that the next plan is far away. One pause, as for an evaluation,
    /// does not count.
    pub(super) fn is_late(&mut self, step: u64, now: f64) -> bool {
        let limit = self.intervals.map_or(0.0, |all| all[0]).max(LATE_SECONDS);
        if step >= self.next || now - self.previous.1 <= limit {
            self.late_since = None;
        } else {
            self.late_since.get_or_insert(now);
        }
        self.late_since.is_some_and(|since| now - since > limit)
    }

    pub(super) fn propose(&self, config: &Config, step: u64, now: f64) -> Plan {
        let mut waits = self.waits(now);
        let interval = self.intervals.map_or(0.0, |all| all[0]);
        if waits[1] < interval / 2.0 {
            waits[0] = waits[1]; // The disk's save comes so soon that it serves both.
        }
        let due = [Depth::Ram, Depth::Disk, Depth::Bucket]
            .into_iter()
            .rfind(|it| waits[*it as usize] <= 0.0);
        // The bucket gets its steps from the disk, whose limit also holds.
        let due = due.filter(|_| waits[1] <= 0.0).or((waits[0] <= 0.0).then_some(Depth::Ram));
        let save = due.max(kept_in(config, step)).map(|depth| match depth {
            Depth::Disk if config.bucket.is_none() || config.is_bucket_only() => Depth::Bucket,
            depth => depth,
        });
        // Without intervals, the next step plans again: the leader's may be there by then.
        let is_open = save.is_some() || self.intervals.is_none();
        let pause = if is_open { interval } else { waits[0] }.min(PLAN_SECONDS);
        Plan { save, ..self.plan_after(config, step, now, pause) }
    }

    /// A plan for a job with a fixed schedule, whose ranks only agree on where they stop.
    pub(super) fn propose_no_save(&self, config: &Config, step: u64, now: f64) -> Plan {
        self.plan_after(config, step, now, PLAN_SECONDS)
    }

    /// A plan without a save, whose successor comes about `pause` seconds later.
    fn plan_after(&self, config: &Config, step: u64, now: f64, pause: f64) -> Plan {
        // The first step says nothing about the speed: the job may have resumed from another tool's files.
        let steps = if self.number == 0 { 1 } else { step.saturating_sub(self.previous.0).max(1) };
        let speed = |steps: u64, since: f64| steps as f64 / (now - since).max(1e-9);
        let recent = speed(steps, self.previous.1);
        let average = self
            .averaged_from
            .map_or(recent, |[(from, since), _]| speed(step.saturating_sub(from), since));
        let ahead = (pause * recent.min(average)).ceil() as u64;
        let next = step.saturating_add(ahead.clamp(1, steps.saturating_mul(4).min(PLAN_STEPS)));
        let kept =
            kept_multiples(config).map(|(every, _)| (step / every + 1).saturating_mul(every));
        Plan {
            number: self.number,
            step,
            save: None,
            stops: false,
            next: kept.fold(next, u64::min),
        }
    }

    pub(super) fn follow(&mut self, plan: &Plan, now: f64) {
        (self.number, self.next, self.previous) = (plan.number + 1, plan.next, (plan.step, now));
        let [older, newer] = self.averaged_from.get_or_insert([self.previous; 2]);
        if now - newer.1 >= AVERAGE_SECONDS {
            *older = std::mem::replace(newer, self.previous);
        }
    }

    pub(super) fn was_saved(&mut self, step: u64, depth: Depth, now: f64) {
        self.has_checkpoint = true;
        self.saved_at[..=depth as usize].fill(Some(now));
        self.previous = (step.max(self.previous.0), now);
    }
}
