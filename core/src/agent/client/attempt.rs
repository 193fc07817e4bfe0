//! The running attempt of a rank that belongs to an agent.

use std::{sync::Arc, time::Duration};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    AWAY_MAX, SHORT, Shared, Unpublished,
    connection::{self, AgentConnection},
};
use crate::{
    catalog::attempt::AttemptRecord,
    cluster::decisions::plans::{Depth, Intervals, Plan},
    cluster::json::{decode, encode},
    error::{Error, Result},
    format::manifest::SlotDescription,
    persist::{
        Capacity,
        save::{Level, Save, SkipReason},
    },
    session::{CancelCheck, FilledSlot, Planned, ProgressFile, RunningAttempt, SlotLease},
    tier::memory::map::SlotMap,
    util::{events::add, notify::locked},
};

/// How long publishing may take: new names on tmpfs, and a decision in a directory that the ranks
/// share.
pub(super) const PUBLISH: Duration = Duration::from_secs(60);

/// How often a waiting save checks whether the agent is back.
const LOOK: Duration = Duration::from_millis(20);

pub(super) struct AgentAttempt {
    shared: Arc<Shared>,
    connection: Arc<AgentConnection>,
    record: AttemptRecord,
}

impl AgentAttempt {
    pub(super) fn new(
        shared: Arc<Shared>,
        connection: Arc<AgentConnection>,
        record: AttemptRecord,
    ) -> Self {
        Self { shared, connection, record }
    }

    /// Waits for a missing agent, for as long as one outage may delay saves. Returns false if the step
    /// is skipped instead.
    fn wait_for_agent(&self, may_skip: bool, interrupted: CancelCheck<'_>) -> Result<bool> {
        while let Some(away) = self.connection.away() {
            if may_skip {
                return Ok(false);
            }
            if away >= AWAY_MAX || interrupted.is_some_and(|interrupted| interrupted()) {
                return Err(self.connection.is_away());
            }
            self.shared.check_fenced()?;
            self.shared.context.check_closed()?;
            self.connection.rest(LOOK);
        }
        Ok(true)
    }

    /// Asks about the schedule. Only these requests wait for a missing agent, as a save does.
    fn ask_for_schedule(&self, call: &Call) -> Result<Answer> {
        loop {
            self.wait_for_agent(false, None)?;
            if let Some((answer, _)) = self.connection.ask_until(call, SHORT, None)? {
                return Ok(answer);
            }
        }
    }

    fn ask_for_remark(&self, call: Call) -> Result<Option<String>> {
        match self.connection.ask_now(call, SHORT)? {
            (Answer::Remark(remark), _) => Ok(remark.text),
            _ => Err(connection::unexpected_answer("a request for a remark")),
        }
    }

    /// True if no agent knows yet which saves failed here. The other ranks wait for those shards. This
    /// keeps the rank busy for as long as one outage may delay saves.
    fn has_unreported(&self) -> bool {
        let away = self.connection.away();
        away.is_none_or(|away| away < AWAY_MAX) && self.shared.has_unreported()
    }

    /// Skips the step, because there is no agent and the caller does not want to wait.
    fn skip(&self, save: &Save) {
        let why = SkipReason::NoAgent;
        let event_log = &self.shared.context.event_log;
        add(&event_log.counters.saves_skipped, 1);
        event_log.warn(
            "skipped",
            Some(save.step()),
            format!("step {} is not saved: {why}", save.step()),
        );
        save.skip(&why);
    }
}

impl RunningAttempt for AgentAttempt {
    fn record(&self) -> &AttemptRecord {
        &self.record
    }

    fn mark_due(&self, save: &Save) {
        if self.shared.context.config.is_bucket_only() {
            return; // The agent says whether the step is due for the bucket.
        }
        let step = save.step();
        let last = locked(&self.shared.state).stop_after;
        let is_left_out = locked(&self.shared.state).only_in_ram == Some(step);
        if (step.is_multiple_of(self.shared.context.config.disk_every) && !is_left_out)
            || self.record.parent.is_some_and(|parent| parent.step == step)
            || last.is_some_and(|last| step >= last)
        {
            save.set_due(Level::Disk);
        }
    }

    fn follow(&self, save: &Save) {
        self.mark_due(save);
        save.reach(Level::Staged, false);
        self.shared.follow(save);
        locked(&self.shared.state).published.insert(save.step());
        let follow = Call::Follow(wire::Follow { step: save.step() });
        // If there is no agent, the next one gets this request.
        if let Err(e) = self.connection.ask_until(&follow, SHORT, None) {
            save.fail(Level::Ram, &e);
        }
    }

