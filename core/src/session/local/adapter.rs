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
    persist::{Persister, save::Save},
    restore::shard::ShardReader,
    session::{
        CancelCheck, CloseMode, FilledSlot, RunningAttempt, Session, SlotLease,
        context::SessionContext,
        extension::{Reply, Request},
        start::failure,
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

    fn pin(&self, step: u64, pinned: bool) -> Result<()> {
        let _scope = self.running().map(|(_, persister)| persister.limit_calls(false));
        let session = self.clone();
        call(&self.storage.config.destination, move |_| session.set_pin(Step(step), pinned))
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

impl LocalAttempt {
    fn plan(&self, proposal: Plan, intervals: Option<Intervals>) -> Result<Reply> {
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
        Ok(Reply {
            plan: Some(self.persister.plan(proposal)?),
            has_spare_memory: self.session.has_spare_memory(),
            intervals: if leads { None } else { plans.intervals() },
            experience: recorder.map(|it| it.experience()).unwrap_or_default(),
            lost_work,
            ..Reply::default()
        })
    }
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

    fn request(&self, request: Request) -> Result<Reply> {
        let is_optional = match &request {
            Request::Plan { proposal, .. } => !proposal.stops,
            Request::ReportFailure | Request::FindLoss { .. } | Request::Capacity => true,
            _ => false,
        };
        let _scope = self.persister.limit_calls(is_optional);
        match request {
            Request::OpenProgress => return self.session.open_progress(&self.record),
            Request::FlushProgress => {
                self.session.flush_progress();
                return Ok(Reply { advice: self.persister.closing_advice(), ..Reply::default() });
            }
            Request::Promote { step } => self.persister.promote(step)?,
            Request::Refuse { why } => {
                self.persister.decisions().refuse(&why)?;
                failure::report_refusal(&self.session.storage, why);
            }
            Request::Refusal => {
                let refusal = self.persister.decisions().refusal()?;
                return Ok(Reply { refusal, ..Reply::default() });
            }
            Request::ReportFailure => {
                self.persister.decisions().record_loss(self.session.storage.config.rank)?;
            }
            Request::FindLoss { suspects } => {
                let storage = &self.session.storage;
                let loss = loss::find(storage, &self.record, &self.persister, &suspects)?;
                return Ok(Reply { loss, ..Reply::default() });
            }
            Request::RetryDisk { begins } => {
                let persister = &self.persister;
                if begins {
                    persister.retry_before_close();
                }
                let is_writing = persister.is_busy() && persister.is_carrying();
                return Ok(Reply { is_writing, sealed: persister.sealed(), ..Reply::default() });
            }
            Request::DeletedSteps => {
                let deleted_steps = self.persister.deleted_kept_steps();
                return Ok(Reply { deleted_steps, ..Reply::default() });
            }
            Request::Capacity => {
                return Ok(Reply { capacity: self.persister.capacity(), ..Reply::default() });
            }
            Request::Plan { proposal, intervals } => return self.plan(proposal, intervals),
        }
        Ok(Reply::default())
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
