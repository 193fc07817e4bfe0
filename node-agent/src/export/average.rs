//! `--average` and `--average-last`: chooses and plans an export whose floats are the mean of several steps.
//!
//! All steps are of one history. The newest one decides names and files, and gives all other values. Each
//! step has a plan of its own, so the steps may differ in their tiers and their sharding.

use std::{collections::HashMap, rc::Rc};

use tierkeep::{
    format::{manifest::script, paths::CheckpointKey},
    restore::{
        copy::history,
        reader::{Reader, StepInfo},
    },
    state::dtype::Dtype,
    util::text::shell_word,
};

use super::{
    cast,
    folder::Folder,
    listed,
    output::{Output, Step, Term},
    plan::Plan,
};
use crate::{
    cli,
    exit::{FAILED, Failure, NOT_FOUND, USAGE, print_line},
};

const CARD: &str = "README.md";
/// Begins the tags by which `keep_epochs` keeps its steps (`python/tierkeep/_job/loop/loop.py`).
const EPOCH: &str = "epoch%";

/// The steps that the arguments select, oldest first. The last one is `newest`. Empty without these flags.
pub(super) fn choose(
    reader: &Reader,
    args: &cli::Export,
    newest: &CheckpointKey,
) -> Result<Vec<StepInfo>, Failure> {
    if args.average.is_empty() && args.average_last.is_none() {
        return Ok(Vec::new());
    }
    let mut steps = history(reader, newest)?;
    let last = newest.step.0;
    let numbers: Vec<String> = steps.iter().map(|info| info.key.step.0.to_string()).collect();
    let lacks = |what: String| {
        let why = format!("the history of step {last} has {what}");
        let hint = format!(
            "it has the steps {}; keep_last and keep_every make a job keep more, and `tierkeep ls {}` \
             shows abandoned ones",
            numbers.join(", "),
            shell_word(&args.dest)
        );
        Failure::own(NOT_FOUND, why, hint)
    };
    if let Some(count) = args.average_last {
        let all = steps.len();
        steps = last_of_series(reader, steps, count.into());
        if steps.len() < count.into() {
            let series = " of a regular series, as keep_every and keep_epochs give";
            let which = if all < count.into() { "" } else { series };
            return Err(lacks(format!("fewer than {count} steps{which}")));
        }
    } else {
        steps.retain(|info| args.average.contains(&info.key.step.0));
        let is_missing = |step: &&u64| steps.iter().all(|info| info.key.step.0 != **step);
        if let Some(step) = args.average.iter().find(is_missing) {
            return Err(lacks(format!("no complete step {step}")));
        }
    }
    if steps.len() < args.average.len() {
        return Err(Failure::own(USAGE, "--average names a step twice", "name each step once"));
    }
    for info in steps.iter().filter(|info| info.non_finite) {
        print_line(&format!("warning: {} has NaN or infinity, so the mean may too", info.key));
    }
    Ok(steps)
}

/// Up to `count` of the last `steps`, without those that only the clock, a pin or an old best value has kept.
/// If the last one is among the kept epochs, only those count.
fn last_of_series(reader: &Reader, mut steps: Vec<StepInfo>, count: usize) -> Vec<StepInfo> {
    let ends_epoch = |info: &StepInfo| info.tags.iter().any(|tag| tag.starts_with(EPOCH));
    let kept_for = reader.kept_for(&steps);
    let Some(newest) = steps.pop() else { return steps };
    let is_by_clock = |info: &StepInfo| {
        let shard = info.shards.first().and_then(|it| reader.shard(&info.key, it.rank).ok());
        shard.is_some_and(|it| script::is_by_clock(it.manifest_bytes()))
    };
    let is_regular = |info: &StepInfo| {
        let reasons = kept_for.as_ref().and_then(|all| all.get(&info.key));
        let has = |reason| reasons.is_some_and(|all| all.contains(&reason));
        let is_singled_out = ["keep_best", "pin", "tag"].into_iter().any(has) && !has("keep_last");
        has("keep_every") || ends_epoch(info) || !(is_singled_out || is_by_clock(info))
    };
    let counts =
        |info: &StepInfo| if ends_epoch(&newest) { ends_epoch(info) } else { is_regular(info) };
    let mut series = Vec::from_iter(steps.into_iter().rev().filter(counts).take(count - 1));
    series.reverse();
    series.push(newest);
    series
}

