//! Returns a Slurm job to the queue after a preemption, or after the warning before its time limit.
//!
//! # Invariants
//!
//! - Only the first task of a step requeues. It does so after the newest checkpoint is stored and the job's
//!   other steps have stopped too, or just before the job's time is up.
//! - Slurm itself checks that the job is still running, so a cancelled job stays cancelled, and no job is
//!   requeued twice.
//! - A job is not requeued for ever if its starts save nothing. Slurm's `MaxBatchRequeue` does not count
//!   these requeues. A preempted job is always requeued, and so is one whose run cannot be read.
//! - If [`WARNING`] is ignored at the start, the batch script deals with it, and nothing happens here.

use std::{
    ffi::c_int,
    path::PathBuf,
    process::{Command, Stdio},
    sync::mpsc,
    time::Duration,
};

use tierkeep::{
    agent::client::reader::Access,
    catalog::timeline::STUCK_STARTS,
    tier::object::address::Options,
    util::clock::{Clock, Deadline, SystemClock},
};

use super::{
    child,
    launcher::variable,
    messages::{Result, failure, info, warn},
};
use crate::cli::{Cli, Run};

/// The signal that `#SBATCH --signal=USR1@300` sends to all processes of the job's steps.
pub(super) const WARNING: c_int = libc::SIGUSR1;
/// A command that is still running so long before the job's end gets no more time.
const MARGIN: Duration = Duration::from_secs(30);
/// How long the other tasks wait for the first one, at most.
const FIRST_TASK_WITHIN: Duration = Duration::from_secs(300);
/// How long the job's other steps may hold up a requeue, however much time the job has left.
const OTHER_STEPS_WITHIN: Duration = Duration::from_secs(1800);
/// How long `squeue` is repeated. The controller is busiest when it preempts many jobs at once.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How long the run's storage may hold up a requeue. It is less than [`MARGIN`].
const READ_WITHIN: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_secs(1);
/// The time limit by which a step shows the others that it has stopped and waits for them. The steps may
/// share no folder, and Slurm lets a user set nothing else on a running step.
const STOPPED: &str = "363-23:59:00";

/// The job of which this process is a task.
#[derive(Clone)]
pub(super) struct SlurmJob {
    id: String,
    step: u32,
    is_first_task: bool,
    /// How often Slurm has started the job, including this time.
    starts: u32,
    began_unix_ms: u64,
    run: PathBuf,
    ram_dir: Option<PathBuf>,
    options: Options,
}

/// The newest checkpoint of the job's run.
#[derive(Clone, Copy)]
struct Newest {
    attempt: u32,
    saved_unix_ms: u64,
}

/// A batch job that is running, and that Slurm allows to be requeued.
struct Running {
    is_preempted: bool,
    /// Until its time limit, or until the end of its grace time after a preemption.
    time_left: Option<Duration>,
}

impl SlurmJob {
    /// Call this before `child::handle_signals`.
    pub(super) fn watch(cli: &Cli, args: &Run) -> Option<Self> {
        // A batch script has Slurm's other variables too.
        let step = variable(&["SLURM_STEP_ID"])?.parse::<u32>().ok()?;
        if child::is_ignored(WARNING) {
            return None;
        }
        // One task of an array has the id of the whole array.
        let of_array = variable(&["SLURM_ARRAY_JOB_ID"]).zip(variable(&["SLURM_ARRAY_TASK_ID"]));
        let of_array = of_array.map(|(array, task)| format!("{array}_{task}"));
        let id = of_array.or_else(|| variable(&["SLURM_JOB_ID"]))?;
        // A launcher between Slurm and this process passes the task's number on to all its workers.
        let is_first = |name| variable(&[name]).is_none_or(|number| number == "0");
        let restarts = variable(&["SLURM_RESTART_COUNT"]).and_then(|it| it.parse::<u32>().ok());
        let job = Self {
            id,
            step,
            is_first_task: is_first("SLURM_PROCID") && is_first("LOCAL_RANK"),
            starts: restarts.unwrap_or(0).saturating_add(1),
            began_unix_ms: SystemClock.unix_ms(),
            run: args.job.dest.clone(),
            ram_dir: cli.ram_dir.clone(),
            options: cli.options.iter().cloned().collect(),
        };
        child::expect_warning(WARNING);
        if job.is_first_task {
            let job = job.clone();
            std::thread::spawn(move || job.requeue_before_the_limit());
        }
        Some(job)
    }

