//! The member `start` of an attempt record: which job has started the attempt, and what its leader knew.
//!
//! # Invariants
//!
//! - Records are copied between tiers and nodes as bytes, because encoding one again drops unknown members.
//! - A record that was stored before 0.3.0 has none, and neither has one that a summary replaces.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};

use super::{AttemptRecord, Attempts, Lineage, Parent, read, retention::RecordedRules};
use crate::{
    config::job::JobNames,
    error::{Error, Result},
    format::paths::{AttemptDir, CheckpointKey},
    ids::AttemptRef,
    tier::Tier,
};

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StartInfo {
    #[serde(skip_serializing_if = "JobNames::is_empty")]
    pub(crate) job: JobNames,
    /// The run's URL, if it has a bucket (`catalog::folder_owner`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) url: Option<String>,
    /// The storage that the URL led to (`tier::object::identity`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<String>,
    /// With a bucket: the run's local folder, or its URL if it has none. For `tierkeep rm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) destination: Option<String>,
    /// With a bucket: the user of the job (`catalog::run_owner`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uid: Option<u32>,
    /// With a bucket and the job's own agents: all its nodes. For `tierkeep rm`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) hosts: Vec<String>,
    /// This is no job, but `tierkeep rm` (`restore::removal::bucket`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) removal: Option<OtherCopies>,
    /// The retention rules of each tier that this start had (`attempt::retention`).
    pub(crate) disk_keeps: Option<RecordedRules>,
    pub(crate) bucket_keeps: Option<RecordedRules>,
    /// With other nodes: the newest attempts that the leader knew.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) knew: Vec<AttemptRef>,
    /// The parent was the newest checkpoint in reach, and nobody has chosen to give up another one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) took_newest: bool,
    /// The bucket did not answer, so it may have another attempt with this number.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) without_bucket: bool,
    /// The stop whose later saves this start has left behind (`catalog::after_stop`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stop: Option<Parent>,
    /// The step with NaN or infinity that the run has abandoned for the parent (`catalog::resume`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) non_finite: Option<Parent>,
    /// The values of `rollback_to` that earlier starts have carried out. `None` up to release 0.3.0.
    pub(crate) rollbacks: Option<BTreeSet<String>>,
    /// The steps after the parent whose data a rollback leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skip: Option<u64>,
}

/// Where a run in a bucket may have copies in RAM or on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OtherCopies {
    pub(crate) hosts: BTreeSet<String>,
    /// The hosts whose copies are deleted. The records on the other hosts still name them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) cleaned: BTreeSet<String>,
    /// The run's local folders on those hosts.
    pub(crate) folders: BTreeSet<String>,
    /// A stored record does not say whether there is one.
    pub(crate) has_unknown_folder: bool,
}

impl OtherCopies {
    pub(crate) fn is_empty(&self) -> bool {
        self.hosts.is_empty() && !self.has_unknown_folder
    }
}

impl StartInfo {
    /// How many attempts [`knew`](Self::knew) has at most.
    pub(crate) const KNEW_MAX: usize = 16;

    /// Whether the leader knew another attempt under the number of `attempt`, and so did not know this one.
    pub(crate) fn has_missed(&self, attempt: &AttemptRef) -> bool {
        self.knew.iter().any(|known| known.number == attempt.number && known != attempt)
    }

    /// A member that this build cannot read counts as missing, because a run can resume without it.
    pub(super) fn if_readable<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Self>, D::Error> {
        Ok(Self::deserialize(serde_json::Value::deserialize(from)?).ok())
    }
}

impl Attempts {
    /// Attempts that have each taken the newest step in reach.
    #[cfg(test)]
    pub(crate) fn of_plain_starts(mut records: Vec<AttemptRecord>, joined: Vec<u32>) -> Self {
        for record in &mut records {
            record.start = Some(StartInfo { took_newest: true, ..StartInfo::default() });
        }
        Self::of(records).with_joined(joined)
    }

    #[cfg(test)]
    pub(crate) fn set_job(&mut self, job: &JobNames) {
        for info in self.records.iter_mut().filter_map(|record| record.start.as_mut()) {
            info.job = job.clone();
        }
    }

