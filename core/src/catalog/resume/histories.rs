//! Finds the histories under a run's path (`catalog::history`), and chooses one.
//!
//! # Invariants
//!
//! - The history in the bucket continues, because all clusters see it. Without one, the most recent start
//!   does. Between different runs, only a rollback or `fresh` chooses.
//! - Without agents and without a bucket, the run in the folder continues. Another one in RAM was deleted
//!   there.
//! - Two attempts are of different histories if their ancestors contradict each other, or if the one with the
//!   higher number started without knowing the other. A higher number alone decides nothing.
//! - A history without a complete checkpoint gives way. One with a checkpoint is set aside only after the
//!   start that abandons it has its record.
//! - If all complete checkpoints are of one attempt and its ancestors, no node is asked again.
//! - The next attempt gets a higher number than any of these histories has.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    evidence::{Evidence, has_shards},
    refusal::Refusal,
    request::{Fallback, Named, Request, Target},
    sources::{OtherNodes, Sources},
};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts, StartInfo, read},
        history::History,
        nodes::names,
        survey::survey,
    },
    error::Result,
    format::paths::{AttemptDir, CheckpointKey},
    ids::AttemptRef,
    tier::TierKind,
};

/// How many nodes are asked for the record of one attempt.
const ASKED_MAX: usize = 3;

/// What the start of an attempt knew. Its number follows those of all attempts that it knew, and its nodes
/// keep their records. So if they have another attempt under some lower number, it did not know this one.
struct Start {
    attempt: AttemptRef,
    /// The number of the newest rollback or fresh start among the attempt and its ancestors, or 0.
    rolled_back_at: u32,
    /// The attempts that each of some nodes with its shards has records of.
    views: Vec<Vec<AttemptRef>>,
    /// What its record says, unless an earlier release wrote that.
    info: Option<StartInfo>,
}

impl Start {
    fn of(record: &AttemptRecord, attempts: &Attempts, views: Vec<Vec<AttemptRef>>) -> Self {
        let older = attempts.ancestors(&record.attempt);
        let older = older.filter_map(|parent| attempts.find_or_rebuild(&parent.key().attempt));
        let rollback = std::iter::once(record.clone()).chain(older).find(|one| one.rollback);
        let rolled_back_at = rollback.map_or(0, |one| one.attempt.number);
        let info = record.start.clone();
        Self { attempt: record.attempt, rolled_back_at, views, info }
    }

    /// One node is proof enough, because nodes of the other history may have taken replicas since. But a
    /// rollback is meant to leave steps behind, so after one it takes all nodes.
    fn missed(&self, other: &AttemptRef) -> bool {
        let has_rival = |view: &Vec<AttemptRef>| {
            view.iter().any(|known| known.number == other.number && known != other)
        };
        let is_meant = other.number < self.rolled_back_at
            && self.views.iter().any(|view| view.contains(other));
        let is_recorded = self.info.as_ref().is_some_and(|info| info.has_missed(other));
        let is_missed = is_recorded || self.views.iter().any(has_rival);
        other.number < self.attempt.number && is_missed && !is_meant
    }
}

/// A history that has complete checkpoints.
struct Branch {
    history: History,
    /// The records of a node that has shards of its newest attempt.
    attempts: Attempts,
    /// The attempts that saved them.
    starts: Vec<Start>,
    /// Each with whether all its shards are there now.
    complete: BTreeMap<CheckpointKey, bool>,
    /// The nodes that have shards of its newest attempt.
    nodes: BTreeSet<String>,
    /// When that attempt began. The numbers of different histories cannot be compared.
    began_unix_ms: u64,
}

impl Branch {
    /// The lowest number of an attempt of `other` that a later start of this branch did not know.
    fn first_missed(&self, other: &Self) -> Option<u32> {
        let theirs = other.starts.iter().map(|start| &start.attempt);
        let is_missed = |attempt: &&AttemptRef| {
            !self.history.has(attempt) && self.starts.iter().any(|start| start.missed(attempt))
        };
        theirs.filter(is_missed).map(|attempt| attempt.number).min()
    }

    fn newest(&self) -> Option<(&CheckpointKey, &bool)> {
        self.complete.iter().max_by_key(|(key, _)| (key.attempt.number, key.step))
    }

    fn describe(&self) -> String {
        let newest = self.newest().map(|(key, _)| key.to_string()).unwrap_or_default();
        format!("run {} with {newest} on {}", self.history.run_id.short(), names(&self.nodes))
    }
}

