//! The rules of a resume, as a pure function of the facts.
//!
//! # Invariants
//!
//! - A start resumes from the newest checkpoint that it can restore, and names what it leaves behind.
//! - A step that was saved after a stop counts only if the user names it, or if no older one is left.
//!   The step in which a script has left its loop counts only if the user names it.
//! - A job that keeps failing on a step with NaN or infinity goes back once (`non_finite`).
//! - A fallback abandons nothing on purpose. A step that it has left behind counts again if it returns while
//!   no later start has a checkpoint of its own.
//! - A start waits only for what can come, and never after [`Waited::Long`].
//! - With a bucket or a shared folder that answers, no missing node refuses a start.
//! - What one [`Fallback`] allows, the later ones allow too.

use super::{
    doubt::{Doubt, Risk, Situation},
    evidence::has_shards,
    facts::{Checked, Facts},
    histories::Conflict,
    identity,
    refusal::Refusal,
    request::{Fallback, Named, Request, Target, Waited},
    storage::EmptyBucket,
};
use crate::{
    catalog::{attempt::Parent, nodes::names, resume_point::BrokenStep},
    config::job::JobNames,
    format::paths::CheckpointKey,
    util::events::Event,
};

pub(crate) enum Verdict {
    Start(Plan),
    /// Ask again. `who` may come until the end of this wait.
    Wait {
        until: Waited,
        who: String,
    },
    /// Set the records of other histories aside, and ask again.
    SetAside(Conflict),
    Refuse(Refusal),
}

/// How a start begins.
#[derive(Clone, Debug, Default)]
pub(crate) struct Plan {
    /// The request's target, or the one that a rule has put in its place.
    pub(crate) target: Target,
    /// The checkpoint to resume from. With [`Target::Fresh`], the one that is abandoned.
    pub(crate) found: Checked,
    /// What the start leaves behind, and why.
    pub(crate) skipped: Vec<Skipped>,
    /// Other things that the user may not expect: the kind of event, its step, and its text.
    pub(crate) warnings: Vec<Event>,
    /// Nobody has chosen to give up a step.
    pub(crate) takes_newest: bool,
    /// The stop whose later saves are left behind.
    pub(crate) stop: Option<Parent>,
    /// The step after `found` in which a script has left its loop. It can be read, but not resumed.
    pub(crate) left_step: Option<Box<Checked>>,
    /// The step with NaN or infinity that this start, or an earlier one from the same step, has abandoned.
    pub(crate) non_finite: Option<Parent>,
    /// The user has deleted the run.
    pub(crate) is_deleted: bool,
    /// The names for the new record.
    pub(crate) job: JobNames,
}

#[derive(Clone, Debug)]
pub(crate) enum Skipped {
    Broken(BrokenStep),
    /// A tier, some nodes or another history, as a sentence.
    Other(String),
}

impl Plan {
    /// One sentence for each entry of `skipped`.
    pub(crate) fn reasons(&self, describe: impl Fn(&BrokenStep) -> String) -> Vec<String> {
        let sentence = |skipped: &Skipped| match skipped {
            Skipped::Broken(step) => describe(step),
            Skipped::Other(why) => why.clone(),
        };
        self.skipped.iter().map(sentence).collect()
    }

    /// The checkpoint that the ranks restore.
    pub(crate) fn parent(&self) -> Option<Parent> {
        if self.target == Target::Fresh { None } else { self.found.parent }
    }
}

/// A verdict, or what has to be read for one.
pub(super) enum Stop {
    Verdict(Box<Verdict>),
    /// The checkpoint for this target.
    Check(Target),
    /// The same, if it need not exist.
    Try(Target),
    /// The records of this history.
    Follow(Box<Conflict>),
}

impl From<Verdict> for Stop {
    fn from(verdict: Verdict) -> Self {
        Self::Verdict(verdict.into())
    }
}

fn refuse(why: Refusal) -> Result<(), Stop> {
    Err(Verdict::Refuse(why).into())
}

