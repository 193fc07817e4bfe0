//! Settings that came after [`Config`](super::Config) was released, which cannot get new fields.

use crate::{
    config::job::JobNames,
    error::{Error, Result},
    util::env::{number, word},
};

/// Further settings of one rank's handle on a run.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// Whether another node's disk gets a copy of each shard that goes to disk. `None`: if the run has
    /// replicas and no bucket, and that disk has room. `TIERKEEP_DISK_REPLICAS`.
    pub disk_replicas: Option<bool>,
    /// The names of the job. Only those of the leader count.
    pub job: JobNames,
    /// The NUMA node for the rank's slots. `TIERKEEP_NUMA_NODE`.
    pub numa_node: Option<u32>,
}

impl ExtraConfig {
    /// The defaults, overridden by `TIERKEEP_*` variables.
    ///
    /// # Errors
    /// A variable is invalid.
    pub fn from_env() -> Result<Self> {
        let name = "TIERKEEP_DISK_REPLICAS";
        let disk_replicas = match word(name).map(|text| text.to_lowercase()).as_deref() {
            None | Some("auto") => None,
            Some("1" | "true" | "on" | "yes") => Some(true),
            Some("0" | "false" | "off" | "no") => Some(false),
            Some(text) => {
                return Err(Error::invalid(format!(
                    "{name} = {text:?}: it must be on, off or auto"
                )));
            }
        };
        let job = JobNames { given: word("TIERKEEP_JOB"), derived: None };
        Ok(Self { disk_replicas, job, numa_node: number("TIERKEEP_NUMA_NODE")? })
    }
}