    fn lease(
        &self,
        save: &Save,
        len: u64,
        skip_if_busy: bool,
        interrupted: CancelCheck<'_>,
    ) -> Result<Option<Box<dyn SlotLease>>> {
        let step = save.step();
        self.shared.follow(save);
        // An earlier try may have published this step.
        locked(&self.shared.state).published.remove(&step);
        let may_skip = skip_if_busy
            && !self.shared.context.config.never_skips
            && locked(&self.shared.state).stop_after.is_none_or(|last| step < last);
        let call = Call::Lease(wire::Lease { step, bytes: len, skip_if_busy });
        let config = &self.shared.context.config;
        let within = (config.slot_wait + SHORT, config.extends_slot_wait());
        let (leased, fds) = loop {
            if !self.wait_for_agent(may_skip, interrupted)? {
                self.skip(save);
                return Ok(None);
            }
            // Nobody would use a slot that arrives too late, so both sides compare their slots then.
            match self.connection.ask_or_reset(&call, within, interrupted)? {
                Some((Answer::Leased(leased), fds)) => break (leased, fds),
                Some(_) => return Err(connection::unexpected_answer("Lease")),
                None => {}
            }
        };
        if leased.slot == 0 {
            save.note_skip(leased.skipped, leased.skipped_by_outage);
            return Ok(None);
        }
        let slot = leased.slot;
        locked(&self.shared.state).filling.insert(slot, step);
        let shared = self.shared.clone();
        let connection = self.connection.clone();
        // From here on, dropping `lease` returns the slot.
        let lease = LeasedSlot { shared, connection, slot };
        let map = match fds.into_iter().next() {
            Some(fd) => self.shared.map_slot(slot, fd)?,
            None => self.shared.mapped_slot(slot, &self.connection)?,
        };
        let map = self.shared.resized(slot, map, len)?;
        if (map.capacity() as u64) < len {
            return Err(Error::Bug(format!(
                "the agent returned a RAM buffer of {} bytes, but {len} were requested",
                map.capacity()
            )));
        }
        Ok(Some(Box::new(AgentLease { lease, map })))
    }

    fn is_due(&self, step: u64, proposal: bool) -> Result<bool> {
        match self.connection.ask_now(Call::Due(wire::Due { step, proposal }), SHORT)? {
            (Answer::Stopping(due), _) => Ok(due.step.is_some()),
            _ => Err(connection::unexpected_answer("Due")),
        }
    }

    fn stop(&self, proposal: Option<u64>) -> Result<Option<u64>> {
        match self.connection.ask_now(Call::Stop(wire::Stop { proposal }), SHORT)? {
            (Answer::Stopping(stopping), _) => Ok(stopping.step),
            _ => Err(connection::unexpected_answer("Stop")),
        }
    }

    fn stop_after(&self, step: u64) {
        let mut state = locked(&self.shared.state);
        if state.stop_after.is_some_and(|known| known <= step) {
            return;
        }
        state.stop_after = Some(step);
        let saves: Vec<Save> = state.saves.range(step..).map(|it| it.1.clone()).collect();
        drop(state);
        saves.iter().for_each(|save| self.mark_due(save));
        // If there is no agent, the next one gets this request.
        let stop = Call::StopAfter(wire::StopAfter { step });
        match self.connection.ask_until(&stop, SHORT, None) {
            Ok(answer) => answer.into_iter().for_each(|(answer, _)| self.shared.learn_from(answer)),
            Err(e) => tracing::info!("could not report the last step to the agent: {}", e.chain()),
        }
    }

    fn init(&self, proposal: &str) -> Result<String> {
        match self.connection.ask(Call::Init(wire::Init { proposal: proposal.into() }), SHORT)? {
            (Answer::Text(text), _) => Ok(text.text),
            _ => Err(connection::unexpected_answer("Init")),
        }
    }

    fn give_up(&self, failed: &[u64]) {
        self.shared.add_failed(failed);
        let give_up = Call::GiveUp(wire::GiveUp { steps: failed.to_vec() });
        match self.connection.ask_until(&give_up, SHORT, None) {
            Ok(Some(_)) => self.shared.set_reported(failed),
            Ok(None) => {} // The next agent gets this request.
            Err(e) => {
                tracing::info!("could not report the failed steps to the agent: {}", e.chain());
                self.shared.set_reported(failed); // The agent has received it, and failed.
            }
        }
    }

    fn is_busy(&self) -> bool {
        self.shared.is_busy() || self.has_unreported()
    }

    fn plan(&self, proposal: Plan, intervals: Option<Intervals>) -> Result<Planned> {
        let intervals = intervals.map(Vec::from).unwrap_or_default();
        let call = Call::Plan(wire::Plan { proposal: encode(&proposal)?, intervals });
        let Answer::Planned(answer) = self.ask_for_schedule(&call)? else {
            return Err(connection::unexpected_answer("Plan"));
        };
        let planned: Planned = decode(answer.outcome)?;
        if planned.plan.save == Some(Depth::Ram) {
            locked(&self.shared.state).only_in_ram = Some(planned.plan.step);
        }
        Ok(planned)
    }

    fn promote(&self, step: u64) -> Result<()> {
        self.shared.learn_from(self.ask_for_schedule(&Call::Promote(wire::Promote { step }))?);
        Ok(())
    }

