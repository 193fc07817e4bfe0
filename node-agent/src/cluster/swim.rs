//! SWIM: each agent probes one other agent at a time, and news travels with the probes. So an agent's work
//! does not grow with the cluster. The library foca runs the protocol. This module gives it time and packets,
//! and brings agents up to date that have just started or have missed some news.
//!
//! To get up to date, an agent sends hashes of the members that it knows, in parts, to any other agent. That
//! one answers with members of those parts that differ.
//!
//! An agent that was cut off takes healthy members for dead, and passes that on when it is back. So an agent
//! *checks* a death: it sends the news to the dead member itself, which answers if it is alive.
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
//! - Answers do not bring back dead agents that this one has forgotten.
//! - In a small cluster, a member is reported as lost only after it has left this agent's checks unanswered.

pub(super) mod pace;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashMap},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use foca::{
    Foca, Header, Identity, NoCustomBroadcast, Notification, PostcardCodec, ProbeNumber, Runtime,
    State, Timer,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tierkeep::util::backoff::Backoff;

use self::pace::{CHECK_PAUSE, Pace, config};

/// How often an agent compares its members with those of another one: at first, and later.
const COMPARE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// The most members in one answer.
const ANSWER_MAX: usize = 400;

/// An agent is far behind if a full answer changes one member for so many living ones that it names.
const BEHIND: usize = 8;

/// How many agents it asks then, one after the other, until one answers.
const TRIES: u8 = 4;

/// How long it waits for each of them.
const TRY_FOR: Duration = Duration::from_millis(400);

/// The most parts in which members are compared.
const PARTS_MAX: usize = 256;

/// What an agent tells the others about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Agent {
    pub(crate) name: String,
    /// When the agent started, in milliseconds since 1970.
    pub(crate) life: u64,
    pub(crate) address: SocketAddr,
    /// Labels, further addresses, and why the node is leaving.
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
    /// The answer, or a check, or the answer to a check.
    Members { sender: Start, members: Vec<SwimMember> },
}

/// A change of the living agents.
pub(super) enum Change {
    Joined(Arc<Agent>),
    Lost(Arc<Agent>),
    /// The second takes the place of the first, if that is alive.
    Revised(Arc<Agent>, Arc<Agent>),
}

/// A member that foca has declared dead, and that is not reported as lost yet.
struct Doubt {
    start: Start,
    checks_left: u8,
    due: Duration,
}

/// What foca wants to be done.
#[derive(Default)]
struct Todo {
    now: Duration,
    /// The size of the cluster for which the protocol is set.
    size: usize,
    packets: Vec<(SocketAddr, Message)>,
    timers: BinaryHeap<Reverse<(Duration, Timer<Start>, u64)>>,
    count: u64,
    /// When the last probe began, and the timer that ends it and begins the next one.
    probe: Option<(Duration, Timer<Start>)>,
    /// The number of that probe, until it is answered.
    unanswered: Option<ProbeNumber>,
    doubts: Vec<Doubt>,
    changes: Vec<Change>,
}

impl Todo {
    fn pace(&self) -> Pace {
        Pace::of(self.size)
    }

    fn next_probe(&self) -> Option<Duration> {
        let wait = if self.unanswered.is_some() { self.pace().timeout } else { self.pace().period };
        self.probe.as_ref().map(|(began, _)| *began + wait)
    }

    /// Takes a timer that is due. The probe's comes last, because foca expects its other timer before it.
    fn due(&mut self) -> Option<Timer<Start>> {
        if self.timers.peek().is_some_and(|Reverse((at, ..))| *at <= self.now) {
            return self.timers.pop().map(|Reverse((_, timer, _))| timer);
        }
        self.next_probe().filter(|at| *at <= self.now)?;
        self.probe.take().map(|(_, timer)| timer)
    }
}

