//! The commands, one file each. A command asks the core or an agent, and prints the answer.

pub(crate) mod cluster;
mod drain;
mod gc;
mod inspect;
mod ls;
mod pin;
mod prefetch;
mod connect;
mod report;
mod reset;
mod restore;
mod rm;
mod runs;
mod health;
mod status;
mod rehearse;
mod sweep;
mod top;
mod verify;

use std::{io::Write, path::Path};

use tierkeep::{
    catalog::availability::Availability,
    config::variables,
    format::manifest::script::Parent,
    restore::reader::{Reader, StepInfo},
    util::text::shell_word,
};

use crate::{
    cli::{AgentCommand, Cli, Command},
    context::{Context, choose, savers},
    device_plugin, doctor,
    exit::{Failure, NOT_FOUND, runs_below},
    export,
    run::{put, run_attached, run_with_folder},
    service, text,
};

/// Runs one command and returns its exit code.
pub(crate) fn run(cli: &Cli, out: &mut dyn Write) -> Result<i32, Failure> {
    let ram_dir = cli.ram_dir.as_deref();
    let json = cli.json;
    rehearse::check_allowed(&cli.command)?;
    let has_leader_that_warns = match &cli.command {
        Command::Run(_) => true,
        Command::Agent(args) => matches!(args.command, Some(AgentCommand::Job { .. })),
        _ => false,
    };
    if !has_leader_that_warns {
        variables::warn_of_unknown();
    }
    match &cli.command {
        Command::Run(args) => match &args.folder {
            Some(path) => run_with_folder(cli, args, path),
            None => run_attached(cli, args, export::run),
        },
        Command::Put(args) => put(cli, args, out),
        Command::Ls(args) => match &args.dest {
            Some(dest) => on(cli, out, dest, |c| ls::run(c, args)),
            None if args.cluster => runs::of_cluster(ram_dir, json, out),
            None => runs::run(ram_dir, json, out),
        },
        Command::Inspect(args) => on(cli, out, &args.dest, |c| inspect::run(c, args)),
        Command::Report(args) => on(cli, out, &args.dest, |c| report::run(c, args)),
        Command::Verify(args) => on(cli, out, &args.dest, |c| verify::run(c, args)),
        Command::Restore(args) => on(cli, out, &args.dest, |c| restore::run(c, args)),
        Command::Export(args) => on(cli, out, &args.dest, |c| export::run(c, args)),
        Command::Pin(args) => on(cli, out, &args.dest, |c| pin::run(c, args)),
        Command::Gc(args) => on(cli, out, &args.dest, |c| {
            sweep::delete_in_each(c, (&args.sweep, args.dry_run), |c, dry| gc::run(c, args, dry))
        }),
        // Scripts pass `--yes` for one run, so a path that is too short must not delete all runs below it.
        Command::Rm(args) if args.sweep.yes && args.sweep.keep_runs.is_none() => {
            on(cli, out, &args.dest, |c| rm::run(c, args, args.dry_run, true))
        }
        Command::Rm(args) => on(cli, out, &args.dest, |c| {
            let folder = c.dest;
            sweep::delete_in_each(c, (&args.sweep, args.dry_run), |c, dry| {
                rm::run(c, args, dry, args.sweep.yes || c.dest != folder)
            })
        }),
        Command::Reset(args) => on(cli, out, &args.dest, |c| reset::run(c, cli, args)),
        Command::Agent(args) => match &args.command {
            None => service::run(args, ram_dir, json, out),
            Some(AgentCommand::Drain(args)) => {
                drain::run(args.node.agent.as_deref(), args.deadline, json, out)
            }
            Some(AgentCommand::Prefetch(args)) => prefetch::run(args, json, out),
            Some(AgentCommand::DevicePlugin(args)) => device_plugin::run(args),
            Some(AgentCommand::Job { dir }) => service::job::run(dir),
            Some(AgentCommand::ReleaseNodes) => crate::kubernetes::release::run(out),
            Some(AgentCommand::SelfTest(args)) => crate::kubernetes::self_test::run(args, out),
        },
        Command::Status(args) => status::run(args, json, out),
        Command::Rehearse(args) => rehearse::run(cli, args),
        Command::Top(args) => top::run(args, json, out),
        Command::Doctor(args) => {
            let options = cli.options.iter().cloned().collect();
            doctor::run(args, ram_dir, &options, json, out)
        }
    }
}

/// Runs a command on the run at `dest`. An error gets a hint.
fn on(
    cli: &Cli,
    out: &mut dyn Write,
    dest: &Path,
    command: impl FnOnce(&mut Context<'_>) -> Result<i32, Failure>,
) -> Result<i32, Failure> {
    let ram_dir = cli.ram_dir.as_deref();
    let options = cli.options.iter().cloned().collect();
    let ended = command(&mut Context { dest, ram_dir, options: &options, json: cli.json, out });
    ended.map_err(|failure| failure.about(dest, ram_dir))
}

/// The error for a place without a run.
pub(crate) fn no_run(dest: &Path) -> Failure {
    let hint = match runs_below(dest).as_slice() {
        [] => "give the path that the job passes to Checkpointer".to_owned(),
        runs => format!("these look like runs: {}", runs.join(", ")),
    };
    Failure::own(NOT_FOUND, format!("{} holds no run", dest.display()), hint)
}

/// The error for a step that does not exist.
pub(crate) fn no_step(dest: &Path, step: u64) -> Failure {
    Failure::own(
        NOT_FOUND,
        format!("step {step} was not found in {}", dest.display()),
        format!("`tierkeep ls {}` lists the steps that are there", shell_word(dest)),
    )
}

/// The state of a checkpoint in one word, for programs.
pub(crate) fn state_word(reader: &Reader, info: &StepInfo) -> &'static str {
    match info.reach {
        _ if reader.is_elsewhere(info) => "elsewhere",
        Availability::Complete(_) => "complete",
        Availability::Broken(_) => "broken",
        Availability::Unfinished(_) => "unfinished",
        Availability::Deleted => "deleting",
    }
}

/// The same for people: also names the missing ranks.
pub(crate) fn state_text(reader: &Reader, info: &StepInfo) -> String {
    match &info.reach {
        Availability::Unfinished(missing) if !missing.is_empty() => {
            let ranks = text::ranges(missing);
            let s = if missing.len() == 1 { "" } else { "s" };
            if reader.is_elsewhere(info) {
                format!("rank{s} {ranks} on other nodes")
            } else {
                format!("unfinished: rank{s} {ranks} missing")
            }
        }
        _ => state_word(reader, info).into(),
    }
}

fn branch_in_words(Parent { run, step }: &Parent) -> String {
    format!("a branch from step {step} of {}", text::safe(run))
}
