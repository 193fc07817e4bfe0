//! The arguments of all commands. The doc comments here are the texts of `--help`.

mod agent;
mod folder;
mod rehearse;
mod values;

use std::{net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand};
use tierkeep::config::best::Mode;

pub(crate) use self::{
    agent::{AgentArgs, KEYS},
    folder::{FolderJob, Put, Reset, Run},
    rehearse::Rehearse,
    values::{Float, SelfTest, StateFormat, time},
};
use values::path;

const EXIT_CODES: &str = "\
Results go to stdout (as JSON with --json, with stable keys), messages to stderr.

Exit codes:
  0  done
  1  the command failed: the message gives the reason
  2  the command line is wrong
  3  there is no such run, step, rank or tensor
  4  the command found damage
  5  a running job, or a newer start of it, is using the run";

/// Inspect and manage the checkpoints of a run, during or after training.
///
/// RUN is the path that the job passes to `Checkpointer(...)`: a folder such as ckpt/gpt, or a bucket URL
/// such as s3://bucket/gpt (gs://, az://, file://). tierkeep also finds the run's checkpoints in this
/// machine's memory, and on other nodes through this node's agent (unless TIERKEEP_AGENT=off). RUN may also
/// be the run's folder in shared memory.
#[derive(Debug, Parser)]
#[command(name = "tierkeep", version, after_help = EXIT_CODES, disable_help_subcommand = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// The directory for checkpoints in RAM [default: TIERKEEP_RAM_DIR, else /dev/shm/tierkeep-<uid>]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) ram_dir: Option<PathBuf>,
    /// A bucket option, as in aws_endpoint=http://host:9000; AWS_*, GOOGLE_* and AZURE_* also apply
    #[arg(long = "option", global = true, value_name = "NAME=VALUE", value_parser = option)]
    pub(crate) options: Vec<(String, String)>,
}

