//! Runs the two protocols that find out which agents are alive, and combines what they know.
//!
//! - Gossip (chitchat): four times a second, each agent tells a few others what it knows of all. A dead agent
//!   is missed after 1.5 s, but messages grow with the cluster, and fail above some 1,000 agents.
//! - SWIM: the work does not grow with the cluster. A dead agent is missed after 10 to 40 s.
//!
//! Gossip runs in clusters of up to [`GOSSIP_MAX`] agents. In larger ones it also runs while agents of
//! earlier releases, which know only gossip, are among them. SWIM always runs.
//!
//! # Invariants
//!
//! - In small clusters gossip alone decides who is alive, except for an agent that SWIM has only just found.
//!   In large ones an agent is alive if either protocol says so. Between the two, agents may differ in
//!   whether they run gossip, so the rule for large ones holds from half of [`GOSSIP_MAX`] on.
//! - Each time that gossip starts, this agent counts as a new one with the same keys, so the others accept it
//!   at once.
//! - After [`Running::leave`] only this agent is known, and nothing starts again.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use rand::seq::IteratorRandom as _;
use tierkeep::util::{
    backoff::Backoff,
    clock::{Clock as _, SystemClock},
};
use tokio::{
    sync::{Notify, mpsc::Receiver, watch},
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    FORGET, INTERVAL, PHI, Settings, is_replaced,
    live::{Difference, Live, key},
    packet::Protocol,
    socket::{Endpoint, ForGossip, Refused},
    swim::{Agent, Change, Swim},
};

/// The largest cluster in which all agents run gossip.
pub(super) const GOSSIP_MAX: usize = 256;

/// The largest cluster in which agents of earlier releases can take part.
const OLDER_MAX: usize = 1000;

/// A large cluster answers a new agent within this time. Only then the agent starts gossip, if it must.
const ANSWER: Duration = Duration::from_secs(1);

/// Gossip knows the whole cluster this long after its start.
const GOSSIP_KNOWS: Duration = Duration::from_secs(2);

/// Gossip knows a new agent this long after SWIM has found it.
const NEW_FOR: Duration = Duration::from_secs(2);

/// An agent that sends gossip for this long without appearing in SWIM is of an earlier release.
const OLDER_AFTER: Duration = Duration::from_secs(10);

/// How long after the last sign of such agents gossip goes on.
const OLDER_FOR: Duration = Duration::from_secs(30);

/// The pause between checks whether gossip is needed.
const PAUSE: Duration = Duration::from_secs(1);

/// Time between the end of gossip and the next start.
const RESTART: Backoff = Backoff::new(PAUSE, Duration::from_secs(60));

/// The pause between requests to the seeds. It is the longest once another agent is known.
const SEEDS: Backoff = Backoff::new(INTERVAL, Duration::from_secs(60));

/// The pause between changes of a list with thousands of agents.
const LIST_PAUSE: Duration = Duration::from_millis(250);

/// How many agents of a cluster ask a seed in each minute, so that parts of a cluster that were separated
/// find each other.
const ASK_SEEDS: usize = 8;

/// Both protocols, with all restarts.
pub(super) struct Running {
    settings: Settings,
    gossip_max: usize,
    endpoint: Arc<Endpoint>,
    now: Mutex<MembershipState>,
    live: watch::Sender<Live>,
    /// SWIM has something to send.
    sends: Notify,
    /// Who is alive may have changed.
    changed: Notify,
    /// Gossip can start without waiting for the answer of a large cluster.
    pub(super) is_small: Notify,
}

struct MembershipState {
    own: Agent,
    began: Duration,
    /// When the list of living agents last changed by much, for its length.
    unrest: Duration,
    left: bool,
    swim: Swim,
    gossip: Option<Gossip>,
    /// In a small cluster: since when SWIM knows each agent.
    found_at: BTreeMap<(String, u64), Duration>,
    /// Until when agents of earlier releases count as present.
    older_until: Duration,
    /// When all agents were told of them last.
    older_announced: Duration,
    /// The log says that the cluster is too large for them.
    is_refusal_logged: bool,
}

struct Gossip {
    handle: Arc<ChitchatHandle>,
    since: Duration,
    live: Live,
}

