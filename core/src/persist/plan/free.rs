//! Decides whether a slot may be reused, and why not. Nothing else does.
//!
//! Some facts cost a request or a look at a disk. [`Planner::may_free`] names such a [`Question`] when it
//! needs the answer, and `slot_reuse` calls it again with that answer and with fresh facts.
//!
//! # Invariants
//!
//! - These slots are never reused: that of the newest complete checkpoint; that of a step which is being
//!   copied to disk, to other nodes or, without a disk tier, to the bucket; and that of a step which the
//!   leader is about to choose.
//! - An upload that reads a slot in place of the disk keeps it, unless memory is short.
//! - The newest step that other nodes hold also stays in this rank's slot, until they hold a newer one. The
//!   reason is that each lost node takes a replica with it. While replicas fail, this node's disk takes the
//!   place of that slot (`persist::disk::protected`), unless a node of the job is gone or has lost its RAM.
//! - A kept step (`persist::kept`) holds its slot while it waits for its lane, but not for ever.
//!   While the disk is full, it stays for as long as no save has to wait for that slot.
//! - With one slot, the newest complete checkpoint goes once it is stored (`persist::only_slot`).

#[cfg(test)]
mod tests;

use super::{
    Planner,
    slots::{LaneState, Priority, SLOTS_A_TIER, Want},
};
use crate::{
    cluster::decisions::Lane,
    config::SLOTS_TO_BUCKET,
    persist::{
        ledger::column::{Source, Stage},
        save::Level,
    },
};

/// What the shards and the lanes say about one slot at one moment.
#[derive(Clone, Debug)]
pub(in crate::persist) struct Slot {
    pub(in crate::persist) step: u64,
    pub(in crate::persist) age: Age,
    pub(in crate::persist) content: Content,
    /// The complete steps in all slots.
    pub(in crate::persist) complete: Vec<u64>,
    /// A restart would still resume from it, although this start saves its step again.
    pub(in crate::persist) is_replaced: bool,
    /// It has the newest step with replicas, and neither this node's disk nor the bucket has that.
    pub(in crate::persist) is_last_with_replicas: bool,
    /// No other slot can be had, so an upload has to let go of this one.
    pub(in crate::persist) is_memory_short: bool,
    /// A newer start of the job has begun.
    pub(in crate::persist) is_fenced: bool,
    /// `None` without other nodes.
    pub(in crate::persist) peers: Option<Want>,
    pub(in crate::persist) disk: LaneView,
    pub(in crate::persist) bucket: LaneView,
}

/// Compared with the newest complete checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Age {
    Older,
    Newest,
    Newer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Content {
    /// A shard that the lanes know, of a step that all ranks have saved.
    Complete,
    /// The same, but other ranks may still lack the step.
    Incomplete,
    /// A kept step of an earlier start.
    Backlog,
    /// The lanes are done with it, or it belongs to another history.
    Other,
}

/// What the lane of the disk or of the bucket is doing.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::persist) struct LaneView {
    /// How far this rank is with the running round.
    pub(in crate::persist) round: Option<Round>,
    /// The leader may have this rank's report, so that round may end at any moment.
    pub(in crate::persist) has_reported: bool,
    /// That round is about the checkpoint in this slot.
    pub(in crate::persist) is_this_slot: bool,
    /// Its tier does not answer.
    pub(in crate::persist) is_away: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Round {
    /// The lane needs the source of this rank's shard.
    Reading,
    /// It does not any more.
    Copied,
}

impl LaneView {
    fn reads_slot(self) -> bool {
        self.is_this_slot && self.round == Some(Round::Reading)
    }
}

/// A fact about a slot that takes I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Question {
    /// This node's disk or the bucket has the shard. If not, asking has it written.
    IsStored,
    IsComplete,
    /// The leader has chosen the step for other nodes, and the lane has yet to read that.
    IsChosenForPeers,
    /// A kept step has not yet held up saves for too long.
    MayWait,
    /// The full disk may still take the step at its next try.
    MayWaitForRoom,
    /// This rank reads the newest marks, which may keep the step after all.
    ReadsMarks,
    /// This rank records that the lane skips the step. That fails if the leader has chosen it first.
    Skips(Lane),
    /// Another rank has recorded that.
    WasSkipped(Lane),
    /// A node that protects the step has lost its RAM.
    IsLastCopy,
}

#[derive(Debug, Default)]
pub(in crate::persist) struct Answers(Vec<(Question, bool)>);

impl Answers {
    pub(in crate::persist) fn add(&mut self, question: Question, answer: bool) {
        self.0.push((question, answer));
    }

