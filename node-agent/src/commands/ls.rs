//! `tierkeep ls RUN`: lists a run's checkpoints and the one that a resume takes.

use std::collections::BTreeMap;

use serde::Serialize;
use tierkeep::{
    catalog::availability::Availability,
    format::{
        manifest::{Meta, script::Parent},
        paths::CheckpointKey,
    },
    restore::reader::{Overview, Reader, StepInfo},
    tier::TierKind,
};

use super::{Context, branch_in_words, no_run, no_step, savers, state_text, state_word, sweep};
use crate::{
    cli::Ls,
    context::overview_of,
    exit::{Failure, OK, code_of, hint_for, print_line, tier_name},
    text,
};

/// Why retention keeps each step, if the run has recorded its settings.
type KeptFor = Option<BTreeMap<CheckpointKey, Vec<&'static str>>>;

#[derive(Serialize)]
struct Data {
    destination: String,
    tiers: Vec<TierData>,
    resume: Option<KeyData>,
    branch_of: Option<Parent>,
    #[serde(rename = "passed_over")]
    skipped: Vec<String>,
    trouble: Vec<String>,
    steps: Vec<StepData>,
}

#[derive(Serialize)]
struct TierData {
    tier: String,
    address: String,
}

#[derive(Serialize)]
struct KeyData {
    step: u64,
    attempt: u32,
}

#[derive(Serialize)]
struct StepData {
    step: u64,
    attempt: u32,
    attempt_id: String,
    state: &'static str,
    why: Vec<String>,
    missing_ranks: Vec<u32>,
    sealed: bool,
    pinned: bool,
    kept_for: Option<Vec<&'static str>>,
    non_finite: bool,
    in_lineage: bool,
    resume: bool,
    bytes: u64,
    /// `saved_unix_ms`, `metrics` and `tags`.
    #[serde(flatten)]
    meta: Meta,
    ranks: Vec<u32>,
    tiers: BTreeMap<String, Vec<u32>>,
    damaged: Vec<BadData>,
    marked_bad: Vec<u32>,
}

#[derive(Serialize)]
struct BadData {
    rank: u32,
    tier: String,
    why: String,
}

pub(super) fn run(context: &mut Context<'_>, args: &Ls) -> Result<i32, Failure> {
    let reader = context.open()?;
    // The overview reports a tier that does not answer.
    let is_run = reader.has_files_of_run().unwrap_or(true);
    if !is_run && args.step.is_none() && sweep::print(context)? {
        return Ok(OK);
    }
    let (reader, mut view) = overview_of(&reader, |step| args.step == Some(step))?;
    if view.steps.is_empty() && view.trouble.is_empty() && reader.attempts()?.newest().is_none() {
        return Err(no_run(context.dest));
    }
    let kept = reader.kept_for(&view.steps);
    let newest = view.steps.iter().find(|info| Some(&info.key) == view.resume.as_ref());
    let parent = newest.and_then(|info| reader.parent_of(info));
    if let Some(step) = args.step {
        view.steps.retain(|s| s.key.step.0 == step);
        if view.steps.is_empty() {
            return Err(no_step(context.dest, step));
        }
    }
    if context.json {
        let data = data(context, &reader, &view, &kept, parent);
        text::json(context.out, &data)?;
    } else {
        steps(context, &reader, &view, &kept)?;
        if let Some(parent) = &parent {
            print_line(&format!("note: this run is {}", branch_in_words(parent)));
        }
        if args.step.is_some() {
            for info in &view.steps {
                shards(context, &reader, info)?;
            }
        }
    }
    let elsewhere = view.steps.iter().rfind(|info| reader.is_elsewhere(info));
    if let Some(why) = elsewhere.and_then(|info| reader.elsewhere(&info.key)) {
        print_line(&format!("note: {why}"));
        // Without an agent, nothing is known about what a resume would find there.
        view.trouble.retain(|error| !matches!(error, tierkeep::Error::Elsewhere { .. }));
        // Do not print the note twice.
        view.skipped.retain(|text| !text.ends_with(&why));
    }
    Ok(talk(context, &view))
}

