//! Gets the disk replicas of a new step for the ranks of this node. They share one request before the seal,
//! and one after it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

pub(in crate::persist) use super::client::Outcome;
use super::{
    RunReplicas,
    message::{self, Reply, Request},
    spawn,
};
use crate::{
    catalog::disk_replicas::{Best, Rules},
    error::Result,
    format::paths::CheckpointKey,
    ids::AttemptRef,
    util::{
        clock::{Clock, SystemClock},
        notify::{Notifier, locked},
    },
};

/// How long a rank waits for the node's other ranks to write their shards, before it asks by itself.
const TOGETHER_WITHIN: Duration = Duration::from_secs(5);

/// A rank of an attempt.
type RankId = (AttemptRef, u32);

/// The saving ranks on this node.
#[derive(Debug, Default)]
pub(super) struct NewSteps(Mutex<BTreeMap<RankId, RankState>>);

#[derive(Debug)]
struct RankState {
    /// The [`SavingRank`] has a clone. Notified when an outcome is known.
    notifier: Arc<Notifier>,
    /// The step that the rank has written and that is not sealed yet.
    step: Option<(CheckpointKey, Stage)>,
    /// The last step that the rank has finished with.
    finished: Option<CheckpointKey>,
}

#[derive(Debug)]
enum Stage {
    /// The rank has written the shards of `ranks`, and `holder` has them in RAM.
    Ready {
        ranks: BTreeSet<u32>,
        holder: Option<String>,
        since: Duration,
    },
    Asked,
    Ended(Outcome),
}

impl NewSteps {
    /// The newest attempt that has a saving rank on this node now.
    pub(super) fn running(&self) -> Option<AttemptRef> {
        locked(&self.0).keys().next_back().map(|id| id.0)
    }
}

impl RunReplicas {
    /// The last decision about the best checkpoints that this node has recorded.
    pub(in crate::persist) fn recorded_best(&self) -> Option<Best> {
        self.folder.record().ok()??.rules.best
    }

    /// Whether the first holder sees a file that this node creates. Call it before joining: on a mount with
    /// caches, nodes that all write and delete one record make each other fail.
    pub(in crate::persist) fn is_folder_shared(&self, attempt: AttemptRef) -> Result<bool> {
        let Some(node) = self.peers.members().partners(1, &BTreeSet::new()).pop() else {
            return Ok(false);
        };
        self.folder.mark_user(&attempt, &self.peers.network.me())?;
        let request = Request { running: Some(attempt), is_one_off: true, ..Request::default() };
        Ok(matches!(message::ask(&self.peers, &node, &request)?, Reply::SharedFolder))
    }
}

/// A saving rank's part in the disk replicas of its node.
pub(in crate::persist) struct SavingRank {
    run: Arc<RunReplicas>,
    id: RankId,
    notifier: Arc<Notifier>,
}

impl SavingRank {
    /// `None` if `rules` turn disk replicas off, and no earlier attempt has left any.
    pub(in crate::persist) fn join(
        run: Arc<RunReplicas>,
        id: RankId,
        rules: Rules,
        notifier: Arc<Notifier>,
    ) -> Result<Option<Self>> {
        if rules.is_on {
            run.folder.forget_shared();
            run.folder.create()?;
            run.folder.mark_user(&id.0, &run.peers.network.me())?;
        } else if run.folder.record()?.is_none() {
            return Ok(None);
        }
        let state = RankState { notifier: notifier.clone(), step: None, finished: None };
        let is_first = {
            let mut ranks = locked(&run.new_steps.0);
            ranks.insert(id, state);
            ranks.keys().filter(|(attempt, _)| *attempt == id.0).count() == 1
        };
        let rank = Self { run, id, notifier };
        rank.set_rules(rules)?;
        if is_first {
            rank.run.repair.greet();
            rank.share_changes();
        }
        Ok(Some(rank))
    }

    /// Records the retention rules for the peers.
    pub(in crate::persist) fn set_rules(&self, rules: Rules) -> Result<()> {
        self.run.folder.update(|record| {
            record.saved_in = record.saved_in.max(rules.attempt);
            if rules.version() >= record.rules.version() {
                record.rules = rules;
            }
        })
    }

    /// Whether this is the lowest saving rank on its node.
    pub(in crate::persist) fn is_first(&self) -> bool {
        locked(&self.run.new_steps.0).keys().find(|id| id.0 == self.id.0) == Some(&self.id)
    }

