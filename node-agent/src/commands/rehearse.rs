//! `tierkeep rehearse`: hands the parsed arguments to the Python package (`_cli/rehearse`), which also
//! has the part that runs inside the training script.

use std::{fs::File, io::Write as _};

use serde_json::json;

use crate::{
    cli::{Cli, Command, Rehearse},
    exit::{Failure, OK, USAGE},
};

/// Refuses a command that changes a run if a rehearsed script calls it, because it would get the real run.
pub(super) fn check_allowed(command: &Command) -> Result<(), Failure> {
    use Command::{Gc, Pin, Put, Reset, Restore, Rm, Run};
    let changes_run = match command {
        // Without `--folder`, only the trainer saves, and its run is redirected.
        Run(args) => args.folder.is_some(),
        other => matches!(other, Gc(_) | Pin(_) | Put(_) | Reset(_) | Restore(_) | Rm(_)),
    };
    if changes_run && std::env::var_os("_TIERKEEP_REHEARSAL").is_some() {
        return Err(Failure::own(
            USAGE,
            "this command would change the real run during `tierkeep rehearse`",
            "rehearse a script that uses a Checkpointer or an adapter, or `tierkeep run` without --folder",
        ));
    }
    Ok(())
}

pub(super) fn run(cli: &Cli, args: &Rehearse) -> Result<i32, Failure> {
    let Some(path) = &args.python_task else {
        return Err(Failure::own(
            USAGE,
            "rehearse needs the `tierkeep` command of the Python package",
            "run it in the job's Python environment",
        ));
    };
    let task = json!({
        // Python takes the words from its own arguments, because they need not be UTF-8.
        "words": args.command.len(),
        "at": args.at,
        "steps": args.steps,
        "ignore": args.ignore,
        "timeout_s": args.timeout.as_secs_f64(),
        "verbose": args.verbose,
        "ram_dir": cli.ram_dir.as_ref().map(|path| path.to_string_lossy()),
        "json": cli.json,
    });
    File::options().append(true).open(path)?.write_all(task.to_string().as_bytes())?;
    Ok(OK)
}