fn option(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        _ => Err("must be NAME=VALUE".into()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run any trainer, save its checkpoints, and resume it
    ///
    /// Without --folder, attaches to the Transformers Trainer, Lightning, torchtitan or Orbax (MaxText).
    ///
    /// With --folder, saves the steps, models and logs that the command writes there. They are back before it
    /// starts, and TIERKEEP_RESUME_FROM has the newest step's path. Signals and the exit code pass through.
    /// On several nodes, run this once on each.
    #[command(after_help = "\
Examples:
  tierkeep run s3://bucket/sft -- llamafactory-cli train sft.yaml
  tierkeep run s3://bucket/gpt --folder out/ -- python train.py
  tierkeep run /ckpt/gpt --folder out/ --steps 'step-{step}' --done DONE -- torchrun train.py")]
    Run(Box<Run>),
    /// Save a finished folder or file as a checkpoint
    #[command(after_help = "Example: tierkeep put s3://bucket/gpt 500 out/checkpoint-500")]
    Put(Put),
    /// List a run's checkpoints and the one that the job resumes from; without RUN, the runs in memory
    #[command(after_help = "Example: tierkeep ls ckpt/gpt")]
    Ls(Ls),
    /// Show the tensors and values of a checkpoint, and where it is stored
    #[command(after_help = "Example: tierkeep inspect ckpt/gpt --tensors 'model/*'")]
    Inspect(Inspect),
    /// Show where a run's wall time went: goodput, save stalls, repeated steps, restarts and downtime
    #[command(after_help = "Example: tierkeep report ckpt/gpt --html report.html")]
    Report(Report),
    /// Read every copy of every checkpoint and report damage
    ///
    /// `tierkeep status` shows the damage until the next `verify`. If an earlier restore marked a step as
    /// damaged and all its copies are intact now, this clears the mark, so that the job can resume from that
    /// step again.
    #[command(after_help = "Example: tierkeep verify ckpt/gpt")]
    Verify(Verify),
    /// Copy a checkpoint to another folder or bucket, and verify every byte
    ///
    /// To write a step that is only in memory to disk, pass the run itself as --to. For a checkpoint of
    /// `tierkeep run` or `tierkeep put`, a folder that is not a run gets the trainer's own files.
    #[command(after_help = "Example: tierkeep restore s3://bucket/gpt --to ./gpt")]
    Restore(Restore),
    /// Write a checkpoint's model, tensors or training state to files that other programs load
    #[command(after_help = "\
Examples:
  tierkeep export ckpt/gpt --to gpt.safetensors
  tierkeep export ckpt/gpt --to gpt/ --config base/ --dtype bf16   # a model for transformers and vLLM
  tierkeep export ckpt/lora --to gpt/ --merge                      # the base model with its adapter
  tierkeep export ckpt/gpt --to gpt.pt --state                     # with the optimizer, for torch.load")]
    Export(Export),
    /// Protect a checkpoint from deletion until you remove the pin
    #[command(after_help = "Example: tierkeep pin ckpt/gpt 1000")]
    Pin(Pin),
    /// Delete old checkpoints, and files that killed jobs left behind
    ///
    /// Without --keep-last it deletes no complete checkpoint that the job could resume from. It never deletes
    /// the newest one, pinned ones, or one that a running job is writing.
    #[command(after_help = "Example: tierkeep gc ckpt/gpt --keep-last 3 --dry-run")]
    Gc(Gc),
    /// Remove a run from the memory and the disks of all nodes, pinned steps included
    ///
    /// It refuses a run that a job uses. A node that is offline deletes its part when it is back. Without an
    /// agent, it deletes only this node's part. Checkpoints in a bucket stay: see `tierkeep reset`.
    #[command(after_help = "Example: tierkeep rm /nvme/ckpt/gpt --dry-run")]
    Rm(Rm),
    /// Make the next start of a run in a bucket begin at step 0
    ///
    /// Stop the job first, and delete the trainer's output folder too. The old checkpoints stay until
    /// `tierkeep gc --abandoned`.
    #[command(after_help = "Example: tierkeep reset s3://bucket/gpt")]
    Reset(Reset),
    /// Run this node's agent, which replicates checkpoints and finishes saves if a training process dies
    ///
    /// Settings come from a file (/etc/tierkeep/agent.toml by default). TIERKEEP_* variables override the
    /// file, and flags override both. SIGTERM stops the agent. Checkpoints in memory survive a restart or an
    /// upgrade of the agent.
    #[command(after_help = "Example: tierkeep agent --ram-bytes-max 64GiB")]
    Agent(Box<AgentArgs>),
    /// Show this node's runs, their checkpoints and any problems (needs an agent)
    #[command(after_help = "Example: tierkeep status --cluster")]
    Status(Status),
    /// Show the status live, with transfer rates, until Ctrl-C (needs an agent)
    ///
    /// In a terminal, each update replaces the last one; otherwise all are printed (with --json, one per
    /// line).
    #[command(after_help = "Example: tierkeep top --interval 5s")]
    Top(Top),
    /// Check whether this machine is ready for training: memory, disk or bucket, limits
    ///
    /// Writes a test file of 64 MiB (to a bucket 128 MiB) beside RUN, or where it will be, and removes it.
    #[command(after_help = "Example: tierkeep doctor /nvme/ckpt/gpt --need 160GiB")]
    Doctor(Doctor),
    /// Test in a few steps whether a training script resumes exactly
    ///
    /// Runs the script to a checkpoint and a little further, resumes it in new processes, and compares the
    /// states. Checkpoints go to a scratch run, which is removed. Exit code 0 means that the
    /// script resumes correctly.
    #[command(after_help = "Example: tierkeep rehearse -- torchrun --nproc-per-node 2 train.py")]
    Rehearse(Rehearse),
}

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Write one self-contained page with a timeline, to FILE or else to stdout
    #[arg(long, value_name = "FILE", conflicts_with = "json", value_parser = path())]
    pub(crate) html: Option<Option<PathBuf>>,
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// The run's folder or bucket URL; it need not exist yet
    #[arg(value_name = "RUN")]
    pub(crate) dest: Option<PathBuf>,
    /// The memory that the job will need here, as in 160GiB: the bytes of a rank's state, times the
    /// ranks on this machine, times `slots` (2)
    #[arg(long, value_name = "SIZE")]
    pub(crate) need: Option<ByteSize>,
    /// Also check that an agent can listen at this address for its peers, as in [::]:9178 (TCP and UDP)
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) gossip: Option<SocketAddr>,
    /// Also try to reach these agents, as in gpu-1:9178; a name with many addresses stands for all of them
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seeds: Vec<String>,
    /// Check whether an agent can start here: a disk or a bucket that fails is a warning, because the agent
    /// serves the other tiers
    #[arg(long)]
    pub(crate) for_agent: bool,
    /// Also save on each GPU, kill the process, restore and compare; needs PyTorch
    #[arg(long)]
    pub(crate) devices: bool,
    /// From the Python package: its interpreter
    #[arg(long, hide = true)]
    pub(crate) python: Option<PathBuf>,
}

