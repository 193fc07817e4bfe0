//! `tierkeep restore`: copies a checkpoint to another folder or bucket.

use std::path::Path;

use serde::Serialize;
use tierkeep::{
    agent::client::reader::Access,
    catalog::resume_point::ResumeRequest,
    error::Result as CoreResult,
    format::paths::{ATTEMPTS, CheckpointKey},
    ids::Rank,
    restore::{
        copy::{Copied, copy_lineage, copy_out, history},
        reader::{Purpose, Reader, StepInfo},
        shard::ShardReader,
    },
    tier::object::address::is_url,
};

use super::{Context, choose};
use crate::{
    cli::Restore,
    exit::{FAILED, Failure, NOT_FOUND, OK, USAGE, print_line},
    progress::Bar,
    run::{copy_other_files, has_files, has_other_files, restore_files, restore_other_files},
    text,
};

#[derive(Serialize)]
struct Data {
    step: u64,
    attempt: u32,
    to: String,
    written_ranks: Vec<u32>,
    present_ranks: Vec<u32>,
    bytes: u64,
    resume: Option<u64>,
}

/// How often the command starts again with a newer checkpoint, after a running job has replaced the chosen
/// one.
const TRIES: usize = 20;

pub(super) fn run(context: &mut Context<'_>, args: &Restore) -> Result<i32, Failure> {
    let ram_dir = context.ram_dir;
    let options = context.options;
    if Access::new(None, ram_dir).is_name_of_run(&args.to) {
        return Err(Failure::own(
            FAILED,
            format!(
                "{} names a run that the agents store, but --to would write into this pod",
                args.to.display()
            ),
            "copy to a bucket or to another path on a volume; to write the steps in RAM to the nodes' \
             disks, run `tierkeep agent drain` in the agents' pods",
        ));
    }
    let mut reader = if args.others.is_empty() {
        context.open()?
    } else {
        let folders = [&args.dest].into_iter().chain(&args.others);
        let readers = folders.map(|folder| Reader::open_with(folder, ram_dir, options));
        Reader::join(&readers.collect::<CoreResult<Vec<_>>>()?)?
    };
    context.access().check_target(&reader, &args.to)?;
    let wants_run = args.as_run
        || args.all
        || args.to == args.dest
        || args.to.to_str().is_some_and(is_url)
        || args.to.join(ATTEMPTS).is_dir();
    if args.results && wants_run {
        let why = "--results cannot write to a URL or into a run";
        return Err(Failure::own(USAGE, why, "give --to another folder"));
    }
    let mut tries = 0;
    let (key, copied) = loop {
        let mut chosen = choose(&mut reader, &args.which, Purpose::Resume);
        if chosen.is_err() && args.all {
            // The script may have left its loop before the first save.
            chosen = choose(&mut reader, &args.which, Purpose::Read);
        }
        // A command may have written a model and no step.
        if chosen.is_err()
            && !wants_run
            && args.which.step.is_none()
            && reader.steps().is_ok_and(|steps| steps.is_empty())
            && restore_other_files(&reader, None, &args.to)?
        {
            print_line("note: the run has no step, only other files");
            if context.json {
                text::json(
                    context.out,
                    &serde_json::json!({"step": null, "to": args.to.to_string_lossy()}),
                )?;
            }
            return Ok(OK);
        }
        let (key, savers) = chosen?;
        let ranks: Vec<Rank> = savers.iter().copied().map(Rank).collect();
        let copied = match reader.shards(&key, &ranks) {
            Ok(shards) if !wants_run && shards.iter().all(has_files) => {
                match restore_files(shards, &args.to) {
                    Ok(written) => {
                        restore_other_files(&reader, Some(&key), &args.to)?;
                        return print_files(context, args, (&key, savers), written);
                    }
                    Err(e) => Err(e),
                }
            }
            Ok(_) if args.results => return write_results(context, args, &reader, &key),
            Ok(shards) => copy(context, &reader, (&key, &savers), &shards, &args.to),
            Err(e) => Err(e.into()),
        };
        match copied {
            Ok(copied) => break (key, copied),
            Err(e) => {
                // A running job may have replaced this checkpoint by a newer one.
                (reader, tries) = (reader.refreshed()?, tries + 1);
                if tries > TRIES || choose(&mut reader, &args.which, Purpose::Resume)?.0 == key {
                    return Err(e);
                }
            }
        }
    };
    let target = Reader::open_with(&args.to, ram_dir, options)?;
    // A final model, or a step in which a script has left its loop, follows the one that a job resumes from.
    if args.all {
        let (last, _) = choose(&mut reader, &args.which, Purpose::Read)?;
        copy_history(context, &reader, (&key, &last), (&args.to, &target))?;
    } else if args.which.step.is_none() && args.to != args.dest {
        let (last, savers) = choose(&mut reader, &args.which, Purpose::Read)?;
        if last != key && !reader.is_running(&reader.attempts()?)? {
            copy_lineage(&reader, &last, target.home())?;
            copy_further(context, &reader, (&last, &savers), &args.to)?;
        }
        let is_pinned = reader.pins().is_ok_and(|pins| !pins.is_empty());
        if is_pinned || reader.recorded_best().is_ok_and(|best| best.is_some()) {
            print_line(
                "note: this is only the newest step: --all adds the best and the pinned ones",
            );
        }
    }
    if !wants_run && has_other_files(&reader) {
        print_line(
            "note: this is a copy of the run: --results writes the trainer's models and logs",
        );
    }
    let resume = target.overview()?.resume;
    let numbers = |ranks: &[Rank]| ranks.iter().map(|r| r.0).collect::<Vec<_>>();
    let data = Data {
        step: key.step.0,
        attempt: key.attempt.number,
        to: args.to.display().to_string(),
        written_ranks: numbers(&copied.written),
        present_ranks: numbers(&copied.present),
        bytes: copied.bytes,
        resume: resume.as_ref().map(|k| k.step.0),
    };
    if context.json {
        text::json(context.out, &data)?;
    } else {
        let shards = text::count(copied.written.len(), "shard");
        let size = text::bytes(copied.bytes);
        writeln!(context.out, "{key}: {shards}, {size} copied to {}", text::safe(&data.to))?;
        if !copied.present.is_empty() {
            let shards = text::count(copied.present.len(), "shard");
            writeln!(context.out, "{shards} already there, every byte checked")?;
        }
    }
    match resume {
        Some(resume) if resume == key => {}
        Some(other) => {
            print_line(&format!("note: a job that resumes in {} starts from {other}", data.to))
        }
        None => print_line(&format!("note: a job that resumes in {} must name the step", data.to)),
    }
    Ok(OK)
}

