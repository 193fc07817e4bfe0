//! Implements the `Session` traits for a [`LocalSession`]. A trainer without an agent uses them, and so does
//! the agent for the ranks that it owns.

use std::sync::Arc;

use super::{LocalSession, loss};
use crate::{
    catalog::resume,
    catalog::{attempt::AttemptRecord, notes},
    cluster::decisions::plans::{Intervals, Plan},
    error::{Error, Result},
    format::{manifest::Meta, paths::CheckpointKey},
    ids::{Rank, Step},
    persist::{Capacity, Persister, save::Save},
    restore::shard::ShardReader,
    session::{
        CancelCheck, CloseMode, FilledSlot, Planned, ProgressFile, RunningAttempt, Session,
        SlotLease, context::SessionContext, start::failure,
    },
    tier::{
        Tier,
        memory::{
            map::{Pin, SlotMap},
            slots::SlotGuard,
        },
    },
    util::file_server::call,
};

impl Session for Arc<LocalSession> {
    fn context(&self) -> &SessionContext {
        &self.storage.context
    }

    fn check_open(&self, begins: bool) -> Result<()> {
        LocalSession::check_open(self, begins)
    }

    fn begin(
        &self,
        request: resume::Request,
        quiet: &dyn Fn() -> Result<()>,
        forget: &dyn Fn(),
    ) -> Result<Option<ShardReader>> {
        LocalSession::begin(self, request, quiet, forget)
    }

    fn running_attempt(&self) -> Option<Arc<dyn RunningAttempt>> {
        Some(Arc::new(self.attempt()?))
    }

    fn prepare(&self, len: u64) -> Result<()> {
        LocalSession::prepare(self, len)
    }

    fn check_slots(&self, len: u64, may_overflow: bool) -> Result<()> {
        match LocalSession::check_slots(self, len, may_overflow) {
            Err(Error::BudgetPending { .. }) => Ok(()), // The save that needs the slot waits for it.
            checked => checked,
        }
    }

    fn pin_with(&self, pin: Arc<dyn Pin>) {
        self.storage.pool.pin_with(pin);
    }

    fn tiers(&self) -> Vec<Arc<dyn Tier>> {
        LocalSession::tiers(self)
    }

    fn wait_for_resumed(&self) -> Result<()> {
        self.storage.check_pid()?; // A forked child has no thread that would copy the step.
        self.running().map_or(Ok(()), |(_, persister)| persister.wait_for_resumed())
    }

    fn pin(&self, step: u64, pinned: bool) -> Result<()> {
        let _scope = self.running().map(|(_, persister)| persister.limit_calls(false));
        let session = self.clone();
        call(&self.storage.config.real(), move |_| session.set_pin(Step(step), pinned))
    }

    fn note(&self, key: &CheckpointKey, meta: &Meta) -> Result<()> {
        notes::keep(&self.tiers(), key, Rank(self.storage.config.rank), meta)?;
        self.running().map_or(Ok(()), |(_, persister)| persister.was_evaluated(key.step.0, meta))
    }

    fn unfinished_work(&self, woken_at: &mut Option<u64>) -> Result<Option<String>> {
        if self.is_preparing() {
            return Ok(Some("slots are being prepared".into()));
        }
        Ok(self.running().and_then(|(_, persister)| persister.unfinished_work(woken_at)))
    }

    fn taken_over(&self) {} // `check_open` finds out from the lock.

    fn shut(&self, how: CloseMode) {
        LocalSession::shut(self, how);
    }
}

impl LocalSession {
    /// The attempt that is running, if one has started.
    pub(crate) fn attempt(self: &Arc<Self>) -> Option<LocalAttempt> {
        let (record, persister) = self.running()?;
        Some(LocalAttempt { session: self.clone(), record, persister })
    }
}

/// The running attempt of a [`LocalSession`].
pub(crate) struct LocalAttempt {
    session: Arc<LocalSession>,
    pub(crate) record: Arc<AttemptRecord>,
    pub(crate) persister: Arc<Persister>,
}

impl RunningAttempt for LocalAttempt {
    fn record(&self) -> &AttemptRecord {
        &self.record
    }

    fn mark_due(&self, save: &Save) {
        self.persister.mark_due(save);
    }

    fn follow(&self, save: &Save) {
        self.persister.follow(save);
    }

