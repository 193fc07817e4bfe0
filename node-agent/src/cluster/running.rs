//! Runs SWIM on the socket and the clock, contacts the seeds, and publishes who is alive.
//!
//! # Invariants
//!
//! - After [`Running::leave`] only this agent is known, and it answers nobody.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use rand::seq::IteratorRandom as _;
use tierkeep::util::{
    backoff::Backoff,
    clock::{Clock as _, SystemClock},
};
use tokio::{
    sync::{Notify, mpsc::Receiver, watch},
    time::sleep,
};

use super::{
    Settings, is_replaced,
    live::{Difference, Live, key},
    socket::{Endpoint, Refused},
    swim::{Agent, Change, Swim, pace::SMALL_MAX},
};

/// The pause between requests to the seeds, while this agent knows no other.
const SEEDS_PAUSE: Duration = Duration::from_millis(250);

/// Later, one agent of the cluster asks its seeds in so many pauses, so that separate parts find each other.
const SEEDS_RARELY: usize = 8;

/// The most seeds that are asked at once.
const SEEDS_MAX: usize = 8;

/// The pause between lookups of the seeds' names.
const LOOKUP: Backoff = Backoff::new(SEEDS_PAUSE, Duration::from_secs(60));

/// The pause between changes of the list in a large cluster.
const LIST_PAUSE: Duration = Duration::from_millis(250);

/// The protocol, and what its tasks share.
pub(super) struct Running {
    settings: Settings,
    endpoint: Arc<Endpoint>,
    /// When this agent started to look for others.
    pub(super) began: Duration,
    now: Mutex<MembershipState>,
    live: watch::Sender<Live>,
    /// SWIM has something to send.
    sends: Notify,
    /// Who is alive may have changed.
    changed: Notify,
}

struct MembershipState {
    /// When the list of living agents last changed by much, for its length.
    unrest: Duration,
    left: bool,
    swim: Swim,
}

impl Running {
    /// Starts the protocol. `keys` is what this agent tells the others about itself.
    pub(super) async fn start(
        settings: Settings,
        keys: BTreeMap<String, String>,
        refused: Refused,
    ) -> anyhow::Result<Arc<Self>> {
        let opened = Endpoint::open(settings.listen, settings.key.clone(), refused).await;
        let (endpoint, messages) = opened?;
        let name = settings.name.clone();
        let own = Agent { name, life: SystemClock.unix_ms(), address: settings.advertise, keys };
        let swim = Swim::new(&settings.cluster, own, rand::random());
        let began = SystemClock.monotonic();
        let running = Arc::new(Self {
            settings,
            endpoint,
            began,
            now: Mutex::new(MembershipState { unrest: began, left: false, swim }),
            live: watch::Sender::new(Live::new()),
            sends: Notify::new(),
            changed: Notify::new(),
        });
        running.changed.notify_one();
        tokio::spawn(running.clone().run_swim(messages));
        tokio::spawn(Self::ask_seeds(Arc::downgrade(&running)));
        tokio::spawn(running.clone().publish());
        Ok(running)
    }

    fn now(&self) -> MutexGuard<'_, MembershipState> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When this agent started, as the others know it.
    pub(super) fn life(&self) -> u64 {
        self.now().swim.own().life
    }

    /// When the list of living agents last changed by much, for its length.
    pub(super) fn unrest(&self) -> Duration {
        self.now().unrest
    }

    pub(super) fn live(&self) -> watch::Receiver<Live> {
        self.live.subscribe()
    }

    /// Changes what this agent tells the others about itself.
    pub(super) fn change(&self, change: impl FnOnce(&mut BTreeMap<String, String>)) {
        self.with_swim(|swim, now| {
            let mut own = Agent::clone(swim.own());
            change(&mut own.keys);
            swim.change(own, now);
        });
        self.sends.notify_one();
        self.changed.notify_one();
    }

    /// Ends the protocol for good.
    pub(super) fn leave(&self) {
        let mut now = self.now();
        if !std::mem::replace(&mut now.left, true) {
            now.swim.leave();
        }
        drop(now);
        self.sends.notify_one();
        self.changed.notify_one();
    }

    /// Does nothing after this agent has left, because SWIM would join again.
    fn with_swim<T>(&self, call: impl FnOnce(&mut Swim, Duration) -> T) -> Option<T> {
        let mut now = self.now();
        (!now.left).then(|| call(&mut now.swim, SystemClock.monotonic()))
    }

    /// Gives SWIM its messages and the time, and sends its own, until this agent leaves.
    async fn run_swim(self: Arc<Self>, mut messages: Receiver<(SocketAddr, Vec<u8>)>) {
        loop {
            let next = self.now().swim.next().saturating_sub(SystemClock.monotonic());
            tokio::select! {
                Some((from, message)) = messages.recv() => {
                    let taken = self.with_swim(|swim, now| swim.receive(from, &message, now));
                    if let Some(Err(e)) = taken {
                        self.endpoint.refuse(from, &format!("{e:#}"));
                    }
                }
                () = sleep(next) => self.with_swim(Swim::tick).unwrap_or_default(),
                () = self.sends.notified() => {}
            }
            let (packets, has_changed, left) = {
                let mut now = self.now();
                (now.swim.packets(), now.swim.has_changed(), now.left)
            };
            for (to, packet) in packets {
                self.endpoint.send(to, &packet).await;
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
        let mut seeds = Vec::new();
        let mut lookup_pause = Duration::ZERO;
        let mut next_lookup = Duration::ZERO;
        // Do not keep the socket open while this waits.
        while let Some(running) = running.upgrade() {
            let Some(count) = running.with_swim(|swim, _| swim.count()) else { return };
            if count == 1 || rand::random_range(0..count * SEEDS_RARELY) == 0 {
                if SystemClock.monotonic() >= next_lookup {
                    seeds = running.look_up_seeds().await;
                    lookup_pause = LOOKUP.after(lookup_pause);
                    next_lookup = SystemClock.monotonic() + lookup_pause;
                }
                let chosen = seeds.iter().sample(&mut rand::rng(), SEEDS_MAX);
                running
                    .with_swim(|swim, _| chosen.into_iter().for_each(|at| swim.compare_with(*at)));
                running.sends.notify_one();
            }
            drop(running);
            sleep(SEEDS_PAUSE).await;
        }
    }

    /// The addresses of the seeds. A name may stand for all agents of the cluster.
    async fn look_up_seeds(&self) -> Vec<SocketAddr> {
        let mut seeds = Vec::new();
        for seed in &self.settings.seeds {
            let found = tokio::net::lookup_host(seed).await.into_iter().flatten();
            seeds.extend(found.filter(|at| *at != self.settings.advertise));
        }
        seeds
    }

    /// Publishes and logs who is alive, each time that this changes.
    async fn publish(self: Arc<Self>) {
        let mut was_replaced = false;
        let name = &self.settings.name;
        loop {
            self.changed.notified().await;
            let (own, changes, left) = {
                let mut now = self.now();
                (now.swim.own().clone(), now.swim.changes(), now.left)
            };
            if left {
                self.live.send_replace(Live::from([(key(&own), own)]));
                return;
            }
            let life = own.life;
            let changes = changes.into_iter().chain([Change::Joined(own)]);
            let mut difference = Difference::default();
            self.live.send_modify(|live| difference = Difference::apply(live, changes));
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
            if alive > SMALL_MAX {
                sleep(LIST_PAUSE).await;
            }
        }
    }
}
