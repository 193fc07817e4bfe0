//! The arguments of all commands. The doc comments here are the texts of `--help`.

mod agent;
mod folder;
mod rehearse;
mod schedule;
mod values;

use std::{net::SocketAddr, ops::RangeInclusive, path::PathBuf, time::Duration};

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand};
use tierkeep::config::best::Mode;

pub(crate) use self::{
    agent::{AgentArgs, KEYS},
    folder::{FolderJob, Put, Reset, Run},
    rehearse::Rehearse,
    schedule::{Every, Schedule},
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
/// Most commands take a RUN, which is the path that your job passes to `Checkpointer(...)` or to `tierkeep
/// run`. It is a folder such as ckpt/gpt, or a bucket URL such as s3://bucket/gpt (gs://, az:// and file://
/// work too). RUN can also be the run's folder in RAM, which `tierkeep ls --json` shows as `ram_dir`.
///
/// Besides the checkpoints at that path, the commands find the run's checkpoints in this node's RAM. If this
/// node has an agent (tierkeep's background service), the commands also find the checkpoints on other nodes.
/// To keep them from using the agent, set TIERKEEP_AGENT=off.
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
    /// A setting for the connection to the bucket, as in aws_endpoint=http://host:9000. The environment
    /// variables AWS_*, GOOGLE_* and AZURE_* apply too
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
    /// Run a training command, store its checkpoints, and resume it from the newest one
    ///
    /// Without --folder, tierkeep attaches to the trainer inside your command, and saves the training state
    /// itself. This works if your command uses the Transformers Trainer, Lightning, Megatron-LM, torchtitan
    /// or Orbax (as MaxText does).
    ///
    /// With --folder, your command writes its checkpoints, models and logs to that folder as usual, and
    /// tierkeep stores copies of them in the run. At the next start, tierkeep puts these files back before it
    /// launches your command, and sets TIERKEEP_RESUME_FROM to the path of the newest checkpoint. tierkeep
    /// forwards signals to your command, and exits with your command's exit code.
    ///
    /// If the job has several nodes, start `tierkeep run` once on each of them.
    #[command(after_help = "\
Examples:
  tierkeep run s3://bucket/sft -- llamafactory-cli train sft.yaml
  tierkeep run s3://bucket/gpt --folder out/ -- python train.py
  tierkeep run /ckpt/gpt --folder out/ --steps 'step-{step}' --done DONE -- torchrun train.py")]
    Run(Box<Run>),
    /// Save a trainer's finished checkpoint folder or file to a run
    #[command(after_help = "Example: tierkeep put s3://bucket/gpt 500 out/checkpoint-500")]
    Put(Put),
    /// List a run's checkpoints, and mark the one that the job resumes from. Without RUN, list the runs in
    /// this machine's memory
    ///
    /// For a folder or bucket prefix that contains runs, up to three levels deep, print one row for each run:
    /// its newest step, size, age, state and best metric
    #[command(after_help = "\
Examples:
  tierkeep ls ckpt/gpt
  tierkeep ls s3://bucket/sweep")]
    Ls(Ls),
    /// Show the tensors and values of a checkpoint, and where it is stored
    #[command(after_help = "Example: tierkeep inspect ckpt/gpt --tensors 'model/*'")]
    Inspect(Inspect),
    /// Show how much of a run's time went into training, saves, repeated steps, restarts and downtime
    #[command(after_help = "Example: tierkeep report ckpt/gpt --html report.html")]
    Report(Report),
    /// Read every copy of every checkpoint and report damage
    ///
    /// If this command finds damage, `tierkeep status` keeps showing it until you run `verify` again.
    ///
    /// Once a restore has found a checkpoint damaged, later starts of the job skip that checkpoint. If you
    /// have repaired it since, run `verify`. If all its copies are intact, the job can then resume from it
    /// again.
    #[command(after_help = "Example: tierkeep verify ckpt/gpt")]
    Verify(Verify),
    /// Copy a checkpoint to another folder or bucket, and verify every byte
    ///
    /// If a checkpoint is only in memory, you can write it to disk by passing the run's own path as --to.
    ///
    /// `tierkeep run --folder` and `tierkeep put` store a trainer's own files as a checkpoint. If you copy
    /// such a checkpoint, you normally get those original files back, in the folder that --to names.
    ///
    /// To get a copy in tierkeep's format instead, pass --as-run. If --to is a bucket URL or an existing run,
    /// the copy is always in tierkeep's format.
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
    /// Delete old checkpoints, and free the files and the memory that killed jobs left behind
    ///
    /// By default, this command keeps every complete checkpoint that the job could resume from. With
    /// --keep-last N, it keeps the newest N of them, and those that the run's other retention settings keep.
    ///
    /// The command never deletes the newest checkpoint, a pinned one, or one that a running job is writing.
    /// To delete all checkpoints of a run, use `tierkeep rm`.
    #[command(after_help = "Example: tierkeep gc ckpt/gpt --keep-last 3 --dry-run")]
    Gc(Gc),
    /// Delete a run from memory, from disk and from its bucket, so that the next start begins at step 0
    ///
    /// All checkpoints are deleted, including the pinned ones, and so are the models and logs that `tierkeep
    /// run` has stored in the run. Your own files and other runs below the same path stay. The command
    /// refuses to remove a run that a job is using. If the command is interrupted, run it again.
    ///
    /// On a terminal, the command shows what it will delete, and asks you to confirm. Without a terminal, as
    /// in a script, it cannot ask. A run in a folder is then deleted at once. For a run in a bucket, the
    /// command deletes nothing and fails, unless you pass --yes.
    ///
    /// If this node has an agent, the command also deletes the run's files on other nodes. A node that is
    /// offline deletes its files when it comes back. Without agents, run the command on each node in turn.
    #[command(after_help = "\
Examples:
  tierkeep rm /nvme/ckpt/gpt --dry-run
  tierkeep rm s3://bucket/gpt --yes")]
    Rm(Rm),
    /// Make the next start of a run in a bucket begin at step 0, but keep its old checkpoints
    ///
    /// To start over and delete the old checkpoints, use `tierkeep rm` instead.
    ///
    /// Stop the job before you run this command. If your trainer writes checkpoints to an output folder of
    /// its own, delete that folder too, so that the trainer cannot resume from an old checkpoint there.
    ///
    /// If you want to delete the old checkpoints later, run `tierkeep gc --abandoned` once the job has saved
    /// a new checkpoint.
    #[command(after_help = "Example: tierkeep reset s3://bucket/gpt")]
    Reset(Reset),
    /// Run this node's agent, which replicates checkpoints and finishes saves if a training process dies
    ///
    /// The agent reads its settings from a file (/etc/tierkeep/agent.toml by default). TIERKEEP_* variables
    /// override the file, and flags override both.
    ///
    /// SIGTERM stops the agent. Checkpoints in memory survive a restart or an upgrade of the agent.
    #[command(after_help = "Example: tierkeep agent --ram-bytes-max 64GiB")]
    Agent(Box<AgentArgs>),
    /// Show this node's runs, their checkpoints and any problems (needs an agent)
    #[command(after_help = "Example: tierkeep status --cluster")]
    Status(Status),
    /// Show the status live, with transfer rates, until Ctrl-C (needs an agent)
    ///
    /// In a terminal, each update replaces the previous one on the screen. If the output goes to a file or a
    /// pipe, the updates are printed one after another. With --json, each update is one line.
    #[command(after_help = "Example: tierkeep top --interval 5s")]
    Top(Top),
    /// Check whether this machine is ready for training: memory, disk or bucket, limits
    ///
    /// To test the storage, the command writes a temporary file beside the run's folder or URL, and then
    /// removes the file. Its size is 64 MiB on a disk, and 128 MiB in a bucket. The run does not have to
    /// exist yet.
    #[command(after_help = "Example: tierkeep doctor /nvme/ckpt/gpt --need 160GiB")]
    Doctor(Doctor),
    /// Test in a few steps whether a training script resumes exactly
    ///
    /// tierkeep runs your script until the script has saved a checkpoint and trained a few more steps.
    /// tierkeep then starts the script again from that checkpoint, and checks that the same steps lead to the
    /// same state.
    ///
    /// The checkpoints go to a temporary run, which is removed afterwards. Exit code 0 means that the script
    /// resumes correctly.
    #[command(after_help = "Example: tierkeep rehearse -- torchrun --nproc-per-node 2 train.py")]
    Rehearse(Rehearse),
}

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Write the report as a self-contained HTML page with a timeline. Without FILE, it goes to stdout
    #[arg(long, value_name = "FILE", conflicts_with = "json", value_parser = path())]
    pub(crate) html: Option<Option<PathBuf>>,
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// The run's folder or bucket URL; it need not exist yet
    #[arg(value_name = "RUN")]
    pub(crate) dest: Option<PathBuf>,
    /// Check that this much shared memory is available, as in 160GiB.
    ///
    /// To find what a job needs, multiply the size of one rank's state by the number of ranks on this
    /// machine, and by the number of copies in RAM: normally 2, or 4 with replicas on other nodes
    #[arg(long, value_name = "SIZE")]
    pub(crate) need: Option<ByteSize>,
    /// Also check that an agent can listen at this address for the agents of other nodes, as in [::]:9178
    /// (TCP and UDP)
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub(crate) gossip: Option<SocketAddr>,
    /// Also try to reach the agents at these addresses, as in gpu-1:9178. A host name that resolves to
    /// several addresses stands for all of them
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seeds: Vec<String>,
    /// Check whether an agent can start on this machine.
    ///
    /// With this flag, an unavailable disk or bucket is only a warning and not a failure, because an agent
    /// can run without it and keep checkpoints in RAM
    #[arg(long)]
    pub(crate) for_agent: bool,
    /// Also test each GPU: a test process saves tensors from the GPU and is killed, and the tensors are then
    /// restored and compared. Needs PyTorch
    #[arg(long)]
    pub(crate) devices: bool,
    /// From the Python package: its interpreter
    #[arg(long, hide = true)]
    pub(crate) python: Option<PathBuf>,
}