/// A fallback is far if it repeats more than one in so many of the run's steps.
const FAR: u64 = 10;

pub(super) const RULE_COUNT: usize = 11;

pub(super) fn decide(facts: &Facts, request: Request, waited: Waited) -> Stop {
    decide_without(None, facts, request, waited)
}

/// Tests omit the rule with this index, to show that they would notice.
pub(super) fn decide_without(
    omitted: Option<usize>,
    facts: &Facts,
    request: Request,
    waited: Waited,
) -> Stop {
    let rules: [_; RULE_COUNT] = [
        Decision::deleted_run,
        Decision::missing_storage,
        Decision::one_history,
        Decision::deleted_step,
        Decision::newest_restorable,
        Decision::silent_tier,
        Decision::missing_nodes,
        Decision::same_job,
        Decision::other_branch,
        Decision::step_zero,
        Decision::unfinished_step,
    ];
    let plan = Plan { target: request.target, ..Plan::default() };
    let mut decision = Decision { facts, request, waited, plan, head: None };
    for (index, rule) in rules.iter().enumerate() {
        if omitted != Some(index)
            && let Err(stop) = rule(&mut decision)
        {
            return stop;
        }
    }
    match decision.back_to_stop().and_then(|()| decision.back_to_finite()) {
        Ok(()) => Verdict::Start(decision.plan).into(),
        Err(stop) => stop,
    }
}

struct Decision<'a> {
    facts: &'a Facts,
    request: Request,
    waited: Waited,
    plan: Plan,
    /// The checkpoint that the attempt records lead to, even if the plan has a better one.
    head: Option<CheckpointKey>,
}

impl<'a> Decision<'a> {
    /// A run that the user has deleted starts over, although RAM still has it.
    fn deleted_run(&mut self) -> Result<(), Stop> {
        let Facts { deleted_on, nodes, evidence, attempts, silent, .. } = self.facts;
        let Some(last) = attempts.newest() else { return Ok(()) };
        let is_unnamed = matches!(self.plan.target, Target::Newest | Target::New);
        if !is_unnamed || !silent.is_empty() {
            return Ok(());
        }
        let is_only_in_ram = |it: &EmptyBucket| it.is_same_store && !evidence.has_seal_on_disk;
        if self.facts.is_removed || self.facts.empty_bucket.as_ref().is_some_and(is_only_in_ram) {
            (self.plan.target, self.plan.is_deleted) = (Target::Fresh, true);
            return Ok(());
        }
        // A purge of old files takes the records first. Only agents seal steps after their job has ended.
        if deleted_on.is_empty() || (evidence.has_seal_on_disk && !nodes.has_agents()) {
            return Ok(());
        }
        if self.facts.cannot_ask_nodes && evidence.found.iter().any(has_shards) {
            let away =
                "the other nodes of the last start, to which this job has no connected agent";
            return refuse(Refusal::PartlyDeleted {
                nodes: "this node".into(),
                away: Some(away.into()),
            });
        }
        let roster = nodes.roster.as_ref().filter(|roster| roster.is_of(last.attempt.number));
        let have_all_seen =
            roster.map_or(last.savers.len() == 1, |all| all.missing(deleted_on).is_empty());
        let may_be_elsewhere =
            nodes.is_incomplete() && (self.facts.has_node_disks || self.is_strict());
        let away = match (evidence.has_records_on_disk || evidence.has_seal_on_disk, have_all_seen)
        {
            (true, false) => return Ok(()), // Some nodes have lost their copies.
            (true, true) => None,
            (false, false) if may_be_elsewhere => Some(nodes.who()),
            (false, _) => {
                (self.plan.target, self.plan.is_deleted) = (Target::Fresh, true);
                return Ok(());
            }
        };
        if self.facts.job.is_none() {
            return Ok(()); // What is left can still be read.
        }
        away.iter().try_for_each(|who| self.wait_for_nodes(Waited::Long, who))?;
        refuse(Refusal::PartlyDeleted { nodes: names(deleted_on), away })
    }

