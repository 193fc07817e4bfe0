//! The state of an agent and of its cluster as JSON. `tierkeep status --json`, `tierkeep top --json` and the
//! status page have the same form.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use serde::Serialize;
use tierkeep::agent::server::health::Health;
use tierkeep_proto::control::{ClusterReply, Holding, Member, RunAcross, StatusReply, Without};

/// `data` with the members `health` and `health_error`, of which one is null.
pub(crate) fn with_health(
    data: impl Serialize,
    health: &Result<Arc<Health>, String>,
) -> impl Serialize {
    #[derive(Serialize)]
    struct WithHealth<'a, T> {
        #[serde(flatten)]
        data: T,
        health: Option<&'a Health>,
        health_error: Option<&'a String>,
    }
    WithHealth { data, health: health.as_deref().ok(), health_error: health.as_ref().err() }
}

/// Fills in `runs` from a health check, so that the nodes are not asked twice.
pub(crate) fn add_runs(reply: &mut ClusterReply, health: &Health) {
    for run in &health.runs {
        let newest = run.survives.process.map(|newest| newest.step);
        let mut held = Vec::new();
        for place in &run.shards {
            let node = &place.node;
            let on_disk = place.on_disk;
            let step = place.step;
            held.extend(place.ranks.iter().map(|&rank| Holding {
                rank,
                node: node.clone(),
                on_disk,
                step,
            }));
        }
        held.sort_by_key(|held| held.rank);
        let without = |Member { name, .. }: &Member| Without {
            node: name.clone(),
            step: run.critical_nodes.get(name).copied().unwrap_or(newest),
        };
        let findings = run.findings.iter().chain(&health.findings);
        let unknown = findings.filter(|it| matches!(&*it.kind, "no_answer" | "unchecked"));
        reply.runs.push(RunAcross {
            destination: run.run.clone().into(),
            newest,
            held,
            without: reply.members.iter().map(without).collect(),
            trouble: unknown.take(1).map(|finding| finding.text.clone()).collect(),
        });
    }
    reply.runs.sort_by(|a, b| a.destination.cmp(&b.destination));
}

#[derive(Serialize)]
pub(crate) struct Data<'a> {
    agent: AgentData,
    #[serde(flatten)]
    status: &'a StatusReply,
}

#[derive(Serialize)]
struct AgentData {
    version: String,
    uptime_s: f64,
    socket: String,
}

#[derive(Serialize)]
pub(crate) struct ClusterData<'a> {
    cluster: &'a str,
    node: &'a str,
    replaced: bool,
    refused_packets: u64,
    members: Vec<MemberData<'a>>,
    runs: Vec<RunData<'a>>,
}

#[derive(Serialize)]
struct RunData<'a> {
    run: String,
    newest_step: Option<u64>,
    held: Vec<HeldData<'a>>,
    newest_step_without: BTreeMap<&'a str, Option<u64>>,
    trouble: &'a [String],
}

#[derive(Serialize)]
struct HeldData<'a> {
    rank: u32,
    node: &'a str,
    tier: &'static str,
    step: u64,
}

#[derive(Serialize)]
struct MemberData<'a> {
    name: &'a str,
    address: &'a str,
    began_unix_ms: u64,
    labels: BTreeMap<&'a str, &'a str>,
    leaving: Option<&'a str>,
}

/// The state of one agent. The commands give its control socket as `socket`, and the status page the socket
/// for client processes.
pub(crate) fn status<'a>(socket: &Path, status: &'a StatusReply) -> Data<'a> {
    Data {
        agent: AgentData {
            version: status.version.clone(),
            uptime_s: Duration::from_millis(status.uptime_ms).as_secs_f64(),
            socket: socket.display().to_string(),
        },
        status,
    }
}

/// The live agents and their runs; `None` if this agent does not gossip.
pub(crate) fn cluster(reply: &ClusterReply) -> Option<ClusterData<'_>> {
    Some(ClusterData {
        cluster: reply.cluster.as_deref()?,
        node: &reply.node,
        replaced: reply.replaced,
        refused_packets: reply.refused,
        members: reply.members.iter().map(member_data).collect(),
        runs: reply.runs.iter().map(run_data).collect(),
    })
}

fn member_data(member: &Member) -> MemberData<'_> {
    MemberData {
        name: &member.name,
        address: &member.address,
        began_unix_ms: member.began_ms,
        labels: labels(member),
        leaving: member.leaving.as_deref(),
    }
}

fn run_data(run: &RunAcross) -> RunData<'_> {
    let held = run.held.iter().map(|held| HeldData {
        rank: held.rank,
        node: &held.node,
        tier: tier(held),
        step: held.step,
    });
    RunData {
        run: name(run),
        newest_step: run.newest,
        held: held.collect(),
        newest_step_without: run.without.iter().map(|w| (w.node.as_str(), w.step)).collect(),
        trouble: &run.trouble,
    }
}

/// The tier that holds a shard.
pub(crate) fn tier(held: &Holding) -> &'static str {
    tier_name(held.on_disk)
}

pub(crate) fn tier_name(is_disk: bool) -> &'static str {
    if is_disk { "disk" } else { "ram" }
}

/// The run's directory, for display.
pub(crate) fn name(run: &RunAcross) -> String {
    String::from_utf8_lossy(&run.destination).into_owned()
}

/// The labels of a member, such as where its node is.
pub(crate) fn labels(member: &Member) -> BTreeMap<&str, &str> {
    member.labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}