/// Which agent.
#[derive(Clone, Debug, Args)]
pub(crate) struct Node {
    /// The socket of the agent to connect to [default: TIERKEEP_AGENT, else the agent that a job on this node
    /// would use]
    #[arg(long, value_name = "SOCKET")]
    pub(crate) agent: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Write the checkpoints that are only in memory to disk, and report the result; jobs keep running
    #[command(after_help = "Example: tierkeep agent drain --deadline 2min")]
    Drain(Drain),
    /// Before a job restarts with some of its ranks on this node, copy the checkpoint data of those ranks
    /// here
    #[command(after_help = "Example: tierkeep agent prefetch /nvme/ckpt/gpt --rank 8-15")]
    Prefetch(Prefetch),
    /// Run a Kubernetes device plugin that gives pods access to this node's agent without a hostPath volume
    ///
    /// Training pods reach the agent through a socket on the node, but Pod Security may forbid them to mount
    /// that socket with a hostPath volume. With this plugin, a container requests the resource
    /// tierkeep.dev/agent instead, and the kubelet mounts the socket's directory into the container.
    ///
    /// The plugin must run as a user who may write to the kubelet's plugin directory, which normally means
    /// root. It needs no other privilege.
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
    /// The path of the agent's socket inside the plugin's own container
    #[arg(long, value_name = "PATH", value_parser = path(), default_value = "/run/tierkeep/agent.sock")]
    pub(crate) socket: PathBuf,
    /// The directory on the node that contains the agent's socket. It is mounted into pods at /run/tierkeep
    #[arg(long, value_name = "PATH", value_parser = path(), default_value = "/run/tierkeep")]
    pub(crate) host_dir: PathBuf,
    /// The directory in which the kubelet looks for device plugins
    #[arg(long, value_name = "PATH", value_parser = path())]
    #[arg(default_value = "/var/lib/kubelet/device-plugins")]
    pub(crate) kubelet_dir: PathBuf,
    /// The name of the resource that a container lists in its limits to get the agent's socket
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
    /// How long to wait for the agent to finish, as in 2min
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
    let first = number(first)?;
    let last = number(last)?;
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
    /// How long to wait for the agent to finish, as in 2min
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = time)]
    pub(crate) deadline: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) node: Node,
    /// Show the agents and the runs of all nodes, and which nodes store each rank's part of a checkpoint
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