    /// If the run's storage is empty and may only be unmounted, or if disks have what the bucket has lost,
    /// the user chooses between the old run and a new one.
    fn missing_storage(&mut self) -> Result<(), Stop> {
        let Facts { job, empty_bucket, on_other_storage, nodes, evidence, silent, .. } = self.facts;
        let is_unnamed = matches!(self.plan.target, Target::Newest | Target::New);
        if job.is_none()
            || !is_unnamed
            || !silent.is_empty()
            || !evidence.found.iter().any(has_shards)
        {
            return Ok(());
        }
        if let Some(EmptyBucket { url, is_same_store }) = empty_bucket {
            return refuse(Refusal::EmptyBucket {
                url: url.clone(),
                is_same_store: *is_same_store,
            });
        }
        if on_other_storage.is_empty() || evidence.has_records_on_disk || evidence.has_seal_on_disk
        {
            return Ok(());
        }
        if nodes.is_incomplete() {
            self.wait_for_nodes(Waited::Long, &nodes.who())?;
        }
        refuse(Refusal::OtherStorage { nodes: names(on_other_storage) })
    }

    /// If records contradict each other, the run goes on with one history.
    fn one_history(&mut self) -> Result<(), Stop> {
        let Facts { histories, attempts, nodes, conflict, .. } = self.facts;
        self.plan
            .skipped
            .extend(conflict.iter().flat_map(Conflict::left_behind).map(Skipped::Other));
        let Some(histories) = histories else { return Ok(()) };
        let request = Request { target: self.plan.target, ..self.request };
        match histories.choose(attempts, request, &nodes.me) {
            Err(why) => refuse(why),
            Ok(None) => Ok(()),
            Ok(Some(conflict)) => {
                if nodes.is_unsettled {
                    self.wait(Waited::Long, &nodes.who())?;
                }
                if conflict.attempts.is_none() && self.facts.job.is_some() {
                    Err(Verdict::SetAside(conflict).into())
                } else {
                    Err(Stop::Follow(conflict.into()))
                }
            }
        }
    }

    /// A step that the user has deleted from disk is not resumed from RAM.
    fn deleted_step(&mut self) -> Result<(), Stop> {
        let Some(deleted) = &self.facts.deleted_step else { return Ok(()) };
        if let Some(older) = deleted.goes_back_to() {
            self.plan.target = Target::Rollback(Named::of(older));
        }
        let resumed = self.checked(self.plan.target)?.key();
        self.plan.warnings.extend(resumed.and_then(|resumed| deleted.warning(&resumed)));
        Ok(())
    }

    /// Only a rollback resumes from another checkpoint than the newest. Else the newer ones would not be
    /// abandoned, and still the first save would reuse their slots.
    fn newest_restorable(&mut self) -> Result<(), Stop> {
        let target = self.plan.target;
        let newest = self.checked(if target.goes_back() || target == Target::New {
            target
        } else {
            Target::Newest
        })?;
        if target == Target::New && newest.has_history && !self.facts.attempts.end_with_removal() {
            return refuse(Refusal::NotNew);
        }
        (self.head, self.plan.found) = (newest.key(), newest.clone());
        self.plan.takes_newest = !target.goes_back();
        let lost_in_ram = self.facts.shared_ram.iter().flat_map(|shared| &shared.lost);
        self.plan.skipped.extend(lost_in_ram.cloned().map(Skipped::Other));
        self.plan.skipped.extend(newest.broken.iter().cloned().map(Skipped::Broken));
        if !self.is_strict()
            && !target.goes_back()
            && let Some((key, returned)) = self.left_behind(self.head.as_ref())?
            && self.head.as_ref().is_none_or(|head| head.attempt.number <= key.attempt.number)
            && target.accepts(key)
        {
            (self.plan.target, self.plan.found) =
                (Target::Rollback(Named::of(key)), returned.clone());
        } else if matches!(target, Target::Step(_)) && self.before_stop()?.is_none() {
            self.plan.found = self.checked(target)?.clone();
            self.head = self.plan.found.key();
            if let Some((named, newest)) = self.head.clone().zip(newest.key())
                && named != newest
            {
                return refuse(Refusal::NotNewest { named, newest });
            }
        }
        Ok(())
    }

