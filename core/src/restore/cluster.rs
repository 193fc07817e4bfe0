//! How a [`Reader`] sees the other nodes: it adds two tiers to its own, the RAM and the disks of all nodes.
//! They are the tiers that a resume decides from, and `agent::client::reader` provides them.
//!
//! # Invariants
//!
//! - A view of the cluster never changes. [`Reader::refreshed`] takes a new one.
//! - A reader that wants the newest checkpoint gets the one that a resume would choose after its wait. If
//!   that resume would fail because a newer one needs a missing node, so does the reader. Only
//!   [`Purpose::Read`] may get a newer one.
//! - A shard that may be on a node that was not reached is neither missing nor damaged.
//! - Pins and deletions go to all nodes that answer. If one of them fails, the call fails and names it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    find::Wanted,
    purpose::Purpose,
    reader::{Reader, StepInfo},
    sources::MoreCopies,
    view::{Change, ClusterView},
};
use crate::{
    catalog::{
        attempt::{Attempts, Parent},
        availability::Availability,
        disk_replicas::{ReplicaRecord, user_mark},
        nodes::{Roster, marked_on_disks, marked_on_peers, names},
        pointer::Pointer,
        resume::{Facts, Fallback, Plan, Refusal, Sources, preview},
        resume_point::{
            BrokenStep, RestorableCache, ResumePoint, ResumeRequest, answering, decide_once,
        },
        retention,
        survey::survey,
    },
    error::{Error, ErrorKind, Result},
    format::paths::{CheckpointKey, SEAL},
    ids::{Rank, Step},
    tier::{Tier, TierKind},
    util::sys::host,
};

/// How often a reader takes a view while a running job changes the run.
const VIEWS_MAX: usize = 4;

/// A checkpoint, the ranks that saved it, and the newer checkpoints that were skipped.
type ChosenCheckpoint = (CheckpointKey, Vec<u32>, Vec<String>);

impl StepInfo {
    /// Whether the checkpoint was complete, and its missing shards are on nodes that were not reached.
    #[must_use]
    pub fn is_elsewhere(&self) -> bool {
        self.sealed && matches!(self.reach, Availability::Unfinished(_))
    }
}

impl Reader {
    /// This reader with what all nodes have now.
    pub fn refreshed(&self) -> Result<Self> {
        let Some(cluster) = &self.cluster else { return Ok(self.clone()) };
        let view = cluster.view(&self.local)?.map(Arc::new);
        let tiers = self.local_and(view.iter().flat_map(|view| view.tiers.clone()));
        Ok(Self { tiers, view, ..self.clone() })
    }

    /// This reader with a tier for each directory of each node, so that every copy is read.
    pub fn node_by_node(&self) -> Result<Self> {
        let Some(view) = &self.view else { return Ok(self.clone()) };
        Ok(Self { tiers: self.local_and(view.nodes.directories(&self.local)?), ..self.clone() })
    }

    /// One reader for the folders that several nodes had of one run.
    pub fn join(readers: &[Self]) -> Result<Self> {
        let mut runs = BTreeMap::new();
        for reader in readers {
            runs.extend(
                reader.attempts()?.newest().map(|last| (last.run_id, reader.home().address())),
            );
        }
        if runs.len() > 1 {
            let folders = names(runs.values());
            return Err(Error::invalid(format!(
                "{folders} are different runs: give the folders of one run"
            )));
        }
        Ok(Self::of(readers.iter().flat_map(|reader| reader.local.clone()).collect()))
    }

