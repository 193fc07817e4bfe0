//! Answers the requests of trainers.
//!
//! # Invariants
//!
//! - Lengths, slots and names from a trainer are checked before they are used.
//! - A request that is repeated, because its answer was lost, has its effect only once.

use std::{os::fd::OwnedFd, sync::Arc, time::Duration};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    connection::{AnswerResult, Connection},
    damaged_chunks::repair_shard,
    files::{self, RunFiles},
    notify, other_ranks,
    rank::{HostedRank, LeasedSlot, is_busy},
};
use crate::{
    agent::protocol::convert,
    agent::protocol::program,
    catalog::attempt::AttemptRecord,
    catalog::resume,
    cluster::json::{decode, encode},
    error::{Context, Error, Result},
    format::{
        chunk::{CHUNK_BYTES, chunk_count},
        manifest::{Identity, SlotDescription},
        paths::CheckpointKey,
    },
    ids::Step,
    persist::{Capacity, save::Save},
    session::{
        CloseMode, FilledSlot, ProgressFile, RunningAttempt, Session, local::LocalAttempt,
        start::failure,
    },
    tier::{Entry, Tier, TierKind, disk::DiskTier, memory::slot::Slot},
    util::{
        clock::{Clock, Deadline},
        events::add_time,
        fds::FDS_MAX,
    },
};

/// How long a request for slots waits until one is ready.
const SLOTS_WAIT: Duration = Duration::from_secs(30);

/// How long a repeated request waits for the first one, which may still be running. The trainer waits
/// longer.
const PUBLISH_WAIT: Duration = Duration::from_secs(45);

/// How long the end of a rank waits for a thread that looks after the rank at this moment.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Answers how far the save is, but not whether it failed. A failure comes with the events that explain
/// it. Otherwise a waiting trainer would learn of the failure before it can report the reason.
fn published(save: Option<&Save>) -> AnswerResult {
    let published = wire::Published { save: save.map(Save::reached) };
    Ok((Answer::Published(published), Vec::new()))
}

fn done() -> AnswerResult {
    Ok((Answer::Done(wire::Done {}), Vec::new()))
}

fn remark(text: Option<String>) -> AnswerResult {
    Ok((Answer::Remark(wire::Remark { text }), Vec::new()))
}

fn too_early() -> Error {
    Error::invalid("the client sent a request before it opened a run")
}

fn entries(found: Vec<Entry>) -> (Answer, Vec<OwnedFd>) {
    let entries = found.into_iter().map(|e| wire::Entry { name: e.name, is_dir: e.is_dir });
    (Answer::Entries(wire::Entries { entries: entries.collect() }), Vec::new())
}

fn opened_twice() -> Error {
    Error::invalid("the client has already opened a run on this connection")
}

impl Connection {
    /// Answers one request.
    pub(super) fn serve(self: Arc<Self>, id: u64, call: Option<Call>) {
        let opens = matches!(call, Some(Call::Open(_)));
        let answered = match call {
            Some(call) => self.call(id, call),
            None => Err(Error::unsupported(format!(
                "the agent ({}) does not know this request because it is older than the client \
                 process: upgrade the agent",
                program()
            ))),
        };
        crate::util::notify::locked(&self.open).remove(&id);
        if self.host.is_ending() {
            // The request may have failed only because the agent is stopping. Send no answer, so that
            // the trainer asks the next agent.
            self.over.store(true, std::sync::atomic::Ordering::Release);
            let _ = self.socket.shutdown(std::net::Shutdown::Both);
            return;
        }
        match answered {
            Ok((answer, fds)) => self.answer(id, answer, &fds),
            Err(e) => self.answer(id, Answer::Failure(convert::failure(&e)), &[]),
        };
        // Send the answer first, because a trainer that has no rank yet ignores other messages.
        if opens
            && let Some(hosted) = self.hosted()
            && let Err(e) = notify::begin(&self, &hosted)
        {
            tracing::error!("{}", e.chain());
            self.over.store(true, std::sync::atomic::Ordering::Release);
        }
    }

