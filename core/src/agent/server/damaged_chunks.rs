//! Repairs chunks that a trainer found damaged. The trainer only names the chunks. The good bytes come from
//! copies that the agent reads.

use std::collections::BTreeSet;

use tierkeep_proto::trainer as wire;

use super::rank::HostedRank;
use crate::{
    error::{Error, Result},
    ids::Rank,
    persist::locate::Place,
    session::start::other_ranks::shard_here,
};

pub(super) fn repair_shard(hosted: &HostedRank, repair: &wire::Repair) -> Result<()> {
    let shard = hosted.shard().ok_or_else(|| {
        Error::invalid("the client reported damaged checkpoint data before it began a restore")
    })?;
    let rank = Rank(repair.rank);
    let all = std::iter::once(&shard).chain(&shard.others);
    let storage = &hosted.session.storage;
    let found = &match all.into_iter().find(|shard| shard.rank == rank) {
        Some(found) => found.clone(),
        // The trainer reads parts of it, because its tensors are cut in another way now.
        None if repair.from_peers => {
            shard_here(storage, &hosted.attempt()?.record, &shard.key, rank)?
        }
        None => {
            return Err(Error::invalid(format!(
                "the client reported damaged data of {rank}, but has not restored that rank"
            )));
        }
    };
    if repair.lost {
        found.mark_lost();
        return Ok(());
    }
    // A rank repairs another rank's shard only if it cannot go on otherwise.
    if !found.repairs && !repair.from_peers {
        return Ok(());
    }
    let mut damaged = vec![BTreeSet::new(); found.copies.len()];
    for wire::Damage { copy, chunks } in &repair.damage {
        let index = usize::try_from(*copy).unwrap_or(usize::MAX);
        let Some(bad) = damaged.get_mut(index) else { continue };
        let count = found.copies[index].manifest.payload.chunks.len();
        let chunks = chunks.iter().filter_map(|chunk| usize::try_from(*chunk).ok());
        bad.extend(chunks.filter(|chunk| *chunk < count));
    }
    if !repair.from_peers {
        found.repair(&damaged);
        return Ok(());
    }
    let locator = storage.locator(found.manifest().identity.run_id, &found.key);
    let from_peers = storage.peers.as_ref().map(|_| {
        let copies = locator.copies(rank, Place::AllNodes)?;
        let more = std::iter::once(copies).chain(locator.copies(rank, Place::Parity));
        found.with(more, "on another node")?.repair_all(&damaged)
    });
    if matches!(from_peers, Some(Ok(()))) {
        return Ok(());
    }
    let from_bucket = storage.bucket.as_ref().map(|_| {
        found.with([locator.copies(rank, Place::Bucket)?], "in the bucket")?.repair_all(&damaged)
    });
    let nowhere = || {
        Err(Error::NotFound {
            what: format!("another node or a bucket from which to repair {}", found.key),
        })
    };
    from_bucket.or(from_peers).unwrap_or_else(nowhere)
}
