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
use tracing_subscriber::{Layer, Registry, filter::Targets, layer::Context, prelude::*, reload};

/// A warning is dropped if it equals one of so many before it. Retries and each save may repeat a cause.
const REMEMBERED: usize = 64;

type Output = Box<dyn Layer<Registry> + Send + Sync>;

/// Starts the log of a service: to stderr, filtered by `TIERKEEP_LOG`.
pub(crate) fn for_service() {
    let filter = filter_of(&std::env::var("TIERKEEP_LOG").unwrap_or_default());
    // No colours, because the log usually goes to a journal.
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(io::stderr);
    choose(lines.and_then(filter).boxed());
}

/// Reads a list such as `warn,tierkeep::persist=debug`. An empty or invalid one means `info`.
fn filter_of(text: &str) -> Targets {
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let given = parts.join(",").parse().ok().filter(|_| !parts.is_empty());
    given.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO))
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

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn the_log_filter_is_read_as_people_type_it() {
        for (text, of_persist, of_others) in [
            ("", Level::INFO, Level::INFO),
            ("tierkeep=loud", Level::INFO, Level::INFO),
            ("DEBUG,", Level::DEBUG, Level::DEBUG),
            ("warn, tierkeep::persist=debug", Level::DEBUG, Level::WARN),
        ] {
            let filter = filter_of(text);
            let most = |target| {
                let levels = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN];
                levels.into_iter().find(|level| filter.would_enable(target, level))
            };
            assert_eq!(most("tierkeep::persist::disk"), Some(of_persist), "{text}");
            assert_eq!(most("h2"), Some(of_others), "{text}");
        }
    }
}
