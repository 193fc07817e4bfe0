//! SWIM: each agent probes one other agent a second, and news travels with the probes. So an agent has the
//! same work in a cluster of any size. The library foca runs the protocol. This module gives it time and
//! packets, and brings agents up to date that have just started or have missed some news.
//!
//! To get up to date, an agent sends hashes of the members that it knows, in parts, to any other agent. That
//! one answers with members of those parts that differ.
//!
//! This module has no socket and no clock: the caller brings packets and the time, and sends what is to be
//! sent.
//!
//! # Invariants
//!
//! - Each start of an agent is a member of its own. So two agents with one name do not declare each other
//!   dead.
//! - An agent that others take for dead tells them so with a new revision of itself.
//! - One answer has a bounded size, however large the cluster is.
//! - An agent asks again at once only after an answer that taught it much, and soon after a full one
//!   that taught it anything.
//! - Answers do not bring back dead agents that this one has forgotten, or that gossip has missed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque},
    net::SocketAddr,
    num::{NonZeroU8, NonZeroU32, NonZeroUsize},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use foca::{
    BroadcastHandler, Config, Foca, Identity, Invalidates, Notification, PeriodicParams,
    PostcardCodec, Runtime, State, Timer,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tierkeep::util::backoff::Backoff;

use super::FORGET;

/// How long a probe may take before other agents are asked to probe the same one.
const PROBE_RTT: Duration = Duration::from_millis(400);

/// The longest packet of foca. Almost all are much shorter.
const PACKET_BYTES_MAX: usize = 8 << 10;

/// How often an agent compares its members with those of another one: at first, and later.
const COMPARE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// How often an agent passes on one piece of news. Hardly an agent misses it then, and those that do learn it
/// by comparing. More would cost much when thousands of agents start at once.
const NEWS_SENT: NonZeroU8 = NonZeroU8::new(8).unwrap();

/// The most members in one answer.
const ANSWER_MAX: usize = 400;

/// An agent is far behind if a full answer changes one member for so many living ones that it names.
const BEHIND: usize = 8;

/// How many agents it asks then, one after the other, until one answers.
const TRIES: u8 = 4;

/// The most parts in which members are compared.
const PARTS_MAX: usize = 256;

/// How many notices are remembered, so that none is passed on twice.
const NOTICES: usize = 64;

/// What an agent tells the others about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Agent {
    pub(crate) name: String,
    /// When the agent started, in milliseconds since 1970.
    pub(crate) life: u64,
    pub(crate) address: SocketAddr,
    /// Labels and the like, by the same keys as in gossip.
    pub(crate) keys: BTreeMap<String, String>,
}

/// One start of an agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Start {
    id: u64,
    revision: u32,
    #[serde(with = "shared")]
    agent: Arc<Agent>,
}

impl PartialEq for Start {
    fn eq(&self, other: &Self) -> bool {
        (self.id, self.revision) == (other.id, other.revision)
    }
}

impl Eq for Start {}

impl Identity for Start {
    type Addr = u64;

