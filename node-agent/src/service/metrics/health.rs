//! The metrics of the health check. A few nodes export each run, so queries aggregate by `run`.

use std::{collections::BTreeMap, fmt};

use prometheus_client::{
    encoding::{DescriptorEncoder, EncodeGaugeValue},
    metrics::MetricType,
    registry::Unit,
};
use tierkeep::agent::server::health::{Health, Level, RunHealth};

use super::number;

/// Every agent exports these names, so a large outage must not multiply them.
const LOST_NODES_MAX: usize = 16;

type Sample<'a, T> = (Vec<(&'static str, &'a str)>, T);

pub(super) fn encode(to: &mut DescriptorEncoder<'_>, health: Option<&Health>) -> fmt::Result {
    number(to, "health_up", "Whether the runs could be checked", None, health.is_some().into())?;
    let Some(health) = health else { return Ok(()) };
    if let Some(at) = health.certificate_expires_unix_ms {
        let help = "When this agent's certificate expires";
        number(to, "certificate_expiry_timestamp", help, Some(&Unit::Seconds), at / 1000)?;
    }
    let lost = health.lost_nodes.iter().take(LOST_NODES_MAX);
    let lost = lost.map(|node| (vec![("lost_node", &**node)], 1_u64));
    family(to, "node_lost", "A node whose agent is gone", lost)?;
    let of_runs = |value: fn(&RunHealth) -> u64| {
        health.runs.iter().map(move |run| (vec![("run", &*run.run)], value(run)))
    };
    family(to, "run_level", "0 ok, 1 warning, 2 critical", of_runs(|run| run.level as u64))?;
    family(to, "run_up", "Whether a trainer is alive", of_runs(|run| run.is_running.into()))?;
    let mut problems = Vec::new();
    let mut steps = Vec::new();
    let mut ages = Vec::new();
    for run in &health.runs {
        for finding in run.findings.iter().filter(|finding| finding.level > Level::Ok) {
            problems
                .push((vec![("run", &*run.run), ("kind", &finding.kind)], finding.level as u64));
        }
        for (loss, left) in run.survives.by_loss() {
            let Some(left) = left else { continue };
            let labels = vec![("run", &*run.run), ("loss", loss)];
            let age = left.saved_unix_ms.map(|at| health.checked_unix_ms.saturating_sub(at) / 1000);
            ages.extend(age.map(|age| (labels.clone(), age)));
            steps.push((labels, left.step));
        }
    }
    family(to, "run_problem", "The level of a problem of the run", problems)?;
    family(to, "run_surviving_step", "The newest step that a loss would leave", steps)?;
    family(to, "run_surviving_age_seconds", "Time since that step was saved", ages)
}

pub(super) fn family<'a, T: EncodeGaugeValue>(
    to: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = Sample<'a, T>>,
) -> fmt::Result {
    // Two users may have runs with one path. The worse one comes first, and counts.
    let mut unique = BTreeMap::new();
    for (labels, value) in samples {
        unique.entry(labels).or_insert(value);
    }
    let mut to = to.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in unique {
        to.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}
