//! A `checkpoint-N` folder of the Trainer of transformers, from the state that `tierkeep.transformers` saves.

use std::{collections::HashMap, slice};

use tierkeep::{
    restore::{gather::packed, shard::ShardReader},
    state::value::Value,
};

use super::{
    Export, Outcome,
    assemble::read,
    folder::Folder,
    model,
    model_card::Card,
    pickle::{Pickle, Tensors, tensors},
    plain::plain,
    plan::{Plan, TensorSelection, plan},
    record::{at, entries},
    torch,
};
use crate::exit::{Failure, USAGE};

pub(super) const STEP: &str = "trainer/state/global_step";

pub(super) fn write(
    export: &Export<'_>,
    tree: &Value,
    mut all: Plan,
    card: Option<Card>,
) -> Result<Outcome, Failure> {
    let sources = &export.sources;
    let tensors = tensors(&all);
    let needed = |path| at(tree, path).ok_or_else(|| missing(path));
    let state = json(needed("trainer/state")?, sources, &tensors)?;
    let optimizer = numbered(needed("optimizer")?).ok_or_else(|| missing("optimizer/state"))?;
    let mut folder = Folder::open(&export.args.to)?;
    let (model, mut weights) = model::select(export)?;
    model::write(export, model, &mut weights, card, &mut folder)?;
    let files = [("optimizer.pt", &optimizer), ("scheduler.pt", needed("scheduler")?)];
    for (name, value) in
        files.into_iter().chain(at(tree, "scaler").map(|scaler| ("scaler.pt", scaler)))
    {
        folder.add(name, |place| torch::write(sources, Pickle::nested(value, &tensors)?, place))?;
    }
    // Between two epochs, the Trainer restores the random numbers before it draws the order of the rows.
    let epoch = needed("trainer/state/epoch")?;
    let is_between = matches!(epoch, Value::Float(bits) if f64::from_bits(*bits).fract() == 0.0);
    let ranks = if export.args.rank.is_some() { &sources[..1] } else { sources };
    for shard in ranks {
        add_rng(&mut folder, shard, if is_between { "epoch_rng" } else { "rng" }, ranks.len() > 1)?;
    }
    // A folder with this file counts as complete.
    folder.add("trainer_state.json", |place| place.write(state.as_bytes(), 0))?;
    all.outputs.retain(|output| output.path.starts_with("optimizer/"));
    all.outputs.extend(weights.outputs);
    all.differences = weights.differences;
    Ok(Outcome::Written("trainer", all, folder.finish()?))
}

fn missing(path: &str) -> Failure {
    Failure::own(
        USAGE,
        format!("cannot export a folder for the Trainer: the state has no usable {path}"),
        "that needs a run of tierkeep.transformers.CheckpointCallback; use --format dcp or a .pt file",
    )
}

/// A copy of a dict, with another value for one key.
fn with(dict: &Value, name: &str, value: Value) -> Value {
    let key = Value::Str(name.into());
    let mut rows: Vec<_> = entries(dict).iter().filter(|row| row.0 != key).cloned().collect();
    rows.push((key, value));
    Value::Dict(rows)
}

/// An optimizer's state with the numbers of its parameters in place of their names.
fn numbered(optimizer: &Value) -> Option<Value> {
    let Value::List(named) = at(optimizer, "param_groups")? else { return None };
    let mut numbers = HashMap::new();
    let mut groups = Vec::new();
    for group in named {
        let Value::List(names) = at(group, "params")? else { return None };
        let own: Vec<Value> = (numbers.len() as i64..).take(names.len()).map(Value::Int).collect();
        numbers.extend(names.iter().zip(own.clone()));
        groups.push(with(group, "params", Value::List(own)));
    }
    let state = entries(at(optimizer, "state")?).iter();
    let state = state.map(|(key, value)| (numbers.get(key).unwrap_or(key).clone(), value.clone()));
    Some(with(
        &with(optimizer, "state", Value::Dict(state.collect())),
        "param_groups",
        Value::List(groups),
    ))
}

