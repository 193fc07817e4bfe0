//! `tierkeep gc`: deletes old checkpoints. The core plans which ones.

use serde::Serialize;
use tierkeep::{
    Freeing,
    catalog::retention::Collected,
    catalog::survey::survey,
    config::retention::Policy,
    config::{best::KeepBest, bucket::grace, default_ram_root},
    free_memory,
    restore::gc::{Plan, collect, may_miss_pins, plan_beside},
    restore::{
        reader::Reader,
        verify::{Depth, Severity, verify},
    },
    tier::TierKind,
    util::text::shell_word,
};

use super::Context;
use crate::{
    cli::Gc,
    exit::{DAMAGE, FENCED, Failure, OK, print_line},
    service::job::end_unused_agent,
    text,
};

#[derive(Serialize)]
struct Data {
    dry_run: bool,
    live: bool,
    superseded: bool,
    bytes: u64,
    /// Files that a job kept for reuse. Not part of `bytes`.
    retired_bytes: u64,
    /// Memory on this node. Not part of `bytes`.
    ram_bytes: u64,
    victims: Vec<VictimData>,
}

#[derive(Serialize)]
struct VictimData {
    step: u64,
    attempt: u32,
    bytes: u64,
    why: String,
}

pub(super) fn run(context: &mut Context<'_>, args: &Gc, dry_run: bool) -> Result<i32, Failure> {
    let reader = context.open()?;
    let policy = Policy {
        keep_last: args.keep_last.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX)),
        every: 1,
        keep_every: args.keep_every,
        keep_hours: args.keep_hours,
        abandoned: args.abandoned,
    };
    let best = KeepBest::or_env(args.keep_best, args.metric.clone(), args.mode)?;
    let mut plan = plan_beside(&reader, &policy, best.as_ref())?;
    let spared = if args.force { 0 } else { plan.spare_uploads() };
    if spared > 0 {
        print_line(&format!(
            "note: gc keeps {} that the bucket may still lack. The job uploads them, or --force \
             deletes them",
            text::count(spared, "step")
        ));
    }
    if !(args.force || dry_run || plan.victims.is_empty()) && may_miss_pins(&reader) {
        let nodes = reader.unreached().unwrap_or_default();
        return Err(Failure::own(
            FENCED,
            format!("nothing was deleted: steps may be pinned on {nodes}, which did not answer"),
            "wait for these nodes, or check the steps with --dry-run and then pass --force",
        ));
    }
    if !(args.force || dry_run || plan.victims.is_empty() || plan.live) && args.keep_last.is_some()
    {
        check_kept(&reader, &plan)?;
    }
    let (collected, uploads) = if dry_run {
        (Collected::All, 0)
    } else {
        let grace = args.grace.map_or_else(grace, Ok)?;
        if reader.home().kind() == TierKind::Object && !grace.is_zero() && !plan.victims.is_empty()
        {
            print_line(&format!(
                "note: a deleted step's data stays in the bucket for {} s, for its readers. A later gc \
                 frees it, or --grace 0s now",
                grace.as_secs()
            ));
        }
        collect(&reader, &plan, grace)?
    };
    let superseded = collected == Collected::Superseded;
    let ram_root = context.ram_dir.map_or_else(default_ram_root, Into::into);
    let how = Freeing::OnRequest { dry_run };
    let end_agent: fn(&std::path::Path) = if dry_run { |_| () } else { end_unused_agent };
    let ram_bytes = free_memory((&ram_root, context.dest), context.options, how, &end_agent)?;
    if context.json {
        text::json(context.out, &data(&plan, dry_run, superseded, ram_bytes))?;
    } else if !superseded {
        let word = if dry_run { "would delete" } else { "deleted" };
        for (victim, bytes) in &plan.victims {
            let size = text::bytes(*bytes);
            writeln!(context.out, "{word} {} ({size}): {}", victim.key, victim.why)?;
        }
        if !plan.retired().is_empty() {
            let files = text::count(plan.retired().len(), "file");
            let size = text::bytes(plan.retired().iter().sum());
            writeln!(
                context.out,
                "{word} {files} in _staging ({size}): kept for reuse by a job that has ended"
            )?;
        }
        if ram_bytes > 0 {
            let word = if dry_run { "would free" } else { "freed" };
            let size = text::bytes(ram_bytes);
            writeln!(context.out, "{word} {size} of memory: left by a job that has ended")?;
        }
    }
    if uploads > 0 {
        print_line(&format!(
            "note: removed {} that dead processes had left",
            text::count(uploads, "upload")
        ));
    }
    context.warn_of_unreached(&reader);
    if plan.live {
        print_line("note: a job or its agents are still writing, so gc kept its unfinished steps");
    }
    if superseded {
        return Err(Failure::own(
            FENCED,
            "gc stopped because a newer start of the run began",
            "run it again",
        ));
    }
    if plan.victims.is_empty() && plan.retired().is_empty() && uploads == 0 && ram_bytes == 0 {
        print_line("note: there is nothing to delete");
    }
    if args.abandoned && has_only_abandoned_steps(&reader) {
        print_line(&format!(
            "note: gc keeps the abandoned steps until the run has a new checkpoint. To delete the run \
             with all its steps, run `tierkeep rm {}`",
            shell_word(context.dest)
        ));
    }
    Ok(OK)
}

/// Whether the run has started over, and has not saved since.
fn has_only_abandoned_steps(reader: &Reader) -> bool {
    reader.survey().is_ok_and(|(mut found, _, lineage)| {
        found.retain(|it| it.sealed() && !it.deleted());
        !found.is_empty() && found.iter().all(|it| !lineage.contains(&it.key))
    })
}

/// Refuses to leave only checkpoints that have a damaged copy. Their good copies may all be in RAM.
fn check_kept(reader: &Reader, plan: &Plan) -> Result<(), Failure> {
    let newest = reader.overview()?.resume;
    let reader = reader.node_by_node()?;
    let mut kept = survey(&reader.tiers())?;
    kept.retain(|it| it.sealed() && Some(&it.key) <= newest.as_ref());
    kept.retain(|it| plan.victims.iter().all(|(victim, _)| victim.key != it.key));
    let is_damaged = |found| {
        let verdict = verify(&reader, found, None, Depth::Checksums, &|_| {});
        verdict.findings.iter().any(|it| it.gravity == Severity::Damage)
    };
    match kept.last() {
        Some(last) if kept.iter().rev().all(is_damaged) => Err(Failure::own(
            DAMAGE,
            format!(
                "nothing was deleted: {} is damaged, and no good checkpoint would stay",
                last.key
            ),
            "find a good step with `tierkeep verify` and pin it, or pass --force",
        )),
        _ => Ok(()),
    }
}

fn data(plan: &Plan, dry_run: bool, superseded: bool, ram_bytes: u64) -> Data {
    Data {
        dry_run,
        live: plan.live,
        superseded,
        bytes: plan.victims.iter().fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes)),
        retired_bytes: plan.retired().iter().sum(),
        ram_bytes,
        victims: plan
            .victims
            .iter()
            .map(|(victim, bytes)| VictimData {
                step: victim.key.step.0,
                attempt: victim.key.attempt.number,
                bytes: *bytes,
                why: victim.why.clone(),
            })
            .collect(),
    }
}
