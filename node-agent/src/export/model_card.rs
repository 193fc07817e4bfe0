//! The files that transformers and vLLM need besides the weights. The config comes from the checkpoint if it
//! has one, and the others from the folder that `--config` names.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use jiter::{Jiter, JiterError, Peek};
use serde_json::Value;
use tierkeep::{
    state::dtype::Dtype,
    util::{
        glob,
        text::{decode, read_text},
    },
};

use super::{
    folder::{Folder, failed},
    listed,
    record::Files,
};
use crate::{
    exit::{FAILED, Failure, NOT_FOUND, print_line},
    python_json,
};

pub(super) const CONFIG: &str = "config.json";
const TEMPLATES: &str = "additional_chat_templates";

/// The files of a model, a tokenizer or a processor, except weights and code.
pub(super) const PATTERNS: &str = "config.json generation_config.json *processor_config.json \
    tokenizer.json *tokenizer_config.json tokenizer.model* special_tokens_map.json added_tokens.json \
    chat_template.jinja chat_template.json additional_chat_templates/*.jinja vocab*.json *_vocab.json \
    vocab*.txt vocab.bpe merges.txt normalizer.json sentencepiece*.model spiece.model spm*.model *.spm \
    tiktoken.model *.tiktoken *.tokenizer tekken.json bpe.codes dict.txt emoji.json byte_maps.json \
    word_shape.json word_pronunciation.json config_sentence_transformers.json";

/// The files to copy, by their names in the new folder.
pub(super) type Card = BTreeMap<String, PathBuf>;

/// The files to copy from `folder`.
pub(super) fn files(folder: &Path) -> Result<Card, Failure> {
    let mut all = Card::new();
    for below in [String::new(), format!("{TEMPLATES}/")] {
        let path = folder.join(&below);
        if path.is_dir() {
            let entries = fs::read_dir(&path).map_err(|e| failed("list", &path, e))?.flatten();
            all.extend(
                entries.map(|e| (format!("{below}{}", e.file_name().to_string_lossy()), e.path())),
            );
        }
    }
    all.retain(|name, path| path.is_file() && !name.starts_with('.'));
    let is_of_model =
        |name: &&String| PATTERNS.split(' ').any(|pattern| glob::covers(pattern, name));
    let mut open: Vec<String> = all.keys().filter(is_of_model).cloned().collect();
    let mut card = Card::new();
    while let Some(name) = open.pop() {
        let Some(path) = all.remove(&name) else { continue };
        if name.ends_with(CONFIG) || name.ends_with(".py") {
            let text = fs::read(&path).map_err(|e| failed("read", &path, e))?;
            open.extend(modules(&decode(&text)).iter().map(|module| format!("{module}.py")));
        }
        card.insert(name, path);
    }
    if card.is_empty() {
        return Err(no_config(&format!("{} has no {CONFIG} and no tokenizer", folder.display())));
    }
    Ok(card)
}

fn no_config(why: &str) -> Failure {
    Failure::own(
        NOT_FOUND,
        why,
        "give --config the folder or the Hub name of the model that the job started from",
    )
}

/// The Python modules that a config names for `trust_remote_code`, or that such a module imports.
fn modules(text: &str) -> Vec<String> {
    let named = match python_json::parse::<Value>(text) {
        Some(config) => config["auto_map"].to_string(),
        None => text
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix("from ."))
            .collect::<Vec<_>>()
            .join(" "),
    };
    named.split(|c: char| !c.is_alphanumeric() && c != '_').map(Into::into).collect()
}

