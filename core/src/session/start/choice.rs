//! The leader asks all tiers and nodes, in rounds, until the rules (`catalog::resume`) let it start or
//! refuse.
//!
//! # Invariants
//!
//! - A round asks every tier and every live agent once.
//! - A start that is refused changes nothing for any history that has a checkpoint.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::{
    folder_check::check_folder,
    other_job::{take_inventory, wait_for_bucket_lease},
    rescue,
    waiting::ResumeWait,
};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts},
        disk_replicas::user_mark,
        resume::{
            Conflict, Facts, Fallback, Named, OtherNodes, Plan, Refusal, Request, SharedRam,
            Sources, Starter, Target, Verdict, Waited, carried_out, settle,
        },
        resume_point::{ResumeRequest, answering, describe_silent},
        survey::survey,
    },
    cluster::{ANSWER_WITHIN, answers::NodeAnswers, inventory::Inventory, notice::Notice},
    config::{
        Config,
        job::{JobNames, is_marked_as_shared},
    },
    error::{Error, ErrorKind, Result},
    restore::{deleted::deleted_after, probe::filesystem},
    session::context::RankStorage,
    tier::{Tier, TierKind, fallback::read_error},
    util::events::Event,
};

/// How often a start sets aside the records of other histories. A record that was on its way to a node may
/// arrive after the first time.
const SET_ASIDE_MAX: u32 = 3;

/// The result of the last round.
pub(super) struct Choice<'a> {
    pub(super) round: Round<'a>,
    pub(super) facts: Facts,
    pub(super) plan: Plan,
    /// The highest attempt number that any round has seen.
    pub(super) highest: u32,
    /// The values of `rollback_to` that are no longer pending.
    pub(super) rollbacks: BTreeSet<String>,
    /// The steps whose data the start leaves out.
    pub(super) skip: Option<u64>,
}

/// [`choose`] for any target. A pending rollback needs a second choice, which replaces the newest step.
pub(super) fn choose_once(
    storage: &RankStorage,
    request: Request,
    decision: u32,
) -> Result<Result<Choice<'_>, Refusal>> {
    let choose = |target: Target| choose(storage, target.with(request.fallback), decision);
    let Target::Once(rollback) = request.target else { return choose(request.target) };
    let newest = match choose(Target::Newest)? {
        Ok(newest) if !rollback.is_in(&newest.rollbacks) => newest,
        other => return Ok(other),
    };
    // A step that the user names counts more than the rule for NaN and infinity.
    let mut left = None;
    if let Some(bad) = newest.plan.non_finite {
        let lineage = newest.facts.attempts.lineage_of(&bad.attempt);
        let found = survey(&newest.round.sources().tiers)?.into_iter().map(|it| it.key);
        let mut kept = found.filter(|key| *key <= bad.key() && lineage.contains(key));
        left = kept.rfind(|key| key.step.0 == rollback.step).as_ref().map(Named::of);
    }
    let (target, warning) = rollback.decide(newest.plan.parent().map(|it| it.step), left);
    let mut chosen = target.map_or(Ok(Ok(newest)), choose)?;
    if let (Some(Target::Replace(_)), Ok(older)) = (target, &chosen) {
        // That has found the newest older step, but the later ones would count until the next save.
        let key = older.plan.found.key();
        chosen = choose(key.map_or(Target::Fresh, |key| Target::Rollback(Named::of(&key))))?;
    }
    if let Ok(choice) = &mut chosen {
        let event = |text| Event::warning("rollback", Some(rollback.step), text);
        choice.plan.warnings.extend(warning.map(event));
        let is_there = rollback.step == choice.plan.parent().map_or(0, |it| it.step);
        choice.skip = Some(rollback.skip).filter(|steps| is_there && *steps > 0);
    }
    Ok(chosen)
}

/// The skip of the last start, if that has saved nothing that the run could resume from.
fn owed_skip(facts: &Facts, plan: &Plan) -> Option<u64> {
    let last =
        facts.attempts.newest().filter(|it| !plan.is_deleted && it.parent == plan.parent())?;
    last.start.as_ref()?.skip
}

