//! How the leader chooses the checkpoint that an attempt resumes from, and records the attempt.
//!
//! # Invariants
//!
//! - Every tier and every live agent was asked. The leader waits for nodes that do not answer, unless
//!   the others prove that nothing newer was reported as durable (`silent`).
//! - It also waits for nodes that may have shards of a newer complete checkpoint (`at_risk`).
//! - Only a rollback resumes from a checkpoint that is not the newest. Without a rollback the newer
//!   ones would not be abandoned, and still the first save would reuse their slots.
//! - If retention deletes the target of a rollback at the same moment, the rollback is withdrawn and
//!   abandons nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    KnownReplicas, StartOptions,
    at_risk::{AtRisk, Attendance},
    other_job, rescue,
    silent::Answering,
    waiting::Waiting,
};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        commit::TierListing,
        nodes::{Roster, marked_on_peers},
        resume_point::{
            ResumePoint, ResumeRequest, Wholes, answering, decide, decide_before, decide_once,
            lineage_of, whole_before,
        },
        survey::{InBucket, in_bucket, survey},
    },
    cluster::{
        ANSWER_WITHIN, Peers,
        inventory::{Inventory, PeersTier},
    },
    error::{Error, Hint, Result},
    format::{
        paths::{CheckpointKey, ranks},
        record,
    },
    ids::{AttemptRef, Id, Rank},
    session::context::RankStorage,
    tier::{Tier, TierKind},
    util::sys::host,
};

/// How long a node may take at first to say what it has. Most often the others prove that a slower one is
/// not needed. If they do not, it is asked again and gets more time.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// All tiers that a resume decision reads.
struct Around<'a> {
    storage: &'a RankStorage,
    /// RAM and disks of the other nodes, if there are any.
    remotes: Vec<PeersTier>,
    inventory: Option<Arc<Inventory>>,
    bucket: Option<&'a dyn Tier>,
    /// Tiers and nodes that do not answer, if the caller goes on without them.
    silent: Vec<String>,
    /// Checkpoints that are known to be complete, because [`suffice`] has checked them.
    wholes: Wholes,
    nodes: Attendance,
}

impl<'a> Around<'a> {
    fn find(
        storage: &'a RankStorage,
        wish: &ResumeRequest,
        waiting: &mut Waiting<'_>,
    ) -> Result<Self> {
        let mut silent = Vec::new();
        let (mut remotes, mut inventory, mut wholes, mut nodes) = Default::default();
        if let Some(peers) = &storage.peers {
            let found;
            (found, wholes, nodes) = elsewhere(storage, peers, wish, waiting, &mut silent)?;
            (remotes, inventory) = (PeersTier::both(&found).into(), Some(found));
        }
        let bucket = answering_bucket(storage, wish, &mut silent)?;
        Ok(Self { storage, remotes, inventory, bucket, silent, wholes, nodes })
    }

    /// The newest complete checkpoint that `decided` skips because its shards are on nodes that are away.
    fn at_risk(
        &self,
        wish: &ResumeRequest,
        attempts: &Attempts,
        decided: &ResumePoint,
    ) -> Result<Option<AtRisk>> {
        // Without other nodes, the only evidence is a sealed checkpoint, which the decision names.
        if self.remotes.is_empty() && decided.passed_over.is_empty() {
            return Ok(None);
        }
        let others = match &self.remotes[..] {
            [rams, disks] => Some([rams as &dyn Tier, disks]),
            _ => None,
        };
        let chosen = decided.parent.map(|parent| parent.key());
        let own = self.own();
        AtRisk::find(
            &answering(&own, wish, &mut Vec::new())?,
            others,
            attempts,
            &self.nodes,
            chosen.as_ref(),
        )
    }

    fn own(&self) -> [&dyn Tier; 2] {
        [&*self.storage.disk, &*self.storage.ram]
    }