/// Which agent.
#[derive(Clone, Debug, Args)]
pub(crate) struct Node {
    /// The agent's socket [default: TIERKEEP_AGENT, else the one that a job would use]
    #[arg(long, value_name = "SOCKET")]
    pub(crate) agent: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Write all steps that are only in memory to disk, and report the result; jobs keep running
    #[command(after_help = "Example: tierkeep agent drain --deadline 2min")]
    Drain(Drain),
    /// Fetch the checkpoint that ranks will resume from to this node, before they start here
    #[command(after_help = "Example: tierkeep agent prefetch /nvme/ckpt/gpt --rank 8-15")]
    Prefetch(Prefetch),
    /// Offer this node's agent to pods that may not mount folders of the host, as a Kubernetes device plugin
    ///
    /// A pod that asks for the resource gets the folder with the agent's socket. The plugin needs a user who
    /// may write to the kubelet's folder (root), and no other privilege.
    #[command(after_help = "Example: tierkeep agent device-plugin --places 64")]
    DevicePlugin(DevicePlugin),
    /// Run the agent that a job has set up for itself in this directory
    #[command(hide = true)]
    Job { dir: PathBuf },
    /// Remove the agents' annotations from all Kubernetes Nodes, after `helm uninstall`
    #[command(hide = true)]
    ReleaseNodes,
    /// Save and restore a small run, as one pod of `helm test`
    #[command(hide = true)]
    SelfTest(SelfTest),
}

#[derive(Clone, Debug, Args)]
pub(crate) struct DevicePlugin {
    /// The agent's socket, as this process reaches it
    #[arg(long, value_name = "PATH", value_parser = path(), default_value = "/run/tierkeep/agent.sock")]
    pub(crate) socket: PathBuf,
    /// The directory of that socket on the host, which pods get at /run/tierkeep
    #[arg(long, value_name = "PATH", value_parser = path(), default_value = "/run/tierkeep")]
    pub(crate) host_dir: PathBuf,
    /// The kubelet's directory for plugins
    #[arg(long, value_name = "PATH", value_parser = path())]
    #[arg(default_value = "/var/lib/kubelet/device-plugins")]
    pub(crate) kubelet_dir: PathBuf,
    /// The name of the resource that pods ask for
    #[arg(long, value_name = "NAME", default_value = "tierkeep.dev/agent")]
    pub(crate) resource: String,
    /// How many containers of this node may use the agent at once
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = places())]
    pub(crate) places: u16,
}

#[derive(Debug, Args)]
pub(crate) struct Prefetch {
    #[command(flatten)]
    pub(crate) node: Node,
    /// The run's folder, as the job passes it to Checkpointer
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// A rank that will run on this node, or several, as in 8-15; may be given more than once
    #[arg(long = "rank", value_name = "RANKS", required = true, value_parser = ranks)]
    pub(crate) ranks: Vec<RangeInclusive<u32>>,
    /// The user and group who own the run, as numbers [default: the user who runs the agent]
    #[arg(long, value_name = "UID:GID", value_parser = user)]
    pub(crate) user: Option<(u32, u32)>,
    /// The timeout, as in 2min
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = time)]
    pub(crate) deadline: Duration,
}

fn places() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=4096)
}

/// `3` or `8-15`.
fn ranks(text: &str) -> Result<RangeInclusive<u32>, String> {
    let number = |text: &str| {
        text.parse::<u32>().map_err(|_| "give a rank or a range, as in 3 or 8-15".to_owned())
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    if first > last {
        return Err(format!("the range starts at {first}, which is after its end, {last}"));
    }
    if last - first >= RANKS_MAX {
        return Err(format!("give {RANKS_MAX} ranks at most"));
    }
    Ok(first..=last)
}

/// How many ranks fit into one request to an agent.
const RANKS_MAX: u32 = 1024;

fn user(text: &str) -> Result<(u32, u32), String> {
    let pair = text.split_once(':').and_then(|(u, g)| Some((u.parse().ok()?, g.parse().ok()?)));
    pair.ok_or_else(|| "give UID:GID, as in 1000:1000".into())
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    pub(crate) node: Node,
    /// The timeout, as in 2min
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = time)]
    pub(crate) deadline: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) node: Node,
    /// Show the agents and the runs of all nodes, and where the shards are
    #[arg(long)]
    pub(crate) cluster: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    pub(crate) node: Node,
    /// The time between two updates, as in 500ms
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    pub(crate) interval: Duration,
}

