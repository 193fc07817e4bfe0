//! `tierkeep ls` without a run: lists the runs that have files in this machine's memory, or on any node.

use std::{io::Write, path::Path};

use serde::Serialize;
use tierkeep::{agent::client::reader::Access, config::ram_root, restore::origin::runs_in_memory};

use crate::{
    exit::{Failure, OK, print_line},
    text,
};

#[derive(Serialize)]
struct Run {
    /// `None` if an older release wrote the files, because these do not name the run.
    destination: Option<String>,
    ram_dir: String,
    bytes: u64,
    step: Option<u64>,
    changed_unix_ms: u64,
}

pub(super) fn run(ram_dir: Option<&Path>, json: bool, out: &mut dyn Write) -> Result<i32, Failure> {
    let root = ram_root(ram_dir);
    let runs = runs_in_memory(&root)?.into_iter().map(|run| Run {
        destination: run.destination.map(|path| path.display().to_string()),
        ram_dir: run.dir.display().to_string(),
        bytes: run.bytes,
        step: run.newest.map(|step| step.0),
        changed_unix_ms: run.changed_unix_ms,
    });
    let runs: Vec<Run> = runs.collect();
    if json {
        text::json(out, &runs)?;
        return Ok(OK);
    }
    if runs.is_empty() {
        print_line(&format!(
            "note: {} has no runs; `tierkeep ls RUN` lists one on disk, and `tierkeep ls --cluster` \
             those of all nodes",
            root.display()
        ));
        return Ok(OK);
    }
    let mut rows = vec![["MEMORY", "NEWEST STEP", "SINCE (UTC)", "RUN"].map(String::from).to_vec()];
    for run in &runs {
        rows.push(vec![
            text::bytes(run.bytes),
            run.step.map_or("-".into(), |step| step.to_string()),
            text::time(run.changed_unix_ms),
            text::safe(run.destination.as_ref().unwrap_or(&run.ram_dir)),
        ]);
    }
    text::table(out, "", &rows, &[0, 1])?;
    Ok(OK)
}

pub(super) fn of_cluster(
    ram_dir: Option<&Path>,
    json: bool,
    out: &mut dyn Write,
) -> Result<i32, Failure> {
    let (runs, silent) = Access::new(None, ram_dir).runs()?;
    for why in silent {
        print_line(&format!("warning: the list is incomplete: {why}"));
    }
    if json {
        text::json(out, &runs)?;
    } else if runs.is_empty() {
        print_line("note: no node has a run that this user may read");
    } else {
        let mut rows =
            vec![["RAM", "DISK", "NODES", "IN USE", "OWNER", "RUN"].map(String::from).to_vec()];
        for run in &runs {
            rows.push(vec![
                text::bytes(run.ram_bytes),
                text::bytes(run.disk_bytes),
                run.nodes.len().to_string(),
                if run.in_use { "yes" } else { "no" }.into(),
                text::safe(&run.owner),
                text::safe(&run.run.to_string_lossy()),
            ]);
        }
        text::table(out, "", &rows, &[0, 1, 2])?;
    }
    Ok(OK)
}
