//! `AgentSession` is the `Session` of a trainer whose rank belongs to an agent. It asks the agent over
//! its socket.
//!
//! The trainer copies into slots that the agent has passed to it, and asks for everything else. If the
//! agent goes away (an upgrade, or a kill), the trainer keeps its slots, its memory and its attempt. It
//! continues with the next agent at the same socket.
//!
//! # Invariants
//!
//! - A trainer that was given an agent never owns the rank itself.
//! - The trainer writes to a slot only while the agent leases that slot to it.
//! - If the agent goes away during a save, the next agent publishes the save, or the save fails and
//!   reports why.
//! - A missing agent delays saves by at most [`AWAY_MAX`] in one outage.

mod attempt;
mod connection;
mod open;
mod discover;
mod events;
mod files;
mod handshake;
pub mod reader;
mod slots;
mod tier;
mod token;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

pub use self::discover::{
    Agent, NO_AGENT_ON_KUBERNETES, agent_of, ask_for_peers, find_agent, has_used_peers,
};
pub(crate) use self::discover::{has_connected_agent, has_default_agent, wait_for_agent_of};
pub use self::files::open_files;
use self::{attempt::AgentAttempt, connection::AgentConnection, tier::AgentTier};
pub use crate::config::token_file;
use crate::{
    agent::protocol::convert,
    catalog::attempt::AttemptRecord,
    catalog::resume,
    cluster::json::encode,
    config::Config,
    error::{Error, Result},
    format::{manifest::Meta, paths::CheckpointKey},
    ids::{Id, Rank},
    persist::save::{Level, Save, forget_decided},
    restore::{
        shard::{OtherShards, ShardReader},
        sources::{RepairService, RestoreEnd},
    },
    session::{
        CloseMode, RunningAttempt, Session, context::SessionContext, local::TAKEN_OVER,
        wait_for_late_ranks,
    },
    tier::{
        Tier, TierKind,
        memory::map::{Pin, SlotMap},
    },
    util::{
        clock::{Deadline, SharedClock, SystemClock},
        events::EventLog,
        notify::{Notifier, locked},
    },
};

/// How long one outage of the agent may delay saves. After that, saves fail at once until the agent is
/// back, because training matters more.
const AWAY_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the answer to a short request.
const SHORT: Duration = Duration::from_secs(30);

/// How long to wait for a shard from other nodes or the bucket, counted from the last progress.
const FETCH: Duration = Duration::from_secs(3600);

/// An agent notifies its trainer of a change within a second.
const NOTIFIED_WITHIN: Duration = Duration::from_secs(2);

/// How many manifests of other ranks one request asks for. Some have megabytes, and the length of an
/// answer is limited.
const RANKS_AT_ONCE: usize = 4;

/// A filled slot that no agent has confirmed as published.
struct Unpublished {
    publish: wire::Publish,
    save: Save,
}

#[derive(Default)]
struct State {
    slots: HashMap<u64, Arc<SlotMap>>,
    /// Slots that the agent has removed while they were being mapped.
    gone: HashSet<u64>,
    /// Slots that the agent leases to this process, and their steps.
    filling: HashMap<u64, u64>,
    unpublished: HashMap<u64, Unpublished>,
    saves: BTreeMap<u64, Save>,
    /// Steps that an agent has confirmed as published, or that it follows. The next agent can report
    /// what becomes of them.
    published: BTreeSet<u64>,
    record: Option<AttemptRecord>,
    decisions: u32,
    /// The answer to `Begin`, until `begin` has applied it. The agent may go away before that.
    begun: Option<wire::Begun>,
    stop_after: Option<u64>,
    /// The last step that the automatic schedule has kept off the disk.
    only_in_ram: Option<u64>,
    /// Steps whose saves failed on this rank for good. True: an agent knows.
    failed: BTreeMap<u64, bool>,
    /// The agent is still copying something of this rank. Only notifications change this, because the agent
    /// sends one only if the value differs from its last.
    busy: bool,
    /// Set while only the answer to `Begin` has reported that. A notification that the agent has written
    /// before may be read after it, and must not let `close` return.
    busy_until: Option<Deadline>,
    fenced: Option<String>,
}

impl State {
    /// The slot if it is still waiting to be published with `step`. It may be in use for a newer step.
    fn take_unpublished(&mut self, slot: u64, step: u64) -> Option<Unpublished> {
        self.unpublished.get(&slot).filter(|there| there.publish.step == step)?;
        self.unpublished.remove(&slot)
    }
}