    /// A start does without a tier if the others have what the last start had. The tier may be back soon,
    /// and show that the run has gone on elsewhere.
    fn silent_tier(&mut self) -> Result<(), Stop> {
        let Some(tier) = self.facts.silent.first() else { return Ok(()) };
        let fallback = self.request.fallback;
        let found = self.plan.found.parent;
        let last = self.facts.attempts.newest().and_then(|last| last.parent);
        // Its record would be missing there, so the abandoned steps could return.
        let abandons = matches!(self.request.target, Target::Fresh | Target::Rollback(_));
        let needs = match found {
            _ if abandons => Some(Fallback::AnyStep),
            Some(found) if last.is_none_or(|last| last.step <= found.step) => {
                Some(Fallback::Automatic)
            }
            Some(_) => Some(Fallback::AnyStep),
            None if self.facts.has_bucket => Some(Fallback::Automatic),
            None if self.plan.target.goes_back() => Some(Fallback::AnyStep),
            None => None,
        };
        if needs.is_none_or(|needs| fallback < needs) {
            if !self.is_strict() {
                self.wait(Waited::Long, tier)?;
            }
            return refuse(Refusal::SilentTier { tier: tier.clone(), has_older: needs.is_some() });
        }
        if fallback == Fallback::Automatic && !self.facts.has_bucket {
            self.wait(if self.facts.meets_in_bucket { Waited::Long } else { Waited::Short }, tier)?;
        }
        self.plan.skipped.splice(0..0, self.facts.silent.iter().cloned().map(Skipped::Other));
        Ok(())
    }

    /// A start waits for nodes that may have a newer step, and then does without them.
    fn missing_nodes(&mut self) -> Result<(), Stop> {
        let Facts { nodes, evidence, attempts, last_start, misses_agent, .. } = self.facts;
        let situation = Situation { nodes, evidence, attempts, chosen: self.head.as_ref() };
        let without_agent = || situation.doubt_without_agent(last_start.as_ref()?, *misses_agent);
        let doubt = if self.plan.takes_newest {
            situation.doubt().or_else(without_agent)
        } else {
            situation.doubt_of_nodes()
        };
        let why = match doubt {
            None => return Ok(()),
            Some(Doubt::Minor { why, waits }) => {
                self.wait_for_nodes(
                    if waits { Waited::Short } else { Waited::None },
                    &nodes.who(),
                )?;
                why
            }
            Some(Doubt::Serious(risk)) if self.plan.target == Target::Fresh => {
                self.wait_for_nodes(Waited::Short, &risk.who)?;
                format!("nodes that do not answer: {}", risk.who)
            }
            Some(Doubt::Serious(risk)) => self.fall_back(risk)?,
        };
        self.plan.skipped.insert(0, Skipped::Other(why));
        Ok(())
    }

    fn fall_back(&mut self, risk: Risk) -> Result<String, Stop> {
        if risk.may_appear {
            // A node that boots brings back only its disk.
            let is_long = self.facts.has_node_disks
                || self.facts.nodes.is_cut_off()
                || self.needs_all_nodes();
            self.wait_for_nodes(if is_long { Waited::Long } else { Waited::Short }, &risk.who)?;
        }
        let older = self.plan.found.key();
        let is_explained = self.facts.has_common_tier() || !self.may_be_far(&risk, older.as_ref());
        let is_accepted = self.request.fallback >= Fallback::AnyStep && older.is_some();
        if self.needs_all_nodes() || !(is_explained || is_accepted) {
            let has_waited = risk.may_appear && self.waited == Waited::Long;
            return Err(Verdict::Refuse(Refusal::MissingNodes {
                risk: risk.into(),
                older,
                has_waited,
            })
            .into());
        }
        self.plan.takes_newest &= !is_accepted;
        // A risk that names its step explains missing shards better.
        if risk.key.is_some() {
            let skipped = &mut self.plan.skipped;
            skipped.retain(|it| !matches!(it, Skipped::Broken(step) if step.only_lacks_shards));
        }
        let outcome =
            older.map_or("starts at step 0".into(), |older| format!("resumes from {older}"));
        Ok(format!("{} and {outcome}. Missing: {}", risk.at_stake(), risk.who))
    }

