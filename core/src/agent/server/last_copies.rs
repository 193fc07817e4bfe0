//! Sends the newest step of a failed job to all its tiers, for a process that keeps the job's own agent alive
//! meanwhile: `tierkeep run`, or a stuck rank.
//!
//! # Invariants
//!
//! - It frees no memory, because the job may still be restarted on these nodes.
//! - The wait ends if nothing makes progress. It ends sooner if nothing is even being tried.

use std::{collections::BTreeSet, time::Duration};

use super::{AgentServer, drain::flush, rank::HostedRank};
use crate::{persist::RescueStage, util::clock::Clock};

const LOOK: Duration = Duration::from_millis(50);
/// The report of a rank that has saved just before the failure arrives within this time.
const LAST_REPORT: Duration = Duration::from_secs(1);
/// The agents of a large job need about 15 s to notice a lost node.
const IDLE: Duration = Duration::from_secs(25);
/// While a copy is open, the slow shard may be that of another node, whose progress does not show here.
const IDLE_WHILE_COPYING: Duration = Duration::from_secs(120);

/// The newest complete step of one rank.
struct LastStep {
    step: u64,
    is_stored: bool,
    is_copying: bool,
    /// A newer step may yet become complete.
    is_busy: bool,
}

fn last_step(hosted: &HostedRank) -> Option<LastStep> {
    let (_, persister) = hosted.session.running()?;
    let config = &hosted.session.storage.config;
    if !config.saves() || persister.is_fenced() {
        return None;
    }
    let step = persister.newest()?.step.0;
    let is_copying = persister.is_carrying() || persister.is_sending();
    let is_in_bucket = config.bucket.is_none() || persister.in_bucket() >= Some(step);
    // A step without replicas has gone with the lost node, so nobody waits for one that is newer than this.
    let rescue = persister.rescue_stage();
    let is_rescued = persister.is_stored_without_lost_node()
        || (matches!(rescue, RescueStage::Sealed(_)) && config.bucket.is_none());
    let is_rescuing = matches!(rescue, RescueStage::Due(_) | RescueStage::Written { .. });
    let may_succeed = persister.lost_node().is_none() && persister.trouble().is_none();
    Some(LastStep {
        step,
        is_stored: is_rescued || (hosted.is_stored() && is_in_bucket),
        is_copying: is_rescuing || (is_copying && may_succeed),
        is_busy: persister.is_busy(),
    })
}

impl AgentServer {
    /// Waits until the newest complete step is in its last tier. Returns that step if it has not arrived.
    #[must_use]
    pub fn store_newest_step(&self) -> Option<u64> {
        let begun = self.clock.monotonic();
        let mut moved_at = begun;
        let mut promoted = BTreeSet::new();
        loop {
            let now = self.clock.monotonic();
            let ranks = self.node.hosted_ranks();
            let mut steps = Vec::new();
            for hosted in &ranks {
                let Some(last) = last_step(hosted) else { continue };
                let storage = &hosted.session.storage;
                if !last.is_stored && promoted.insert((storage.config.rank, last.step)) {
                    promote(hosted, last.step);
                }
                moved_at = moved_at.max(storage.event_log.progress_at().unwrap_or(begun));
                steps.push(last);
            }
            flush(&ranks);
            self.node.disk_replicas.expedite();
            if self.node.disk_replicas.is_rescuing() {
                moved_at = now;
            }
            let missing = steps.iter().filter(|last| !last.is_stored).map(|last| last.step).max();
            let may_get_newer = now < begun + LAST_REPORT && steps.iter().any(|last| last.is_busy);
            let is_copying = steps.iter().any(|last| last.is_copying);
            let patience = if is_copying { IDLE_WHILE_COPYING } else { IDLE };
            let is_done = missing.is_none() && !may_get_newer;
            if is_done || now.saturating_sub(moved_at) >= patience || self.is_ending() {
                return missing;
            }
            self.clock.pause(LOOK);
        }
    }
}

/// A start sends the step that it has resumed from to all tiers anyway.
fn promote(hosted: &HostedRank, step: u64) {
    let Some((record, persister)) = hosted.session.running() else { return };
    let is_resumed = record.parent.is_some_and(|parent| parent.step == step);
    if !is_resumed && let Err(e) = persister.promote(step) {
        tracing::warn!("{}: could not send step {step} to all tiers: {}", hosted.name(), e.chain());
    }
}
