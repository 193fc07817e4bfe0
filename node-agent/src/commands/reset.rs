//! `tierkeep reset`: a start with `fresh=True` that saves nothing.
//!
//! It deletes nothing. `tierkeep rm` records the same start, and then deletes the run.

use std::time::Duration;

use tierkeep::{
    Checkpointer, Target, catalog::attempt::Attempts, restore::reader::Reader,
    util::text::shell_word,
};

use super::{Context, no_run};
use crate::{
    cli::{Cli, FolderJob, Reset},
    exit::{FAILED, Failure, OK, USAGE, print_line},
    run::{configure, record_reset},
    text,
};

const CLOSE: Duration = Duration::from_secs(60);

pub(super) fn run(context: &mut Context<'_>, cli: &Cli, args: &Reset) -> Result<i32, Failure> {
    let job =
        FolderJob { dest: args.dest.clone(), disk: args.disk.clone(), ..FolderJob::default() };
    let config = configure(cli, &job)?;
    let run = shell_word(context.dest);
    if config.bucket.is_none() {
        let hint = format!("to start it over, delete it with `tierkeep rm {run}`");
        return Err(Failure::own(USAGE, format!("{run} is not in a bucket"), hint));
    }
    let handle = Checkpointer::find(config, None)?;
    let attempt = start_over(context, &handle);
    let closed = handle.close(CLOSE, false);
    let attempt = attempt?;
    closed?;
    if context.json {
        text::json(context.out, &serde_json::json!({"attempt": attempt}))?;
    } else {
        writeln!(context.out, "the next start of {run} begins at step 0")?;
    }
    print_line(&format!(
        "note: delete the trainer's output folder too. The old checkpoints stay in the bucket. To \
         delete them now, run `tierkeep rm {run}`"
    ));
    Ok(OK)
}

/// Returns the number of the new attempt.
fn start_over(context: &Context<'_>, handle: &Checkpointer) -> Result<u32, Failure> {
    let reader = match handle.agent_files() {
        Some(bucket) => Reader::of(vec![bucket]),
        None => context.open()?,
    };
    reader.attempts()?.newest().ok_or_else(|| no_run(context.dest))?;
    handle.begin(&Target::Fresh.strict())?;
    let begun = handle.attempt().map(|record| record.attempt);
    let stored = Attempts::load(&[reader.home()])?.newest().map(|record| record.attempt);
    let attempt = begun.filter(|_| begun == stored).ok_or_else(|| {
        let why = format!("{} has not recorded the reset", shell_word(context.dest));
        Failure::own(FAILED, why, "run this again")
    })?;
    record_reset(reader.home(), attempt.number)?;
    Ok(attempt.number)
}
