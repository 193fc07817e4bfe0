//! Keeps the output folder of an attached trainer, as `others` keeps the files beside steps.
//!
//! # Invariants
//!
//! - Names are relative to the folder, which may be another one at each start.
//! - Only a start that has succeeded stores a snapshot for its last step. All others are for the step after
//!   the resumed one, so a finished job that is started again and killed keeps its results.
//! - Beside an installed agent, a job needs no access to its run, so the files go through the agent.
//! - tierkeep leaves no note in the folder, because tools refuse or publish a folder with other files.
//! - While the command runs, the folder gets only what the script itself wrote during training.

use std::{
    collections::{BTreeMap, BTreeSet},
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
    last_model::{Export, LastModel},
    layout::Folder,
    listing::Entry,
    messages::{At, Result, error, failure, warn},
    others::{Others, Output, Periods, Scope, Store, Withheld, put_back},
    rank::{CLOSE, real_home},
};

/// A line from the trainer's first rank (`python/tierkeep/_job/results.py`).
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
    /// If the folder has no model of this step: the small files that belong beside its weights.
    model_extras: Option<PathBuf>,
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

/// The output folder, from the beginning of training.
struct Watched {
    store: Arc<Store>,
    others: Others,
    scope: Scope,
    withheld: Withheld,
    last_model: Option<LastModel>,
    /// Whether the folder existed at the end of training.
    has_existed: bool,
}

impl Watched {
    fn note_end(&mut self, end: &End, export: Export) {
        let folder = &self.scope.folder.path;
        if let Some(output) = &self.scope.output {
            output.note_end_of_training(folder);
        }
        self.has_existed |= folder.is_dir();
        let extras = end.model_extras.clone();
        self.last_model = extras.map(|extras| LastModel::expect(export, folder, end.step, extras));
    }

    /// Completes the folder of a command that has succeeded.
    fn finish(&mut self, end: End, config: &Config) {
        let folder = self.scope.folder.path.clone();
        self.scope.number = end.step;
        self.scope.has_succeeded = true;
        let mut output = end.into_output(&folder);
        if let Some(earlier) = self.scope.output.take() {
            output.after_training = earlier.after_training;
        }
        if self.has_existed && !folder.is_dir() {
            warn(format_args!(
                "the command has moved or deleted {}, so its final results are NOT stored: keep \
                 the command's own copy, or get the model with `tierkeep export`",
                folder.display()
            ));
        } else {
            self.add_last_model(config, &mut output);
            match self.withheld.put_back(&self.store, &folder) {
                Ok(()) => output.after_training.withheld.clear(),
                Err(e) => warn_of_no_restore(&e.why()),
            }
        }
        self.scope.output = Some(output);
    }

    fn add_last_model(&mut self, config: &Config, output: &mut Output) {
        let Some(model) = &self.last_model else { return };
        output.kept.push(model.name());
        match model.export_if_missing(config) {
            Ok(()) => self.withheld.drop_exported_model(),
            Err(e) => warn(format_args!(
                "the last model is NOT exported: {}. If the command has saved it nowhere, use \
                 `tierkeep export`, or add trainer.save_model() and start the job again",
                e.why()
            )),
        }
    }
}

/// The results of one start of the command.
pub(super) struct Results {
    config: Config,
    export: Export,
    started: Duration,
    /// `None`: no trainer on this node has named a folder.
    copy: Result<Option<Watched>>,
    end: Option<End>,
}

impl Results {
    /// Call this before the command starts.
    pub(super) fn new(config: &Config, export: Export) -> Self {
        Self {
            config: config.clone(),
            export,
            started: SystemClock.monotonic(),
            copy: Ok(None),
            end: None,
        }
    }

    pub(super) fn receive(&mut self, line: &str) {
        match serde_json::from_str(line) {
            Ok(Message::Begin(begin)) => {
                if let Ok(Some(watched)) = &mut self.copy
                    && let Some(output) = &mut watched.scope.output
                {
                    output.after_training.trains_again = true;
                }
                let _ = self.close(false); // torchrun has restarted its workers, or `fit` runs again.
                self.copy = self.begin(begin);
            }
            Ok(Message::End(end)) => {
                if let Ok(Some(watched)) = &mut self.copy {
                    watched.note_end(&end, self.export);
                }
                let versions = end.replaceable.iter().map(|path| Entry::at(path)).collect();
                self.end = Some(End { versions, ..end });
            }
            Err(e) => {
                let advice = "install the same release of tierkeep in its environment";
                self.copy = Err(failure(format!("unknown report of the trainer ({e}): {advice}")));
            }
        }
    }

    fn begin(&mut self, begin: Begin) -> Result<Option<Watched>> {
        self.config.destination = begin.destination;
        self.config.agent = begin.agent;
        if let Some((bucket, options)) = self.config.bucket.as_mut().zip(begin.storage_options) {
            bucket.options = options.into_iter().collect();
        }
        let store = Arc::new(Store::of_launcher(&self.config)?);
        // The script may expect to create the folder itself.
        let nearest = begin.folder.ancestors().find(|it| it.exists());
        let Some(nearest) = nearest.filter(|it| it.is_dir()) else {
            return Ok(None); // The command cannot write there.
        };
        let mut folder = Folder::default();
        folder.path = nearest.canonicalize().at("open", nearest)?;
        folder.path.extend(begin.folder.components().skip(nearest.components().count()));
        let periods = Periods::of_last(SystemClock.monotonic() - self.started, nearest);
        let mut start = Some(begin.attempt.to_string());
        let mut withheld = Withheld::default();
        if begin.step > 0
            && let Err(e) = put_back(
                &store,
                &folder.path,
                begin.step,
                &begin.outdated,
                begin.is_finished,
                &mut withheld,
            )
        {
            warn_of_no_restore(&e.why());
            start = None;
        }
        let mut output = begin.output.without_run_in(&begin.folder);
        output.after_training.withheld = withheld.names();
        let scope = Scope {
            folder: Arc::new(folder),
            tiers: [
                real_home(&self.config),
                self.config.ram_root.canonicalize().unwrap_or_default(),
            ],
            periods,
            output: Some(output),
            attempt: begin.attempt,
            number: begin.step + 1,
            step: String::new(),
            step_bytes: 0,
            step_modified_ns: 0,
            best: BTreeSet::new(),
            has_ended: false,
            has_exited_with_0: false,
            has_succeeded: false,
        };
        let others = Others::start(store.clone(), start, scope.clone());
        Ok(Some(Watched { store, others, scope, withheld, last_model: None, has_existed: false }))
    }

    /// Takes the last snapshot, and logs a failure.
    pub(super) fn close(&mut self, has_succeeded: bool) -> Result<()> {
        let end = self.end.take().filter(|_| has_succeeded);
        let copy = std::mem::replace(&mut self.copy, Ok(None));
        let copy = copy.inspect_err(|e| error(format_args!("results are NOT saved: {}", e.why())));
        let Some(mut watched) = copy? else { return Ok(()) };
        if let Some(end) = end {
            watched.finish(end, &self.config);
        }
        watched.others.save_last(watched.scope, has_succeeded.then_some(CLOSE))
    }
}

fn warn_of_no_restore(why: &str) {
    warn(format_args!("the files of earlier starts are NOT restored: {why}"));
}