    fn open_progress(&self) -> Result<Option<ProgressFile>> {
        let call = Call::OpenProgress(wire::OpenProgress {});
        let (Answer::ProgressFile(opened), mut fds) = self.connection.ask_now(call, SHORT)? else {
            return Err(connection::unexpected_answer("OpenProgress"));
        };
        let tiers = opened.tiers.into_iter().collect();
        Ok(fds.pop().map(|fd| ProgressFile { file: fd.into(), tiers }))
    }

    fn flush_progress(&self) -> Result<Option<String>> {
        self.ask_for_remark(Call::FlushProgress(wire::FlushProgress {}))
    }

    fn refuse(&self, why: String) -> Result<()> {
        self.connection.ask_now(Call::Refuse(wire::Refuse { why }), SHORT).map(drop)
    }

    fn find_refusal(&self) -> Result<Option<String>> {
        self.ask_for_remark(Call::FindRefusal(wire::FindRefusal {}))
    }

    fn report_failure(&self) -> Result<()> {
        self.connection.ask_now(Call::ReportFailure(wire::ReportFailure {}), SHORT).map(drop)
    }

    fn find_loss(&self, suspects: Vec<u32>) -> Result<Option<String>> {
        self.ask_for_remark(Call::FindLoss(wire::FindLoss { suspects }))
    }

    fn retry_disk(&self, begins: bool) -> Result<(bool, Option<u64>)> {
        match self.connection.ask_now(Call::RetryDisk(wire::RetryDisk { begins }), SHORT)? {
            (Answer::DiskProgress(disk), _) => Ok((disk.is_writing, disk.sealed)),
            _ => Err(connection::unexpected_answer("RetryDisk")),
        }
    }

    fn measure_disk(&self) -> Result<Option<Capacity>> {
        match self.connection.ask_now(Call::MeasureDisk(wire::MeasureDisk {}), SHORT)? {
            (Answer::DiskCapacity(wire::DiskCapacity { bytes, node, has_stand_in }), _) => {
                Ok(bytes.map(|bytes| Capacity { node, bytes, has_stand_in }))
            }
            _ => Err(connection::unexpected_answer("MeasureDisk")),
        }
    }

    fn find_deleted_steps(&self) -> Result<Vec<String>> {
        match self.connection.ask_now(Call::FindDeletedSteps(wire::FindDeletedSteps {}), SHORT)? {
            (Answer::DeletedSteps(steps), _) => Ok(steps.lines),
            _ => Err(connection::unexpected_answer("FindDeletedSteps")),
        }
    }
}

/// A leased slot. Dropping it returns the slot to the agent.
struct LeasedSlot {
    shared: Arc<Shared>,
    connection: Arc<AgentConnection>,
    slot: u64,
}

impl Drop for LeasedSlot {
    fn drop(&mut self) {
        let Some(step) = locked(&self.shared.state).filling.remove(&self.slot) else {
            return; // Published.
        };
        // If there is no agent, the next one gets this request.
        let abandon = wire::Abandon { slot: self.slot, step };
        let _ = self.connection.ask_until(&Call::Abandon(abandon), SHORT, None);
    }
}

struct AgentLease {
    lease: LeasedSlot,
    map: Arc<SlotMap>,
}

impl SlotLease for AgentLease {
    fn map(&self) -> &Arc<SlotMap> {
        &self.map
    }

    fn publish(self: Box<Self>, filled: FilledSlot) -> Result<()> {
        let LeasedSlot { shared, connection, slot } = &self.lease;
        let FilledSlot { identity, len, described, save } = filled;
        let SlotDescription { manifest, chunks, words } = described;
        let step = identity.step;
        let publish = wire::Publish { slot: *slot, step, bytes: len, chunks, manifest, words };
        // Note this before the request, so that the slot counts as filled whenever the agent goes away.
        let mut state = locked(&shared.state);
        state.filling.remove(slot);
        let unpublished = Unpublished { publish: publish.clone(), save: save.clone() };
        state.unpublished.insert(*slot, unpublished);
        drop(state);
        let asked = connection.ask_until(&Call::Publish(publish), PUBLISH, None);
        if let Ok(None) = asked {
            // The next agent gets this request. Until then the save is open.
            let text = format!(
                "step {step} is copied to RAM, but becomes a checkpoint only when the agent is back"
            );
            shared.context.event_log.warn("agent_away", Some(step), text);
            return Ok(());
        }
        // The thread that receives messages may have published the slot to the next agent by now.
        let mut state = locked(&shared.state);
        let ours = state.take_unpublished(*slot, step).is_some();
        if asked.is_ok() {
            state.published.insert(step);
        }
        drop(state);
        match asked {
            Err(e) if ours => {
                // Without an answer, the agent may still count the slot as leased to us. Keep it in
                // `filling`, so that dropping the lease returns it.
                locked(&shared.state).filling.insert(*slot, step);
                Err(e)
            }
            Ok(Some((Answer::Published(wire::Published { save: Some(published) }), _))) => {
                save.learn(published);
                Ok(())
            }
            _ => {
                save.reach(Level::Ram, true);
                Ok(())
            }
        }
    }
}
