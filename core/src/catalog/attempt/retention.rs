//! Reads a run's retention settings from its attempt records.
//!
//! # Invariants
//!
//! - Every start records all settings of the run, so they survive the pruning of old records.
//! - A run that starts after `tierkeep rm` inherits nothing.
//! - Releases up to 0.3.0 recorded only the rules of each tier. The settings that are derived from those
//!   never keep fewer steps than these rules, unless a start gives a new value for that tier.

use serde::{Deserialize, Serialize};

use super::{AttemptRecord, Attempts, StartInfo};
use crate::{
    config::retention::{Retention, Rules},
    tier::TierKind,
};

/// The rules of one tier, as a start has recorded them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedRules {
    #[serde(flatten)]
    pub(crate) rules: Rules,
    #[serde(default, skip_serializing)]
    earlier: LeftOut,
}

/// Only in records that release 0.3.0 has stored: the settings that earlier starts had, and that this one
/// left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
struct LeftOut {
    keep_every: Option<LastValue>,
    keep_hours: Option<LastValue>,
    /// The last attempt that had `keep_best`.
    best: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
struct LastValue {
    value: u64,
}

impl From<Rules> for RecordedRules {
    fn from(rules: Rules) -> Self {
        Self { rules, earlier: LeftOut::default() }
    }
}

impl RecordedRules {
    fn keep_every(&self) -> Option<u64> {
        self.rules.policy.keep_every.or(self.earlier.keep_every.map(|last| last.value))
    }

    fn keep_hours(&self) -> Option<u64> {
        self.rules.policy.keep_hours.or(self.earlier.keep_hours.map(|last| last.value))
    }
}

impl Attempts {
    /// The settings of the run after a start that gives `given`.
    pub(crate) fn retention_with(&self, given: &Retention, has_disk: bool) -> Retention {
        let newest = self.starts_of_run().find(|(_, info)| info.disk_keeps.is_some());
        match newest.and_then(|(record, _)| record.retention.as_ref()) {
            Some(recorded) => given.over(recorded),
            None => given.over(&self.derived_retention(given, has_disk)),
        }
    }

    /// The settings of the run.
    pub(crate) fn retention(&self) -> Retention {
        self.retention_with(&Retention::default(), true)
    }

    /// The run's rules for the disk or the bucket. `None` if no start has recorded any for that tier.
    pub(crate) fn rules(&self, tier: TierKind) -> Option<Rules> {
        let every = self.recorded(tier).next()?.rules.policy.every;
        Some(self.retention().rules(tier, every))
    }

    /// The starts since the run was last removed, newest first.
    fn starts_of_run(&self) -> impl Iterator<Item = (&AttemptRecord, &StartInfo)> {
        let records = self.records.iter().rev();
        let starts = records.filter_map(|record| Some((record, record.start.as_ref()?)));
        starts.take_while(|(_, info)| info.removal.is_none())
    }

    /// Newest first.
    fn recorded(&self, tier: TierKind) -> impl Iterator<Item = &RecordedRules> {
        self.starts_of_run().filter_map(move |(_, info)| match tier {
            TierKind::Object => info.bucket_keeps.as_ref(),
            _ => info.disk_keeps.as_ref(),
        })
    }

    /// The settings of a run whose last start has recorded only rules. A number in those may have been a
    /// default, so it becomes a setting only if a start with `given` would otherwise keep fewer steps.
    fn derived_retention(&self, given: &Retention, has_disk: bool) -> Retention {
        let disk = TierKind::Disk;
        let bucket = TierKind::Object;
        let if_more = |tier, run: &Retention| {
            let before = self.recorded(tier).next()?.rules.policy.keep_last;
            (before > given.over(run).rules(tier, 1).policy.keep_last).then_some(before)
        };
        let mut run = Retention::default();
        run.keep_last = if_more(disk, &run);
        run.keep_every = self.recorded(disk).find_map(RecordedRules::keep_every);
        let keep_every_in_bucket = self.recorded(bucket).find_map(RecordedRules::keep_every);
        if has_disk {
            run.object_keep_last = if_more(bucket, &run);
            run.object_keep_every = keep_every_in_bucket;
        } else {
            run.keep_last = if_more(bucket, &run).or(run.keep_last);
            run.keep_every = run.keep_every.or(keep_every_in_bucket);
            run.object_keep_every = keep_every_in_bucket.filter(|it| Some(*it) != run.keep_every);
        }
        run.object_keep_hours = self.recorded(bucket).find_map(RecordedRules::keep_hours);
        match self.recorded(disk).find_map(|it| it.rules.best.clone()) {
            Some(best) if given.default_best.as_ref() == Some(&best) => {}
            Some(best) => run.best = Some(best),
            None => run.unranked_upto = self.recorded(disk).find_map(|it| it.earlier.best),
        }
        run
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::catalog::attempt::tests::record;

    proptest! {
        /// Earlier releases did not apply `keep_last` and `keep_every` to a bucket beside a disk.
        #[test]
        fn unchanged_start_after_an_upgrade_keeps_all_that_the_recorded_rules_kept(
            disk in (1_usize..6, prop::option::of(2_u64..5)),
            bucket in (1_usize..6, prop::option::of(2_u64..5)),
            repeats_settings: bool,
            default_keep_last in prop::option::of(1_usize..6),
        ) {
            let recorded = |(last, every)| Some(Rules::new(last, 1, every).into());
            let disk_keeps = recorded(disk);
            let bucket_keeps = recorded(bucket);
            let info = StartInfo { disk_keeps, bucket_keeps, ..StartInfo::default() };
            let first = AttemptRecord { start: Some(info), ..record(1, None, false) };
            let attempts = Attempts::of(vec![first]);
            let mut given = Retention { default_keep_last, ..Retention::default() };
            if repeats_settings {
                (given.keep_last, given.keep_every) = (Some(disk.0), disk.1);
            }
            let run = attempts.retention_with(&given, true);
            for (tier, (last, every)) in [(TierKind::Disk, disk), (TierKind::Object, bucket)] {
                let now = run.rules(tier, 1).policy;
                prop_assert!(now.keep_last >= last && (every.is_none() || now.keep_every == every));
            }
        }
    }
}
