//! `tierkeep reset`: a start with `fresh=True` that saves nothing.
//!
//! Deleting the bucket's files would not do, because any node that still has a step would resume from it.

use std::time::Duration;

use tierkeep::{
    Checkpointer, Fallback, StartOptions, catalog::attempt::Attempts, config::extra::ExtraConfig,
    util::text::shell_word,
};

use super::{Context, no_run};
use crate::{
    cli::{Cli, FolderJob, Reset},
    exit::{FAILED, Failure, OK, USAGE, print_line},
    folder, text,
};

const CLOSE: Duration = Duration::from_secs(60);

pub(super) fn run(context: &mut Context<'_>, cli: &Cli, args: &Reset) -> Result<i32, Failure> {
    let job =
        FolderJob { dest: args.dest.clone(), disk: args.disk.clone(), ..FolderJob::default() };
    let (config, run) = (folder::configure(cli, &job)?, shell_word(context.dest));
    if config.bucket.is_none() {
        let hint = format!("to start it over, delete it with `tierkeep rm {run}`");
        return Err(Failure::own(USAGE, format!("{run} is not in a bucket"), hint));
    }
    let reader = context.open()?;
    reader.attempts()?.newest().ok_or_else(|| no_run(context.dest))?;
    let handle = Checkpointer::find_with(config, ExtraConfig::from_env()?, None)?;
    handle.begin_with(&StartOptions { fresh: true, ..StartOptions::default() }, Fallback::Never)?;
    let begun = handle.attempt().map(|record| record.attempt);
    handle.close(CLOSE, false)?;
    let stored = Attempts::load(&[reader.home()])?.newest().map(|record| record.attempt);
    let attempt = begun.filter(|_| begun == stored).ok_or_else(|| {
        Failure::own(FAILED, format!("{run} has not recorded the reset"), "run this again")
    })?;
    folder::record_reset(reader.home(), attempt.number)?;
    if context.json {
        text::json(context.out, &serde_json::json!({"attempt": attempt.number}))?;
    } else {
        writeln!(context.out, "the next start of {run} begins at step 0")?;
    }
    print_line(&format!(
        "note: delete the trainer's output folder too. The old checkpoints stay until `tierkeep gc \
         --abandoned {run}`"
    ));
    Ok(OK)
}
