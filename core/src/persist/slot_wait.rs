//! The deadlines of a save that waits for a slot, which count from the last progress.
//!
//! # Invariants
//!
//! - A `slot_wait` that the user has set is not extended.
//! - A rank that waits for a slot behind a moving copy sends heartbeats, so the others do not give up its
//!   step. A rank that never calls `save` sends none.
//! - The silence of other ranks does not count while their reports cannot arrive.
//! - A write that fails again and again extends nothing.

use std::{sync::Arc, time::Duration};

use super::{Persister, save::SkipReason};
use crate::{
    cluster::decisions::{Lane, RankProgress, Saving},
    config::SLOT_WAIT,
    tier::memory::slots::SlotPool,
    util::notify::locked,
};

/// The copy into a slot reports no progress, so other ranks get the time that it takes at this rate.
const CAPTURE_BYTES_PER_SECOND: u64 = 1 << 30;

/// The heartbeats that the lanes' steps had at the last look.
#[derive(Debug, Default)]
pub(super) struct DecisionUpdate {
    at: Option<Duration>,
    beats: [Option<(u64, usize)>; 3],
}

impl Persister {
    /// Notes the progress of other ranks, from time to time while this rank is busy.
    pub(super) fn watch_heartbeats(&self) {
        let clock = &*self.context.clock;
        let decisions = &self.context.decisions;
        let mut received = locked(&self.received);
        let now = clock.monotonic();
        if now < *received.at.get_or_insert(now) + SLOT_WAIT / 8 {
            return;
        }
        received.at = Some(now);
        if !self.is_busy() {
            return;
        }
        let steps = [
            (decisions.chosen(Lane::Disk), RankProgress::OnDisk),
            (decisions.copied(), RankProgress::Held),
            (decisions.chosen(Lane::Bucket), RankProgress::InBucket),
        ];
        for ((step, towards), before) in steps.into_iter().zip(&mut received.beats) {
            if let Ok(Some(step)) = step
                && let Ok(count @ 1..) = decisions.heartbeats.count(step, towards)
                && before.replace((step, count)) != Some((step, count))
            {
                self.context.event_log.note_progress(clock);
            }
        }
    }
}

/// The wait of one save.
pub(crate) struct SlotWait<'a> {
    persister: &'a Arc<Persister>,
    step: u64,
    begun: Duration,
    charged_until: Duration,
    /// How long other ranks may be silent about an older step.
    patience: Duration,
    /// The number of their heartbeats and of this step's, each with the time when it was seen.
    theirs: (usize, Duration),
    own: (usize, Duration),
    has_warned: bool,
}

impl<'a> SlotWait<'a> {
    pub(crate) fn begin(persister: &'a Arc<Persister>, step: u64, bytes: u64) -> Self {
        let config = &persister.context.config;
        let begun = persister.context.clock.monotonic();
        locked(&persister.context.waits).note_save(begun);
        let capture = Duration::from_secs(bytes / CAPTURE_BYTES_PER_SECOND);
        // The next save begins both waits again, so this one must end first. The rest of `slot_wait` is the
        // time to learn that another rank has given up the step.
        let patience =
            config.stragglers_wait.saturating_add(capture).min(config.slot_wait / 10 * 9);
        Self {
            persister,
            step,
            begun,
            charged_until: begun,
            patience,
            theirs: (0, begun),
            own: (0, begun),
            has_warned: false,
        }
    }

    fn since(&self, time: Duration) -> Duration {
        self.persister.context.clock.monotonic().saturating_sub(time)
    }

    /// Why the save stops waiting, if a tier is away and it `may_skip`. Other saves log why they wait.
    pub(crate) fn why_skip(&mut self, may_skip: bool) -> Option<SkipReason> {
        let persister = self.persister;
        let step = self.step;
        persister.probe_if_due(self.since(self.begun));
        // With agents, a rank may reach all that it asks, and wait for a node that only others ask.
        let others = Some(persister.decisions()).filter(|all| may_skip && all.is_spread());
        let Some(away) = persister.outage() else {
            let is_skipped = others?.was_saving(step).ok()? == Some(Saving::Skip);
            return is_skipped
                .then(|| SkipReason::Outage("another rank has skipped the step".into()));
        };
        if let Some(all) = others {
            let _ = all.saving(step, Saving::Skip);
        } else if !may_skip && !std::mem::replace(&mut self.has_warned, true) {
            let text = format!(
                "step {step} waits for a free RAM buffer, because {away}. tierkeep does not skip a \
                 step that is kept, that save() asks for, or that has busy=\"wait\""
            );
            persister.context.event_log.warn("waiting", Some(step), text);
        }
        may_skip.then_some(SkipReason::Outage(away))
    }

    /// Waits a moment for a change after `seen`, and charges that to the tier that is furthest behind.
    pub(crate) fn pause(&mut self, seen: u64, pool: &SlotPool) {
        let context = &self.persister.context;
        let slowest = self.persister.slowest_tier(&pool.holds(), self.step);
        context.notifier.wait(seen, Duration::from_millis(20));
        let now = context.clock.monotonic();
        let time = now.saturating_sub(std::mem::replace(&mut self.charged_until, now));
        let Some(tier) = slowest else { return };
        let further = pool.further();
        let mut waits = locked(&context.waits);
        waits.add(tier, time);
        if let Some(text) = further.why_no_room().and_then(|why| waits.take_warning(tier, why, now))
        {
            context.event_log.warn("slow_tier", Some(self.step), text);
        }
    }

    /// Whether `slot_wait` has passed.
    pub(crate) fn is_over(&self) -> bool {
        let context = &self.persister.context;
        let waited = self.since(self.begun);
        let is_failing = self.persister.disk.retries_protected();
        (if is_failing { waited } else { context.counted(waited) }) >= context.config.slot_wait
    }

    /// Tells the other ranks that this one is still on its way, if that is due.
    pub(crate) fn beat(&mut self) {
        let context = &self.persister.context;
        let (seen, at) = self.own;
        if self.since(at) >= context.config.stragglers_wait / 4
            && context.event_log.progress_at() > Some(at)
        {
            let count = context.decisions.heartbeats.beat(self.step, RankProgress::InRam, seen);
            self.own = (count.unwrap_or(seen), context.clock.monotonic());
        }
    }

    /// Whether the ranks that an older step lacks have been silent for too long.
    pub(crate) fn are_stragglers_late(&mut self) -> bool {
        if self.persister.are_reports_held_up() {
            self.theirs.1 = self.persister.context.clock.monotonic();
        }
        if self.since(self.theirs.1) < self.patience {
            return false;
        }
        let context = &self.persister.context;
        let step =
            self.persister.shards.lock().shards.iter().find(|it| !it.1.complete).map(|it| *it.0);
        let count = step
            .and_then(|step| context.decisions.heartbeats.count(step, RankProgress::InRam).ok());
        let Some(count) = count.filter(|count| *count > self.theirs.0) else {
            return !self.persister.are_reports_held_up(); // The call may have waited through an outage.
        };
        self.theirs = (count, context.clock.monotonic());
        context.event_log.note_progress(&*context.clock);
        false
    }
}
