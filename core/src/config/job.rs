//! The names by which a start tells its own job's run from that of another job with the same path.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

const NAME_BYTES_MAX: usize = 512;

/// A file in the directory of a run whose jobs start their own agents.
pub(crate) const JOB_AGENTS: &str = "_job_agents";

/// A node's copy of the key by which the nodes of the run's jobs recognise each other.
pub const JOIN_KEY: &str = "_join_key";

/// Whether the jobs of the run in `home` have started their own agents although their nodes share that
/// folder. Such a run can be resumed without agents.
#[must_use]
pub fn is_marked_as_shared(home: &Path) -> bool {
    std::fs::read(home.join(JOB_AGENTS)).is_ok_and(|id| id.starts_with(b"shared-"))
}

/// Whether only agents of the job can read all checkpoints of the run in `home`.
#[must_use]
pub fn needs_job_agents(home: &Path) -> bool {
    home.join(JOB_AGENTS).exists() && !is_marked_as_shared(home)
}

/// How the directories of such agents begin.
pub const AGENT_DIR_PREFIX: &str = ".job-";

/// The directory of the agent that a job starts for the run in `ram_dir`. Its name is short, because the path
/// of a socket must be.
#[must_use]
pub fn agent_dir(ram_dir: &Path) -> PathBuf {
    let name = ram_dir.file_name().unwrap_or_default().as_encoded_bytes();
    ram_dir.with_file_name(format!("{AGENT_DIR_PREFIX}{:08x}", crc32fast::hash(name)))
}

/// The lock that this agent holds.
pub(crate) fn agent_lock(ram_dir: &Path) -> PathBuf {
    agent_lock_in(&agent_dir(ram_dir))
}

#[must_use]
pub fn agent_lock_in(agent_dir: &Path) -> PathBuf {
    agent_dir.join("run.lock")
}

/// The names of a job. They stay the same over its restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    pub(crate) fn check(&self) -> Result<()> {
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

    pub(crate) fn describe(&self) -> String {
        self.iter().next().map_or("a job without a name".into(), |name| format!("job {name:?}"))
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

    /// Whether two ranks with these names belong to different jobs. The pods of one job may have names with
    /// different roles in them, so those prove nothing.
    pub(crate) fn contradict(&self, other: &Self) -> bool {
        let both = |has: &dyn Fn(&Self) -> bool| has(self) && has(other);
        let are_from =
            |source| both(&|job| job.derived.as_ref().is_some_and(|name| name.starts_with(source)));
        let are_comparable =
            both(&|job| job.given.is_some()) || are_from("slurm:") || are_from("torchrun:");
        are_comparable && !self.matches(other)
    }

    /// These names, completed by those of `other`.
    pub(crate) fn or(self, other: &Self) -> Self {
        Self {
            given: self.given.or_else(|| other.given.clone()),
            derived: self.derived.or_else(|| other.derived.clone()),
        }
    }
}
