//! Reports if the training framework would have ended with another model than the exported one.

use tierkeep::{
    catalog::resume_point::ResumeRequest,
    ids::Step,
    restore::{gather::packed, reader::Reader},
    state::value::Value,
};

use super::{Export, record::at};
use crate::exit::print_line;

/// Where the adapters name the script's hooks that run after the last save.
const END_HOOKS: [&str; 2] = [
    "trainer/state/stateful_callbacks/TrainerControl/tierkeep_end_hooks",
    "lightning/tierkeep_per_rank/end_hooks",
];

pub(super) fn report(export: &Export<'_>, reader: &Reader) {
    let Ok(tree) = packed::unpacked_tree(&export.sources[0]) else { return };
    let args = export.args;
    let step = export.key.step.0;
    let is_newest = args.which.step.is_none() && export.averaged.is_empty();
    if let Some(Value::Str(path)) = at(&tree, "trainer/state/best_model_checkpoint")
        && let Some(best) = path.rsplit('-').next().and_then(|number| number.parse().ok())
        && best != step
        && is_newest
    {
        let request = ResumeRequest { step: Some(Step(best)), attempt: None, accept_older: false };
        let how = match reader.choose(&request) {
            Ok(_) => format!("--step {best} exports it"),
            Err(_) => format!("the Trainer has written it to {path}"),
        };
        print_line(&format!(
            "warning: this is the newest step, {step}. The Trainer's best model is step {best}: {how}"
        ));
    } else if is_newest
        && let Some((best, metric)) = reader.best_step()
        && best != step
    {
        print_line(&format!(
            "note: this is the newest step, {step}. The best by {metric:?} is step {best}: --step {best} \
             exports it"
        ));
    }
    if at(&tree, "tierkeep:best").is_some() {
        print_line(&format!(
            "warning: step {step} is kept because it contains the file of a best model, whose weights are \
             older than the exported ones: start the job again, which puts that file back"
        ));
    }
    if at(&tree, "tierkeep:megatron").is_some() {
        print_line(&format!(
            "warning: these are the shards of Megatron-LM, and only Megatron can make a model of them: \
             start the job under tierkeep with --ckpt-step {step} --ckpt-convert-format torch_dist \
             --ckpt-convert-save FOLDER"
        ));
    }
    if let Some(Value::Str(hooks)) = END_HOOKS.into_iter().find_map(|path| at(&tree, path))
        && !hooks.is_empty()
    {
        print_line(&format!(
            "note: this is the model from before {hooks:?}. If that code changes the model, use the one \
             that the script saves after training: a finished job can be started again for that"
        ));
    }
}
