//! `tierkeep rm`: removes a run from all nodes.

use tierkeep::{tier::object::address::is_url, util::text::shell_word};

use super::Context;
use crate::{
    cli::Rm,
    exit::{Failure, OK, print_line},
    text,
};

pub(super) fn run(context: &mut Context<'_>, args: &Rm) -> Result<i32, Failure> {
    if context.dest.to_str().is_some_and(is_url) {
        print_line(&format!(
            "note: the checkpoints in the bucket stay. To start at step 0, run `tierkeep reset {}`",
            shell_word(context.dest)
        ));
    }
    let removed = context.access().remove(context.dest, args.dry_run, args.force)?;
    if context.json {
        text::json(context.out, &removed)?;
    } else {
        let word = if args.dry_run { "would remove" } else { "removed" };
        let nodes = Vec::from_iter(removed.nodes).join(", ");
        let nodes = if nodes.is_empty() { "the list of runs on local disks" } else { &nodes };
        let run = removed.destination.to_string_lossy();
        writeln!(context.out, "{word} {} from {}", text::safe(&run), text::safe(nodes))?;
    }
    if !removed.absent.is_empty() {
        let nodes = Vec::from_iter(removed.absent).join(", ");
        print_line(&format!(
            "note: no answer from {nodes}: a node deletes its part when it is back"
        ));
    }
    if !removed.unreached.is_empty() {
        let nodes = Vec::from_iter(removed.unreached).join(", ");
        print_line(&format!(
            "note: parts of the run may be left on {nodes}, and a job that has only those nodes \
             would find them: run this command there too"
        ));
    }
    Ok(OK)
}