    /// Asks for disk replicas of the `shards` of `key` that this rank has written to this node's disk.
    /// `holder` has them in RAM. Returns `None` until the outcome is known.
    pub(in crate::persist) fn replicate(
        &self,
        key: &CheckpointKey,
        shards: BTreeSet<u32>,
        holder: Option<String>,
    ) -> Option<Outcome> {
        let mut ranks = locked(&self.run.new_steps.0);
        let now = SystemClock.monotonic();
        let since = match &mut ranks.get_mut(&self.id)?.step {
            Some((step, Stage::Ended(outcome))) if step == key => return Some(outcome.clone()),
            Some((step, Stage::Ready { since, .. })) if step == key => *since,
            Some((step, Stage::Asked)) if step == key => return None,
            Some((older, Stage::Asked)) => {
                return Some(Outcome::Failed(format!(
                    "the other node is still writing {}",
                    older.step
                )));
            }
            other => {
                *other = Some((key.clone(), Stage::Ready { ranks: shards, holder, since: now }));
                now
            }
        };
        let has_written =
            |rank: &RankState| rank.step.as_ref().is_some_and(|(step, _)| step == key);
        // A rank may finish the resumed step before the others of its node have joined.
        let is_ready = |rank: &RankState| has_written(rank) || rank.finished.as_ref() == Some(key);
        let all_have = ranks.iter().all(|(id, rank)| id.0 != self.id.0 || is_ready(rank));
        if !all_have && now.saturating_sub(since) < TOGETHER_WITHIN {
            return None;
        }
        let mut by_holder: BTreeMap<Option<String>, [BTreeSet<u32>; 2]> = BTreeMap::new();
        for (id, rank) in
            ranks.iter_mut().filter(|(id, rank)| id.0 == self.id.0 && has_written(rank))
        {
            if let Some((_, Stage::Ready { ranks, holder, .. })) = &rank.step {
                let [waiting, shards] = by_holder.entry(holder.clone()).or_default();
                waiting.insert(id.1);
                shards.extend(ranks);
                rank.step = Some((key.clone(), Stage::Asked));
            }
        }
        drop(ranks);
        for (holder, [ranks, shards]) in by_holder {
            let run = self.run.clone();
            let attempt = self.id.0;
            let step = key.clone();
            let asked = ranks.clone();
            let ask = move || {
                let outcome = match run.folder.create() {
                    Err(e) => Outcome::Failed(e.chain()),
                    Ok(()) if run.folder.is_shared() => Outcome::SharedFolder,
                    Ok(()) if shards.is_empty() => Outcome::Stored,
                    Ok(()) => {
                        run.client.store(&run, (&step, &shards), holder.as_deref(), Some(attempt))
                    }
                };
                set_outcome(&run, attempt, (&step, &asked), &outcome);
            };
            if let Err(e) = spawn(ask) {
                set_outcome(&self.run, self.id.0, (key, &ranks), &Outcome::Failed(e.chain()));
            }
        }
        None
    }

    /// This rank has applied retention, and has finished with all steps but `current`. After the node's last
    /// rank, the peers learn of it.
    pub(in crate::persist) fn was_retained(&self, current: Option<&CheckpointKey>) {
        let is_last = {
            let mut ranks = locked(&self.run.new_steps.0);
            let is_over = |(key, stage): &(CheckpointKey, Stage)| {
                Some(key) != current && !matches!(stage, Stage::Asked)
            };
            if let Some(rank) = ranks.get_mut(&self.id)
                && let Some((key, _)) = rank.step.take_if(|step| is_over(step))
            {
                rank.finished = Some(key);
            }
            !ranks
                .iter()
                .any(|(id, rank)| id.0 == self.id.0 && rank.step.as_ref().is_some_and(is_over))
        };
        self.run.repair.was_active(false);
        if is_last {
            self.share_changes();
        }
    }

    /// Sends this disk's state to the peers now.
    pub(in crate::persist) fn share_changes(&self) {
        super::repair::check_now(&self.run);
    }
}

impl Drop for SavingRank {
    fn drop(&mut self) {
        // A newer session of the same rank and attempt may have taken this one's place.
        let is_own = |rank: &RankState| Arc::ptr_eq(&rank.notifier, &self.notifier);
        locked(&self.run.new_steps.0).retain(|id, rank| *id != self.id || !is_own(rank));
    }
}

fn set_outcome(
    run: &RunReplicas,
    attempt: AttemptRef,
    (key, ranks): (&CheckpointKey, &BTreeSet<u32>),
    outcome: &Outcome,
) {
    if matches!(outcome, Outcome::Failed(_)) {
        run.repair.was_logged();
    }
    for (id, rank) in locked(&run.new_steps.0).iter_mut() {
        let is_asked = matches!(&rank.step, Some((step, Stage::Asked)) if step == key);
        if id.0 == attempt && ranks.contains(&id.1) && is_asked {
            rank.step = Some((key.clone(), Stage::Ended(outcome.clone())));
            rank.notifier.notify();
        }
    }
}
