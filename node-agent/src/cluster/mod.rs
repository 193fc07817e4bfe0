//! The agents that are alive, as this agent knows them.
//!
//! `swim` finds out who is alive, and this module decides who counts as a member.
//! `tierkeep::cluster::placement` decides where replicas go.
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
use self::{live::Live, running::Running, socket::Refused, swim::Agent};

/// A call to an agent that counts as dead ends after so much silence. A busy link may only have lost gossip.
pub(crate) const GONE_AFTER: Duration = Duration::from_secs(2);

/// An agent knows its peers this long after its start, if none has come or gone for [`QUIET_FOR`] (in a large
/// cluster: hardly any). An agent that has seeds but sees no peer waits [`ALONE_AFTER`] before it decides
/// that it is alone.
const KNOWN_AFTER: Duration = Duration::from_secs(3);
const QUIET_FOR: Duration = Duration::from_secs(1);
const ALONE_AFTER: Duration = Duration::from_secs(15);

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
    /// Agents to contact first, as `address:port` or `name:port`. If a name has several addresses, each of
    /// them is a seed. Names are resolved again every minute.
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

/// See [`Cluster::expect`].
type Expected = dyn Fn() -> Option<Vec<String>> + Send + Sync;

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
    expected: OnceLock<Box<Expected>>,
}

impl Cluster {
    /// Starts gossip. `found` has labels that do not come from the settings; a label in the settings
    /// overrides them.
    ///
    /// # Errors
    /// The address to listen at is taken, or does not belong to this host.
    pub async fn join(settings: Settings, found: BTreeMap<String, String>) -> anyhow::Result<Self> {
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
        let running = Running::start(settings, keys, refused.clone()).await?;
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
    pub(crate) fn member(&self, name: &str) -> Option<Member> {
        newest(&self.live.borrow(), name).map(member)
    }

    /// Publishes the addresses at which this agent exchanges chunks.
    pub(crate) fn set_peer_addresses(&self, addresses: &[IpAddr]) {
        let text = addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",");
        self.running.change(|keys| drop(keys.insert(ADDRESSES.into(), text)));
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

    /// `names` returns all agents of a small cluster, so that this one need not wait for others to appear.
    /// They change when a job restarts on other nodes.
    pub(crate) fn expect(&self, names: impl Fn() -> Option<Vec<String>> + Send + Sync + 'static) {
        self.expected.get_or_init(|| Box::new(names));
    }

    /// Whether the list of members is complete, as far as this agent can know.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        let now = SystemClock.monotonic();
        let are_here = |names: Vec<String>| names.iter().all(|name| self.member(name).is_some());
        if let Some(names) = self.expected.get()
            && (now >= self.running.began + ALONE_AFTER || names().is_some_and(are_here))
        {
            return true;
        }
        let up = now.saturating_sub(self.running.began);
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
    pub(crate) fn name(&self) -> &str {
        &self.cluster
    }

    /// This agent's name.
    #[must_use]
    pub(crate) fn own(&self) -> &str {
        &self.name
    }

    /// Tells the other agents why this node is leaving the cluster, or that it stays, and where it is. Labels
    /// from the settings do not change, and labels that are missing in `labels` stay.
    pub fn announce(&self, leaving: Option<&str>, labels: Option<&BTreeMap<String, String>>) {
        let change = |keys: &mut BTreeMap<String, String>| {
            match leaving {
                Some(why) => keys.insert(LEAVING.into(), why.into()),
                None => keys.remove(LEAVING),
            };
            let labels = labels.into_iter().flatten();
            let labels = labels.map(|(key, value)| (format!("{LABEL}{key}"), value.clone()));
            keys.extend(labels.filter(|(key, _)| !self.given.contains(key)));
        };
        self.running.change(change);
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

    #[tokio::test]
    async fn agent_expects_only_the_nodes_of_the_newest_start() {
        let lost = settings("lost", &[]);
        let a = Cluster::join(settings("a", &[&lost]), BTreeMap::new()).await.unwrap();
        let (start, nodes) = watch::channel(vec!["a".to_owned(), lost.name]);
        a.expect(move || Some(nodes.borrow().clone()));
        until("it knows itself", || names(&a) == ["a"]).await;
        assert!(!a.is_settled());
        start.send_replace(vec!["a".into()]);
        assert!(a.is_settled());
    }

    /// A job that resumes on it would wait for an answer from the lost one.
    #[tokio::test]
    async fn new_agent_does_not_learn_of_a_lost_one() {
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
}
