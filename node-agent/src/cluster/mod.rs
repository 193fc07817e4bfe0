//! The agents that are alive, as this agent knows them.
//!
//! Two libraries find out who is alive: chitchat in small clusters, and foca in large ones (`running`). This
//! module decides who counts as a member. `tierkeep::cluster::placement` decides where replicas go.
//!
//! # Invariants
//!
//! - A member has one name. If several agents have used a name, the one that started last counts. An agent
//!   that comes back, at another address or with an empty disk, therefore replaces its predecessor at once.
//! - A packet without the cluster's key changes nothing.

mod live;
pub(crate) mod packet;
mod running;
mod socket;
pub(crate) mod swim;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use tierkeep::util::clock::{Clock as _, SystemClock};
use tokio::sync::watch;

pub use self::packet::Key;
use self::{
    live::Live,
    running::{GOSSIP_MAX, Running},
    socket::Refused,
    swim::Agent,
};

/// How often each agent of a small cluster sends gossip. News of an agent arrives more often than that. The
/// others miss a dead agent after [`PHI`] of its usual intervals: after 1.5 s among three idle agents.
const INTERVAL: Duration = Duration::from_millis(250);

/// An agent counts as dead after this many of its usual intervals without news.
const PHI: f64 = 10.0;

/// A call to an agent that counts as dead ends after so much silence. A busy link may only have lost gossip.
pub(crate) const GONE_AFTER: Duration = Duration::from_secs(2);

/// An agent knows its peers this long after its start, if none has come or gone for [`QUIET_FOR`] (in a large
/// cluster: hardly any). An agent that has seeds but sees no peer waits [`ALONE_AFTER`] before it decides
/// that it is alone.
const KNOWN_AFTER: Duration = Duration::from_secs(3);
const QUIET_FOR: Duration = Duration::from_secs(1);
const ALONE_AFTER: Duration = Duration::from_secs(15);

/// A dead agent is forgotten after this time; if it comes back later, it counts as a new one. During the
/// first half, every gossip message still names the dead agent, and a message has little room. Parts of a
/// cluster that were separated for longer find each other by their seeds.
const FORGET: Duration = Duration::from_secs(15 * 60);

/// Prefix of the gossip keys for labels.
const LABEL: &str = "label.";

/// The gossip key that says why an agent's node is leaving the cluster.
const LEAVING: &str = "leaving";

/// The gossip key for the setting `peer_addresses`.
const ADDRESSES: &str = "addresses";

/// This agent's settings for gossip.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The agent's name, which no other agent of the cluster has.
    pub name: String,
    /// The cluster's name. Gossip of other clusters is ignored.
    pub cluster: String,
    /// The secret that all agents of the cluster share.
    pub key: Key,
    /// The UDP address at which the agent receives gossip.
    pub listen: SocketAddr,
    /// The address at which other agents reach this one.
    pub advertise: SocketAddr,
    /// Agents to contact first, as `address:port` or `name:port`. If a name has several addresses, all of
    /// them are used. Names are resolved again every minute.
    pub seeds: Vec<String>,
    /// Where the node is, as in `zone`, `rack`, `host`, and other labels.
    pub labels: BTreeMap<String, String>,
}

/// A live agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The agent's name.
    pub name: String,
    /// When this agent started, in milliseconds since 1970: of several agents with one name, the larger value
    /// counts. If the clock went back before a restart, the new agent counts only after the old one has been
    /// found dead.
    pub life: u64,
    /// The address at which other agents reach this one.
    pub address: SocketAddr,
    /// The agent's labels.
    pub labels: BTreeMap<String, String>,
    /// Why the node is leaving the cluster, if it is.
    pub leaving: Option<String>,
}

/// This agent's membership in the cluster.
pub struct Cluster {
    running: Arc<Running>,
    live: watch::Receiver<Live>,
    name: String,
    cluster: String,
    key: Key,
    refused: Refused,
    /// Whether the settings name other agents as seeds.
    has_seeds: bool,
    /// Gossip keys of the labels from the settings, which never change.
    given: BTreeSet<String>,
    /// The names of all agents, if they are known in advance.
    expected: OnceLock<Vec<String>>,
}

