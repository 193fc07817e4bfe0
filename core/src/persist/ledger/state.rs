//! The facts in a ledger.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{column::Column, marks::Marks, schedule::Schedule};
use crate::{config::Config, persist::earlier::BacklogStep};

/// What stays the same during one start of the job.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    pub(crate) config: Arc<Config>,
    /// The step that this start resumed from.
    pub(crate) parent: Option<u64>,
    /// Agents keep the decisions, and each node may have its own disk.
    pub(crate) is_spread: bool,
    /// This is the trainer's own process, not an agent.
    pub(crate) is_embedded: bool,
}

#[derive(Clone, Debug)]
pub(in crate::persist) struct Ledger {
    pub(in crate::persist) start: Start,
    pub(in crate::persist) schedule: Schedule,
    pub(in crate::persist) marks: Marks,
    /// After a restart of its agent, that of a single rank includes steps of this start.
    pub(in crate::persist) backlog: BTreeMap<u64, BacklogStep>,
    /// The newest step that this rank has seen complete in RAM.
    pub(in crate::persist) in_ram: Option<u64>,
    /// The newest step that was due for disk when a newer one became complete.
    pub(in crate::persist) overdue: Option<u64>,
    /// The last step whose shard this rank has written to its own disk.
    pub(in crate::persist) written: Option<u64>,
    /// Memory has room for a slot that only an upload needs, as far as this rank knows.
    pub(in crate::persist) has_room: bool,
    /// The last round on disk has failed for lack of room, and no try has ended otherwise since.
    pub(in crate::persist) is_disk_full: bool,
    pub(in crate::persist) peers: Column,
    pub(in crate::persist) disk: Column,
    pub(in crate::persist) bucket: Column,
    pub(in crate::persist) uploads: Uploads,
}

impl Ledger {
    pub(in crate::persist) fn new(start: Start) -> Self {
        Self {
            start,
            schedule: Schedule::default(),
            marks: Marks::default(),
            backlog: BTreeMap::new(),
            in_ram: None,
            overdue: None,
            written: None,
            has_room: false,
            is_disk_full: false,
            peers: Column::default(),
            disk: Column::default(),
            bucket: Column::default(),
            uploads: Uploads::default(),
        }
    }
}

/// What only the bucket needs, because its copies outlast the steps' slots.
#[derive(Clone, Debug, Default)]
pub(in crate::persist) struct Uploads {
    /// The newest step that was found due.
    pub(in crate::persist) due: Option<u64>,
    /// The newest one of those that does not wait for the clock.
    pub(in crate::persist) urgent: Option<u64>,
    /// They have arrived before the disk had sealed them, so that seal owes the bucket nothing.
    pub(in crate::persist) ahead_of_disk: BTreeSet<u64>,
    /// So many rounds read no slots, because the last one that did has failed.
    pub(in crate::persist) rounds_from_disk: u32,
    /// The number that this began with.
    pub(super) last_pause: u32,
    /// The step that the leader is catching up on, in a bucket that answers.
    pub(in crate::persist) catching_up: Option<u64>,
    /// The newest round that has ended, until the leader has caught up and deleted old checkpoints after it.
    pub(in crate::persist) collect_after: Option<u64>,
}
