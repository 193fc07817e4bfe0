//! Where the `tracing` messages of this process go. An agent logs all that `TIERKEEP_LOG` selects. Commands
//! and Python get only tierkeep's own warnings.
//!
//! The last choice counts, because Python loads the extension before it may run a command or an agent.

use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    sync::{Mutex, OnceLock, PoisonError},
};

use tracing::{Event, field::Field, level_filters::LevelFilter};
use tracing_subscriber::{
    EnvFilter, Layer, Registry, filter::Targets, layer::Context, prelude::*, reload,
};

/// A warning is dropped if it equals one of so many before it. Retries and each save may repeat a cause.
const REMEMBERED: usize = 64;

type Output = Box<dyn Layer<Registry> + Send + Sync>;

/// Starts the log of a service: to stderr, filtered by `TIERKEEP_LOG`.
pub(crate) fn for_service() {
    let filter = EnvFilter::try_from_env("TIERKEEP_LOG");
    let filter = filter.unwrap_or_else(|_| EnvFilter::new("info"));
    // No colours, because the log usually goes to a journal.
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
    choose(lines.and_then(filter).boxed());
}

/// Passes each warning to `report`, on the thread that logs it, which may hold any lock of the core.
pub fn forward_warnings(report: fn(String)) {
    // The events of a handle have their own queue.
    let filter = Targets::new()
        .with_target("tierkeep", LevelFilter::WARN)
        .with_target("tierkeep::util::events", LevelFilter::OFF);
    choose(Warnings { report, recent: Mutex::default() }.and_then(filter).boxed());
}

fn choose(output: Output) {
    static CHOSEN: OnceLock<reload::Handle<Output, Registry>> = OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| {
        let (layer, handle) = reload::Layer::new(LevelFilter::OFF.boxed());
        let _ = Registry::default().with(layer).try_init();
        handle
    });
    // An error means that the program which embeds this crate has set up a log of its own.
    let _ = chosen.reload(output);
}

struct Warnings {
    report: fn(String),
    recent: Mutex<VecDeque<String>>,
}

impl Layer<Registry> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, Registry>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                text = format!("{value:?}");
            }
        });
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if !recent.contains(&text) {
            recent.push_front(text.clone());
            recent.truncate(REMEMBERED);
            (self.report)(text);
        }
    }
}