    /// For a command that does not stop at the warning.
    fn requeue_before_the_limit(&self) {
        while !child::was_warned() {
            SystemClock.pause(LOOK);
        }
        // An administrator may have extended the limit during a pause.
        while let Ok(Some(Running { time_left: Some(left), .. })) = self.state() {
            if left <= MARGIN {
                return self.requeue();
            }
            SystemClock.pause(left - MARGIN);
        }
    }

    /// Call this last, unless training has finished. A requeue ends all processes of the job.
    pub(super) fn requeue_if_interrupted(&self) {
        if !child::was_warned() && !child::was_sent(libc::SIGTERM) {
            return;
        }
        match self.state() {
            Ok(Some(job)) if child::was_warned() || job.is_preempted => {
                let others = Deadline::after(&SystemClock, OTHER_STEPS_WITHIN);
                if self.is_first_task {
                    return self.requeue_after_other_steps(&others);
                }
                // With `--kill-on-bad-exit`, this task's exit would end the first one too early.
                child::end_at_next_stop();
                SystemClock.pause(FIRST_TASK_WITHIN);
                while self.waits_for_other_steps(&others) {
                    SystemClock.pause(FIRST_TASK_WITHIN);
                }
            }
            Err(e) if self.is_first_task && child::was_warned() => self.warn(&e.why()),
            _ => {}
        }
    }

    fn requeue_after_other_steps(&self, deadline: &Deadline) {
        let busy = self.busy_steps().unwrap_or_else(|e| vec![e.why()]);
        if !busy.is_empty() {
            info(format_args!("the requeue waits for the job's other steps: {}", busy.join(", ")));
            // The id of an array's task is not accepted here.
            let job = variable(&["SLURM_JOB_ID"]).unwrap_or_default();
            let step = format!("StepId={job}.{}", self.step);
            // After a failure, the steps wait for each other until the job's time is up.
            let _ = output("scontrol", &["update", &step, &format!("TimeLimit={STOPPED}")]);
            while self.waits_for_other_steps(deadline) {
                match self.state() {
                    Ok(None) => return,
                    Ok(Some(Running { time_left: Some(left), .. })) if left <= MARGIN => break,
                    _ => SystemClock.pause(2 * LOOK),
                }
            }
        }
        self.requeue();
    }

    fn waits_for_other_steps(&self, deadline: &Deadline) -> bool {
        deadline.left(&SystemClock).is_some() && !self.busy_steps().is_ok_and(|it| it.is_empty())
    }

    /// The other steps of the job that may still be saving.
    fn busy_steps(&self) -> Result<Vec<String>> {
        let is_busy = |(id, limit): &(&str, &str)| {
            // The batch script is a step without a number.
            let step = id.rsplit('.').next().and_then(|step| step.parse::<u32>().ok());
            step.is_some_and(|step| step != self.step) && limit.trim() != STOPPED
        };
        // Without `--all`, Slurm leaves out the steps in hidden partitions.
        let steps = self.squeue(&["--steps", "--all", "--format=%i %l"])?;
        let steps = steps.lines().filter_map(|line| line.trim().split_once(' '));
        Ok(steps.filter(is_busy).map(|(id, _)| id.into()).collect())
    }

    /// Whether this start has saved no step, and several others have not either.
    fn is_stuck(&self) -> bool {
        if (self.starts as usize) < STUCK_STARTS {
            return false;
        }
        let job = self.clone();
        let (sender, answer) = mpsc::channel();
        std::thread::spawn(move || sender.send(job.newest_checkpoint())); // A file server may hang.
        let Ok(Ok(newest)) = answer.recv_timeout(READ_WITHIN) else { return false };
        starts_without_a_step(self.starts, self.began_unix_ms, newest) as usize >= STUCK_STARTS
    }

    fn newest_checkpoint(&self) -> tierkeep::Result<Option<Newest>> {
        let reader = match Access::new(None, self.ram_dir.as_deref()).open(&self.run, &self.options)
        {
            Err(e) if e.is_not_found() => return Ok(None),
            opened => opened?.refreshed()?,
        };
        let steps = reader.overview_checking(|_| false)?.steps.into_iter();
        let newest = steps.filter(|it| it.in_lineage).max_by_key(|it| it.key.attempt.number);
        // A time of 0 is unknown, as for a step on other nodes.
        Ok(newest.map(|it| Newest {
            attempt: it.key.attempt.number,
            saved_unix_ms: if it.saved_unix_ms == 0 { u64::MAX } else { it.saved_unix_ms },
        }))
    }