/// # Errors
/// A tier or a node has failed during a round, or a step that `request` names cannot be restored.
pub(super) fn choose(
    storage: &RankStorage,
    request: Request,
    decision: u32,
) -> Result<Result<Choice<'_>, Refusal>> {
    let mut waiting = ResumeWait::new(storage);
    let mut times_set_aside = 0;
    let mut highest = 0;
    loop {
        // Read the clock first, so that the last round asks the nodes after the whole wait.
        let waited = waiting.waited();
        let round = Round::ask(storage, request.fallback, decision, waiting.within)?;
        // A bucket has been asked again and again until now.
        let waited = if round.silent.is_empty() { waited } else { waiting.waited() };
        let sources = round.sources();
        let mut doubt = None;
        let settled = sources.attempts().and_then(|all| {
            doubt = check_folder(&storage.config, &sources)?;
            settle(&sources, all, request, waited)
        });
        let away = round.answers.as_ref().map(|all| &all.nodes).filter(|it| it.is_incomplete());
        let (facts, verdict) = match (settled, away) {
            (Ok(settled), _) => settled,
            // A node that does not answer may have the requested checkpoint.
            (Err(e), Some(nodes))
                if e.kind() != ErrorKind::Invalid && nodes.may_grow() && waited < Waited::Long =>
            {
                tracing::debug!("the restore needs more nodes: {}", e.chain());
                waiting.pause(Waited::Long, &nodes.who())?;
                continue;
            }
            (Err(e), Some(nodes)) if e.is_not_found() && e.hint().is_none() => {
                let message = format!("{}; no answer from {}", e.chain(), nodes.who());
                return Err(Error::Shared { kind: e.kind(), message });
            }
            (Err(e), _) => return Err(e),
        };
        highest = facts.run().1.max(highest);
        match verdict {
            Verdict::Start(_)
                if wait_for_bucket_lease(storage, &sources, &facts.attempts, waiting.outage())? => {
            }
            Verdict::Start(mut plan) => {
                plan.warnings.extend(doubt.map(|text| Event::warning("other_history", None, text)));
                let rollbacks = carried_out(&sources, &facts, &plan)?;
                let skip = owed_skip(&facts, &plan).filter(|_| request.target == Target::Newest);
                return Ok(Ok(Choice { round, facts, plan, highest, rollbacks, skip }));
            }
            Verdict::Wait { until, who } => waiting.pause(until, &who)?,
            Verdict::SetAside(conflict) if times_set_aside < SET_ASIDE_MAX => {
                times_set_aside += 1;
                round.set_aside(&conflict)?;
            }
            Verdict::SetAside(_) => return Ok(Err(Refusal::ForeignRecords)),
            Verdict::Refuse(why) => return Ok(Err(why)),
        }
    }
}

/// A leader, and who has answered it.
pub(super) struct Round<'a> {
    pub(super) storage: &'a RankStorage,
    fallback: Fallback,
    decision: u32,
    pub(super) answers: Option<NodeAnswers>,
    /// Those of RAM, disk and bucket that answer.
    tiers: Vec<&'a dyn Tier>,
    silent: Vec<String>,
    deleted_after: Option<String>,
}

impl<'a> Round<'a> {
    /// Each agent may take as long as `within`.
    pub(super) fn ask(
        storage: &'a RankStorage,
        fallback: Fallback,
        decision: u32,
        within: Duration,
    ) -> Result<Self> {
        let own = [&*storage.ram, &*storage.disk];
        let mut silent = Vec::new();
        let mut answers = None;
        let request =
            ResumeRequest { accept_older: fallback > Fallback::Never, ..Default::default() };
        let tiers = Vec::from_iter(own.into_iter().chain(storage.bucket.as_deref()));
        let tiers = answering(&tiers, &request, &mut silent)?;
        if let Some(peers) = &storage.peers {
            let was_unsettled = !peers.network.is_settled();
            let asked = take_inventory(storage, peers, &peers.other_names(), within)?;
            let nodes = &mut answers.insert(NodeAnswers::new(peers.clone(), asked, &own)?).nodes;
            (nodes.is_unsettled, nodes.are_of_job) = (was_unsettled, storage.has_job_agent);
            // This rank's disk tier then seems empty.
            let error = read_error(&storage.config.home());
            silent.extend(error.map(|e| describe_silent(TierKind::Disk, Some(&nodes.me), &e)));
        }
        let deleted_after = deleted_after(&storage.config.ram_dir(), &storage.config.home());
        Ok(Self { storage, fallback, decision, answers, tiers, silent, deleted_after })
    }

