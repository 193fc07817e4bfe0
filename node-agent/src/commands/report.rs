//! `tierkeep report RUN`: where the run's wall time went, and what each restart cost.

mod html;

use std::{fs::File, io::Write};

use serde::Serialize;
use tierkeep::{
    catalog::{
        availability::Availability,
        timeline::{End, STUCK_STARTS, StartTimes, Timeline, Times, advice},
    },
    ids::Rank,
    restore::reader::{Overview, Reader},
};

use super::{Context, no_run};
use crate::{
    cli::Report,
    exit::{FAILED, Failure, OK},
    run::has_files,
    text,
};

#[derive(Serialize)]
struct Data {
    destination: String,
    goodput: Option<f64>,
    wall_seconds: f64,
    seconds: Times,
    starts: Vec<StartTimes>,
    checkpoints: Vec<Checkpoint>,
    advice: Option<Advice>,
    /// What the tables do not show, and what the report cannot know.
    notes: Vec<String>,
}

#[derive(Serialize)]
struct Checkpoint {
    step: u64,
    saved_unix_ms: u64,
    tags: Vec<String>,
}

#[derive(Serialize)]
struct Advice {
    try_step: Option<u64>,
    text: String,
}

pub(super) fn run(context: &mut Context<'_>, args: &Report) -> Result<i32, Failure> {
    let data = collect(context)?;
    match &args.html {
        Some(Some(path)) => {
            let written =
                File::create(path).and_then(|mut to| to.write_all(html::page(&data).as_bytes()));
            written.map_err(|e| {
                let why = format!("could not write {}: {e}", path.display());
                Failure::own(FAILED, why, "give --html a file in a folder that you may write to")
            })?;
        }
        Some(None) => context.out.write_all(html::page(&data).as_bytes())?,
        None if context.json => text::json(context.out, &data)?,
        None => print(context.out, &data)?,
    }
    Ok(OK)
}

fn collect(context: &Context<'_>) -> Result<Data, Failure> {
    let (mut reader, view) = context.overview(|_| true)?;
    let attempts = reader.attempts()?;
    let mut timeline = Timeline::new(attempts.newest().ok_or_else(|| no_run(context.dest))?.run_id);
    let mut is_complete = false;
    // A running job replaces its files.
    for _ in 0..3 {
        let unread = reader.tiers().into_iter().filter(|at| !timeline.read(*at).unwrap_or(false));
        is_complete = unread.count() == 0;
        if is_complete {
            break;
        }
        reader = reader.refreshed()?;
    }
    timeline.add_attempts(attempts.records());
    let mut checkpoints = Vec::new();
    for info in &view.steps {
        let step = info.key.step.0;
        let saved_unix_ms = info.saved_unix_ms;
        timeline.add_checkpoint(info.key.attempt.number, step, saved_unix_ms);
        if info.in_lineage
            && (matches!(info.reach, Availability::Complete(_)) || info.is_elsewhere())
        {
            checkpoints.push(Checkpoint { step, saved_unix_ms, tags: info.tags.clone() });
        }
    }
    let seconds = timeline.total();
    let mut notes = notes(&timeline);
    notes.extend(
        (!is_complete).then(|| "a file in _timeline/ is damaged or could not be read".into()),
    );
    // Records without a process were rebuilt from copied steps.
    for record in attempts.records().iter().filter(|it| it.pid != 0) {
        let number = record.attempt.number;
        notes.extend(
            record.skipped.iter().map(|why| format!("start {number} skipped {}", text::safe(why))),
        );
    }
    let mut starts = timeline.split();
    let saved = view.resume.as_ref().map_or(0, |key| key.step.0);
    let shard = view.resume.as_ref().and_then(|key| reader.shard(key, Rank(0)).ok());
    if shard.as_ref().is_some_and(has_files) {
        let mut has_failed = false;
        for start in &mut starts {
            start.steps_lost.take_if(|_| has_failed);
            has_failed = start.end != Some(End::Closed);
            start.exact &= !has_failed;
        }
        notes.push(
            "tierkeep saw only the trainer's files, so lost steps are unknown and count as downtime. \
             The trainer's start-up and saves count as training. Save stalls are tierkeep's reads, \
             which do not block the trainer"
                .into(),
        );
    }
    let unsaved = starts.last().filter(|it| it.end != Some(End::Closed) && it.last_step > saved);
    notes.extend(unsaved.map(|it| {
        format!(
            "start {}: steps {} to {} are in no checkpoint that was found. They count as training until a \
             restart discards them",
            it.attempt,
            saved + 1,
            it.last_step
        )
    }));
    Ok(Data {
        destination: context.dest.display().to_string(),
        goodput: seconds.goodput(),
        wall_seconds: seconds.wall(),
        seconds,
        starts,
        checkpoints,
        advice: advise(&reader, &view, &timeline)?,
        notes,
    })
}

fn advise(
    reader: &Reader,
    view: &Overview,
    timeline: &Timeline,
) -> Result<Option<Advice>, Failure> {
    let Some(key) = &view.resume else { return Ok(None) };
    let starts = timeline.starts_from((key.attempt.number, key.step.0), u32::MAX);
    if starts < STUCK_STARTS {
        return Ok(None);
    }
    let try_step = reader.step_before(key.step.0)?;
    Ok(Some(Advice {
        try_step,
        text: advice(starts, key.step.0, try_step).message(tierkeep::error::advice::SCRIPT),
    }))
}