    /// For a run that is only on its nodes' disks: whether `older` may be just a leftover of an early start.
    fn may_be_far(&self, risk: &Risk, older: Option<&CheckpointKey>) -> bool {
        risk.is_unbounded
            || risk.durable.as_ref().is_some_and(|durable| {
                older.is_none_or(|older| {
                    older.attempt != durable.attempt
                        && !self.facts.evidence.on_peers.contains(older)
                        && older.step.0 < durable.step.0 - durable.step.0 / FAR
                })
            })
    }

    /// A job does not resume the run of another one.
    fn same_job(&mut self) -> Result<(), Stop> {
        let Facts { job: Some(job), attempts, nodes, path, .. } = self.facts else { return Ok(()) };
        if self.plan.is_deleted {
            self.plan.job = job.clone();
            return Ok(());
        }
        let found = &self.plan.found;
        let is_fresh = self.plan.target == Target::Fresh;
        let mut former = nodes.roster.iter().flat_map(|roster| roster.nodes());
        let may_join =
            !self.is_strict() && former.clone().any(|node| nodes.answering.contains(node));
        let has_joined = may_join && former.any(|node| nodes.training.contains(node));
        let check = |is_here| {
            let stored =
                identity::StoredRun { path, parent: found.parent, place: &found.place, is_here };
            identity::check(job, attempts, &stored, is_fresh)
        };
        match check(found.is_here || has_joined) {
            Ok((job, warning)) => {
                let step = found.parent.map(|parent| parent.step);
                let warning = warning.filter(|_| !nodes.answering.is_empty());
                self.plan
                    .warnings
                    .extend(warning.map(|text| Event::warning("other_job", step, text)));
                self.plan.job = job;
                Ok(())
            }
            Err(why) => {
                if may_join && check(true).is_ok() {
                    self.wait(Waited::Short, "this job's ranks on the run's former nodes")?;
                }
                refuse(why)
            }
        }
    }

    /// If an earlier start has got further, the most recent one continues.
    fn other_branch(&mut self) -> Result<(), Stop> {
        if self.request.target.goes_back() || self.plan.is_deleted {
            return Ok(());
        }
        // The user has not chosen between two jobs by deleting a step.
        let deleted = self.facts.deleted_step.as_ref().filter(|it| it.goes_back_to().is_some());
        let own = deleted.map(|it| it.key.clone()).or(self.plan.found.key());
        let Some((key, other)) = self.left_behind(own.as_ref())? else { return Ok(()) };
        // Strictness is the default in Rust, where a job without agents has always resumed here.
        if self.is_strict() && self.facts.evidence.is_marked(key) {
            let own = self.plan.found.key().map(|own| (own, self.plan.found.place.clone()));
            return refuse(Refusal::Overtaken {
                other: (key.clone(), other.place.clone()).into(),
                own,
            });
        }
        self.plan.skipped.push(Skipped::Other(format!(
            "{key}{}, because a later start could not reach it and has saved steps of its own",
            other.place
        )));
        Ok(())
    }

    /// A run that had a checkpoint never begins at step 0 silently, and not at all because of damage. A new
    /// run does not begin beside the one that was meant.
    fn step_zero(&mut self) -> Result<(), Stop> {
        let plan = &mut self.plan;
        let path = &self.facts.path;
        if let Some(why) = &plan.found.damage {
            return refuse(Refusal::AllDamaged(why.clone()));
        }
        if let Some(run) = self.facts.beside.as_ref().filter(|_| !plan.target.goes_back()) {
            return refuse(Refusal::Beside(run.clone()));
        }
        if plan.found.parent.is_none()
            && plan.takes_newest
            && plan.skipped.is_empty()
            && self.facts.had_checkpoint()
        {
            let text = format!(
                "the last start of {path} had a checkpoint, but no tier has it now, so training starts at \
                 step 0. It was deleted, or it was only in the RAM of nodes that have lost power or are away"
            );
            plan.warnings.push(Event::warning("no_checkpoint_left", None, text));
        }
        Ok(())
    }

