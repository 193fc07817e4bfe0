//! Reads the metric of `keep_best`, and the trainer's own best steps, from the files of a step.

use std::path::Path;

use serde_json::Value;
use tierkeep::util::text::read_text;

use super::{formats::pickled_checkpoints, listing::base_name};
use crate::python_json;

fn trainer_state(step: &Path) -> Option<Value> {
    let path = step.join("trainer_state.json");
    let is_file = path.symlink_metadata().is_ok_and(|it| it.is_file());
    let text = is_file.then(|| read_text(&path).ok()).flatten();
    python_json::parse(&text?)
}

/// The steps beside `name` that the Trainer or Lightning has recorded in it as the best.
pub(super) fn best_steps(folder: &Path, name: &str) -> Vec<String> {
    let step = folder.join(name);
    let dir = &name[..name.len() - base_name(name).len()];
    if !name.ends_with(".ckpt") {
        // A nested one may be in the directory of an earlier start.
        let best = |state: Value| {
            let parts = Vec::from_iter(state["best_model_checkpoint"].as_str()?.split('/'));
            Some(parts.rchunks(name.split('/').count()).next()?.join("/"))
        };
        return Vec::from_iter(trainer_state(&step).and_then(best));
    }
    let inside = ["meta.pt", "checkpoint/mp_rank_00_model_states.pt"].map(|it| step.join(it));
    let names = [&step].into_iter().chain(&inside).find_map(|file| pickled_checkpoints(file));
    names.iter().flatten().map(|best| format!("{dir}{best}")).collect()
}

/// The value that the Trainer of transformers has logged at this very step, if it has evaluated it. An error
/// suggests that no step will have one.
pub(super) fn of_step(step: &Path, metric: &str) -> Result<Option<f64>, String> {
    let state = trainer_state(step)
        .ok_or("tierkeep reads metrics only from a step's trainer_state.json")?;
    let rows = state["log_history"].as_array().map_or(&[][..], Vec::as_slice);
    let is_current = |row: &&Value| row["step"] == state["global_step"];
    let current = || rows.iter().rev().take_while(is_current);
    // As in `metric_for_best_model`, the prefix is optional.
    let name = format!("eval_{}", metric.strip_prefix("eval_").unwrap_or(metric));
    if let Some(value) = current().find_map(|row| row.get(&name)) {
        return Ok(value.as_f64());
    }
    let names = current().filter_map(Value::as_object).flat_map(|row| row.keys());
    let others: Vec<_> = names.map(String::as_str).filter(|it| it.starts_with("eval_")).collect();
    if others.is_empty() {
        let may_come = rows.iter().any(|row| row.get(&name).is_some())
            || state["eval_steps"].as_f64() > state["global_step"].as_f64();
        return if may_come { Ok(None) } else { Err(format!("no {name} was logged so far")) };
    }
    Err(format!("the evaluation has no {name}, only {}", others.join(", ")))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Files of a test's own.
mod tests {
    use super::*;

    #[test]
    fn words_for_floats_are_read_as_such_only_outside_strings() {
        let step = tempfile::tempdir().unwrap();
        let state = r#"{"global_step": 5, "best_metric": -Infinity, "log_history": [
            {"step": 5, "eval_Infinity-NaN_loss": 0.5, "eval_diverged": NaN}]}"#;
        std::fs::write(step.path().join("trainer_state.json"), state).unwrap();
        assert_eq!(of_step(step.path(), "Infinity-NaN_loss"), Ok(Some(0.5)));
        assert_eq!(of_step(step.path(), "diverged"), Ok(None));
    }
}
