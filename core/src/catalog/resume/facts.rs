//! Reads what the rules of a resume depend on.
//!
//! # Invariants
//!
//! - A read that fails is an error. A tier or a node that has not answered is a fact of its own. Neither is
//!   taken for an empty one.
//! - The same facts are gathered with and without agents.
//! - Shards are checked only for the targets that the rules ask for.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    deleted_step::DeletedStep,
    evidence::Evidence,
    histories::{Conflict, Histories},
    identity,
    non_finite::NonFiniteRun,
    request::{Named, Target},
    rollback::listed_in,
    sources::{NodeLiveness, SharedRam, Sources, Starter},
    storage::{EmptyBucket, RunBeside},
};
use crate::{
    catalog::{
        after_stop::{is_left_step, read_manifest, stopped_at},
        attempt::{Attempts, Parent, has_records},
        last_start::LastStart,
        nodes::ROSTER,
        resume_point::{
            BrokenStep, RestorableCache, ResumePoint, decide_before, decide_once, lineage_of,
        },
        survey::survey,
    },
    config::job::JobNames,
    error::Result,
    format::paths::CheckpointKey,
    ids::{Id, Rank, Step},
    tier::TierKind,
};

/// Follows the attempt in a node's report of a deletion by `tierkeep rm`.
pub(crate) const BY_RM: &str = ".rm";
/// Follows it if the run's folder is empty, and on other storage than at that attempt.
pub(crate) const OTHER_STORAGE: &str = ".other";

/// Plain data about a run, as one node has seen it.
#[derive(Default)]
pub(crate) struct Facts {
    pub(super) path: String,
    /// The job that starts. `None` for a reader.
    pub(super) job: Option<JobNames>,
    pub(crate) attempts: Attempts,
    /// The highest attempt number of any history.
    pub(super) highest: u32,
    pub(super) nodes: NodeLiveness,
    /// The tiers that do not answer, each with the reason.
    pub(super) silent: Vec<String>,
    /// The run has a bucket, and it answers.
    pub(super) has_bucket: bool,
    /// See [`Starter::meets_in_bucket`].
    pub(super) meets_in_bucket: bool,
    pub(super) has_node_disks: bool,
    /// See [`Starter::needs_no_nodes`].
    pub(super) needs_no_nodes: bool,
    /// For a start with agents, or after one: [`Starter::newest_in_ram`] of the last attempt.
    pub(super) newest_in_ram: Option<u64>,
    /// For a start without connected agents: what its disk shows.
    pub(super) last_start: Option<LastStart>,
    pub(super) misses_agent: bool,
    pub(super) evidence: Evidence,
    /// The nodes of the last attempt that have seen the deletion of the run, unless the bucket has it.
    pub(super) deleted_on: BTreeSet<String>,
    /// Those whose folder is empty and on other storage now, unless the bucket has the run.
    pub(super) on_other_storage: BTreeSet<String>,
    /// This start has no connected agent, and its RAM is from one that had.
    pub(super) cannot_ask_nodes: bool,
    pub(super) empty_bucket: Option<EmptyBucket>,
    /// For the first start of a run.
    pub(super) beside: Option<RunBeside>,
    /// `tierkeep rm` has removed the run from some node, and the rest is what it could not reach.
    pub(super) is_removed: bool,
    pub(super) deleted_step: Option<DeletedStep>,
    /// For a start that asks for the newest step, if the job has failed twice.
    pub(super) non_finite: Option<NonFiniteRun>,
    /// Present if records may contradict each other, until the rules have chosen.
    pub(super) histories: Option<Histories>,
    /// That choice.
    pub(crate) conflict: Option<Conflict>,
    pub(super) checked: BTreeMap<Target, Checked>,
    /// Present if the ranks cannot read each other's RAM.
    pub(crate) shared_ram: Option<SharedRam>,
    pub(crate) restorable: RestorableCache,
}

/// The checkpoint that can be restored for a target.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checked {
    pub(crate) parent: Option<Parent>,
    pub(crate) savers: Vec<u32>,
    /// The stop's step, if it was saved after a stop and no start has resumed from it.
    pub(super) stopped_at: Option<u64>,
    /// That stop was a script that left its loop within this step.
    pub(super) is_left_step: bool,
    /// The requests that it lists, unless a start has resumed from it and so has recorded them.
    pub(super) rollbacks: Vec<String>,
    /// Newer ones that cannot be restored.
    pub(super) broken: Vec<BrokenStep>,
    /// Why there is none, although one was committed.
    pub(super) damage: Option<String>,
    pub(super) has_history: bool,
    /// For messages: its nodes.
    pub(super) place: String,
    /// The path itself leads to the run, without other nodes.
    pub(super) is_here: bool,
}

