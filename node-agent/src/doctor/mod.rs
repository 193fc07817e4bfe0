//! `tierkeep doctor`: checks whether this host is ready for a job, and says how to fix what is wrong.
//!
//! Each finding has one line with the fact and, if something is to be done, one with the fix. Where possible,
//! doctor tries things out (`tierkeep::restore::probe`) instead of reading settings. Problems that only a
//! log-out or a full machine would show are read from the host's files (`host`).

mod agent;
mod host;
mod network;
mod tiers;

use std::{io::Write, os::unix::process::CommandExt as _, path::Path, process::Command};

use serde::Serialize;
use tierkeep::{
    config,
    tier::object::address::{self, Options, is_url},
};

use self::host::Host;
use crate::{
    cli::Doctor,
    exit::{FAILED, Failure, OK, print_line},
    text,
};

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    /// Worth knowing.
    Note,
    /// It works, but may lose data or become slow one day.
    Warning,
    /// A job will fail.
    Error,
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Finding {
    level: Level,
    topic: &'static str,
    found: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    fix: Option<String>,
}

impl Finding {
    fn new(level: Level, topic: &'static str, found: impl Into<String>) -> Self {
        Self { level, topic, found: found.into(), fix: None }
    }

    fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

#[derive(Serialize)]
struct Data<'a> {
    findings: &'a [Finding],
    warnings: usize,
    errors: usize,
}

pub(crate) fn run(
    args: &Doctor,
    ram_dir: Option<&Path>,
    options: &Options,
    json: bool,
    out: &mut dyn Write,
) -> Result<i32, Failure> {
    let ram_root = config::ram_root(ram_dir);
    let host = Host::here();
    let need = args.need.map(|need| need.as_u64());
    let mut findings = tiers::memory(&ram_root, config::ram_bytes_max()?, need, args.for_agent);
    findings.extend(host.memory(&ram_root));
    findings.extend(host.limits());
    findings.extend(host.confinement());
    findings.push(tiers::descriptors());
    findings.extend(agent::check());
    findings.extend(args.gossip.map(network::port));
    let seeds = args.seeds.iter().flat_map(|text| tierkeep::util::parse::list(text));
    findings.extend(network::seeds(&Vec::from_iter(seeds.map(String::from)), args.for_agent));
    let dest = args.dest.as_deref().map(address::parse).transpose()?;
    let folder = dest.as_deref().and_then(Path::to_str).and_then(address::folder_of);
    let dest = folder.map(|folder| Path::new("/").join(folder)).or(dest);
    match dest {
        Some(dest) => match dest.to_str().filter(|dest| is_url(dest)) {
            Some(url) => findings.extend(tiers::bucket(url, options, args.for_agent)),
            None => findings.extend(tiers::disk(&dest, args.for_agent)),
        },
        None => {
            let found = "not checked: give the run's directory or its bucket URL, as in `tierkeep \
                         doctor /ckpt/run`";
            findings.push(Finding::new(Level::Note, "disk", found));
        }
    }
    if let Some(python) = args.python.as_ref().filter(|_| args.devices) {
        if !json {
            text(out, &findings)?;
            out.flush()?;
        }
        // Python finishes the report. It replaces this process, so that it can clean up after any signal.
        let ram_dir = ram_root.to_string_lossy();
        let task = serde_json::json!({ "findings": findings, "ram_dir": ram_dir, "json": json });
        let mut command = Command::new(python);
        command.args(["-m", "tierkeep._cli.doctor", &task.to_string()]);
        return Err(command.env("PYTHONSAFEPATH", "1").exec().into());
    }
    if args.devices {
        let found = "not checked: this needs the `tierkeep` command of the Python package";
        findings.push(Finding::new(Level::Note, "devices", found));
    }
    let count = |level| findings.iter().filter(|f| f.level == level).count();
    let warnings = count(Level::Warning);
    let errors = count(Level::Error);
    if json {
        text::json(out, &Data { findings: &findings, warnings, errors })?;
    } else {
        text(out, &findings)?;
        out.flush()?;
        let w = text::count(warnings, "warning");
        let e = text::count(errors, "error");
        print_line(&format!("{e}, {w}"));
    }
    Ok(if errors > 0 { FAILED } else { OK })
}

/// Prints lines such as `ok       memory  ...`. A fix has a line of its own.
fn text(out: &mut dyn Write, findings: &[Finding]) -> Result<(), Failure> {
    let width = findings.iter().map(|f| f.topic.len()).max().unwrap_or(0);
    for finding in findings {
        let level = match finding.level {
            Level::Ok => "ok",
            Level::Note => "note",
            Level::Warning => "warning",
            Level::Error => "error",
        };
        writeln!(out, "{level:7}  {:width$}  {}", finding.topic, text::safe(&finding.found))?;
        if let Some(fix) = &finding.fix {
            writeln!(out, "{:7}  {:width$}  -> {}", "", "", text::safe(fix))?;
        }
    }
    Ok(())
}
