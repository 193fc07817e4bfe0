//! `--average` and `--average-last`: chooses and plans an export whose floats are the mean of several steps.
//!
//! All steps are of one history. The newest one decides names and files, and gives all other values. Each
//! step has a plan of its own, so the steps may differ in their tiers and their sharding.

use std::{collections::HashMap, rc::Rc};

use tierkeep::{
    format::paths::CheckpointKey,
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
        let older = steps.len().checked_sub(count.into());
        steps.drain(..older.ok_or_else(|| lacks(format!("fewer than {count} steps")))?);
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
