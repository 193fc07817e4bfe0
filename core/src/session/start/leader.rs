//! How the leader records an attempt, after it has chosen the checkpoint to resume from (`choice`).
//!
//! # Invariants
//!
//! - If retention deletes the target of a rollback at the same moment, the rollback is withdrawn and
//!   abandons nothing.
//! - A start that abandons checkpoints fails unless the bucket or the leader's disk takes its record. With a
//!   record in RAM alone, a power cut would bring those checkpoints back.
//! - What a start abandons is set aside and logged only after its record is written.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use super::{
    KnownReplicas, StartOptions,
    around::LeaderView,
    choice::{Choice, choose},
    without_peers::has_had_peers,
};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts, StartInfo},
        commit::TierListing,
        nodes::marked_on_peers,
        resume_point::{ResumePoint, ResumeRequest, answering, complete_before, lineage_of},
        seal_notes::SealNotes,
        survey::{InBucket, in_bucket, survey},
    },
    cluster::{ANSWER_WITHIN, inventory::Inventory, notice::delete_pointers},
    error::{Error, Result},
    format::{
        paths::{ATTEMPTS, CheckpointKey, ranks},
        record,
    },
    ids::{AttemptRef, Id, Rank},
    session::context::RankStorage,
    tier::{
        Tier, TierKind,
        disk::DiskTier,
        fallback::{FallbackTier, is_broken},
        retry::RetryTier,
    },
    util::sys::host,
};

/// The record that the leader already made for this resume decision, if the answer was lost together
/// with the agent that made it. If a tier does not answer, returns `None`: the decision that follows
/// meets the same error and reports it with its hint.
pub(super) fn own_record(storage: &RankStorage, decision: u32) -> Option<AttemptRecord> {
    let attempts = Attempts::load(&[&*storage.disk]).ok()?;
    let newest = attempts.newest()?;
    let ours = newest.attempt.id == storage.start && newest.decision == decision;
    let rank = Rank(storage.config.rank);
    let claimed = attempt::is_claimed_by(&*storage.disk, &newest.attempt, rank, &storage.nonce);
    (ours && claimed.is_ok_and(|ours| ours)).then(|| newest.clone())
}