impl Running {
    /// Starts the protocols. `keys` is what this agent tells the others about itself.
    pub(super) async fn start(
        settings: Settings,
        keys: BTreeMap<String, String>,
        refused: Refused,
        gossip_max: usize,
    ) -> anyhow::Result<Arc<Self>> {
        let opened = Endpoint::open(settings.listen, settings.key.clone(), refused).await;
        let (endpoint, messages) = opened?;
        let name = settings.name.clone();
        let address = settings.advertise;
        let own = Agent { name, life: SystemClock.unix_ms(), address, keys };
        let swim = Swim::new(&settings.cluster, own.clone(), rand::random());
        let now = Mutex::new(MembershipState {
            own,
            began: SystemClock.monotonic(),
            unrest: SystemClock.monotonic(),
            left: false,
            swim,
            gossip: None,
            found_at: BTreeMap::new(),
            older_until: Duration::ZERO,
            older_announced: Duration::ZERO,
            is_refusal_logged: false,
        });
        let live = watch::Sender::new(Live::new());
        let sends = Notify::new();
        let changed = Notify::new();
        let running = Arc::new(Self {
            settings,
            gossip_max,
            endpoint,
            now,
            live,
            sends,
            changed,
            is_small: Notify::new(),
        });
        running.changed.notify_one();
        tokio::spawn(running.clone().run_swim(messages));
        tokio::spawn(Self::ask_seeds(Arc::downgrade(&running)));
        tokio::spawn(running.clone().run_gossip());
        tokio::spawn(running.clone().publish());
        Ok(running)
    }

    fn now(&self) -> MutexGuard<'_, MembershipState> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When this agent started, as the others know it.
    pub(super) fn life(&self) -> u64 {
        self.now().own.life
    }

    /// When the list of living agents last changed by much, for its length.
    pub(super) fn unrest(&self) -> Duration {
        self.now().unrest
    }

    /// When this agent started to look for others.
    pub(super) fn began(&self) -> Duration {
        self.now().began
    }

    pub(super) fn live(&self) -> watch::Receiver<Live> {
        self.live.subscribe()
    }

    /// Changes what this agent tells the others about itself.
    pub(super) async fn change(&self, change: impl FnOnce(&mut BTreeMap<String, String>)) {
        let (before, own, handle) = {
            let mut now = self.now();
            let before = now.own.keys.clone();
            change(&mut now.own.keys);
            let own = now.own.clone();
            now.swim.change(own.clone(), SystemClock.monotonic());
            (before, own.keys, now.gossip.as_ref().map(|gossip| gossip.handle.clone()))
        };
        self.sends.notify_one();
        self.changed.notify_one();
        let Some(handle) = handle else { return };
        let announce = |chitchat: &mut chitchat::Chitchat| {
            let state = chitchat.self_node_state();
            before.keys().filter(|key| !own.contains_key(*key)).for_each(|key| state.delete(key));
            let new = own.iter().filter(|(key, value)| before.get(*key) != Some(value));
            new.for_each(|(key, value)| state.set(key, value));
        };
        handle.with_chitchat(announce).await;
    }

    /// Ends both protocols for good.
    pub(super) fn leave(&self) {
        let mut now = self.now();
        if std::mem::replace(&mut now.left, true) {
            return;
        }
        now.swim.leave();
        if let Some(gossip) = &now.gossip {
            let _ = gossip.handle.initiate_shutdown(); // An error means that it has ended already.
        }
        drop(now);
        self.sends.notify_one();
        self.changed.notify_one();
    }

    /// Gives SWIM its messages and the time, and sends its own, until this agent leaves.
    async fn run_swim(self: Arc<Self>, mut messages: Receiver<(SocketAddr, Vec<u8>)>) {
        loop {
            let next = self.now().swim.next().saturating_sub(SystemClock.monotonic());
            tokio::select! {
                Some((from, message)) = messages.recv() => {
                    let taken = self.now().swim.receive(from, &message, SystemClock.monotonic());
                    if let Err(e) = taken {
                        self.endpoint.refuse(from, &format!("{e:#}"));
                    }
                }
                () = sleep(next) => self.now().swim.tick(SystemClock.monotonic()),
                () = self.sends.notified() => {}
            }
            let (packets, has_changed, left) = {
                let mut now = self.now();
                (now.swim.packets(), now.swim.has_changed(), now.left)
            };
            for (to, packet) in packets {
                self.endpoint.send(Protocol::Swim, to, &packet).await;
            }
            if has_changed {
                self.changed.notify_one();
            }
            if left {
                return;
            }
        }
    }

    /// Finds other agents by the seeds, until this agent leaves.
    async fn ask_seeds(running: Weak<Self>) {
        let mut pause = SEEDS.min;
        // Do not keep the socket open while this waits.
        while let Some(running) = running.upgrade().filter(|running| !running.now().left) {
            let count = running.now().swim.count();
            let is_alone = count < 2;
            if is_alone || rand::random_range(0..count) < ASK_SEEDS {
                for seed in &running.settings.seeds {
                    running.ask_seed(seed).await;
                }
            }
            drop(running);
            pause = if is_alone { SEEDS.after(pause) } else { SEEDS.max };
            sleep(pause).await;
        }
    }