    /// Whether a job or an agent was writing checkpoints when the view was taken.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.is_live)
    }

    /// Why this may be the run of another tenant than the intended one.
    #[must_use]
    pub fn doubt_about_tenant(&self) -> Option<&str> {
        self.view.as_ref()?.nodes.doubt()
    }

    /// Calls `read` with a view of the cluster, and returns that too. The nodes of a running job do not
    /// answer at the same moment, so a result that is not `good` is tried again.
    pub fn settled<T>(
        &self,
        read: impl Fn(&Self) -> Result<T>,
        good: impl Fn(&T) -> bool,
    ) -> Result<(Self, T)> {
        let mut reader = if self.view.is_some() { self.clone() } else { self.refreshed()? };
        for _ in 1..VIEWS_MAX {
            let result = read(&reader);
            if !reader.is_live() || result.as_ref().is_ok_and(&good) {
                return Ok((reader, result?));
            }
            reader = self.refreshed()?;
        }
        read(&reader).map(|result| (reader, result))
    }

    /// The same as [`choose`](Self::choose), from all nodes. Also returns the reader for that checkpoint.
    pub fn choose_now(
        &self,
        request: &ResumeRequest,
        purpose: Purpose,
    ) -> Result<(Self, ChosenCheckpoint)> {
        // All ranks of a job may read a step by name, and should not each ask all nodes.
        let is_common = |tier: &Arc<dyn Tier>| tier.kind() == TierKind::Object || tier.is_shared();
        if request.step.is_some()
            && (request.attempt.is_some() || self.local.iter().any(is_common))
            && let Ok(chosen) = self.choose(request)
        {
            return Ok((self.clone(), chosen));
        }
        self.settled(|reader| reader.choose_for(request, purpose), |chosen| chosen.2.is_empty())
    }

    /// The step that a resume would choose, or the one for which it lacks nodes.
    pub fn latest_step(&self) -> Result<Option<Step>> {
        self.latest_step_for(Purpose::Resume)
    }

    /// The same for any purpose.
    pub fn latest_step_for(&self, purpose: Purpose) -> Result<Option<Step>> {
        let (facts, verdict) = match self.verdict(self.attempts()?, self.tiers()) {
            Err(Error::NewerFormat { .. }) => {
                let is_good =
                    |it: &StepInfo| it.in_lineage && matches!(it.reach, Availability::Complete(_));
                return Ok(self.steps()?.into_iter().rfind(is_good).map(|it| it.key.step));
            }
            other => other?,
        };
        let key = match verdict {
            Ok(plan) => match purpose.choice(&plan).parent.filter(|_| !plan.is_deleted) {
                Some(parent) => Some(parent.key()),
                None => self.newest_elsewhere(&facts.attempts)?.map(|(key, _)| key),
            },
            Err(Refusal::MissingNodes { risk, older, .. }) => {
                Some(risk.key.clone().or(older).ok_or_else(|| unavailable(risk.reason()))?)
            }
            Err(why) => return Err(why.into_error(&self.home().address(), Duration::ZERO)),
        };
        Ok(key.map(|key| key.step))
    }

    /// The newest durable step of the lineage before `step`, without NaN or infinity.
    pub fn step_before(&self, step: u64) -> Result<Option<u64>> {
        let (mut found, _, lineage) = self.survey()?;
        found.retain(|it| {
            it.sealed() && !it.deleted() && !it.non_finite() && lineage.contains(&it.key)
        });
        Ok(found.iter().map(|it| it.key.step.0).filter(|older| *older < step).max())
    }

    /// The pinned checkpoints.
    pub fn pins(&self) -> Result<BTreeSet<CheckpointKey>> {
        retention::pins(self.records())
    }

    /// Adds or removes a pin, on all nodes.
    pub fn set_pin(&self, key: &CheckpointKey, is_pinned: bool) -> Result<()> {
        match self.spread() {
            Some(view) => view.nodes.change(Change::Pin { key: key.clone(), is_pinned }),
            None if is_pinned => retention::pin(self.home(), key),
            None => retention::unpin(self.home(), key),
        }
    }

    /// The nodes that may have shards and were not reached, as in `n1 and n2`.
    #[must_use]
    pub fn unreached(&self) -> Option<String> {
        let mut nodes = match &self.view {
            Some(view) => view.absent.clone(),
            None => self.recorded_nodes().ok()?,
        };
        if nodes.len() != 2 {
            return (!nodes.is_empty()).then(|| names(&nodes));
        }
        Some(format!("{} and {}", nodes.pop_first()?, nodes.pop_first()?))
    }

    /// The same as [`StepInfo::is_elsewhere`], also for a step that was complete only in RAM.
    #[must_use]
    pub fn is_elsewhere(&self, info: &StepInfo) -> bool {
        info.is_elsewhere()
            || (matches!(info.reach, Availability::Unfinished(_))
                && marked_on_peers(&self.node_local()).is_ok_and(|all| all.contains(&info.key))
                && self.unreached().is_some())
    }

    /// Where the shards of `key` are that this reader lacks, and what to do. `None`: they are lost.
    #[must_use]
    pub fn elsewhere(&self, key: &CheckpointKey) -> Option<String> {
        // A seal, unlike a mark, was written beside all shards.
        let has_seal = |tier: &Arc<dyn Tier>| tier.open(&key.file(SEAL)).is_ok();
        let nodes = self.unreached().filter(|_| !self.local.iter().any(has_seal))?;
        Some(match self.view {
            Some(_) => format!("the other shards are on nodes that do not answer: {nodes}"),
            None => format!(
                "the other shards are on {nodes}. Read the run as its owner on a node with an agent, or \
                 join the folders of the nodes: `tierkeep restore FOLDER FOLDER... --to NEW`"
            ),
        })
    }
}

