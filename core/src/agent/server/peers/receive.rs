//! Answers the requests with which another node stores, confirms and releases its replicas here.

use std::sync::Arc;

use tierkeep_proto::peer::{self as wire, reply::Answer};

use crate::{
    agent::{
        protocol::convert,
        server::{
            local_run::LocalRun, rank::HostedRank, replicas::Replicas, spare_memory,
            transfers::Transfer,
        },
    },
    catalog::attempt,
    cluster::{key_of, parity, replica::OfferResult, replica_owner::ReplicaOwner, send::Keep},
    config::redundancy::Redundancy,
    error::{Error, Result},
    format::{manifest::decode, paths::CheckpointKey},
    ids::Rank,
    tier::memory::MemoryTier,
    util::{events::add, notify::locked},
};

pub(super) fn offer(
    replicas: &Replicas,
    run: LocalRun<'_>,
    from: String,
    offer: wire::Offer,
) -> Result<Answer> {
    let optional = &run.node.cluster.optional_replicas;
    let attempt = offer.attempt;
    if !optional.are_given_up(attempt) {
        match take_offer(replicas, run, from, offer) {
            Err(Error::Budget { sum }) if optional.are_optional() => {
                tracing::info!("giving up the optional replicas: {sum}");
                optional.give_up(attempt);
            }
            answer => return answer,
        }
    }
    Err(Error::NoRoomForReplicas)
}

fn take_offer(
    replicas: &Replicas,
    run: LocalRun<'_>,
    from: String,
    offer: wire::Offer,
) -> Result<Answer> {
    let key = key_of(offer.key.as_ref())?;
    let rank = Rank(offer.rank);
    let keep = Keep {
        needed: keys_of(&offer.keep)?,
        spare: keys_of(&offer.spare)?,
        has_one_slot: offer.has_one_slot,
    };
    // Only the rank itself says which of its older shards may go. If another node offers this one,
    // all stay.
    let keep = Some(&keep).filter(|_| offer.owner.is_empty());
    // A node that was cut off may send steps before it hears of the attempt that has replaced its own.
    if let Some(led) = run.node.cluster.led(run.location).filter(|_| offer.owner.is_empty())
        && led.record.attempt.number > offer.attempt
        && led.record.run_id
            == decode(&offer.manifest, "the manifest of a replica from another node", &key, rank)?
                .identity
                .run_id
    {
        let why = format!("a newer start of this run has begun ({})", led.record.attempt);
        return Err(Error::Fenced { why });
    }
    let owner = ReplicaOwner {
        node: if offer.owner.is_empty() { from } else { offer.owner },
        attempt: offer.attempt,
        replicas: usize::try_from(offer.replicas).unwrap_or(usize::MAX),
        umask: run.location.umask.known(),
    };
    let (place, replica_store) = replicas.store(run.location, rank)?;
    let store = replica_store.store().0.to_vec();
    // The offer may be a repeated one. Then keep the chunks that have arrived, unless somebody has
    // truncated the file.
    if let Some((ticket, incoming)) = run.node.transfers.arrival(&place) {
        let goes_on = !incoming.missing().is_empty() && incoming.has_its_length();
        if incoming.bytes == offer.manifest && goes_on {
            return Ok(Answer::Taken(wire::Taken { ticket: ticket.to_vec(), store }));
        }
        run.node.transfers.end(&ticket);
        drop(incoming.take());
    }
    let bytes_before = replica_store.bytes();
    // This node's own ranks may need as many slots again for the same slow tier, and come first.
    let promised = run.node.hosted_ranks().iter().map(|it| it.session.storage.pool.bytes()).sum();
    let ticket = match replica_store.offer(&key, offer.manifest, Some(owner), keep, promised)? {
        OfferResult::Held => Vec::new(),
        OfferResult::Wanted(incoming) => {
            if replica_store.bytes() > bytes_before
                && let Err(e) = check_room_for_own_slots(run)
            {
                drop(incoming.take());
                replica_store.evict(None, replica_store.owner().as_ref())?;
                return Err(e);
            }
            run.node.transfers.start(Transfer::In { place, incoming })?.to_vec()
        }
    };
    Ok(Answer::Taken(wire::Taken { ticket, store }))
}

fn keys_of(keys: &[wire::Key]) -> Result<Vec<CheckpointKey>> {
    keys.iter().map(|key| key_of(Some(key))).collect()
}