#[derive(Clone, Copy, Debug)]
pub(crate) enum StepChoice {
    Number(u64),
    Best,
}

fn step_or_best(text: &str) -> Result<StepChoice, &'static str> {
    let best = (text == "best").then_some(StepChoice::Best);
    text.parse()
        .ok()
        .map(StepChoice::Number)
        .or(best)
        .ok_or("must be the number of a step, or best")
}

/// Which checkpoint, where it need not be named.
#[derive(Clone, Debug, Args)]
pub(crate) struct CheckpointArgs {
    /// The step of the checkpoint, or `best` for the best one by the run's `keep_best` [default: the step
    /// that the job would resume from]
    #[arg(long, value_name = "N", value_parser = step_or_best)]
    pub(crate) step: Option<StepChoice>,
    /// Which start of the job saved the checkpoint, as shown in the column ATTEMPT of `tierkeep ls`. Use it
    /// if several starts have saved the same step
    #[arg(long, value_name = "N")]
    pub(crate) attempt: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// The run's folder or bucket URL, or one that contains runs [default: list the runs in this machine's
    /// memory]
    #[arg(value_name = "RUN")]
    pub(crate) dest: Option<PathBuf>,
    /// List the runs of all nodes, with their memory and disk space
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Show only this step, with the details of each rank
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
    /// Show only what this rank has saved
    #[arg(long, value_name = "N")]
    pub(crate) rank: Option<u32>,
    /// Show only the tensors whose path matches this pattern, as in 'model/*'.
    ///
    /// A pattern also selects everything below a path that it matches. `*` matches any characters, `?` one
    /// character, `[0-3]` one of a set, and `[!0-3]` one that is not in the set
    #[arg(long, value_name = "GLOB")]
    pub(crate) tensors: Option<String>,
    /// List all of the checkpoint's values that are not tensors, instead of only the first ones
    #[arg(long)]
    pub(crate) values: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Check only this step
    #[arg(long, value_name = "N", conflicts_with = "all")]
    pub(crate) step: Option<u64>,
    /// Check every checkpoint (the default)
    #[arg(long)]
    pub(crate) all: bool,
    /// Download and check every byte in a bucket, instead of relying on the bucket's checksums.
    ///
    /// With this flag, the command also checks the models, logs and other files that `tierkeep run --folder`
    /// has stored
    #[arg(long)]
    pub(crate) deep: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Copies of the run's folder that you have fetched from other nodes.
    ///
    /// If each node has only its own part of a checkpoint and no agents are running, pass these folders to
    /// merge the parts
    #[arg(value_name = "FOLDER", value_parser = path())]
    pub(crate) others: Vec<PathBuf>,
    /// The folder or bucket URL to copy to. It must be new or empty, or contain checkpoints of the same run,
    /// for example from an earlier copy
    #[arg(long, value_name = "RUN", value_parser = path())]
    pub(crate) to: PathBuf,
    /// Copy the checkpoint in tierkeep's format, instead of writing the trainer's original files. This
    /// matters only for checkpoints of `tierkeep run --folder` and `tierkeep put`
    #[arg(long)]
    pub(crate) as_run: bool,
    /// Instead of a checkpoint, write the other files that `tierkeep run` has stored, such as the final
    /// model, the best model and the logs
    #[arg(long, conflicts_with_all = ["as_run", "all"])]
    pub(crate) results: bool,
    /// Copy the whole run, including its earlier steps, such as the best and the pinned ones. Implies
    /// --as-run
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
    /// The file, folder or Hugging Face Hub repository to write to.
    ///
    /// A name that ends in .safetensors, .pt or .pth gives one file (.pt and .pth are for torch.load). For a
    /// run of Lightning, one that ends in .ckpt gives a file for `load_from_checkpoint`.
    ///
    /// An existing folder, or a name that ends in `/`, gives a folder with the model or its adapter, as
    /// `save_pretrained` would write it. hf://org/model uploads such a folder to the Hub
    #[arg(long, value_name = "FILE|FOLDER/|HF", value_parser = path())]
    pub(crate) to: PathBuf,
    #[command(flatten)]
    pub(crate) which: CheckpointArgs,
    /// Export the mean of these steps, as in 800,900,1000. They must be of one history.
    ///
    /// The sums are taken in f32. Integers, such as counters, are those of the newest step. You cannot use
    /// this flag or --average-last with --merge or --state
    #[arg(long, value_name = "STEPS", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["step", "state", "merge"])]
    pub(crate) average: Vec<u64>,
    /// Export the mean of the last N steps that the run has kept, or of the last N up to --step
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(conflicts_with_all = ["average", "state", "merge"])]
    pub(crate) average_last: Option<u16>,
    /// Export only this rank's tensors. By default, the export merges the tensors of all ranks, and fails if
    /// two ranks have different copies of the same weight
    #[arg(long, value_name = "N")]
    pub(crate) rank: Option<u32>,
    /// Export only the tensors whose path matches this pattern (repeatable).
    ///
    /// A pattern also selects everything below a path that it matches. `*` matches any characters, `?` one
    /// character, `[0-3]` one of a set, and `[!0-3]` one that is not in the set
    #[arg(long, value_name = "GLOB")]
    pub(crate) include: Vec<String>,
    /// Export only the tensors below this path, and remove the path from their names [default: `model` if
    /// --to is a folder, else no prefix].
    ///
    /// With `--prefix model`, the tensor `model/layers.0.weight` is exported as `layers.0.weight`
    #[arg(long, value_name = "PATH")]
    pub(crate) prefix: Option<String>,
    /// Export the model with this set of weights, such as an EMA: an entry of the state, or a folder that a
    /// save hook has written. `model` selects the weights that the optimizer trains.
    ///
    /// If a step has several sets, an export to a folder fails without this flag or --prefix, and lists them.
    /// --prefix names the model if it is not the entry `model`
    #[arg(long, value_name = "NAME", conflicts_with = "state")]
    pub(crate) weights: Option<String>,
    /// Keep `_orig_mod.` and `module.` in the tensors' names. torch.compile and DistributedDataParallel add
    /// these parts, and the export normally removes them
    #[arg(long)]
    pub(crate) keep_names: bool,
    /// Convert floating-point tensors to this type [default: the saved types].
    ///
    /// A model that is mostly in 16 bits may keep a few tensors in f32 for precision. Those tensors stay in
    /// f32
    #[arg(long, value_name = "TYPE")]
    pub(crate) dtype: Option<Float>,
    /// With --dtype: do not convert the tensors whose names match this pattern, as in '*.router.*'
    /// (repeatable)
    #[arg(long, value_name = "GLOB", requires = "dtype")]
    pub(crate) keep_dtype: Vec<String>,
    /// Replace OLD at the beginning of the tensors' names with NEW, as in `transformer.=model.` (repeatable)
    #[arg(long, value_name = "OLD=NEW", value_parser = option)]
    pub(crate) rename: Vec<(String, String)>,
    /// Copy the tokenizer and the processor from this folder or Hub model into the export. If the checkpoint
    /// has not recorded the model's config, config.json is copied too
    #[arg(long, value_name = "FOLDER|HF", value_parser = path())]
    pub(crate) config: Option<PathBuf>,
    /// Write a complete model: merge PEFT adapters into the base model, and add the frozen weights that
    /// `trainable_only=True` has left out of the checkpoint
    #[arg(long, conflicts_with_all = ["raw", "rename", "keep_names", "include"])]
    pub(crate) merge: bool,
    /// With --merge: the folder or Hub model that has the frozen weights [default: where the job loaded them
    /// from]
    #[arg(long, value_name = "FOLDER|HF", requires = "merge", value_parser = path())]
    pub(crate) base: Option<PathBuf>,
    /// Write the tensors with the names and shapes that they have in the checkpoint.
    ///
    /// Without this flag, an export to a folder renames and rearranges the tensors as `save_pretrained`
    /// would. It does so according to the model's config, which is recorded in the checkpoint. With a
    /// schedule-free optimizer, this flag also gives the stored weights in place of the averaged ones
    #[arg(long)]
    pub(crate) raw: bool,
    /// Write the training state, including the optimizer, so that you can resume without tierkeep. --to is
    /// then a .pt file or a folder
    #[arg(long, conflicts_with_all = ["merge", "dtype", "rename", "prefix"])]
    pub(crate) state: bool,
    /// With --state: the tool that will resume from the exported folder [default: `trainer` for a run of the
    /// Transformers Trainer, `orbax` for a JAX run, else `dcp`].
    ///
    /// If a torchtitan, MaxText or Orbax job ran under `tierkeep run`, pass `native` to get the checkpoint
    /// that this job would have written without tierkeep
    #[arg(long, value_name = "TOOL", requires = "state")]
    pub(crate) format: Option<StateFormat>,
    /// From the Python package: the file in which it expects a task that needs Python
    #[arg(long, hide = true)]
    pub(crate) python_task: Option<PathBuf>,
    /// From the Python package: the folder with the files of the Hub model that --config names
    #[arg(long, hide = true)]
    pub(crate) downloaded: Option<PathBuf>,
    /// When exporting to a folder, split the weights into files of this size, and write an index of them
    #[arg(long, value_name = "SIZE", default_value = "5GB")]
    pub(crate) max_shard_size: ByteSize,
}

