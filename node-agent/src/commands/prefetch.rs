//! `tierkeep agent prefetch`: makes an agent fetch shards before ranks start on its node.

use std::{io::Write, os::unix::ffi::OsStrExt};

use serde::Serialize;
use tierkeep::{tier::object::address, util::parse::absolute_path};
use tierkeep_proto::control::{PrefetchReply, PrefetchRequest, Prefetched, User};

use super::connect::ControlConnection;
use crate::{
    cli::Prefetch,
    exit::{FAILED, Failure, NOT_FOUND, OK, print_line},
    text,
};

#[derive(Serialize)]
struct Data {
    step: Option<u64>,
    ranks: Vec<RankData>,
    silent: Vec<String>,
}

#[derive(Serialize)]
struct RankData {
    rank: u32,
    here: bool,
    fetched_bytes: u64,
    trouble: Option<String>,
}

/// Makes this node's agent fetch the shards that the ranks will resume from, and prints which are here.
pub(crate) fn run(args: &Prefetch, json: bool, out: &mut dyn Write) -> Result<i32, Failure> {
    let dest = address::parse(&args.dest)?;
    let is_url = dest.to_str().is_some_and(address::is_url);
    let destination = if is_url { dest } else { absolute_path(dest)? };
    let ranks: Vec<u32> = args.ranks.iter().cloned().flatten().collect();
    let request = PrefetchRequest {
        destination: destination.as_os_str().as_bytes().to_vec(),
        ranks,
        user: args.user.map(|(uid, gid)| User { uid, gid }),
        deadline_ms: u64::try_from(args.deadline.as_millis()).unwrap_or(u64::MAX),
    };
    let reply = ControlConnection::new(args.node.agent.as_deref())?.prefetch(request)?;
    for node in &reply.silent {
        print_line(&format!("note: a node that may have a newer step did not answer: {node}"));
    }
    let found = reply.step.is_some();
    let missing = reply.ranks.iter().filter(|rank| rank.trouble.is_some()).count();
    if json {
        text::json(out, &data(reply))?;
    } else if let Some(step) = reply.step {
        for rank in &reply.ranks {
            writeln!(out, "{}", text::safe(&sentence(step, rank)))?;
        }
    }
    if !found {
        let why = format!("no node has a checkpoint of {}", destination.display());
        return Err(Failure::own(
            NOT_FOUND,
            why,
            "give the path exactly as the job does; it must be the same on every node",
        ));
    }
    if missing == 0 {
        return Ok(OK);
    }
    let hint = "the restore fetches them if a node has them by then";
    Err(Failure::own(FAILED, format!("could not fetch {}", text::count(missing, "shard")), hint))
}

/// `rank 3: fetched step 1000, 1.0 GiB`
fn sentence(step: u64, rank: &Prefetched) -> String {
    match (&rank.trouble, rank.bytes) {
        (Some(why), _) => format!("rank {}: {why}", rank.rank),
        (None, 0) => format!("rank {}: step {step} was already here", rank.rank),
        (None, bytes) => {
            format!("rank {}: fetched step {step}, {}", rank.rank, text::bytes(bytes))
        }
    }
}

fn data(reply: PrefetchReply) -> Data {
    let rank = |rank: Prefetched| RankData {
        rank: rank.rank,
        here: rank.trouble.is_none(),
        fetched_bytes: rank.bytes,
        trouble: rank.trouble,
    };
    let ranks = reply.ranks.into_iter().map(rank).collect();
    Data { step: reply.step, ranks, silent: reply.silent }
}
