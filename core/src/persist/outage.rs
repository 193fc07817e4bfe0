//! Tells a tier that is away from one that is slow, for a save that waits for a slot.
//!
//! A lack of progress proves nothing: a disk may be flushing its cache, or another rank may be slower. So a
//! probe asks whatever the slots may be waiting for. It runs on its own thread, because a call to a file
//! server that is away does not return.
//!
//! # Invariants
//!
//! - A rank has one probe at most, which ends when everything has answered. Only a waiting save starts one.
//! - An outage delays one save. Later ones find the probe still running.
//! - Each node asks the next one of the job, so some rank notices any node that is cut off.

use std::{path::Path, sync::Arc, time::Duration};

use super::{
    Persister,
    save::{Save, SkipReason},
};
use crate::{
    cluster::decisions::poll_interval,
    format::paths::ATTEMPTS,
    restore::probe::filesystem,
    util::{
        events::add,
        file_server::{PATIENCE, Scope, call},
        notify::locked,
        thread,
    },
};

/// How long a save waits before it starts a probe, and a probe before it asks again.
const PAUSE: Duration = Duration::from_millis(200);
/// Whatever is silent for this long is away.
const AWAY_AFTER: Duration = Duration::from_millis(1500);
/// The same for a disk that answers the probe, while a write to it makes no progress.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// Requests from the time of an outage may run into their timeouts for this long after its end.
const RECOVERY_MAX: Duration = Duration::from_secs(15);

const DISK: &str = "the run's directory";

/// What the probes of one rank have found.
#[derive(Debug, Default)]
pub(super) struct Probe {
    /// When the next one may start. `Duration::MAX` while one runs.
    due: Duration,
    /// Whose answer is missing, and since when.
    asking: Option<(String, Duration)>,
    /// Who was away last, and until when its lane may still be stuck.
    recovering: Option<(String, Duration)>,
    /// How many saves the current outage has skipped.
    skipped: u64,
}

impl Persister {
    /// Limits how long this thread waits for a file server. `is_optional`: training needs no answer.
    pub(crate) fn limit_calls(&self, is_optional: bool) -> Scope {
        let limit =
            if is_optional { PATIENCE } else { self.context.config.slot_wait.max(PATIENCE) };
        self.context.file_server.within(limit)
    }

    /// What is away, as far as this rank knows. Never blocks.
    pub(crate) fn outage(&self) -> Option<String> {
        let clock = &*self.context.clock;
        let probe = locked(&self.probe);
        let now = clock.monotonic();
        // A file server under load may answer late, while it takes this rank's bytes.
        let is_moving = self.context.event_log.idle_for(clock) < AWAY_AFTER;
        let silent = probe.asking.iter().filter(|(_, since)| now >= *since + AWAY_AFTER);
        let mut away = silent.chain(probe.recovering.iter().filter(|(_, until)| now < *until));
        let away = away.find(|(who, _)| !(who == DISK && is_moving));
        self.context.file_server.outage().or(away.map(|(who, _)| format!("{who} does not answer")))
    }

    /// Whether an outage may keep the reports of live ranks from arriving. A node that is gone sends none.
    pub(super) fn are_reports_held_up(&self) -> bool {
        self.decisions().need_disk() && self.outage().is_some()
    }

    /// Skips `save`. Of the saves that an outage skips, only the first is a warning.
    pub(crate) fn skip(&self, save: &Save, why: &SkipReason) {
        let log = &self.context.event_log;
        let step = save.step();
        let text = format!("step {step} is not saved: {why}");
        let mut probe = locked(&self.probe);
        add(&log.counters.saves_skipped, 1);
        save.skip(why);
        probe.skipped += u64::from(save.is_skipped_by_outage());
        if save.is_skipped_by_outage() && probe.skipped > 1 {
            log.info("skipped", Some(step), text)
        } else {
            log.warn("skipped", Some(step), text)
        }
    }

    /// `step` was saved. Logs the end of an outage that has skipped saves.
    pub(crate) fn end_skips(&self, step: u64) {
        let skipped = std::mem::take(&mut locked(&self.probe).skipped);
        if skipped > 0 {
            let text =
                format!("saves continue with step {step}, after an outage has skipped {skipped}");
            self.context.event_log.warn("tier_back", Some(step), text);
        }
    }

    /// Starts a probe for a save that has `waited` so long, if one is due.
    pub(super) fn probe_if_due(self: &Arc<Self>, waited: Duration) {
        let mut probe = locked(&self.probe);
        if waited >= PAUSE && self.context.clock.monotonic() >= probe.due {
            let own = self.clone();
            if thread::spawn("tierkeep-probe", move || own.run_probe(waited)).is_ok() {
                probe.due = Duration::MAX;
            }
        }
    }

    fn run_probe(&self, waited: Duration) {
        let context = &self.context;
        let clock = &*self.context.clock;
        let idle = || context.event_log.idle_for(clock);
        self.ask(DISK, || {
            // An error is an answer too: the lane then fails its step. No client caches `statfs`.
            let disk = context.disk.clone();
            let _scope = self.limit_calls(true);
            let ask = move |home: &Path| Ok((filesystem(home), disk.list(ATTEMPTS)));
            call(&context.config.home(), ask).is_ok()
                && (waited.min(idle()) < STUCK_AFTER || !self.disk.is_writing())
        });
        self.ask("the agent of rank 0", || context.decisions.topology.leader_answers());
        if let Some(peers) = &self.peers {
            for node in peers.awaited_nodes() {
                let is_replaced = || !peers.awaited_nodes().contains(&node);
                self.ask(&format!("node {node}"), || is_replaced() || peers.answers(&node));
            }
        }
        if context.is_bucket_only() {
            self.ask("the bucket", || self.to_bucket().trouble.is_none() || !self.is_sending());
        }
        locked(&self.probe).due = clock.monotonic() + 100 * poll_interval(&context.config);
    }

    /// Returns when `who` has answered, or this rank has stopped.
    fn ask(&self, who: &str, answers: impl Fn() -> bool) {
        let clock = &*self.context.clock;
        let since = self.context.clock.monotonic();
        locked(&self.probe).asking = Some((who.into(), since));
        while !self.context.lifecycle.is_stopped() && !answers() {
            clock.pause(PAUSE);
        }
        let mut probe = locked(&self.probe);
        let now = clock.monotonic();
        probe.asking = None;
        if now >= since + AWAY_AFTER {
            probe.recovering =
                Some((who.into(), now + now.saturating_sub(since).min(RECOVERY_MAX)));
        }
    }
}
