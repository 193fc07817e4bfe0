//! How the leader records an attempt, after it has chosen the checkpoint to resume from (`choice`).
//!
//! # Invariants
//!
//! - If retention deletes the target of a rollback at the same moment, the rollback is withdrawn and
//!   abandons nothing.
//! - A start that abandons checkpoints fails unless the bucket or the leader's disk takes its record. With a
//!   record in RAM alone, a power cut would bring those checkpoints back.
//! - What a start abandons is set aside and logged only after its record is written.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    KnownReplicas,
    choice::{Choice, Round, choose, choose_once},
    rescue::decisions_of,
    revive::revive,
};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts, Durable, StartInfo},
        commit::TierListing,
        nodes::marked_on_peers,
        resume::{Checked, Facts, Fallback, OtherNodes, Plan, Refusal, Request, Target},
        resume_point::{complete_before, lineage_of},
        seal_notes::SealNotes,
        survey::{InBucket, in_bucket, survey},
    },
    cluster::{ANSWER_WITHIN, inventory::Inventory, notice::delete_pointers},
    error::{Error, Result, advice},
    format::{
        paths::{CheckpointKey, ranks},
        record,
    },
    ids::{AttemptRef, Id, Rank},
    session::context::RankStorage,
    tier::{
        Tier, TierKind,
        disk::DiskTier,
        fallback::{FallbackTier, is_broken},
        object::identity::store_of,
        retry::RetryTier,
    },
    util::events::Event,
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
    request: Request,
    decision: u32,
) -> Result<Result<(AttemptRecord, KnownReplicas), Refusal>> {
    let mut chosen = choose_once(storage, request, decision);
    if chosen.as_ref().is_err_and(Error::is_not_found)
        && let Some(copy) = revive(storage, request, decision)?
    {
        chosen = choose(storage, copy, decision);
    }
    let mut choice = match chosen? {
        Ok(choice) => choice,
        Err(why) => return Ok(Err(why)),
    };
    choice.facts.attempts.keep_copied(&choice.round.deciding())?;
    if choice.facts.conflict.is_none() {
        keep_records(&choice.round, &choice.facts.attempts)?;
    }
    let mut seen = known_replicas(&mut choice)?;
    let record = create_record(&choice, decision)?;
    let Choice { round, facts, plan, .. } = choice;
    if facts.shared_ram.as_ref().is_some_and(|shared| shared.in_place.is_some()) {
        // The next start must ask all nodes for the parent, even if no other rank joins this one.
        decisions_of(storage, &record).topology.record_several_nodes()?;
    }
    if let Some(previous) = facts.attempts.newest()
        && !storage.config.is_bucket_only()
    {
        let notes = |attempt| SealNotes::new(&storage.config, attempt);
        let resumed = record.parent.map(|parent| parent.key());
        notes(record.attempt).renew(&notes(previous.attempt), resumed.as_ref());
    }
    report(&round, &facts, &plan);
    if let Some(answers) = &round.answers
        && plan.is_deleted
    {
        delete_pointers(&answers.peers, &answers.inventory, &*storage.disk);
    }
    if let Some(conflict) = &facts.conflict {
        let round = round.set_all_aside(conflict)?;
        keep_records(&round, &round.sources().attempts()?)?;
        seen.inventory = round.inventory().cloned();
    }
    Ok(Ok((record, seen)))
}

fn known_replicas(Choice { round, facts, plan, .. }: &mut Choice<'_>) -> Result<KnownReplicas> {
    let Some(answers) = &round.answers else { return Ok(KnownReplicas::default()) };
    let storage = round.storage;
    let inventory = &answers.inventory;
    let tiers = round.sources().tiers;
    let on_peers = marked_on_peers(&[&*storage.ram, answers.tiers()[0]])?;
    // Replicas may have failed for several steps.
    let mut before = plan.found.key().filter(|parent| !on_peers.contains(parent));
    while let Some(later) = before.take_if(|key| !on_peers.contains(key)) {
        if on_peers.first().is_some_and(|oldest| *oldest < later) {
            before = complete_before(&tiers, &facts.attempts, &later, &mut facts.restorable)?;
        }
    }
    let places = plan.parent().map(|parent| places(storage, inventory, &parent.key()));
    Ok(KnownReplicas {
        fallback: before,
        holders: ram_holders(storage, inventory)?,
        places: places.transpose()?.unwrap_or_default(),
        inventory: Some(inventory.clone()),
        ..KnownReplicas::default()
    })
}

