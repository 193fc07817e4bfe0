//! `tierkeep status`: shows the state of this node's agent. `top` uses the same columns.

use std::{io::Write, time::Duration};

use tierkeep_proto::control::{Peers, Rank, Share, StatusReply};

use super::{cluster, connect::ControlConnection, health};
use crate::{
    cli::Status,
    exit::{Failure, OK, print_line},
    service::control::path,
    status_json, text,
};

pub(super) fn run(args: &Status, json: bool, out: &mut dyn Write) -> Result<i32, Failure> {
    let mut agent = ControlConnection::new(args.node.agent.as_deref())?;
    if args.cluster {
        return cluster::print(&agent.cluster()?, &agent.health(true), json, out);
    }
    let status = agent.status()?;
    if json {
        let data = status_json::status(agent.socket(), &status);
        text::json(out, &status_json::with_health(data, &agent.health(false)))?;
        return Ok(OK);
    }
    writeln!(out, "{}", headline(&status))?;
    if let Some(peers) = &status.peers {
        writeln!(out, "{}", others(peers))?;
    }
    if let Some(why) = &status.leaving {
        writeln!(out, "this node is leaving the cluster: {}", text::safe(why))?;
    }
    print_shares(&status.shares, out)?;
    print_ranks(&status, out)?;
    out.flush()?; // Other nodes may be slow to answer.
    let health = agent.health(false);
    health::print(&health, out, |_, _| Ok(()))?;
    if status.ranks.is_empty() && health.is_ok_and(|health| health.runs.is_empty()) {
        let others =
            if status.peers.is_some() { "; --cluster shows those of all nodes" } else { "" };
        print_line(&format!("note: this node has no runs{others}"));
    }
    Ok(OK)
}

fn print_ranks(status: &StatusReply, out: &mut dyn Write) -> Result<(), Failure> {
    if status.ranks.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let bucket = has_bucket(status);
    let head = ["RUN", "RANK", "TRAINER", "ATTEMPT"].into_iter().chain(tiers(bucket));
    let mut rows = vec![head.chain(["SLOTS", "NOTES"]).map(String::from).collect::<Vec<_>>()];
    rows.extend(status.ranks.iter().map(|rank| {
        let mut row = who(rank).to_vec();
        row.push(or_dash(rank.attempt));
        row.extend(steps(rank, bucket));
        row.extend([text::bytes(rank.slot_bytes), notes(rank).join("; ")]);
        row
    }));
    text::table(out, "", &rows, &numbers(rows[0].len()))?;
    Ok(())
}

/// How much of this node each run and each user has, where that is limited.
fn print_shares(shares: &[Share], out: &mut dyn Write) -> Result<(), Failure> {
    if shares.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let mut rows = vec![["SHARE OF", "TIER", "IN USE", "LIMIT"].map(String::from).to_vec()];
    rows.extend(shares.iter().map(|share| {
        let tier = status_json::tier_name(share.on_disk).into();
        let owner = text::safe(&share.owner).to_string();
        vec![owner, tier, text::bytes(share.bytes), text::bytes(share.limit_bytes)]
    }));
    text::table(out, "", &rows, &[2, 3])?;
    Ok(())
}

/// Whether a rank uses a bucket. If none does, the tables have no columns for it.
pub(super) fn has_bucket(status: &StatusReply) -> bool {
    status.ranks.iter().any(|rank| rank.bucket.is_some())
}

/// The column heads for [`steps`].
pub(super) fn tiers(bucket: bool) -> impl Iterator<Item = &'static str> {
    ["IN RAM", "ON DISK", "ON PEERS"].into_iter().chain(bucket.then_some("IN BUCKET"))
}

/// The columns that contain numbers: the rank, and all between the client process and the notes.
pub(super) fn numbers(columns: usize) -> Vec<usize> {
    std::iter::once(1).chain(3..columns - 1).collect()
}

