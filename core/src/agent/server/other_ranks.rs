//! Sends a trainer the shards of other ranks. A trainer needs them if its tensors are sharded in
//! another way than when they were saved.

use tierkeep_proto::trainer::{self as wire, reply::Answer};

use super::{
    connection::{AnswerResult, Connection},
    rank::HostedRank,
};
use crate::{
    agent::protocol::convert,
    catalog::attempt::AttemptRecord,
    error::{Context, Error, Result},
    format::paths::{CheckpointKey, parse_payload_name},
    ids::Rank,
    session::start::other_ranks::{ShardLocation, find_others, open},
    tier::TierKind,
    util::notify::locked,
};

/// The manifests of these ranks' shards, and whether the shards are on this node.
pub(super) fn shards(hosted: &HostedRank, record: &AttemptRecord, ranks: &[u32]) -> AnswerResult {
    let key = parent(record)?;
    let ranks: Vec<Rank> = ranks.iter().map(|rank| Rank(*rank)).collect();
    let found = find_others(&hosted.session.storage, record, &key, &ranks)?;
    let shard = |(rank, whereabouts): (&Rank, &ShardLocation)| match whereabouts {
        ShardLocation::Here(found) => convert::shard(found),
        ShardLocation::Elsewhere(manifest) => wire::Shard {
            step: key.step.0,
            attempt: key.attempt.to_string(),
            rank: rank.0,
            copies: vec![wire::Copy {
                tier: convert::tier(TierKind::Peer).into(),
                manifest: manifest.clone(),
            }],
            ..wire::Shard::default()
        },
    };
    let shards = ranks.iter().zip(&found).map(shard).collect();
    Ok((Answer::Shards(wire::ShardList { shards }), Vec::new()))
}

/// Opens the payload of another rank's shard. If it is elsewhere, copies it to this node first.
pub(super) fn read(
    connection: &Connection,
    hosted: &HostedRank,
    record: &AttemptRecord,
    name: &str,
) -> AnswerResult {
    let key = parent(record)?;
    let file = name.strip_prefix(&format!("{}/", key.dir()));
    let rank = file.and_then(parse_payload_name);
    let rank = rank.ok_or_else(|| {
        Error::invalid(format!(
            "the requested file {name} does not belong to the checkpoint at {key}"
        ))
    })?;
    let keep = |fetch| *locked(&connection.last_fetch) = Some(fetch);
    let source = open(&hosted.session.storage, record, &key, rank, keep)?;
    let opened = source.file().ok_or_else(|| {
        Error::Bug("a checkpoint file was opened but has no file descriptor".into())
    })?;
    let fd = opened.try_clone().with_context(|| format!("pass {name} to the training process"))?;
    Ok((Answer::Found(wire::Found { len: source.len() }), vec![fd.into()]))
}

/// The checkpoint that the attempt resumes from.
fn parent(record: &AttemptRecord) -> Result<CheckpointKey> {
    let parent = record.parent.ok_or_else(|| {
        Error::invalid(
            "the client asked for another rank's checkpoint data before it began a \
             restore: use the same version of tierkeep in the job and in the agent",
        )
    })?;
    Ok(parent.key())
}