    fn requeue(&self) {
        if self.is_stuck() && matches!(self.state(), Ok(Some(job)) if !job.is_preempted) {
            return warn(format_args!(
                "the Slurm job {} is not requeued, because several of its {} starts have saved no step \
                 to {}, including this one. Check that its time limit leaves time to train before the \
                 signal, and that the script saves to that path. Then submit it again",
                self.id,
                self.starts,
                self.run.display()
            ));
        }
        info(format_args!("requeueing the Slurm job {}", self.id));
        // With `Incomplete`, Slurm refuses a job that has ended or was cancelled meanwhile.
        if let Err(e) = output("scontrol", &["requeue", "Incomplete", &self.id])
            // Another step may have been faster.
            && !matches!(self.state(), Ok(None))
        {
            self.warn(&e.why());
        }
    }

    fn warn(&self, why: &str) {
        warn(format_args!(
            "could not requeue the Slurm job {}: {why}. Submit it again to resume",
            self.id
        ));
    }

    fn state(&self) -> Result<Option<Running>> {
        let fields = "--Format=State:40,BatchFlag,Requeue,EndTime:40,PreemptTime:40";
        let line = self.squeue(&[fields])?;
        Ok(Running::parse(&line, Duration::from_millis(SystemClock.unix_ms())))
    }

    fn squeue(&self, options: &[&str]) -> Result<String> {
        let words = [&["--noheader"], options, &["--jobs", &self.id]].concat();
        let deadline = Deadline::after(&SystemClock, ANSWER_WITHIN);
        loop {
            let answer = output("squeue", &words);
            // A container may have no working `squeue` at all.
            let is_final = answer.is_ok() || output("squeue", &["--version"]).is_err();
            if is_final || deadline.left(&SystemClock).is_none() {
                return answer;
            }
            SystemClock.pause(LOOK);
        }
    }
}

impl Running {
    fn parse(line: &str, now: Duration) -> Option<Self> {
        let words = Vec::from_iter(line.split_whitespace());
        // A job is `SIGNALING` from Slurm's warning until a node has answered.
        let ["RUNNING" | "SIGNALING", is_batch, "1", end, preempted_at @ ..] = &words[..] else {
            return None;
        };
        let is_preempted = preempted_at.concat().contains(|c: char| c.is_ascii_digit());
        let time_left = end.parse().ok().map(|end| Duration::from_secs(end).saturating_sub(now));
        (*is_batch != "0").then_some(Self { is_preempted, time_left })
    }
}

/// How many of the job's `starts` have certainly saved no step, or 0 if this one has saved one. A start may
/// end before it opens the run, but each one that has saved has used the number of an attempt.
fn starts_without_a_step(starts: u32, began_unix_ms: u64, newest: Option<Newest>) -> u32 {
    match newest {
        Some(newest) if newest.saved_unix_ms >= began_unix_ms => 0,
        Some(newest) => starts.saturating_sub(newest.attempt),
        None => starts,
    }
}

fn output(program: &str, words: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    // The user's filters would hide the job.
    for (name, _) in
        std::env::vars_os().filter(|it| it.0.as_encoded_bytes().starts_with(b"SQUEUE_"))
    {
        command.env_remove(name);
    }
    let done = command.env("SLURM_TIME_FORMAT", "%s").args(words).stdin(Stdio::null()).output();
    let done = done.map_err(|e| failure(format!("could not start {program}: {e}")))?;
    if !done.status.success() {
        let reason = String::from_utf8_lossy(&done.stderr);
        return Err(failure(format!("{program} has failed: {}", reason.trim())));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_batch_job_that_allows_it_is_requeued() {
        let parse = |line| {
            Running::parse(line, Duration::from_secs(1000))
                .map(|it| (it.is_preempted, it.time_left.map(|it| it.as_secs())))
        };
        assert_eq!(parse("RUNNING 1 1 1245 N/A\n"), Some((false, Some(245))));
        assert_eq!(parse("SIGNALING 1 1 1245 N/A"), Some((false, Some(245))));
        assert_eq!(parse("RUNNING 2 1 990 900"), Some((true, Some(0))));
        assert_eq!(parse("RUNNING 1 1 NONE None"), Some((false, None)));
        for line in ["", "COMPLETING 1 1 1245 N/A", "RUNNING 0 1 1245 N/A", "RUNNING 1 0 1245 N/A"]
        {
            assert_eq!(parse(line), None, "{line}");
        }
    }
}