    pub(super) fn call(self: &Arc<Self>, id: u64, call: Call) -> AnswerResult {
        match call {
            Call::Hello(_) => Err(Error::invalid("the client repeated the handshake")),
            Call::Interrupt(_) => done(), // `Connection::listen` has handled it.
            Call::Open(open) => self.open(&open),
            Call::OpenFiles(open) => self.open_files(&open),
            Call::ReadFile(read) => {
                let content = self.with_files(|files| files.read(&read.name))?;
                Ok((Answer::FileContent(content), Vec::new()))
            }
            Call::WriteFile(file) => {
                self.with_files(|files| files.write(&file)).and_then(|()| done())
            }
            Call::DeleteFiles(all) => {
                self.with_files(|files| files.delete(&all.names)).and_then(|()| done())
            }
            Call::List(list) if let Some(files) = RunFiles::without_rank(self)? => {
                Ok(entries(files.list(&list.dir)?))
            }
            other => self.call_on(&self.hosted().ok_or_else(too_early)?, id, other),
        }
    }

    fn open_files(&self, open: &wire::Open) -> AnswerResult {
        if self.hosted().is_some() {
            return Err(opened_twice());
        }
        self.files.set(files::open(self, &self.own(open)?)?).map_err(|_| opened_twice())?;
        done()
    }