/// For each rank, the nodes that have a shard of it in RAM. The inventory has only the other nodes.
fn ram_holders(storage: &RankStorage, inventory: &Inventory) -> Result<BTreeMap<u32, Vec<String>>> {
    let mut holders = inventory.ram_holders();
    let Some(me) = storage.peers.as_ref().map(|peers| peers.network.me()) else {
        return Ok(holders);
    };
    for found in survey(&[&*storage.ram])? {
        for rank in &found.listings[0].manifests {
            let nodes = holders.entry(rank.0).or_default();
            if !nodes.contains(&me) {
                nodes.push(me.clone());
            }
        }
    }
    Ok(holders)
}

fn create_record(
    Choice { round, facts, plan, highest, rollbacks, skip }: &Choice<'_>,
    decision: u32,
) -> Result<AttemptRecord> {
    let storage = round.storage;
    let sources = round.sources();
    let attempts = &facts.attempts;
    let config = &storage.config;
    let bucket = sources.bucket();
    let parent_in_bucket = storage.bucket.as_ref().and(plan.parent()).map(|parent| {
        let seen =
            bucket.and_then(|bucket| in_bucket(bucket, &parent.key(), &plan.found.savers).ok());
        seen.unwrap_or(InBucket::Incomplete)
    });
    // A new run inherits no settings from a deleted one.
    let earlier = if plan.is_deleted { &Attempts::default() } else { attempts };
    let retention = earlier.retention_with(&config.retention(), config.keeps_steps_on_disk());
    let in_force = config.in_force(Some(&retention));
    let mut draft = AttemptRecord {
        format: record::FORMAT,
        required_features: AttemptRecord::features(&config.savers),
        run_id: facts.run().0.map_or_else(Id::random, Ok)?,
        attempt: AttemptRef { number: highest + 1, id: storage.start },
        decision,
        parent: plan.parent(),
        parent_in_bucket,
        rollback: matches!(plan.target, Target::Rollback(_))
            || (plan.target == Target::Fresh && facts.has_history()),
        withdraws: None,
        replaces: matches!(plan.target, Target::Replace(_)),
        savers: config.savers.clone(),
        replicated: !config.replicated.is_empty(),
        never_skips: config.never_skips,
        retention: Some(retention),
        host: host(),
        pid: std::process::id(),
        created_unix_ms: storage.clock.unix_ms(),
        skipped: plan.reasons(ToString::to_string),
        summary: None,
        start: None,
    };
    if attempts.is_summary_due() && facts.conflict.is_none() {
        attempts.summarize(&survey(&sources.tiers)?, &mut draft);
    }
    storage.check_closed()?;
    storage.ownership.confirm()?;
    let known = if storage.peers.is_some() { StartInfo::KNEW_MAX } else { 0 };
    let own_agents =
        storage.peers.iter().filter(|_| storage.has_job_agent && config.bucket.is_some());
    draft.start = Some(StartInfo {
        job: plan.job.clone(),
        url: config.bucket.as_ref().map(|bucket| bucket.url.clone()),
        destination: config.bucket.as_ref().and(config.destination.to_str()).map(Into::into),
        store: config.bucket.as_ref().and_then(|bucket| store_of(&bucket.url, &bucket.options)),
        uid: config.bucket.as_ref().map(|_| crate::util::user_dir::acting_user()),
        hosts: own_agents.flat_map(|peers| peers.network.nodes()).map(|node| node.name).collect(),
        removal: None,
        disk_keeps: Some(in_force.disk_rules().into()),
        bucket_keeps: in_force.bucket_rules().map(Into::into),
        knew: attempts.newest_first().take(known).collect(),
        took_newest: plan.takes_newest,
        stop: plan.stop,
        non_finite: plan.non_finite,
        rollbacks: Some(rollbacks.clone()),
        skip: *skip,
        without_bucket: storage.bucket.is_some() && bucket.is_none(),
    });
    let may_stay_in_ram = storage.peers.is_some() && bucket.is_none() && !config.is_bucket_only();
    if draft.rollback && !plan.takes_newest && may_stay_in_ram {
        create_on_disk(storage, draft)
    } else {
        let durable = Durable::of_record(&draft, config, &*storage.disk, storage.peers.is_some());
        attempt::create(durable, &round.deciding(), draft)
    }
}

/// Reports what the user may not expect of a start that is recorded.
fn report(round: &Round<'_>, facts: &Facts, plan: &Plan) {
    let storage = round.storage;
    for warning in &plan.warnings {
        storage.event_log.report(warning.clone());
    }
    if plan.is_deleted {
        let path = storage.config.destination.display();
        storage.event_log.info("deleted", None, format!("{path} was deleted, so a new run begins"));
    } else if let Err(e) = report_parent(storage, plan, &round.deciding(), &facts.attempts) {
        // The check only gives advice, so its failure must not stop the resume.
        tracing::warn!("could not check whether older steps have NaN or infinity: {}", e.chain());
    }
    if plan.target != Target::Fresh {
        report_savers(storage, &plan.found);
    }
    if !plan.skipped.is_empty() {
        let reasons = plan.reasons(ToString::to_string);
        let text = format!("the restore skipped {}", reasons.join(". It also skipped "));
        let kind = if facts.conflict.is_some() { "other_history" } else { "passed_over" };
        storage.event_log.warn(kind, None, text);
    }
}

