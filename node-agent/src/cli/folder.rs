//! The arguments of `tierkeep run`, `put` and `reset`.

use std::{convert::Infallible, ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) job: FolderJob,
    /// The folder to which the trainer writes its checkpoints, models and logs.
    ///
    /// You can leave this flag out if the command uses the Transformers Trainer, Lightning, Megatron-LM,
    /// torchtitan or Orbax (MaxText), because tierkeep then saves the training state itself
    #[arg(long, value_name = "DIR")]
    pub(crate) folder: Option<PathBuf>,
    /// How the trainer names its checkpoints in --folder, as in 'step-{step}' or weights/last.pt. `*` and `?`
    /// are wildcards [default: the names that known trainers use]
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) steps: Option<String>,
    /// The file that the trainer writes last, which shows that a checkpoint is finished.
    ///
    /// tierkeep looks for this file inside the checkpoint's folder. If FILE contains {step}, as in
    /// '{step}.ok', tierkeep looks beside that folder instead. If you repeat this flag, all the files must
    /// exist
    #[arg(long, value_name = "FILE", requires = "folder", value_parser = plain_path)]
    pub(crate) done: Vec<String>,
    /// A file or link beside the checkpoints, in which the trainer names its newest finished checkpoint. Use
    /// this flag in place of --done
    #[arg(long, value_name = "FILE", conflicts_with = "done", requires = "folder")]
    #[arg(value_parser = plain_path)]
    pub(crate) latest: Option<String>,
    /// Also store this file or directory of --folder, as in vocab.pkl or '*.yaml' (repeatable).
    ///
    /// tierkeep normally stores the files that the command has written, and any models in the folder. Use
    /// this flag for other input files that the job will need on a new machine
    #[arg(long, value_name = "PATTERN", requires = "folder", value_parser = plain_path)]
    pub(crate) include: Vec<String>,
    /// Pass this if all nodes write a part of each checkpoint, but only one node writes the file that --done
    /// or --latest names.
    ///
    /// That node must write the file only after all nodes have finished their parts
    #[arg(long, requires = "folder")]
    pub(crate) one_marker: bool,
    /// Pass this if only node 0 writes checkpoints, as is usual with DDP.
    ///
    /// If each node has its own --folder, tierkeep normally expects a part of each checkpoint from every
    /// node. Without this flag, it would wait for parts that never come
    #[arg(long, requires = "folder")]
    pub(crate) one_writer: bool,
    /// At a restart, put only this node's and node 0's checkpoint files back into --folder.
    ///
    /// By default, each node gets the files of all nodes. Use this flag to copy less if your trainer does not
    /// read the other nodes' files
    #[arg(long, requires = "folder")]
    pub(crate) own_files: bool,
    /// For Orbax jobs that use GKE's Multi-Tier Checkpointing: do the work of GKE's replicator service.
    ///
    /// Such a job saves to a local directory, which you pass as --folder, and expects a service to copy the
    /// checkpoints from there. tierkeep backs them up to RUN at the backup interval that the job has given to
    /// Orbax, and deletes old checkpoints from --folder
    #[arg(long, requires = "folder")]
    #[arg(conflicts_with_all = ["done", "latest", "one_marker", "one_writer", "own_files"])]
    pub(crate) replicator: bool,
    /// Restart a failed command up to this many times. All nodes restart together, and none after a stop
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) restarts: u32,
    /// Kill the command if no training step has ended for this long. You cannot use this flag with --folder
    /// [default: off].
    ///
    /// Before the kill, tierkeep logs the Python stack of each rank on this node. Afterwards it exits with
    /// the code 124, or starts the command again if --restarts allows that.
    ///
    /// Choose a time that is longer than your longest evaluation. The limit does not apply before the first
    /// step, or while the job waits for tierkeep
    #[arg(long, value_name = "TIME", conflicts_with = "folder", value_parser = hang_time)]
    pub(crate) hang_after: Option<Duration>,
    /// Stop the command with one SIGTERM when this spot machine gets its notice [default: none].
    ///
    /// Pass aws, gcp or azure to ask that cloud's metadata service every second, or the absolute path of a
    /// file whose appearance is the notice
    #[arg(long, value_name = "CLOUD|FILE,...")]
    pub(crate) node_notices: Option<String>,
    /// Resume from this older step, or start over with 0.
    ///
    /// tierkeep rolls back only once for each value, so you can leave the flag in your command: later
    /// restarts resume from the newest checkpoint. To repeat a rollback, add any label to the step, as in
    /// `--rollback-to 500:again`.
    ///
    /// `--rollback-to 500:skip=50` also leaves out the data of the next 50 steps.
    ///
    /// With --folder, tierkeep moves the checkpoints and models of later steps to `.tierkeep/aside/` in that
    /// folder
    #[arg(long, value_name = "STEP", value_parser = rollback)]
    pub(crate) rollback_to: Option<String>,
    /// Begin a new run as a branch of this other run, with its complete state. Once the new run has a
    /// checkpoint, it resumes from its own. You cannot use this flag with --folder
    #[arg(long, value_name = "PARENT", conflicts_with = "folder", value_parser = super::path())]
    pub(crate) resume_from: Option<PathBuf>,
    /// The step of --resume-from at which the branch begins [default: the newest]
    #[arg(long, value_name = "N", requires = "resume_from")]
    pub(crate) resume_step: Option<u64>,
    /// Apply the script's optimizer and scheduler settings even if tierkeep cannot be sure that you have
    /// changed them. You cannot use this flag with --folder.
    ///
    /// Edits that the checkpoint's record proves apply without this flag. To keep the saved settings instead,
    /// set TIERKEEP_APPLY_CHANGES=0
    #[arg(long, conflicts_with = "folder")]
    pub(crate) apply_changes: bool,
    /// The types that tierkeep may pickle and unpickle, each as module:Name and separated by commas. You
    /// cannot use this flag with --folder [default: TIERKEEP_ALLOW_PICKLE]
    #[arg(long, value_name = "TYPES", conflicts_with = "folder", value_delimiter = ',')]
    #[arg(value_parser = type_name)]
    pub(crate) allow_pickle: Vec<String>,
    /// The time on which tierkeep bases its warnings that nothing is being saved.
    ///
    /// With --folder, tierkeep warns if a checkpoint has been in the folder for TIME and is still not stored,
    /// for example because it does not look finished. It also warns after 30 x TIME (30 minutes by default)
    /// without a new checkpoint.
    ///
    /// Without --folder, tierkeep warns if the command has not started a supported trainer after 15 x TIME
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
    /// The folder or file to store
    #[arg(value_parser = super::path())]
    pub(crate) path: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// The run's bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// The directory that the job passes as --disk or `disk=`, if it also keeps checkpoints on this node's
    /// disk
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct FolderJob {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// For a run in a bucket: also keep checkpoints on this node's disk, below this directory
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
    /// If the newest checkpoint cannot be reached, resume from an older one, however much progress that
    /// loses.
    ///
    /// When nodes or the bucket do not answer, tierkeep normally falls back to an older checkpoint by itself.
    /// But if that could lose much of the run, the job refuses to start unless you pass this flag. The
    /// manual's page "Disaster recovery" lists those cases
    #[arg(long)]
    pub(crate) accept_older: bool,
    /// The number of nodes that run this command [default: 1, unless `tierkeep run` finds the number in the
    /// settings of a launcher such as torchrun]
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u32>,
    /// The index of this node, counted from 0 [default: the one that the launcher, such as torchrun, uses]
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
    text.parse::<tierkeep::Rollback>().map(|_| text.into())
}

fn type_name(text: &str) -> Result<String, &'static str> {
    match text.trim().split_once(':') {
        Some((module, name)) if !module.is_empty() && !name.is_empty() => Ok(text.trim().into()),
        _ => Err("must be module:Name, as in fractions:Fraction"),
    }
}

fn hang_time(text: &str) -> Result<Duration, String> {
    let time = super::time(text).map_err(|why| why.to_string())?;
    if time < Duration::from_secs(1) {
        return Err("it must be at least 1s. Leave the flag out to turn the check off".into());
    }
    Ok(time)
}
