//! The leader chooses a resume point: it asks all tiers and nodes, in rounds, until nothing speaks against
//! the choice (`doubt`, `histories`) or the wait is over.
//!
//! # Invariants
//!
//! - A start that is refused changes nothing for any history that has a checkpoint.
//! - A run whose committed checkpoints are all damaged begins at step 0 only with `fresh`.
//! - Only a rollback resumes from a checkpoint that is not the newest. Without a rollback the newer
//!   ones would not be abandoned, and still the first save would reuse their slots.

use super::{
    StartOptions,
    around::LeaderView,
    deleted::is_deleted,
    deleted_step::DeletedStep,
    doubt::{Doubt, Situation},
    evidence::Evidence,
    histories::{Conflict, SET_ASIDE_MAX},
    identity::{self, Identity},
    overtaken, rescue,
    waiting::ResumeWait,
    without_peers::{self, has_had_peers},
};
use crate::{
    catalog::{
        attempt::Attempts,
        resume_point::{
            RestorableCache, ResumePoint, ResumeRequest, answering, decide, decide_before,
            decide_once, lineage_of,
        },
        survey::survey,
    },
    error::{Error, ErrorKind, Hint, Result},
    ids::Id,
    session::context::RankStorage,
    tier::{Tier, TierKind},
};

/// A resume point, and what it was chosen from.
pub(super) struct Choice {
    pub(super) attempts: Attempts,
    pub(super) decided: ResumePoint,
    pub(super) restorable: RestorableCache,
    /// The id of a run that only nodes which do not answer have.
    pub(super) absent_run: Option<Id>,
    /// The highest attempt number of those nodes, and of histories that were set aside.
    pub(super) numbers_used: u32,
    /// The run was deleted, so the start is a fresh one.
    pub(super) is_deleted: bool,
    pub(super) deleted_step: Option<DeletedStep>,
    /// `accept_older` has let the start leave a checkpoint behind that may be complete.
    pub(super) goes_back: bool,
    /// The start wants the newest checkpoint, and has skipped none.
    pub(super) takes_newest: bool,
    pub(super) identity: Identity,
    /// Other histories with checkpoints, which the start abandons.
    pub(super) conflict: Option<Conflict>,
    /// Why the start fails, unless it waits for more nodes.
    refusal: Option<Error>,
}

/// What one round has found.
enum Round {
    Chosen(Box<Choice>, Option<Doubt>),
    Conflict(Conflict, u32),
}

