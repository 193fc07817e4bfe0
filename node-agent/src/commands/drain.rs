//! `tierkeep agent drain`: makes an agent write steps that are only in RAM to disk.

use std::{io::Write, path::Path, time::Duration};

use serde::Serialize;
use tierkeep_proto::control::Drained;

use super::connect::ControlConnection;
use crate::{
    exit::{FAILED, Failure, OK, print_line},
    service::control::path,
    text,
};

#[derive(Serialize)]
struct Data {
    durable: bool,
    ranks: Vec<RankData>,
}

#[derive(Serialize)]
struct RankData {
    destination: String,
    rank: u32,
    ram_step: Option<u64>,
    disk_step: Option<u64>,
    durable: bool,
    trouble: Option<String>,
}

/// Makes an agent write steps that are only in RAM to disk, and prints the result for each rank. `socket` is
/// where the agent's client processes connect; without it, the command finds the agent as a job would.
pub(crate) fn run(
    socket: Option<&Path>,
    deadline: Duration,
    json: bool,
    out: &mut dyn Write,
) -> Result<i32, Failure> {
    let mut agent = ControlConnection::new(socket)?;
    let ranks = agent.drain(deadline)?.ranks;
    let stranded = stranded(&agent, ranks.is_empty());
    let exposed = ranks.iter().filter(|rank| !rank.durable).count();
    if json {
        let ranks = ranks.into_iter().map(rank_data).collect();
        text::json(out, &Data { durable: exposed == 0 && stranded.is_none(), ranks })?;
    } else {
        if ranks.is_empty() {
            print_line("note: no job uses this agent, so there is nothing to write to disk");
        }
        for rank in &ranks {
            writeln!(out, "{}", text::safe(&sentence(rank)))?;
        }
    }
    if exposed == 0 {
        return stranded.map_or(Ok(OK), Err);
    }
    Err(Failure::own(
        FAILED,
        format!("{} would lose steps if this host shut down now", text::count(exposed, "rank")),
        "drain again with a longer --deadline; `tierkeep status` shows what is wrong",
    ))
}

/// A drain writes only the shards of this node's ranks. Those of a lost node may still be only in RAM, which
/// is a failure. If this node `is_spare`, so may those of live nodes, which is a warning.
fn stranded(agent: &ControlConnection, is_spare: bool) -> Option<Failure> {
    let health = agent.health(false).ok()?;
    health.runs.iter().find_map(|run| {
        let finding = run.findings.iter().find(|finding| finding.kind == "power_loss")?;
        let text = format!("{}: {}", run.run, finding.text);
        let advice = finding.advice.clone();
        if run.lost_nodes.is_empty() && is_spare && !run.is_running {
            print_line(&format!("warning: {text}\nhint: {advice}"));
        }
        (!run.lost_nodes.is_empty()).then(|| Failure::own(FAILED, text, advice))
    })
}

/// `rank 3 of /ckpt/run: step 1000 is on disk`
fn sentence(rank: &Drained) -> String {
    let end = match (rank.durable, rank.ram_step.max(rank.disk_step)) {
        (true, None) => "nothing was saved".into(),
        (true, Some(step)) => format!("step {step} is on disk"),
        (false, _) => only_in_ram(rank),
    };
    let why = rank.trouble.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    format!("rank {} of {}: {end}{why}", rank.rank, path(&rank.destination))
}

fn only_in_ram(rank: &Drained) -> String {
    match (rank.ram_step, rank.disk_step) {
        (Some(step), Some(older)) => {
            format!("step {step} is only in RAM, step {older} is on disk")
        }
        (Some(step), None) => format!("step {step} is only in RAM, nothing is on disk"),
        (None, _) => "a step is still on its way to disk".into(),
    }
}

fn rank_data(rank: Drained) -> RankData {
    RankData {
        destination: path(&rank.destination),
        rank: rank.rank,
        ram_step: rank.ram_step,
        disk_step: rank.disk_step,
        durable: rank.durable,
        trouble: rank.trouble,
    }
}
