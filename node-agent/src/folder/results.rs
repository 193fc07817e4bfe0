//! Keeps the output folder of an attached trainer, as `others` keeps the files beside steps.
//!
//! # Invariants
//!
//! - Names are relative to the folder, which may be another one at each start.
//! - Only a start that has succeeded stores a snapshot for its last step. All others are for the step after
//!   the resumed one, so a finished job that is started again and killed keeps its results.
//! - Beside an installed agent, a job needs no access to its run, so the files go through the agent. If that
//!   is too old, a lack of access is only a warning.
//! - tierkeep leaves no note in the folder, because tools refuse or publish a folder with other files.

use std::{
    collections::{BTreeMap, BTreeSet},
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
    listing::Entry,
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
    /// A script's own callback may have other options than the command line.
    storage_options: Option<BTreeMap<String, String>>,
    output: Output,
    /// Patterns for stored files that further training makes obsolete.
    outdated: Vec<String>,
    is_finished: bool,
}

#[derive(Deserialize)]
struct End {
    step: u64,
    output: Output,
    /// Files that count as checkpoints unless the script writes them again, as it does its final model.
    #[serde(default)]
    replaceable: Vec<PathBuf>,
    /// Their versions at the time of this message.
    #[serde(skip)]
    versions: Vec<Option<Entry>>,
}

impl End {
    fn into_output(mut self, folder: &Path) -> Output {
        for (path, version) in self.replaceable.iter().zip(self.versions) {
            if Entry::at(path) != version
                && let Ok(name) = path.strip_prefix(folder)
            {
                self.output.kept.push(name.to_string_lossy().into_owned());
            }
        }
        self.output.without_run_in(folder)
    }
}

/// The results of one start of the command.
pub(super) struct Results {
    config: Config,
    started: Duration,
    /// `None`: no trainer on this node has named a folder, or this process cannot reach the run.
    copy: Result<Option<(Others, Scope)>>,
    /// The store beside an old agent, if it has not accepted a write at the start.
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
            Ok(Message::End(end)) => {
                let versions = end.replaceable.iter().map(|path| Entry::at(path)).collect();
                self.end = Some(End { versions, ..end });
            }
            Err(e) => {
                let advice = "install the same release of tierkeep in its environment";
                self.copy = Err(failure(format!("unknown report of the trainer ({e}): {advice}")));
            }
        }
    }

    fn begin(&mut self, begin: Begin) -> Result<Option<(Others, Scope)>> {
        self.config.destination = begin.destination;
        self.config.agent = begin.agent;
        if let Some((bucket, options)) = self.config.bucket.as_mut().zip(begin.storage_options) {
            bucket.options = options.into_iter().collect();
        }
        let store = Arc::new(Store::of_launcher(&self.config)?);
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
        let has_old_agent = has_installed_agent(&self.config) && !store.is_through_agent;
        if has_old_agent && !store.accepts_writes() {
            self.unwritable = Some(store.clone());
        }
        let scope = Scope {
            folder: Arc::new(folder),
            tiers: [
                real_home(&self.config),
                self.config.ram_root.canonicalize().unwrap_or_default(),
            ],
            periods,
            output: Some(begin.output.without_run_in(&begin.folder)),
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
            scope.output = Some(end.into_output(&scope.folder.path));
            scope.has_succeeded = true;
        }
        others.save_last(scope, has_succeeded.then_some(CLOSE))
    }
}

fn warn_of_no_access(folder: &Path) {
    warn(format_args!(
        "{} is NOT stored, because only the agent can write to the run: keep that folder, get the \
         model with `tierkeep export`, or upgrade the agent",
        folder.display()
    ));
}
