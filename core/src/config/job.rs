//! The names by which a start tells its own job's run from that of another job with the same path.

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

const NAME_BYTES_MAX: usize = 512;

/// The names of a job. They stay the same over its restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobNames {
    /// The name that the user has given. `TIERKEEP_JOB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<String>,
    /// The name that the scheduler has for the job, as in `slurm:gpt[3]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub derived: Option<String>,
}

impl JobNames {
    /// Checks that the names can be stored and logged.
    ///
    /// # Errors
    /// [`Error::Invalid`] with the name that is wrong.
    pub fn check(&self) -> Result<()> {
        let is_wrong = |name: &&str| {
            !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control)
        };
        self.iter().find(is_wrong).map_or(Ok(()), |name| {
            Err(Error::invalid(format!(
                "job = {name:?}: it must have 1 to {NAME_BYTES_MAX} bytes, and no control characters"
            )))
        })
    }

    /// The given name comes first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.given.iter().chain(&self.derived).map(String::as_str)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Whether both have a name in common. If both have a given name, only that counts.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        match self.given.as_ref().zip(other.given.as_ref()) {
            Some((own, other)) => own == other,
            None => self.iter().any(|own| other.iter().any(|name| name == own)),
        }
    }

    /// These names, completed by those of `other`.
    pub(crate) fn or(self, other: &Self) -> Self {
        Self {
            given: self.given.or_else(|| other.given.clone()),
            derived: self.derived.or_else(|| other.derived.clone()),
        }
    }
}
