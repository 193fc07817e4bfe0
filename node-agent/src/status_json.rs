//! The state of an agent and of its cluster as JSON. `tierkeep status --json`, `tierkeep top --json` and the
//! status page have the same form.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use serde::Serialize;
use tierkeep::agent::server::health::{Health, RunHealth};
use tierkeep_proto::control::{ClusterReply, Member, StatusReply};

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
    run: &'a str,
    newest_step: Option<u64>,
    held: Vec<HeldData<'a>>,
    newest_step_without: BTreeMap<&'a str, Option<u64>>,
    trouble: Vec<&'a str>,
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
pub(crate) fn cluster<'a>(
    reply: &'a ClusterReply,
    health: Option<&'a Health>,
) -> Option<ClusterData<'a>> {
    let runs_of =
        |health: &'a Health| health.runs.iter().map(move |run| run_data(run, health, reply));
    let mut runs = Vec::from_iter(health.into_iter().flat_map(runs_of));
    runs.sort_by_key(|run| run.run);
    Some(ClusterData {
        cluster: reply.cluster.as_deref()?,
        node: &reply.node,
        replaced: reply.replaced,
        refused_packets: reply.refused,
        members: reply.members.iter().map(member_data).collect(),
        runs,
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

fn run_data<'a>(run: &'a RunHealth, health: &'a Health, cluster: &'a ClusterReply) -> RunData<'a> {
    let newest_step = run.survives.process.map(|newest| newest.step);
    let mut held = Vec::new();
    for place in &run.shards {
        let node = &place.node;
        let tier = tier_name(place.on_disk);
        let step = place.step;
        held.extend(place.ranks.iter().map(|&rank| HeldData { rank, node, tier, step }));
    }
    held.sort_by_key(|held| held.rank);
    let without = |Member { name, .. }: &'a Member| {
        (name.as_str(), run.critical_nodes.get(name).copied().unwrap_or(newest_step))
    };
    let findings = run.findings.iter().chain(&health.findings);
    let unknown = findings.filter(|it| matches!(&*it.kind, "no_answer" | "unchecked"));
    RunData {
        run: &run.run,
        newest_step,
        held,
        newest_step_without: cluster.members.iter().map(without).collect(),
        trouble: unknown.take(1).map(|finding| finding.text.as_str()).collect(),
    }
}

pub(crate) fn tier_name(is_disk: bool) -> &'static str {
    if is_disk { "disk" } else { "ram" }
}

/// The labels of a member, such as where its node is.
pub(crate) fn labels(member: &Member) -> BTreeMap<&str, &str> {
    member.labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}
