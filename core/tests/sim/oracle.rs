//! Knows what was acknowledged, which nodes were lost since, and so what a start of the job may resume from.
//!
//! The last digit of a step says which start of the job has saved it ([`STARTS_MAX`]). So a step that an
//! older start saves late is told from one of the start that goes on.

use std::collections::BTreeSet;

/// Steps count in units of this, and the rest is the number of the start.
pub const STARTS_MAX: u64 = 16;

/// What survives what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledged {
    /// All ranks have their replicas on other nodes: any `replicas` nodes may be lost.
    OnPeers,
    /// All ranks have their shards on their own nodes' disks: all may lose their memory, none its disk.
    OnDisks,
}

struct Promise {
    step: u64,
    what: Acknowledged,
    /// Nodes that have lost their memory, or all they had, since the save began.
    forgot: BTreeSet<usize>,
    lost: BTreeSet<usize>,
    /// The replicas of a later step have failed, and the ranks have saved again, perhaps into the slots of
    /// this step. So it has one copy less (docs/limits.md, "While replicas fail").
    has_no_slots: bool,
}

/// One start of the job.
#[derive(Default)]
struct Start {
    resumed: u64,
    /// A checkpoint of it was acknowledged.
    is_complete: bool,
}

#[derive(Default)]
pub struct Oracle {
    replicas: usize,
    /// How many files were damaged.
    damaged: usize,
    /// A damaged shard has made the replicas of a step fail, and no step was acknowledged since.
    replicas_fail: bool,
    starts: Vec<Start>,
    promises: Vec<Promise>,
    /// Nodes that were lost, or have lost their memory, since the last start.
    gone: BTreeSet<usize>,
    /// The same before that start, for as long as it has no checkpoint. Perhaps only its leader knows of it.
    gone_before: BTreeSet<usize>,
    /// Nodes that were lost while the save that is under way ran.
    forgot: BTreeSet<usize>,
    lost: BTreeSet<usize>,
}

fn start_of(step: u64) -> usize {
    usize::try_from(step % STARTS_MAX).unwrap()
}

impl Oracle {
    pub fn new(replicas: usize) -> Self {
        Self { replicas, ..Self::default() }
    }

    pub fn save_begins(&mut self) {
        self.forgot.clear();
        self.lost.clear();
        if self.replicas_fail {
            self.promises.iter_mut().for_each(|promise| promise.has_no_slots = true);
        }
    }

    /// A rank has found its own shard damaged while it sent it. Other failures excuse no loss: while a node
    /// is out of reach, the ranks must keep their slots.
    pub fn replicas_fail(&mut self) {
        self.replicas_fail = true;
    }

    /// A rank was told so. `step` is the one whose save began last.
    pub fn acknowledged(&mut self, step: u64, what: Acknowledged) {
        let (forgot, lost) = (self.forgot.clone(), self.lost.clone());
        self.promises.push(Promise { step, what, forgot, lost, has_no_slots: false });
        self.replicas_fail &= what != Acknowledged::OnPeers;
        self.starts[start_of(step)].is_complete = true;
        self.gone_before.clear();
    }

    pub fn loses(&mut self, node: usize) {
        self.forgets(node);
        self.lost.insert(node);
        for promise in &mut self.promises {
            promise.lost.insert(node);
        }
    }

    /// The node has lost its memory, or some of it.
    pub fn forgets(&mut self, node: usize) {
        self.forgot.insert(node);
        self.gone.insert(node);
        for promise in &mut self.promises {
            promise.forgot.insert(node);
        }
    }

    /// A file in the node's memory is damaged.
    pub fn damages(&mut self, node: usize) {
        self.damaged += 1;
        self.forgets(node);
    }

    pub fn damaged(&self) -> usize {
        self.damaged
    }

    /// How many nodes have lost memory since the last save began.
    pub fn losses(&self) -> usize {
        self.forgot.len()
    }

    fn stands(&self, promise: &Promise) -> bool {
        match promise.what {
            Acknowledged::OnPeers => {
                promise.forgot.len() + usize::from(promise.has_no_slots) <= self.replicas
            }
            Acknowledged::OnDisks => promise.lost.is_empty(),
        }
    }

    /// The newest step that must still be there.
    pub fn floor(&self) -> u64 {
        let stand = self.promises.iter().filter(|promise| self.stands(promise));
        stand.map(|promise| promise.step).max().unwrap_or(0)
    }

    /// Whether a step that was acknowledged may be gone, because too many nodes are. Those that are left
    /// cannot know what the others were told.
    pub fn lacks_promised(&self) -> bool {
        let floor = self.floor();
        let is_void = |promise: &Promise| promise.step > floor;
        let gone =
            if self.gone.is_empty() { 0 } else { self.gone.union(&self.gone_before).count() };
        gone > self.replicas || self.promises.iter().any(is_void)
    }

    /// Whether a step that was complete but not acknowledged may need a node that is gone. `sealed` is the
    /// newest step that a disk has marked as sealed.
    pub fn may_lack_complete(&self, sealed: Option<u64>) -> bool {
        let floor = self.floor();
        let is_any_gone = !self.gone.is_empty() || !self.gone_before.is_empty();
        is_any_gone && (floor == 0 || sealed.is_some_and(|sealed| sealed > floor))
    }

    /// Whether a step is on the way from the first start to `head`.
    fn leads_to(&self, step: u64, mut head: usize) -> bool {
        loop {
            if step == 0 || start_of(step) == head {
                return true;
            }
            let parent = self.starts[head].resumed;
            if parent == 0 || step > parent {
                return false;
            }
            head = start_of(parent);
        }
    }

    /// A start of the job resumes from `step`. Returns what is wrong with that.
    pub fn resumes(&mut self, step: u64) -> Result<(), String> {
        let floor = self.floor();
        let complete = self.starts.iter().rposition(|start| start.is_complete).unwrap_or(0);
        let heads = complete..self.starts.len().max(1);
        let is_known =
            self.starts.is_empty() || heads.into_iter().any(|head| self.leads_to(step, head));
        self.starts.push(Start { resumed: step, is_complete: false });
        self.promises.retain(|promise| promise.step <= step);
        self.gone_before.append(&mut self.gone);
        self.replicas_fail = false;
        if step < floor {
            return Err(format!("it resumes from step {step}, and step {floor} was acknowledged"));
        }
        is_known
            .then_some(())
            .ok_or_else(|| format!("it resumes from step {step}, which was abandoned"))
    }
}
