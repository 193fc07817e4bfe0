//! The arguments of `tierkeep run`, `put` and `reset`.

use std::{convert::Infallible, ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) job: FolderJob,
    /// The folder to which the trainer writes its checkpoints, models and logs. You can leave it out if the
    /// command uses the Transformers Trainer, Lightning, Megatron-LM, torchtitan or Orbax (MaxText), because
    /// tierkeep then saves the training state itself
    #[arg(long, value_name = "DIR")]
    pub(crate) folder: Option<PathBuf>,
    /// How the trainer names its checkpoints in --folder, as in 'step-{step}' or weights/last.pt. `*` and `?`
    /// are wildcards [default: the names that known trainers use]
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) steps: Option<String>,
    /// The file that the trainer writes last, which shows that a checkpoint is finished. tierkeep looks for
    /// it inside the checkpoint's folder, or beside that folder if the name contains {step}. If you repeat
    /// this flag, all the files must exist
    #[arg(long, value_name = "FILE", requires = "folder", value_parser = plain_path)]
    pub(crate) done: Vec<String>,
    /// A file or link beside the checkpoints, in which the trainer names its newest finished one. Use it in
    /// place of --done
    #[arg(long, value_name = "FILE", conflicts_with = "done", requires = "folder")]
    #[arg(value_parser = plain_path)]
    pub(crate) latest: Option<String>,
    /// Also store this file or directory of --folder although the command has not written it, as in
    /// vocab.pkl or '*.yaml'. May be repeated
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) include: Vec<String>,
    /// Pass this if only one node writes the file that --done or --latest names, after all nodes have
    /// finished the checkpoint
    #[arg(long, requires = "folder")]
    pub(crate) one_marker: bool,
    /// Pass this if only node 0 writes checkpoints, as is usual with DDP
    #[arg(long, requires = "folder")]
    pub(crate) one_writer: bool,
    /// Restore only this node's and node 0's files, instead of all nodes' files
    #[arg(long, requires = "folder")]
    pub(crate) own_files: bool,
    /// Take the place of the replicator service of GKE's Multi-Tier Checkpointing, which some Orbax jobs
    /// expect. tierkeep then backs up checkpoints at the interval that the job has given to Orbax, and
    /// deletes old ones from --folder
    #[arg(long, requires = "folder")]
    #[arg(conflicts_with_all = ["done", "latest", "one_marker", "one_writer", "own_files"])]
    pub(crate) replicator: bool,
    /// Restart a failed command up to this many times
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) restarts: u32,
    /// If no training step has ended for this long, log the Python stack of each rank on this node, and kill
    /// the command. It then exits with 124, or is started again with --restarts. Choose a time that is longer
    /// than your longest evaluation. The start-up and tierkeep's own waits do not count [default: off]
    #[arg(long, value_name = "TIME", conflicts_with = "folder", value_parser = hang_time)]
    pub(crate) hang_after: Option<Duration>,
    /// Resume from this older step, or start over with 0. This happens only once, so later restarts with the
    /// same value resume from the newest checkpoint. To go back to the same step again, add a new label, as
    /// in 500:again. Without --folder, the rollback also applies a changed learning rate
    #[arg(long, value_name = "STEP", value_parser = rollback)]
    pub(crate) rollback_to: Option<String>,
    /// Apply the optimizer's and scheduler's settings that you have changed in the script, such as the
    /// learning rate or the schedule's length, instead of restoring the saved ones
    #[arg(long, conflicts_with = "folder")]
    pub(crate) apply_changes: bool,
    /// Warn if the trainer has not finished writing a checkpoint after this time
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = super::time)]
    pub(crate) warn_after: Duration,
    /// The training command and its arguments, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
    #[command(flatten)]
    pub(crate) schedule: super::Schedule,
}

#[derive(Debug, Args)]
pub(crate) struct Put {
    #[command(flatten)]
    pub(crate) job: FolderJob,
    /// The checkpoint's step number, which must be higher than that of the run's newest checkpoint
    pub(crate) step: u64,
    /// The step's folder or file
    #[arg(value_parser = super::path())]
    pub(crate) path: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// The run's bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// If the job also keeps checkpoints on this node's disk, the directory that it passes as --disk or
    /// `disk=`
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct FolderJob {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// For a run in a bucket: also keep checkpoints below this directory of the node
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
    /// If the newest checkpoint is in a bucket or on nodes that do not answer, resume from an older one,
    /// however old it is
    #[arg(long)]
    pub(crate) accept_older: bool,
    /// The number of nodes that run this command [default: `tierkeep run` takes it from the launcher, else 1]
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u32>,
    /// The number of this node, from 0 [default: the launcher's]
    #[arg(long, value_name = "N")]
    pub(crate) node_rank: Option<u32>,
    /// The address at which tierkeep on node 0 listens for the other nodes [default: the launcher's master
    /// address, with its port plus 100]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) coordinator: Option<String>,
    /// How long to wait for the other nodes to start
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = super::time)]
    pub(crate) join_timeout: Duration,
    /// From the Python package: its interpreter, which can start the job's own agents
    #[arg(long, hide = true)]
    pub(crate) python: Option<PathBuf>,
    /// From the Python package: the folder of the module that attaches to trainers
    #[arg(long, hide = true)]
    pub(crate) startup: Option<PathBuf>,
    /// From the Python package: the scheduler's name for the job
    #[arg(long, hide = true)]
    pub(crate) derived_job: Option<String>,
}

/// A relative path without `./` and needless slashes. Other text stays as it is, for the error message.
fn plain_path(text: &str) -> Result<String, Infallible> {
    let parts = Vec::from_iter(text.split('/').filter(|part| !matches!(*part, "" | ".")));
    Ok(if text.starts_with('/') || parts.is_empty() { text.into() } else { parts.join("/") })
}

/// Checks `STEP` or `STEP:LABEL`, before the command spends minutes on loading its model.
fn rollback(text: &str) -> Result<String, &'static str> {
    let step = text.split_once(':').map_or(text, |(step, _)| step);
    if step.parse::<u64>().is_err() || step.starts_with('+') || text.ends_with(':') {
        return Err("must be a step, or a step and a label, as in 500:again");
    }
    Ok(text.into())
}

fn hang_time(text: &str) -> Result<Duration, String> {
    let time = super::time(text).map_err(|why| why.to_string())?;
    if time < Duration::from_secs(1) {
        return Err("it must be at least 1s. Leave the flag out to turn the check off".into());
    }
    Ok(time)
}
