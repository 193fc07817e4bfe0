//! Settings that came after [`Config`](super::Config) was released, which cannot get new fields.

use crate::{
    config::job::JobNames,
    error::{Error, Result},
    util::{
        env::{number, word},
        parse,
    },
};

/// Further settings of one rank's handle on a run.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// Whether another node's disk gets a copy of each shard that goes to disk. `None`: if the run has
    /// replicas, and that disk has room. `TIERKEEP_DISK_REPLICAS`.
    pub disk_replicas: Option<bool>,
    /// The names of the job. Only those of the leader count.
    pub job: JobNames,
    /// The NUMA node for the rank's slots. `TIERKEEP_NUMA_NODE`.
    pub numa_node: Option<u32>,
    /// The ranks have agreed on the destination already (`checkpointer::folder`).
    pub is_folder_chosen: bool,
    /// A slow tier may get more slots than `Config::slots`, because the user has not set that.
    pub further_slots: bool,
}

impl ExtraConfig {
    /// The defaults, overridden by `TIERKEEP_*` variables.
    ///
    /// # Errors
    /// A variable is invalid.
    pub fn from_env() -> Result<Self> {
        let name = "TIERKEEP_DISK_REPLICAS";
        let wrong = |text| Error::invalid(format!("{name} = {text:?}: it must be on, off or auto"));
        let text = word(name).filter(|text| !text.trim().eq_ignore_ascii_case("auto"));
        let disk_replicas =
            text.map(|text| parse::boolean(&text).ok_or_else(|| wrong(text))).transpose()?;
        let job = JobNames { given: word("TIERKEEP_JOB"), derived: None };
        Ok(Self {
            disk_replicas,
            job,
            numa_node: number("TIERKEEP_NUMA_NODE")?,
            is_folder_chosen: false,
            further_slots: word("TIERKEEP_SLOTS").is_none(),
        })
    }

    /// The same for a `Config` alone, which does not show whether its `slots` was set.
    pub(crate) fn with_fixed_slots() -> Result<Self> {
        Ok(Self { further_slots: false, ..Self::from_env()? })
    }
}