impl Runtime<Start> for Todo {
    fn notify(&mut self, news: Notification<'_, Start>) {
        match news {
            Notification::MemberUp(start) => {
                self.doubts.retain(|doubt| doubt.start.id != start.id);
                self.changes.push(Change::Joined(start.agent.clone()));
            }
            Notification::MemberDown(start) => match self.pace().checks {
                0 => self.changes.push(Change::Lost(start.agent.clone())),
                checks_left => {
                    self.doubts.push(Doubt { start: start.clone(), checks_left, due: self.now });
                }
            },
            Notification::Rename(old, new) => {
                if let Some(doubt) = self.doubts.iter_mut().find(|doubt| doubt.start == *old) {
                    doubt.start = new.clone();
                }
                self.changes.push(Change::Revised(old.agent.clone(), new.agent.clone()));
            }
            Notification::Active => self.unanswered = None, // foca begins its probes again.
            _ => {}
        }
    }

    fn send_to(&mut self, to: Start, packet: &[u8]) {
        if let Some(foca::Message::Ping(number)) = purpose(packet) {
            self.unanswered = Some(number);
        }
        self.packets.push((to.agent.address, Message::Probe(packet.to_vec())));
    }

    fn submit_after(&mut self, timer: Timer<Start>, after: Duration) {
        let after = match timer {
            Timer::ProbeRandomMember(_) => {
                self.probe = Some((self.now, timer));
                return;
            }
            Timer::SendIndirectProbe { .. } => self.pace().direct,
            _ => after,
        };
        self.count += 1;
        self.timers.push(Reverse((self.now + after, timer, self.count)));
    }
}

/// What a packet of foca is for.
fn purpose(packet: &[u8]) -> Option<foca::Message<Start>> {
    postcard::from_bytes(packet).ok().map(|header: Header<Start>| header.message)
}

/// This agent's part in the protocol.
pub(crate) struct Swim {
    /// The first bytes of each message say for which cluster it is.
    mark: Mark,
    foca: Foca<Start, PostcardCodec, StdRng, NoCustomBroadcast>,
    todo: Todo,
    random: StdRng,
    /// Whether this agent was up to date once. From then on, what it learns is news for others too.
    is_joined: bool,
    /// While this agent is far behind: how many more agents it asks if none answers.
    tries: u8,
    next_compare: Duration,
    compare_pause: Duration,
    next_recheck: Duration,
}