/// Prints notes, warnings and errors to stderr. Returns the exit code.
fn talk(context: &Context<'_>, view: &Overview) -> i32 {
    if view.steps.is_empty() && view.trouble.is_empty() {
        print_line("note: there are no checkpoints yet");
    }
    for why in &view.skipped {
        print_line(&format!("warning: a resume skips {why}"));
    }
    for error in &view.trouble {
        print_line(&format!("error: could not find the resume point: {}", error.chain()));
        if let Some(hint) = hint_for(error, context.dest, context.ram_dir) {
            print_line(&format!("hint: {hint}"));
        }
    }
    view.trouble.first().map_or(OK, |e| code_of(e.kind()))
}

fn steps(
    context: &mut Context<'_>,
    reader: &Reader,
    view: &Overview,
    kept: &KeptFor,
) -> Result<(), Failure> {
    if view.steps.is_empty() {
        return Ok(());
    }
    let durable = match reader.home().kind() {
        TierKind::Object => TierKind::Object,
        _ => TierKind::Disk,
    };
    let place = tier_name(durable).to_uppercase();
    let head = ["", "STEP", "ATTEMPT", "STATE", "RAM", &place, "SIZE", "SAVED (UTC)"];
    let mut rows = vec![head.map(String::from).to_vec()];
    // Show a column only if it has a value.
    let has_metrics = view.steps.iter().any(|info| !info.metrics.is_empty());
    let has_tags = view.steps.iter().any(|info| !info.tags.is_empty());
    let annotations = |metrics: String, tags: String, notes: String| {
        let metrics = has_metrics.then_some(metrics);
        metrics.into_iter().chain(has_tags.then_some(tags)).chain([notes])
    };
    rows[0].extend(kept.is_some().then(|| "KEPT FOR".into()));
    rows[0].extend(annotations("METRICS".into(), "TAGS".into(), "NOTES".into()));
    for info in &view.steps {
        let resume = view.resume.as_ref() == Some(&info.key);
        let notes = notes(info, resume, view.trouble.is_empty()).join(", ");
        let mut row = vec![
            if resume { "*" } else { "" }.into(),
            info.key.step.0.to_string(),
            info.key.attempt.number.to_string(),
            state_text(reader, info),
            share(info, TierKind::Ram),
            share(info, durable),
            text::bytes(info.bytes()),
            text::time(info.saved_unix_ms),
        ];
        row.extend(reasons(kept, info).map(|all| all.join(", ")));
        row.extend(annotations(text::metrics(&info.metrics), info.tags.join(", "), notes));
        rows.push(row);
    }
    Ok(text::table(context.out, "", &rows, &[1, 2, 6])?)
}

fn reasons(kept: &KeptFor, info: &StepInfo) -> Option<Vec<&'static str>> {
    Some(kept.as_ref()?.get(&info.key).cloned().unwrap_or_default())
}

/// As in `2/2`: how many ranks have a good copy in the tier, and how many ranks there are.
fn share(info: &StepInfo, tier: TierKind) -> String {
    let there = info.shards.iter().filter(|s| s.good.contains(&tier)).count();
    let listed = info.ranks.iter().any(|(kind, ranks)| *kind == tier && !ranks.is_empty());
    if listed { format!("{there}/{}", savers(info).len()) } else { "-".into() }
}

fn notes(info: &StepInfo, resume: bool, lineage_known: bool) -> Vec<String> {
    let mut notes = Vec::new();
    let mut note = |yes: bool, word: &str| notes.extend(yes.then(|| word.to_owned()));
    note(resume, "resume point");
    note(info.sealed, "sealed");
    note(info.pinned, "pinned");
    note(info.non_finite, "NaN or infinity");
    note(lineage_known && !info.in_lineage, "abandoned");
    note(info.shards.iter().any(|s| !s.bad.is_empty()), "damaged copies");
    if !info.marked_bad.is_empty() {
        let ranks: Vec<u32> = info.marked_bad.iter().map(|r| r.0).collect();
        notes.push(format!("marked bad by rank {}", text::ranges(&ranks)));
    }
    notes
}