    fn then_far<'b>(&'b self, near: [&'b dyn Tier; 2]) -> Vec<&'b dyn Tier> {
        let far = self.remotes.iter().map(|remote| remote as &dyn Tier);
        near.into_iter().chain(far).chain(self.bucket).collect()
    }

    fn nearest_first(&self) -> Vec<&dyn Tier> {
        self.then_far([&*self.storage.ram, &*self.storage.disk])
    }

    fn durable_first(&self) -> Vec<&dyn Tier> {
        self.then_far(self.own())
    }

    /// The tiers in which attempt records are created. The first one decides. If there is a bucket, it
    /// decides for all clusters that write to it.
    fn deciding(&self) -> Vec<&dyn Tier> {
        self.bucket.into_iter().chain(self.own()).collect()
    }

    /// How much of the chosen checkpoint the bucket has, if there are both.
    fn in_bucket(&self, decided: &ResumePoint) -> Option<InBucket> {
        let key = self.storage.bucket.as_ref().and(decided.parent)?.key();
        let seen = self.bucket.and_then(|bucket| in_bucket(bucket, &key, &decided.savers).ok());
        Some(seen.unwrap_or(InBucket::Incomplete))
    }

    fn attempts(&self, wish: &ResumeRequest) -> Result<Attempts> {
        Attempts::load(&answering(&self.durable_first(), wish, &mut Vec::new())?)
    }
}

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

/// A resume point, and what it was chosen from.
struct Choice<'a> {
    around: Around<'a>,
    attempts: Attempts,
    decided: ResumePoint,
    wholes: Wholes,
}

/// Chooses the resume point from the tiers and nodes that answer.
fn choose<'a>(
    storage: &'a RankStorage,
    how: &StartOptions,
    decision: u32,
    waiting: &mut Waiting<'_>,
) -> Result<Choice<'a>> {
    let mut around = Around::find(storage, &how.wish, waiting)?;
    let mut silent = std::mem::take(&mut around.silent);
    let mut wholes = std::mem::take(&mut around.wholes);
    let mut tiers = around.nearest_first();
    let attempts = around.attempts(&how.wish)?;
    attempts.keep_copied(&around.deciding())?;
    keep_records(&attempts, &around.durable_first(), &around.own())?;
    if rescue::lead(storage, how, decision, &attempts, &mut silent)? {
        tiers.retain(|tier| tier.kind() != TierKind::Ram); // Ranks on other nodes cannot read it.
    }
    let mut decided = match how.replaces() {
        Some(step) => decide_before(&tiers, &*storage.disk, &attempts, step, &mut wholes)?,
        None => decide_once(&tiers, &*storage.disk, &attempts, &how.wish, &mut wholes)?,
    };
    decided.passed_over.splice(0..0, silent);
    let replaces = how.replaces().is_some();
    if how.only_new && !replaces && decided.has_history {
        return Err(Error::invalid(format!(
            "{} already has checkpoints or attempts: a save without a restore before it would \
             start the run over",
            storage.config.destination.display()
        ))
        .with_hint(Hint::RestoreFirst));
    }
    let chosen = how.wish.step.is_some() || how.wish.attempt.is_some();
    if chosen && !how.rollback && !replaces {
        check_newest(storage, &tiers, &attempts, &decided)?;
    }
    Ok(Choice { around, attempts, decided, wholes })
}

