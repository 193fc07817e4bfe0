//! What the leader does if the nodes have several histories under the run's path (`catalog::history`).
//!
//! # Invariants
//!
//! - If more than one history has a complete checkpoint, the start fails and names them. Only a rollback to a
//!   step of one of them, or `fresh`, chooses.
//! - Two attempts are of different histories if their ancestors contradict each other, or if the one with the
//!   higher number started without knowing the other. A higher number alone decides nothing.
//! - A history without a complete checkpoint gives way. One with a checkpoint is set aside only after the
//!   start that abandons it has its record.
//! - If all complete checkpoints are of one attempt and its ancestors, no node is asked again.
//! - The next attempt gets a higher number than any of these histories has.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    StartOptions,
    around::{LeaderView, ResumeTiers, names},
    evidence::{Evidence, has_shards},
};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts, StartInfo},
        history::History,
        resume_point::ResumeRequest,
        survey::survey,
    },
    cluster::{
        ANSWER_WITHIN, Peers,
        inventory::{Inventory, PeersTier},
        notice::Notice,
    },
    error::{Error, Result},
    format::paths::{AttemptDir, CheckpointKey},
    ids::AttemptRef,
    tier::TierKind,
};

/// How often a start sets aside the records of other histories. A record that was on its way to a node may
/// arrive after the first time.
pub(super) const SET_ASIDE_MAX: u32 = 3;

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
        let info = attempts.start_info(&record.attempt).cloned();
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
pub(super) struct Conflict {
    chosen: History,
    /// The other histories that have checkpoints.
    given_up: Vec<String>,
    /// The records of the chosen history, if there are such others.
    attempts: Option<Attempts>,
}

impl Conflict {
    /// `attempts` has one record for each number, from whichever node had one first.
    ///
    /// # Errors
    /// Several histories have checkpoints and `options` chooses none, or a node no longer answers.
    pub(super) fn find(
        around: &ResumeTiers<'_>,
        evidence: &Evidence,
        attempts: &Attempts,
        options: &StartOptions,
    ) -> Result<Option<Self>> {
        let (Some(peers), Some(inventory), Some(newest)) =
            (around.peers, &around.inventory, attempts.newest())
        else {
            return Ok(None);
        };
        let with_shards = || evidence.found.iter().filter(|found| has_shards(found));
        let dirs: BTreeSet<&AttemptDir> = with_shards().map(|found| &found.key.attempt).collect();
        if attempts.records().iter().all(|record| record.run_id == newest.run_id)
            && dirs.iter().all(|dir| attempts.find_or_rebuild(dir).is_some())
            && is_one_line(evidence, attempts)
        {
            return Ok(None);
        }
        let mut branches: Vec<Branch> = Vec::new();
        let mut asked = BTreeMap::new();
        for dir in dirs.into_iter().rev() {
            let Some(found) = branch_of(around, (peers, inventory), evidence, dir, &mut asked)?
            else {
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
        let mut records = None;
        let chosen = match branches.len() {
            0 => History::of(newest, attempts),
            1 => branches.remove(0).history,
            _ => {
                let at = choose(&branches, options, &peers.network.me());
                let mut chosen = branches.remove(at.ok_or_else(|| refusal(around, &branches))?);
                for other in &branches {
                    let missed = [chosen.first_missed(other), other.first_missed(&chosen)];
                    if let Some(fork) = missed.into_iter().flatten().min() {
                        chosen.history.reject(&other.history, fork);
                    }
                }
                let foreign = chosen.history.foreign(chosen.attempts.records());
                records = Some(chosen.attempts.without(&foreign));
                chosen.history
            }
        };
        let given_up: Vec<String> = branches.iter().map(Branch::describe).collect();
        let is_conflict = !given_up.is_empty() || !chosen.foreign(attempts.records()).is_empty();
        let conflict = Self { chosen, given_up, attempts: records };
        match around.bucket.filter(|_| is_conflict) {
            // Records in a bucket are not set aside.
            Some(bucket) if !conflict.chosen.foreign_in(bucket)?.is_empty() => {
                Err(conflict.unresolved(around))
            }
            _ => Ok(is_conflict.then_some(conflict)),
        }
    }

    /// If the choice abandons checkpoints: the records to decide from, until the others are set aside.
    pub(super) fn take_attempts(&mut self) -> Option<Attempts> {
        self.attempts.take()
    }

    /// Sets the other histories aside after the attempt was recorded. Returns what the nodes have then.
    pub(super) fn enforce<'a>(
        &self,
        mut around: LeaderView<'a>,
        request: &ResumeRequest,
    ) -> Result<LeaderView<'a>> {
        for other in &self.given_up {
            let text = format!("this job abandons another history of this run: {other}");
            around.storage.event_log.warn("other_history", None, text);
        }
        for _ in 0..SET_ASIDE_MAX {
            self.resolve(&around)?;
            around = LeaderView::find(around.storage, request, ANSWER_WITHIN)?;
            if self.chosen.foreign(around.attempts(request)?.records()).is_empty() {
                return Ok(around);
            }
        }
        Err(self.unresolved(&around))
    }