#[derive(Debug, Args)]
pub(crate) struct Pin {
    /// The run's folder or bucket URL
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// The step of the checkpoint
    pub(crate) step: u64,
    /// Which start of the job saved the checkpoint, as shown in the column ATTEMPT of `tierkeep ls`. Use it
    /// if several starts have saved the same step
    #[arg(long, value_name = "N")]
    pub(crate) attempt: Option<u32>,
    /// Remove the pin
    #[arg(long)]
    pub(crate) remove: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Gc {
    /// The run's folder or bucket URL, or one that contains runs
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// Keep this many of the newest checkpoints
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep_last: Option<u64>,
    /// Also keep steps that are multiples of this number. 0 keeps none [default: the run's setting]
    #[arg(long, value_name = "N", requires = "keep_last")]
    pub(crate) keep_every: Option<u64>,
    /// Also keep the first checkpoint of each period of this many hours. 0 keeps none [default: the run's
    /// setting]
    #[arg(long, value_name = "N", requires = "keep_last")]
    pub(crate) keep_hours: Option<u64>,
    /// Also keep this many checkpoints with the best values of --metric [default: TIERKEEP_KEEP_BEST, else
    /// the run's setting]
    #[arg(long, value_name = "N", requires = "keep_last")]
    pub(crate) keep_best: Option<usize>,
    /// The metric that --keep-best compares, as the job names it in `save(metrics=...)`
    /// [default: TIERKEEP_METRIC]
    #[arg(long, value_name = "NAME", requires = "keep_last")]
    pub(crate) metric: Option<String>,
    /// min if lower values of --metric are better, max if higher ones are [default: TIERKEEP_MODE]
    #[arg(long, value_name = "MODE", requires = "keep_last")]
    pub(crate) mode: Option<Mode>,
    /// How long the data of a deleted checkpoint stays in a bucket, as in 10m
    /// [default: TIERKEEP_OBJECT_GRACE_S, else 5m].
    ///
    /// The delay lets programs that are still reading the checkpoint finish
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) grace: Option<std::time::Duration>,
    /// Also delete abandoned steps: those that a rollback, `fresh=True` or `tierkeep reset` has left behind.
    ///
    /// If the run has started over at step 0, its abandoned steps are deleted only once it has saved a new
    /// checkpoint
    #[arg(long)]
    pub(crate) abandoned: bool,
    /// Skip three safety checks.
    ///
    /// First, gc normally deletes nothing if half or more of the run's nodes do not answer, because those
    /// nodes may have pinned steps.
    ///
    /// Second, --keep-last normally deletes nothing if all the remaining checkpoints would be damaged.
    ///
    /// Third, --keep-last normally leaves a step on disk if the bucket is meant to keep that step
    /// (`keep_every`), because its upload may not have finished
    #[arg(long)]
    pub(crate) force: bool,
    /// Show what would be deleted, and delete nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) sweep: OfSweep,
}

/// How `gc` and `rm` treat a folder of runs.
#[derive(Debug, Args)]
pub(crate) struct OfSweep {
    /// In a folder of runs, leave this many runs with the best values of their `keep_best` as they are
    #[arg(long, value_name = "N")]
    pub(crate) keep_runs: Option<usize>,
    /// Do not ask for confirmation. Without a terminal, a folder of runs needs this flag, and so does the
    /// removal of a run in a bucket
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The run's folder or bucket URL, as the job passes it to Checkpointer, or one that contains runs
    #[arg(value_name = "RUN")]
    pub(crate) dest: PathBuf,
    /// For a run in a bucket: the directory that the job passes as --disk or `disk=` [default: the one that
    /// the run has recorded]
    #[arg(long, value_name = "DIR")]
    pub(crate) disk: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) sweep: OfSweep,
    /// Show what would be deleted, and delete nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Remove the run even if none of the nodes on which it last trained answers.
    ///
    /// The flag has a second use. If `tierkeep rm` cannot reach some nodes, their checkpoints remain. The
    /// command then records the deletion in the bucket, so that no job resumes from those checkpoints. If the
    /// nodes are gone for good, run the command again with --force to delete that record
    #[arg(long)]
    pub(crate) force: bool,
}
