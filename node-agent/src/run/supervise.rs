//! `tierkeep run`: starts the command, saves its steps, and restarts it.

use std::{
    ffi::OsString,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::Duration,
};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    child::{self, Child, Orphans},
    finished::Phase,
    launcher,
    layout::Folder,
    listing::{OWN, cpu_time},
    messages::{Result, error, failure, info, warn},
    others::{Scope, is_model},
    prepare::{record_end, record_success},
    rank::{self, Rank},
    replicator::Replicator,
    restarts::{Agreement, Own, Round, with_restarts},
    slurm::SlurmJob,
    watch::Watcher,
};
use crate::{
    cli::{Cli, Run},
    exit::{FAILED, Failure, OK, USAGE},
};

/// The folder is polled, because inotify does not see what other hosts write.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_IDLE: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long commands may take to end after one on another node has failed.
const GRACE: Duration = Duration::from_secs(30);
/// How often a failure of tierkeep itself is logged.
const REMINDER: Duration = Duration::from_secs(300);
/// How long a command may run without any step before that is logged, in units of `--warn-after`.
const FIRST_STEP: u32 = 30;

pub(crate) fn run_with_folder(cli: &Cli, args: &Run, folder: &Path) -> Result<i32> {
    let slurm = SlurmJob::watch(cli, args);
    child::handle_signals();
    child::stop_at_notice(args.node_notices.as_deref())?;
    let ended = run(cli, args, folder);
    // The exit code does not show whether the trainer has finished or has stopped.
    slurm.inspect(SlurmJob::requeue_if_interrupted);
    ended
}

fn run(cli: &Cli, args: &Run, folder: &Path) -> Result<i32> {
    let position = launcher::position(&args.job, &args.command)?;
    let config = rank::configure_run(cli, args)?;
    let mut folder = Folder::described_by(args, folder)?;
    if folder.path.starts_with(rank::real_home(&config)) {
        let hint = "RUN is where tierkeep stores checkpoints: give it a directory of its own";
        return Err(Failure::own(USAGE, "--folder is inside RUN", hint));
    }
    if config.bucket.is_none() && rank::real_home(&config).starts_with(&folder.path) {
        warn("RUN is inside --folder, and would be lost with it: give RUN a place of its own");
    }
    let Run { steps, done, latest, one_marker, one_writer, restarts, .. } = args;
    let mut settings =
        format!("{:?}", (steps, done.len(), latest, one_marker, one_writer, restarts));
    if args.replicator {
        settings.push_str(", --replicator");
    }
    if let Some(request) = &args.rollback_to {
        if request.parse().is_ok_and(|it: tierkeep::Rollback| it.skip > 0) {
            let why = "with --folder the trainer owns its data, so tierkeep cannot skip any";
            let hint = "go back without skip=, and use the trainer's own option to skip data";
            return Err(Failure::own(USAGE, why, hint));
        }
        settings.extend([", --rollback-to ", request]);
    }
    for (name, value) in args.schedule.given() {
        settings.extend([", ", name, "=", &value]);
    }
    let rank = Rank::open((&args.job, config), &position, &folder.path, &settings)?;
    folder.is_only_one = rank.has_one_folder();
    let mut watcher = Watcher::new(args, folder, rank);
    watcher.replicator = args.replicator.then(|| Replicator::new(position));
    let lock = watcher.lock_folder(args.job.join_timeout.min(GRACE));
    let ended = lock.and_then(|_lock| train(&mut watcher));
    if ended.is_err() {
        watcher.rank.group.leave();
    }
    let owns_folder = watcher.rank.owns_folder();
    let closed = watcher.rank.close(matches!(ended, Ok((OK, true))));
    let is_stored = closed.inspect_err(|e| error(e.why())).is_ok();
    let (code, is_saved) = ended?;
    if !(is_saved && is_stored) {
        return Ok(if code == OK { unsaved() } else { code });
    }
    if owns_folder {
        record_end(&watcher.folder.path);
    }
    Ok(code)
}