fn write_results(
    context: &mut Context<'_>,
    args: &Restore,
    reader: &Reader,
    key: &CheckpointKey,
) -> Result<i32, Failure> {
    if !restore_other_files(reader, Some(key), &args.to)? {
        let why = format!("the run has no results for {key}");
        return Err(Failure::own(NOT_FOUND, why, "`tierkeep export` writes the model of a step"));
    }
    if context.json {
        let data = serde_json::json!({"step": key.step.0, "to": args.to.to_string_lossy()});
        text::json(context.out, &data)?;
    }
    Ok(OK)
}

fn copy(
    context: &Context<'_>,
    from: &Reader,
    (key, savers): (&CheckpointKey, &[u32]),
    shards: &[ShardReader],
    to: &Path,
) -> Result<Copied, Failure> {
    let ram_dir = context.ram_dir;
    let options = context.options;
    let bar = Bar::new("copying", shards.iter().map(|it| it.manifest().payload.length).sum());
    let copied = copy_out(from, key, savers, to, ram_dir, options, &|bytes| bar.add(bytes))?;
    if to != context.dest && (shards.iter().all(has_files) || has_other_files(from)) {
        copy_other_files(from, key, &Reader::open_with(to, ram_dir, options)?)?;
    }
    Ok(copied)
}

/// Copies a step beside the one that a job resumes from.
fn copy_further(
    context: &Context<'_>,
    from: &Reader,
    (key, savers): (&CheckpointKey, &[u32]),
    to: &Path,
) -> Result<(), Failure> {
    let ranks = Vec::from_iter(savers.iter().copied().map(Rank));
    let copied = copy(context, from, (key, savers), &from.shards(key, &ranks)?, to)?;
    print_line(&format!("{key}: {} copied", text::bytes(copied.bytes)));
    Ok(())
}

/// Copies the steps up to `last`. Follows the copy of `resumed`, so that no job resumes from an older step of
/// an interrupted copy.
fn copy_history(
    context: &Context<'_>,
    from: &Reader,
    (resumed, last): (&CheckpointKey, &CheckpointKey),
    (to, target): (&Path, &Reader),
) -> Result<(), Failure> {
    copy_lineage(from, last, target.home())?;
    let copy_step = |StepInfo { key, pinned, .. }: &StepInfo| -> Result<(), Failure> {
        if key != resumed {
            let step = Some(key.step);
            let attempt = Some(key.attempt.number);
            let (_, savers, _) =
                from.choose(&ResumeRequest { step, attempt, accept_older: false })?;
            copy_further(context, from, (key, &savers), to)?;
        }
        if *pinned {
            target.set_pin(key, true)?;
        }
        Ok(())
    };
    // One damaged step costs no other.
    let mut outcome = Ok(());
    for step in history(from, last)? {
        if let Err(e) = copy_step(&step) {
            print_line(&format!("warning: {} is NOT copied", step.key));
            outcome = Err(e);
        }
    }
    outcome
}

fn print_files(
    context: &mut Context<'_>,
    args: &Restore,
    (key, savers): (&CheckpointKey, Vec<u32>),
    (name, bytes): (String, u64),
) -> Result<i32, Failure> {
    let data = Data {
        step: key.step.0,
        attempt: key.attempt.number,
        to: args.to.join(name).display().to_string(),
        written_ranks: savers,
        present_ranks: Vec::new(),
        bytes,
        resume: None,
    };
    if context.json {
        text::json(context.out, &data)?;
    } else {
        writeln!(context.out, "{key}: {} written to {}", text::bytes(bytes), text::safe(&data.to))?;
    }
    Ok(OK)
}
