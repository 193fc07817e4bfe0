//! Adds the base model's generation settings to a model that was built from a config, and so has only those
//! that follow from that config.

use std::collections::BTreeMap;

use serde_json::Value;
use tierkeep::util::text::read_text;

use super::{
    model_card::{CONFIG, Card},
    record::{Files, Model},
};
use crate::{
    exit::{Failure, USAGE},
    python_json,
};

pub(super) const GENERATION: &str = "generation_config.json";
/// Transformers sets this in settings that it has derived from the model's config.
const DERIVED: &str = "_from_model_config";
/// Transformers refuses to save these beside `do_sample: false`.
const OF_SAMPLING: [&str; 7] =
    ["temperature", "top_p", "top_k", "min_p", "typical_p", "epsilon_cutoff", "eta_cutoff"];

/// Begins the names of the files that the source of `init_from` had from its own source.
const OF_SOURCE: &str = "source/";

/// The members of a JSON object, as they were written. A parsed value would lose `-Infinity`.
type Settings = BTreeMap<String, String>;

/// The base is the folder of `--config`, or else the one from which `init_from` has filled the model.
pub(super) fn inherit(model: &mut Model, card: Option<&Card>) -> Result<(), Failure> {
    if model.is_loaded {
        return Ok(());
    }
    let mut base = std::mem::take(&mut model.source_files);
    let mut place = "the source of init_from".to_owned();
    if let Some((card, path)) = card.and_then(|card| Some((card, card.get(GENERATION)?))) {
        let read =
            |name: &str| Some((name.to_owned(), read_text(card.get(name)?).unwrap_or_default()));
        base = [GENERATION, CONFIG].into_iter().filter_map(read).collect();
        place = path.parent().unwrap_or(path).display().to_string();
    }
    with_base(&mut model.files, base).ok_or_else(|| {
        let why = format!("{GENERATION} in {place} is not a JSON object");
        Failure::own(USAGE, why, "pass --config with a folder that has a valid one")
    })
}

/// `None` if the base's settings are needed, and cannot be read.
fn with_base(files: &mut Files, mut base: Files) -> Option<()> {
    let own = files.get(GENERATION).and_then(|text| members(text));
    let is_derived = |own: &Settings| own.get(DERIVED).is_some_and(|it| it == "true");
    let Some(own) = own.filter(|own| is_derived(own) && base.contains_key(GENERATION)) else {
        return Some(());
    };
    let below = |(name, text): (&String, &String)| {
        Some((name.strip_prefix(OF_SOURCE)?.into(), text.clone()))
    };
    let earlier = base.iter().filter_map(below).collect();
    with_base(&mut base, earlier)?;
    let config = |files: &Files| python_json::parse(files.get(CONFIG)?);
    let configs = [&base, &*files].map(|files| config(files).unwrap_or(Value::Null));
    let settings = merged(own, members(&base[GENERATION])?, &configs).into_iter();
    let lines =
        Vec::from_iter(settings.map(|(key, text)| format!("  {}: {text}", Value::from(key))));
    files.insert(GENERATION.into(), format!("{{\n{}\n}}\n", lines.join(",\n")));
    Some(())
}

fn members(text: &str) -> Option<Settings> {
    let mut tokens = python_json::tokens(text);
    let mut all = Settings::new();
    let mut next = tokens.next_object().ok()?.map(String::from);
    while let Some(key) = next {
        let start = tokens.current_index();
        tokens.next_skip().ok()?;
        all.insert(key, text[start..tokens.current_index()].trim().into());
        next = tokens.next_key().ok()?.map(String::from);
    }
    tokens.finish().ok().map(|()| all)
}

/// A value of the model stays if it is not the one in the base's config, because the script has then set it.
fn merged(mut own: Settings, mut base: Settings, configs: &[Value]) -> Settings {
    own.remove(DERIVED);
    if own.get("do_sample").is_some_and(|it| it == "false") {
        base.retain(|key, _| !OF_SAMPLING.contains(&key.as_str()));
    }
    for (key, text) in base {
        let derived = configs.iter().find_map(|config| {
            let value = config.get(&key).filter(|value| !value.is_null());
            value.or_else(|| config.get("text_config")?.get(&key))
        });
        if own.get(&key).is_none_or(|own| python_json::parse(own).as_ref() == derived) {
            own.insert(key, text);
        }
    }
    own
}