    async fn ask_seed(&self, seed: &str) {
        // A name may stand for all agents of the cluster.
        let found = tokio::net::lookup_host(seed).await.into_iter().flatten();
        let others = found.filter(|at| *at != self.settings.advertise);
        let chosen = others.sample(&mut rand::rng(), 3);
        let mut now = self.now();
        chosen.into_iter().for_each(|seed| now.swim.compare_with(seed));
        drop(now);
        self.sends.notify_one();
    }

    /// Runs gossip while it is needed, and restarts it if it ends by itself.
    async fn run_gossip(self: Arc<Self>) {
        let _ = tokio::time::timeout(ANSWER, self.is_small.notified()).await;
        let mut pause = Duration::ZERO;
        let mut is_first = true;
        while !self.now().left {
            if !self.needs_gossip() {
                sleep(PAUSE).await;
                continue;
            }
            let begun = SystemClock.monotonic();
            let ended = self.follow_gossip(std::mem::take(&mut is_first)).await;
            self.now().gossip = None;
            self.changed.notify_one();
            if let Err(e) = ended
                && !self.now().left
            {
                let ran = SystemClock.monotonic().saturating_sub(begun);
                pause = if ran > RESTART.max { RESTART.min } else { RESTART.after(pause) };
                tracing::error!("gossip stopped: {e:#}; restarting it in {pause:?}");
                sleep(pause).await;
            }
        }
    }

    /// Whether gossip is needed: in a small cluster, or for agents of earlier releases.
    fn needs_gossip(&self) -> bool {
        let mut now = self.now();
        let at = SystemClock.monotonic();
        let count = now.swim.count();
        if count <= self.gossip_max {
            return true;
        }
        let older_is_reported = now.swim.has_older();
        let sees_older = match &now.gossip {
            Some(gossip) => {
                let new: BTreeSet<_> = now.swim.members().map(|a| (&a.name, a.life)).collect();
                gossip.live.keys().any(|(name, life)| !new.contains(&(name, *life)))
            }
            None => {
                let mut senders = BTreeSet::from_iter(self.endpoint.unanswered(OLDER_AFTER));
                if !senders.is_empty() {
                    for agent in now.swim.members() {
                        senders.remove(&agent.address);
                    }
                }
                !senders.is_empty()
            }
        };
        // Tell the others, unless somebody has told them a moment ago.
        let is_announced = older_is_reported || at < now.older_announced + OLDER_AFTER;
        if sees_older && !is_announced {
            now.swim.notice_older();
        }
        if older_is_reported || (sees_older && !is_announced) {
            now.older_announced = at;
        }
        if sees_older || older_is_reported {
            now.older_until = at + OLDER_FOR;
        }
        let is_needed = at < now.older_until;
        let is_refused = is_needed && count > OLDER_MAX;
        if is_refused && !std::mem::replace(&mut now.is_refusal_logged, true) {
            tracing::warn!(
                "an agent of an earlier release is in this cluster of {count} agents, but such \
                 agents support clusters of at most {OLDER_MAX}: upgrade it"
            );
        }
        is_needed && !is_refused
    }

    /// Runs gossip until it is not needed any more. Returns an error if it ended by itself.
    async fn follow_gossip(&self, is_first: bool) -> anyhow::Result<()> {
        let (own, known) = {
            let mut now = self.now();
            if !is_first {
                now.own.life = SystemClock.unix_ms().max(now.own.life + 1);
                let own = now.own.clone();
                now.swim.change(own, SystemClock.monotonic());
            }
            // This agent may be the only seed of the others, so it has to contact them.
            let known = now.swim.members().take(ASK_SEEDS + 1).map(|agent| agent.address);
            (now.own.clone(), known.collect::<Vec<_>>())
        };
        let handle = Arc::new(self.start_gossip(&own, &known).await?);
        let mut live = handle.chitchat().lock().await.live_nodes_watcher();
        live.mark_changed();
        let mut ended = std::pin::pin!(handle.termination_watcher());
        {
            let mut now = self.now();
            let since = SystemClock.monotonic();
            now.gossip = Some(Gossip { handle: handle.clone(), since, live: Live::new() });
            if now.left {
                let _ = handle.initiate_shutdown(); // `leave` was called meanwhile.
            }
        }
        // Changes must not put this off: they never pause while a large cluster starts.
        let mut look = interval(PAUSE);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        look.reset();
        loop {
            tokio::select! {
                ended = &mut ended => return ended,
                Ok(()) = live.changed() => {
                    let agents = live.borrow_and_update().iter().map(agent).collect();
                    if let Some(gossip) = &mut self.now().gossip {
                        gossip.live = agents;
                    }
                    self.changed.notify_one();
                }
                _ = look.tick() => {
                    if !self.needs_gossip() {
                        tracing::info!("the cluster is large: switching from gossip to SWIM \
                                        probes to detect failed nodes");
                        let _ = handle.initiate_shutdown(); // As above.
                        return Ok(());
                    }
                    self.changed.notify_one(); // From now on gossip may decide alone.
                }
            }
        }
    }