/// State that the parts of an [`AgentSession`] share.
struct Shared {
    context: SessionContext,
    state: Mutex<State>,
    /// Notified when a slot was mapped, and when the mapping thread has ended.
    slots_changed: Condvar,
    pin: OnceLock<Arc<dyn Pin>>,
    mapping: AtomicBool,
}

/// How many of the newest saves are kept up to date.
const SAVES_KEPT: usize = 64;

impl Shared {
    /// Describes this trainer's state to the next agent.
    fn back(&self) -> wire::Back {
        let state = locked(&self.state);
        if let Some(begun) = &state.begun {
            return wire::Back {
                record: begun.record.clone(),
                decisions: begun.decisions,
                mapped: state.slots.keys().copied().collect(),
                ..Default::default()
            };
        }
        let record = state.record.as_ref().map(AttemptRecord::encode);
        let filling: BTreeSet<(u64, u64)> = state
            .filling
            .iter()
            .map(|(slot, step)| (*slot, *step))
            .chain(state.unpublished.iter().map(|(slot, u)| (*slot, u.publish.step)))
            .collect();
        wire::Back {
            record: record.and_then(Result::ok).unwrap_or_default(),
            decisions: state.decisions,
            mapped: state.slots.keys().copied().collect(),
            filling: filling.into_iter().map(|(slot, step)| wire::Filling { slot, step }).collect(),
            saves: state
                .saves
                .values()
                .filter(|s| s.is_open() && state.published.contains(&s.step()))
                .map(Save::step)
                .collect(),
            stop_after: state.stop_after,
            // Includes steps that an agent already knows, because it may have died before it passed
            // them on.
            failed: state.failed.keys().copied().collect(),
        }
    }

    fn add_failed(&self, steps: &[u64]) {
        let mut state = locked(&self.state);
        steps.iter().for_each(|step| {
            state.failed.entry(*step).or_default();
        });
        while state.failed.len() > SAVES_KEPT {
            state.failed.pop_first();
        }
    }

    fn set_reported(&self, steps: &[u64]) {
        let mut state = locked(&self.state);
        for step in steps {
            state.failed.entry(*step).and_modify(|is_reported| *is_reported = true);
        }
        drop(state);
        self.context.notifier.notify();
    }

    fn has_unreported(&self) -> bool {
        let state = locked(&self.state);
        state.fenced.is_none() && state.failed.values().any(|is_reported| !is_reported)
    }

    fn follow(&self, save: &Save) {
        let mut state = locked(&self.state);
        state.saves.insert(save.step(), save.clone());
        for step in forget_decided(&mut state.saves, SAVES_KEPT) {
            state.published.remove(&step);
        }
    }

    /// Notes how far a save is, if `answer` says that.
    fn learn_from(&self, answer: Answer) {
        let Answer::Published(wire::Published { save: Some(published) }) = answer else { return };
        let save = locked(&self.state).saves.get(&published.step).cloned();
        if let Some(save) = save {
            save.learn(published);
        }
    }

    fn is_busy(&self) -> bool {
        let state = locked(&self.state);
        let clock = &*self.context.clock;
        let is_busy =
            state.busy || state.busy_until.is_some_and(|until| until.left(clock).is_some());
        // The agent knows whether the replicas of a stored step can still come.
        let is_open = |save: &Save| save.is_open() && !save.is_stored();
        state.fenced.is_none() && (is_busy || state.saves.values().any(is_open))
    }

    fn check_fenced(&self) -> Result<()> {
        match &locked(&self.state).fenced {
            Some(why) => Err(Error::Fenced { why: why.clone() }),
            None => Ok(()),
        }
    }

    /// Ends this handle's rights to the rank, because another process or handle has it now. All open
    /// saves fail. `should_report`: report an event.
    fn fence(&self, why: &str, should_report: bool) {
        let mut state = locked(&self.state);
        if state.fenced.is_some() {
            return;
        }
        state.fenced = Some(why.into());
        let saves: Vec<Save> = state.saves.values().cloned().collect();
        state.unpublished.clear();
        drop(state);
        let error = Error::Fenced { why: why.into() };
        if should_report {
            self.context.event_log.error("fenced", None, why);
        }
        saves.iter().for_each(|save| save.fail(Level::Ram, &error));
        self.context.notifier.notify();
    }
}