/// Parses the time between two updates.
fn interval(text: &str) -> Result<Duration, String> {
    const LEAST: Duration = Duration::from_millis(100);
    time(text)
        .and_then(|time| if time < LEAST { Err("must be at least 100ms".into()) } else { Ok(time) })
}

/// Which checkpoint, where it need not be named.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckpointArgs {
    /// The step [default: the one that the job resumes from]
    #[arg(long, value_name = "N")]
    pub(crate) step: Option<u64>,
    /// The start of the job (ATTEMPT in `ls`) that saved the step, if several did
    #[arg(long, value_name = "N")]
    pub(crate) attempt: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// The run's folder or bucket URL [default: list the runs in this machine's memory]
    #[arg(value_name = "RUN")]
    pub(crate) dest: Option<PathBuf>,
    /// List the runs of all nodes, with their memory and disk space
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Only this step, rank by rank
    #[arg(long, value_name = "N")]
    pub(crate) step: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    #[command(flatten)]
    pub(crate) which: CheckpointArgs,
    /// Only what this rank saved
    #[arg(long, value_name = "N")]
    pub(crate) rank: Option<u32>,
    /// Only tensors at or below a path that matches:
    /// `*` matches any characters, `?` one, `[0-3]` one of a set, `[!0-3]` any other one
    #[arg(long, value_name = "GLOB")]
    pub(crate) tensors: Option<String>,
    /// Show all values, not only the first ones
    #[arg(long)]
    pub(crate) values: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Only this step
    #[arg(long, value_name = "N", conflicts_with = "all")]
    pub(crate) step: Option<u64>,
    /// Every checkpoint (the default)
    #[arg(long)]
    pub(crate) all: bool,
    /// Also read every byte in a bucket, instead of relying on the bucket's checksums, and the files that
    /// `tierkeep run --folder` stores beside the steps
    #[arg(long)]
    pub(crate) deep: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// The run's folders from other nodes, to merge them without agents
    #[arg(value_name = "FOLDER", value_parser = path())]
    pub(crate) others: Vec<PathBuf>,
    /// The folder or bucket URL to copy to: a new one, or one of the same run
    #[arg(long, value_name = "RUN", value_parser = path())]
    pub(crate) to: PathBuf,
    /// Copy a checkpoint of `tierkeep run` as a run, instead of writing the trainer's files
    #[arg(long)]
    pub(crate) as_run: bool,
    /// Write the results of `tierkeep run`, such as its final model, its best one and its logs
    #[arg(long, conflicts_with_all = ["as_run", "all"])]
    pub(crate) results: bool,
    /// Copy the whole run: also the earlier steps, such as the best and the pinned ones. Implies --as-run
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) which: CheckpointArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Export {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// The file to write: .safetensors, or .pt or .pth for torch.load. Or a folder, which exists or ends in
    /// `/`: it gets the model or its adapter, as `save_pretrained` writes it. Or a repository of the Hugging
    /// Face Hub, as in hf://org/model
    #[arg(long, value_name = "FILE|FOLDER/|HF", value_parser = path())]
    pub(crate) to: PathBuf,
    #[command(flatten)]
    pub(crate) which: CheckpointArgs,
    /// Only this rank's tensors [default: all ranks'; their weights must not differ]
    #[arg(long, value_name = "N")]
    pub(crate) rank: Option<u32>,
    /// Only tensors at or below a path that matches (repeatable):
    /// `*` matches any characters, `?` one, `[0-3]` one of a set, `[!0-3]` any other one
    #[arg(long, value_name = "GLOB")]
    pub(crate) include: Vec<String>,
    /// Only tensors below this path, without the path in their names: with `--prefix model`,
    /// `model/layers.0.weight` becomes `layers.0.weight` [default for a folder: model]
    #[arg(long, value_name = "PATH")]
    pub(crate) prefix: Option<String>,
    /// Keep `_orig_mod.` and `module.`, which torch.compile and DistributedDataParallel put into names
    #[arg(long)]
    pub(crate) keep_names: bool,
    /// Write floats as this type, except those that the model keeps in f32 [default: as they were saved]
    #[arg(long, value_name = "TYPE")]
    pub(crate) dtype: Option<Float>,
    /// Do not convert the tensors that match, as in '*.router.*' (repeatable)
    #[arg(long, value_name = "GLOB", requires = "dtype")]
    pub(crate) keep_dtype: Vec<String>,
    /// Replace OLD at the beginning of names with NEW, as in `transformer.=model.` (repeatable)
    #[arg(long, value_name = "OLD=NEW", value_parser = option)]
    pub(crate) rename: Vec<(String, String)>,
    /// Copy the tokenizer and the processor from this folder or Hub model; also config.json, if the
    /// checkpoint has none
    #[arg(long, value_name = "FOLDER|HF", value_parser = path())]
    pub(crate) config: Option<PathBuf>,
    /// Write a complete model: merge PEFT adapters into the base model, and add the frozen weights
    #[arg(long, conflicts_with_all = ["raw", "rename", "keep_names", "include"])]
    pub(crate) merge: bool,
    /// Where --merge finds the frozen weights [default: where the job loaded them from]
    #[arg(long, value_name = "FOLDER|HF", requires = "merge", value_parser = path())]
    pub(crate) base: Option<PathBuf>,
    /// Ignore the checkpoint's description of the model: write the tensors as they are in the state
    #[arg(long)]
    pub(crate) raw: bool,
    /// Write the training state, with the optimizer, to resume without tierkeep: a .pt file, or a folder
    #[arg(long, conflicts_with_all = ["merge", "dtype", "rename", "prefix"])]
    pub(crate) state: bool,
    /// The tool that resumes from the folder [default: trainer for a Trainer's run, orbax for JAX, else dcp]
    #[arg(long, value_name = "TOOL", requires = "state")]
    pub(crate) format: Option<StateFormat>,
    /// From the Python package: the file in which it expects a task that needs Python
    #[arg(long, hide = true)]
    pub(crate) python_task: Option<PathBuf>,
    /// From the Python package: the folder with the files of the Hub model that --config names
    #[arg(long, hide = true)]
    pub(crate) downloaded: Option<PathBuf>,
    /// Split a folder's weights into files of this size, with an index
    #[arg(long, value_name = "SIZE", default_value = "5GB")]
    pub(crate) max_shard_size: ByteSize,
}

