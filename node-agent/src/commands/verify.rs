//! `tierkeep verify`: reads every copy of a run's checkpoints, and reports damage.

use serde::Serialize;
use tierkeep::{
    catalog::survey::{CheckpointListing, survey},
    restore::{
        damage,
        reader::Reader,
        verify::{Depth, Finding, Severity, Verdict, verify, verify_records},
    },
    util::text::shell_word,
};

use super::{Context, no_run, no_step};
use crate::{
    cli::Verify,
    exit::{DAMAGE, FAILED, Failure, OK, print_line, tier_name},
    progress::Bar,
    run::verify_other_files,
    text,
};

/// How often a step of a running job is read again before its damage is reported.
const RECHECKS: usize = 3;

#[derive(Serialize)]
struct Data {
    destination: String,
    good: bool,
    damage: usize,
    unreadable: usize,
    records: Records,
    steps: Vec<StepData>,
}

#[derive(Serialize)]
struct Records {
    attempts: usize,
    findings: Vec<FindingData>,
}

#[derive(Serialize)]
struct StepData {
    step: u64,
    attempt: u32,
    good: bool,
    restorable: bool,
    bytes: u64,
    #[serde(rename = "told_bytes")]
    confirmed_bytes: u64,
    findings: Vec<FindingData>,
    marks_cleared: Vec<u32>,
}

#[derive(Serialize)]
struct FindingData {
    gravity: &'static str,
    tier: String,
    file: String,
    chunks: Vec<usize>,
    why: String,
}

pub(super) fn run(context: &mut Context<'_>, args: &Verify) -> Result<i32, Failure> {
    let reader = context.open()?.node_by_node()?;
    let (mut records, mut found) = verify_records(&reader)?;
    if found.is_empty() && records.good.is_empty() && records.findings.is_empty() {
        reader.overview()?.trouble.pop().map_or(Ok(()), Err)?; // Its nodes may be away.
        return Err(no_run(context.dest));
    }
    if let Some(step) = args.step {
        found.retain(|f| f.key.step.0 == step);
        if found.is_empty() {
            return Err(no_step(context.dest, step));
        }
    }
    if args.deep {
        records.findings.extend(verify_other_files(&reader, args.step.unwrap_or(u64::MAX))?);
    }
    let mut data = Data {
        destination: context.dest.display().to_string(),
        good: true,
        damage: 0,
        unreadable: 0,
        records: Records {
            attempts: records.good.len(),
            findings: records.findings.iter().map(finding_data).collect(),
        },
        steps: Vec::new(),
    };
    if !context.json {
        lines(context, &records.findings)?;
    }
    let run_id = records.good.last().map(|r| r.run_id);
    let bar = Bar::new("verifying", total(&reader, &found));
    for found in &found {
        let depth = if args.deep { Depth::Bytes } else { Depth::Checksums };
        let mut verdict = verify(&reader, found, run_id.as_ref(), depth, &|bytes| bar.add(bytes));
        // A running job may have retired copies on other nodes since they were listed.
        for _ in 0..RECHECKS {
            if !reader.is_live() || verdict.findings.iter().all(|f| f.gravity == Severity::Note) {
                break;
            }
            let now = reader.refreshed()?.node_by_node()?;
            let gone = CheckpointListing { key: found.key.clone(), listings: Vec::new() };
            let listed = survey(&now.tiers())?.into_iter().find(|it| it.key == found.key);
            verdict = verify(&now, &listed.unwrap_or(gone), run_id.as_ref(), depth, &|_| {});
        }
        let cleared = clear(&reader, &verdict);
        record(&reader, &verdict);
        if !context.json {
            step(context, &verdict)?;
        }
        data.steps.push(step_data(&verdict, cleared));
    }
    drop(bar);
    let all = || data.steps.iter().flat_map(|s| &s.findings).chain(&data.records.findings);
    let of = |severity| all().filter(|f| f.gravity == word(severity)).count();
    (data.damage, data.unreadable) = (of(Severity::Damage), of(Severity::Unreadable));
    data.good = data.damage == 0 && data.unreadable == 0;
    if context.json {
        text::json(context.out, &data)?;
    }
    Ok(summary(context, &data))
}