    fn to(&self, question: Question) -> Result<bool, NotFree> {
        let answer = self.0.iter().find(|(asked, _)| *asked == question);
        answer.map(|(_, answer)| *answer).ok_or(NotFree::Ask(question))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum NotFree {
    /// It depends on the answer.
    Ask(Question),
    Stays(Why),
}

/// Why a slot stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::persist) enum Why {
    /// No newer step is complete.
    Newest,
    /// Other ranks have yet to save its step.
    Incomplete,
    /// The tier reads it, or is about to.
    Needed(Level),
    /// Its shard has to be on this node's disk first.
    NotStored,
    /// The same, because it is the newest step with replicas.
    LastWithReplicas,
    /// No other node may have it any more.
    LastCopy,
}

fn stays_if(condition: bool, why: Why) -> Result<(), NotFree> {
    if condition { Err(NotFree::Stays(why)) } else { Ok(()) }
}

pub(in crate::persist) const TIERS: [Level; 3] = [Level::Disk, Level::Peer, Level::Object];

impl Planner<'_> {
    pub(in crate::persist) fn may_free(
        self,
        slot: &Slot,
        answers: &Answers,
    ) -> Result<(), NotFree> {
        if self.config.slots == 1 && slot.age == Age::Newest {
            return self.may_free_only_slot(slot, answers);
        }
        stays_if(slot.is_replaced && !answers.to(Question::IsStored)?, Why::NotStored)?;
        stays_if(slot.age == Age::Newest, Why::Newest)?;
        for tier in TIERS {
            let is_in_use = match self.want(tier, slot, true) {
                Want::Reading | Want::Protected => true,
                Want::Borrowed => !slot.is_memory_short,
                Want::Refused => {
                    self.has_extra_slot(slot) || answers.to(Question::MayWaitForRoom)?
                }
                Want::Nothing | Want::Candidate(..) => false,
            };
            stays_if(is_in_use, Why::Needed(tier))?;
        }
        stays_if(slot.is_last_with_replicas, Why::LastWithReplicas)?;
        let is_incomplete = slot.content == Content::Incomplete;
        let is_known = is_incomplete || slot.content == Content::Complete;
        let why = if is_incomplete { Why::Incomplete } else { Why::Newest };
        stays_if(is_known && slot.age == Age::Newer, why)?;
        let has_peers = slot.peers.is_some();
        // The leader may be choosing a complete step at this moment.
        if !is_incomplete || answers.to(Question::IsComplete)? {
            let is_chosen = has_peers && answers.to(Question::IsChosenForPeers)?;
            stays_if(is_chosen, Why::Needed(Level::Peer))?;
            self.may_skip(Lane::Disk, slot, answers)?;
            self.may_skip(Lane::Bucket, slot, answers)?;
        }
        stays_if(is_known && has_peers && answers.to(Question::IsLastCopy)?, Why::LastCopy)
    }

    /// Whether saves do without the slot of a step that the full disk has refused.
    fn has_extra_slot(self, slot: &Slot) -> bool {
        let older = slot.complete.iter().filter(|it| **it < slot.step && self.is_refused(**it));
        !slot.is_memory_short && older.count() < SLOTS_A_TIER
    }

    fn may_free_only_slot(self, slot: &Slot, answers: &Answers) -> Result<(), NotFree> {
        // The step that this start resumed from may never be chosen, and the lanes can read it from disk.
        let may_be_chosen = !self.is_parent(slot.step) && self.is_candidate_for_disk(slot);
        let for_disk = may_be_chosen || slot.disk.is_this_slot;
        let for_peers = slot.peers == Some(Want::Reading);
        let why = Why::Needed(if for_disk { Level::Disk } else { Level::Peer });
        // A lane whose disk does not answer may never choose the step. Then the write fails this save.
        stays_if((for_disk || for_peers) && !slot.disk.is_away, why)?;
        stays_if(!answers.to(Question::IsStored)?, Why::NotStored)?;
        stays_if(for_disk || for_peers, why)
    }

    /// A skip is a decision of all ranks, which fails if the leader has chosen the step first.
    fn may_skip(self, lane: Lane, slot: &Slot, answers: &Answers) -> Result<(), NotFree> {
        let tier = if lane == Lane::Disk { Level::Disk } else { Level::Object };
        let mut want = self.want(tier, slot, true);
        if matches!(want, Want::Candidate(Priority::Kept, _)) {
            want = self.want(tier, slot, answers.to(Question::MayWait)?);
        }
        let Want::Candidate(priority, state) = want else { return Ok(()) };
        let is_skipped = if state == LaneState::Away {
            answers.to(Question::Skips(lane))?;
            true // The other ranks' decisions may not answer either.
        } else if want.blocks_save() {
            answers.to(Question::WasSkipped(lane))?
        } else if priority == Priority::Superseded && answers.to(Question::ReadsMarks)? {
            true
        } else {
            answers.to(Question::Skips(lane))?
        };
        stays_if(!is_skipped, Why::Needed(tier))
    }

