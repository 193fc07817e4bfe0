//! `tierkeep run` without `--folder`: the Python package attaches its callback to the command's trainer.

use std::{collections::BTreeMap, os::unix::process::CommandExt, path::Path, process::Command};

use crate::{
    cli::{Cli, Run},
    exit::{FAILED, Failure, USAGE},
    folder,
};

/// Replaces this process. Returns only if that fails.
pub(super) fn run(cli: &Cli, args: &Run) -> Result<i32, Failure> {
    let job = &args.job;
    if job.nodes.is_some() || job.node_rank.is_some() || job.coordinator.is_some() {
        let why = "--nodes, --node-rank and --coordinator need --folder";
        return Err(Failure::own(USAGE, why, "leave them out: the trainer knows its ranks"));
    }
    // The tool may change its directory, so it gets absolute paths.
    let config = folder::configure(cli, job)?;
    let url = config.bucket.map(|bucket| bucket.url);
    let hint = "use the command from `pip install tierkeep`, or pass --folder";
    let why = "run without --folder needs the `tierkeep` command of the Python package";
    let python = job.python.as_ref().ok_or_else(|| Failure::own(USAGE, why, hint))?;
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let settings = serde_json::json!({
        "destination": url.unwrap_or_else(|| text(&config.destination)),
        "disk": job.disk.as_ref().and(config.destination.parent()).map(text),
        "ram_dir": cli.ram_dir.as_ref().map(|_| text(&config.ram_root)),
        "storage_options": BTreeMap::from_iter(cli.options.iter().cloned()),
        "accept_older": job.accept_older,
        "restarts": args.restarts,
        "warn_after_s": args.warn_after.as_secs_f64(),
    });
    let mut command = Command::new(python);
    command.args(["-m", "_tierkeep_launcher.attach", &settings.to_string()]).args(&args.command);
    let why = format!("could not start {}: {}", python.display(), command.exec());
    Err(Failure::own(FAILED, why, hint))
}