    pub(super) fn sources(&self) -> Sources<'_> {
        let config = &self.storage.config;
        let (bucket, own): (Vec<&dyn Tier>, Vec<_>) =
            self.tiers.iter().partition(|tier| tier.kind() == TierKind::Object);
        let others = self.answers.iter().flat_map(OtherNodes::tiers);
        Sources {
            path: config.destination.display().to_string(),
            tiers: own.iter().copied().chain(others).chain(bucket).collect(),
            own,
            read_run: None,
            seen_deletion: None,
            home: &*self.storage.disk,
            dirs: Some((config.ram_dir(), config.home())),
            others: self.answers.as_ref().map(|answers| answers as _),
            silent: self.silent.clone(),
            starter: Some(self),
        }
    }

    pub(super) fn inventory(&self) -> Option<&Arc<Inventory>> {
        self.answers.as_ref().map(|answers| &answers.inventory)
    }

    pub(super) fn own(&self) -> [&dyn Tier; 2] {
        [&*self.storage.disk, &*self.storage.ram]
    }

    /// The tiers in which attempt records are created. The first one decides. If there is a bucket, it
    /// decides for all clusters that write to it.
    pub(super) fn deciding(&self) -> Vec<&dyn Tier> {
        self.sources().bucket().into_iter().chain(self.own()).collect()
    }

    /// Sets aside the records of the other histories, on all nodes that answer.
    fn set_aside(&self, conflict: &Conflict) -> Result<()> {
        self.own().into_iter().try_for_each(|tier| conflict.chosen.set_others_aside(tier))?;
        if let Some(NodeAnswers { peers, inventory, .. }) = &self.answers {
            Notice::Chosen(conflict.chosen.clone()).send(peers, inventory.nodes());
        }
        Ok(())
    }

    /// The same until none is left. Returns the round that shows this.
    pub(super) fn set_all_aside(mut self, conflict: &Conflict) -> Result<Self> {
        for _ in 0..SET_ASIDE_MAX {
            self.set_aside(conflict)?;
            self = Self::ask(self.storage, self.fallback, self.decision, ANSWER_WITHIN)?;
            if conflict.chosen.foreign(self.sources().attempts()?.records()).is_empty() {
                return Ok(self);
            }
        }
        Err(Refusal::ForeignRecords.into_error(&self.sources().path, Duration::ZERO))
    }
}

impl Starter for Round<'_> {
    fn job(&self) -> &JobNames {
        &self.storage.config.job
    }

    fn config(&self) -> &Config {
        &self.storage.config
    }

    fn has_node_disks(&self, attempts: &Attempts) -> bool {
        let config = &self.storage.config;
        let disk = &*self.storage.disk;
        // Containers may share a folder that is no network file system.
        let missing = self.answers.as_ref().and_then(|answers| answers.nodes.missing.first());
        let mark =
            attempts.newest().zip(missing).map(|(last, node)| user_mark(&last.attempt, node));
        !config.is_bucket_only()
            && !disk.is_shared()
            && !is_marked_as_shared(&config.home())
            && mark.is_none_or(|mark| disk.open(&mark).is_err())
    }

    fn needs_no_nodes(&self) -> bool {
        let config = &self.storage.config;
        let wants_replicas = config.replicas.is_some_and(|replicas| replicas > 0)
            || config.redundancy != Default::default();
        !wants_replicas && is_marked_as_shared(&config.home())
    }

    fn newest_in_ram(&self, attempt: &AttemptRecord) -> Option<u64> {
        let decisions = rescue::decisions_of(self.storage, attempt);
        let steps = decisions.progress.complete_in_ram(&attempt.savers).ok()?;
        steps.into_iter().rfind(|(_, was_known)| *was_known).map(|(step, _)| step)
    }

    fn meets_in_bucket(&self) -> bool {
        self.storage.bucket.is_some() && !self.storage.disk.is_shared()
    }

    fn misses_agent(&self) -> bool {
        self.storage.has_agent_now.get().is_some()
            && !filesystem(&self.storage.config.home()).is_ok_and(|found| found.is_network)
    }

    fn deleted_after(&self) -> Option<&str> {
        self.deleted_after.as_deref()
    }

    fn has_several_nodes(&self, attempt: &AttemptRecord) -> Result<bool> {
        rescue::decisions_of(self.storage, attempt).topology.has_several_nodes()
    }

    fn was_sealed(&self, attempt: &AttemptRecord, step: u64) -> Result<bool> {
        Ok(self.silent.is_empty()
            && rescue::decisions_of(self.storage, attempt).was_sealed(step)?)
    }

    fn share_ram(&self, attempts: &Attempts, target: Target) -> Result<Option<SharedRam>> {
        rescue::lead(
            self.storage,
            Request { target, fallback: self.fallback },
            self.decision,
            attempts,
        )
    }
}
