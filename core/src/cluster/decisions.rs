//! Decisions that all ranks of a job follow without waiting for each other: the first rank that has to
//! decide records its decision, and the others read it.
//!
//! If the ranks share a directory, the decisions lie there (`local`). That directory is in RAM if they are
//! known to share a node, so that a disk which hangs holds up no save. If the ranks have connected agents,
//! the leader's agent keeps the decisions, and the other agents receive them from it (`remote`). Then no
//! rank can list what the others have. Instead, each rank reports how far its own shard is, and the leader
//! records when all shards are there.
//!
//! Decisions matter only while their start of the job runs. Old ones are deleted as it goes on.
//!
//! # Invariants
//!
//! - Two ranks that ask the same question get the same answer.
//! - A job with a single rank records no decisions.

mod cause;
mod backlog;
pub(crate) mod claims;
pub(crate) mod heartbeats;
pub(crate) mod local;
mod node;
pub(crate) mod plans;
mod progress;
mod reports;
pub(crate) mod remote;
mod retention;
mod store;
mod topic;
mod topology;

use std::{path::Path, sync::Arc, time::Duration};

pub(crate) use self::cause::Cause;
pub(crate) use self::cause::CauseKind;
use self::{
    backlog::Backlog,
    heartbeats::Heartbeats,
    local::LocalDecisions,
    node::NodeView,
    plans::Plans,
    progress::Progress,
    remote::RemoteDecisions,
    retention::Retention,
    store::{Backend, Store},
    topic::{Expiry, Topic},
    topology::Topology,
};
use crate::{
    config::Config,
    error::{Error, Result},
    ids::AttemptRef,
};

/// The decision about a step that may go to disk or to the bucket: the leader chose it,
/// or a rank skipped it.
const CARRY: &str = "carry";
const PASS: &str = "pass";
/// The text for a step that is complete, and for a report that has no other content.
const COMPLETE: &str = "whole";

/// The decisions of one start of the job.
// Its own methods are about a step's way through the tiers. Each field has a further set of topics.
#[derive(Debug)]
pub(crate) struct Decisions {
    store: Arc<Store>,
    /// If the decisions are in RAM: their directory on disk, where the next start looks for the seals.
    seals: Option<Box<Self>>,
    pub(crate) progress: Progress,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) topology: Topology,
    pub(crate) plans: Plans,
    pub(crate) retention: Retention,
    pub(crate) backlog: Backlog,
}

/// How far a rank's own shard of a step is. With agents, only the leader receives these reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RankProgress {
    /// The shard is in RAM.
    InRam,
    /// The shard is on disk.
    OnDisk,
    /// Other nodes hold all replicas of the shard.
    Held,
    /// The shard is in the bucket.
    InBucket,
}

/// A way to copy steps to another tier. A lane takes one step at a time, which the leader chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// From RAM to disk.
    Disk,
    /// To the bucket.
    Bucket,
}

/// How often a rank looks into a shared directory while it waits for other ranks. The directory grows with
/// the job, so larger jobs look less often.
pub(crate) fn poll_interval(config: &Config) -> Duration {
    let ranks = u32::try_from(config.savers.len()).unwrap_or(u32::MAX);
    Duration::from_millis(5) * ranks.div_ceil(16)
}

/// Whether a due step is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Saving {
    /// All ranks save it.
    Save,
    /// All ranks skip it, because one of them had no free slot.
    Skip,
}

/// What became of a step in RAM, on other nodes or in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepOutcome {
    /// The shards of all ranks were there, and their replicated tensors were equal.
    Complete,
    /// The step will not be complete there, for this reason.
    GivenUp(Cause),
}

impl StepOutcome {
    fn word(&self) -> String {
        match self {
            Self::Complete => COMPLETE.into(),
            Self::GivenUp(why) => why.word(),
        }
    }

    fn of(word: &str) -> Self {
        if word == COMPLETE { Self::Complete } else { Self::GivenUp(Cause::of_word(word)) }
    }
}

impl Decisions {
    /// The decisions of `attempt`, below the directory `shared` that all ranks see. With
    /// `lone`, none are recorded.
    #[must_use]
    pub(crate) fn new(shared: &Path, attempt: &AttemptRef, lone: bool) -> Self {
        Self::with(Store {
            at: Backend::in_directory(shared, attempt, lone),
            spread: false,
            node: None,
        })
    }