impl Reader {
    /// The local tiers, with `others` before the bucket.
    fn local_and(&self, others: impl IntoIterator<Item = Arc<dyn Tier>>) -> Vec<Arc<dyn Tier>> {
        let mut tiers: Vec<_> = self.local.iter().cloned().chain(others).collect();
        tiers.sort_by_key(|tier| tier.kind() == TierKind::Object);
        tiers
    }

    /// The view, if changes have to go through the agents.
    pub(super) fn spread(&self) -> Option<&ClusterView> {
        self.view.as_deref().filter(|view| view.is_spread)
    }

    /// The same as [`home`](Self::home), but the disks of all nodes if each has its own folder.
    pub(super) fn records(&self) -> &dyn Tier {
        self.spread().map_or_else(|| self.home(), |view| &*view.tiers[1])
    }

    fn node_local(&self) -> Vec<&dyn Tier> {
        let tiers = self.local.iter().filter(|tier| tier.kind() != TierKind::Object);
        tiers.map(|tier| &**tier).collect()
    }

    /// The other nodes that the local files name.
    pub(crate) fn recorded_nodes(&self) -> Result<BTreeSet<String>> {
        let tiers = self.node_local();
        let mut nodes = BTreeSet::new();
        nodes.extend(Roster::newest(&tiers)?.iter().flat_map(|all| all.missing(&BTreeSet::new())));
        nodes.extend(Pointer::newest(&tiers, |_| true)?.into_iter().flat_map(|at| at.nodes));
        for tier in &tiers {
            let peers = ReplicaRecord::read(*tier)?.unwrap_or_default().peers.into_iter();
            nodes.extend(peers.filter(|(_, saved_in)| *saved_in > 0).map(|(node, _)| node));
        }
        if nodes.is_empty() {
            return Ok(nodes);
        }
        let before = nodes.len();
        if let Some(last) = Attempts::load(&tiers)?.newest() {
            nodes.retain(|node| {
                tiers.iter().all(|at| at.open(&user_mark(&last.attempt, node)).is_err())
            });
        }
        if nodes.len() == before {
            nodes.retain(|node| *node != host());
        }
        Ok(nodes)
    }