/// The leader chooses the resume point and records the attempt. Returns also what it saw on other
/// nodes.
pub(super) fn record_decision(
    storage: &RankStorage,
    how: &StartOptions,
    decision: u32,
) -> Result<(AttemptRecord, KnownReplicas)> {
    let mut waiting = Waiting::new(storage, how.wish.accept_older || how.fresh);
    let Choice { around, attempts, decided, mut wholes } = loop {
        let mut choice = choose(storage, how, decision, &mut waiting)?;
        // These starts say themselves which checkpoints they leave behind.
        if how.fresh || how.rollback || how.only_new {
            break choice;
        }
        let Some(risk) = choice.around.at_risk(&how.wish, &choice.attempts, &choice.decided)?
        else {
            break choice;
        };
        let who = risk.who();
        if waiting.may_skip && risk.has_older() && (waiting.is_late() || !risk.may_appear()) {
            choice.decided.passed_over.insert(0, format!("nodes that do not answer: {who}"));
            break choice;
        }
        if !risk.may_appear() {
            return Err(risk.refusal());
        }
        if waiting.is_over() {
            return Err(risk.advise(&who, |who| waiting.timed_out(who)));
        }
        waiting.pause(&who)?;
    };
    let (tiers, replaces) = (around.nearest_first(), how.replaces().is_some());
    let parent = decided.parent.map(|parent| parent.key());
    let seen = match &around.inventory {
        Some(inventory) => {
            let rams = [&*storage.ram, &around.remotes[0] as &dyn Tier];
            let on_peers = marked_on_peers(&rams)?;
            // Replicas may have failed for several steps.
            let mut before = parent.clone().filter(|parent| !on_peers.contains(parent));
            while let Some(later) = before.take_if(|key| !on_peers.contains(key)) {
                if on_peers.first().is_some_and(|oldest| *oldest < later) {
                    before = whole_before(&tiers, &attempts, &later, &mut wholes)?;
                }
            }
            let places = parent.filter(|_| !how.fresh).map(|key| places(storage, inventory, &key));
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
    if let Err(e) = report_parent(storage, how, &around.deciding(), &attempts, &decided) {
        // The check only gives advice, so its failure must not stop the resume.
        tracing::warn!("could not check whether older steps have NaN or infinity: {}", e.chain());
    }
    let decided = if how.fresh { ResumePoint { parent: None, ..decided } } else { decided };
    report_savers(storage, &decided);
    for why in &decided.passed_over {
        storage.observer.warn("passed_over", None, format!("the restore skipped {why}"));
    }
    let newest = attempts.newest();
    let mut draft = AttemptRecord {
        format: record::FORMAT,
        required_features: AttemptRecord::features(&storage.config.savers),
        run_id: newest.map_or_else(Id::random, |r| Ok(r.run_id))?,
        attempt: AttemptRef {
            number: newest.map_or(0, |r| r.attempt.number) + 1,
            id: storage.start,
        },
        decision,
        parent: decided.parent,
        parent_in_bucket: around.in_bucket(&decided),
        rollback: how.rollback || (how.fresh && decided.has_history),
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
        && !may_have_older
        && !storage.has_older_trainer.load(Ordering::Relaxed)
    {
        attempts.summarize(&survey(&answering(&tiers, &how.wish, &mut Vec::new())?)?, &mut draft);
    }
    storage.check_closed()?;
    Ok((attempt::create(&around.deciding(), draft)?, seen))
}

/// Withdraws the rollback `record`, because its target checkpoint is gone. No rank has followed it yet.
/// The new record, which says so, does not lead the lineage. It has the same parent as the attempt
/// before the rollback, so that checkpoint stays pinned.
pub(super) fn withdraw(
    storage: &RankStorage,
    wish: &ResumeRequest,
    record: &AttemptRecord,
) -> Result<()> {
    let around = Around::find(storage, wish, &mut Waiting::new(storage, wish.accept_older))?;
    let attempts = around.attempts(wish)?;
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
    storage.observer.warn(
        "withdrawn",
        parent,
        format!("the rollback of {} {text}", record.attempt),
    );
    Ok(())
}

/// Withdraws a rollback whose leader, on this host, died before it could withdraw it.
pub(super) fn withdraw_dead(storage: &RankStorage, wish: &ResumeRequest) -> Result<()> {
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
        withdraw(storage, wish, &record)?;
    }
    Ok(())
}

/// The bucket, if there is one and it answers.
fn answering_bucket<'a>(
    storage: &'a RankStorage,
    wish: &ResumeRequest,
    passed_over: &mut Vec<String>,
) -> Result<Option<&'a dyn Tier>> {
    let Some(bucket) = &storage.bucket else { return Ok(None) };
    Ok(answering(&[&**bucket], wish, passed_over)?.first().copied())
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

/// What all live agents have, and the checkpoints that were found complete there. Waits for live
/// agents that do not answer and for missing nodes of the last attempt, because they may have a newer
/// checkpoint.
fn elsewhere(
    storage: &RankStorage,
    peers: &Peers,
    wish: &ResumeRequest,
    waiting: &mut Waiting<'_>,
    passed_over: &mut Vec<String>,
) -> Result<(Arc<Inventory>, Wholes, Attendance)> {
    let begun = storage.clock.monotonic();
    let mut within = FIRST_ANSWER_WITHIN;
    loop {
        let settled = peers.network.is_settled();
        let others: Vec<String> = peers.others().into_iter().map(|node| node.name).collect();
        let (found, silent) = other_job::take_inventory(storage, peers, &others, within)?;
        if storage.clock.monotonic() >= begun + within {
            within = ANSWER_WITHIN.min(2 * within);
        }
        let remotes = PeersTier::both(&found);
        let roster = newest_roster(storage, &remotes)?;
        let seen = found.nodes().iter().cloned().chain([peers.network.me()]);
        let missing =
            roster.as_ref().map(|roster| roster.missing(&seen.collect())).unwrap_or_default();
        let nodes = Attendance { roster, missing };
        let roster = nodes.roster.as_ref();
        let answering = || answering_nodes(storage, (&remotes, found.nodes().len() + 1), roster);
        let mut wholes = Wholes::default();
        let who = match silent.first() {
            Some((node, e)) => format!("{node}: {}", e.chain()),
            None if roster.is_some_and(|roster| roster.may_hide_replicas(nodes.missing.len())) => {
                format!("{} (part of the last start)", nodes.missing.join(", "))
            }
            None if !settled => "agents that gossip has not found yet".into(),
            None => return Ok((found, wholes, nodes)),
        };
        storage.check_closed()?;
        if settled {
            match answering().and_then(|all| all.suffice(wish, waiting.is_late(), &mut wholes)) {
                Ok(None) => {}
                Ok(Some(why)) => {
                    passed_over.push(format!("nodes that do not answer ({who}): {why}"));
                    return Ok((found, wholes, nodes));
                }
                // An agent that answered is gone, or the requested checkpoint is not complete. The
                // others may have it.
                Err(e) => tracing::debug!("the restore needs {who}: {}", e.chain()),
            }
        }
        if waiting.may_skip && waiting.is_late() {
            passed_over.push(format!("nodes that do not answer: {who}"));
            return Ok((found, Wholes::default(), nodes));
        }
        if waiting.is_over() {
            // Only for the message, so a failure here does not replace the error.
            let risk = answering().and_then(|all| {
                let (attempts, newest) = (Attempts::load(&all.tiers)?, ResumeRequest::default());
                let decided = decide_once(&all.tiers, all.marks, &attempts, &newest, &mut wholes)?;
                let chosen = decided.parent.map(|parent| parent.key());
                let others = Some([&remotes[0] as &dyn Tier, &remotes[1]]);
                AtRisk::find(
                    &[&*storage.disk, &*storage.ram],
                    others,
                    &attempts,
                    &nodes,
                    chosen.as_ref(),
                )
            });
            return Err(match risk {
                Ok(Some(risk)) => risk.advise(&who, |who| waiting.timed_out(who)),
                _ => waiting.timed_out(who).with_hint(Hint::AcceptOlder),
            });
        }
        waiting.pause(&who)?;
    }
}

/// The tiers that answer.
fn answering_nodes<'a>(
    storage: &'a RankStorage,
    (remotes, nodes): (&'a [PeersTier; 2], usize),
    roster: Option<&'a Roster>,
) -> Result<Answering<'a>> {
    let bucket = answering_bucket(storage, &ResumeRequest::default(), &mut Vec::new())?;
    let [other_rams, other_disks] = remotes;
    let near: [&dyn Tier; 4] = [&*storage.ram, &*storage.disk, other_rams, other_disks];
    let tiers = near.into_iter().chain(bucket).collect();
    let rams = [&*storage.ram, other_rams as &dyn Tier];
    Ok(Answering { nodes, rams, tiers, marks: &*storage.disk, roster })
}

