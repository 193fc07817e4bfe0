//! The folder's other files: the best step, best-model files, logs and the final model.
//!
//! They change at other times than steps do, and most never change. So they are not part of a shard: a thread
//! stores snapshots of them in the run's last tier, by content.
//!
//! # Invariants
//!
//! - A step is published after a snapshot for it, unless the tier fails or stalls, or the snapshot is large
//!   and has no new best step. A start restores the last snapshot that was taken before the next step.
//! - No snapshot is taken before that restore. If the restore fails, no deletion is recorded.
//! - Every entry of the folder belongs to a step, is in the snapshot, or is logged as left out (`select`).

mod commands;
mod groups;
mod lookout;
mod rewind;
mod put_back;
mod output;
mod after_training;
mod periods;
mod restore;
mod snapshot;
mod unmarked;
mod select;
mod store;
mod traffic;
mod versions;
mod wipe;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use tierkeep::util::clock::{Clock, SystemClock};

pub(crate) use self::{
    commands::{copy_other_files, has_other_files, restore_other_files, verify_other_files},
    store::record_reset,
};
use self::{lookout::Lookout, select::LeftOut, snapshot::Recorder};
pub(super) use self::{
    output::Output,
    periods::{CurrentPeriod, Periods},
    put_back::{EXPORTED, Withheld, put_back},
    restore::{restore, restore_unmarked},
    rewind::Rewind,
    select::{Scope, is_model},
    store::{Store, Unmarked},
    traffic::STALL,
    unmarked::UnmarkedStep,
};
use super::{
    listing::cpu_time,
    messages::{Result, error, failure, info, warn},
};

/// Files often follow a step at once, so the pause between snapshots doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
const NAMES_IN_A_LINE: usize = 20;

type Request = (Scope, mpsc::Sender<Result<()>>);

/// The thread that takes snapshots during one start of the command. It ends with the last clone.
#[derive(Clone)]
pub(super) struct Others {
    requests: mpsc::Sender<Request>,
    store: Arc<Store>,
}

impl Others {
    /// `start` is the id of this start, or `None` if the folder may lack stored files.
    pub(super) fn start(store: Arc<Store>, start: Option<String>, scope: Scope) -> Self {
        let (requests, queue) = mpsc::channel();
        let recorder = Recorder::new(store.clone(), start, &scope);
        let shared = store.clone();
        std::thread::spawn(move || serve(&shared, recorder, scope, &queue));
        Self { requests, store }
    }

    /// Takes the snapshot after the command's end, and logs a failure. `patience`: for a tier that is away.
    pub(super) fn save_last(&self, scope: Scope, patience: Option<Duration>) -> Result<()> {
        let scope = Scope { has_ended: true, ..scope };
        let mut saved = self.save(scope.clone(), STALL);
        if let (None, Some(patience)) = (&saved, patience) {
            warn(format_args!(
                "the command has ended, but the copy of its files makes no progress. tierkeep keeps \
                 trying for {} minutes. To give up, press Ctrl-C twice and keep the folder",
                patience.as_secs() / 60
            ));
            saved = self.save(scope, self.silent_for() + patience);
        }
        let saved = saved.unwrap_or_else(|| Err(failure("the run's storage does not answer")));
        saved.inspect_err(|e| {
            error(format_args!("files beside the steps are NOT saved: {}", e.why()))
        })
    }

    /// For how long the tier has not answered.
    pub(super) fn silent_for(&self) -> Duration {
        self.store.silent_for()
    }

    /// Like [`save`](Self::save), but leaves a large snapshot to the background. The thread logs a failure.
    pub(super) fn save_without_delay(&self, scope: Scope) {
        let (reply, answer) = mpsc::channel();
        let _ = self.requests.send((scope, reply));
        while let Err(RecvTimeoutError::Timeout) = answer.recv_timeout(Duration::from_millis(20)) {
            if self.store.traffic.is_bulk() || self.silent_for() >= STALL {
                return;
            }
        }
    }

    /// Takes a snapshot, and uses `scope` for later ones. `None`: it has made no progress for `patience`.
    pub(super) fn save(&self, scope: Scope, patience: Duration) -> Option<Result<()>> {
        let (reply, answer) = mpsc::channel();
        let _ = self.requests.send((scope, reply));
        loop {
            match answer.recv_timeout(Duration::from_millis(100)) {
                Ok(done) => return Some(done),
                Err(RecvTimeoutError::Timeout) if self.silent_for() < patience => {}
                Err(RecvTimeoutError::Timeout) => return None,
                Err(_) => return Some(Err(failure("a thread panicked"))),
            }
        }
    }
}

fn serve(store: &Store, mut recorder: Recorder, mut scope: Scope, queue: &mpsc::Receiver<Request>) {
    let mut reply = None::<mpsc::Sender<_>>;
    let mut logged = HashSet::new();
    let mut lookout = Lookout::default();
    let mut requested = SystemClock.monotonic();
    loop {
        let begun = cpu_time();
        let done = recorder.take(&scope).and_then(|left| report(&scope, &left, &mut logged));
        if let Err(e) = &done
            && !scope.has_ended
            && logged.insert(String::new())
        {
            warn(format_args!("the files beside the steps are not saved yet: {}", e.why()));
        }
        // During an outage the request stays open, and its sender decides how long to wait.
        if done.is_ok() || store.silent_for().is_zero() {
            let _ = reply.take().map(|reply| reply.send(done));
        }
        let pause = (SystemClock.monotonic() - requested).clamp(PAUSES.0, PAUSES.1);
        let pause = pause.max(cpu_time().saturating_sub(begun) * 20);
        let pause = if scope.has_ended && reply.is_none() { Duration::MAX } else { pause };
        match lookout.wait(queue, &scope, pause) {
            Ok(first) => {
                let last = queue.try_iter().last().unwrap_or(first);
                (scope, reply, requested) = (last.0, Some(last.1), SystemClock.monotonic());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn listed(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    let more = names.split_off(names.len().min(NAMES_IN_A_LINE)).len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    names.join(", ") + &more
}

/// Logs each entry that is left out once. Fails if the command has ended, and a result of it is among them.
fn report(scope: &Scope, left: &[(String, LeftOut)], logged: &mut HashSet<String>) -> Result<()> {
    let mut lines = BTreeMap::<_, Vec<&str>>::new();
    // An attached trainer replaces the model of an earlier start only at its end.
    let may_be_replaced = |why: &LeftOut| scope.output.is_some() && *why == LeftOut::Input;
    let is_certain = |why: &LeftOut| scope.has_ended || why.is_lasting() && !may_be_replaced(why);
    for (name, why) in left.iter().filter(|(_, why)| is_certain(why)) {
        if logged.insert(format!("{why}{name}")) {
            lines.entry(why).or_default().push(name);
        }
    }
    for (why, names) in lines {
        let line = format!("left out ({why}): {}", listed(names));
        match why {
            LeftOut::Unfinished(_) => warn(line),
            LeftOut::Input if scope.output.is_none() => {
                info(format_args!("unless you pass them to --include, these are {line}"));
            }
            _ => info(line),
        }
    }
    match left.iter().find(|(_, why)| scope.has_ended && matches!(why, LeftOut::Failed(_))) {
        Some((name, why)) => Err(failure(format!("{name}: {why}"))),
        None => Ok(()),
    }
}
