//! Whether the leader may choose a resume point while some nodes do not answer. The nodes that answer
//! can prove what the others have.
//!
//! A save reports that it is durable only after every rank has its shard there, and after the rank's
//! own node has a mark of that: `_whole` beside the shards on disk, or, for replicas, a mark beside the
//! roster in RAM. So each node that took part in the last attempt has a shard of every checkpoint that
//! was reported as durable.
//!
//! # Invariants
//!
//! - If less than half of the nodes answer, that proves nothing, because the others may be training.
//! - A checkpoint is chosen only if no node that answers has a mark of a newer one.
//! - If no node that answers has a shard of a newer checkpoint, the leader does not wait for silent
//!   nodes. If one has, the silent nodes get [`LATE_PART`] of the whole wait to come back with the
//!   other shards. After that, the leader skips the newer checkpoint, and reports this.

use crate::{
    catalog::{
        attempt::Attempts,
        nodes::{Roster, marked_on_peers},
        resume_point::{ResumeRequest, Wholes, decide_once},
        survey::survey,
    },
    error::Result,
    format::paths::CheckpointKey,
    ids::Step,
    tier::Tier,
};

/// The leader waits for this part of `attempt_wait` before it skips a step of which silent nodes may
/// have shards: 10 s of the default 120 s. An agent that restarts is back by then.
pub(super) const LATE_PART: u32 = 12;

/// The input of a decision without the silent nodes.
pub(super) struct Answering<'a> {
    /// How many nodes answer, this one included.
    pub(super) nodes: usize,
    /// RAM of this node and of the others.
    pub(super) rams: [&'a dyn Tier; 2],
    /// All tiers that answer, nearest first.
    pub(super) tiers: Vec<&'a dyn Tier>,
    /// The tier in which ranks of this node mark bad shards.
    pub(super) marks: &'a dyn Tier,
    /// The nodes of the last attempt.
    pub(super) roster: Option<&'a Roster>,
}

impl Answering<'_> {
    /// Returns the reason why no other node needs to answer. `None`: a silent node may have a
    /// checkpoint that was reported as durable, or it is too early to skip one that was not.
    pub(super) fn suffice(
        &self,
        wish: &ResumeRequest,
        is_late: bool,
        wholes: &mut Wholes,
    ) -> Result<Option<String>> {
        let Some(roster) = self.roster.filter(|roster| roster.has_half(self.nodes)) else {
            return Ok(None);
        };
        let attempts = Attempts::load(&self.tiers)?;
        let newest = ResumeRequest::default();
        let decided = decide_once(&self.tiers, self.marks, &attempts, &newest, wholes)?;
        let Some(chosen) = decided.parent.map(|parent| parent.key()) else { return Ok(None) };
        if wish.step.is_some() || wish.attempt.is_some() {
            // Fails if only silent nodes have the requested checkpoint.
            decide_once(&self.tiers, self.marks, &attempts, wish, wholes)?;
        }
        let marked = marked_on_peers(&self.rams)?;
        let found = survey(&self.tiers)?.into_iter().filter(|found| !found.deleted());
        let newer: Vec<_> = found.filter(|f| is_newer(&attempts, &f.key, &chosen)).collect();
        let is_durable = newer.iter().any(|found| found.sealed())
            || marked.iter().any(|key| is_newer(&attempts, key, &chosen));
        // RAM loses its roster and its shards together. So a node that still has the roster in RAM also
        // has every shard that it saved after that.
        let is_witnessed = roster.is_in_any(&self.rams)?
            && attempts.newest().is_some_and(|newest| roster.is_of(newest.attempt.number));
        let steps: Vec<Step> = newer.iter().map(|found| found.key.step).collect();
        Ok(match (is_durable, &steps[..]) {
            (true, _) => None,
            (false, []) if is_witnessed => Some(format!("nothing newer than {chosen} was saved")),
            (false, _) if !is_late || marked.is_empty() => None,
            (false, []) => Some(format!("nothing newer than {chosen} was on disk or other nodes")),
            (false, [first, ..]) => Some(format!(
                "the run loses the steps after {chosen}, from {first} on, because they were \
                 neither on all disks nor on other nodes"
            )),
        })
    }
}

/// Whether a run that has both checkpoints complete resumes from `key` and not from `than`.
pub(super) fn is_newer(attempts: &Attempts, key: &CheckpointKey, than: &CheckpointKey) -> bool {
    if key <= than && key.attempt.number <= than.attempt.number {
        return false;
    }
    let lineage = attempts.lineage([key, than]);
    lineage.contains(key) && (key > than || !lineage.contains(than))
}