/// The nodes of the last attempt, as far as the tiers that answer know them.
fn newest_roster(storage: &RankStorage, [rams, disks]: &[PeersTier; 2]) -> Result<Option<Roster>> {
    Roster::newest(&[&*storage.ram, &*storage.disk, rams, disks])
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

/// Fails if the chosen checkpoint is not the newest, because only a rollback may go back.
fn check_newest(
    storage: &RankStorage,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    decided: &ResumePoint,
) -> Result<()> {
    let newest = decide(tiers, &*storage.disk, attempts, &ResumeRequest::default())?.parent;
    match (newest, decided.parent) {
        (Some(newest), Some(chosen)) if newest != chosen => Err(Error::invalid(format!(
            "{} is not the resume point of this run: that is {}",
            chosen.key(),
            newest.key()
        ))
        .with_hint(Hint::Rollback)),
        _ => Ok(()),
    }
}

/// Warns about a start that the user may not want: a fresh start of a run that has checkpoints, or a
/// resume from a checkpoint with NaN or infinity. The event says how to go back.
fn report_parent(
    storage: &RankStorage,
    how: &StartOptions,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    decided: &ResumePoint,
) -> Result<()> {
    let Some(parent) = decided.parent else { return Ok(()) };
    let (step, attempt, key) = (parent.step, parent.attempt.number, parent.key());
    if how.fresh {
        let text = format!(
            "the run starts over: step {step} and all older steps stay until `tierkeep gc \
             --abandoned`; to go back, call restore(state, step={step}, attempt={attempt}, \
             rollback=True)"
        );
        storage.observer.warn("fresh", Some(step), text);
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
        let is_whole = found.sealed() && !found.deleted() && !found.non_finite();
        found.key < key && is_whole && lineage.contains(&found.key)
    });
    let way_out = good.map_or("no older step is free of them".into(), |good| {
        let step = good.key.step.0;
        format!(
            "to go back to the newest step without them, call restore(state, step={step}, \
             rollback=True)"
        )
    });
    let text = format!("the run resumes from step {step}, which has NaN or infinity: {way_out}");
    storage.observer.warn("non_finite", Some(step), text);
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
    storage.observer.warn("other_ranks", Some(parent.step), text);
}