/// Creates a record on this node's disk. If the disk refuses it, RAM does not get it either.
fn create_on_disk(storage: &RankStorage, draft: AttemptRecord) -> Result<AttemptRecord> {
    let config = &storage.config;
    let disk = RetryTier::new(DiskTier::reader(&config.home()), storage.clock.clone());
    let disk = FallbackTier::new(disk, &config.ram_dir()).into_disk();
    disk.and_then(|disk| attempt::create(Durable::Now, &[&disk, &*storage.ram], draft)).map_err(|e| {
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
    fallback: Fallback,
    record: &AttemptRecord,
) -> Result<()> {
    let round = Round::ask(storage, fallback, record.decision, ANSWER_WITHIN)?;
    let attempts = round.sources().attempts()?;
    let before = attempts.records().iter().rev().find(|r| r.attempt.number < record.attempt.number);
    let number = record.attempt.number + 1;
    let draft = AttemptRecord {
        attempt: AttemptRef { number, ..record.attempt },
        parent: before.and_then(|before| before.parent),
        parent_in_bucket: None,
        rollback: false,
        withdraws: Some(record.attempt.number),
        created_unix_ms: storage.clock.unix_ms(),
        skipped: vec![format!("the rollback of {}: its target checkpoint is gone", record.attempt)],
        required_features: AttemptRecord::features(&record.savers),
        summary: None,
        start: None,
        ..record.clone()
    };
    storage.check_closed()?;
    // If this number is taken, another start of the job has begun. Do not end that one for this.
    let text = if attempt::create_once(&round.deciding(), &draft)? {
        "is withdrawn because its target checkpoint is gone: the run abandons no step"
    } else {
        "could not be withdrawn because another start came after it"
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
pub(super) fn withdraw_dead(storage: &RankStorage, fallback: Fallback) -> Result<()> {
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
        withdraw(storage, fallback, &record)?;
    }
    Ok(())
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
fn keep_records(round: &Round<'_>, attempts: &Attempts) -> Result<()> {
    let all = round.sources().durable_first();
    let own = round.own();
    if all.len() == round.sources().own.len() {
        return Ok(());
    }
    for record in attempts.records() {
        let bytes = match attempts.stored.get(&record.attempt) {
            Some(bytes) => bytes.clone(),
            None => attempt::read(&all, record.attempt.number)?.1,
        };
        own.iter().try_for_each(|tier| attempt::keep(*tier, record, &bytes))?;
    }
    let joined = attempts.joined().iter();
    joined.copied().try_for_each(|number| attempt::join_number(own[0], number))
}

/// Warns about a start that the user may not want: a fresh start of a run that has checkpoints, or a
/// resume from a checkpoint with NaN or infinity. The event says how to go back.
fn report_parent(
    storage: &RankStorage,
    plan: &Plan,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
) -> Result<()> {
    let Some(parent) = plan.found.parent else { return Ok(()) };
    let step = parent.step;
    let attempt = parent.attempt.number;
    let key = parent.key();
    if plan.target == Target::Fresh {
        // After a rollback to a step that only the trainer has, the job does not start over.
        let is_native = plan.warnings.iter().any(|it| it.kind == "rollback");
        let what = if is_native { "keeps none of its own steps" } else { "starts over" };
        let text = format!(
            "the run {what}: step {step} and all older steps stay until `tierkeep gc \
             --abandoned`; to go back, use {}",
            advice::copy(Some(step), Some(attempt))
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
    let go_back = good.map(|good| good.key.step.0);
    let way_out = match go_back {
        Some(_) => "to go back to the newest step without them, use",
        None => "all older steps have them too",
    };
    let text = format!("the run resumes from step {step}, which has NaN or infinity: {way_out}");
    storage.event_log.report(Event { go_back, ..Event::warning("non_finite", Some(step), text) });
    Ok(())
}

/// Reports that other ranks save now than those that saved the checkpoint. Sharded tensors are put
/// together from all shards. Other values come from the nearest rank.
fn report_savers(storage: &RankStorage, decided: &Checked) {
    let Some(parent) = decided.parent.filter(|_| decided.savers != storage.config.savers) else {
        return;
    };
    let theirs = &decided.savers;
    let ours = &storage.config.savers;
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
    storage.event_log.info("other_ranks", Some(parent.step), text);
}