/// A session whose rank belongs to an agent.
pub(crate) struct AgentSession {
    shared: Arc<Shared>,
    connection: Arc<AgentConnection>,
    tiers: Vec<Arc<dyn Tier>>,
}

impl AgentSession {
    /// Takes the rank, through the agent at `socket`.
    ///
    /// # Errors
    /// There is no agent, it speaks another protocol, or another live process has the rank.
    pub(crate) fn open(mut config: Config, socket: PathBuf) -> Result<Self> {
        config.check()?;
        let clock: SharedClock = Arc::new(SystemClock);
        let start = config.attempt_id.or(config.start).map_or_else(Id::random, Ok)?;
        let nonce = Id::random()?;
        let open = convert::open(&config, start, nonce);
        let connection =
            AgentConnection::new(socket, open, config.token_file.clone(), clock.clone());
        // The agent's pod may be replaced at this moment, which can include pulling an image.
        let token = config.token_file.as_ref().filter(|file| file.exists());
        let is_pod = token.is_some() || discover::is_mounted_in_pod();
        let for_pod = if is_pod { config.attempt_wait } else { Duration::ZERO };
        let wait = config.agent_wait().max(for_pod);
        let (stream, opened) = connection.first(wait)?;
        config.ram_root = discover::ram_root(&opened, config.ram_root);
        let context = SessionContext {
            config,
            event_log: EventLog::default(),
            clock,
            notifier: Arc::new(Notifier::default()),
            closed: AtomicBool::new(false),
            is_awaited: Arc::default(),
            has_agent_now: OnceLock::new(),
            start,
            nonce,
            pid: std::process::id(),
        };
        let shared = Arc::new(Shared {
            context,
            state: Mutex::new(State { busy: opened.busy, ..State::default() }),
            slots_changed: Condvar::new(),
            pin: OnceLock::new(),
            mapping: AtomicBool::new(false),
        });
        let tier = |kind, address: &str| -> Arc<dyn Tier> {
            Arc::new(AgentTier::new(connection.clone(), kind, address.into()))
        };
        let tiers = vec![
            tier(TierKind::Ram, &opened.ram_address),
            tier(TierKind::Disk, &opened.disk_address),
        ];
        events::begin(&shared, &connection, stream)?;
        Ok(Self { shared, connection, tiers })
    }

    /// See [`wait_for_late_ranks`]. A complete step shows that no saving rank is late.
    fn stay_for_late_ranks(&self) {
        let context = &self.shared.context;
        let config = &context.config;
        let state = locked(&self.shared.state);
        let is_complete =
            |save: &Save| matches!(save.poll(Level::Ram, false, Duration::ZERO), Ok(true));
        let leads_others = config.leads() && config.world > 1 && state.fenced.is_none();
        if !leads_others || state.record.is_none() || state.saves.values().any(is_complete) {
            return;
        }
        let record = state.record.clone();
        drop(state);
        // An agent that is being replaced has kept the other ranks of its node from joining.
        while let Some(away) = self.connection.away() {
            if away >= config.agent_wait().min(AWAY_MAX) || self.connection.is_closed() {
                return;
            }
            context.clock.pause(Duration::from_millis(20));
        }
        wait_for_late_ranks(context, record.as_ref(), &*self.tiers[1], has_connected_agent);
    }

    /// How long a close waits for the next agent. An agent answers before it records a failed save, so
    /// its death can leave the other ranks waiting for this one's last step.
    fn wait_for_next_agent(&self, how: CloseMode) -> Option<Duration> {
        let config = &self.shared.context.config;
        let state = locked(&self.shared.state);
        let last_has_failed =
            state.saves.keys().next_back().is_some_and(|step| state.failed.contains_key(step));
        drop(state);
        if how != CloseMode::Done || config.world == 1 || !last_has_failed {
            return None;
        }
        config.agent_wait().min(AWAY_MAX).checked_sub(self.connection.away().unwrap_or_default())
    }

    fn ask_to_begin(&self, request: resume::Request) -> Result<(wire::Begun, AttemptRecord)> {
        // The agent has shorter deadlines of its own, except when it fetches the shard from other nodes.
        let away = self.shared.context.config.attempt_wait;
        let call = Call::Begin(wire::Begin { request: encode(&request)? });
        let (Answer::Begun(begun), _) = self.connection.ask_long(call, away + FETCH, away)? else {
            return Err(connection::unexpected_answer("Begin"));
        };
        let record = convert::record_of(&begun.record)?;
        Ok((begun, record))
    }

