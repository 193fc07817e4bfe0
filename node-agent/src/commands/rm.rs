//! `tierkeep rm`: removes a run from all nodes and from its bucket.

use std::{
    io::{self, IsTerminal, Write},
    path::Path,
};

use tierkeep::{
    agent::client::reader::{RemovalReport, RemovalRequest},
    tier::object::address::is_url,
    util::text::shell_word,
};

use super::Context;
use crate::{
    cli::Rm,
    exit::{FAILED, Failure, OK, USAGE, print_line},
    text,
};

/// How many names a message lists.
const SHOWN_MAX: usize = 10;

pub(super) fn run(
    context: &mut Context<'_>,
    args: &Rm,
    dry_run: bool,
    is_confirmed: bool,
) -> Result<i32, Failure> {
    let run = shell_word(context.dest);
    let has_bucket = context.dest.to_str().is_some_and(is_url);
    if args.disk.is_some() && !has_bucket {
        let why = format!("{run} is a directory");
        return Err(Failure::own(USAGE, why, "--disk is only for a run in a bucket"));
    }
    if !is_confirmed && !dry_run {
        if has_terminal() {
            ask(&remove(context, args, true)?)?;
        } else if has_bucket {
            // A script needs no confirmation for a folder, as with rm(1).
            let why = format!("{run} was not removed, because there is no terminal to ask on");
            let hint = "pass --yes to delete the run and its objects in the bucket";
            return Err(Failure::own(USAGE, why, hint));
        }
    }
    let report = remove(context, args, dry_run)?;
    if context.json {
        text::json(context.out, &report)?;
    } else {
        let word = if dry_run { "would remove" } else { "removed" };
        writeln!(context.out, "{word} {}", text::safe(&summary(&report)))?;
    }
    context.out.flush()?;
    print_notes(&report);
    Ok(OK)
}

fn remove(context: &Context<'_>, args: &Rm, dry_run: bool) -> Result<RemovalReport, Failure> {
    let mut request = RemovalRequest::default();
    request.disk.clone_from(&args.disk);
    request.options.clone_from(context.options);
    request.dry_run = dry_run;
    request.force = args.force;
    Ok(context.access().remove_everywhere(context.dest, &request)?)
}

/// A process in the background has none, because reading would stop it.
pub(super) fn has_terminal() -> bool {
    // SAFETY: these calls access no memory.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(libc::STDIN_FILENO), libc::getpgrp()) };
    io::stdin().is_terminal() && io::stderr().is_terminal() && [-1, own].contains(&foreground)
}

fn ask(plan: &RemovalReport) -> Result<(), Failure> {
    print_line(&format!("This removes {}", summary(plan)));
    let steps = match (plan.steps.first(), plan.steps.last()) {
        (Some(first), Some(last)) if first < last => format!(" (steps {first} to {last})"),
        (Some(only), _) => format!(" (step {only})"),
        _ => String::new(),
    };
    print_line(&format!(
        "All its checkpoints{steps}, pins and stored results are deleted. This cannot be undone."
    ));
    print_notes(plan);
    confirm("Remove the run?")
}

pub(super) fn confirm(question: &str) -> Result<(), Failure> {
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer); // No answer means no.
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    Err(Failure::own(FAILED, "nothing was removed", "answer y, or pass --yes"))
}

/// The run, and the places that have it.
fn summary(report: &RemovalReport) -> String {
    let mut places = Vec::new();
    if report.objects > 0 {
        let mut counts = text::count(report.objects, "object");
        if report.uploads > 0 {
            counts += &format!(", {}", text::count(report.uploads, "unfinished upload"));
        }
        places.push(format!("the bucket ({counts})"));
    }
    if !report.on_nodes.nodes.is_empty() {
        let mut nodes = Vec::from_iter(report.on_nodes.nodes.iter().cloned()).join(", ");
        if !report.folders.is_empty() {
            nodes += &format!(" ({})", listed(report.folders.iter().map(|it| it.display())));
        }
        places.push(nodes);
    }
    if places.is_empty() {
        places.push("the list of runs on local disks".into());
    }
    format!("{} from {}", report.on_nodes.destination.display(), places.join(" and from "))
}

fn print_notes(report: &RemovalReport) {
    let RemovalReport { on_nodes, left, .. } = report;
    if !left.is_empty() {
        print_line(&format!(
            "note: not part of the run, and left in place: {}",
            listed(left.iter())
        ));
    }
    if let Some(url) = &report.bucket {
        print_line(&format!(
            "note: the run stays in its bucket, and a job resumes from there. To delete that too, \
             run `tierkeep rm {}`",
            shell_word(Path::new(url))
        ));
    }
    if report.has_results {
        print_line(
            "note: the trainer's own output folder stays. To start at step 0, delete that too",
        );
    }
    if report.has_lease {
        print_line(
            "note: a job has not closed the run. If it is still running, the removal is refused",
        );
    }
    if !on_nodes.absent.is_empty() {
        let nodes = Vec::from_iter(on_nodes.absent.iter().cloned()).join(", ");
        print_line(&format!(
            "note: no answer from {nodes}: a node deletes its part when it is back"
        ));
    }
    if !on_nodes.unreached.is_empty() {
        let nodes = Vec::from_iter(on_nodes.unreached.iter().cloned()).join(", ");
        let risk = if report.keeps_record {
            ""
        } else {
            ", and a job that has only those nodes would find them"
        };
        print_line(&format!(
            "note: parts of the run may be left on {nodes}{risk}: run this command there too"
        ));
    }
    if report.needs_disk {
        print_line(
            "note: if the job also keeps checkpoints in a local folder, pass its `disk=` as --disk",
        );
    }
    if report.keeps_record {
        print_line(
            "note: the bucket keeps a small record of the removal, so that a job which finds such a \
             copy still begins at step 0. If no copy is left, run this command again with --force \
             to delete the record",
        );
    }
}

fn listed(names: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let more = names.len().saturating_sub(SHOWN_MAX);
    let shown = Vec::from_iter(names.take(SHOWN_MAX).map(|name| name.to_string())).join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}
