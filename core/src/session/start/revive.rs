//! Prepares a rollback to a step of a history that was given up (`catalog::history`).
//!
//! Another start may have that attempt's number, and every release finds records by their number. So the
//! leader copies the step to an attempt with a new number, and the rollback goes to the copy.
//!
//! # Invariants
//!
//! - Nothing is written while another job has the run, or if the rules would refuse a rollback.
//! - The original stays. Until the copy is complete, its record does not change the lineage.

use super::{choice::choose, failure, waiting::notify_ranks};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts, Parent},
        commit::{Gathered, gather, publish_shard},
        resume::{Named, Request, Target},
        survey::survey,
    },
    cluster::notice::Notice,
    error::{Error, Result},
    format::{
        manifest::Identity,
        paths::{CheckpointKey, aside_file, attempt_file, ranks},
        record,
    },
    ids::{AttemptRef, Id, Rank},
    restore::{reader::Reader, shard::ShardReader},
    session::context::RankStorage,
    tier::Tier,
};

/// If `request` names such a step on this node's disk: copies it, and returns the request for the copy.
pub(super) fn revive(
    storage: &RankStorage,
    request: Request,
    decision: u32,
) -> Result<Option<Request>> {
    let Target::Rollback(named @ Named { step: Some(_), attempt: Some(_) }) = request.target else {
        return Ok(None);
    };
    let disk = &*storage.disk;
    let mut found = survey(&[disk])?;
    found.retain(|it| named.matches(&it.key) && it.sealed() && !it.deleted());
    let [original] = found.as_slice() else { return Ok(None) };
    let key = &original.key;
    let Some(saved) = attempt::rebuild(&[disk], key)? else { return Ok(None) };

    let path = storage.config.destination.display().to_string();
    let any_step = Request { target: Target::Rollback(Named::default()), ..request };
    let choice = choose(storage, any_step, decision)?
        .map_err(|why| why.into_error(&path, storage.config.attempt_wait))?;
    let attempts = &choice.facts.attempts;
    if attempts.find_or_rebuild(&key.attempt).is_some() {
        return Ok(None);
    }
    let missing = original.listings[0].missing(&saved.savers);
    if !missing.is_empty() {
        return Err(Error::invalid(format!(
            "{key} belongs to a history that was given up, and this node's disk lacks {}. Copy it with \
             `tierkeep restore {path} --step {} --attempt {} --to NEW_RUN`, and resume there",
            ranks(&missing),
            key.step.0,
            key.attempt.number,
        )));
    }
    let savers = Vec::from_iter(saved.savers.iter().copied().map(Rank));
    let shards = Reader::of(vec![storage.disk.clone()]).shards(key, &savers)?;

    let draft = AttemptRecord {
        run_id: choice.facts.run().0.unwrap_or(saved.run_id),
        attempt: AttemptRef { number: choice.highest + 1, id: Id::random()? },
        parent: fork(disk, attempts, saved.attempt),
        created_unix_ms: storage.clock.unix_ms(),
        retention: None,
        skipped: vec![format!("made for a copy of {key}")],
        start: None,
        ..saved
    };
    storage.ownership.confirm()?;
    attempts.keep_copied(&choice.round.deciding())?;
    let record = attempt::create(attempt::Durable::Now, &choice.round.deciding(), draft)?;
    failure::record_wait(storage);
    for shard in &shards {
        storage.check_closed()?;
        notify_ranks(storage, Notice::Waiting { left: storage.config.attempt_wait });
        copy_shard(shard, &record, disk)?;
    }
    let copy = CheckpointKey::new(key.step, &record.attempt);
    if let Gathered::Complete(complete) = gather(disk, &copy, &record.savers)? {
        complete.seal(disk)?;
    }
    let named = Named { attempt: Some(record.attempt.number), ..named };
    Ok(Some(Request { target: Target::Rollback(named), ..request }))
}

/// The checkpoint of the run's history that `branch` descends from, if the records on `disk` show it.
fn fork(disk: &dyn Tier, attempts: &Attempts, mut branch: AttemptRef) -> Option<Parent> {
    loop {
        let names = [aside_file(&branch), attempt_file(branch.number)];
        let mut records =
            names.iter().filter_map(|name| attempt::read_file(disk, name, branch.number).ok());
        let parent = records.find(|(record, _)| record.attempt == branch)?.0.parent?;
        if attempts.find_or_rebuild(&parent.key().attempt).is_some() {
            return Some(parent);
        }
        branch = parent.attempt;
    }
}

/// Stores `shard` as one of the attempt `to`. Its manifest changes only in the identity.
fn copy_shard(shard: &ShardReader, to: &AttemptRecord, disk: &dyn Tier) -> Result<()> {
    let old = &shard.manifest().identity;
    let new = Identity { run_id: to.run_id, attempt: to.attempt, ..old.clone() };
    let json = |identity: &Identity| {
        serde_json::to_string(identity).map_err(|e| Error::Bug(format!("manifest: {e}")))
    };
    let body = record::body(shard.manifest_bytes());
    let body = String::from_utf8_lossy(&body).replacen(&json(old)?, &json(&new)?, 1);
    let receipt = disk.put(&new.key().file(&new.payload_name()), &shard.payload())?;
    publish_shard(disk, &new, &record::seal(body.as_bytes()), receipt)
}