/// The history that the run goes on with, while the nodes have records of others too.
pub(crate) struct Conflict {
    pub(crate) chosen: History,
    /// The other histories that have checkpoints.
    given_up: Vec<String>,
    /// If there are such: the records to decide from, until the others are set aside.
    pub(super) attempts: Option<Attempts>,
}

impl Conflict {
    pub(super) fn left_behind(&self) -> impl Iterator<Item = String> {
        self.given_up.iter().map(|other| format!("another history of this run: {other}"))
    }
}

/// The histories of a path whose records may contradict each other.
pub(super) struct Histories {
    branches: Vec<Branch>,
    /// The records in the bucket or in the run's only folder, which are never set aside.
    stored: Attempts,
    /// Another run on the nodes gives way to the bucket's: it has no step, or no folder on disk.
    may_give_way: bool,
    /// The other run was deleted from the folder, so even a strict start has nothing to choose.
    is_only_ram_foreign: bool,
}

impl Histories {
    /// `attempts` has one record for each number, from whichever tier had one first.
    ///
    /// # Errors
    /// A node or the bucket no longer answers.
    pub(super) fn find(
        sources: &Sources<'_>,
        evidence: &Evidence,
        attempts: &Attempts,
    ) -> Result<Option<Self>> {
        let Some(newest) = attempts.newest() else { return Ok(None) };
        if let Some(stored) = other_run_in_folder(sources, attempts)? {
            return Ok(Some(Self {
                branches: Vec::new(),
                stored,
                may_give_way: true,
                is_only_ram_foreign: true,
            }));
        }
        let with_shards = evidence.found.iter().filter(|found| has_shards(found));
        let dirs: BTreeSet<&AttemptDir> = with_shards.map(|found| &found.key.attempt).collect();
        let nodes_agree = attempts.records().iter().all(|record| record.run_id == newest.run_id)
            && dirs.iter().all(|dir| attempts.find_or_rebuild(dir).is_some())
            && is_one_line(evidence, attempts);
        if (nodes_agree || sources.others.is_none()) && !bucket_differs(sources, attempts)? {
            return Ok(None);
        }
        let mut branches = Vec::<Branch>::new();
        let mut asked = BTreeMap::new();
        for dir in dirs.into_iter().rev() {
            let Some(others) = sources.others else { break };
            let Some(found) = branch_of(sources, others, evidence, dir, &mut asked)? else {
                continue;
            };
            let fits = branches.iter_mut().position(|known| {
                known.first_missed(&found).is_none() && known.history.merge(&found.history)
            });
            match fits.map(|at| &mut branches[at]) {
                Some(known) => {
                    known.complete.extend(found.complete);
                    known.starts.extend(found.starts);
                }
                None => branches.push(found),
            }
        }
        let may_give_way = sources.dirs.as_ref().is_some_and(|(ram, home)| home.starts_with(ram))
            || survey(&sources.without_bucket())?.is_empty();
        let stored = Attempts::load(sources.bucket().as_slice())?;
        Ok(Some(Self { branches, stored, may_give_way, is_only_ram_foreign: false }))
    }

    /// Each history has its records and its restorable checkpoints.
    #[cfg(test)]
    pub(super) fn of(all: Vec<(Attempts, Vec<CheckpointKey>)>, stored: Attempts) -> Self {
        let branch = |(attempts, keys): (Attempts, Vec<CheckpointKey>)| {
            let record = attempts.newest().unwrap().clone();
            Branch {
                history: History::of(&record, &attempts),
                starts: vec![Start::of(&record, &attempts, Vec::new())],
                complete: keys.into_iter().map(|key| (key, true)).collect(),
                nodes: BTreeSet::new(),
                began_unix_ms: record.created_unix_ms,
                attempts,
            }
        };
        Self {
            branches: all.into_iter().map(branch).collect(),
            stored,
            may_give_way: false,
            is_only_ram_foreign: false,
        }
    }

