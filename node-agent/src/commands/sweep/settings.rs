//! The settings in which the runs of a sweep differ. Strings are left out, because they may be secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use tierkeep::restore::sweep::Member;

use crate::python_json;

/// A row shows at most so many. The JSON has all.
const SHOWN_MAX: usize = 4;

/// Numbers and switches by their paths.
pub(super) type Settings = BTreeMap<String, Value>;

/// The members of a script's record that have settings (`core/FORMAT.md`).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Record {
    values: Settings,
    inputs: BTreeMap<String, Vec<String>>,
}

/// For each run: its values of the settings that have another value in some other run.
pub(super) fn differing(runs: &[Member]) -> Vec<Settings> {
    let mut all = Vec::from_iter(runs.iter().map(|run| recorded(run.summary.script.as_deref())));
    let mut first = Settings::new();
    let mut differ = BTreeSet::new();
    for (path, value) in all.iter().flatten() {
        if first.entry(path.clone()).or_insert_with(|| value.clone()) != value {
            differ.insert(path.clone());
        }
    }
    all.iter_mut().for_each(|own| own.retain(|path, _| differ.contains(path)));
    all
}

fn recorded(script: Option<&str>) -> Settings {
    let Record { mut values, inputs } = script.and_then(python_json::parse).unwrap_or_default();
    for (name, texts) in inputs {
        let name = name.strip_prefix("argument ").or(name.strip_prefix("the "));
        let value = texts.first().and_then(|text| text.to_lowercase().parse().ok());
        values.extend(name.map(|name| name.replace(' ', "_")).zip(value));
    }
    values.retain(|_, value| value.is_number() || value.is_boolean());
    values
}

/// By the last parts of their paths. An optimizer has the same setting in each of its groups.
pub(super) fn in_words(settings: &Settings) -> Option<String> {
    let short = |(path, value): (&String, &Value)| {
        format!("{}={value}", path.rsplit(['/', '.']).next().unwrap_or(path))
    };
    let words = BTreeSet::from_iter(settings.iter().map(short));
    let more = if words.len() > SHOWN_MAX { " ..." } else { "" };
    (!words.is_empty()).then(|| Vec::from_iter(words.into_iter().take(SHOWN_MAX)).join(" ") + more)
}