fn notes(timeline: &Timeline) -> Vec<String> {
    let starts = timeline.split();
    let (summed, missing) = timeline.unlisted();
    let about = |applies: fn(&StartTimes) -> bool, text: &str| {
        let numbers: Vec<u32> =
            starts.iter().filter(|it| applies(it)).map(|it| it.attempt).collect();
        let plural = if numbers.len() == 1 { "" } else { "s" };
        (!numbers.is_empty()).then(|| format!("start{plural} {}: {text}", text::ranges(&numbers)))
    };
    let older = |count: u32, text: &str| {
        (count > 0).then(|| format!("{}: {text}", text::count(count as usize, "older start")))
    };
    let notes = [
        about(
            |it| !it.measured,
            "training time, stalls and lost steps are unknown, and are not part of the goodput. The job or \
             its agent ran an earlier release, or the records are lost or on another node",
        ),
        about(
            |it| it.measured && !it.exact,
            "the last record is from before the end, so more steps may have been trained and lost",
        ),
        about(
            |it| it.overlaps,
            "the downtime is unknown and counts as 0, because the next start has an earlier time. A clock \
             was changed, or both ran at once",
        ),
        waits(&starts),
        older(summed, "included in the totals, but no longer listed"),
        older(missing, "no times are known"),
    ];
    notes.into_iter().flatten().collect()
}

/// The tiers that saves have waited for, if that was a second or more.
fn waits(starts: &[StartTimes]) -> Option<String> {
    let mut parts = Vec::new();
    for (tier, name) in [("peer", "other nodes"), ("disk", "the disk"), ("object", "the bucket")] {
        let seconds: f64 = starts.iter().filter_map(|start| start.waited_for.get(tier)).sum();
        if seconds >= 1.0 {
            parts.push(format!("{} for {name}", duration(seconds)));
        }
    }
    if parts.is_empty() {
        return None;
    }
    Some(format!("saves have waited {}", parts.join(", and ")))
}

/// The categories with their names, in the order in which they happen within a start.
fn categories(times: &Times) -> Vec<(&'static str, f64)> {
    let mut all = vec![
        ("restarts", times.restarts),
        ("training", times.training),
        ("save stalls", times.save_stalls),
        ("repeated steps", times.repeated_steps),
        ("downtime", times.downtime),
    ];
    all.retain(|_| times.goodput().is_some());
    all.extend((times.unknown > 0.0).then_some(("unknown", times.unknown)));
    all
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.2} s"),
        ..120.0 => format!("{seconds:.1} s"),
        ..7200.0 => format!("{:.1} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

fn percent(share: f64) -> String {
    format!("{:.1}%", 100.0 * share)
}

impl Data {
    fn headline(&self) -> String {
        let goodput = self.goodput.map_or_else(|| "unknown".into(), percent);
        format!("goodput {goodput}, wall time {}", duration(self.wall_seconds))
    }

    fn time_rows(&self) -> Vec<Vec<String>> {
        let row = |(name, time): (&str, f64)| {
            vec![name.into(), duration(time), percent(time / self.wall_seconds)]
        };
        categories(&self.seconds).into_iter().map(row).collect()
    }

    fn start_rows(&self) -> Vec<Vec<String>> {
        let head = "START,BEGAN (UTC),FROM STEP,TIER,STEPS LOST,RESTART,LAST STEP,END,DOWNTIME";
        let mut rows = vec![head.split(',').map(String::from).collect()];
        for (index, start) in self.starts.iter().enumerate() {
            let is_newest = index + 1 == self.starts.len();
            let measured = |text: String| if start.measured { text } else { "?".into() };
            let unless = |is_void: bool, text: String| if is_void { "-".into() } else { text };
            let end = match start.end {
                Some(End::Closed) => "closed",
                Some(_) => "failed",
                None if is_newest => "running or killed",
                None => "killed",
            };
            let tiers = Vec::from_iter(start.tiers.iter().cloned()).join(", ");
            rows.push(vec![
                start.attempt.to_string(),
                text::time(start.began_unix_ms),
                start.resumed_step.unwrap_or(0).to_string(),
                unless(start.resumed_step.is_none(), measured(tiers)),
                unless(index == 0, start.steps_lost.map_or_else(|| "?".into(), |n| n.to_string())),
                measured(duration(start.seconds.restarts)),
                format!("{}{}", start.last_step, if start.exact { "" } else { "+" }),
                measured(end.into()),
                unless(is_newest, measured(duration(start.seconds.downtime))),
            ]);
        }
        rows
    }
}

fn print(out: &mut dyn Write, data: &Data) -> std::io::Result<()> {
    writeln!(out, "{}: {}\n", text::safe(&data.destination), data.headline())?;
    text::table(out, "  ", &data.time_rows(), &[1, 2])?;
    writeln!(out)?;
    text::table(out, "", &data.start_rows(), &[0, 2, 4, 5, 6, 8])?;
    data.notes.iter().try_for_each(|note| writeln!(out, "note: {note}"))?;
    data.advice.iter().try_for_each(|advice| writeln!(out, "hint: {}", advice.text))
}