    /// `None`: the records do not contradict each other after all. `me` is the leader's node.
    pub(super) fn choose(
        &self,
        attempts: &Attempts,
        request: Request,
        me: &str,
    ) -> Result<Option<Conflict>, Refusal> {
        let Some(newest) = attempts.newest() else { return Ok(None) };
        if (request.fallback != Fallback::Never || self.is_only_ram_foreign)
            && let Some(conflict) = self.by_storage(attempts)
        {
            return Ok(Some(conflict));
        }
        let mut others: Vec<&Branch> = self.branches.iter().collect();
        let describe = |all: &[&Branch]| Vec::from_iter(all.iter().map(|it| it.describe()));
        let (chosen, records) = match others.len() {
            0 => (History::of(newest, attempts), None),
            1 => (others.remove(0).history.clone(), None),
            _ => {
                let at = self
                    .wanted(request, me)
                    .ok_or_else(|| Refusal::Histories(describe(&others)))?;
                let branch = others.remove(at);
                let mut chosen = branch.history.clone();
                for other in &others {
                    let missed = [branch.first_missed(other), other.first_missed(branch)];
                    if let Some(fork) = missed.into_iter().flatten().min() {
                        chosen.reject(&other.history, fork);
                    }
                }
                let foreign = chosen.foreign(branch.attempts.records());
                (chosen, Some(branch.attempts.clone().without(&foreign)))
            }
        };
        if !chosen.foreign(self.stored.records()).is_empty() {
            return Err(Refusal::ForeignRecords);
        }
        let is_conflict = !others.is_empty() || !chosen.foreign(attempts.records()).is_empty();
        Ok(is_conflict.then(|| Conflict { chosen, given_up: describe(&others), attempts: records }))
    }

    /// The stored history, if starts that could not reach it have used its attempt numbers again.
    fn by_storage(&self, attempts: &Attempts) -> Option<Conflict> {
        let chosen = History::of_all(&self.stored)?;
        let mut foreign = BTreeSet::new();
        for known in self.branches.iter().map(|branch| &branch.attempts).chain([attempts]) {
            if known.records().iter().any(|record| record.run_id != chosen.run_id)
                && !known.began_without_bucket()
                && !self.may_give_way
            {
                return None; // Another experiment has the same folder on disk.
            }
            foreign.extend(chosen.foreign(known.records()));
        }
        let given_up = vec![format!(
            "the steps from {} on, because the run's storage has another start in its place",
            foreign.first()?
        )];
        let is_consistent = chosen.foreign(self.stored.records()).is_empty();
        is_consistent.then(|| Conflict { chosen, given_up, attempts: Some(self.stored.clone()) })
    }

    /// The index of the branch that `request` chooses among several.
    fn wanted(&self, request: Request, me: &str) -> Option<usize> {
        let all = &self.branches;
        let is_one_run = all.iter().all(|branch| branch.history.run_id == all[0].history.run_id);
        let is_restorable = |branch: &Branch| branch.complete.values().any(|has_all| *has_all);
        match request.target {
            Target::Fresh => Some(0), // Its record then abandons the checkpoints of this one too.
            Target::Rollback(named) => with_step(all, named, me),
            _ if request.fallback == Fallback::Never || !is_one_run => None,
            _ => (0..all.len())
                .rev()
                .max_by_key(|at| (is_restorable(&all[*at]), all[*at].began_unix_ms)),
        }
    }
}

/// The folder's records, if the newest attempt is that of another run, of which only this node's RAM is left.
fn other_run_in_folder(sources: &Sources<'_>, attempts: &Attempts) -> Result<Option<Attempts>> {
    let ids = |all: &Attempts| BTreeSet::from_iter(all.records().iter().map(|it| it.run_id));
    if sources.others.is_some() || sources.bucket().is_some() || ids(attempts).len() < 2 {
        return Ok(None);
    }
    let stored = Attempts::load(&[sources.home])?;
    Ok((ids(&stored).len() == 1).then_some(stored))
}

/// Whether the bucket has other records than the nodes under the same numbers. It has another run if a job
/// has started over while the bucket's folder was not mounted.
fn bucket_differs(sources: &Sources<'_>, attempts: &Attempts) -> Result<bool> {
    let Some((bucket, first)) = sources.bucket().zip(attempts.records().first()) else {
        return Ok(false);
    };
    let number = first.attempt.number;
    Ok(attempts.contradict(bucket)?
        || (sources.nodes_have(number)
            && read(&[bucket], number).is_ok_and(|(theirs, _)| theirs.run_id != first.run_id)))
}

/// Whether all shards of `key` are there now. `None`: it never was complete, or its attempt is unknown.
fn completeness(evidence: &Evidence, attempts: &Attempts, key: &CheckpointKey) -> Option<bool> {
    let has_all = evidence.lacking(attempts, key)?.is_empty();
    (has_all || evidence.is_marked(key)).then_some(has_all)
}

