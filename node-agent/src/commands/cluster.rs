//! `tierkeep status --cluster`: shows the live agents, and where they hold the shards of each run.

use std::io::{self, Write};

use tierkeep::agent::server::health::{Level, RunHealth};
use tierkeep_proto::control::ClusterReply;

use crate::{
    exit::{FAILED, Failure, OK, print_line},
    service::health::Checked,
    status_json::{self, labels, tier_name},
    text,
};

/// More rows would hide the next run.
const PLACES_MAX: usize = 32;

/// Prints where the newest shards are, unless the run is at rest.
fn print_shards(run: &RunHealth, out: &mut dyn Write) -> io::Result<()> {
    if !run.is_running && run.level == Level::Ok {
        return Ok(());
    }
    let mut rows = vec![["NODE", "TIER", "NEWEST STEP", "RANKS"].map(String::from).to_vec()];
    rows.extend(run.shards.iter().take(PLACES_MAX).map(|at| {
        vec![
            at.node.clone(),
            tier_name(at.on_disk).into(),
            at.step.to_string(),
            text::ranges(&at.ranks),
        ]
    }));
    writeln!(out)?;
    text::table(out, "  ", &rows, &[2])?;
    match run.shards.len().saturating_sub(PLACES_MAX) {
        0 => Ok(()),
        more => writeln!(out, "  and {more} more (see --json)"),
    }
}

pub(super) fn print(
    reply: &ClusterReply,
    health: &Checked,
    json: bool,
    out: &mut dyn Write,
) -> Result<i32, Failure> {
    let (Some(cluster), Some(data)) =
        (&reply.cluster, status_json::cluster(reply, health.as_deref().ok()))
    else {
        let hint = "start the agent with --gossip, --seeds and --cluster-key to connect it to \
                    others";
        return Err(Failure::own(
            FAILED,
            "this agent has no peers, because it runs without gossip",
            hint,
        ));
    };
    if json {
        text::json(out, &status_json::with_health(data, health))?;
        return Ok(OK);
    }
    let cluster = text::safe(cluster);
    let agents = text::count(reply.members.len(), "live agent");
    writeln!(out, "cluster {cluster}, {agents}, as {} sees it\n", text::safe(&reply.node))?;
    let mut rows = vec![["NODE", "ADDRESS", "LABELS", "NOTES"].map(String::from).to_vec()];
    rows.extend(reply.members.iter().map(|member| {
        let labels: Vec<_> = labels(member).iter().map(|(k, v)| format!("{k}={v}")).collect();
        let leaving = member.leaving.as_ref().map(|why| format!("leaving: {why}"));
        let texts =
            [&member.name, &member.address, &labels.join(","), &leaving.unwrap_or_default()];
        texts.map(|text| text::safe(text)).to_vec()
    }));
    text::table(out, "", &rows, &[])?;
    super::health::print(health, out, print_shards)?;
    if reply.replaced {
        print_line(&format!(
            "warning: another agent with the name {} started later: give each agent its own name \
             (--node)",
            reply.node
        ));
    }
    if reply.refused > 0 {
        print_line(&format!(
            "note: refused {} gossip packets without this cluster's key",
            reply.refused
        ));
    }
    Ok(OK)
}