    /// The same for a running rank, which shares its reads and reports with the others of its node.
    pub(crate) fn of_rank(config: &Config, attempt: &AttemptRef) -> Self {
        let at = Backend::in_directory(&config.decisions_root(), attempt, config.is_lone());
        let node = match &at {
            Backend::Here(shared) => Some(NodeView::join(shared.clone(), config, attempt)),
            _ => None,
        };
        let on_disk = || Self::new(&config.home(), attempt, config.is_lone()).into();
        let seals = config.is_one_node.then(on_disk);
        Self { seals, ..Self::with(Store { at, spread: false, node }) }
    }

    /// Decisions for ranks on several nodes. This node is the leader's and keeps them.
    pub(crate) fn spread_from(decisions: Arc<LocalDecisions>) -> Self {
        Self::with(Store { at: Backend::Here(decisions), spread: true, node: None })
    }

    /// Decisions for ranks on several nodes. The agent of another node keeps them.
    pub(crate) fn at_home(home: RemoteDecisions) -> Self {
        Self::with(Store { at: Backend::Home(home), spread: true, node: None })
    }

    fn with(store: Store) -> Self {
        let store = Arc::new(store);
        Self {
            progress: Progress { store: store.clone() },
            heartbeats: Heartbeats { store: store.clone() },
            topology: Topology { store: store.clone() },
            plans: Plans { store: store.clone() },
            retention: Retention { store: store.clone() },
            backlog: Backlog { store: store.clone() },
            seals: None,
            store,
        }
    }

    /// True if the ranks run on several nodes and do not see each other's shards.
    pub(crate) fn is_spread(&self) -> bool {
        self.store.spread
    }

    /// True if the ranks agree through the run's directory, which may hang.
    pub(crate) fn need_disk(&self) -> bool {
        !self.is_spread() && self.seals.is_none()
    }

    /// The decisions of a job on several nodes, if this node keeps them.
    pub(crate) fn kept_here(&self) -> Option<&LocalDecisions> {
        self.store.kept_here()
    }

    /// For the leader: records that the shards of all ranks at `step` are on disk.
    pub(crate) fn seal(&self, step: u64) -> Result<()> {
        self.store.record(&Topic::Sealed.at(step), COMPLETE)?;
        self.seals.iter().try_for_each(|on_disk| on_disk.seal(step))
    }

    /// Whether the leader has recorded that `step` is sealed on disk.
    pub(crate) fn was_sealed(&self, step: u64) -> Result<bool> {
        Ok(self.store.get(&Topic::Sealed.at(step))?.is_some())
    }

    /// For the leader: records that all ranks have `step` on their own disks, and that it waits for its disk
    /// replicas while newer steps are written.
    pub(crate) fn record_unreplicated(&self, step: u64) -> Result<()> {
        self.store.record(&Topic::Unreplicated.at(step), COMPLETE).map(drop)
    }

    /// For the leader: records that `step` does not wait for them any more, and gets no seal.
    pub(crate) fn drop_unreplicated(&self, step: u64) -> Result<()> {
        self.store.remove(&Topic::Unreplicated.at(step))
    }

    /// The steps that were recorded and not dropped, oldest first. They may be sealed or have failed since.
    pub(crate) fn unreplicated(&self) -> Result<Vec<u64>> {
        if !self.is_spread() {
            return Ok(Vec::new());
        }
        self.store.steps(Topic::Unreplicated)
    }