/// `agent 0.1.0, up 2h 3m, 1.2 GiB of 8.0 GiB of RAM, 2 ranks`
pub(super) fn headline(status: &StatusReply) -> String {
    format!(
        "agent {}, up {}, {} of {} of RAM, {}",
        text::safe(&status.version),
        seconds(status.uptime_ms),
        text::bytes(status.ram_bytes),
        text::bytes(status.ram_limit_bytes),
        text::count(status.ranks.len(), "rank")
    )
}

/// `3 live nodes, 1 lost; 4 shards held for ranks of other nodes, in 1.2 GiB`
pub(super) fn others(peers: &Peers) -> String {
    let count = |n: u64, what: &str| text::count(usize::try_from(n).unwrap_or(usize::MAX), what);
    let lost =
        if peers.nodes_lost > 0 { format!(", {} lost", peers.nodes_lost) } else { "".into() };
    format!(
        "{}{lost}; {} held for ranks of other nodes, in {}",
        count(peers.nodes_alive, "live node"),
        count(peers.held_shards, "shard"),
        text::bytes(peers.held_bytes)
    )
}

/// The run, the rank, and the state of its client process.
pub(super) fn who(rank: &Rank) -> [String; 3] {
    let trainer = match (rank.pid, rank.gone_ms) {
        (Some(0), _) => "alive".into(), // In another container, whose pids the agent cannot see.
        (Some(pid), _) => format!("pid {pid}"),
        (None, Some(gone)) => format!("gone {}", seconds(gone)),
        (None, None) => "gone".into(),
    };
    let number = format!("{}/{}", rank.rank, rank.world);
    [path(&rank.destination), number, trainer]
}

/// The newest step in RAM, on disk, on other nodes, and in the bucket if the table has a column for it.
pub(super) fn steps(rank: &Rank, bucket: bool) -> impl Iterator<Item = String> {
    let near = [rank.ram_step, rank.disk_step, rank.peer_step];
    near.into_iter().chain(bucket.then_some(rank.object_step)).map(or_dash)
}

/// Transfers under way, and what is wrong.
pub(super) fn notes(rank: &Rank) -> Vec<String> {
    let mut notes = Vec::new();
    match rank.carrying {
        Some(step) => notes.push(format!("step {step} is on its way to disk")),
        None if rank.busy => notes.push("about to go to disk".into()),
        None => {}
    }
    if let Some(trouble) = &rank.trouble {
        notes.push(format!("nothing goes to disk: {trouble}"));
    }
    match (rank.sending, rank.object_next) {
        (Some(step), None) => notes.push(format!("step {step} is on its way to the bucket")),
        (Some(step), Some(next)) => {
            notes.push(format!("step {step} is on its way to the bucket, step {next} is next"));
        }
        (None, Some(next)) => notes.push(format!("step {next} is about to go to the bucket")),
        (None, None) => {}
    }
    if let Some(trouble) = &rank.object_trouble {
        let time = seconds(rank.object_trouble_ms.unwrap_or_default());
        notes.push(format!("the bucket has not answered for {time}: {trouble}"));
    }
    if rank.ram_step.is_some() && rank.copies_there < rank.copies_wanted {
        let there = rank.copies_there;
        let wanted = rank.copies_wanted;
        notes.push(format!("{there} of {wanted} replicas on other nodes"));
    }
    let counters = rank.counters.unwrap_or_default();
    let mut count = |n: u64, one: &str, what: &str| {
        if n > 0 {
            let n = usize::try_from(n).unwrap_or(usize::MAX);
            notes.push(format!("{} {what}", text::count(n, one)));
        }
    };
    count(counters.saves_failed, "save", "failed");
    count(counters.saves_skipped, "save", "skipped");
    count(counters.peer_failed, "step", "without all replicas on other nodes");
    count(counters.object_passed_over, "step", "skipped for the bucket");
    count(counters.object_failed, "step", "failed for the bucket");
    count(counters.checksum_failures, "chunk", "damaged");
    count(counters.repairs, "repair", "from another copy");
    notes
}

fn or_dash<T: ToString>(number: Option<T>) -> String {
    number.map_or_else(|| "-".into(), |n| n.to_string())
}

/// Whole seconds: `2h 3m 4s`
fn seconds(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
}
