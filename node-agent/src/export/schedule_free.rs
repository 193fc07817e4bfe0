//! The weights that `eval()` of a schedule-free optimizer gives.
//!
//! While such an optimizer trains, a parameter is a point between the average and the optimizer's `z`.

use std::collections::{BTreeSet, HashMap};

use tierkeep::state::{region::path_of, value::Value};

use super::{
    record::at,
    saved::{Group, items},
};

/// The average is `parameter.lerp(end, weight)`.
pub(super) struct Lerp {
    pub(super) optimizer: String,
    /// The path of a stored tensor.
    pub(super) end: String,
    pub(super) weight: f64,
}

#[derive(Default)]
pub(super) struct Averages {
    /// By the stored path of the parameter.
    pub(super) lerps: HashMap<String, Lerp>,
    /// The optimizers whose averages do not follow from the checkpoint.
    pub(super) unknown: BTreeSet<String>,
}

pub(super) fn averages(groups: &[Group<'_>]) -> Averages {
    let mut found = Averages::default();
    // If two optimizers seem to train one tensor, they have the same names for different modules.
    let mut owners = HashMap::<_, usize>::new();
    for param in groups.iter().flat_map(|group| &group.params).filter_map(|it| it.0.as_ref()) {
        *owners.entry(param).or_default() += 1;
    }
    for Group { optimizer, settings, params } in groups {
        let get = |name| at(settings, name);
        let beta = match (get("train_mode"), items(get("betas")).first().or(get("momentum"))) {
            _ if get("weight_sum").is_none() => continue,
            (Some(Value::Bool(false)), _) => continue,
            // Between two steps, the variants with a closure have the average in the parameters.
            (None, _) if get("weight_lr_power").is_some() => continue,
            (Some(_), Some(Value::Float(bits))) => Some(f64::from_bits(*bits)),
            // `ScheduleFreeWrapper` saves neither its mode nor its momentum.
            _ => None,
        };
        if params.is_empty() && get("params").is_none_or(|it| !matches!(it, Value::List(_))) {
            found.unknown.insert(optimizer.clone()); // DeepSpeed stores the state in its own way.
        }
        for (param, state) in params {
            let param = param.as_ref().filter(|param| owners[param] == 1);
            let get = |name| state.and_then(|state| at(state, name));
            // The reference implementations store the average itself.
            let Some(end) = get("x").or(get("z")) else { continue };
            let is_stored = get("x").is_some();
            let weight =
                beta.filter(|it| *it > 0.0).map(|it| if is_stored { 1.0 } else { 1.0 - 1.0 / it });
            let (Some(param), Value::Tensor(end), Some(weight)) = (param, end, weight) else {
                found.unknown.insert(optimizer.clone());
                continue;
            };
            let lerp =
                Lerp { optimizer: optimizer.clone(), end: path_of(&end.name).0.into(), weight };
            found.lerps.insert(param.clone(), lerp);
        }
    }
    found.lerps.retain(|_, lerp| !found.unknown.contains(&lerp.optimizer));
    found
}