impl Cluster {
    /// Starts gossip. `found` has labels that do not come from the settings; a label in the settings
    /// overrides them.
    ///
    /// # Errors
    /// The address to listen at is taken, or does not belong to this host.
    pub async fn join(settings: Settings, found: BTreeMap<String, String>) -> anyhow::Result<Self> {
        Self::join_with(settings, found, GOSSIP_MAX).await
    }

    async fn join_with(
        settings: Settings,
        found: BTreeMap<String, String>,
        gossip_max: usize,
    ) -> anyhow::Result<Self> {
        let own_seed = settings.advertise.to_string();
        let has_seeds = settings.seeds.iter().any(|seed| *seed != own_seed);
        let label_entry = |(key, value): (String, String)| (format!("{LABEL}{key}"), value);
        let given = settings.labels.keys().map(|key| format!("{LABEL}{key}")).collect();
        let labels = found.into_iter().chain(settings.labels.clone()).map(label_entry);
        let keys = labels.collect();
        let name = settings.name.clone();
        let cluster = settings.cluster.clone();
        let key = settings.key.clone();
        let refused = Refused::default();
        let running = Running::start(settings, keys, refused.clone(), gossip_max).await?;
        let live = running.live();
        Ok(Self {
            running,
            live,
            name,
            cluster,
            key,
            refused,
            has_seeds,
            given,
            expected: OnceLock::new(),
        })
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// The live agents by name, this one among them.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        members(&self.live.borrow())
    }

    /// The living agent with this name.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<Member> {
        newest(&self.live.borrow(), name).map(member)
    }

    /// Publishes the addresses at which this agent exchanges chunks.
    pub(crate) async fn set_peer_addresses(&self, addresses: &[IpAddr]) {
        let text = addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",");
        self.running.change(|keys| drop(keys.insert(ADDRESSES.into(), text))).await;
    }

    /// The addresses that the agent with this name has published.
    pub(crate) fn peer_addresses(&self, name: &str) -> Vec<IpAddr> {
        let live = self.live.borrow();
        let text = newest(&live, name).and_then(|agent| agent.keys.get(ADDRESSES));
        text.into_iter().flat_map(|text| text.split(',')).map_while(|ip| ip.parse().ok()).collect()
    }

    /// Completes when a newer start of the member is known, perhaps at another address, or when it has been
    /// missing for [`GONE_AFTER`].
    pub(crate) async fn moved_or_gone(&self, member: &Member) {
        let mut live = self.live.clone();
        loop {
            let life = newest(&live.borrow_and_update(), &member.name).map(|agent| agent.life);
            let changed = match life {
                Some(life) if life > member.life => return,
                Some(_) => live.changed().await,
                None => {
                    let is_back = |live: &Live| newest(live, &member.name).is_some();
                    match tokio::time::timeout(GONE_AFTER, live.wait_for(is_back)).await {
                        Ok(back) => back.map(drop),
                        Err(_) => return,
                    }
                }
            };
            if changed.is_err() {
                std::future::pending::<()>().await; // This agent is stopping, and gets no more news.
            }
        }
    }

    /// Names all agents of a small cluster, so that this one need not wait for others to appear.
    pub(crate) fn expect(&self, names: Vec<String>) {
        self.expected.get_or_init(|| names);
        self.running.is_small.notify_one();
    }

    /// Whether the list of members is complete, as far as this agent can know.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let now = SystemClock.monotonic();
        if let Some(names) = self.expected.get()
            && (now >= self.running.began() + ALONE_AFTER
                || names.iter().all(|name| self.member(name).is_some()))
        {
            return true;
        }
        let up = now.saturating_sub(self.running.began());
        let changed = self.running.unrest();
        let is_alone = self.live.borrow().keys().all(|(name, _)| *name == self.name);
        let enough = if self.has_seeds && is_alone { ALONE_AFTER } else { KNOWN_AFTER };
        up >= enough && now.saturating_sub(changed) >= QUIET_FOR
    }

    /// Whether another agent has this one's name and started later.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        is_replaced(&self.live.borrow(), &self.name, self.running.life())
    }

    /// How many packets were refused: they were damaged, or not made with the cluster's key.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// The cluster's name.
    #[allow(clippy::misnamed_getters)] // The field `name` is this agent's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.cluster
    }

    /// This agent's name.
    #[must_use]
    pub fn own(&self) -> &str {
        &self.name
    }

    /// Tells the other agents why this node is leaving the cluster, or that it stays, and where it is. Labels
    /// from the settings do not change, and labels that are missing in `labels` stay.
    pub async fn announce(&self, leaving: Option<&str>, labels: Option<&BTreeMap<String, String>>) {
        let change = |keys: &mut BTreeMap<String, String>| {
            match leaving {
                Some(why) => keys.insert(LEAVING.into(), why.into()),
                None => keys.remove(LEAVING),
            };
            let labels = labels.into_iter().flatten();
            let labels = labels.map(|(key, value)| (format!("{LABEL}{key}"), value.clone()));
            keys.extend(labels.filter(|(key, _)| !self.given.contains(key)));
        };
        self.running.change(change).await;
    }

    /// Leaves the cluster. The other agents then find that this one is gone.
    pub fn leave(&self) {
        self.running.leave();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.leave();
    }
}

