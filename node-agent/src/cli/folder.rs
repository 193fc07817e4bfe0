//! The arguments of `tierkeep run`, `put` and `reset`.

use std::{convert::Infallible, ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) job: FolderJob,
    /// The trainer's output folder, with its steps, models and logs. Without it, tierkeep attaches to
    /// the Transformers Trainer, Lightning, torchtitan or Orbax (MaxText) in the command
    #[arg(long, value_name = "DIR")]
    pub(crate) folder: Option<PathBuf>,
    /// A step's path in --folder, as in 'step-{step}' or weights/last.pt; `*` and `?` are wildcards
    /// [default: the names that known trainers use]
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) steps: Option<String>,
    /// The file that the trainer writes last: inside the step or, if its name contains {step}, beside it.
    /// If repeated, a step needs all of them
    #[arg(long, value_name = "FILE", requires = "folder", value_parser = plain_path)]
    pub(crate) done: Vec<String>,
    /// The file or link beside the steps that names the newest finished one, in place of --done
    #[arg(long, value_name = "FILE", conflicts_with = "done", requires = "folder")]
    #[arg(value_parser = plain_path)]
    pub(crate) latest: Option<String>,
    /// Also store this file or directory of --folder although the command has not written it, as in
    /// vocab.pkl or '*.yaml'. May be repeated
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) include: Vec<String>,
    /// Only one node writes --done or --latest, after all nodes have finished the step
    #[arg(long, requires = "folder")]
    pub(crate) one_marker: bool,
    /// Only node 0 writes steps, as is usual with DDP
    #[arg(long, requires = "folder")]
    pub(crate) one_writer: bool,
    /// Restore only this node's and node 0's files, instead of all nodes' files
    #[arg(long, requires = "folder")]
    pub(crate) own_files: bool,
    /// Act as the replicator service of GKE's Multi-Tier Checkpointing: answer Orbax's handshake, back up
    /// at the job's interval, and delete old steps from the folder
    #[arg(long, requires = "folder")]
    #[arg(conflicts_with_all = ["done", "latest", "one_marker", "one_writer", "own_files"])]
    pub(crate) replicator: bool,
    /// Restart a failed command up to this many times
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) restarts: u32,
    /// Go back to this step once; 0 starts over. Restarts resume as usual. To go back again, add a new
    /// label, as in 500:again. Without --folder, a changed learning rate applies from there
    #[arg(long, value_name = "STEP", value_parser = rollback)]
    pub(crate) rollback_to: Option<String>,
    /// Warn about a step that is still unfinished after this time
    #[arg(long, value_name = "TIME", default_value = "1min", value_parser = super::time)]
    pub(crate) warn_after: Duration,
    /// The training command and its arguments, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct Put {
    #[command(flatten)]
    pub(crate) job: FolderJob,
    /// The step, which must be newer than the run's newest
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
    /// The job's --disk, if it has one on this node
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
    /// Resume from any older step if the bucket or the nodes with a newer one do not answer
    #[arg(long)]
    pub(crate) accept_older: bool,
    /// The number of nodes that run this command [default: for `run`, the launcher's; else 1]
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u32>,
    /// The number of this node, from 0 [default: the launcher's]
    #[arg(long, value_name = "N")]
    pub(crate) node_rank: Option<u32>,
    /// Where node 0 listens for the other nodes [default: the launcher's master, at its port plus 100]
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
