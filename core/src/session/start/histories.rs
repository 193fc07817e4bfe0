//! What the leader does if the nodes have several histories under the run's path (`catalog::history`).
//!
//! # Invariants
//!
//! - If more than one history has a complete checkpoint, the start fails and names them. Only a rollback to a
//!   step of one of them, or `fresh`, chooses.
//! - A history without a complete checkpoint gives way.
//! - The next attempt gets a higher number than any of these histories has.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    StartOptions,
    around::{Around, names},
    evidence::{Evidence, has_shards},
};
use crate::{
    catalog::{attempt::Attempts, history::History, survey::survey},
    cluster::{
        Peers,
        inventory::{Inventory, PeersTier},
        notice::Notice,
    },
    error::{Error, Result},
    format::paths::{AttemptDir, CheckpointKey},
    tier::TierKind,
};

/// How many nodes are asked for the record of one attempt.
const ASKED_MAX: usize = 3;

/// A history that has complete checkpoints.
struct Branch {
    history: History,
    /// Each with whether all its shards are there now.
    complete: BTreeMap<CheckpointKey, bool>,
    /// The nodes that have shards of its newest attempt.
    nodes: BTreeSet<String>,
}

impl Branch {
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
}

impl Conflict {
    /// `attempts` has one record for each number, from whichever node had one first.
    ///
    /// # Errors
    /// Several histories have checkpoints and `how` chooses none, or a node no longer answers.
    pub(super) fn find(
        around: &Around<'_>,
        evidence: &Evidence,
        attempts: &Attempts,
        how: &StartOptions,
    ) -> Result<Option<Self>> {
        let (Some(peers), Some(inventory), Some(newest)) =
            (&around.storage.peers, &around.inventory, attempts.newest())
        else {
            return Ok(None);
        };
        let with_shards = || evidence.found.iter().filter(|found| has_shards(found));
        let dirs: BTreeSet<&AttemptDir> = with_shards().map(|found| &found.key.attempt).collect();
        if attempts.records().iter().all(|record| record.run_id == newest.run_id)
            && dirs.iter().all(|dir| attempts.find_or_rebuild(dir).is_some())
        {
            return Ok(None);
        }
        let mut branches: Vec<Branch> = Vec::new();
        for dir in dirs.into_iter().rev() {
            let Some(found) = branch_of(around, (peers, inventory), evidence, dir)? else {
                continue;
            };
            let fits = branches.iter_mut().position(|known| known.history.merge(&found.history));
            match fits.map(|at| &mut branches[at]) {
                Some(known) => known.complete.extend(found.complete),
                None => branches.push(found),
            }
        }
        let chosen = match branches.len() {
            0 => History::of(newest, attempts),
            1 => branches.remove(0).history,
            _ => {
                let at = choose(&branches, how, &peers.network.me());
                branches.remove(at.ok_or_else(|| refusal(around, &branches))?).history
            }
        };
        let given_up: Vec<String> = branches.iter().map(Branch::describe).collect();
        let is_conflict = !given_up.is_empty() || !chosen.foreign(attempts.records()).is_empty();
        Ok(is_conflict.then_some(Self { chosen, given_up }))
    }

    /// Sets aside the records of the other histories, on all nodes that answer.
    pub(super) fn resolve(self, around: &Around<'_>) -> Result<()> {
        let storage = around.storage;
        around.own().into_iter().try_for_each(|tier| self.chosen.set_others_aside(tier))?;
        if let Some((peers, inventory)) = storage.peers.as_ref().zip(around.inventory.as_ref()) {
            Notice::Chosen(self.chosen).send(peers, inventory.nodes());
        }
        for other in self.given_up {
            let text = format!("the start abandons another history of this run: {other}");
            storage.observer.warn("other_history", None, text);
        }
        Ok(())
    }

    /// The error if the conflict is still there after [`resolve`](Self::resolve).
    pub(super) fn unresolved(&self, around: &Around<'_>) -> Error {
        Error::invalid(format!(
            "{path} still has attempts of another history than run {}, in the bucket or on a node \
             whose agent is too old or cannot write: upgrade the agents, or move {path} aside there",
            self.chosen.run_id.short(),
            path = around.storage.config.destination.display(),
        ))
    }
}