    fn lease(
        &self,
        save: &Save,
        len: u64,
        skip_if_busy: bool,
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Box<dyn SlotLease>>> {
        let filling = self.session.lease(save, len, skip_if_busy, interrupted, &self.persister)?;
        let Some(filling) = filling else { return Ok(None) };
        let map = filling.slot().map().cloned();
        let map = map.ok_or_else(|| {
            Error::Bug("a checkpoint's shared memory file is not mapped into this process".into())
        })?;
        let session = self.session.clone();
        let persister = self.persister.clone();
        Ok(Some(Box::new(LocalLease { session, persister, filling, map })))
    }

    fn is_due(&self, step: u64, proposal: bool) -> Result<bool> {
        let _scope = self.persister.limit_calls(true);
        self.persister.is_due_by_clock(step, proposal)
    }

    fn stop(&self, proposal: Option<u64>) -> Result<Option<u64>> {
        // A proposal that arrives late could stop the ranks at different steps.
        let _scope = self.persister.limit_calls(proposal.is_none());
        self.persister.decisions().stop(proposal)
    }

    fn stop_after(&self, step: u64) {
        self.persister.stop_after(step);
    }

    fn init(&self, proposal: &str) -> Result<String> {
        self.persister.decisions().init(proposal)
    }

    fn give_up(&self, failed: &[u64]) {
        self.persister.give_up_steps(failed);
    }

    fn is_busy(&self) -> bool {
        self.persister.is_busy()
    }

    fn plan(&self, proposal: Plan, intervals: Option<Intervals>) -> Result<Planned> {
        let _scope = self.persister.limit_calls(!proposal.stops);
        let plans = &self.persister.decisions().plans;
        let leads = self.session.storage.config.leads();
        let recorder = self.session.recorder();
        let lost_work = match self.record.parent {
            Some(parent) if leads => recorder.as_ref().map(|it| it.lost_work(parent)),
            Some(_) => plans.lost_work(),
            None => None,
        };
        if let Some(intervals) = intervals {
            plans.set_intervals(proposal.number, &intervals)?;
            if let Some(lost) = lost_work.filter(|it| it.seconds > 0.0) {
                plans.set_lost_work(proposal.number, &lost)?;
            }
        }
        Ok(Planned {
            plan: self.persister.plan(proposal)?,
            has_spare_memory: self.session.has_spare_memory(),
            intervals: if leads { None } else { plans.intervals() },
            experience: recorder.map(|it| it.experience()).unwrap_or_default(),
            lost_work,
        })
    }

    fn promote(&self, step: u64) -> Result<()> {
        let _scope = self.persister.limit_calls(false);
        self.persister.promote(step)
    }

    fn open_progress(&self) -> Result<Option<ProgressFile>> {
        let _scope = self.persister.limit_calls(false);
        self.session.open_progress(&self.record)
    }

    fn flush_progress(&self) -> Result<Option<String>> {
        let _scope = self.persister.limit_calls(false);
        self.session.flush_progress();
        Ok(self.persister.closing_advice())
    }

    fn refuse(&self, why: String) -> Result<()> {
        let _scope = self.persister.limit_calls(false);
        self.persister.decisions().refuse(&why)?;
        failure::report_refusal(&self.session.storage, why);
        Ok(())
    }

    fn find_refusal(&self) -> Result<Option<String>> {
        let _scope = self.persister.limit_calls(false);
        self.persister.decisions().refusal()
    }

    fn report_failure(&self) -> Result<()> {
        let _scope = self.persister.limit_calls(true);
        self.persister.decisions().record_loss(self.session.storage.config.rank)
    }

    fn find_loss(&self, suspects: Vec<u32>) -> Result<Option<String>> {
        let _scope = self.persister.limit_calls(true);
        loss::find(&self.session.storage, &self.record, &self.persister, &suspects)
    }

    fn retry_disk(&self, begins: bool) -> Result<(bool, Option<u64>)> {
        let persister = &self.persister;
        let _scope = persister.limit_calls(false);
        if begins {
            persister.retry_before_close();
        }
        Ok((persister.is_busy() && persister.is_carrying(), persister.sealed()))
    }

    fn measure_disk(&self) -> Result<Option<Capacity>> {
        let _scope = self.persister.limit_calls(true);
        Ok(self.persister.capacity())
    }

    fn find_deleted_steps(&self) -> Result<Vec<String>> {
        let _scope = self.persister.limit_calls(false);
        Ok(self.persister.deleted_kept_steps())
    }
}

struct LocalLease {
    session: Arc<LocalSession>,
    persister: Arc<Persister>,
    filling: SlotGuard,
    map: Arc<SlotMap>,
}

impl SlotLease for LocalLease {
    fn map(&self) -> &Arc<SlotMap> {
        &self.map
    }

    fn publish(self: Box<Self>, filled: FilledSlot) -> Result<()> {
        self.session.publish(self.filling, filled, &self.persister)
    }
}