    /// Whether all ranks save `step`. The first rank that asks decides, by its `proposal`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn saving(&self, step: u64, proposal: Saving) -> Result<Saving> {
        let word = match proposal {
            Saving::Save => "save",
            Saving::Skip => "skip",
        };
        match self.store.record(&Topic::Saving.at(step), word)?.as_deref() {
            None => Ok(proposal),
            Some("save") => Ok(Saving::Save),
            Some("skip") => Ok(Saving::Skip),
            Some(other) => Err(Error::damaged("a decision", format!("unexpected value {other:?}"))),
        }
    }

    /// Whether `step` is due by the clock. The first rank that asks decides, by its `proposal`. A save that
    /// the user asks for explicitly does not depend on this.
    pub(crate) fn due(&self, step: u64, proposal: bool) -> Result<bool> {
        let word = if proposal { "save" } else { "skip" };
        let recorded = self.store.record(&Topic::Due.at(step), word)?;
        Ok(recorded.map_or(proposal, |recorded| recorded == "save"))
    }

    /// Records `seen` as the outcome of `step` in RAM, and returns the outcome that counts: if another rank
    /// recorded one before, that one. A rank that sees the step complete and a rank that stops waiting for
    /// it both call this, so they cannot disagree.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn in_ram(&self, step: u64, seen: StepOutcome) -> Result<StepOutcome> {
        self.store.record_outcome(&Topic::InRam.at(step), seen)
    }

    /// Whether `step` was saved, if a rank has decided that.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn was_saving(&self, step: u64) -> Result<Option<Saving>> {
        let recorded = self.store.get(&Topic::Saving.at(step))?;
        Ok(recorded.map(|word| if word == "skip" { Saving::Skip } else { Saving::Save }))
    }

    /// The outcome that [`in_ram`](Self::in_ram) has recorded, if any rank has.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn was_in_ram(&self, step: u64) -> Result<Option<StepOutcome>> {
        self.store.outcome(&Topic::InRam.at(step))
    }

    /// Records the digest of the replicated tensors that `rank` holds at `step` (`replicated::words`).
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn record_digest(&self, step: u64, rank: u32, words: &str) -> Result<()> {
        let name = Topic::Digest.at(step).with(rank);
        let text = format!("!{words}");
        let recorded = self.store.record(&name, &text)?;
        if recorded.is_some_and(|recorded| recorded != text) {
            // An earlier save of this step failed and is tried again. Nobody has relied on the old digest.
            self.store.remove(&name)?;
            self.store.record(&name, &text)?;
        }
        Ok(())
    }

    /// For the leader: records that `step` is the next one on this lane. False: a rank
    /// has skipped it before.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn choose(&self, lane: Lane, step: u64) -> Result<bool> {
        let recorded = self.store.record(&Topic::Chosen(lane).at(step), CARRY)?;
        Ok(recorded.is_none_or(|word| word == CARRY))
    }

    /// Records that this lane skips `step`, because a rank needs its slot. False: the
    /// leader chose it before.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn skip_step(&self, lane: Lane, step: u64) -> Result<bool> {
        let recorded = self.store.record(&Topic::Chosen(lane).at(step), PASS)?;
        Ok(recorded.is_none_or(|word| word == PASS))
    }

    /// Whether a rank has recorded that this lane skips `step`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn was_step_skipped(&self, lane: Lane, step: u64) -> Result<bool> {
        Ok(self.store.get(&Topic::Chosen(lane).at(step))?.as_deref() == Some(PASS))
    }

    /// The newest step that the leader has chosen for this lane.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn chosen(&self, lane: Lane) -> Result<Option<u64>> {
        let mut steps = self.store.steps(Topic::Chosen(lane))?;
        steps.sort_unstable();
        for step in steps.into_iter().rev() {
            if self.store.get(&Topic::Chosen(lane).at(step))?.as_deref() == Some(CARRY) {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// Records for all ranks that the copy of `step` to disk failed.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn give_up(&self, step: u64, why: &Cause) -> Result<()> {
        self.store.record(&Topic::FailedOnDisk.at(step), &why.word()).map(drop)
    }

    /// For the leader: deletes the record that `step` failed on disk, so that it may be copied once more.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn try_again(&self, step: u64) -> Result<()> {
        self.store.remove(&Topic::FailedOnDisk.at(step))
    }

    /// Why the copy of `step` to disk failed, if it did.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn gave_up(&self, step: u64) -> Result<Option<Cause>> {
        let found = self.store.get(&Topic::FailedOnDisk.at(step))?;
        Ok(found.map(|word| Cause::of_word(&word)))
    }

    /// For the leader: records that `step` is sent to other nodes next.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn copy(&self, step: u64) -> Result<()> {
        self.store.record(&Topic::ChosenForPeers.at(step), CARRY).map(drop)
    }

    /// The newest step that the leader has chosen for other nodes.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn copied(&self) -> Result<Option<u64>> {
        Ok(self.store.steps(Topic::ChosenForPeers)?.into_iter().max())
    }

    /// Records `seen` as the outcome of `step` on other nodes, and returns the outcome that counts: if
    /// another rank recorded one before, that one.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn on_peers(&self, step: u64, seen: StepOutcome) -> Result<StepOutcome> {
        self.store.record_outcome(&Topic::OnPeers.at(step), seen)
    }

    /// The outcome that [`on_peers`](Self::on_peers) has recorded, if any rank has.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn was_on_peers(&self, step: u64) -> Result<Option<StepOutcome>> {
        self.store.outcome(&Topic::OnPeers.at(step))
    }

    /// The newest step that is recorded as complete on other nodes.
    pub(crate) fn newest_on_peers(&self) -> Result<Option<u64>> {
        let is_complete =
            |step: &u64| matches!(self.was_on_peers(*step), Ok(Some(StepOutcome::Complete)));
        Ok(self.store.steps(Topic::OnPeers)?.into_iter().rfind(is_complete))
    }

    /// Deletes the decisions about other nodes for steps before `step`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn forget_copies_before(&self, step: u64) -> Result<()> {
        self.store.forget(&[Expiry::Peers], step)
    }

    /// Records `seen` as the outcome of `step` in the bucket, and returns the outcome that counts: if
    /// another rank recorded one before, that one.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn in_bucket(&self, step: u64, seen: StepOutcome) -> Result<StepOutcome> {
        self.store.record_outcome(&Topic::InBucket.at(step), seen)
    }

    /// The outcome that [`in_bucket`](Self::in_bucket) has recorded, if any rank has.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn was_in_bucket(&self, step: u64) -> Result<Option<StepOutcome>> {
        self.store.outcome(&Topic::InBucket.at(step))
    }

    /// Deletes the decisions about the bucket for steps before `step`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn forget_sent_before(&self, step: u64) -> Result<()> {
        self.store.forget(&[Expiry::Bucket], step)
    }

    /// The step after which all ranks stop. If none is recorded, records `proposal`, unless that is `None`.
    /// This decision is kept for as long as its start of the job.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn stop(&self, proposal: Option<u64>) -> Result<Option<u64>> {
        self.store.stop(proposal)
    }

    /// The checkpoint that a run without own checkpoints begins with. The first rank that asks
    /// decides, by its `proposal`.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn init(&self, proposal: &str) -> Result<String> {
        Ok(self.store.record(&Topic::Init.name(), proposal)?.unwrap_or_else(|| proposal.to_owned()))
    }

    /// Records why a saving rank leaves without having restored its state.
    pub(crate) fn refuse(&self, why: &str) -> Result<()> {
        self.store.record(&Topic::Refusal.name(), &Cause::from(why).word()).map(drop)
    }

    /// The reason of the first rank that has done so.
    pub(crate) fn refusal(&self) -> Result<Option<String>> {
        Ok(self.store.get(&Topic::Refusal.name())?.map(|text| reason_in(&text)))
    }

    /// Records that `rank` has died or failed.
    pub(crate) fn record_loss(&self, rank: u32) -> Result<()> {
        self.store.record(&Topic::Loss.name(), &rank.to_string()).map(drop)
    }

    /// The first such rank.
    pub(crate) fn lost_rank(&self) -> Result<Option<u32>> {
        Ok(self.store.get(&Topic::Loss.name())?.and_then(|text| text.parse().ok()))
    }

    /// Deletes the decisions about steps before `step`. The decision where the job stops is kept.
    ///
    /// # Errors
    /// The directory did not answer.
    pub(crate) fn forget_before(&self, step: u64) -> Result<()> {
        self.store.forget(&[Expiry::Disk, Expiry::Seal], step)?;
        self.seals.iter().try_for_each(|on_disk| on_disk.forget_before(step))
    }

    /// The same, but what is recorded about sealed and kept steps stays.
    pub(crate) fn forget_saves_before(&self, step: u64) -> Result<()> {
        self.store.forget(&[Expiry::Disk], step)
    }
}