/// The history of one attempt, by the records of a node that has its shards. `None`: the attempt has no
/// complete checkpoint, or its record was set aside.
fn branch_of(
    around: &Around<'_>,
    (peers, inventory): (&Peers, &Inventory),
    evidence: &Evidence,
    dir: &AttemptDir,
) -> Result<Option<Branch>> {
    let found =
        evidence.found.iter().filter(|found| found.key.attempt == *dir && has_shards(found));
    let keys: Vec<&CheckpointKey> = found.map(|found| &found.key).collect();
    let places = keys.iter().flat_map(|key| inventory.places(key).into_values().flatten());
    // Disks first: the RAM of a node that has held replicas of both histories has the records of one.
    let mut places: Vec<_> = places.collect();
    places.sort_by_key(|(_, kind)| *kind != TierKind::Disk);
    let mut attempts = Attempts::load(&around.own())?;
    let knows =
        |attempts: &Attempts| !attempts.are_copied() && attempts.find_or_rebuild(dir).is_some();
    let is_here =
        survey(&around.own())?.iter().any(|own| own.key.attempt == *dir && has_shards(own));
    for (node, _) in places.iter().take(ASKED_MAX) {
        if knows(&attempts) {
            break;
        }
        let (there, mut silent) = Inventory::take(peers, std::slice::from_ref(node));
        silent.pop().map_or(Ok(()), |(_, e)| Err(e))?;
        let [ram, disk] = PeersTier::both(&there);
        attempts = Attempts::load(&[&disk, &ram])?;
    }
    let mut nodes: BTreeSet<String> = places.into_iter().map(|(node, _)| node).collect();
    let Some(record) = attempts.find_or_rebuild(dir).filter(|_| knows(&attempts)) else {
        return Ok(None);
    };
    nodes.extend(is_here.then(|| peers.network.me()));
    let complete = |key: &CheckpointKey| {
        let has_all = evidence.lacking(&attempts, key)?.is_empty();
        let was_complete = evidence.sealed.contains(key) || evidence.on_peers.contains(key);
        (has_all || was_complete).then(|| (key.clone(), has_all))
    };
    let complete: BTreeMap<_, _> = keys.into_iter().filter_map(complete).collect();
    let history = History::of(&record, &attempts);
    Ok((!complete.is_empty()).then_some(Branch { history, complete, nodes }))
}

/// The branch that the caller has chosen. If several have the step of a rollback, that is the one whose
/// newest step it is, and then the one of this node.
fn choose(branches: &[Branch], how: &StartOptions, me: &str) -> Option<usize> {
    if how.fresh {
        return Some(0); // Its record then abandons the checkpoints of this one too.
    }
    let is_wanted = |(key, has_all): (&CheckpointKey, &bool)| {
        let is_of_attempt = how.wish.attempt.is_none_or(|number| number == key.attempt.number);
        how.rollback && *has_all && how.wish.step == Some(key.step) && is_of_attempt
    };
    let rank = |branch: &Branch| {
        let is_newest = branch.newest().is_some_and(is_wanted);
        branch.complete.iter().any(is_wanted).then(|| (is_newest, branch.nodes.contains(me)))
    };
    let best = branches.iter().filter_map(rank).max()?;
    let mut fitting = (0..branches.len()).filter(|at| rank(&branches[*at]) == Some(best));
    fitting.next().filter(|_| fitting.next().is_none())
}

fn refusal(around: &Around<'_>, branches: &[Branch]) -> Error {
    let all: Vec<String> = branches.iter().map(Branch::describe).collect();
    Error::invalid(format!(
        "{} has {} histories, because a job started while the nodes of another were away: {}. To go \
         on with one and abandon the rest, call restore(state, step=N, rollback=True) once with its \
         step, while all its nodes answer. If several have that step, run rank 0 on a node of the \
         one that you want. To abandon all, use fresh=True",
        around.storage.config.destination.display(),
        all.len(),
        all.join("; ")
    ))
}