pub(super) fn finish(replicas: &Replicas, ticket: &[u8]) -> Result<Answer> {
    let ticket = ticket
        .try_into()
        .map_err(|_| Error::invalid("the request has an invalid transfer ID: expected 16 bytes"))?;
    let Transfer::In { place, incoming } = replicas.node.transfers.get(&ticket)? else {
        return Err(Error::invalid(
            "another agent tried to upload data in a transfer that was opened for \
             download: run the same version of tierkeep on all nodes",
        ));
    };
    let replica_store =
        locked(&replicas.stores).get(&place).map(|(_, replica_store)| replica_store.clone());
    let replica_store = replica_store.ok_or_else(|| Error::Fenced {
        why: "this node refuses the replica, because the rank runs on this node now, and a \
                 replica must be on another node"
            .into(),
    })?;
    let store = replica_store.store().0.to_vec();
    let missing: Vec<u64> = incoming.missing().iter().map(|chunk| *chunk as u64).collect();
    if missing.is_empty() {
        // The ticket stays for a while, because the answer may be lost and the request repeated.
        add(&replicas.node.transfers.counters.received_bytes, replica_store.publish(&incoming)?);
    }
    Ok(Answer::Finished(wire::Finished { missing, store }))
}

pub(super) fn confirm(
    replicas: &Replicas,
    run: LocalRun<'_>,
    confirm: &wire::Confirm,
) -> Result<Answer> {
    let key = key_of(confirm.key.as_ref())?;
    let rank = Rank(confirm.rank);
    let (_, replica_store) = replicas.store(run.location, rank)?;
    if replica_store.store().0 != confirm.store.as_slice() || !replica_store.holds(&key) {
        return Err(Error::NotFound { what: format!("{key} of {rank}") });
    }
    Ok(Answer::Done(wire::Done {}))
}

pub(super) fn release(
    replicas: &Replicas,
    run: LocalRun<'_>,
    release: &wire::Release,
) -> Result<Answer> {
    let keep: Vec<CheckpointKey> =
        release.keep.iter().map(|key| key_of(Some(key))).collect::<Result<_>>()?;
    let (place, replica_store) = replicas.store(run.location, Rank(release.rank))?;
    // The job may have left this node, and then no rank here frees its parity.
    let age = |key: &CheckpointKey| (key.attempt.number, key.step);
    parity::free(&**replica_store.ram(), |key| Some(age(key)) < keep.iter().map(age).min())?;
    if replica_store.release(&keep, release.attempt)? {
        locked(&replicas.stores).remove(&place);
    }
    Ok(Answer::Done(wire::Done {}))
}

/// Stores the attempt records of a run whose shards this node holds. Without them, nobody could
/// find out the run's lineage.
pub(super) fn keep_records(run: LocalRun<'_>, records: wire::Records) -> Result<Answer> {
    let ram_dir = run.ram_dir();
    run.node.ram.touch(run.node, run.location);
    let budget = run.node.budget(run.location, false)?;
    let ram = MemoryTier::open(&ram_dir, budget)?;
    for bytes in &records.records {
        let record = convert::record_of(bytes)?;
        run.check_same_run(&record)?;
        attempt::keep(&ram, &record, bytes)?;
    }
    for number in &records.joined {
        attempt::join_number(&ram, *number)?;
    }
    Ok(Answer::Done(wire::Done {}))
}

/// Checks that the slots which live ranks of this node have yet to create still fit. A replica can go to
/// another node, and a slot cannot.
fn check_room_for_own_slots(run: LocalRun<'_>) -> Result<()> {
    if run.node.cluster.optional_replicas.are_optional() {
        return spare_memory::check_room_for_further_slots(run);
    }
    let missing = |hosted: &Arc<HostedRank>| {
        let storage = &hosted.session.storage;
        let bytes = storage.pool.bytes();
        let made = storage.pool.inodes().len() as u64;
        let is_saving = storage.config.saves() && hosted.trainer().is_some();
        let to_make = (storage.config.slots as u64).saturating_sub(made);
        let needs_memory = is_saving && storage.pool.budget().overflow().is_none();
        bytes.checked_div(made).filter(|_| needs_memory).map_or(0, |size| size * to_make)
    };
    match run.node.hosted_ranks().iter().map(missing).sum() {
        0 => Ok(()),
        bytes => {
            let budget = run.node.budget(run.location, false)?.with_quotas(Arc::default());
            budget.check(bytes, "the remaining slots of this node's own ranks")
        }
    }
}

/// The bytes of the budget that a run can have: what other live jobs on this node need is left out.
pub(super) fn room_for(run: LocalRun<'_>) -> Result<u64> {
    let ram_dir = run.ram_dir();
    let needs = |hosted: &Arc<HostedRank>| {
        let storage = &hosted.session.storage;
        let size = storage.pool.bytes().checked_div(storage.pool.inodes().len() as u64)?;
        let is_other = hosted.trainer().is_some() && storage.config.ram_dir() != ram_dir;
        let held = match storage.config.redundancy {
            Redundancy::Copies => {
                size * (storage.config.replica_slots() * storage.replicas()) as u64
            }
            Redundancy::Xor { nodes } => size * 2 / u64::from(nodes.max(2) - 1),
        };
        is_other.then_some(size * storage.config.slots as u64 + held)
    };
    let others = run.node.hosted_ranks().iter().filter_map(needs).sum();
    let budget = run.node.budget(run.location, false)?;
    Ok(budget.within_quotas(budget.capacity()?.saturating_sub(others)))
}
