//! Keeps the output folder of an attached trainer, as `others` keeps the files beside steps.
//!
//! # Invariants
//!
//! - Names are relative to the folder, which may be another one at each start.
//! - Only a start that has succeeded stores a snapshot for its last step. All others are for the step after
//!   the resumed one, so a finished job that is started again and killed keeps its results.
//! - Beside an installed agent, a job needs no access to its run, so the lack of it is only a warning. The
//!   agent takes files only from a rank with an attempt, and a new attempt would stop the job's copies.
//! - tierkeep leaves no note in the folder, because tools refuse or publish a folder with other files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::Deserialize;
use tierkeep::{
    Config,
    util::clock::{Clock, SystemClock},
};

use super::{
    layout::Folder,
    messages::{At, Result, error, failure, warn},
    others::{Others, Output, Periods, Scope, Store, has_installed_agent, put_back},
    rank::{CLOSE, real_home},
};

/// A line from the trainer's first rank (`python/tierkeep/_attach/results.py`).
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Begin(Begin),
    End(End),
}

#[derive(Deserialize)]
struct Begin {
    folder: PathBuf,
    step: u64,
    attempt: u32,
    /// The run's directory and the agent that the ranks have chosen.
    destination: PathBuf,
    agent: Option<PathBuf>,
    output: Output,
    /// Patterns for stored files that further training makes obsolete.
    outdated: Vec<String>,
    is_finished: bool,
}

#[derive(Deserialize)]
struct End {
    step: u64,
    output: Output,
}

/// The results of one start of the command.
pub(super) struct Results {
    config: Config,
    started: Duration,
    /// `None`: no trainer on this node has named a folder, or this process cannot reach the run.
    copy: Result<Option<(Others, Scope)>>,
    /// The store beside an installed agent, if it has not accepted a write at the start.
    unwritable: Option<Arc<Store>>,
    end: Option<End>,
}

impl Results {
    /// Call this before the command starts.
    pub(super) fn new(config: &Config) -> Self {
        Self {
            config: config.clone(),
            started: SystemClock.monotonic(),
            copy: Ok(None),
            unwritable: None,
            end: None,
        }
    }

    pub(super) fn receive(&mut self, line: &str) {
        match serde_json::from_str(line) {
            Ok(Message::Begin(begin)) => {
                let _ = self.close(false); // torchrun has restarted its workers, or `fit` runs again.
                self.copy = self.begin(begin);
            }
            Ok(Message::End(end)) => self.end = Some(end),
            Err(e) => {
                let advice = "install the same release of tierkeep in its environment";
                self.copy = Err(failure(format!("unknown report of the trainer ({e}): {advice}")));
            }
        }
    }

    fn begin(&mut self, begin: Begin) -> Result<Option<(Others, Scope)>> {
        self.config.destination = begin.destination;
        self.config.agent = begin.agent;
        let store = Arc::new(Store::without_agent(&self.config, 0)?);
        if !store.exists() {
            warn_of_no_access(&begin.folder);
            return Ok(None);
        }
        if fs::create_dir_all(&begin.folder).is_err() {
            return Ok(None); // The command cannot write there either.
        }
        let mut folder = Folder::default();
        folder.path = begin.folder.canonicalize().at("open", &begin.folder)?;
        let periods = Periods::of_last(SystemClock.monotonic() - self.started, &folder.path);
        let mut start = Some(begin.attempt.to_string());
        if begin.step > 0
            && let Err(e) =
                put_back(&store, &folder.path, begin.step, &begin.outdated, begin.is_finished)
        {
            warn(format_args!("the files of earlier starts are NOT restored: {}", e.why()));
            start = None;
        }
        if has_installed_agent(&self.config) && !store.accepts_writes() {
            self.unwritable = Some(store.clone());
        }
        let scope = Scope {
            folder: Arc::new(folder),
            tiers: [
                real_home(&self.config),
                self.config.ram_root.canonicalize().unwrap_or_default(),
            ],
            periods,
            output: Some(begin.output),
            attempt: begin.attempt,
            number: begin.step + 1,
            step: String::new(),
            step_bytes: 0,
            step_modified_ns: 0,
            best: BTreeSet::new(),
            has_ended: false,
            has_succeeded: false,
        };
        Ok(Some((Others::start(store, start, scope.clone()), scope)))
    }

    /// Takes the last snapshot, and logs a failure.
    pub(super) fn close(&mut self, has_succeeded: bool) -> Result<()> {
        let end = self.end.take().filter(|_| has_succeeded);
        let copy = std::mem::replace(&mut self.copy, Ok(None));
        let copy = copy.inspect_err(|e| error(format_args!("results are NOT saved: {}", e.why())));
        let Some((others, mut scope)) = copy? else { return Ok(()) };
        if self.unwritable.take().is_some_and(|store| !store.accepts_writes()) {
            warn_of_no_access(&scope.folder.path);
            return Ok(());
        }
        if let Some(end) = end {
            scope.number = end.step;
            scope.output = Some(end.output);
        }
        others.save_last(Scope { has_succeeded, ..scope }, has_succeeded.then_some(CLOSE))
    }
}

fn warn_of_no_access(folder: &Path) {
    warn(format_args!(
        "{} is NOT stored, because only the agent can write to the run: keep that folder, get the \
         model with `tierkeep export`, or pass --folder",
        folder.display()
    ));
}
