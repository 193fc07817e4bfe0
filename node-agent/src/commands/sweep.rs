//! Finds the runs below a folder or a prefix of a bucket. `tierkeep ls FOLDER` prints one row for each.

mod deletion;
mod settings;

use std::{collections::BTreeMap, io::Write};

use serde::Serialize;
use tierkeep::{
    format::manifest::{metrics_json, script::Parent},
    restore::{
        summary::{Best, State},
        sweep::{Member, Sweep},
    },
    util::{
        clock::{Clock, SystemClock},
        text::shell_word,
    },
};

pub(super) use self::deletion::delete_in_each;
use self::settings::Settings;
use super::Context;
use crate::{
    exit::{Failure, print_line},
    text,
};

/// A row shows at most so many metrics. The JSON has all.
const METRICS_MAX: usize = 3;

#[derive(Serialize)]
struct Data<'a> {
    destination: String,
    runs: Vec<RunData<'a>>,
}

#[derive(Serialize)]
struct RunData<'a> {
    name: &'a str,
    destination: String,
    state: &'static str,
    step: Option<u64>,
    #[serde(serialize_with = "metrics_json::serialize")]
    metrics: &'a BTreeMap<String, f64>,
    best: Option<&'a Best>,
    bytes: Option<u64>,
    saved_unix_ms: Option<u64>,
    settings: &'a Settings,
    branch_of: Option<&'a Parent>,
    problem: Option<&'a str>,
}

/// The runs below the context's destination, in the order of their names.
pub(super) fn runs(context: &Context<'_>) -> Result<Vec<Member>, Failure> {
    let access = context.access();
    let sweep = Sweep::open(context.dest, context.ram_dir, context.options)?;
    let mut found = sweep.read(|reader, destination| access.attach(reader, destination))?;
    if found.unsearched > 0 {
        print_line(&format!(
            "warning: {} folders below {} were not searched for runs, because there are too many: \
             give a folder that is nearer to the runs",
            found.unsearched,
            context.dest.display()
        ));
    }
    found.runs.sort_by_cached_key(|run| (natural_key(&run.name), run.name.clone()));
    Ok(found.runs)
}

/// The same, unless the destination is a run itself.
pub(super) fn runs_unless_one(context: &Context<'_>) -> Result<Vec<Member>, Failure> {
    // The command itself reports a run that cannot be opened.
    let is_run = context.open().map_or(true, |it| it.has_files_of_run().unwrap_or(true));
    if is_run { Ok(Vec::new()) } else { runs(context) }
}

/// Prints the runs below the context's destination. Returns false, and prints no table, if there are none.
pub(super) fn print(context: &mut Context<'_>) -> Result<bool, Failure> {
    let runs = runs(context)?;
    if runs.is_empty() {
        return Ok(false);
    }
    let settings = settings::differing(&runs);
    if context.json {
        let destination = context.dest.display().to_string();
        let runs = runs.iter().zip(&settings).map(run_data).collect();
        text::json(context.out, &Data { destination, runs })?;
    } else {
        table(context.out, &runs, &settings)?;
    }
    for Member { name, destination, summary } in &runs {
        if let Some(problem) = &summary.problem {
            let command = if summary.state == State::Damaged { "verify" } else { "ls" };
            let run = shell_word(destination);
            print_line(&format!(
                "warning: {name}: {problem}; for details, run `tierkeep {command} {run}`"
            ));
        }
    }
    Ok(true)
}

fn run_data<'a>(
    (Member { name, destination, summary }, settings): (&'a Member, &'a Settings),
) -> RunData<'a> {
    RunData {
        settings,
        name,
        destination: destination.display().to_string(),
        state: summary.state.word(),
        step: summary.step,
        metrics: &summary.metrics,
        best: summary.best.as_ref(),
        bytes: summary.bytes,
        saved_unix_ms: summary.saved_unix_ms,
        branch_of: summary.branch_of.as_ref(),
        problem: summary.problem.as_deref(),
    }
}

fn table(out: &mut dyn Write, runs: &[Member], settings: &[Settings]) -> std::io::Result<()> {
    let now = SystemClock.unix_ms();
    let head =
        ["RUN", "STEP", "SIZE", "SAVED", "STATE", "BEST", "METRICS", "SETTINGS", "BRANCH OF"];
    let row = |(Member { name, summary, .. }, settings): (&Member, &Settings)| {
        let best = |Best { metric, value, step, .. }: &Best| {
            format!("{metric}={} at step {step}", text::number(*value))
        };
        let has_metrics = summary.best.is_none() && !summary.metrics.is_empty();
        [
            Some(name.clone()),
            summary.step.map(|step| step.to_string()),
            summary.bytes.map(text::bytes),
            summary.saved_unix_ms.map(|then| ago(now.saturating_sub(then) / 1000)),
            Some(summary.state.word().into()),
            summary.best.as_ref().map(best),
            has_metrics.then(|| first_metrics(&summary.metrics)),
            settings::in_words(settings),
            summary.branch_of.as_ref().map(|it| format!("{} at step {}", it.run, it.step)),
        ]
    };
    let cells: Vec<_> = runs.iter().zip(settings).map(row).collect();
    // Show a column after STATE only if it has a value.
    let is_shown = |column: &usize| *column <= 4 || cells.iter().any(|row| row[*column].is_some());
    let columns: Vec<usize> = (0..head.len()).filter(is_shown).collect();
    let mut rows = vec![Vec::from_iter(columns.iter().map(|at| head[*at].to_owned()))];
    for row in &cells {
        rows.push(columns.iter().map(|at| row[*at].as_deref().unwrap_or("-").into()).collect());
    }
    text::table(out, "", &rows, &[1, 2, 3])
}

fn first_metrics(all: &BTreeMap<String, f64>) -> String {
    let first = all.iter().take(METRICS_MAX).map(|(name, value)| (name.clone(), *value));
    text::metrics(&first.collect()) + if all.len() > METRICS_MAX { " ..." } else { "" }
}

fn ago(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7200 => format!("{} min ago", seconds / 60),
        7200..172_800 => format!("{} h ago", seconds / 3600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

/// Splits a name into pairs of a text and the number after it, so that `seed-2` sorts before `seed-10`, and
/// `lr-3e-4` before `lr-0.01`. The bits of a float that is not negative sort as its value does.
fn natural_key(name: &str) -> Vec<(String, u64)> {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let mut key = Vec::new();
    let mut rest = name;
    while !rest.is_empty() {
        let (text, tail) =
            rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        let mut end = digits(tail);
        for mark in [".", "e-", "e+"] {
            let more = tail[end..].strip_prefix(mark).map_or(0, digits);
            end += if more > 0 { mark.len() + more } else { 0 };
        }
        // With this, the runs in a folder directly follow the folder's own name.
        key.push((text.replace('/', "\0"), tail[..end].parse().map_or(0, f64::to_bits)));
        rest = &tail[end..];
    }
    key
}