    /// How a start with default settings would end.
    fn verdict(
        &self,
        attempts: Attempts,
        tiers: Vec<&dyn Tier>,
    ) -> Result<(Facts, Result<Plan, Refusal>)> {
        let dir = |kind| Some(self.local.iter().find(|tier| tier.kind() == kind)?.address().into());
        let alone = self.run.as_ref().filter(|_| self.view.is_none());
        let sources = Sources {
            path: self.home().address(),
            tiers,
            own: Vec::new(),
            home: self.home(),
            dirs: dir(TierKind::Ram).zip(dir(TierKind::Disk)),
            others: self.view.as_ref().map(|view| view.nodes.answers()),
            silent: Vec::new(),
            starter: None,
            read_run: self.run.as_ref(),
            seen_deletion: alone.and_then(|run| super::deleted::seen_by_reader(run, &attempts)),
        };
        // A reader prefers the bucket's records, which hide those of a start during an outage.
        let mut on_nodes = sources.tiers.clone();
        on_nodes.retain(|tier| tier.kind() != TierKind::Object);
        let attempts = match sources.bucket().map(|bucket| (bucket, Attempts::load(&on_nodes))) {
            Some((bucket, Ok(own))) if own.contradict(bucket)? => own,
            _ => attempts,
        };
        preview(&sources, attempts, Fallback::Automatic)
    }

    /// Whether a start would take the run for a deleted one.
    pub(super) fn is_deleted(&self, attempts: Attempts) -> bool {
        matches!(self.verdict(attempts, self.tiers()), Ok((_, Ok(plan))) if plan.is_deleted)
    }

    /// Without an agent: the newest checkpoint that the local files know of, and where the rest of it is.
    fn newest_elsewhere(&self, attempts: &Attempts) -> Result<Option<(CheckpointKey, Error)>> {
        if self.view.is_some() || self.unreached().is_none() {
            return Ok(None);
        }
        let tiers = self.node_local();
        let mut complete = &marked_on_peers(&tiers)? | &marked_on_disks(&tiers)?;
        let sealed = survey(&tiers)?.into_iter().filter(|found| found.sealed() && !found.deleted());
        complete.extend(sealed.map(|found| found.key));
        complete.extend(Pointer::newest(&tiers, |_| true)?.iter().map(|at| at.checkpoint.key()));
        let lineage = attempts.lineage(&complete);
        let newest =
            complete.into_iter().rfind(|key| attempts.newest().is_none() || lineage.contains(key));
        Ok(newest.and_then(|key| self.not_here(&key).map(|why| (key, why))))
    }

    /// The error for a checkpoint that lacks shards, if nodes that were not reached may have them.
    fn not_here(&self, key: &CheckpointKey) -> Option<Error> {
        Some(Error::Elsewhere { what: key.to_string(), why: self.elsewhere(key)? })
    }

    /// Why a resume skips `step`, or that it only needs nodes that were not reached.
    fn describe(&self, step: &BrokenStep) -> String {
        match step.only_lacks_shards.then(|| self.elsewhere(&step.key)).flatten() {
            Some(why) => format!("{}: {why}", step.key),
            None => step.to_string(),
        }
    }

    /// The checkpoint that a resume would choose, or the one that `request` names.
    pub(super) fn decide(
        &self,
        attempts: &Attempts,
        request: &ResumeRequest,
        purpose: Purpose,
    ) -> Result<ResumePoint> {
        let decision = self.resume_point(attempts, request, purpose)?;
        let wants_newest =
            purpose == Purpose::Read && request.step.is_none() && request.attempt.is_none();
        if decision.parent.is_some() && !wants_newest {
            return Ok(decision);
        }
        match (self.newest_elsewhere(attempts)?, decision.parent) {
            (Some((_, error)), None) => Err(error),
            // A restart would resume from that step. A live job is about to store a newer one anyway.
            (Some((newer, error)), Some(Parent { step, .. }))
                if newer.step.0 > step && !self.is_running(attempts)? =>
            {
                Err(unavailable(format!(
                    "{error}. To read the older step {step}, name it (--step {step}, step={step})"
                )))
            }
            _ => Ok(decision),
        }
    }