    /// Sets aside the records of the other histories, on all nodes that answer.
    pub(super) fn resolve(&self, around: &LeaderView<'_>) -> Result<()> {
        let storage = around.storage;
        around.own().into_iter().try_for_each(|tier| self.chosen.set_others_aside(tier))?;
        if let Some((peers, inventory)) = storage.peers.as_ref().zip(around.inventory.as_ref()) {
            Notice::Chosen(self.chosen.clone()).send(peers, inventory.nodes());
        }
        Ok(())
    }

    /// The error if the conflict is still there after [`resolve`](Self::resolve).
    pub(super) fn unresolved(&self, around: &ResumeTiers<'_>) -> Error {
        Error::invalid(format!(
            "{path} still has records of a job that diverged from run {}, in the bucket or on a \
             node whose agent is too old or cannot write: upgrade the agents, or move {path} \
             aside there",
            self.chosen.run_id.short(),
            path = around.destination.display(),
        ))
    }
}

/// Whether all shards of `key` are there now. `None`: it never was complete, or its attempt is unknown.
fn completeness(evidence: &Evidence, attempts: &Attempts, key: &CheckpointKey) -> Option<bool> {
    let has_all = evidence.lacking(attempts, key)?.is_empty();
    (has_all || evidence.sealed.contains(key) || evidence.on_peers.contains(key)).then_some(has_all)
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

/// The records of one other node.
fn records_on(peers: &Peers, node: &String) -> Result<Attempts> {
    let (there, mut silent) = Inventory::take(peers, std::slice::from_ref(node));
    silent.pop().map_or(Ok(()), |(_, e)| Err(e))?;
    let [ram, disk] = PeersTier::both(&there);
    Attempts::load(&[&disk, &ram])
}

/// The history of one attempt, by the records of a node that has its shards. `None`: the attempt has no
/// complete checkpoint, or its record was set aside. `asked` has the records of the nodes asked so far.
fn branch_of(
    around: &ResumeTiers<'_>,
    (peers, inventory): (&Peers, &Inventory),
    evidence: &Evidence,
    dir: &AttemptDir,
    asked: &mut BTreeMap<String, Attempts>,
) -> Result<Option<Branch>> {
    let found =
        evidence.found.iter().filter(|found| found.key.attempt == *dir && has_shards(found));
    let keys: Vec<&CheckpointKey> = found.map(|found| &found.key).collect();
    let places = keys.iter().flat_map(|key| inventory.places(key).into_values().flatten());
    // Disks first: the RAM of a node that has held replicas of both histories has the records of one.
    let mut places: Vec<_> = places.collect();
    places.sort_by_key(|(_, kind)| *kind != TierKind::Disk);
    let own = Attempts::load(&around.own())?;
    let knows =
        |attempts: &Attempts| !attempts.are_copied() && attempts.find_or_rebuild(dir).is_some();
    let is_here =
        survey(&around.own())?.iter().any(|own| own.key.attempt == *dir && has_shards(own));
    let mut nodes = BTreeSet::new();
    places.retain(|(node, _)| nodes.insert(node.clone()));
    places.truncate(ASKED_MAX);
    let mut failure = None;
    for (node, _) in &places {
        if !asked.contains_key(node) {
            match records_on(peers, node) {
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
    nodes.extend(is_here.then(|| peers.network.me()));
    let complete =
        |key: &CheckpointKey| Some((key.clone(), completeness(evidence, attempts, key)?));
    let complete: BTreeMap<_, _> = keys.into_iter().filter_map(complete).collect();
    let views = theirs().chain(is_here.then_some(&own)).filter(|one| knows(one));
    let views = views.map(|one| one.newest_first().collect()).collect();
    let starts = vec![Start::of(&record, attempts, views)];
    let history = History::of(&record, attempts);
    let attempts = attempts.clone();
    Ok((!complete.is_empty()).then_some(Branch { history, attempts, starts, complete, nodes }))
}

/// The branch that the caller has chosen. If several have the step of a rollback, that is the one whose
/// newest step it is, and then the one of this node.
fn choose(branches: &[Branch], options: &StartOptions, me: &str) -> Option<usize> {
    if options.fresh {
        return Some(0); // Its record then abandons the checkpoints of this one too.
    }
    let is_wanted = |(key, has_all): (&CheckpointKey, &bool)| {
        let is_of_attempt = options.wish.attempt.is_none_or(|number| number == key.attempt.number);
        options.rollback && *has_all && options.wish.step == Some(key.step) && is_of_attempt
    };
    let rank = |branch: &Branch| {
        let is_newest = branch.newest().is_some_and(is_wanted);
        branch.complete.iter().any(is_wanted).then(|| (is_newest, branch.nodes.contains(me)))
    };
    let best = branches.iter().filter_map(rank).max()?;
    let mut fitting = (0..branches.len()).filter(|at| rank(&branches[*at]) == Some(best));
    fitting.next().filter(|_| fitting.next().is_none())
}

fn refusal(around: &ResumeTiers<'_>, branches: &[Branch]) -> Error {
    let all: Vec<String> = branches.iter().map(Branch::describe).collect();
    Error::invalid(format!(
        "{} has {} histories (diverged series of checkpoints), because a job started while the \
         nodes of an earlier job were unreachable: {}. To resume from one and abandon the rest, \
         call restore(state, step=N, rollback=True) once with its step, while all its nodes \
         answer. If several have that step, run rank 0 on a node of the one that you want. To \
         abandon all, use fresh=True",
        around.destination.display(),
        all.len(),
        all.join("; ")
    ))
}