/// Adds the files that `folder` does not have yet. The config gets the type that the weights have now.
pub(super) fn write(
    folder: &mut Folder,
    recorded: Option<&Files>,
    card: Option<Card>,
    dtype: Option<Dtype>,
) -> Result<(), Failure> {
    if recorded.is_none() && !folder.path.join(CONFIG).exists() {
        match &card {
            None => print_line(&format!(
                "note: the folder has only weights; --config adds a {CONFIG} if their loader needs one"
            )),
            Some(card) if card.contains_key(CONFIG) => print_line(
                "warning: config.json was copied from --config, and was not checked against the \
                 weights",
            ),
            Some(_) => {
                return Err(no_config(&format!(
                    "neither the checkpoint nor --config has a {CONFIG}"
                )));
            }
        }
    }
    let mut files = BTreeMap::new();
    let mut copied = Vec::new();
    for (name, path) in card.unwrap_or_default() {
        if !recorded.is_some_and(|files| files.contains_key(&name))
            && !folder.path.join(&name).exists()
        {
            files.insert(name.clone(), fs::read(&path).map_err(|e| failed("read", &path, e))?);
            copied.push(name);
        }
    }
    for (name, text) in recorded.into_iter().flatten() {
        match read_text(&folder.path.join(name)) {
            Ok(existing) => keep(&folder.path.join(name), &existing, text)?,
            Err(_) => drop(files.insert(name.clone(), text.clone().into_bytes())),
        }
    }
    if let Some(config) = files.get_mut(CONFIG) {
        *config = with_dtype(&decode(config), dtype)
            .map_err(|e| {
                Failure::own(
                    FAILED,
                    format!("{CONFIG} is not valid: {e}"),
                    "correct it in the folder of --config",
                )
            })?
            .into_bytes();
    }
    for (name, bytes) in files {
        folder.add(&name, |place| place.write(&bytes, 0))?;
    }
    if !copied.is_empty() {
        print_line(&format!("note: from --config: {}", copied.join(", ")));
    }
    Ok(())
}

/// Accepts a file that is in the folder already, unless it contradicts the recorded one.
fn keep(path: &Path, existing: &str, recorded: &str) -> Result<(), Failure> {
    let parse = |text| python_json::parse::<BTreeMap<String, Value>>(text).unwrap_or_default();
    let theirs = parse(existing);
    let ours = parse(recorded);
    let is_setting = |key: &&String| {
        !key.ends_with("_version") && !key.ends_with("dtype") && *key != "use_cache"
    };
    let differs = |key: &&String| {
        theirs.get(*key).map_or(["id2label", "model_type"].contains(&key.as_str()), |value| {
            *value != ours[*key]
        })
    };
    let keys: Vec<&String> = ours.keys().filter(is_setting).filter(differs).collect();
    if !keys.is_empty() {
        let why = format!(
            "{} exists, and differs from the trained model in {}",
            path.display(),
            listed(&keys)
        );
        return Err(Failure::own(FAILED, why, "remove it, or name another folder"));
    }
    print_line(&format!("warning: {} exists, and stays as it is", path.display()));
    Ok(())
}

/// The config with another `dtype`, which older releases of transformers call `torch_dtype`. All else stays
/// as it is written.
fn with_dtype(config: &str, dtype: Option<Dtype>) -> Result<String, String> {
    let mut config = config.to_owned();
    let mut tokens = python_json::tokens(&config);
    let mut ranges = Vec::new();
    // The first pass also limits the depth.
    let checked = tokens.next_skip().and_then(|()| tokens.finish());
    let keys = checked.and_then(|()| read_object(&mut python_json::tokens(&config), &mut ranges));
    let keys = keys.map_err(|e| e.description(&tokens))?;
    let name = match dtype {
        _ if keys.iter().any(|key| key == "_diffusers_version") => return Ok(config),
        Some(Dtype::F64) => "\"float64\"",
        Some(Dtype::F32) => "\"float32\"",
        Some(Dtype::F16) => "\"float16\"",
        Some(Dtype::BF16) => "\"bfloat16\"",
        _ => return Ok(config),
    };
    for range in ranges.into_iter().rev() {
        config.replace_range(range, name);
    }
    if !keys.iter().any(|key| is_dtype(key)) {
        let comma = if keys.is_empty() { "" } else { "," };
        config = config.replacen('{', &format!("{{\n  \"dtype\": {name}{comma}"), 1);
    }
    Ok(config)
}

fn is_dtype(key: &str) -> bool {
    key == "dtype" || key == "torch_dtype"
}

/// Returns the object's keys. Adds to `dtypes` where the text has the types of this model and of the models
/// inside it.
fn read_object(
    tokens: &mut Jiter<'_>,
    dtypes: &mut Vec<Range<usize>>,
) -> Result<Vec<String>, JiterError> {
    let mut keys = Vec::new();
    let mut next = tokens.next_object()?.map(str::to_owned);
    while let Some(key) = next {
        let is_object = tokens.peek()? == Peek::Object;
        let start = tokens.current_index();
        if is_object && !is_dtype(&key) && key != "quantization_config" {
            read_object(tokens, dtypes)?;
        } else {
            tokens.next_skip()?;
        }
        if is_dtype(&key) {
            dtypes.push(start..tokens.current_index());
        }
        keys.push(key);
        next = tokens.next_key()?.map(str::to_owned);
    }
    Ok(keys)
}