/// Chooses the resume point.
///
/// # Errors
/// A tier did not answer, the request cannot be met, or the start might leave a complete checkpoint behind.
pub(super) fn choose<'a>(
    storage: &'a RankStorage,
    options: &StartOptions,
    decision: u32,
) -> Result<(LeaderView<'a>, Choice)> {
    let mut waiting = ResumeWait::new(storage);
    let (mut times_set_aside, mut highest_set_aside) = (0, 0);
    loop {
        // Read the clock first, so that the last round asks the nodes after the whole wait.
        let (is_late, is_over) = (waiting.is_late(), waiting.is_over());
        let around = LeaderView::find(storage, &options.wish, waiting.within)?;
        let deleted = is_deleted(&around, options);
        let is_deleted = matches!(deleted, Ok(true));
        let options = &options.fresh_if(is_deleted);
        let (mut choice, doubt) = match deleted.and_then(|_| round(&around, options, decision)) {
            Ok(Round::Chosen(choice, doubt)) => (*choice, doubt),
            Ok(Round::Conflict(..)) if around.nodes.is_unsettled && !is_over => {
                waiting.pause()?;
                continue;
            }
            Ok(Round::Conflict(conflict, _)) if times_set_aside == SET_ASIDE_MAX => {
                return Err(conflict.unresolved(&around));
            }
            Ok(Round::Conflict(conflict, numbers_used)) => {
                times_set_aside += 1;
                highest_set_aside = numbers_used.max(highest_set_aside);
                conflict.resolve(&around)?;
                continue;
            }
            // A node that does not answer may have the requested checkpoint.
            Err(e) if e.kind() != ErrorKind::Invalid && around.nodes.may_grow() && !is_over => {
                tracing::debug!("the restore needs more nodes: {}", e.chain());
                waiting.pause_for(&around.nodes.who())?;
                continue;
            }
            Err(e) if e.is_not_found() && e.hint().is_none() && around.nodes.may_grow() => {
                let message = format!("{}; no answer from {}", e.chain(), around.nodes.who());
                return Err(Error::Shared { kind: e.kind(), message });
            }
            Err(e) => return Err(e),
        };
        choice.goes_back = !options.fresh && matches!(doubt, Some(Doubt::Serious(_)));
        let skipped = match doubt {
            None => None,
            Some(Doubt::Minor { why, waits }) if is_late || !waits => Some(why),
            Some(Doubt::Serious(risk)) if options.fresh && is_late => {
                Some(format!("nodes that do not answer: {}", risk.who))
            }
            Some(Doubt::Serious(risk)) if !options.fresh && (is_over || !risk.may_appear) => {
                match risk.older.as_ref().filter(|_| options.wish.accept_older) {
                    Some(older) => Some(risk.accepted(older)),
                    None if risk.may_appear => {
                        return Err(risk.advise(|who| waiting.timed_out(who)));
                    }
                    None => return Err(risk.advise(Error::invalid)),
                }
            }
            Some(Doubt::Serious(risk)) if !options.fresh => {
                waiting.pause_for(&risk.who)?;
                continue;
            }
            Some(_) => {
                waiting.pause()?;
                continue;
            }
        };
        choice.decided.passed_over.splice(0..0, skipped);
        choice.numbers_used = choice.numbers_used.max(highest_set_aside);
        let identity = identity::check(&around, options, &choice.attempts, choice.decided.parent)?;
        choice.refusal.take().map_or(Ok(()), Err)?;
        if choice.takes_newest
            && choice.decided.parent.is_none()
            && had_checkpoint(&choice.attempts)
        {
            let text = format!(
                "the last start of {} had a checkpoint, but no tier has it now, so training starts at \
                 step 0. It was deleted, or it was only in the RAM of nodes that have lost power or are away",
                storage.config.destination.display()
            );
            storage.event_log.warn("no_checkpoint_left", None, text);
        }
        return Ok((around, Choice { is_deleted, identity, ..choice }));
    }
}

