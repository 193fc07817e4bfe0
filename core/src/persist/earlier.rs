//! Checkpoints of earlier starts that this start copies to other tiers: the one that it resumed from, and
//! kept steps that were still on their way (`backlog`).
//!
//! Other ranks may have saved them, on other nodes. This module owns which rank is in charge of which of
//! their shards (`in_charge`) and where those are (`sources`), but not when they are copied (the lanes).

mod backlog;
mod in_charge;
pub(crate) mod progress;
mod sources;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{kept::Reason, locate::Locator};
use crate::format::paths::{AttemptDir, CheckpointKey};

/// What a rank knows about the checkpoints of earlier starts.
#[derive(Default)]
pub(crate) struct EarlierSteps {
    /// The checkpoint that this start resumed from was saved by other ranks than those that save now.
    pub(super) parent_has_other_savers: bool,
    /// The saving ranks of earlier starts, as far as they were read.
    savers: Mutex<BTreeMap<AttemptDir, Arc<[u32]>>>,
    /// The last search, if it has succeeded. The next one for the same checkpoint asks no node again.
    search: Mutex<Option<Locator>>,
    /// Locked while a shard is copied to this node.
    copying: Mutex<()>,
}

impl EarlierSteps {
    pub(crate) fn new(parent_has_other_savers: bool) -> Self {
        Self { parent_has_other_savers, ..Self::default() }
    }
}

/// A kept step, and the tiers that lack it.
#[derive(Clone, Debug)]
pub(crate) struct BacklogStep {
    pub(crate) key: CheckpointKey,
    pub(crate) reason: Reason,
    pub(crate) for_disk: bool,
    pub(crate) for_bucket: bool,
    /// All ranks know of it. If not, the leader uploads it from disk (`bucket::catch_up`).
    pub(crate) is_shared: bool,
}
