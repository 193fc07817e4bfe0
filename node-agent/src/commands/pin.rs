//! `tierkeep pin`: protects a checkpoint from deletion, or ends the protection.

use serde::Serialize;
use tierkeep::{
    catalog::commit::TierListing,
    ids::Step,
    restore::reader::Purpose,
    tier::{Tier, TierKind},
    util::text::shell_word,
};

use super::{Context, choose};
use crate::{
    cli::{CheckpointArgs, Pin},
    exit::{Failure, NOT_FOUND, OK, print_line},
    text,
};

#[derive(Serialize)]
struct Data {
    step: u64,
    attempt: u32,
    pinned: bool,
}

pub(super) fn run(context: &mut Context<'_>, args: &Pin) -> Result<i32, Failure> {
    let mut reader = context.open()?;
    let keys = if args.remove {
        let meant = |key: &tierkeep::format::paths::CheckpointKey| {
            key.step == Step(args.step) && args.attempt.is_none_or(|n| key.attempt.number == n)
        };
        let keys: Vec<_> = reader.pins()?.into_iter().filter(meant).collect();
        if keys.is_empty() {
            return Err(Failure::own(
                NOT_FOUND,
                format!("step {} is not pinned", args.step),
                format!("`tierkeep ls {}` shows which steps are", shell_word(context.dest)),
            ));
        }
        for key in &keys {
            reader.set_pin(key, false)?;
        }
        keys
    } else {
        let which = CheckpointArgs {
            step: Some(crate::cli::StepChoice::Number(args.step)),
            attempt: args.attempt,
        };
        let key = match choose(&mut reader, &which, Purpose::Read) {
            Ok((key, _)) => key,
            // A step that needs a missing node must be kept until that node is back.
            Err(failure) => {
                let mut steps = reader.overview().map(|all| all.steps).unwrap_or_default();
                steps.retain(|it| it.key.step.0 == args.step && it.is_elsewhere());
                steps.retain(|it| {
                    args.attempt.map_or(it.in_lineage, |n| it.key.attempt.number == n)
                });
                steps.pop().ok_or(failure)?.key
            }
        };
        let lasts = |tier: &&dyn Tier| matches!(tier.kind(), TierKind::Disk | TierKind::Object);
        let mut lasting = reader.tiers().into_iter().filter(lasts);
        let is_there = lasting
            .try_fold(false, |found, tier| Ok(found || TierListing::of(tier, &key)?.sealed))
            .map_err(|e: tierkeep::Error| Failure::from(e))?;
        if !is_there {
            let run = shell_word(context.dest);
            let step = args.step;
            print_line(&format!(
                "warning: {key} is only in memory, where newer steps replace it although it is \
                 pinned\nhint: `tierkeep restore {run} --step {step} --to {run}` writes it to \
                 disk; while the job is running, copy it to another folder"
            ));
        }
        reader.set_pin(&key, true)?;
        vec![key]
    };
    context.warn_of_unreached(&reader);
    let pinned = !args.remove;
    if context.json {
        let data = |k: &tierkeep::format::paths::CheckpointKey| Data {
            step: k.step.0,
            attempt: k.attempt.number,
            pinned,
        };
        text::json(context.out, &keys.iter().map(data).collect::<Vec<_>>())?;
    } else {
        for key in &keys {
            let word = if pinned { "is pinned" } else { "is no longer pinned" };
            writeln!(context.out, "{key} {word}")?;
        }
    }
    Ok(OK)
}