    /// The checkpoint that `request` names, without the rules of a start.
    fn by_name(&self, attempts: &Attempts, request: &ResumeRequest) -> Result<ResumePoint> {
        let cache = &mut RestorableCache::default();
        let mut broken = Vec::new();
        let found = decide_once(&self.tiers(), self.home(), attempts, request, cache, &mut broken);
        let mut point = found.map_err(|e| match (&e, broken.as_slice()) {
            (Error::Broken { .. }, [step]) if step.only_lacks_shards => {
                self.not_here(&step.key).unwrap_or(e)
            }
            _ => e,
        })?;
        point.skipped.extend(broken.iter().map(|step| self.describe(step)));
        Ok(point)
    }

    fn resume_point(
        &self,
        attempts: &Attempts,
        request: &ResumeRequest,
        purpose: Purpose,
    ) -> Result<ResumePoint> {
        let by_name = |attempts: &Attempts| self.by_name(attempts, request);
        if request.attempt.is_some() || (request.step.is_some() && self.view.is_none()) {
            return match by_name(attempts) {
                // Its record may have been set aside with another history.
                Err(e) if e.is_not_found() && request.attempt.is_some() => {
                    by_name(&Attempts::of_manifests(&self.tiers())?).map_err(|_| e)
                }
                other => other,
            };
        }
        let purpose = if request.step.is_some() { Purpose::Resume } else { purpose };
        let mut reasons = Vec::new();
        let path = self.home().address();
        let tiers = answering(&self.tiers(), request, &mut reasons)?;
        let (facts, verdict) = self.verdict(attempts.clone(), tiers)?;
        let is_wanted = |plan: &Plan| {
            request.step.is_none_or(|step| plan.parent().is_some_and(|it| it.step == step.0))
        };
        match verdict {
            Ok(plan) if !is_wanted(&plan) => by_name(&facts.attempts),
            Ok(plan) if plan.is_deleted => {
                let path =
                    self.run.as_ref().map_or(path, |it| it.destination.display().to_string());
                Err(Error::NotFound { what: format!("run {path}, which was deleted,") })
            }
            Ok(plan) => {
                reasons.extend(plan.reasons(|step| self.describe(step)));
                let has_history = facts.has_history();
                let chosen = purpose.choice(&plan);
                Ok(ResumePoint {
                    parent: chosen.parent,
                    savers: chosen.savers.clone(),
                    skipped: reasons,
                    has_history,
                })
            }
            Err(Refusal::MissingNodes { risk, older, .. }) => match older.map(|key| key.step.0) {
                _ if request.step.is_some() => by_name(&facts.attempts),
                None => Err(unavailable(risk.reason())),
                Some(step) if risk.key.is_some() => Err(unavailable(format!(
                    "{}. To read the older step {step}, name it (--step {step}, step={step})",
                    risk.reason()
                ))),
                Some(_) => {
                    let mut point = by_name(&facts.attempts)?;
                    point.skipped.push(format!("any newer step: {}", risk.reason()));
                    Ok(point)
                }
            },
            Err(why) => Err(why.into_error(&path, Duration::ZERO)),
        }
    }

    /// Finds each copy that the nodes have of a shard, after the first one has failed.
    pub(super) fn other_holders(&self, key: &CheckpointKey, rank: Rank) -> Option<MoreCopies> {
        self.cluster.as_ref()?;
        let reader = self.clone();
        let key = key.clone();
        Some(MoreCopies::new(move || {
            let mut tiers = Vec::new();
            let mut all = Vec::new();
            for tier in
                reader.refreshed()?.view.iter().flat_map(|view| view.nodes.holders(&key, rank))
            {
                // One holder that fails must not hide the others.
                if let Some(mut copy) = Wanted(&key, rank, None)
                    .open(tier.clone())
                    .ok()
                    .and_then(|mut it| it.good.pop())
                {
                    copy.tier = tiers.len();
                    all.push(copy);
                    tiers.push(tier);
                }
            }
            Ok((tiers, all))
        }))
    }
}

pub(crate) fn unavailable(message: String) -> Error {
    Error::Shared { kind: ErrorKind::Unavailable, message }
}