impl Checked {
    pub(crate) fn key(&self) -> Option<CheckpointKey> {
        self.parent.map(|parent| parent.key())
    }
}

impl Facts {
    pub(super) fn gather(
        sources: &Sources<'_>,
        mut attempts: Attempts,
        target: Target,
    ) -> Result<Self> {
        let evidence = Evidence::gather(sources)?;
        let empty_bucket = EmptyBucket::find(sources, &attempts)?;
        attempts.rebuild_missing(&sources.tiers, &evidence.found)?;
        let starter = sources.starter;
        let mut facts = Self {
            path: sources.path.clone(),
            job: starter.map(|starter| starter.job().clone()),
            highest: attempts.newest().map_or(0, |last| last.attempt.number),
            silent: sources.silent.clone(),
            has_bucket: sources.bucket().is_some(),
            meets_in_bucket: starter.is_some_and(Starter::meets_in_bucket),
            has_node_disks: starter
                .map_or(!sources.home.is_shared(), |it| it.has_node_disks(&attempts)),
            needs_no_nodes: starter.is_some_and(Starter::needs_no_nodes),
            deleted_step: DeletedStep::find(sources, &attempts, target)?,
            empty_bucket,
            beside: starter
                .filter(|_| attempts.newest().is_none() && sources.silent.is_empty())
                .and_then(|it| RunBeside::find(it.config())),
            attempts,
            evidence,
            ..Self::default()
        };
        if let Some(others) = sources.others {
            facts.nodes = others.liveness().clone();
        } else if starter.is_some() && Evidence::has_node_files(sources) {
            facts.last_start = Some(LastStart::on(sources.home)?);
            facts.misses_agent = starter.is_some_and(Starter::misses_agent);
        }
        facts.deleted_on = facts.deletions(sources, "")?;
        facts.on_other_storage = facts.deletions(sources, OTHER_STORAGE)?;
        facts.cannot_ask_nodes = sources.others.is_none()
            && starter.is_some_and(|it| it.config().ram_dir().join(ROSTER).exists());
        let had_agents = sources.others.is_some() || facts.last_start.is_some();
        if let Some((starter, last)) = starter.zip(facts.attempts.newest())
            && had_agents
            && facts.silent.is_empty()
        {
            facts.newest_in_ram = starter.newest_in_ram(last);
        }
        if !facts.deletions(sources, BY_RM)?.is_empty() {
            // A folder with records and no roster is a restored backup.
            let is_on_disk = facts.evidence.has_records_on_disk || has_records(sources.home)?;
            facts.is_removed = !is_on_disk || facts.nodes.roster.is_some();
        }
        if target != Target::New {
            facts.histories = Histories::find(sources, &facts.evidence, &facts.attempts)?;
        }
        Ok(facts)
    }

    fn deletions(&self, sources: &Sources<'_>, suffix: &str) -> Result<BTreeSet<String>> {
        let last = self.attempts.newest().map(|last| last.attempt.dir() + suffix);
        let mut seen = Vec::from_iter(sources.others.iter().flat_map(|others| others.deletions()));
        seen.extend(
            sources
                .starter
                .and_then(Starter::deleted_after)
                .or(sources.seen_deletion.as_deref())
                .map(|attempt| (attempt, self.nodes.me.as_str())),
        );
        seen.retain(|(attempt, _)| Some(*attempt) == last.as_deref());
        if !seen.is_empty() && sources.bucket().map_or(Ok(false), has_records)? {
            seen.clear();
        }
        Ok(seen.into_iter().map(|(_, node)| node.into()).collect())
    }

    /// Goes on with the records of one history.
    pub(super) fn follow(
        &mut self,
        sources: &Sources<'_>,
        mut conflict: Conflict,
        target: Target,
    ) -> Result<()> {
        if let Some(attempts) = conflict.attempts.take() {
            self.deleted_step = DeletedStep::find(sources, &attempts, target)?;
            self.attempts = attempts;
        }
        (self.histories, self.conflict) = (None, Some(conflict));
        Ok(())
    }

