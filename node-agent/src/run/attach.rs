//! `tierkeep run` without `--folder`: the Python package attaches its callback to the command's trainer.
//!
//! `python/tierkeep/_attached` is the part inside the training processes, and lists their reports.
//!
//! # Invariants
//!
//! - The exit code is 0 only if a trainer has finished with the callback, none has trained without, and
//!   the copy of the results has not failed.
//! - This process is no rank. It needs the other nodes only for `--restarts` (`other_nodes`).
//! - However the command has ended, this process exits only after the newest step is stored. A restart never
//!   waits for that.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, DirBuilder, File},
    io::{BufRead, BufReader},
    ops::ControlFlow,
    os::{
        fd::AsRawFd,
        unix::{fs::DirBuilderExt, net::UnixListener},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::json;
use tierkeep::{
    Config,
    ids::Id,
    util::clock::{Clock, SystemClock},
};

use super::{
    child::{self, Child, Orphans},
    hang::{HUNG, HangWatch},
    last_copies::LastCopies,
    last_model::Export,
    messages::{At, Result, error, warn},
    other_nodes::OtherNodes,
    rank,
    restarts::{Agreement, Own, with_restarts},
    results::Results,
    slurm::{self, SlurmJob},
};
use crate::{
    cli::{Cli, Run},
    exit::{FAILED, Failure, OK, USAGE},
};

/// How long a command may load its model and data without a warning, in units of `--warn-after`.
const LOADING: u32 = 15;
const PAUSE: Duration = Duration::from_millis(50);
/// How long a command may take to end after one on another node has failed. Its step cannot finish, so it
/// has nothing to save.
const GRACE: Duration = Duration::from_secs(5);
const ADVICE: &str = "tierkeep attaches to Trainer.train of Transformers, Trainer.fit of Lightning, the \
    trainer of Megatron-LM, and the checkpoint managers of torchtitan and Orbax, in processes on this node \
    that inherit PYTHONPATH. For any other command, pass --folder with the folder of its checkpoints";

pub(crate) fn run_attached(cli: &Cli, args: &Run, export: Export) -> Result<i32> {
    let job = &args.job;
    let config = rank::configure_run(cli, args)?;
    let hint = "use the command from `pip install tierkeep`, or pass --folder";
    let why = "run without --folder needs the `tierkeep` command of the Python package";
    let startup = job.startup.as_ref().ok_or_else(|| Failure::own(USAGE, why, hint))?;
    let slurm = SlurmJob::watch(cli, args);
    // Launchers such as torchrun would die of the warning while the ranks save. The ranks handle it anyway.
    let ignored = slurm.as_ref().map(|_| slurm::WARNING);
    child::handle_signals();
    child::stop_at_notice(args.node_notices.as_deref())?;
    let mut has_work_left = true;
    let mut last_copies = LastCopies::default();
    let mut nodes = OtherNodes::new(args, &config);
    let ended = with_restarts(args.restarts, |restarts| {
        nodes.meet();
        let tag = Id::random()?.to_string();
        let reports = Reports::create(&tag)?;
        let mut results = Results::new(&config, export);
        let variables = variables(
            cli,
            args,
            &config,
            (startup, &reports.dir),
            args.restarts - restarts,
            ignored,
        );
        let child =
            Child::start(&args.command, &variables, &tag, Orphans::AfterFailureOrStop, ignored)?;
        let agreement = Agreement::new(&tag, restarts < args.restarts, GRACE);
        let (code, is_restarted) = std::thread::scope(|scope| {
            // Storing results may take minutes, and the other nodes expect an answer meanwhile.
            let watched =
                scope.spawn(|| watch(args, (&child, &tag), &reports, agreement, &mut nodes));
            answer(args, &child, &reports, &mut results);
            watched.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        last_copies.read(&reports.dir);
        let is_finished = code == OK && reports.has("finished");
        has_work_left = !is_finished || reports.has("stopped");
        let is_stored = results.close(is_finished).is_ok();
        if let Some(signal) = child::stop_signal().filter(|_| !is_finished) {
            return Ok(ControlFlow::Break(128 + signal));
        }
        if is_restarted {
            child::end_remains(&tag)?;
            return Ok(ControlFlow::Continue(code));
        }
        if let Some(objection) = objection(&reports, is_stored).filter(|_| code == OK) {
            error(objection);
            return Ok(ControlFlow::Break(FAILED));
        }
        Ok(ControlFlow::Break(code))
    });
    if child::is_stopping() || !is_restarted_by_torchrun() {
        last_copies.store(&config);
    }
    slurm.filter(|_| has_work_left).inspect(SlurmJob::requeue_if_interrupted);
    ended
}

/// Whether torchrun has started this process, and will start it again after a failure.
fn is_restarted_by_torchrun() -> bool {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let counts = number("TORCHELASTIC_RESTART_COUNT").zip(number("TORCHELASTIC_MAX_RESTARTS"));
    counts.is_some_and(|(restarts, limit)| restarts < limit)
}

/// The variables that attach the callback. The tool may change its directory, so paths are absolute.
fn variables(
    cli: &Cli,
    args: &Run,
    config: &Config,
    (startup, reports): (&Path, &Path),
    restarts_left: u32,
    ignored: Option<i32>,
) -> Vec<(String, OsString)> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let url = config.bucket.as_ref().map(|bucket| bucket.url.clone());
    let storage_options = BTreeMap::from_iter(cli.options.iter().cloned());
    let mut options = json!({
        "destination": url.unwrap_or_else(|| text(&config.destination)),
        "storage_options": Some(storage_options).filter(|all| !all.is_empty()),
    });
    if let Some(disk) = args.job.disk.as_ref().and(config.destination.parent()) {
        options["disk"] = text(disk).into();
    }
    if cli.ram_dir.is_some() {
        options["ram_dir"] = text(&config.ram_root).into();
    }
    let plan = json!({
        "options": options,
        "reports": text(reports),
        "rollback_to": args.rollback_to,
        "resume_from": args.resume_from.as_deref().map(|run| {
            text(&tierkeep::config::absolute(run).unwrap_or_else(|_| run.into()))
        }),
        "resume_step": args.resume_step,
        "flags": args.schedule.given(),
        "restarts_left": restarts_left,
        "ignored_signal": ignored,
        "hang_after_s": args.hang_after.map(|time| time.as_secs_f64()),
    });
    let mut path = OsString::from(startup);
    if let Some(rest) = std::env::var_os("PYTHONPATH").filter(|rest| !rest.is_empty()) {
        path.push(":");
        path.push(rest);
    }
    let mut variables = vec![("_TIERKEEP_ATTACH", plan.to_string().into()), ("PYTHONPATH", path)];
    if args.job.accept_older {
        variables.push(("TIERKEEP_ACCEPT_OLDER", "1".into()));
    }
    if args.apply_changes {
        variables.push(("TIERKEEP_APPLY_CHANGES", "1".into()));
    }
    if !args.allow_pickle.is_empty() {
        variables.push(("TIERKEEP_ALLOW_PICKLE", args.allow_pickle.join(",").into()));
    }
    let own = variables.into_iter().map(|(name, value)| (name.to_owned(), value));
    let of_flags = args.schedule.variables().into_iter();
    own.chain(of_flags.map(|(name, value)| (name, value.into()))).collect()
}

/// Watches the command until it has ended, and the nodes have agreed on what follows. Returns its exit code,
/// and whether the job restarts.
fn watch(
    args: &Run,
    (child, tag): (&Child, &str),
    reports: &Reports,
    mut agreement: Agreement<'_>,
    nodes: &mut OtherNodes<'_>,
) -> Result<(i32, bool)> {
    let mut hang_watch = args.hang_after.map(|limit| HangWatch::new(&reports.dir, limit));
    let mut was_killed = false;
    loop {
        let code = child.wait(nodes.pause()).map(|code| if was_killed { HUNG } else { code });
        let has_stopped = code.is_some() && reports.has("stopped");
        let has_hung = code.is_none() && hang_watch.as_mut().is_some_and(HangWatch::has_hung);
        let round = nodes.round(&mut agreement, Own { code, has_stopped, has_hung })?;
        match code {
            Some(code) if round.have_ended || round.is_final => {
                return Ok((code, round.restarts()));
            }
            Some(_) => SystemClock.pause(nodes.pause()),
            // The cause of a hang may be on any node, so all log their stacks.
            None if round.has_hung => {
                hang_watch.take().inspect(HangWatch::report);
                was_killed = true;
                child::signal(libc::SIGKILL);
                child::kill_remains(tag);
            }
            None => {}
        }
    }
}

/// Answers the trainer until the command has ended.
fn answer(args: &Run, child: &Child, reports: &Reports, results: &mut Results) {
    let started = SystemClock.monotonic();
    let mut is_loading = true;
    while child.wait(PAUSE).is_none() {
        // The trainer waits until its connection is closed.
        if let Ok((connection, _)) = reports.listener.accept()
            && let Some(Ok(line)) = BufReader::new(&connection).lines().next()
        {
            results.receive(&line);
        }
        if is_loading && (SystemClock.monotonic() - started) / LOADING >= args.warn_after {
            is_loading = false;
            if !["attached", "unprotected", "finished"].iter().any(|kind| reports.has(kind)) {
                warn(format_args!("no trainer has started yet, so nothing is saved. {ADVICE}"));
            }
        }
    }
}

/// Why a command that has exited with 0 is no success.
fn objection(reports: &Reports, is_stored: bool) -> Option<String> {
    if !reports.has("attached") {
        Some(format!("nothing was saved, because the callback was never attached. {ADVICE}"))
    } else if reports.has("unprotected") {
        Some(format!("a process has trained without checkpoints. {ADVICE}"))
    } else if !reports.has("finished") {
        Some("training has not finished: start the same command again to resume".into())
    } else if !is_stored {
        let advice = "keep the output folder, or start the same command again";
        Some(format!("training has finished, but its results are not in the run: {advice}"))
    } else {
        None
    }
}

/// The temporary folder in which the processes of one start leave their reports.
struct Reports {
    dir: PathBuf,
    listener: UnixListener,
}

impl Reports {
    fn create(tag: &str) -> Result<Self> {
        let create = |parent: &Path| {
            let dir = std::path::absolute(parent.join(format!("tierkeep-run-{tag}")))?;
            DirBuilder::new().mode(0o700).create(&dir)?;
            // The folder's own path may be too long for a socket.
            let open = File::open(&dir)?;
            let listener = UnixListener::bind(format!("/proc/self/fd/{}/socket", open.as_raw_fd()));
            let listener = listener.inspect_err(|_| drop(fs::remove_dir(&dir)))?;
            listener.set_nonblocking(true).map(|()| Self { dir, listener })
        };
        // A rehearsal kills this process, and then deletes only its own folder.
        let of_rehearsal =
            std::env::var_os("_TIERKEEP_REHEARSAL").and(std::env::var_os("TIERKEEP_STATE_DIR"));
        let usual = of_rehearsal.map_or_else(std::env::temp_dir, PathBuf::from);
        let mut created = create(&usual);
        for parent in ["/tmp", "/var/tmp", "/dev/shm", "."] {
            created = created.or_else(|first| create(Path::new(parent)).map_err(|_| first));
        }
        created.at("create a folder in", &usual)
    }

    fn has(&self, kind: &str) -> bool {
        let mut entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with(kind))
    }
}

impl Drop for Reports {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}