/// Chooses from the tiers and nodes that answer now.
fn round(around: &LeaderView<'_>, options: &StartOptions, decision: u32) -> Result<Round> {
    let storage = around.storage;
    let mut attempts = around.attempts(&options.wish)?;
    let highest = attempts.newest().map_or(0, |record| record.attempt.number);
    let replaces = options.replaces().is_some();
    let is_first_save = options.only_new && !replaces;
    let (mut evidence, mut conflict) = (None, None);
    if storage.peers.is_some() {
        let evidence = evidence.insert(Evidence::gather(around, &options.wish)?);
        if !is_first_save
            && let Some(mut found) = Conflict::find(around, evidence, &attempts, options)?
        {
            let Some(chosen) = found.take_attempts() else {
                return Ok(Round::Conflict(found, highest));
            };
            (attempts, conflict) = (chosen, Some(found));
        }
    }
    let deleted_step = DeletedStep::find(around, options, &attempts)?;
    let rollback = deleted_step.as_ref().and_then(|step| step.rollback(options));
    let options = rollback.as_ref().unwrap_or(options);
    let (mut tiers, mut skipped) = (around.nearest_first(), around.skipped.clone());
    if rescue::lead(storage, options, decision, &attempts, &mut skipped)? {
        tiers.retain(|tier| tier.kind() != TierKind::Ram); // Ranks on other nodes cannot read it.
    }
    let mut restorable = RestorableCache::default();
    let mut decided = match options.replaces() {
        Some(step) => decide_before(&tiers, &*storage.disk, &attempts, step, &mut restorable)?,
        None => decide_once(&tiers, &*storage.disk, &attempts, &options.wish, &mut restorable)?,
    };
    decided.passed_over.splice(0..0, skipped);
    if is_first_save && decided.has_history {
        return Err(Error::invalid(format!(
            "{} already has checkpoints or attempts: a save without a restore before it would \
             start the run over",
            storage.config.destination.display()
        ))
        .with_hint(Hint::RestoreFirst));
    }
    if let Some(bucket) = around.skipped.first()
        && decided.parent.is_none()
        && !(options.fresh || replaces)
        && had_checkpoint(&attempts)
    {
        let message = format!(
            "this run had checkpoints, and they can only be in {bucket}. accept_older=True does \
             not start a run over: that needs fresh=True"
        );
        return Err(Error::Shared { kind: ErrorKind::Unavailable, message });
    }
    if (options.wish.step.is_some() || options.wish.attempt.is_some())
        && !options.rollback
        && !replaces
    {
        check_newest(storage, &tiers, &attempts, &decided)?;
    }
    let evidence = match evidence {
        Some(evidence) => evidence,
        // Without other nodes, a sealed checkpoint that cannot be restored is named by the decision.
        None if decided.parent.is_some()
            && decided.passed_over.is_empty()
            && !has_had_peers(storage) =>
        {
            Evidence::default()
        }
        None => Evidence::gather(around, &options.wish)?,
    };
    let chosen = decided.parent.map(|parent| parent.key());
    let situation = Situation {
        nodes: &around.nodes,
        evidence: &evidence,
        attempts: &attempts,
        chosen: chosen.as_ref(),
    };
    let is_named = options.fresh || options.rollback || replaces;
    // The user has not chosen between two jobs by deleting a step.
    let deleted = deleted_step.as_ref().filter(|_| rollback.is_some()).map(|step| &step.key);
    let mut refusal = overtaken::refusal(around, &evidence, &attempts, deleted.or(chosen.as_ref()))
        .filter(|_| !is_named || deleted.is_some());
    if refusal.is_none() && chosen.is_none() && !is_named {
        refusal = all_damaged(storage, &tiers, &attempts, &options.wish, &decided)?;
    }
    let doubt = match is_named {
        true => situation.doubt_of_nodes(),
        false => situation.doubt().or_else(|| without_peers::doubt(storage, chosen.clone())),
    };
    // The attempt continues the numbers of absent nodes, so that there is one history when they return.
    let pointer = evidence.pointers.iter().max_by_key(|pointer| pointer.age());
    let absent_run = pointer.map(|pointer| pointer.run_id);
    let numbers_used = pointer.map_or(0, |pointer| pointer.checkpoint.attempt.number).max(highest);
    decided.has_history |= pointer.is_some();
    let takes_newest = !is_named && decided.passed_over.is_empty();
    let (is_deleted, goes_back, identity) = Default::default();
    let choice = Choice {
        attempts,
        decided,
        restorable,
        absent_run,
        numbers_used,
        is_deleted,
        deleted_step,
        goes_back,
        takes_newest,
        identity,
        conflict,
        refusal,
    };
    Ok(Round::Chosen(choice.into(), doubt))
}

/// Whether the last start has resumed from a checkpoint, or has completed one.
fn had_checkpoint(attempts: &Attempts) -> bool {
    attempts.newest().is_some_and(|last| {
        last.parent.is_some() || attempts.joined().contains(&last.attempt.number)
    })
}

/// For a start that has chosen no checkpoint: its error, if it has skipped one that was committed.
fn all_damaged(
    storage: &RankStorage,
    tiers: &[&dyn Tier],
    attempts: &Attempts,
    request: &ResumeRequest,
    decided: &ResumePoint,
) -> Result<Option<Error>> {
    let Some(last) = attempts.newest() else { return Ok(None) };
    let tiers = answering(tiers, request, &mut Vec::new())?;
    let found = survey(&tiers)?;
    let lineage = lineage_of(&tiers, &found, attempts)?;
    let decisions = rescue::decisions_of(storage, last);
    for it in found.iter().rev().filter(|it| !it.deleted() && lineage.contains(&it.key)) {
        let (key, is_skipped) = (&it.key, !decided.passed_over.is_empty());
        // Several ranks also record a commit beside the checkpoint, which shows that its seal was lost.
        let why = if it.sealed() && is_skipped {
            decided.passed_over.join("; ")
        } else if key.attempt.is(&last.attempt) && decisions.was_sealed(key.step.0)? {
            format!("{} was committed, but files of it are missing", key.step)
        } else {
            continue;
        };
        let message = format!(
            "the run has checkpoints, but none can be restored ({why}). Put good copies of these files \
             back and run `tierkeep verify`, or start at step 0 with fresh=True"
        );
        return Ok(Some(Error::Shared { kind: ErrorKind::Corrupt, message }));
    }
    Ok(None)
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
            "{} is not the resume point of this run: the run resumes from {}",
            chosen.key(),
            newest.key()
        ))
        .with_hint(Hint::Rollback)),
        _ => Ok(()),
    }
}