/// Whoever sees code 0 may delete the folder.
fn unsaved() -> i32 {
    error(format_args!(
        "the command has succeeded, but its newest files may be only in the folder. Keep that: \
         `tierkeep put` saves a complete step by hand, into another RUN if this one has reached that \
         step. The exit code is {FAILED}"
    ));
    FAILED
}

/// Lightning exits with 0 on all nodes after SIGTERM on one. Any other script chooses its own code.
fn is_preempted(watcher: &Watcher<'_>, has_group: bool) -> bool {
    let own = child::was_terminated();
    let all = has_group.then(|| watcher.rank.group.gather(own).ok()).flatten();
    let may_be_lightning = watcher.newest.as_ref().is_none_or(|it| it.name.ends_with(".ckpt"));
    may_be_lightning && all.map_or(own, |all| all.contains(&true))
}

fn preempted() -> i32 {
    let code = 128 + libc::SIGTERM;
    info(format_args!("SIGTERM has stopped the command before its end: exiting with {code}"));
    code
}

/// The command, in which `~/out` is the same directory as in `--folder=~/out`. Not all trainers expand `~`.
fn command(args: &Run, folder: &Path) -> Vec<OsString> {
    let expanded = |word: &OsString| {
        let text = word.to_str()?;
        let (flag, path) = text.split_at(text.find("=~").map_or(0, |at| at + 1));
        let below = Path::new(path).strip_prefix(args.folder.as_ref()?).ok()?;
        path.starts_with('~').then(|| format!("{flag}{}", folder.join(below).display()).into())
    };
    args.command.iter().map(|word| expanded(word).unwrap_or_else(|| word.clone())).collect()
}

/// Returns the exit code of the command's last start, and whether its last step was saved.
fn train(watcher: &mut Watcher<'_>) -> Result<(i32, bool)> {
    let args = watcher.args;
    if args.replicator {
        Replicator::check_folders(&watcher.rank)?;
    }
    with_restarts(args.restarts, |restarts| {
        let id = watcher.rank.group.new_id()?.to_string();
        let resume_from = watcher.prepare(&id, restarts > 0)?;
        watcher.rank.group.all_succeed(watcher.record_start(&id))?;
        watcher.tag = format!("{id}-{}", watcher.rank.group.rank);
        let variables = [("TIERKEEP_RESUME_FROM".to_owned(), resume_from.into())];
        let words = command(args, &watcher.folder.path);
        let child =
            Child::start(&words, &variables, &watcher.tag, Orphans::AfterFatalSignal, None)?;
        let watch = AssertUnwindSafe(|| watch(watcher, &child, &id, restarts < args.restarts));
        let watched = catch_unwind(watch).unwrap_or_else(|_| Err(failure("tierkeep has a bug")));
        let code = loop {
            if let Err(e) = &watched {
                watcher.rank.group.leave();
                error(format_args!("{}. New steps are NOT saved until the job restarts", e.why()));
            }
            if let Some(code) = child.wait(REMINDER) {
                break code;
            }
        };
        let is_last = !matches!(watched, Ok(true));
        let is_preempted = is_preempted(watcher, watched.is_ok());
        let has_succeeded = code == OK && !is_preempted && !child::is_stopping();
        let others = save_others(watcher, code, has_succeeded, is_last);
        watcher.period = None;
        let others = watched.and_then(|_| watcher.rank.group.all_succeed(others));
        if is_last {
            let code = if code == OK && is_preempted { preempted() } else { code };
            let is_saved = others.is_ok() && !watcher.unsaved.has_last_step();
            return Ok(ControlFlow::Break((code, is_saved)));
        }
        watcher.rank.note_failure();
        watcher.rank.group.all_succeed(child::end_remains(&watcher.tag))?;
        Ok(ControlFlow::Continue(code))
    })
}

/// Takes the snapshot after the command's end. If the job ends with 0, it waits for a tier that is away.
fn save_others(watcher: &Watcher<'_>, code: i32, has_succeeded: bool, is_last: bool) -> Result<()> {
    let Some((others, scope)) = &watcher.others else { return Ok(()) };
    let attempt = watcher.rank.attempt();
    let has_exited_with_0 = code == OK;
    let scope = Scope { attempt, has_exited_with_0, has_succeeded, ..scope.clone() };
    others.save_last(scope, (is_last && has_exited_with_0).then_some(rank::CLOSE))
}