    fn repair_service(&self) -> Arc<dyn RepairService> {
        Arc::new(AgentRepair { connection: self.connection.clone() })
    }

    /// Finds other ranks' shards, which may be on other nodes. The agent copies those that are read to
    /// this node.
    fn rest(&self) -> OtherShards {
        let connection = self.connection.clone();
        let repair_service = self.repair_service();
        let event_log = self.shared.context.event_log.clone();
        let mut tiers = self.tiers.clone();
        tiers.push(Arc::new(AgentTier::new(
            connection.clone(),
            TierKind::Peer,
            "other nodes".into(),
        )));
        OtherShards::new(move |ranks| {
            let mut shards = Vec::with_capacity(ranks.len());
            for some in ranks.chunks(RANKS_AT_ONCE) {
                let ranks = some.iter().map(|rank| rank.0).collect();
                let (answer, _) = connection.ask(Call::Shards(wire::Shards { ranks }), FETCH)?;
                let Answer::Shards(found) = answer else {
                    return Err(connection::unexpected_answer("Shards"));
                };
                for shard in &found.shards {
                    shards.push(convert::restorable(shard, &tiers, &event_log, &repair_service)?);
                }
            }
            Ok(shards)
        })
    }

    /// Sends the agent a message when a restore no longer needs its shard. Until then the agent delays
    /// its own copies.
    fn over(&self) -> Arc<RestoreEnd> {
        let connection = self.connection.clone();
        RestoreEnd::new(move || {
            if let Err(e) = connection.ask_now(Call::Restored(wire::Restored {}), SHORT) {
                tracing::debug!(
                    "could not notify the agent that a restore has ended: {}",
                    e.chain()
                );
            }
        })
    }
}

impl Session for AgentSession {
    fn context(&self) -> &SessionContext {
        &self.shared.context
    }

    fn check_open(&self, _begins: bool) -> Result<()> {
        self.shared.context.check_pid()?;
        self.shared.check_fenced()?;
        self.shared.context.check_closed()
    }

    fn begin(
        &self,
        request: resume::Request,
        quiet: &dyn Fn() -> Result<()>,
        forget: &dyn Fn(),
    ) -> Result<Option<ShardReader>> {
        self.check_open(true)?;
        quiet()?;
        let (begun, record) =
            self.ask_to_begin(request).inspect_err(|_| locked(&self.shared.state).begun = None)?;
        forget();
        let mut state = locked(&self.shared.state);
        state.begun = None;
        state.saves.clear();
        state.published.clear();
        state.failed.clear();
        state.record = Some(record);
        state.decisions = begun.decisions;
        (state.stop_after, state.only_in_ram) = (None, None);
        let until = Deadline::after(&*self.shared.context.clock, NOTIFIED_WITHIN);
        state.busy_until = (begun.busy && !state.busy).then_some(until);
        drop(state);
        self.shared.context.check_closed()?;
        let shard = begun.shard.as_ref();
        let event_log = &self.shared.context.event_log;
        let found =
            shard.map(|s| convert::restorable(s, &self.tiers, event_log, &self.repair_service()));
        Ok(found.transpose()?.map(|found| ShardReader {
            restore_end: Some(self.over()),
            other_shards: Some(self.rest()),
            ..found
        }))
    }

    fn running_attempt(&self) -> Option<Arc<dyn RunningAttempt>> {
        let record = locked(&self.shared.state).record.clone()?;
        Some(Arc::new(AgentAttempt::new(self.shared.clone(), self.connection.clone(), record)))
    }

    fn prepare(&self, len: u64) -> Result<()> {
        self.connection.ask(Call::Prepare(wire::Prepare { bytes: len }), SHORT)?;
        slots::fetch(&self.shared, &self.connection)
    }

    fn pin_with(&self, pin: Arc<dyn Pin>) {
        let _ = self.shared.pin.set(pin);
    }

    fn tiers(&self) -> Vec<Arc<dyn Tier>> {
        self.tiers.clone()
    }