/// The leader chooses the resume point and records the attempt. Returns also what it saw on other
/// nodes.
pub(super) fn record_decision(
    storage: &RankStorage,
    options: &StartOptions,
    decision: u32,
) -> Result<(AttemptRecord, KnownReplicas)> {
    let (around, choice) = choose(storage, options, decision)?;
    let Choice {
        attempts,
        decided,
        mut restorable,
        absent_run,
        numbers_used,
        is_deleted,
        deleted_step,
        goes_back,
        takes_newest,
        identity,
        conflict,
        ..
    } = choice;
    let rollback = deleted_step.as_ref().and_then(|step| step.rollback(options));
    let options = &rollback.unwrap_or_else(|| options.fresh_if(is_deleted));
    let is_only_in_memory = is_only_in_memory(storage, options, &decided);
    attempts.keep_copied(&around.deciding())?;
    if conflict.is_none() {
        keep_records(&attempts, &around.durable_first(), &around.own())?;
    }
    let (tiers, replaces) = (around.nearest_first(), options.replaces().is_some());
    let parent = decided.parent.map(|parent| parent.key());
    let mut seen = match around.inventory.as_ref().zip(around.remotes.as_ref()) {
        Some((inventory, [other_rams, _])) => {
            let rams = [&*storage.ram, other_rams as &dyn Tier];
            let on_peers = marked_on_peers(&rams)?;
            // Replicas may have failed for several steps.
            let mut before = parent.clone().filter(|parent| !on_peers.contains(parent));
            while let Some(later) = before.take_if(|key| !on_peers.contains(key)) {
                if on_peers.first().is_some_and(|oldest| *oldest < later) {
                    before = complete_before(&tiers, &attempts, &later, &mut restorable)?;
                }
            }
            let places =
                parent.filter(|_| !options.fresh).map(|key| places(storage, inventory, &key));
            KnownReplicas {
                fallback: before,
                holders: inventory.ram_holders(),
                places: places.transpose()?.unwrap_or_default(),
                inventory: Some(inventory.clone()),
                ..KnownReplicas::default()
            }
        }
        None => KnownReplicas::default(),
    };
    let found = decided.clone();
    let decided = if options.fresh { ResumePoint { parent: None, ..decided } } else { decided };
    let newest = attempts.newest();
    let mut draft = AttemptRecord {
        format: record::FORMAT,
        required_features: AttemptRecord::features(&storage.config.savers),
        run_id: newest.map(|r| r.run_id).or(absent_run).map_or_else(Id::random, Ok)?,
        attempt: AttemptRef {
            number: newest.map_or(0, |r| r.attempt.number).max(numbers_used) + 1,
            id: storage.start,
        },
        decision,
        parent: decided.parent,
        parent_in_bucket: parent_in_bucket(&around, &decided),
        rollback: options.rollback || (options.fresh && decided.has_history),
        withdraws: None,
        replaces,
        savers: storage.config.savers.clone(),
        replicated: !storage.config.replicated.is_empty(),
        never_skips: storage.config.never_skips,
        host: host(),
        pid: std::process::id(),
        created_unix_ms: storage.clock.unix_ms(),
        passed_over: decided.passed_over,
        summary: None,
    };
    // Release 0.1 refuses a run that has a summary.
    let may_have_older = around.inventory.as_ref().is_some_and(|all| all.may_have_older);
    if attempts.is_summary_due()
        && conflict.is_none()
        && !may_have_older
        && !storage.has_older_trainer.load(Ordering::Relaxed)
    {
        attempts
            .summarize(&survey(&answering(&tiers, &options.wish, &mut Vec::new())?)?, &mut draft);
    }
    storage.check_closed()?;
    storage.ownership.confirm()?;
    let may_stay_in_ram =
        storage.peers.is_some() && around.bucket.is_none() && !storage.config.is_bucket_only();
    let mut info = StartInfo { job: identity.job, ..StartInfo::default() };
    if storage.peers.is_some() {
        info.knew = attempts.newest_first().take(StartInfo::KNEW_MAX).collect();
    }
    // A start without its agent does not see the steps of other nodes either.
    if storage.peers.is_some() || has_had_peers(storage) {
        info.took_newest = takes_newest && !goes_back;
    }
    let record = match (draft.rollback || goes_back) && may_stay_in_ram {
        true => create_on_disk(storage, &info, draft)?,
        false => info.create(&around.deciding(), draft)?,
    };
    let resumed = record.parent.map(|parent| parent.key());
    if let Some(previous) = newest.filter(|_| !storage.config.is_bucket_only()) {
        let notes = |attempt| SealNotes::new(&storage.config, attempt);
        notes(record.attempt).renew(&notes(previous.attempt), resumed.as_ref());
    }
    if let Some((deleted, resumed)) = deleted_step.zip(resumed) {
        deleted.report(storage, &resumed);
    }
    let step = found.parent.map(|parent| parent.step);
    let path = storage.config.destination.display();
    if is_deleted && step.is_some() {
        let text = format!("{path} was deleted: this job does not resume from what is left in RAM");
        storage.event_log.warn("deleted", None, text);
    }
    if let Some(step) = step.filter(|_| is_only_in_memory) {
        let text = format!(
            "{path} did not exist or was empty, but this machine's memory still has the run: it resumes \
             from step {step}. To start over at step 0, use Checkpointer(..., fresh=True)"
        );
        storage.event_log.warn("only_in_memory", Some(step), text);
    }
    identity.warning.into_iter().for_each(|text| storage.event_log.warn("other_job", step, text));
    report_choice(&around, options, &attempts, &found);
    if let Some((peers, inventory)) = storage.peers.as_ref().zip(around.inventory.as_ref())
        && is_deleted
    {
        delete_pointers(peers, inventory, &*storage.disk);
    }
    if let Some(conflict) = conflict {
        let around = conflict.enforce(around, &options.wish)?;
        keep_records(&around.attempts(&options.wish)?, &around.durable_first(), &around.own())?;
        seen.inventory = around.inventory.clone();
    }
    Ok((record, seen))
}

/// Reports what the user may not expect of a start that is recorded. `found` is what the run had.
fn report_choice(
    around: &LeaderView<'_>,
    options: &StartOptions,
    attempts: &Attempts,
    found: &ResumePoint,
) {
    let storage = around.storage;
    if let Err(e) = report_parent(storage, options, &around.deciding(), attempts, found) {
        // The check only gives advice, so its failure must not stop the resume.
        tracing::warn!("could not check whether older steps have NaN or infinity: {}", e.chain());
    }
    if !options.fresh {
        report_savers(storage, found);
    }
    for why in &found.passed_over {
        storage.event_log.warn("passed_over", None, format!("the restore skipped {why}"));
    }
}