    /// Without the RAM of the last start, only shards on some disks show how far it has got.
    fn unfinished_step(&mut self) -> Result<(), Stop> {
        if self.facts.has_node_disks {
            self.name_step_begun_on_disks("did not reach the disks of all nodes");
        }
        self.name_step_lost_in_ram();
        if self.facts.needs_no_nodes {
            self.name_step_begun_on_disks(
                "was lost with the RAM before the folder had all its shards",
            );
        }
        Ok(())
    }

    fn name_step_begun_on_disks(&mut self, why: &str) {
        let Facts { attempts, evidence, job, .. } = self.facts;
        let plan = &mut self.plan;
        let is_lost = |key: &&CheckpointKey| {
            attempts.newest().is_some_and(|last| key.attempt.is(&last.attempt))
                && plan.found.parent.is_some_and(|parent| parent.step < key.step.0)
        };
        let had_agents = self.facts.nodes.has_agents() || self.facts.last_start.is_some();
        if job.is_some()
            && had_agents
            && plan.takes_newest
            && plan.skipped.is_empty()
            && let Some(key) = evidence.begun_on_disks.iter().rfind(is_lost)
        {
            plan.skipped.push(Skipped::Other(format!("{key}, which {why}")));
        }
    }

    /// A step that was complete in RAM is never left behind in silence, even if all nodes answer.
    fn name_step_lost_in_ram(&mut self) {
        let Facts { attempts, evidence, job, newest_in_ram, .. } = self.facts;
        let Some((last, parent)) = attempts.newest().zip(self.plan.found.parent) else { return };
        let is_explained = !self.plan.skipped.is_empty()
            && evidence.found.iter().any(|found| found.key.step.0 > parent.step);
        let replicated = evidence.on_peers.iter().filter(|key| key.attempt.is(&last.attempt));
        let newest = replicated.map(|key| key.step.0).chain(*newest_in_ram).max();
        let is_deleted = |step: u64| evidence.deleted.iter().any(|key| key.step.0 == step);
        if let Some(step) = newest.filter(|step| *step > parent.step && !is_deleted(*step))
            && job.is_some()
            && self.plan.takes_newest
            && self.facts.deleted_step.is_none()
            && !is_explained
        {
            self.plan.skipped.push(Skipped::Other(format!(
                "step {step}, which was only in RAM, and resumes from step {}. The nodes that had \
                 some of its shards and their replicas have been replaced or have lost their memory",
                parent.step
            )));
        }
    }

    /// Replaces a step that may not have been trained with the stop's step. This follows all rules, which
    /// would otherwise take the later step for a lost one.
    fn back_to_stop(&mut self) -> Result<(), Stop> {
        let Some(before) = self.before_stop()? else { return Ok(()) };
        let later = std::mem::replace(&mut self.plan.found, before.clone());
        if let (Some(saved), Some(step)) = (later.parent, later.stopped_at) {
            self.plan.takes_newest = false;
            self.plan.stop = Some(Parent { step, ..saved });
            // A script may leave its loop at every start, so that is reported only if a checkpoint is lost.
            if !later.is_left_step || (before.parent.is_none() && step > 0) {
                self.plan.skipped.push(Skipped::Other(format!(
                    "{}, which was saved after training had stopped at step {step}",
                    saved.key()
                )));
            }
            self.plan.left_step = later.is_left_step.then(|| Box::new(later));
        }
        Ok(())
    }