impl Swim {
    /// `cluster` is its name; agents of other clusters are ignored. `seed` must be random.
    pub(crate) fn new(cluster: &str, agent: Agent, seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let own = Start { id: random.random(), revision: 0, agent: Arc::new(agent) };
        let rng = StdRng::seed_from_u64(random.random());
        let foca = Foca::new(own, config(1), rng, PostcardCodec);
        let mark = mark(cluster);
        Self {
            mark,
            foca,
            todo: Todo::default(),
            random,
            is_joined: false,
            tries: 0,
            next_compare: Duration::ZERO,
            compare_pause: COMPARE.min,
            next_recheck: Duration::ZERO,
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
                if let Some(
                    foca::Message::Ack(probe_number)
                    | foca::Message::ForwardedAck { probe_number, .. },
                ) = purpose(&packet)
                {
                    self.todo.unanswered.take_if(|number| *number == probe_number);
                }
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
                let own = self.foca.identity().id;
                let is_taken_for_dead = members
                    .iter()
                    .any(|known| known.id().id == own && known.state() == State::Down);
                let mut members = self.unknown(members);
                let is_news = self.is_joined && !is_much(members.len());
                members.push(SwimMember::alive(sender.clone()));
                let before = self.todo.changes.len();
                self.learn(members, is_news)?;
                let learnt = self.todo.changes.len() - before;
                if is_taken_for_dead {
                    // After a partition, each takes the other for dead.
                    let dead = self.dead().find(|known| *known.id() == sender).cloned();
                    self.send_members(from, Vec::from_iter(dead));
                }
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
        let size = self.foca.num_members() + 1;
        if std::mem::replace(&mut self.todo.size, size) != size {
            self.foca.set_config(config(size))?;
        }
        Ok(())
    }

    fn dead(&self) -> impl Iterator<Item = &SwimMember> {
        self.foca.iter_membership_state().filter(|known| known.state() == State::Down)
    }

    fn send_members(&mut self, to: SocketAddr, members: Vec<SwimMember>) {
        let sender = self.foca.identity().clone();
        self.todo.packets.push((to, Message::Members { sender, members }));
    }

    fn check(&mut self, dead: Start) {
        self.send_members(dead.agent.address, vec![SwimMember::down(dead)]);
    }

    /// Sends the checks that are due, and reports the members that have answered none. Checks are counted and
    /// not timed, so that a stall of this agent does not use them up.
    fn check_doubts(&mut self) {
        let now = self.todo.now;
        let due: Vec<Doubt> = self.todo.doubts.extract_if(.., |doubt| doubt.due <= now).collect();
        for Doubt { start, checks_left, .. } in due {
            if let Some(checks_left) = checks_left.checked_sub(1) {
                self.check(start.clone());
                self.todo.doubts.push(Doubt { start, checks_left, due: now + CHECK_PAUSE });
            } else {
                self.todo.changes.push(Change::Lost(start.agent));
            }
        }
    }

    /// Checks some lost member, unless a living one has its address now.
    fn recheck(&mut self) {
        let mut random = StdRng::seed_from_u64(self.random.random());
        let Some(dead) = self.dead().choose(&mut random).map(SwimMember::id) else { return };
        if self.living().all(|start| start.agent.address != dead.agent.address) {
            self.check(dead.clone());
        }
    }

    /// The living members, this agent among them.
    fn living(&self) -> impl Iterator<Item = &Start> {
        self.foca.iter_members().map(SwimMember::id).chain([self.foca.identity()])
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
        if members.len() > ANSWER_MAX {
            // Whole parts, from any one on: a part is asked for until none of its members is missing.
            let turn = self.random.random_range(0..ours.len());
            let salt = self.random.random::<u64>();
            members.select_nth_unstable_by_key(ANSWER_MAX, |known| {
                ((part(known.id(), ours.len()) + turn) % ours.len(), known.id().id ^ salt)
            });
        }
        self.send_members(to, members.into_iter().take(ANSWER_MAX).cloned().collect());
    }

    /// A hash of all living members, in so many parts.
    fn parts(&self, count: usize) -> Vec<u64> {
        let mut parts = vec![0; count];
        for start in self.living() {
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
            self.next_compare = self.todo.now + TRY_FOR;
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
        // After a new revision of this agent, foca stops probing until it is given news, even none.
        if let Err(e) = self.learn(Vec::new(), false) {
            tracing::error!("could not configure the liveness probes: {e}");
        }
        while let Some(timer) = self.todo.due() {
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
        self.check_doubts();
        if now >= self.next_recheck {
            self.next_recheck = now + self.todo.pace().recheck;
            self.recheck();
        }
    }

    /// When [`Swim::tick`] has something to do.
    pub(super) fn next(&self) -> Duration {
        let timer = self.todo.timers.peek().map(|Reverse((at, ..))| *at);
        let doubts = self.todo.doubts.iter().map(|doubt| doubt.due);
        let times = doubts.chain(timer).chain(self.todo.next_probe());
        times.fold(self.next_compare.min(self.next_recheck), Duration::min)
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

    /// How many agents are alive.
    pub(super) fn count(&self) -> usize {
        self.foca.num_members() + self.todo.doubts.len() + 1
    }

    /// What this agent tells the others about itself.
    pub(super) fn own(&self) -> &Arc<Agent> {
        &self.foca.identity().agent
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

#[cfg(test)]
mod crowd;
#[cfg(test)]
mod tests;