    async fn start_gossip(
        &self,
        own: &Agent,
        known: &[SocketAddr],
    ) -> anyhow::Result<ChitchatHandle> {
        let settings = &self.settings;
        let known = known.iter().filter(|at| **at != own.address).map(ToString::to_string);
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(own.name.clone(), own.life, own.address),
            cluster_id: settings.cluster.clone(),
            gossip_interval: INTERVAL,
            listen_addr: settings.listen,
            seed_nodes: settings.seeds.iter().cloned().chain(known).collect(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: PHI,
                sampling_window_size: 1_000,
                // A longer pause is no sign of a slow network, so it must not raise the usual interval.
                max_interval: 4 * INTERVAL,
                initial_interval: INTERVAL,
                dead_node_grace_period: FORGET,
            },
            marked_for_deletion_grace_period: Duration::from_secs(3600),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let keys = own.keys.clone().into_iter().collect();
        spawn_chitchat(config, keys, &ForGossip(self.endpoint.clone())).await
    }

    /// Publishes and logs who is alive, each time that this changes.
    async fn publish(self: Arc<Self>) {
        // This agent's life in the last list, if SWIM alone has made that list.
        let mut by_swim = None;
        let mut was_replaced = false;
        let name = &self.settings.name;
        loop {
            self.changed.notified().await;
            let (own, changes, all_members, left) = {
                let mut now = self.now();
                let before = by_swim;
                by_swim = (now.gossip.is_none() && !now.left).then_some(now.own.life);
                let all_members =
                    (by_swim.is_none() || by_swim != before).then(|| self.combined(&mut now));
                (Arc::new(now.own.clone()), now.swim.changes(), all_members, now.left)
            };
            let life = own.life;
            let mut difference = Difference::default();
            self.live.send_modify(|live| {
                difference = match all_members {
                    Some(all_members) => Difference::replace(live, all_members),
                    None => {
                        Difference::apply(live, changes.into_iter().chain([Change::Joined(own)]))
                    }
                };
            });
            if left {
                return;
            }
            let difference = difference.without(name);
            let alive = self.live.borrow().len();
            if difference.is_unrest(alive) {
                self.now().unrest = SystemClock.monotonic();
            }
            difference.log(alive);
            let is_replaced = is_replaced(&self.live.borrow(), name, life);
            if is_replaced && !was_replaced {
                tracing::error!(
                    "another agent with the name {name} started later: give each agent its own name \
                     (--node)"
                );
            }
            was_replaced = is_replaced;
            if alive > self.gossip_max {
                sleep(LIST_PAUSE).await;
            }
        }
    }

    fn combined(&self, now: &mut MembershipState) -> Live {
        let own = (key(&now.own), Arc::new(now.own.clone()));
        if now.left {
            return Live::from([own]);
        }
        let mut live = Live::new();
        let at = SystemClock.monotonic();
        let knows = |gossip: &Gossip| at.saturating_sub(gossip.since) > GOSSIP_KNOWS;
        let is_small = now.swim.count() <= self.gossip_max / 2;
        let gossip_decides = is_small && now.gossip.as_ref().is_some_and(knows);
        let found_before = std::mem::take(&mut now.found_at);
        for agent in now.swim.members() {
            let found_at = found_before.get(&key(agent)).copied().unwrap_or(at);
            if is_small {
                now.found_at.insert(key(agent), found_at);
            }
            // Gossip needs several rounds to accept a new agent, and a restarted job waits for that.
            let is_new = at.saturating_sub(found_at) < NEW_FOR;
            if !gossip_decides || is_new {
                live.insert(key(agent), agent.clone());
            }
        }
        let by_gossip = now.gossip.iter().flat_map(|gossip| gossip.live.clone());
        live.extend(by_gossip.chain([own]));
        let members = now.swim.members().map(|agent| key(agent));
        now.swim.missed = members.filter(|member| !live.contains_key(member)).collect();
        live
    }

    /// Ends gossip, as if its task had panicked.
    #[cfg(test)]
    pub(super) fn break_gossip(&self) -> bool {
        self.now().gossip.as_ref().map(|gossip| gossip.handle.abort()).is_some()
    }

    /// Whether gossip runs.
    #[cfg(test)]
    pub(super) fn gossips(&self) -> bool {
        self.now().gossip.is_some()
    }
}

fn agent((id, state): (&ChitchatId, &NodeState)) -> ((String, u64), Arc<Agent>) {
    let name = id.node_id.to_string();
    let life = id.generation_id;
    let keys = state.key_values().map(|(key, value)| (key.to_owned(), value.to_owned()));
    let address = id.gossip_advertise_addr;
    let keys = keys.collect();
    ((name.clone(), life), Arc::new(Agent { name, life, address, keys }))
}