/// Makes the floats of `newest`, which is the plan of the last of `steps`, the mean of all of them.
pub(super) fn add_terms(
    newest: &mut Plan,
    steps: &[Rc<Step>],
    plan: impl Fn(&Rc<Step>) -> Result<Plan, Failure>,
) -> Result<(), Failure> {
    let Some(last) = steps.last() else { return Ok(()) };
    let hint = "average other steps, or select other tensors with --prefix or --include";
    let unlike = |step: &Step, name: &str, how: &str| {
        let why = format!("cannot average {} and {}: {name} {how}", step.key, last.key);
        Failure::own(FAILED, why, hint)
    };
    let mut terms = vec![Vec::new(); newest.outputs.len()];
    for step in steps {
        let own = plan(step)?;
        newest.differences.extend(own.differences);
        let mut own: HashMap<_, _> = own.outputs.into_iter().map(|o| (o.name.clone(), o)).collect();
        for (Output { name, dtype, shape, .. }, terms) in newest.outputs.iter().zip(&mut terms) {
            let output = own.remove(name).ok_or_else(|| unlike(step, name, "is in only one"))?;
            if (&output.dtype, &output.shape) != (dtype, shape) {
                let how = format!("is {} {:?} and {dtype} {shape:?}", output.dtype, output.shape);
                return Err(unlike(step, name, &how));
            }
            let lerp = output.mean_of.first().cloned();
            terms.push(lerp.unwrap_or_else(|| Term { step: step.clone(), output, towards: None }));
        }
        if let Some(name) = own.keys().min() {
            return Err(unlike(step, name, "is in only one"));
        }
    }
    let mut others = Vec::new();
    for (output, terms) in newest.outputs.iter_mut().zip(terms) {
        if cast::float_of(output.dtype).is_some() {
            (output.mean_of, output.pieces) = (terms.into(), Vec::new());
        } else if is_small_float(output.dtype) {
            let why =
                format!("cannot average {}, which is quantized as {}", output.name, output.dtype);
            return Err(Failure::own(FAILED, why, hint));
        } else {
            others.push(&output.name);
        }
    }
    if !others.is_empty() {
        let names = listed(&others);
        print_line(&format!("note: integers are those of step {}: {names}", last.key.step.0));
    }
    Ok(())
}

/// Such numbers have scales beside them, and the means of both would not fit together.
fn is_small_float(dtype: Dtype) -> bool {
    use Dtype::{F4, F6_E2M3, F6_E3M2, F8_E4M3, F8_E4M3FNUZ, F8_E5M2, F8_E5M2FNUZ, F8_E8M0};
    [F4, F6_E2M3, F6_E3M2, F8_E4M3, F8_E4M3FNUZ, F8_E5M2, F8_E5M2FNUZ, F8_E8M0].contains(&dtype)
}

/// `the mean of steps 10, 20, 30`.
pub(super) fn in_words(steps: &[Rc<Step>]) -> String {
    let numbers: Vec<String> = steps.iter().map(|step| step.key.step.0.to_string()).collect();
    format!("the mean of steps {}", numbers.join(", "))
}

/// Adds a model card that names the steps, unless the folder has one.
pub(super) fn write_card(folder: &mut Folder, steps: &[Rc<Step>]) -> Result<(), Failure> {
    let path = folder.path.join(CARD);
    if path.exists() {
        print_line(&format!("warning: {} exists, and stays as it is", path.display()));
        return Ok(());
    }
    let text = format!(
        "# Averaged weights\n\nThese weights are {} of one training run, exported with tierkeep.\n",
        in_words(steps)
    );
    folder.add(CARD, |place| place.write(text.as_bytes(), 0))
}