    fn with_files<T>(&self, transfer: impl FnOnce(RunFiles<'_>) -> Result<T>) -> Result<T> {
        files::check_load(self)?;
        match self.hosted() {
            Some(hosted) => transfer(RunFiles::of_rank(&hosted)?),
            None => transfer(RunFiles::without_rank(self)?.ok_or_else(too_early)?),
        }
    }

    fn call_on(self: &Arc<Self>, hosted: &Arc<HostedRank>, id: u64, call: Call) -> AnswerResult {
        let session = &hosted.session;
        if matches!(call, Call::Begin(_) | Call::Restored(_) | Call::Lease(_)) {
            *crate::util::notify::locked(&self.last_fetch) = None;
        }
        match call {
            Call::Begin(begin) => {
                let begun = self.begin(hosted, decode(begin.request)?);
                notify::send_now(self, hosted); // The warnings of a start come before its result.
                begun
            }
            Call::OpenProgress(_) => {
                let Some(ProgressFile { file, tiers }) = hosted.attempt()?.open_progress()? else {
                    return Ok((Answer::ProgressFile(Default::default()), Vec::new()));
                };
                notify::send_now(self, hosted); // A trainer that crashes at once must get its warning.
                let opened = wire::ProgressFile { tiers: tiers.into_iter().collect() };
                Ok((Answer::ProgressFile(opened), vec![file.into()]))
            }
            Call::Prepare(prepare) => session.prepare(prepare.bytes).and_then(|()| done()),
            Call::Slots(_) => self.slots(hosted),
            Call::Lease(lease) => {
                self.lease(hosted, id, &lease).inspect_err(|e| hosted.save_failed(lease.step, e))
            }
            Call::Publish(publish) => {
                let step = publish.step;
                self.publish(hosted, publish).inspect_err(|e| hosted.save_failed(step, e))
            }
            Call::Abandon(abandon) => {
                drop(hosted.take_back(self.id, abandon.slot, abandon.step));
                done()
            }
            Call::Shards(shards) => {
                other_ranks::shards(hosted, &hosted.attempt()?.record, &shards.ranks)
            }
            Call::Read(read) if convert::tier_kind(read.tier)? == TierKind::Peer => {
                other_ranks::read(self, hosted, &hosted.attempt()?.record, &read.name)
            }
            Call::List(list) => Ok(entries(tier(hosted, list.tier)?.list(&list.dir)?)),
            Call::Read(read) => {
                let source = tier(hosted, read.tier)?.open(&read.name)?;
                let file = source.file().ok_or_else(|| {
                    Error::Bug("a checkpoint file was opened but has no file descriptor".into())
                })?;
                let fd = file
                    .try_clone()
                    .with_context(|| format!("pass {} to the training process", read.name))?;
                Ok((Answer::Found(wire::Found { len: source.len() }), vec![fd.into()]))
            }
            Call::Repair(repair) => repair_shard(hosted, &repair).and_then(|()| done()),
            Call::Pin(pin) => {
                session.pin(pin.step, pin.pinned)?;
                done()
            }
            Call::Note(note) => {
                let record = hosted.attempt()?.record;
                let parent = record.parent.filter(|parent| parent.step == note.step);
                let own = || CheckpointKey::new(Step(note.step), &record.attempt);
                let key = parent.map_or_else(own, |parent| parent.key());
                let meta = serde_json::from_slice(&note.meta);
                let meta =
                    meta.map_err(|e| Error::invalid(format!("invalid metrics or tags: {e}")))?;
                session.note(&key, &meta)?;
                published(hosted.save(note.step).as_ref()) // It may be due for the bucket now.
            }
            Call::Close(close) => self.close(hosted, &close),
            other => call_on_attempt(hosted, &hosted.attempt()?, other),
        }
    }

    fn open(self: &Arc<Self>, open: &wire::Open) -> AnswerResult {
        if self.hosted().is_some() || self.files.get().is_some() {
            return Err(opened_twice());
        }
        let host = &self.host;
        let open = &self.own(open)?;
        let config = convert::config(open, host.node.users.root_of(self.peer.who.uid))?;
        let start = convert::id(&open.start)?;
        let nonce = convert::id(&open.nonce)?;
        let mut rank_entry = host.node.rank_entry(&config);
        if open.back.is_none() {
            host.end_rank_of_other_user(&rank_entry, &self.peer.who, config.lock_wait)?;
        }
        let mut taken = rank_entry.lock_for_trainer();
        while open.back.is_none() && host.node.removals.is_being_removed(&config) && !self.is_over()
        {
            drop(taken);
            host.clock.pause(Duration::from_millis(50));
            rank_entry = host.node.rank_entry(&config);
            taken = rank_entry.lock_for_trainer();
        }
        if self.is_over() {
            // The trainer has given up this connection, and may have the rank through another one.
            return Err(Error::Fenced {
                why: "the client process has closed the connection".into(),
            });
        }
        if let Some(other) = taken.as_ref().filter(|hosted| hosted.who.uid != self.peer.who.uid) {
            // `DiskTier::open` fails for a user who may not enter the directory. Such a user must not
            // learn who has the rank.
            DiskTier::open(&config.home())?;
            return Err(Error::Fenced {
                why: format!(
                    "{} belongs to user {}: stop that job first",
                    other.name(),
                    other.who.uid
                ),
            });
        }
        let there = taken.as_ref().filter(|hosted| hosted.session.storage.nonce == nonce).cloned();
        let hosted = match (there, &open.back) {
            (Some(hosted), Some(_)) => hosted,
            _ => {
                if let Some(old) = taken.take() {
                    if let Err(e) = host.wait_for_death(&old, &self.peer, config.lock_wait) {
                        if open.back.is_none() {
                            failure::report(&config, old.session.storage.peers.as_ref(), start, &e);
                        }
                        *taken = Some(old);
                        return Err(e);
                    }
                    // If the new session starts no attempt, the old one continues
                    // (`AgentServer::retire_or_recover`).
                    old.end(CloseMode::HandOver);
                }
                let mut session = host.session(config, &self.peer.who, start, nonce)?;
                session.storage.has_job_agent = host.node.job.is_some();
                let hosted = Arc::new(HostedRank::new(session, open, self.id, self.peer.clone()));
                if let Some(back) = open.back.as_ref().filter(|back| !back.record.is_empty()) {
                    // This trainer may be of an old start, whose leader is gone, and the next one waits.
                    let record = convert::record_of(&back.record)?;
                    let _recovering = rank_entry
                        .recovers(record.attempt.number, &hosted.session.storage.is_awaited);
                    hosted.session.go_on(&record, back.decisions)?;
                    self.remember(&hosted);
                }
                *taken = Some(hosted.clone());
                hosted
            }
        };
        let lost = match &open.back {
            Some(back) => reconnect(&hosted, self, back)?,
            None => Vec::new(),
        };
        if host.is_ending() || self.is_over() {
            return Err(Error::Fenced { why: "the agent is stopping".into() });
        }
        drop(taken);
        self.sit_down(hosted.clone());
        let storage = &hosted.session.storage;
        let opened = wire::Opened {
            ram_dir: os_bytes(&storage.config.ram_dir()),
            ram_address: storage.ram.address(),
            disk_address: storage.disk.address(),
            busy: is_busy(&hosted),
            lost,
        };
        Ok((Answer::Opened(opened), Vec::new()))
    }

    /// The request, with real paths in place of the names that a tenant uses.
    fn own(&self, open: &wire::Open) -> Result<wire::Open> {
        let settings = self.host.settings();
        let Some(tenancy) = &settings.tenancy else { return Ok(open.clone()) };
        let tenant =
            self.tenant.get().ok_or_else(|| Error::Bug("the client was not identified".into()))?;
        tenancy.own(tenant, &settings.buckets, open)
    }

    /// Writes a file beside the slots that says who owns them. Without the file, the next agent knows
    /// the rank only after its trainer has reconnected. That is no reason to refuse the trainer.
    fn remember(&self, hosted: &HostedRank) {
        if let Err(e) = hosted.remember(&self.peer) {
            tracing::warn!("{}: {}", hosted.name(), e.chain());
        }
    }

    fn begin(&self, hosted: &HostedRank, request: resume::Request) -> AnswerResult {
        let quiet = || Ok(()); // The trainer has waited for its copies before it asked.
        let found = hosted.session.begin(request, &quiet, &|| hosted.forget_saves())?;
        let record = hosted.attempt()?.record;
        // Not earlier, because the slots belong to the earlier attempt until this one has started.
        self.remember(hosted);
        self.host.node.changed.notify(); // The next round records the run for the status.
        let begun = wire::Begun {
            record: record.encode()?,
            shard: found.as_ref().map(convert::shard),
            busy: is_busy(hosted),
            decisions: hosted.session.resume_decisions(),
        };
        hosted.set_shard(found);
        hosted.session.storage.notifier.notify(); // The rank may be busy now.
        Ok((Answer::Begun(begun), Vec::new()))
    }

    /// Sends slots that the trainer has not mapped yet, so that it can map them before the first save.
    fn slots(&self, hosted: &HostedRank) -> AnswerResult {
        let storage = &hosted.session.storage;
        let deadline = Deadline::after(&self.host.clock, SLOTS_WAIT);
        loop {
            let seen = storage.notifier.seen();
            // Read this before the slots. Otherwise a slot that is made in between would be missed.
            let more = hosted.session.is_preparing();
            let slots = hosted.unmapped(FDS_MAX);
            if slots.is_empty()
                && more
                && !self.is_over()
                && let Some(left) = deadline.left(&self.host.clock)
            {
                storage.notifier.wait(seen, left.min(Duration::from_millis(50)));
                continue;
            }
            let more = more || slots.len() == FDS_MAX;
            let fds = slots.iter().map(|slot| descriptor(slot)).collect::<Result<_>>()?;
            let slots = slots.iter().map(|slot| slot.inode()).collect();
            return Ok((Answer::Mapped(wire::Mapped { slots, more }), fds));
        }
    }

    fn lease(&self, hosted: &HostedRank, id: u64, lease: &wire::Lease) -> AnswerResult {
        let since = self.host.clock.monotonic();
        let persister = hosted.attempt()?.persister;
        // Fails also if this rank has tried to start a newer attempt without success, because then
        // nothing would copy the shard to other tiers.
        hosted.session.check_open(false)?;
        if lease.bytes == 0 {
            return Err(Error::invalid("the client asked to save a checkpoint of 0 bytes"));
        }
        let save = hosted.follow_save(lease.step);
        persister.mark_due(&save);
        let interrupted = || self.is_interrupted(id);
        let bytes = lease.bytes;
        let skip = lease.skip_if_busy;
        if hosted.session.storage.config.allows_extra_slots {
            hosted.session.storage.pool.allow_further();
        }
        hosted.session.storage.pool.allow_growth(true);
        let filling = hosted.session.lease(&save, bytes, skip, Some(&interrupted), &persister);
        hosted.session.storage.pool.allow_growth(false);
        let Some(filling) = filling? else {
            let skipped = save.progress().skipped.unwrap_or_default();
            let skipped_by_outage = save.is_skipped_by_outage();
            let leased = wire::Leased { slot: 0, skipped, skipped_by_outage };
            return Ok((Answer::Leased(leased), Vec::new()));
        };
        let slot = filling.slot().clone();
        // Before the slot is leased, because the trainer cannot use it without a descriptor.
        let fd = descriptor(&slot)?;
        let mapped = hosted.hand_out(self.id, LeasedSlot { filling, persister, save, since })?;
        let fds = if mapped { Vec::new() } else { vec![fd] };
        let leased = wire::Leased { slot: slot.inode(), ..Default::default() };
        Ok((Answer::Leased(leased), fds))
    }

    fn publish(&self, hosted: &HostedRank, publish: wire::Publish) -> AnswerResult {
        let slot = publish.slot;
        let step = publish.step;
        let LocalAttempt { record, persister, .. } = hosted.attempt()?;
        let Some(in_hand) = hosted.take_filled(slot, step) else {
            self.wait_for_publish(hosted, slot);
            let key = CheckpointKey::new(Step(step), &record.attempt);
            if hosted.session.storage.pool.has(slot, &key) || persister.has_outcome(step)? {
                // The answer was lost, perhaps together with the agent that sent it. A newer step may have
                // taken the slot since.
                let save = hosted.save(step).unwrap_or_else(|| hosted.follow_save(step));
                hosted.session.resume_waiting(&save, &persister)?;
                return published(Some(&save));
            }
            // The trainer has made no mistake. Its save fails, and its training continues.
            let what = format!("an unfinished save of step {step} in RAM buffer {slot}");
            return Err(Error::NotFound { what });
        };
        let published = self.publish_filled(hosted, &record, in_hand, publish);
        hosted.is_published(slot);
        published
    }

    /// Waits for the same request from a lost connection, which may still be running.
    fn wait_for_publish(&self, hosted: &HostedRank, slot: u64) {
        let deadline = Deadline::after(&self.host.clock, PUBLISH_WAIT);
        let notifier = &hosted.session.storage.notifier;
        loop {
            let seen = notifier.seen();
            if !hosted.is_publishing(slot) || self.is_over() {
                return;
            }
            let Some(left) = deadline.left(&self.host.clock) else { return };
            notifier.wait(seen, left.min(Duration::from_millis(50)));
        }
    }

    fn publish_filled(
        &self,
        hosted: &HostedRank,
        record: &AttemptRecord,
        in_hand: LeasedSlot,
        publish: wire::Publish,
    ) -> AnswerResult {
        let wire::Publish { step, bytes, chunks, manifest, words, .. } = publish;
        let LeasedSlot { filling, persister, save, since } = in_hand;
        let file = filling.slot();
        file.confirm_length();
        if bytes > file.capacity() as u64 || chunks.len() as u64 != chunk_count(bytes, CHUNK_BYTES)
        {
            return Err(Error::invalid(format!(
                "step {step}: the client reported {bytes} bytes and {} checksums, which does not \
                 match its RAM buffer of {} bytes",
                chunks.len(),
                file.capacity()
            )));
        }
        if file.file_len()? != bytes {
            return Err(Error::damaged(
                format!("the shared memory file of step {step}"),
                "its length was changed",
            ));
        }
        let config = &hosted.session.storage.config;
        // The names of the files come from the agent's own record. If the trainer's manifest is of
        // another attempt, it does not match its name, and readers refuse it.
        let identity = Identity {
            run_id: record.run_id,
            attempt: persister.attempt(),
            writer: hosted.session.storage.nonce,
            step,
            rank: config.rank,
            savers: config.savers.clone(),
        };
        let described = SlotDescription { manifest, chunks, words };
        let filled = FilledSlot { identity, len: bytes, described, save: save.clone() };
        hosted.session.publish(filling, filled, &persister)?;
        if save.progress().skipped.is_none() {
            hosted.was_saved(CheckpointKey::new(Step(step), &record.attempt));
        }
        let took = self.host.clock.monotonic().saturating_sub(since);
        let counters = &hosted.session.storage.event_log.counters;
        add_time(&counters.stall_ns, took);
        published(Some(&save))
    }

    fn close(&self, hosted: &Arc<HostedRank>, close: &wire::Close) -> AnswerResult {
        let config = hosted.session.storage.config.clone();
        hosted.died(&self.host.clock);
        hosted.announce_close();
        // If a checkpoint is only in RAM, the session stays. The checkpoint goes to disk, and then the
        // memory is freed. A leader's session also stays while ranks on other nodes need its decisions.
        let is_over = hosted.is_durable() && !hosted.is_sending() && !hosted.is_asked();
        self.host.node.health.known.note(hosted);
        let rank_entry = self.host.node.rank_entry(&config);
        if close.clean && hosted.has_begun() && !is_over {
            hosted.session.drop_retired(); // The end of the session does so again.
        }
        if close.clean && hosted.has_begun() && is_over {
            let mut taken = rank_entry.lock();
            if taken.as_ref().is_some_and(|there| Arc::ptr_eq(there, hosted)) {
                hosted.end(CloseMode::Done);
                *taken = None;
            }
        } else if let Some(taken) =
            rank_entry.lock_by(&self.host.clock, &Deadline::after(&self.host.clock, CLOSE_WAIT))
            && taken.as_ref().is_some_and(|there| Arc::ptr_eq(there, hosted) && there.has_begun())
            && let Err(e) = hosted.remember_close()
        {
            tracing::warn!("{}: {}", hosted.name(), e.chain());
        }
        self.host.node.forget(&(config.real(), config.rank), &rank_entry);
        self.host.node.changed.notify();
        done()
    }
}

/// Answers the requests that need only the running attempt.
fn call_on_attempt(hosted: &HostedRank, attempt: &LocalAttempt, call: Call) -> AnswerResult {
    match call {
        Call::Follow(follow) => {
            attempt.follow(&hosted.follow_save(follow.step));
            done()
        }
        Call::Stop(stop) => {
            let step = attempt.stop(stop.proposal)?;
            Ok((Answer::Stopping(wire::Stopping { step }), Vec::new()))
        }
        Call::Due(due) => {
            let saves = attempt.is_due(due.step, due.proposal)?;
            let step = saves.then_some(due.step);
            Ok((Answer::Stopping(wire::Stopping { step }), Vec::new()))
        }
        Call::StopAfter(stop) => {
            attempt.stop_after(stop.step);
            published(hosted.save(stop.step).as_ref()) // It may be due for the bucket now.
        }
        Call::GiveUp(give_up) => {
            attempt.give_up(&give_up.steps);
            hosted.failed_in_trainer(&give_up.steps);
            done()
        }
        Call::Init(init) => {
            let text = attempt.init(&init.proposal)?;
            Ok((Answer::Text(wire::Text { text }), Vec::new()))
        }
        Call::Restored(_) => {
            attempt.persister.was_read();
            done()
        }
        Call::Plan(plan) => {
            let proposal = decode(plan.proposal)?;
            let outcome = encode(&attempt.plan(proposal, plan.intervals.try_into().ok())?)?;
            Ok((Answer::Planned(wire::Planned { outcome }), Vec::new()))
        }
        Call::Promote(wire::Promote { step }) => {
            // After a restart, this agent follows only the saves that were open.
            if hosted.save(step).is_none() {
                hosted.session.resume_waiting(&hosted.follow_save(step), &attempt.persister)?;
            }
            attempt.promote(step)?;
            published(hosted.save(step).as_ref())
        }
        Call::FlushProgress(_) => remark(attempt.flush_progress()?),
        Call::Refuse(refuse) => attempt.refuse(refuse.why).and_then(|()| done()),
        Call::FindRefusal(_) => remark(attempt.find_refusal()?),
        Call::ReportFailure(_) => attempt.report_failure().and_then(|()| done()),
        Call::FindLoss(find) => remark(attempt.find_loss(find.suspects)?),
        Call::RetryDisk(retry) => {
            let (is_writing, sealed) = attempt.retry_disk(retry.begins)?;
            Ok((Answer::DiskProgress(wire::DiskProgress { is_writing, sealed }), Vec::new()))
        }
        Call::MeasureDisk(_) => {
            let disk = attempt.measure_disk()?.map(|Capacity { node, bytes, has_stand_in }| {
                wire::DiskCapacity { bytes: Some(bytes), node, has_stand_in }
            });
            Ok((Answer::DiskCapacity(disk.unwrap_or_default()), Vec::new()))
        }
        Call::FindDeletedSteps(_) => {
            let lines = attempt.find_deleted_steps()?;
            Ok((Answer::DeletedSteps(wire::Lines { lines }), Vec::new()))
        }
        _ => Err(Error::Bug("a request reached the wrong handler in the agent".into())),
    }
}

fn tier(hosted: &HostedRank, code: i32) -> Result<Arc<dyn Tier>> {
    let kind = convert::tier_kind(code)?;
    let tier = hosted.session.tiers().into_iter().find(|tier| tier.kind() == kind);
    tier.ok_or_else(|| Error::Bug(format!("this run has no {kind} tier")))
}

fn descriptor(slot: &Slot) -> Result<OwnedFd> {
    Ok(slot
        .file()
        .try_clone()
        .with_context(|| "pass a shared memory file to the training process".into())?
        .into())
}

fn os_bytes(path: &std::path::Path) -> Vec<u8> {
    use std::os::unix::ffi::OsStrExt;
    path.as_os_str().as_bytes().to_vec()
}

/// Continues with a trainer that was connected before. Returns the slots that it was filling and has
/// lost.
fn reconnect(
    hosted: &Arc<HostedRank>,
    connection: &Connection,
    back: &wire::Back,
) -> Result<Vec<u64>> {
    hosted.reconnect(connection.id, connection.peer.clone(), back)?;
    hosted.session.set_decisions(back.decisions);
    let lost = hosted.take_in_hand(&back.filling);
    let Some((_, persister)) = hosted.session.running() else { return Ok(lost) };
    if let Some(step) = back.stop_after {
        persister.stop_after(step);
    }
    persister.give_up_steps(&back.failed);
    hosted.failed_in_trainer(&back.failed);
    for step in &back.saves {
        // Do this also for a known save, because an earlier try may have failed half-way.
        let save = hosted.save(*step).unwrap_or_else(|| hosted.follow_save(*step));
        hosted.session.resume_waiting(&save, &persister)?;
    }
    Ok(lost)
}
