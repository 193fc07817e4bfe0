//! Reports if the training framework would have ended with another model than the exported one.

use tierkeep::{
    catalog::resume_point::ResumeRequest,
    format::paths::CheckpointKey,
    ids::{Rank, Step},
    restore::{gather::packed, reader::Reader, shard::ShardReader},
    state::value::Value,
};

use super::{Export, record::at};
use crate::exit::print_line;

/// The tag of the checkpoint with the model from after the last hook (`python/tierkeep/_job/final_model.py`).
const FINAL_MODEL: &str = "tierkeep:final-model";

/// Whether the checkpoint has a final model, and no step of the training.
pub(super) fn is_at(reader: &Reader, key: &CheckpointKey, savers: &[u32]) -> bool {
    let shard = savers.first().and_then(|rank| reader.shard(key, Rank(*rank)).ok());
    shard.is_some_and(|it| has_tag(&it))
}

fn has_tag(shard: &ShardReader) -> bool {
    shard.manifest().meta.tags.iter().any(|tag| tag == FINAL_MODEL)
}

pub(super) fn report(export: &Export<'_>, reader: &Reader) {
    let Ok(tree) = packed::unpacked_tree(&export.sources[0]) else { return };
    let args = export.args;
    let step = export.key.step.0;
    let is_final = has_tag(&export.sources[0]);
    let is_newest = args.which.step.is_none() && export.averaged.is_empty() && !is_final;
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
    if is_final {
        let trained = step.saturating_sub(1);
        print_line(&format!(
            "note: this is the final model, which the trainer has changed after the last step. --step \
             {trained} exports the model from before that"
        ));
    }
}