    fn agent_files(&self) -> Option<Arc<dyn Tier>> {
        let (kind, address) = match &self.shared.context.config.bucket {
            Some(bucket) => (TierKind::Object, bucket.url.clone()),
            None => (TierKind::Disk, self.tiers[1].address()),
        };
        Some(Arc::new(AgentTier::new(self.connection.clone(), kind, address).for_files()))
    }

    fn pin(&self, step: u64, pinned: bool) -> Result<()> {
        self.connection.ask(Call::Pin(wire::Pin { step, pinned }), SHORT).map(drop)
    }

    fn note(&self, key: &CheckpointKey, meta: &Meta) -> Result<()> {
        let meta = serde_json::to_vec(meta).map_err(|e| {
            Error::Bug(format!("could not encode the metrics and tags of a checkpoint: {e}"))
        })?;
        let (answer, _) =
            self.connection.ask(Call::Note(wire::Note { step: key.step.0, meta }), SHORT)?;
        self.shared.learn_from(answer);
        Ok(())
    }

    fn taken_over(&self) {
        self.shared.fence(TAKEN_OVER, false);
    }

    fn shut(&self, how: CloseMode) {
        if how == CloseMode::Done {
            self.stay_for_late_ranks();
        }
        if self.shared.context.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        let taken_over = self.shared.check_fenced().is_err();
        if !taken_over || self.connection.away().is_none() {
            let close = Call::Close(wire::Close { clean: how == CloseMode::Done });
            let sent = match self.wait_for_next_agent(how) {
                Some(wait) => self.connection.ask_long(close, SHORT, wait),
                None => self.connection.ask_now(close, SHORT),
            };
            if let Err(e) = sent {
                let text =
                    format!("could not notify the agent that this rank is done: {}", e.chain());
                self.shared.context.event_log.warn("stop_failed", None, text);
            }
        }
        self.connection.close();
        let mut state = locked(&self.shared.state);
        let slots = std::mem::take(&mut state.slots);
        for save in state.saves.values() {
            let why = "the Checkpointer was closed before the save finished".into();
            let step = crate::ids::Step(save.step());
            save.fail(Level::Ram, &Error::Skipped { step, why });
        }
        drop(state);
        drop(slots); // Unmaps the slots, and unregisters them from a device.
        self.shared.context.event_log.close();
    }
}

impl Drop for AgentSession {
    fn drop(&mut self) {
        if self.shared.context.is_ours() {
            self.shut(CloseMode::Now);
            return;
        }
        // A forked child does not have the slots mapped (MADV_DONTFORK). Other memory may be at their
        // addresses, so do not unmap anything.
        std::mem::forget(self.shared.clone());
    }
}

fn damage(damaged: &[BTreeSet<usize>]) -> Vec<wire::Damage> {
    let damage = damaged.iter().enumerate().filter(|(_, chunks)| !chunks.is_empty());
    let damage = damage.map(|(copy, chunks)| wire::Damage {
        copy: u32::try_from(copy).unwrap_or(u32::MAX),
        chunks: chunks.iter().map(|chunk| *chunk as u64).collect(),
    });
    damage.collect()
}

/// Asks the agent to repair damaged shards.
#[derive(Debug)]
struct AgentRepair {
    connection: Arc<AgentConnection>,
}

impl RepairService for AgentRepair {
    fn repair(&self, rank: Rank, damaged: &[BTreeSet<usize>]) {
        let repair = wire::Repair { rank: rank.0, damage: damage(damaged), ..Default::default() };
        if let Err(e) = self.connection.ask(Call::Repair(repair), 10 * SHORT) {
            tracing::info!("could not ask the agent to repair {rank}'s shard: {}", e.chain());
        }
    }

    fn fetch(&self, rank: Rank, damaged: &[BTreeSet<usize>]) -> bool {
        let damage = damage(damaged);
        let repair = wire::Repair { rank: rank.0, damage, from_peers: true, ..Default::default() };
        match self.connection.ask_long(Call::Repair(repair), FETCH, FETCH) {
            Ok(_) => true,
            Err(e) => {
                tracing::debug!("could not repair {rank}'s shard from other nodes: {}", e.chain());
                false
            }
        }
    }

    fn lost(&self, rank: Rank) {
        let repair = wire::Repair { rank: rank.0, lost: true, ..Default::default() };
        if let Err(e) = self.connection.ask(Call::Repair(repair), SHORT) {
            tracing::info!("could not notify the agent that {rank}'s shard is lost: {}", e.chain());
        }
    }
}
