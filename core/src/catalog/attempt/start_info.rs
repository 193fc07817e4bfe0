//! The member `start` of an attempt record: which job has started the attempt, and what its leader knew.
//!
//! The released [`AttemptRecord`] cannot get new fields, and released readers ignore this member.
//!
//! # Invariants
//!
//! - Records are copied between tiers and nodes as bytes, because encoding one again would drop the member.
//! - A record of an earlier release has none, and neither has one that a summary replaces.

use serde::{Deserialize, Serialize};

use super::{AttemptRecord, Attempts, store_once};
use crate::{
    config::job::JobNames,
    error::{Error, Result},
    format::record,
    ids::AttemptRef,
    tier::Tier,
};

/// See the module's documentation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StartInfo {
    #[serde(skip_serializing_if = "JobNames::is_empty")]
    pub(crate) job: JobNames,
    /// With other nodes: the newest attempts that the leader knew.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) knew: Vec<AttemptRef>,
    /// With other nodes: the leader took the parent for the newest checkpoint, and gave up no other one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) took_newest: bool,
}

impl StartInfo {
    /// How many attempts [`knew`](Self::knew) has at most.
    pub(crate) const KNEW_MAX: usize = 16;

    /// Whether the leader knew another attempt under the number of `attempt`, and so did not know this one.
    pub(crate) fn has_missed(&self, attempt: &AttemptRef) -> bool {
        self.knew.iter().any(|known| known.number == attempt.number && known != attempt)
    }

    /// The member of a record that was checked already.
    pub(crate) fn of(bytes: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct StoredRecord {
            start: Option<StartInfo>,
        }
        serde_json::from_slice::<StoredRecord>(bytes).ok()?.start
    }

    /// The same as [`create`](super::create), for a record with this member.
    ///
    /// # Errors
    /// The first tier did not answer.
    pub(crate) fn create(
        &self,
        tiers: &[&dyn Tier],
        mut draft: AttemptRecord,
    ) -> Result<AttemptRecord> {
        while !store_once(tiers, &draft, &self.encode(&draft)?)? {
            draft.attempt.number += 1;
        }
        Ok(draft)
    }

    fn encode(&self, record: &AttemptRecord) -> Result<Vec<u8>> {
        #[derive(Serialize)]
        struct StoredRecord<'a> {
            #[serde(flatten)]
            record: &'a AttemptRecord,
            start: &'a StartInfo,
        }
        let body = serde_json::to_vec(&StoredRecord { record, start: self });
        Ok(record::seal(&body.map_err(|e| Error::Bug(format!("attempt: {e}")))?))
    }
}

impl Attempts {
    pub(crate) fn start_info(&self, attempt: &AttemptRef) -> Option<&StartInfo> {
        self.starts.get(attempt)
    }
}