fn add_rng(
    folder: &mut Folder,
    shard: &ShardReader,
    key: &str,
    is_distributed: bool,
) -> Result<(), Failure> {
    let sources = slice::from_ref(shard);
    let include = &[key.to_owned()];
    let plan = plan(
        sources,
        &TensorSelection { include, prefix: None, rank: None, keep_names: true, rename: &[] },
    )?;
    let tree = plain(packed::unpacked_tree(shard)?, include)?;
    let tensors = tensors(&plan);
    let numpy =
        tensors.get(format!("{key}/numpy/state/key").as_str()).ok_or_else(|| missing(key))?;
    let numpy = read(sources, numpy)?;
    let state = at(&tree, key)
        .and_then(|saved| rng(saved, &numpy, is_distributed))
        .ok_or_else(|| missing(key))?;
    let name = if is_distributed {
        format!("rng_state_{}.pth", shard.rank.0)
    } else {
        "rng_state.pth".into()
    };
    folder.add(&name, |place| torch::write(sources, Pickle::nested(&state, &tensors)?, place))
}

/// The state of a `tierkeep.Rng`, as the Trainer stores it.
fn rng(saved: &Value, numpy_key: &[u8], is_distributed: bool) -> Option<Value> {
    let get = |path| at(saved, path).cloned();
    let words = |bytes: &[u8]| {
        let words = bytes.chunks_exact(4).map(|w| u32::from_le_bytes([w[0], w[1], w[2], w[3]]));
        Value::Tuple(words.map(|word| Value::Int(word.into())).collect())
    };
    let Value::Bytes(python) = get("python/words")? else { return None };
    let python = vec![get("python/version")?, words(&python), get("python/gauss")?];
    let numpy = with(&get("numpy")?, "state", with(&get("numpy/state")?, "key", words(numpy_key)));
    let mut rows = vec![("python", Value::Tuple(python)), ("numpy", numpy), ("cpu", get("torch")?)];
    if let Some(Value::List(devices)) = get("cuda") {
        let current =
            if let Some(Value::Int(device)) = get("cuda_device") { device as usize } else { 0 };
        rows.push((
            "cuda",
            if is_distributed { Value::List(devices) } else { devices.get(current)?.clone() },
        ));
    }
    Some(Value::Dict(
        rows.into_iter().map(|(name, value)| (Value::Str(name.into()), value)).collect(),
    ))
}

/// JSON as Python writes it, with its words for floats that are not finite.
fn json(value: &Value, sources: &[ShardReader], tensors: &Tensors<'_>) -> Result<String, Failure> {
    let inner = |value| json(value, sources, tensors);
    Ok(match value {
        Value::None => "null".into(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Float(bits) => format!("{:?}", f64::from_bits(*bits)).replace("inf", "Infinity"),
        Value::Str(text) => serde_json::Value::from(text.as_str()).to_string(),
        Value::List(items) | Value::Tuple(items) => {
            format!("[{}]", items.iter().map(inner).collect::<Result<Vec<_>, _>>()?.join(",\n"))
        }
        Value::Dict(rows) | Value::OrderedDict(rows) => {
            let mut members = Vec::new();
            for (key, value) in rows {
                members.push(match (key, value) {
                    // Earlier releases store the log as JSON.
                    (Value::Str(key), Value::Str(log)) if key == "log_history" => {
                        format!("\"{key}\": {log}")
                    }
                    (Value::Str(_), _) => format!("{}: {}", inner(key)?, inner(value)?),
                    _ => format!("{:?}: {}", inner(key)?, inner(value)?),
                });
            }
            format!("{{{}}}", members.join(", "))
        }
        Value::Tensor(tensor) => {
            let mut output =
                (*tensors.get(&*tensor.name).ok_or_else(|| missing(&tensor.name))?).clone();
            if tensor.name.ends_with("/log_history") {
                // A long log is stored as lines of JSON.
                let lines = read(sources, &output)?;
                return Ok(format!(
                    "[{}]",
                    String::from_utf8_lossy(&lines).trim_end().replace('\n', ",\n")
                ));
            }
            if !super::cast::is_float(output.dtype) {
                return Err(missing(&tensor.name));
            }
            super::cast::convert(&mut output, tierkeep::state::dtype::Dtype::F32);
            let metric = read(sources, &output)?.try_into().map_err(|_| missing(&tensor.name))?;
            json(&Value::float(f32::from_le_bytes(metric).into()), sources, tensors)?
        }
        _ => return Err(missing("trainer/state")),
    })
}