/// Whether all complete checkpoints are of one attempt and its ancestors, as after ordinary restarts.
fn is_one_line(evidence: &Evidence, attempts: &Attempts) -> bool {
    let keys = evidence.found.iter().filter(|found| has_shards(found)).map(|found| &found.key);
    let complete = keys.filter(|key| completeness(evidence, attempts, key).is_some());
    let dirs: BTreeSet<&AttemptDir> = complete.map(|key| &key.attempt).collect();
    let records: Vec<_> =
        dirs.into_iter().filter_map(|dir| attempts.find_or_rebuild(dir)).collect();
    records.iter().max_by_key(|record| record.attempt.number).is_none_or(|newest| {
        let history = History::of(newest, attempts);
        records.iter().all(|record| history.has(&record.attempt))
    })
}

/// The history of one attempt, by the records of a node that has its shards. `None`: the attempt has no
/// complete checkpoint, or its record was set aside. `asked` has the records of the nodes asked so far.
fn branch_of(
    sources: &Sources<'_>,
    others: &dyn OtherNodes,
    evidence: &Evidence,
    dir: &AttemptDir,
    asked: &mut BTreeMap<String, Attempts>,
) -> Result<Option<Branch>> {
    let found =
        evidence.found.iter().filter(|found| found.key.attempt == *dir && has_shards(found));
    let keys: Vec<&CheckpointKey> = found.map(|found| &found.key).collect();
    let places = keys.iter().flat_map(|key| others.places(key));
    // Disks first: the RAM of a node that has held replicas of both histories has the records of one.
    let mut places: Vec<_> = places.collect();
    places.sort_by_key(|(_, kind)| *kind != TierKind::Disk);
    let own = Attempts::load(&Vec::from_iter(sources.own.iter().rev().copied()))?;
    let knows =
        |attempts: &Attempts| !attempts.are_copied() && attempts.find_or_rebuild(dir).is_some();
    let is_here =
        survey(&sources.own)?.iter().any(|own| own.key.attempt == *dir && has_shards(own));
    let mut nodes = BTreeSet::new();
    places.retain(|(node, _)| nodes.insert(node.clone()));
    places.truncate(ASKED_MAX);
    let mut failure = None;
    for (node, _) in &places {
        if !asked.contains_key(node) {
            match others.records_on(node) {
                Ok(records) => drop(asked.insert(node.clone(), records)),
                Err(e) => failure = Some(e),
            }
        }
    }
    let theirs = || places.iter().filter_map(|(node, _)| asked.get(node));
    let Some(attempts) = std::iter::once(&own).chain(theirs()).find(|one| knows(one)) else {
        return failure.map_or(Ok(None), Err);
    };
    let Some(record) = attempts.find_or_rebuild(dir) else { return Ok(None) };
    nodes.extend(is_here.then(|| others.liveness().me.clone()));
    let complete =
        |key: &CheckpointKey| Some((key.clone(), completeness(evidence, attempts, key)?));
    let complete: BTreeMap<_, _> = keys.into_iter().filter_map(complete).collect();
    let views = theirs().chain(is_here.then_some(&own)).filter(|one| knows(one));
    let views = views.map(|one| one.newest_first().collect()).collect();
    let starts = vec![Start::of(&record, attempts, views)];
    let history = History::of(&record, attempts);
    let attempts = attempts.clone();
    let began_unix_ms = record.created_unix_ms;
    let branch = Branch { history, attempts, starts, complete, nodes, began_unix_ms };
    Ok((!branch.complete.is_empty()).then_some(branch))
}

/// The branch with the step of a rollback. If several have it, that is the one whose newest step it is, and
/// then the one of this node.
fn with_step(branches: &[Branch], named: Named, me: &str) -> Option<usize> {
    let is_wanted = |(key, has_all): (&CheckpointKey, &bool)| {
        *has_all && named.step.is_some() && named.matches(key)
    };
    let rank = |branch: &Branch| {
        let is_newest = branch.newest().is_some_and(is_wanted);
        branch.complete.iter().any(is_wanted).then(|| (is_newest, branch.nodes.contains(me)))
    };
    let best = branches.iter().filter_map(rank).max()?;
    let mut fitting = (0..branches.len()).filter(|at| rank(&branches[*at]) == Some(best));
    fitting.next().filter(|_| fitting.next().is_none())
}