/// A sentence as the text of a decision. The text becomes the target of a symbolic link, which has at most
/// one page and is never empty.
fn reason_in(text: &str) -> String {
    text.trim_start_matches('!').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Id;

    #[test]
    fn tensor_digest_of_a_rank_is_overwritten_on_retry_and_deleted_with_its_step() {
        let dir = tempfile::tempdir().unwrap();
        let attempt = AttemptRef { number: 1, id: Id([1; 16]) };
        let all = Decisions::new(dir.path(), &attempt, false);
        assert_eq!(all.progress.digest(5, 0).unwrap(), None);
        for words in ["2:aa:bb", "2:aa:cc", ""] {
            all.record_digest(5, 0, words).unwrap();
            assert_eq!(all.progress.digest(5, 0).unwrap().as_deref(), Some(words));
        }
        all.record_digest(6, 0, "x").unwrap();
        assert_eq!(
            all.in_ram(5, StepOutcome::GivenUp("why".into())).unwrap(),
            StepOutcome::GivenUp("why".into())
        );
        assert_eq!(
            all.in_ram(5, StepOutcome::Complete).unwrap(),
            StepOutcome::GivenUp("why".into())
        );
        all.forget_before(6).unwrap();
        assert_eq!((all.progress.digest(5, 0).unwrap(), all.was_in_ram(5).unwrap()), (None, None));
        assert_eq!(all.progress.digest(6, 0).unwrap().as_deref(), Some("x"));
    }
}
