//! `tierkeep gc` and `tierkeep rm` for a folder of runs.
//!
//! # Invariants
//!
//! - Only runs that were listed and confirmed are changed, and no running one.
//! - With `--keep-runs`, a run without a score is never taken for one of the worse ones.

use std::path::Path;

use tierkeep::{
    config::best::Mode,
    restore::{summary::State, sweep::Member},
    util::text::shell_word,
};

use super::Context;
use crate::{
    cli::OfSweep,
    commands::rm::{confirm, has_terminal},
    exit::{Failure, OK, USAGE, print_line},
    text,
};

/// Calls `delete` for the runs that `args` select: with `true` to list what would go, and then with `false`.
pub(in crate::commands) fn delete_in_each(
    context: &mut Context<'_>,
    (args, is_dry_run): (&OfSweep, bool),
    delete: impl Fn(&mut Context<'_>, bool) -> Result<i32, Failure>,
) -> Result<i32, Failure> {
    let runs = super::runs_unless_one(context)?;
    let folder = shell_word(context.dest);
    if runs.is_empty() && args.keep_runs.is_some() {
        let hint = "--keep-runs is only for a folder that contains runs";
        return Err(Failure::own(USAGE, format!("{folder} contains no runs"), hint));
    }
    if runs.is_empty() {
        return delete(context, is_dry_run);
    }
    if context.json {
        let hint = "with --json, name each run by itself: `tierkeep ls --json` lists them";
        return Err(Failure::own(USAGE, format!("{folder} contains runs"), hint));
    }
    let chosen = choose(&runs, args.keep_runs.filter(|count| *count > 0))?;
    let mut in_each = |is_dry_run| {
        chosen.iter().try_fold(OK, |code, run| {
            writeln!(context.out, "{} ({}):", text::safe(&run.name), run.summary.state.word())?;
            let dest: &Path = &run.destination;
            let Context { ram_dir, options, json, .. } = *context;
            let mut own = Context { dest, ram_dir, options, json, out: context.out };
            let own_code = delete(&mut own, is_dry_run).map_err(|e| e.about(dest, ram_dir))?;
            context.out.flush()?;
            Ok(code.max(own_code))
        })
    };
    if is_dry_run || chosen.is_empty() {
        return in_each(true);
    }
    if !args.yes {
        in_each(true)?;
        if !has_terminal() {
            let why =
                format!("nothing was deleted in {folder}, because there is no terminal to ask on");
            let keep = args.keep_runs.unwrap_or(0);
            let hint = format!("pass --yes --keep-runs {keep} to delete what is listed");
            return Err(Failure::own(USAGE, why, hint));
        }
        confirm(&format!("Delete that in {}?", text::count(chosen.len(), "run")))?;
    }
    in_each(false)
}

/// The runs to delete in. Names the others.
fn choose(runs: &[Member], keep: Option<usize>) -> Result<Vec<&Member>, Failure> {
    let mut ranked =
        Vec::from_iter(runs.iter().filter_map(|run| Some((run.summary.best.as_ref()?, run))));
    let differs = ranked
        .iter()
        .find(|(it, _)| (&it.metric, it.mode) != (&ranked[0].0.metric, ranked[0].0.mode));
    if let Some((_, other)) = differs.filter(|_| keep.is_some()) {
        let why = format!(
            "{} and {} rank their steps by different metrics",
            ranked[0].1.name, other.name
        );
        return Err(Failure::own(
            USAGE,
            why,
            "with --keep-runs, name a folder whose runs have the same one",
        ));
    }
    ranked.sort_by(|(a, _), (b, _)| match a.mode {
        Mode::Min => a.value.total_cmp(&b.value),
        Mode::Max => b.value.total_cmp(&a.value),
    });
    let why_it_stays = |run: &Member| {
        let place = ranked.iter().position(|(_, it)| it.name == run.name);
        match (keep, place) {
            _ if run.summary.state == State::Running => Some("is running"),
            (Some(_), None) => Some("has no value for keep_best"),
            (Some(keep), Some(place)) if place < keep => Some("is among the best"),
            _ => None,
        }
    };
    let goes = |run: &&Member| {
        let note = |why: &&str| {
            print_line(&format!("note: {} stays as it is, because it {why}", run.name))
        };
        why_it_stays(run).inspect(note).is_none()
    };
    Ok(runs.iter().filter(goes).collect())
}
