//! Stores the newest step after the command has ended, and then frees the job's memory. A scheduler kills the
//! job's agent when `tierkeep run` exits, and may either delete the node's RAM or leave it to the next job.
//!
//! Each rank that is open has a file `rank-<pid>-<number>` among the reports, which says where its steps are
//! (`python/tierkeep/_run/_supervisor.py`). A rank that closes cleanly has stored its last step, and deletes
//! that file.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use tierkeep::{
    Config, Freeing,
    config::job::agent_lock_in,
    util::{
        clock::{Clock, SystemClock},
        lock::is_held,
    },
};

use super::messages::{At, Result, failure, info, warn};
use crate::service::job::{STORE, UNSTORED, end_agent};

const PAUSE: Duration = Duration::from_millis(50);
/// A shorter wait is not worth a line.
const QUIET: Duration = Duration::from_secs(2);

/// Who has a rank's steps.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "snake_case")]
enum Keeper {
    /// The job's own agent, with this folder.
    Agent(PathBuf),
    /// Only the RAM tier. The ranks may have chosen other folders than the command line names.
    Ram { destination: PathBuf, ram_root: PathBuf },
}

/// The ranks that the starts of the command have left open.
#[derive(Default)]
pub(super) struct LastCopies(BTreeSet<Keeper>);

impl LastCopies {
    /// Called after each start. One that has failed before it opened the run changes nothing.
    pub(super) fn read(&mut self, reports: &Path) {
        for entry in fs::read_dir(reports).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with("rank-") {
                let bytes = fs::read(entry.path()).unwrap_or_default();
                self.0.extend(serde_json::from_slice::<Keeper>(&bytes).ok());
            }
        }
    }

    /// Only logs a failure, because the exit code is the command's.
    pub(super) fn store(&self, config: &Config) {
        for keeper in &self.0 {
            let stored = match keeper {
                Keeper::Agent(dir) => wait_for_agent(dir).map(|()| end_agent(dir)),
                Keeper::Ram { destination, ram_root } => {
                    let mut config = config.clone();
                    config.destination.clone_from(destination);
                    config.ram_root.clone_from(ram_root);
                    let begin =
                        |step| info(format_args!("storing step {step} before the job ends"));
                    tierkeep::store_last_step(&config, &begin)
                        .map(|()| free(&config))
                        .map_err(Into::into)
                }
            };
            if let Err(e) = stored {
                warn(format_args!(
                    "the newest step may be only in RAM, so a start on other nodes may resume from an \
                     older one: {}",
                    e.why()
                ));
            }
        }
    }
}

fn free(config: &Config) {
    let options = config.bucket.as_ref().map(|it| it.options.clone()).unwrap_or_default();
    let freed = tierkeep::free_memory(
        (&config.ram_root, &config.destination),
        &options,
        Freeing::AfterJob,
        &|_| (),
    );
    if let Err(e) = freed {
        warn(format_args!("could not free the job's memory, so run `tierkeep gc`: {}", e.chain()));
    }
}

fn wait_for_agent(dir: &Path) -> Result<()> {
    let is_alive = || is_held(&agent_lock_in(dir)).unwrap_or(false);
    if !is_alive() {
        return Ok(()); // It has ended with the job, or nothing is left to wait for.
    }
    let request = dir.join(STORE);
    fs::File::create(&request).at("create", &request)?;
    let mut quiet_until = Some(SystemClock.monotonic() + QUIET);
    while request.exists() && is_alive() {
        if quiet_until.take_if(|end| SystemClock.monotonic() >= *end).is_some() {
            info("storing the newest step before the job ends");
        }
        SystemClock.pause(PAUSE);
    }
    match fs::read_to_string(dir.join(UNSTORED)) {
        Ok(step) => Err(failure(format!(
            "the copies of step {step} have made no progress (see {})",
            dir.join("agent.log").display()
        ))),
        Err(_) => Ok(()),
    }
}