    fn renew(&self) -> Option<Self> {
        Some(Self { revision: self.revision.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> u64 {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.revision > adversary.revision
    }
}

/// Writes an [`Agent`] as it is, though it is shared in memory.
mod shared {
    use std::sync::Arc;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::Agent;

    pub(super) fn serialize<S: Serializer>(agent: &Arc<Agent>, to: S) -> Result<S::Ok, S::Error> {
        agent.as_ref().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Agent>, D::Error> {
        let agent = Agent::deserialize(from)?;
        #[cfg(test)]
        return Ok(super::tests::once_in_memory(agent));
        #[cfg(not(test))]
        Ok(Arc::new(agent))
    }
}

type SwimMember = foca::Member<Start>;

/// What agents send each other.
#[derive(Serialize, Deserialize)]
enum Message {
    /// A packet of foca.
    Probe(Vec<u8>),
    /// Asks for members that the sender does not know.
    Compare { sender: Start, parts: Vec<u64> },
    /// The answer.
    Members { sender: Start, members: Vec<SwimMember> },
}

/// A notice that travels to all agents: an agent of an earlier release is in the cluster.
struct Notices {
    seen: VecDeque<u64>,
    saw_older: Arc<AtomicBool>,
}

struct Notice;

impl Invalidates for Notice {
    fn invalidates(&self, _: &Self) -> bool {
        true // One notice is as good as another.
    }
}

impl BroadcastHandler<Start> for Notices {
    type Key = Notice;
    type Error = std::array::TryFromSliceError;

    fn receive_item(
        &mut self,
        notice: &[u8],
        _: Option<&Start>,
    ) -> Result<Option<Notice>, Self::Error> {
        let id = u64::from_le_bytes(notice.try_into()?);
        if self.seen.contains(&id) {
            return Ok(None);
        }
        self.seen.truncate(NOTICES - 1);
        self.seen.push_front(id);
        self.saw_older.store(true, Ordering::Relaxed);
        Ok(Some(Notice))
    }
}

/// A change of the living agents.
pub(super) enum Change {
    Joined(Arc<Agent>),
    Lost(Arc<Agent>),
    /// The second takes the place of the first, if that is alive.
    Revised(Arc<Agent>, Arc<Agent>),
}

/// What foca wants to be done.
#[derive(Default)]
struct Todo {
    now: Duration,
    packets: Vec<(SocketAddr, Message)>,
    timers: BinaryHeap<Reverse<(Duration, Timer<Start>, u64)>>,
    count: u64,
    changes: Vec<Change>,
}

impl Runtime<Start> for Todo {
    fn notify(&mut self, news: Notification<'_, Start>) {
        use Notification as News;
        self.changes.push(match news {
            News::MemberUp(start) => Change::Joined(start.agent.clone()),
            News::MemberDown(start) => Change::Lost(start.agent.clone()),
            News::Rename(old, new) => Change::Revised(old.agent.clone(), new.agent.clone()),
            _ => return,
        });
    }

    fn send_to(&mut self, to: Start, packet: &[u8]) {
        self.packets.push((to.agent.address, Message::Probe(packet.to_vec())));
    }

    fn submit_after(&mut self, timer: Timer<Start>, after: Duration) {
        self.count += 1;
        self.timers.push(Reverse((self.now + after, timer, self.count)));
    }
}

/// This agent's part in the protocol.
pub(crate) struct Swim {
    /// The first bytes of each message say for which cluster it is.
    mark: Mark,
    foca: Foca<Start, PostcardCodec, StdRng, Notices>,
    todo: Todo,
    random: StdRng,
    /// The size of the cluster for which the protocol is set.
    size: usize,
    /// Whether this agent was up to date once. From then on, what it learns is news for others too.
    is_joined: bool,
    /// While this agent is far behind: how many more agents it asks if none answers.
    tries: u8,
    next_compare: Duration,
    compare_pause: Duration,
    /// A notice about an agent of an earlier release has come.
    older: Arc<AtomicBool>,
    /// The names and lives of members that gossip has missed, which it does much sooner than the probes.
    pub(super) missed: BTreeSet<(String, u64)>,
}

impl Swim {
    /// `cluster` is its name; agents of other clusters are ignored. `seed` must be random.
    pub(crate) fn new(cluster: &str, agent: Agent, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let own = Start { id: random.random(), revision: 0, agent: Arc::new(agent) };
        let older = Arc::new(AtomicBool::new(false));
        let notices = Notices { seen: VecDeque::new(), saw_older: older.clone() };
        let size = 1;
        let rng = StdRng::seed_from_u64(random.random());
        let foca = Foca::with_custom_broadcast(own, config(size), rng, PostcardCodec, notices);
        let mark = mark(cluster);
        Self {
            mark,
            foca,
            todo: Todo::default(),
            random,
            size,
            is_joined: false,
            tries: 0,
            next_compare: Duration::ZERO,
            compare_pause: COMPARE.min,
            older,
            missed: BTreeSet::new(),
        }
    }

    /// Takes a message of another agent.
    ///
    /// # Errors
    /// It is no message of this protocol.
    pub(crate) fn receive(
        &mut self,
        from: SocketAddr,
        message: &[u8],
        now: Duration,
    ) -> anyhow::Result<()> {
        self.todo.now = now;
        let Some(message) = message.strip_prefix(&self.mark) else { return Ok(()) };
        match postcard::from_bytes(message)? {
            Message::Probe(packet) => {
                // Many errors mean only that the sender has old news.
                if let Err(e) = self.foca.handle_data(&packet, &mut self.todo) {
                    tracing::debug!("could not handle a liveness probe from {from}: {e}");
                }
            }
            Message::Compare { sender, parts } => {
                self.learn(vec![SwimMember::alive(sender)], true)?;
                self.answer(from, &parts);
            }
            Message::Members { sender, members } => {
                let is_complete = members.len() < ANSWER_MAX;
                let living = members.iter().filter(|known| known.state() != State::Down).count();
                let is_much = |count: usize| !is_complete && count * BEHIND > living;
                let mut members = self.unknown(members);
                let is_news = self.is_joined && !is_much(members.len());
                members.push(SwimMember::alive(sender));
                let before = self.todo.changes.len();
                self.learn(members, is_news)?;
                let learnt = self.todo.changes.len() - before;
                let is_behind = is_much(learnt);
                self.is_joined |= !is_behind;
                self.tries = 0;
                if is_behind {
                    self.tries = TRIES;
                    self.compare(); // Not with the same agent, so that all have a share of the work.
                } else if !is_complete && learnt > 0 {
                    self.next_compare = self.next_compare.min(now + COMPARE.min);
                }
            }
        }
        Ok(())
    }

    /// What an answer may add to what this agent knows. This takes one pass over all members, where foca
    /// takes one for each that it is given.
    fn unknown(&self, mut members: Vec<SwimMember>) -> Vec<SwimMember> {
        let mut ours: HashMap<u64, Option<&SwimMember>> =
            members.iter().map(|theirs| (theirs.id().id, None)).collect();
        for known in self.foca.iter_membership_state() {
            if let Some(place) = ours.get_mut(&known.id().id) {
                *place = Some(known);
            }
        }
        members.retain(|theirs| match ours[&theirs.id().id] {
            Some(known) => known != theirs,
            None => theirs.state() != State::Down || theirs.id() == self.foca.identity(),
        });
        members
    }

    fn learn(&mut self, members: Vec<SwimMember>, is_news: bool) -> anyhow::Result<()> {
        self.foca.apply_many(members.into_iter(), is_news, &mut self.todo)?;
        Ok(())
    }

    fn answer(&mut self, to: SocketAddr, theirs: &[u64]) {
        if theirs.is_empty() || theirs.len() > PARTS_MAX {
            return;
        }
        let ours = self.parts(theirs.len());
        let differs = |known: &&SwimMember| {
            let part = part(known.id(), ours.len());
            ours[part] != theirs[part]
        };
        // Also those that are dead, because the other agent may have missed that.
        let known = self.foca.iter_membership_state();
        let mut members: Vec<&SwimMember> = known.filter(differs).collect();
        if !self.missed.is_empty() {
            let is_missed = |agent: &Agent| self.missed.contains(&(agent.name.clone(), agent.life));
            members.retain(|known| known.state() == State::Down || !is_missed(&known.id().agent));
        }
        if members.len() > ANSWER_MAX {
            // Whole parts, from any one on: a part is asked for until none of its members is missing.
            let turn = self.random.random_range(0..ours.len());
            let salt = self.random.random::<u64>();
            members.select_nth_unstable_by_key(ANSWER_MAX, |known| {
                ((part(known.id(), ours.len()) + turn) % ours.len(), known.id().id ^ salt)
            });
        }
        let members = members.into_iter().take(ANSWER_MAX).cloned().collect();
        let sender = self.foca.identity().clone();
        self.todo.packets.push((to, Message::Members { sender, members }));
    }

    /// A hash of all living members, in so many parts.
    fn parts(&self, count: usize) -> Vec<u64> {
        let mut parts = vec![0; count];
        let members = self.foca.iter_members().map(foca::Member::id);
        for start in members.chain([self.foca.identity()]) {
            parts[part(start, count)] ^= start.id.rotate_left(start.revision % 64);
        }
        parts
    }

    /// Asks the agent at this address for members that this one does not know.
    pub(super) fn compare_with(&mut self, to: SocketAddr) {
        let count = match self.tries {
            0 => (self.foca.num_members() / 8).next_power_of_two().min(PARTS_MAX),
            _ => PARTS_MAX, // The cluster is larger than it seems.
        };
        let message =
            Message::Compare { sender: self.foca.identity().clone(), parts: self.parts(count) };
        self.todo.packets.push((to, message));
    }

    /// Asks some agent.
    fn compare(&mut self) {
        if self.tries > 0 {
            self.tries -= 1;
            self.next_compare = self.todo.now + PROBE_RTT;
        }
        let count = self.foca.num_members();
        let chosen = self.foca.iter_members().nth(self.random.random_range(0..count.max(1)));
        if let Some(address) = chosen.map(|known| known.id().agent.address) {
            self.compare_with(address);
        }
    }

    /// Does what is due.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.todo.now = now;
        while let Some(timer) = self.due(now) {
            if let Err(e) = self.foca.handle_timer(timer, &mut self.todo) {
                tracing::debug!("could not run a scheduled liveness probe: {e}");
            }
        }
        if now >= self.next_compare {
            // Not all agents at the same time.
            self.next_compare =
                now + self.compare_pause.mul_f64(self.random.random_range(0.5..1.5));
            self.compare_pause = COMPARE.after(self.compare_pause);
            self.compare();
        }
        let size = self.foca.num_members() + 1;
        if size > self.size || size < self.size / 4 {
            self.size = size.next_power_of_two();
            if let Err(e) = self.foca.set_config(config(self.size)) {
                tracing::error!("could not configure liveness probes for {size} agents: {e}");
            }
        }
    }

    fn due(&mut self, now: Duration) -> Option<Timer<Start>> {
        let is_due = self.todo.timers.peek().is_some_and(|Reverse((at, ..))| *at <= now);
        if !is_due {
            return None;
        }
        self.todo.timers.pop().map(|Reverse((_, timer, _))| timer)
    }

    /// When [`Swim::tick`] has something to do.
    pub(super) fn next(&self) -> Duration {
        let timer = self.todo.timers.peek().map(|Reverse((at, ..))| *at);
        timer.unwrap_or(self.next_compare).min(self.next_compare)
    }

    /// The messages that are to be sent.
    pub(crate) fn packets(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let packets = std::mem::take(&mut self.todo.packets).into_iter();
        let packets = packets.map(|(to, message)| {
            let bytes = postcard::to_extend(&message, self.mark.to_vec()).ok()?;
            Some((to, bytes))
        });
        packets.flatten().collect()
    }

    /// Whether [`Swim::changes`] has any.
    pub(super) fn has_changed(&self) -> bool {
        !self.todo.changes.is_empty()
    }

    /// What has happened to the other agents since the last call, in its order.
    pub(super) fn changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.todo.changes)
    }

    /// The living agents, this one among them.
    pub(super) fn members(&self) -> impl Iterator<Item = &Arc<Agent>> {
        let others = self.foca.iter_members().map(foca::Member::id);
        others.chain([self.foca.identity()]).map(|start| &start.agent)
    }

    /// How many agents are alive.
    pub(super) fn count(&self) -> usize {
        self.foca.num_members() + 1
    }

    /// Tells the others something else about this agent.
    pub(super) fn change(&mut self, agent: Agent, now: Duration) {
        self.todo.now = now;
        let own = self.foca.identity();
        if *own.agent == agent {
            return;
        }
        let new = Start { id: own.id, revision: own.revision + 1, agent: Arc::new(agent) };
        if let Err(e) = self.foca.change_identity(new, &mut self.todo) {
            tracing::debug!("could not send this agent's status to the other agents: {e}");
        }
    }

    /// Tells all agents that an agent of an earlier release is in the cluster.
    pub(super) fn notice_older(&mut self) {
        let notice: u64 = self.random.random();
        let _ = self.foca.add_broadcast(&notice.to_le_bytes()); // It is short enough, and new.
    }

    /// Whether such a notice has come since the last call.
    pub(super) fn has_older(&mut self) -> bool {
        self.older.swap(false, Ordering::Relaxed)
    }

    /// Tells the others that this agent is going.
    pub(super) fn leave(&mut self) {
        if let Err(e) = self.foca.leave_cluster(&mut self.todo) {
            tracing::debug!("could not notify the other agents that this one is stopping: {e}");
        }
    }
}

type Mark = [u8; 8];

pub(crate) fn mark(cluster: &str) -> Mark {
    let mut mark = Mark::default();
    mark.copy_from_slice(&Sha256::digest(cluster)[..size_of::<Mark>()]);
    mark
}

fn part(start: &Start, count: usize) -> usize {
    // A remainder below `count` is a valid index.
    usize::try_from(start.id % count as u64).unwrap_or(0)
}

fn config(size: usize) -> Config {
    let size = u32::try_from(size).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    Config {
        probe_rtt: PROBE_RTT,
        max_transmissions: NEWS_SENT,
        max_packet_size: NonZeroUsize::new(PACKET_BYTES_MAX).unwrap_or(NonZeroUsize::MIN),
        remove_down_after: Some(FORGET),
        periodic_announce: None, // `compare` does this.
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: Duration::from_secs(10),
            num_members: NonZeroUsize::MIN,
        }),
        ..Config::new_lan(size)
    }
}

#[cfg(test)]
mod crowd;
#[cfg(test)]
mod tests;