#[derive(Debug, Args)]
pub(crate) struct Pin {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// The step
    pub(crate) step: u64,
    /// The start of the job (ATTEMPT in `ls`) that saved the step, if several did
    #[arg(long, value_name = "N")]
    pub(crate) attempt: Option<u32>,
    /// Remove the pin
    #[arg(long)]
    pub(crate) remove: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Gc {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Keep this many of the newest checkpoints
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep_last: Option<u64>,
    /// Also keep steps that are multiples of this number
    #[arg(long, value_name = "N", requires = "keep_last",
          value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep_every: Option<u64>,
    /// Also keep the first checkpoint of each period of this many hours
    #[arg(long, value_name = "N", requires = "keep_last",
          value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep_hours: Option<u64>,
    /// Also keep this many of the best by --metric [default: TIERKEEP_KEEP_BEST, else as the job did]
    #[arg(long, value_name = "N", requires = "keep_last")]
    pub(crate) keep_best: Option<usize>,
    /// The metric's name in `save(metrics=...)` [default: TIERKEEP_METRIC]
    #[arg(long, value_name = "NAME", requires = "keep_last")]
    pub(crate) metric: Option<String>,
    /// min if lower values are better, max if higher ones are [default: TIERKEEP_MODE]
    #[arg(long, value_name = "MODE", requires = "keep_last")]
    pub(crate) mode: Option<Mode>,
    /// In a bucket, leave the bytes of a deleted checkpoint for this long, for programs that still read them,
    /// as in 10m [default: TIERKEEP_OBJECT_GRACE_S, else 5m]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) grace: Option<std::time::Duration>,
    /// Also delete steps that the run abandoned by a rollback or `fresh=True`
    #[arg(long)]
    pub(crate) abandoned: bool,
    /// Delete even if half of the run's nodes or more do not answer. With --keep-last, also skip
    /// reading the steps that stay to check that one of them is intact, and delete steps that wait for
    /// their upload
    #[arg(long)]
    pub(crate) force: bool,
    /// Show what would be deleted, and delete nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The run, as the job passes it to Checkpointer
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Only show which nodes have the run
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Remove the run even if no node of its last job answers
    #[arg(long)]
    pub(crate) force: bool,
}