    /// Finds the checkpoint for `target`, and checks its shards.
    pub(super) fn check(&mut self, sources: &Sources<'_>, target: Target) -> Result<()> {
        let attempts = &self.attempts;
        let home = sources.home;
        let mut tiers = sources.tiers.clone();
        if let Some(starter) = sources.starter
            && self.checked.is_empty()
        {
            self.shared_ram = starter.share_ram(attempts, target)?;
        }
        if let Some(shared) = &self.shared_ram {
            tiers.retain(|tier| tier.kind() != TierKind::Ram);
            tiers.splice(..0, shared.in_place.as_deref());
        }
        let cache = &mut self.restorable;
        let mut broken = Vec::new();
        let ResumePoint { parent, savers, has_history, .. } = match target {
            Target::Replace(step) => {
                decide_before(&tiers, home, attempts, Step(step), cache, &mut broken)?
            }
            Target::Step(named) | Target::Rollback(named) => {
                decide_once(&tiers, home, attempts, &named.request(), cache, &mut broken)?
            }
            _ => decide_once(
                &tiers,
                home,
                attempts,
                &Named::default().request(),
                cache,
                &mut broken,
            )?,
        };
        let place = parent.map(|parent| sources.place_of(&parent.key())).unwrap_or_default();
        let mut checked =
            Checked { parent, savers, broken, has_history, place, ..Checked::default() };
        if let (Some(key), Some(&rank)) = (checked.key(), checked.savers.first())
            && !attempts.is_parent(&key)
            && let Some((meta, bytes)) = read_manifest(&tiers, &key, Rank(rank))?
        {
            checked.rollbacks = listed_in(&meta, &bytes);
            checked.stopped_at = stopped_at(&key, &meta);
            checked.is_left_step = is_left_step(&meta);
        }
        if let Some(starter) = sources.starter {
            checked.is_here = identity::is_here(sources, attempts, parent)?;
            if parent.is_none() && !target.goes_back() {
                checked.damage = self.damage(sources, starter, &checked.broken)?;
            }
            if target == Target::Newest
                && let Some(newest) = parent
            {
                self.non_finite = match self.restorable.is_non_finite(&newest.key()) {
                    Some(false) => None,
                    listed => NonFiniteRun::find(sources, attempts, newest, listed.is_some())?,
                };
            }
        }
        self.checked.insert(target, checked);
        Ok(())
    }

    /// For a run without a restorable checkpoint: what has become of one that was committed.
    fn damage(
        &self,
        sources: &Sources<'_>,
        starter: &dyn Starter,
        broken: &[BrokenStep],
    ) -> Result<Option<String>> {
        let Some(last) = self.attempts.newest() else { return Ok(None) };
        let found = survey(&sources.tiers)?;
        let lineage = lineage_of(&sources.tiers, &found, &self.attempts)?;
        for it in found.iter().rev().filter(|it| !it.deleted() && lineage.contains(&it.key)) {
            let key = &it.key;
            let is_on_lost_node =
                self.evidence.sealed.contains(key) && !self.evidence.has_all(&self.attempts, key);
            let awaits_upload =
                self.has_bucket && it.listings.last().is_some_and(|bucket| !bucket.sealed);
            if is_on_lost_node && awaits_upload {
                continue;
            }
            if it.sealed() && !broken.is_empty() {
                let reasons: Vec<String> = broken.iter().map(ToString::to_string).collect();
                return Ok(Some(reasons.join("; ")));
            }
            // Several ranks also record a commit beside the checkpoint, which shows that its seal was lost.
            if key.attempt.is(&last.attempt) && starter.was_sealed(last, key.step.0)? {
                return Ok(Some(format!(
                    "{} was committed, but files of it are missing",
                    key.step
                )));
            }
        }
        Ok(None)
    }

    /// Whether every node can read the run's most durable tier: a bucket or a shared folder.
    pub(super) fn has_common_tier(&self) -> bool {
        self.has_bucket || (self.silent.is_empty() && !self.has_node_disks)
    }

    /// Whether the last start has resumed from a checkpoint, or has completed one.
    pub(super) fn had_checkpoint(&self) -> bool {
        self.attempts.newest().is_some_and(|last| {
            last.parent.is_some() || self.attempts.joined().contains(&last.attempt.number)
        })
    }

    /// The run's id and its highest attempt number, also those of absent nodes. A start that continues both
    /// leaves one history when those nodes return.
    pub(crate) fn run(&self) -> (Option<Id>, u32) {
        let pointer = self.evidence.pointers.iter().max_by_key(|pointer| pointer.age());
        let last = self.attempts.newest().map(|last| (last.run_id, last.attempt.number));
        let mut known =
            last.into_iter().chain(pointer.map(|it| (it.run_id, it.checkpoint.attempt.number)));
        let highest = known.clone().map(|(_, number)| number).fold(self.highest, u32::max);
        (known.next().map(|(id, _)| id), highest)
    }

    /// Whether the path has any attempt or checkpoint.
    pub(crate) fn has_history(&self) -> bool {
        !self.evidence.pointers.is_empty() || self.checked.values().any(|it| it.has_history)
    }
}