/// Creates a record on this node's disk. If the disk refuses it, RAM does not get it either.
fn create_on_disk(
    storage: &RankStorage,
    info: &StartInfo,
    draft: AttemptRecord,
) -> Result<AttemptRecord> {
    let config = &storage.config;
    let disk = RetryTier::new(DiskTier::reader(&config.home()), storage.clock.clone());
    let disk = FallbackTier::new(disk, &config.ram_dir()).into_disk();
    disk.and_then(|disk| info.create(&[&disk, &*storage.ram], draft)).map_err(|e| {
        if !is_broken(&e) {
            return e;
        }
        let message = format!(
            "this job would abandon steps of {}, but the disk of {} cannot record that, so they \
             would return after a power cut. Repair that disk, or run rank {} on another node: {}",
            config.destination.display(),
            storage.peers.as_ref().map_or_else(host, |peers| peers.network.me()),
            config.leader(),
            e.chain()
        );
        Error::invalid(message)
    })
}

/// Withdraws the rollback `record`, because its target checkpoint is gone. No rank has followed it yet.
/// The new record, which says so, does not lead the lineage. It has the same parent as the attempt
/// before the rollback, so that checkpoint stays pinned.
pub(super) fn withdraw(
    storage: &RankStorage,
    request: &ResumeRequest,
    record: &AttemptRecord,
) -> Result<()> {
    let around = LeaderView::find(storage, request, ANSWER_WITHIN)?;
    let attempts = around.attempts(request)?;
    let before = attempts.records().iter().rev().find(|r| r.attempt.number < record.attempt.number);
    let number = record.attempt.number + 1;
    let draft = AttemptRecord {
        attempt: AttemptRef { number, ..record.attempt },
        parent: before.and_then(|before| before.parent),
        parent_in_bucket: None,
        rollback: false,
        withdraws: Some(record.attempt.number),
        created_unix_ms: storage.clock.unix_ms(),
        passed_over: vec![format!(
            "the rollback of {}: its target checkpoint is gone",
            record.attempt
        )],
        required_features: AttemptRecord::features(&record.savers),
        summary: None,
        ..record.clone()
    };
    storage.check_closed()?;
    // If this number is taken, another start of the job has begun. Do not end that one for this.
    let text = match attempt::create_once(&around.deciding(), &draft)? {
        true => "is withdrawn because its target checkpoint is gone: the run abandons no step",
        false => "could not be withdrawn because another start came after it",
    };
    let parent = record.parent.map(|parent| parent.step);
    storage.event_log.warn(
        "withdrawn",
        parent,
        format!("the rollback of {} {text}", record.attempt),
    );
    Ok(())
}

/// Withdraws a rollback whose leader, on this host, died before it could withdraw it.
pub(super) fn withdraw_dead(storage: &RankStorage, request: &ResumeRequest) -> Result<()> {
    let Some(record) = Attempts::load(&[&*storage.disk])?.newest().cloned() else { return Ok(()) };
    let Some(parent) = record.parent.filter(|_| record.rollback && record.host == host()) else {
        return Ok(());
    };
    // The leader of that attempt. It may be another rank than now, if other ranks save now.
    let leader = record.savers.first().copied().unwrap_or(storage.config.leader());
    if attempt::is_claimed(&*storage.disk, &record.attempt, Rank(leader))? {
        return Ok(());
    }
    let tiers = [Some(&storage.disk), Some(&storage.ram), storage.bucket.as_ref()];
    let is_deleted = |tier: &&Arc<dyn Tier>| {
        TierListing::of(&***tier, &parent.key()).is_ok_and(|listing| listing.deleted)
    };
    if tiers.into_iter().flatten().any(|tier| is_deleted(&tier)) {
        withdraw(storage, request, &record)?;
    }
    Ok(())
}

/// How much of the chosen checkpoint the bucket has, if there are both.
fn parent_in_bucket(around: &LeaderView<'_>, decided: &ResumePoint) -> Option<InBucket> {
    let key = around.storage.bucket.as_ref().and(decided.parent)?.key();
    let seen = around.bucket.and_then(|bucket| in_bucket(bucket, &key, &decided.savers).ok());
    Some(seen.unwrap_or(InBucket::Incomplete))
}