    pub(crate) fn start_info(&self, attempt: &AttemptRef) -> Option<&StartInfo> {
        self.records.iter().rfind(|record| record.attempt == *attempt)?.start.as_ref()
    }

    /// The attempts whose records have the member, oldest first.
    fn starts(&self) -> impl Iterator<Item = (&AttemptRef, &StartInfo)> {
        self.records.iter().filter_map(|record| Some((&record.attempt, record.start.as_ref()?)))
    }

    /// Whether `tierkeep rm` has written the newest record, so that the next start is that of a new run.
    pub(crate) fn end_with_removal(&self) -> bool {
        let newest = self.newest().and_then(|record| record.start.as_ref());
        newest.is_some_and(|info| info.removal.is_some())
    }

    /// Whether a start has left `key` behind because it was saved after a stop.
    pub(crate) fn is_left_after_stop(&self, key: &CheckpointKey) -> bool {
        let mut stops = self.starts().filter_map(|(_, info)| info.stop);
        stops.any(|stop| key.attempt.is(&stop.attempt) && key.step.0 > stop.step)
            && !self.is_parent(key)
    }

    /// Whether an attempt with a higher number than `number` was a rollback.
    pub(crate) fn has_rollback_after(&self, number: u32) -> bool {
        self.outlines.values().any(|it| it.attempt.number > number && it.rollback)
    }

    /// Whether a start has resumed from `key`.
    pub(crate) fn is_parent(&self, key: &CheckpointKey) -> bool {
        self.outlines.values().any(|it| it.parent.is_some_and(|parent| parent.key() == *key))
    }

    /// Whether `lineage` has left the last steps of `attempt` behind only because a start could not reach
    /// them. False if the user has chosen a step since, or if the records do not tell.
    pub(crate) fn has_fallen_back_from(&self, attempt: &AttemptDir, lineage: &Lineage) -> bool {
        let took_newest = |start| self.start_info(start).is_some_and(|info| info.took_newest);
        let outline = self.outlines.get(&attempt.number).filter(|it| attempt.is(&it.attempt));
        let Some(left) = outline.map(|it| &it.attempt) else { return false };
        let may_be_another_history = self.start_info(left).is_some_and(|it| it.without_bucket)
            && lineage.chain.iter().all(|link| link.0 != *left);
        let mut later = self.outlines.values().filter(|it| it.attempt.number > attempt.number);
        let successor =
            lineage.chain.iter().map(|link| &link.0).rfind(|it| it.number > attempt.number);
        !may_be_another_history
            && successor.is_some_and(|it| took_newest(it) && self.ancestors(it).next().is_some())
            && later.all(|it| !it.rollback || took_newest(&it.attempt))
    }

    /// Whether the first start has taken the run for a new one, because the bucket did not answer.
    pub(crate) fn began_without_bucket(&self) -> bool {
        self.starts().next().is_some_and(|(first, info)| first.number == 1 && info.without_bucket)
    }

    /// These attempts without those that the leader of `own` did not know. A node may still have the record
    /// of a start that has saved nothing, and whose number the run has used again elsewhere.
    pub(crate) fn known_to(self, own: &AttemptRecord) -> Self {
        let Some(info) = own.start.as_ref().filter(|info| !info.knew.is_empty()) else {
            return self;
        };
        let is_unknown = |it: &AttemptRef| *it != own.attempt && !info.knew.contains(it);
        let unknown = self.newest_first().filter(is_unknown).collect();
        self.without(&unknown)
    }

    /// Whether the bucket has given another start the number of an attempt that began without it.
    pub(crate) fn contradict(&self, bucket: &dyn Tier) -> Result<bool> {
        for (own, _) in self.starts().filter(|(_, info)| info.without_bucket) {
            match read(&[bucket], own.number) {
                Ok((record, _)) if record.attempt != *own => return Ok(true),
                Ok(_) | Err(Error::NotFound { .. } | Error::Damaged { .. }) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(false)
    }
}