/// Saves steps until the commands of all nodes have ended. Returns whether to restart them.
fn watch(watcher: &mut Watcher<'_>, child: &Child, id: &str, may_restart: bool) -> Result<bool> {
    let started = SystemClock.monotonic();
    let tag = watcher.tag.clone();
    let mut agreement = Agreement::new(&tag, may_restart, GRACE);
    let mut model_at = None;
    let mut is_recorded = false;
    let mut is_warned = false;
    let mut has_saved = false;
    loop {
        let now = SystemClock.monotonic();
        let begun = cpu_time();
        let code = child.wait(Duration::ZERO);
        let round = agreement.round(&watcher.rank.group, Own { code, ..Own::default() })?;
        let Round { have_ended, has_failed, is_stopping, is_late, .. } = round;
        let restarts = round.restarts();
        if have_ended || is_late && !restarts && !is_stopping {
            let has_succeeded = !has_failed && !is_stopping;
            let phase = if has_succeeded { Phase::Succeeded } else { Phase::Interrupted };
            while watcher.save_next(phase, is_stopping)? {
                has_saved = true;
            }
            watcher.excuse_unmarked(phase)?;
            if !has_failed {
                watcher.check_last_step(has_saved)?;
            }
            let _ = is_recorded || watcher.record_start(id).is_ok();
            if has_succeeded && watcher.rank.owns_folder() {
                record_success(&watcher.folder.path);
            }
            for (name, step) in &watcher.unsaved.pending {
                error(format_args!("{name} is NOT saved: {}", step.why));
            }
            if !has_saved
                && has_succeeded
                && (watcher.newest.is_none() || watcher.unsaved.has_refused)
            {
                warn_of_no_step(watcher);
            }
            return have_ended
                .then_some(restarts)
                .ok_or_else(|| failure("a node's command has failed"));
        }
        let phase = if has_failed { Phase::Interrupted } else { Phase::Running };
        let is_saved = watcher.save_next(phase, is_stopping)?;
        has_saved |= is_saved;
        // Without the record, the next start only distrusts the steps that were not saved.
        is_recorded = is_recorded || watcher.record_start(id).unwrap_or(true);
        let has_model =
            watcher.newest.is_none() && watcher.unsaved.stranger.as_deref().is_some_and(is_model);
        model_at = model_at.or(Some(now)).filter(|_| has_model);
        let waited = model_at.map_or((now - started) / FIRST_STEP, |at| now - at);
        if !is_warned && !has_saved && waited >= watcher.args.warn_after {
            is_warned = true;
            warn_of_no_step(watcher);
        }
        if !is_saved {
            // At most 0.2 % of a core while nothing happens, and 10 % while a step is about to be finished.
            let idle = (watcher.survey_cost * 500).max(PAUSE_IDLE);
            let pause = if watcher.unsaved.expects_step() { PAUSE_MIN } else { idle };
            let pause = pause.max(cpu_time().saturating_sub(begun) * 10).min(PAUSE_MAX);
            match code {
                Some(_) => SystemClock.pause(PAUSE_MIN),
                None => drop(child.wait(pause)),
            }
        }
    }
}

fn warn_of_no_step(watcher: &Watcher<'_>) {
    if watcher.unsaved.pending.is_empty() && watcher.rank.group.rank == 0 {
        let others = watcher.folder.names().iter().filter(|(it, is_step)| !**is_step && *it != OWN);
        let example = watcher.unsaved.stranger.as_ref().or(others.map(|(name, _)| name).max());
        let unmarked = watcher.folder.unmarked().pop();
        let example = unmarked.as_ref().or(example).map(|name| format!(" (it has {name})"));
        warn(format_args!(
            "found no new step in {}{}, so its files are only copied, and are no checkpoint: check \
             --folder, or describe the steps with --steps and --done",
            watcher.folder.path.display(),
            example.unwrap_or_default()
        ));
    }
}