/// Prints the summary and returns the exit code.
fn summary(context: &Context<'_>, data: &Data) -> i32 {
    let bytes: u64 = data.steps.iter().map(|s| s.bytes).sum();
    let steps = text::count(data.steps.len(), "checkpoint");
    let records = text::count(data.records.attempts, "attempt record");
    print_line(&format!("{steps} and {records} read, {}", text::bytes(bytes)));
    if data.damage > 0 {
        print_line(&format!("error: {} found", text::count(data.damage, "damaged file")));
        if !data.steps.iter().flat_map(|s| &s.findings).any(is_damage) {
            return DAMAGE;
        }
        let lost = data.steps.iter().any(|s| !s.restorable && s.findings.iter().any(is_damage));
        print_line(&format!(
            "hint: {}",
            if lost {
                format!(
                    "a resume from such a step fails once, and later ones skip it. Until then \
                     `tierkeep ls {}` still counts it, so pin a step that is good, if there is one. \
                     Afterwards, `tierkeep gc --abandoned` deletes the damaged one",
                    shell_word(context.dest)
                )
            } else {
                format!(
                    "every step is restorable from another copy. That copy may be in RAM, which is freed \
                     when the job ends, and a resume repairs only the copies that it reads. To keep a \
                     step, copy it now: `tierkeep restore {} --step N --to NEW_FOLDER`",
                    shell_word(context.dest)
                )
            }
        ));
        return DAMAGE;
    }
    if data.unreadable > 0 {
        print_line(&format!("error: {} could not be read", text::count(data.unreadable, "file")));
        return FAILED;
    }
    OK
}

fn is_damage(finding: &FindingData) -> bool {
    finding.gravity == word(Severity::Damage)
}

/// Bytes of all payloads in all tiers, for the progress bar.
fn total(reader: &Reader, found: &[CheckpointListing]) -> u64 {
    let mut sum = 0_u64;
    for found in found {
        for (tier, listing) in reader.tiers().into_iter().zip(&found.listings) {
            for file in listing.payloads.values().flatten() {
                let len = tier.open(&found.key.file(file)).map_or(0, |source| source.len());
                sum = sum.saturating_add(len);
            }
        }
    }
    sum
}

/// Leaves the result for the status. A failure does not change the verdict.
fn record(reader: &Reader, verdict: &Verdict) {
    let count = |severity| verdict.findings.iter().filter(|f| f.gravity == severity).count();
    let damaged = count(Severity::Damage);
    if (damaged > 0 || count(Severity::Unreadable) == 0)
        && let Err(e) = damage::record(reader, &verdict.key, damaged)
    {
        print_line(&format!(
            "note: the status may not show this result for {}: {}",
            verdict.key,
            e.chain()
        ));
    }
}

/// Removes the marks of ranks that found no good copy of the step, if all copies are good now. A failure does
/// not change the verdict.
fn clear(reader: &Reader, verdict: &Verdict) -> Vec<u32> {
    if !verdict.is_good() {
        return Vec::new();
    }
    match reader.clear_marks(&verdict.key) {
        Ok(ranks) => {
            for rank in &ranks {
                print_line(&format!(
                    "note: {rank} had marked {} as damaged; it is intact now, so the mark was \
                     cleared",
                    verdict.key
                ));
            }
            ranks.iter().map(|r| r.0).collect()
        }
        Err(e) => {
            print_line(&format!(
                "warning: could not clear the damage marks of {}: {}",
                verdict.key,
                e.chain()
            ));
            Vec::new()
        }
    }
}

fn step(context: &mut Context<'_>, verdict: &Verdict) -> Result<(), Failure> {
    let worst = verdict.findings.iter().map(|f| f.gravity).max().unwrap_or(Severity::Note);
    let word = match (worst, verdict.restorable) {
        (Severity::Note, true) => "good",
        (Severity::Note, false) => "not complete",
        (Severity::Unreadable, true) => "restorable, with unreadable copies",
        (Severity::Unreadable, false) => "unreadable",
        (Severity::Damage, true) => "damaged, restorable from other copies",
        (Severity::Damage, false) => "damaged, not restorable",
    };
    let read = text::bytes(verdict.bytes);
    let note = match verdict.confirmed_bytes {
        0 => "".into(),
        note => {
            format!(", {} checked by the bucket's checksums (--deep reads them)", text::bytes(note))
        }
    };
    writeln!(context.out, "{}: {word}, {read} read{note}", verdict.key)?;
    lines(context, &verdict.findings)
}

fn lines(context: &mut Context<'_>, findings: &[Finding]) -> Result<(), Failure> {
    for f in findings {
        writeln!(
            context.out,
            "  {} ({}): {}: {}",
            word(f.gravity),
            f.tier,
            text::safe(&f.file),
            text::safe(&f.why)
        )?;
    }
    Ok(())
}

fn word(severity: Severity) -> &'static str {
    match severity {
        Severity::Note => "note",
        Severity::Unreadable => "unreadable",
        Severity::Damage => "damage",
    }
}

fn step_data(verdict: &Verdict, marks_cleared: Vec<u32>) -> StepData {
    StepData {
        step: verdict.key.step.0,
        attempt: verdict.key.attempt.number,
        good: verdict.is_good(),
        restorable: verdict.restorable,
        bytes: verdict.bytes,
        confirmed_bytes: verdict.confirmed_bytes,
        findings: verdict.findings.iter().map(finding_data).collect(),
        marks_cleared,
    }
}

fn finding_data(finding: &Finding) -> FindingData {
    FindingData {
        gravity: word(finding.gravity),
        tier: tier_name(finding.tier),
        file: finding.file.clone(),
        chunks: finding.chunks.clone(),
        why: finding.why.clone(),
    }
}
