//! What the automatic schedule learns from earlier starts.

use serde::{Deserialize, Serialize};

use super::{End, Timeline};

/// Older starts say little about the cluster as it is now.
const RECENT: usize = 30;

/// Sums over the recent starts that have trained.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Experience {
    pub(crate) seconds: f64,
    /// All failures, those after which the job needed a disk or the bucket, and only the bucket.
    pub(crate) failures: [u32; 3],
    /// The mean stall of a save, in the last start that has saved.
    pub(crate) stall: Option<f64>,
}

/// The training that earlier starts have done after the checkpoint that this one resumes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LostWork {
    pub(crate) seconds: f64,
    /// How long those starts have trained: the lower median, in seconds.
    pub(crate) lifetime: f64,
}

impl Timeline {
    /// For the attempt `before`, which resumes from the attempt and the step in `parent`.
    pub(crate) fn lost_work(&self, parent: (u32, u64), before: u32) -> LostWork {
        let mut seconds = 0.0;
        let mut lifetimes = Vec::new();
        for start in self.starts.iter().filter(|it| it.attempt < before && it.step > parent.1) {
            if start.attempt == parent.0 || start.parent == Some(parent) {
                let trained = start.seconds_until(u64::MAX);
                seconds += trained - start.seconds_until(parent.1);
                lifetimes.push(trained);
            }
        }
        lifetimes.sort_by(f64::total_cmp);
        let median = lifetimes.get(lifetimes.len().saturating_sub(1) / 2);
        LostWork { seconds, lifetime: median.copied().unwrap_or_default() }
    }

    /// A start that has closed is no failure, even if a signal asked it to.
    pub(crate) fn experience(&self, before: u32) -> Experience {
        let mut sums = Experience::default();
        let starts = self.starts.iter().enumerate().rev();
        let trained = starts.filter(|(_, it)| it.attempt < before && it.step > it.first_step());
        for (index, start) in trained.take(RECENT) {
            let stall = start.stall_us as f64 / 1e6;
            sums.seconds += start.training_us as f64 / 1e6 + stall;
            sums.stall = sums.stall.or((start.saves > 0).then(|| stall / start.saves as f64));
            if start.end != Some(End::Closed) {
                // After an exception, a job without an agent frees its RAM once the disk has the step.
                let next = self.starts.get(index + 1).filter(|_| start.end.is_none());
                let needed = |tier| next.is_some_and(|next| next.tiers.contains(tier));
                sums.failures[0] += 1;
                sums.failures[1] += u32::from(needed("disk") || needed("object"));
                sums.failures[2] += u32::from(needed("object"));
            }
        }
        sums
    }
}