/// The agent with this name that started last.
fn newest<'a>(live: &'a Live, name: &str) -> Option<&'a Agent> {
    let all = (name.to_owned(), 0)..=(name.to_owned(), u64::MAX);
    live.range(all).next_back().map(|(_, agent)| &**agent)
}

/// Whether another agent with this name started after `life`.
fn is_replaced(live: &Live, name: &str, life: u64) -> bool {
    newest(live, name).is_some_and(|agent| agent.life > life)
}

fn member(agent: &Agent) -> Member {
    let label = |(key, value): (&String, &String)| {
        Some((key.strip_prefix(LABEL)?.to_owned(), value.clone()))
    };
    Member {
        name: agent.name.clone(),
        life: agent.life,
        address: agent.address,
        labels: agent.keys.iter().filter_map(label).collect(),
        leaving: agent.keys.get(LEAVING).cloned(),
    }
}

/// The living agents; if a name occurs several times, the one that started last.
fn members(live: &Live) -> Vec<Member> {
    let mut found: Vec<&Agent> = Vec::with_capacity(live.len());
    for agent in live.values() {
        match found.last_mut().filter(|last| last.name == agent.name) {
            Some(last) => *last = agent, // The keys are sorted, so this one started later.
            None => found.push(agent),
        }
    }
    found.into_iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(name: &str, seeds: &[&Settings]) -> Settings {
        let at = tierkeep::testing::ports::reserve();
        let name = name.to_owned();
        let cluster = "test".into();
        let key = Key::new(b"key");
        let labels = BTreeMap::new();
        let seeds = seeds.iter().map(|seed| seed.advertise.to_string()).collect();
        Settings { name, cluster, key, listen: at, advertise: at, seeds, labels }
    }

    #[allow(clippy::disallowed_methods)] // Real time.
    async fn until(what: &str, so: impl Fn() -> bool) {
        for _ in 0..6_000 {
            if so() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{what}");
    }

    fn names(cluster: &Cluster) -> Vec<String> {
        cluster.members().into_iter().map(|member| member.name).collect()
    }

    /// An agent of an earlier release: it knows only gossip.
    async fn older(settings: &Settings) -> chitchat::ChitchatHandle {
        let opened =
            socket::Endpoint::open(settings.listen, settings.key.clone(), Refused::default());
        let (endpoint, swim) = opened.await.unwrap();
        std::mem::forget(swim); // Nobody reads it.
        let config = chitchat::ChitchatConfig {
            seed_nodes: settings.seeds.clone(),
            cluster_id: settings.cluster.clone(),
            gossip_interval: INTERVAL,
            listen_addr: settings.listen,
            chitchat_id: chitchat::ChitchatId::new(settings.name.clone(), 7, settings.advertise),
            failure_detector_config: chitchat::FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: FORGET,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        chitchat::spawn_chitchat(config, Vec::new(), &socket::ForGossip(endpoint)).await.unwrap()
    }

    /// Here two agents are a large cluster already.
    #[tokio::test]
    async fn large_cluster_uses_the_legacy_gossip_protocol_only_while_old_agents_are_present() {
        let join = async |settings: &Settings| {
            Cluster::join_with(settings.clone(), BTreeMap::new(), 1).await.unwrap()
        };
        let first = settings("a", &[]);
        let a = join(&first).await;
        let b = join(&settings("b", &[&first])).await;
        let c = join(&settings("c", &[&first])).await;
        let all = [&a, &b, &c];
        let gossips = |on: bool| move |cluster: &&Cluster| cluster.running.gossips() == on;
        until("they meet", || all.iter().all(|of| names(of) == ["a", "b", "c"])).await;
        until("switching from gossip", || all.iter().all(gossips(false))).await;
        let before: Vec<_> = a.members().iter().map(|member| member.life).collect();

        let older = older(&settings("older", &[&first])).await;
        let with_older = ["a", "b", "c", "older"];
        until("all see it", || all.iter().all(|of| names(of) == with_older)).await;
        assert!(all.iter().all(gossips(true)));
        let live = older.chitchat().lock().await.live_nodes_watcher();
        until("it sees all", || live.borrow().len() == 4).await;
        b.announce(Some("it is cordoned"), None).await;
        until("it hears of b", || {
            let leaving = |(_, state): (_, &chitchat::NodeState)| state.get(LEAVING).is_some();
            live.borrow().iter().any(leaving)
        })
        .await;

        older.abort();
        until("gossip stops again", || all.iter().all(gossips(false))).await;
        until("it is missed", || all.iter().all(|of| names(of) == ["a", "b", "c"])).await;
        assert!(a.members().iter().zip(before).all(|(now, before)| now.life >= before));
        assert_eq!(a.members()[1].leaving.as_deref(), Some("it is cordoned"));
        c.leave();
        until("c is missed", || names(&a) == ["a", "b"] && names(&b) == ["a", "b"]).await;
    }

    /// A job that resumes on it would wait for an answer from the lost one.
    #[tokio::test]
    async fn new_agent_does_not_learn_of_one_that_gossip_has_missed() {
        let first = settings("a", &[]);
        let a = Cluster::join(first.clone(), BTreeMap::new()).await.unwrap();
        let lost = tokio::runtime::Runtime::new().unwrap();
        let b = lost.spawn(Cluster::join(settings("b", &[&first]), BTreeMap::new())).await;
        until("they meet", || names(&a) == ["a", "b"]).await;
        lost.shutdown_background(); // It sends no farewell.
        until("b is missed", || names(&a) == ["a"]).await;
        let c = Cluster::join(settings("c", &[&first]), BTreeMap::new()).await.unwrap();
        let mut live = c.live.clone();
        drop(live.wait_for(|live| newest(live, "a").is_some()).await);
        assert_eq!(names(&c), ["a", "c"]);
        drop(b);
    }

    #[tokio::test]
    async fn gossip_restarts_after_a_crash_and_rediscovers_the_other_agents() {
        // All tasks of this test run on its thread.
        let log = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _logs = tracing::subscriber::set_default(logger);
        let first = settings("a", &[]);
        let b = settings("b", &[&first]);
        let a = Cluster::join(first, BTreeMap::new()).await.unwrap();
        let b = Cluster::join(b, BTreeMap::new()).await.unwrap();
        until("they meet", || a.members().len() == 2 && b.members().len() == 2).await;
        a.announce(Some("it is cordoned"), None).await;
        // End the gossip of the agent without seeds, as if its task had panicked.
        until("gossip runs", || a.running.gossips()).await;
        let before = a.running.life();
        assert!(a.running.break_gossip());
        until("they know each other's newest start", || {
            let life = |member: &Member| member.name == "a" && member.life > before;
            a.members().len() == 2 && b.members().iter().any(life)
        })
        .await;
        assert_eq!(b.members()[0].leaving.as_deref(), Some("it is cordoned"));
        assert!(!a.is_replaced());
        until("gossip runs again", || a.running.gossips()).await;
        let log = std::fs::read_to_string(log.path()).unwrap();
        let is_gossip_error =
            |line: &&str| line.contains("ERROR") && line.contains("gossip stopped: ");
        assert_eq!(log.lines().filter(is_gossip_error).count(), 1, "{log}");
    }
}