/// Prints one line for each rank.
fn shards(context: &mut Context<'_>, reader: &Reader, info: &StepInfo) -> Result<(), Failure> {
    writeln!(context.out, "\n{}", info.key)?;
    let mut rows = vec![["RANK", "TIERS", "SIZE", "NOTES"].map(String::from).to_vec()];
    for rank in savers(info) {
        let shard = info.shards.iter().find(|s| s.rank.0 == rank);
        let Some(shard) = shard else {
            let note = if reader.is_elsewhere(info) { "on another node" } else { "missing" };
            rows.push(vec![rank.to_string(), "-".into(), "-".into(), note.into()]);
            continue;
        };
        let good: Vec<String> = shard.good.iter().map(|t| tier_name(*t)).collect();
        rows.push(vec![
            rank.to_string(),
            if good.is_empty() { "-".into() } else { good.join(", ") },
            text::bytes(shard.bytes),
            shard
                .bad
                .iter()
                .map(|b| format!("{}: {}", b.tier, b.why))
                .collect::<Vec<_>>()
                .join("; "),
        ]);
    }
    text::table(context.out, "  ", &rows, &[0, 2])?;
    if let Availability::Broken(why) = &info.reach {
        for why in why {
            writeln!(context.out, "  broken: {}", text::safe(why))?;
        }
    }
    Ok(())
}

fn data(
    context: &Context<'_>,
    reader: &Reader,
    view: &Overview,
    kept: &KeptFor,
    branch_of: Option<Parent>,
) -> Data {
    let tiers = reader.tiers().into_iter();
    Data {
        destination: context.dest.display().to_string(),
        tiers: tiers
            .map(|t| TierData { tier: tier_name(t.kind()), address: t.address() })
            .collect(),
        resume: view
            .resume
            .as_ref()
            .map(|key| KeyData { step: key.step.0, attempt: key.attempt.number }),
        branch_of,
        skipped: view.skipped.clone(),
        trouble: view.trouble.iter().map(tierkeep::Error::chain).collect(),
        steps: view
            .steps
            .iter()
            .map(|s| step_data(reader, s, view.resume.as_ref() == Some(&s.key), kept))
            .collect(),
    }
}

fn step_data(reader: &Reader, info: &StepInfo, resume: bool, kept: &KeptFor) -> StepData {
    let (why, missing_ranks) = match &info.reach {
        Availability::Broken(why) => (why.clone(), vec![]),
        Availability::Unfinished(missing) => (vec![], missing.clone()),
        Availability::Complete(_) | Availability::Deleted => (vec![], vec![]),
    };
    let bad = info.shards.iter().flat_map(|s| {
        let data = |b: &tierkeep::catalog::copies::BadCopy| BadData {
            rank: s.rank.0,
            tier: tier_name(b.tier),
            why: b.why.clone(),
        };
        s.bad.iter().map(data)
    });
    let ranks = info.ranks.iter();
    StepData {
        step: info.key.step.0,
        attempt: info.key.attempt.number,
        attempt_id: info.key.attempt.id_head.clone(),
        state: state_word(reader, info),
        why,
        missing_ranks,
        sealed: info.sealed,
        pinned: info.pinned,
        kept_for: reasons(kept, info),
        non_finite: info.non_finite,
        in_lineage: info.in_lineage,
        resume,
        bytes: info.bytes(),
        meta: Meta {
            metrics: info.metrics.clone(),
            tags: info.tags.clone(),
            saved_unix_ms: info.saved_unix_ms,
        },
        ranks: savers(info),
        tiers: ranks.map(|(t, r)| (tier_name(*t), r.iter().map(|r| r.0).collect())).collect(),
        damaged: bad.collect(),
        marked_bad: info.marked_bad.iter().map(|r| r.0).collect(),
    }
}