/// For each rank, where its shard of `key` is, on this node and on others.
fn places(
    storage: &RankStorage,
    inventory: &Inventory,
    key: &CheckpointKey,
) -> Result<BTreeMap<u32, Vec<(String, TierKind)>>> {
    let Some(peers) = &storage.peers else { return Ok(BTreeMap::new()) };
    let me = peers.network.me();
    let mut places: BTreeMap<u32, Vec<(String, TierKind)>> = BTreeMap::new();
    for (kind, tier) in [(TierKind::Ram, &storage.ram), (TierKind::Disk, &storage.disk)] {
        for rank in TierListing::of(&**tier, key)?.manifests {
            places.entry(rank.0).or_default().push((me.clone(), kind));
        }
    }
    for (rank, others) in inventory.places(key) {
        places.entry(rank).or_default().extend(others);
    }
    Ok(places)
}

/// Copies what other nodes know about the run's attempts to the tiers of this node.
fn keep_records(attempts: &Attempts, all: &[&dyn Tier], own: &[&dyn Tier]) -> Result<()> {
    if all.len() == own.len() {
        return Ok(());
    }
    for record in attempts.records() {
        let (_, bytes) = attempt::read(all, record.attempt.number)?;
        own.iter().try_for_each(|tier| attempt::keep(*tier, record, &bytes))?;
    }
    let joined = attempts.joined().iter();
    joined.copied().try_for_each(|number| attempt::join_number(own[0], number))
}

/// Whether only this machine's memory has the run, because a person has deleted its directory. With other
/// nodes an empty directory is normal: every replacement node has one.
fn is_only_in_memory(storage: &RankStorage, options: &StartOptions, decided: &ResumePoint) -> bool {
    let Some(parent) = decided.parent.filter(|_| storage.peers.is_none() && !options.fresh) else {
        return false;
    };
    let is_empty = |tier: &Arc<dyn Tier>| {
        tier.list(ATTEMPTS).is_ok_and(|names| names.is_empty())
            && TierListing::of(&**tier, &parent.key()).is_ok_and(|found| found.manifests.is_empty())
    };
    is_empty(&storage.disk) && storage.bucket.iter().all(is_empty)
}

/// Warns about a start that the user may not want: a fresh start of a run that has checkpoints, or a
/// resume from a checkpoint with NaN or infinity. The event says how to go back.
fn report_parent(
    storage: &RankStorage,
    options: &StartOptions,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    decided: &ResumePoint,
) -> Result<()> {
    let Some(parent) = decided.parent else { return Ok(()) };
    let (step, attempt, key) = (parent.step, parent.attempt.number, parent.key());
    if options.fresh {
        let text = format!(
            "the run starts over: step {step} and all older steps stay until `tierkeep gc \
             --abandoned`; to go back, call restore(state, step={step}, attempt={attempt}, \
             rollback=True)"
        );
        storage.event_log.warn("fresh", Some(step), text);
        return Ok(());
    }
    let is_bad =
        |tier: &&dyn Tier| TierListing::of(*tier, &key).is_ok_and(|found| found.non_finite);
    if !tiers.iter().any(is_bad) {
        return Ok(());
    }
    let found = survey(tiers)?;
    let lineage = lineage_of(tiers, &found, attempts)?;
    let good = found.iter().rev().find(|found| {
        let is_complete = found.sealed() && !found.deleted() && !found.non_finite();
        found.key < key && is_complete && lineage.contains(&found.key)
    });
    let way_out = good.map_or("all older steps have them too".into(), |good| {
        let step = good.key.step.0;
        format!(
            "to go back to the newest step without them, call restore(state, step={step}, \
             rollback=True)"
        )
    });
    let text = format!("the run resumes from step {step}, which has NaN or infinity: {way_out}");
    storage.event_log.warn("non_finite", Some(step), text);
    Ok(())
}

/// Reports that other ranks save now than those that saved the checkpoint. Sharded tensors are put
/// together from all shards. Other values come from the nearest rank.
fn report_savers(storage: &RankStorage, decided: &ResumePoint) {
    let Some(parent) = decided.parent.filter(|_| decided.savers != storage.config.savers) else {
        return;
    };
    let (theirs, ours) = (&decided.savers, &storage.config.savers);
    let text = format!(
        "{} was saved by {} ranks ({}), and this job saves from {} ({}): tierkeep reassembles \
         sharded tensors, and each rank takes the other values from the nearest rank of the \
         checkpoint",
        parent.key(),
        theirs.len(),
        ranks(theirs),
        ours.len(),
        ranks(ours)
    );
    storage.event_log.warn("other_ranks", Some(parent.step), text);
}
