//! Adds the base model's generation settings to a model that was built from a config, and so has only those
//! that follow from that config.

use serde_json::{Map, Value};
use tierkeep::util::text::read_text;

use super::{
    model_card::{CONFIG, Card},
    record::{Files, Model},
};
use crate::{
    exit::{FAILED, Failure},
    python_json,
};

pub(super) const GENERATION: &str = "generation_config.json";
/// Transformers sets this in settings that it has derived from the model's config.
const DERIVED: &str = "_from_model_config";
/// Transformers refuses to save these beside `do_sample: false`.
const OF_SAMPLING: [&str; 7] =
    ["temperature", "top_p", "top_k", "min_p", "typical_p", "epsilon_cutoff", "eta_cutoff"];

type Settings = Map<String, Value>;

/// The base is the folder of `--config`, or else the one from which `init_from` has filled the model.
pub(super) fn inherit(model: &mut Model, card: Option<&Card>) -> Result<(), Failure> {
    if model.is_loaded {
        return Ok(());
    }
    let mut base = std::mem::take(&mut model.source_files);
    if let Some(card) = card.filter(|card| card.contains_key(GENERATION)) {
        let read = |name: &str| Some((name.to_owned(), read_text(card.get(name)?).ok()?));
        base = [GENERATION, CONFIG].into_iter().filter_map(read).collect();
    }
    let parse = |files: &Files, name: &str| python_json::parse::<Settings>(files.get(name)?);
    let own = parse(&model.files, GENERATION).filter(|own| own.get(DERIVED) == Some(&true.into()));
    let (Some(own), Some(theirs)) = (own, parse(&base, GENERATION)) else { return Ok(()) };
    let configs = [&base, &model.files].map(|files| parse(files, CONFIG).unwrap_or_default());
    let text = serde_json::to_string_pretty(&merged(own, theirs, &configs)).map_err(|e| {
        Failure::own(FAILED, format!("could not write {GENERATION}: {e}"), "export with --raw")
    })?;
    model.files.insert(GENERATION.into(), text + "\n");
    Ok(())
}

/// A value of the model stays if it is not the one in the base's config, because the script has then set it.
fn merged(mut own: Settings, mut base: Settings, configs: &[Settings]) -> Settings {
    own.remove(DERIVED);
    if own.get("do_sample") == Some(&false.into()) {
        base.retain(|key, _| !OF_SAMPLING.contains(&key.as_str()));
    }
    for (key, value) in base {
        let derived = configs.iter().find_map(|config| {
            let value = config.get(&key).filter(|value| !value.is_null());
            value.or_else(|| config.get("text_config")?.get(&key))
        });
        if own.get(&key).is_none_or(|own| Some(own) == derived) {
            own.insert(key, value);
        }
    }
    own
}
