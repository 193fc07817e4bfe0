//! What one rank knows about the copies of each step, in all tiers. The lanes record each fact as an
//! [`Event`], and `plan` says what follows from them.
//!
//! The ranks copy to a tier together in *rounds*, in ascending order of steps. In the bucket, the leader
//! alone *catches up* on kept steps that the rounds have passed, which sends all shards through its node.
//!
//! # Invariants
//!
//! - Only [`Ledger::apply`] changes it. `check` has what must hold after each event.
//! - It has all that the planner reads, under one lock. No other lock is taken and no I/O happens under that.
//! - It is not stored. A start fills it from the listings of the tiers and from the ranks' decisions.
//! - A step that waits in a slot for the disk or for other nodes needs no row: `shards` lists those.

mod check;
pub(super) mod column;
mod event;
mod marks;
mod schedule;
pub(super) mod state;

use std::{
    ops::Deref,
    sync::{Mutex, MutexGuard},
};

pub(crate) use self::state::Start;
pub(super) use self::{
    column::{Column, Source, Stage},
    event::Event,
    schedule::Schedule,
    state::Ledger,
};
use crate::util::notify::locked;

/// The ledger of a rank, for all its threads.
#[derive(Debug)]
pub(crate) struct SharedLedger(Mutex<Ledger>);

impl SharedLedger {
    pub(crate) fn new(start: Start) -> Self {
        Self(Mutex::new(Ledger::new(start)))
    }

    pub(super) fn lock(&self) -> LockedLedger<'_> {
        LockedLedger(locked(&self.0))
    }
}

/// Lets a thread read the ledger, and change it by events only.
pub(super) struct LockedLedger<'a>(MutexGuard<'a, Ledger>);

impl LockedLedger<'_> {
    pub(super) fn apply(&mut self, event: Event) {
        self.0.apply(event);
    }
}

impl Deref for LockedLedger<'_> {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.0
    }
}
