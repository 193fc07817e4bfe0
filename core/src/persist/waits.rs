//! The time that a rank's saves have waited for each tier, and the warning if that is a lot.

use std::{collections::BTreeMap, time::Duration};

use super::save::Level;

/// The warning needs both: so long in all, and so much of the time since the first save.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WARN_PERCENT: f64 = 5.0;

#[derive(Debug, Default)]
pub(crate) struct Waits {
    first_save: Option<Duration>,
    /// By [`Level::name`].
    by_tier: BTreeMap<&'static str, Duration>,
    has_warned: bool,
}

impl Waits {
    pub(super) fn note_save(&mut self, now: Duration) {
        self.first_save.get_or_insert(now);
    }

    pub(super) fn add(&mut self, tier: Level, time: Duration) {
        *self.by_tier.entry(tier.name()).or_default() += time;
    }

    /// In microseconds, for the timeline.
    pub(super) fn by_tier(&self) -> BTreeMap<String, u64> {
        let micros = |time: &Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.by_tier.iter().map(|(tier, time)| ((*tier).into(), micros(time))).collect()
    }

    /// The warning about `tier`, once. `no_room` says why it has no further slot.
    pub(super) fn take_warning(
        &mut self,
        tier: Level,
        no_room: &str,
        now: Duration,
    ) -> Option<String> {
        let waited = *self.by_tier.get(tier.name())?;
        let percent = 100.0 * waited.div_duration_f64(now.saturating_sub(self.first_save?));
        if self.has_warned || waited < WARN_AFTER || percent < WARN_PERCENT {
            return None;
        }
        self.has_warned = true;
        Some(format!(
            "training has lost {percent:.0} % of its time ({} s) waiting for {}. Save or keep fewer steps, \
             or make room for one more copy in RAM: {no_room}",
            waited.as_secs(),
            tier.in_words(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_comes_once_and_only_for_a_large_share() {
        let seconds = Duration::from_secs;
        let mut waits = Waits::default();
        waits.note_save(seconds(100));
        let mut wait = |time, until| {
            waits.add(Level::Disk, seconds(time));
            waits.take_warning(Level::Disk, "", seconds(until))
        };
        assert_eq!(wait(4, 105), None);
        assert_eq!(wait(6, 500), None);
        assert!(wait(40, 600).unwrap().contains("10 % of its time (50 s) waiting for the disk"));
        assert_eq!(wait(90, 700), None);
    }
}