    /// What `tier` needs of the slot, for the work that it does now or may do next. `may_wait`: whether a
    /// kept step may still hold up saves.
    pub(in crate::persist) fn want(self, tier: Level, slot: &Slot, may_wait: bool) -> Want {
        match tier {
            Level::Disk => self.want_of_disk(slot, may_wait),
            Level::Object => self.want_of_bucket(slot, may_wait),
            Level::Staged | Level::Ram | Level::Peer => slot.peers.unwrap_or(Want::Nothing),
        }
    }

    fn is_candidate_for_disk(self, slot: &Slot) -> bool {
        !slot.is_fenced && self.may_go_to_disk(slot.step)
    }

    fn want_of_disk(self, slot: &Slot, may_wait: bool) -> Want {
        let step = slot.step;
        if slot.disk.reads_slot() {
            return Want::Reading;
        }
        if slot.content != Content::Other && !slot.is_fenced && self.is_refused(step) {
            return Want::Refused;
        }
        let is_known = match slot.content {
            Content::Complete | Content::Incomplete => true,
            Content::Backlog => self.ledger.disk.waiting().contains(&step),
            Content::Other => false,
        };
        if !is_known || !self.is_candidate_for_disk(slot) {
            return Want::Nothing;
        }
        // Between two writes, the leader may be deleting for a long time. One step waits for it.
        let older_waits = slot.complete.iter().any(|it| *it < step && self.may_go_to_disk(*it));
        let state = if slot.disk.is_away {
            LaneState::Away
        } else if slot.disk.round.is_some() || older_waits {
            LaneState::Behind
        } else {
            LaneState::Ready
        };
        let is_kept = may_wait && self.why_kept(Lane::Disk, step).is_some();
        let priority = if !self.config.leads() && self.may_leader_ignore(step) {
            Priority::Doubtful
        } else if is_kept {
            Priority::Kept
        } else if self.is_superseded(slot) {
            Priority::Superseded
        } else {
            Priority::Due
        };
        Want::Candidate(priority, state)
    }

    /// The leader chooses again only after this rank's report, and it has recorded that a newer step is
    /// complete. So it will choose that one, and a save need not wait for a request over a busy network.
    fn is_superseded(self, slot: &Slot) -> bool {
        let follows_agent = self.ledger.start.is_spread && !self.config.leads();
        let has_yet_to_report = slot.disk.round.is_some() && !slot.disk.has_reported;
        let is_newer = |step: &u64| {
            *step > slot.step && self.is_scheduled(*step) && self.may_go_to_disk(*step)
        };
        follows_agent && has_yet_to_report && slot.complete.iter().any(is_newer)
    }

    fn may_leader_ignore(self, step: u64) -> bool {
        let is_own_proposal = !self.is_scheduled(step);
        // The leader chooses the resumed step at once, or never if it has restored that step from its disk.
        // Only a step of the backlog is certain to be chosen later, after the older ones.
        let may_be_stored = self.is_parent(step) && !self.ledger.disk.waiting().contains(&step);
        is_own_proposal || may_be_stored
    }

    fn want_of_upload_beside_disk(self, slot: &Slot) -> Want {
        let step = slot.step;
        let source = self.ledger.bucket.source(step);
        let is_on_this_disk = match source {
            Source::Usual | Source::OtherDisk => true,
            Source::Slot => self.ledger.written == Some(step),
            Source::Substitute => false,
        };
        let is_reserved = self.ledger.bucket.stage(step) == Some(Stage::Reserved);
        let is_read =
            slot.bucket.reads_slot() || (is_reserved && slot.content == Content::Complete);
        if is_on_this_disk || !is_read {
            Want::Nothing
        } else if source == Source::Substitute && self.config.slots >= SLOTS_TO_BUCKET {
            Want::Reading
        } else {
            Want::Borrowed
        }
    }

    fn want_of_bucket(self, slot: &Slot, may_wait: bool) -> Want {
        let step = slot.step;
        if !self.config.is_bucket_only() {
            return self.want_of_upload_beside_disk(slot);
        }
        if slot.bucket.is_this_slot {
            return Want::Reading;
        }
        let is_known = match slot.content {
            Content::Complete | Content::Incomplete => true,
            Content::Backlog => self.waited_at_start(step),
            Content::Other => false,
        };
        if !is_known || !self.is_due_for_bucket(step) || Some(step) <= self.ledger.bucket.chosen {
            return Want::Nothing;
        }
        let is_kept =
            may_wait && !slot.bucket.is_away && self.why_kept(Lane::Bucket, step).is_some();
        let priority = if is_kept { Priority::Kept } else { Priority::Due };
        // With a schedule by time, the leader takes the newest step when the time has come.
        let is_behind = slot.bucket.round.is_some() || self.upload_minutes().is_some();
        Want::Candidate(priority, if is_behind { LaneState::Behind } else { LaneState::Ready })
    }
}