    /// Replaces a step with NaN or infinity, on which the job keeps failing, with the last finite one.
    fn back_to_finite(&mut self) -> Result<(), Stop> {
        let Facts { attempts, non_finite, silent, checked, .. } = self.facts;
        if self.plan.target.goes_back() {
            return Ok(());
        }
        // The start that went back may have ended before it could deal with a framework's own steps.
        if let Some(last) = attempts.newest().filter(|last| last.parent == self.plan.parent()) {
            self.plan.non_finite = attempts.start_info(&last.attempt).and_then(|it| it.non_finite);
        }
        // A silent tier would lack the record, so the abandoned steps could return.
        let may_go_back = self.request.target == Target::Newest
            && self.plan.takes_newest
            && !self.is_strict()
            && silent.is_empty();
        let Some(run) = non_finite.as_ref().filter(|_| may_go_back) else { return Ok(()) };
        let Some(key) = run.goes_back_to(attempts) else { return Ok(()) };
        let target = Target::Rollback(Named::of(&key));
        let finite = checked.get(&target).ok_or(Stop::Try(target))?;
        if finite.parent.is_some() {
            self.plan.non_finite = self.plan.found.parent;
            self.plan.target = target;
            self.plan.found = finite.clone();
            self.plan.takes_newest = false;
            self.plan.warnings.push(Event::warning("went_back", Some(key.step.0), run.warning()));
        }
        Ok(())
    }

    /// For a checkpoint that was saved after a stop: the newest one up to the stop, if the caller accepts it.
    fn before_stop(&self) -> Result<Option<&'a Checked>, Stop> {
        let Some(step) = self.plan.found.stopped_at else { return Ok(None) };
        if self.request.target.goes_back() || self.plan.is_deleted {
            return Ok(None);
        }
        let before = self.checked(Target::Replace(step + 1))?;
        let is_accepted = match before.key() {
            Some(key) => self.request.target.accepts(&key),
            None => self.plan.found.is_left_step && self.request.target == Target::Newest,
        };
        Ok(is_accepted.then_some(before))
    }

    /// The highest restorable step beyond `own` that later starts have left behind without meaning to.
    fn left_behind(
        &self,
        own: Option<&CheckpointKey>,
    ) -> Result<Option<(&'a CheckpointKey, &'a Checked)>, Stop> {
        let Facts { attempts, evidence, checked, nodes, .. } = self.facts;
        let lineage = attempts.lineage(own);
        let beyond = evidence.found.iter().rev().map(|found| &found.key);
        for key in beyond.take_while(|key| own.is_none_or(|own| own.step < key.step)) {
            let mut later =
                attempts.newest_first().take_while(|one| one.number > key.attempt.number);
            if lineage.head().is_some_and(|head| key.attempt.number < head.number)
                && !lineage.contains(key)
                && (evidence.is_marked(key) || !nodes.has_agents())
                && evidence.has_all(attempts, key)
                && later.all(|one| attempts.start_info(&one).is_some_and(|info| info.took_newest))
            {
                let target = Target::Rollback(Named::of(key));
                let found = checked.get(&target).ok_or(Stop::Try(target))?;
                if found.parent.is_some() && found.stopped_at.is_none() {
                    return Ok(Some((key, found)));
                }
            }
        }
        Ok(None)
    }

    fn checked(&self, target: Target) -> Result<&'a Checked, Stop> {
        self.facts.checked.get(&target).ok_or(Stop::Check(target))
    }

    fn is_strict(&self) -> bool {
        self.request.fallback == Fallback::Never
    }

    /// Replicas that nobody has asked for must not make a strict start refuse what it accepts without them.
    fn needs_all_nodes(&self) -> bool {
        self.is_strict() && !self.facts.needs_no_nodes
    }

    fn wait(&self, until: Waited, who: &str) -> Result<(), Stop> {
        if self.waited < until {
            Err(Verdict::Wait { until, who: who.into() }.into())
        } else {
            Ok(())
        }
    }

    fn wait_for_nodes(&self, until: Waited, who: &str) -> Result<(), Stop> {
        if self.facts.nodes.may_grow() || self.needs_all_nodes() {
            self.wait(until, who)
        } else {
            Ok(())
        }
    }
}
