//! Clusters of simulated agents, on simulated time and a simulated network. `TIERKEEP_SWIM_AGENTS` sets their
//! number.

use std::{
    collections::HashMap,
    sync::{Mutex, OnceLock},
};

use tierkeep::util::clock::{Clock as _, SystemClock};

use super::*;
use crate::cluster::live::{Difference, Live, key};

/// Thousands of agents that know thousands of others do not fit into memory, unless what is equal is there
/// once.
pub(super) fn once_in_memory(agent: Agent) -> Arc<Agent> {
    static KNOWN: OnceLock<Mutex<HashMap<u64, Vec<Arc<Agent>>>>> = OnceLock::new();
    let mut known = KNOWN.get_or_init(Mutex::default).lock().unwrap();
    let same = known.entry(agent.life).or_default();
    if let Some(there) = same.iter().find(|there| ***there == agent) {
        return there.clone();
    }
    same.push(Arc::new(agent));
    same[same.len() - 1].clone()
}

enum Event {
    Tick,
    Packet(SocketAddr, Vec<u8>),
}

#[derive(Default)]
struct Net {
    now: Duration,
    agents: Vec<Option<Swim>>,
    /// When each agent has something to do.
    ticks: Vec<Duration>,
    events: BTreeMap<(Duration, u64), (usize, Event)>,
    count: u64,
    sent: u64,
    /// Agents below this index do not reach the others.
    cut: Option<usize>,
    /// Of so many packets, one is lost.
    loses: Option<u64>,
    /// Packets take so much longer.
    delay: Duration,
    /// This agent does nothing until then.
    stalled: Option<(usize, Duration)>,
    /// Each time that an agent has reported another as lost, the two of them.
    losses: Vec<(usize, usize)>,
    /// The others, as the changes of the first few agents tell them.
    lists: [Live; 4],
}

fn address(index: usize) -> SocketAddr {
    let index = u32::try_from(index).unwrap();
    SocketAddr::from((std::net::Ipv4Addr::from(0x0a00_0000 + index), 7000))
}

fn index(address: SocketAddr) -> usize {
    let std::net::IpAddr::V4(ip) = address.ip() else { panic!() };
    (u32::from(ip) - 0x0a00_0000) as usize
}

/// Its name has 44 bytes.
fn agent(at: usize) -> Agent {
    let mut random = StdRng::seed_from_u64(at as u64);
    let keys = [("label.zone", "eu-west-1a".into()), ("label.rack", format!("r{}", at / 16))];
    Agent {
        name: format!("i-{:015x}.eu-west-1.compute.internal", random.random::<u64>() >> 4),
        life: 1_750_000_000_000 + random.random_range(0..1_000_000_000),
        address: address(at),
        keys: keys.map(|(key, value)| (key.into(), value)).into(),
    }
}

/// The first of so many agents, which knows all others. They do not run.
pub(super) fn knowing(count: usize, address: impl Fn(usize) -> SocketAddr) -> Swim {
    let agent = |at| Agent { address: address(at), ..agent(at) };
    let mut swim = Swim::new("test", agent(0), 0);
    let start = |at| Start { id: swim.random.random(), revision: 0, agent: Arc::new(agent(at)) };
    let others = (1..count).map(start).map(SwimMember::alive).collect();
    swim.learn(others, false).unwrap();
    swim
}

impl Net {
    fn start(&mut self, cluster: &str) -> usize {
        let at = self.agents.len();
        self.agents.push(Some(Swim::new(cluster, agent(at), at as u64)));
        self.ticks.push(Duration::MAX);
        at
    }

    fn with(&mut self, at: usize, operation: impl FnOnce(&mut Swim, Duration)) {
        let count = self.agents.len();
        let Some(swim) = &mut self.agents[at] else { return };
        swim.todo.now = self.now;
        operation(swim, self.now);
        let changes = swim.changes();
        self.losses.extend(changes.iter().filter_map(|change| match change {
            Change::Lost(agent) => Some((at, index(agent.address))),
            _ => None,
        }));
        if let Some(list) = self.lists.get_mut(at).filter(|_| !changes.is_empty()) {
            Difference::apply(list, changes);
            let mut others = swim.foca.iter_members().map(|known| &known.id().agent);
            assert!(others.all(|agent| list.get(&key(agent)) == Some(agent)));
            assert_eq!(list.len() + 1, swim.count());
        }
        for (to, packet) in swim.packets() {
            self.count += 1;
            self.sent += packet.len() as u64;
            let to = index(to);
            let is_cut = self.cut.is_some_and(|cut| (at < cut) != (to < cut));
            let is_lost = self.loses.is_some_and(|one| self.count.is_multiple_of(one));
            if !is_cut && !is_lost && to < count {
                let takes = self.delay + Duration::from_micros(200 + self.count * 7919 % 1800);
                let event = Event::Packet(address(at), packet);
                self.events.insert((self.now + takes, self.count), (to, event));
            }
        }
        let next = swim.next().max(self.now);
        if next < self.ticks[at] {
            self.ticks[at] = next;
            self.count += 1;
            self.events.insert((next, self.count), (at, Event::Tick));
        }
    }

    /// Runs until `done`, which is checked ten times a second, and returns how long that took.
    fn until(&mut self, within: u64, done: impl Fn(&Self) -> bool) -> Duration {
        let begun = self.now;
        while !done(self) {
            assert!(self.now - begun < Duration::from_secs(within), "not within {within} s");
            self.run(Duration::from_millis(100));
        }
        self.now - begun
    }

    fn run(&mut self, long: Duration) {
        let end = self.now + long;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            self.now = entry.key().0;
            let (at, event) = entry.remove();
            if let Some((_, until)) = self.stalled.filter(|it| it.0 == at && self.now < it.1) {
                self.count += 1;
                self.events.insert((until, self.count), (at, event));
                continue;
            }
            match event {
                Event::Packet(from, packet) => {
                    self.with(at, |swim, now| swim.receive(from, &packet, now).unwrap());
                }
                Event::Tick => {
                    let due = std::mem::replace(&mut self.ticks[at], Duration::MAX);
                    if due > self.now {
                        self.ticks[at] = due; // An earlier tick has moved it.
                    } else {
                        self.with(at, |swim, now| swim.tick(now));
                    }
                }
            }
        }
        self.now = end;
    }

    fn all_know(&self, count: usize) -> bool {
        self.agents.iter().flatten().all(|swim| swim.count() == count)
    }
}

/// Agents that start within two seconds and find each other by three seeds.
fn started(count: usize) -> Net {
    let mut net = Net { loses: Some(200), ..Net::default() };
    let begun = SystemClock.monotonic();
    for _ in 0..count {
        let at = net.start("test");
        for seed in 0..3 {
            net.with(at, |swim, _| swim.compare_with(address(seed)));
        }
        net.run(Duration::from_secs(2) / count as u32);
    }
    let know = net.until(60, |net| net.all_know(count));
    println!("{count} agents know each other {know:.1?} after the last has started");
    println!(
        "  {} MB in all, {:.1?} on this machine",
        net.sent / 1_000_000,
        SystemClock.monotonic() - begun
    );
    net
}

/// Agents that know each other from the beginning, because the start of very many takes this machine long.
fn settled(count: usize) -> Net {
    let mut net = Net { loses: Some(200), ..Net::default() };
    for _ in 0..count {
        net.start("test");
    }
    let all =
        net.agents.iter().flatten().map(|swim| SwimMember::alive(swim.foca.identity().clone()));
    let all: Vec<SwimMember> = all.collect();
    (0..count).for_each(|at| net.with(at, |swim, _| swim.learn(all.clone(), false).unwrap()));
    net
}

/// `make test-long` runs this with a large cluster.
#[test]
fn agents_discover_each_other_and_meet_again_after_a_partition() {
    let count = std::env::var("TIERKEEP_SWIM_AGENTS").map_or(24, |n| n.parse().unwrap());
    let mut net = if count <= 1000 { started(count) } else { settled(count) };

    net.run(Duration::from_secs(20)); // The news has ended.
    let sent = net.sent;
    let begun = SystemClock.monotonic();
    net.run(Duration::from_secs(20));
    assert!(net.all_know(count), "an agent was lost though none died");
    let each = |total: f64| total / 20.0 / count as f64;
    let bytes = each((net.sent - sent) as f64);
    let cpu = each((SystemClock.monotonic() - begun).as_secs_f64());
    println!("  each sends {:.1} kB/s, and takes {:.3} % of a core", bytes / 1e3, cpu * 100.0);

    let lost = count / 100 + 1;
    for at in 0..lost {
        net.agents[at * 97 % count] = None;
    }
    let missed = net.until(120, |net| net.all_know(count - lost));
    println!("  {lost} that die at once are missed by all after {missed:.1?}");

    let _ = net.cut.insert(count / 2);
    let half = count / 2;
    let there = |net: &Net, range: std::ops::Range<usize>| {
        net.agents[range].iter().filter(|agent| agent.is_some()).count()
    };
    let left = there(&net, 0..half);
    let right = there(&net, half..count);
    let is_apart = |net: &Net| {
        let knows = |(at, agent): (usize, &Option<Swim>)| {
            let expected = if at < half { left } else { right };
            agent.as_ref().is_none_or(|swim| swim.count() == expected)
        };
        net.agents.iter().enumerate().all(knows)
    };
    let apart = net.until(600, is_apart);
    net.cut = None;
    let converged = net.until(600, |net| net.all_know(count - lost));
    println!("  two halves without a connection miss each other after {apart:.1?}");
    println!("  and know each other {converged:.1?} after it is back");
}

/// Sizes of small clusters. Two agents have no third that could probe for them.
fn small_sizes() -> [usize; 3] {
    let most = std::env::var("TIERKEEP_SWIM_AGENTS").map_or(10, |n| n.parse().unwrap());
    [2, 3, most.min(64)]
}

#[test]
fn small_cluster_misses_a_dead_agent_within_two_seconds() {
    for count in small_sizes() {
        let mut net = started(count);
        for left in (1..count).rev().take(10) {
            net.run(Duration::from_millis(1234));
            net.agents[left] = None;
            let missed = net.until(2, |net| net.all_know(left));
            println!("  one of {} is missed by all after {missed:.1?}", left + 1);
            assert!(net.losses.drain(..).all(|(_, lost)| lost == left));
        }
    }
}

/// As when the trainers fail because the other node has died.
#[test]
fn agent_that_changes_its_keys_still_misses_its_only_peer() {
    let mut net = started(2);
    net.agents[1] = None;
    net.with(0, |swim, now| swim.change(Agent { keys: BTreeMap::new(), ..agent(0) }, now));
    net.until(2, |net| net.all_know(1));
}

#[test]
fn short_stalls_outages_and_slow_or_lossy_links_lose_no_agent() {
    let second = Duration::from_secs(1);
    for count in small_sizes() {
        let mut net = started(count);
        for at in 0..2 {
            net.stalled = Some((at, net.now + second));
            net.run(3 * second);
            assert_eq!(net.losses, [], "a stall among {count}");
            net.cut = Some(1);
            net.run(second);
            net.cut = None;
            net.run(3 * second);
            assert_eq!(net.losses, [], "an outage among {count}");
        }
        net.delay = Duration::from_millis(150);
        net.run(5 * second);
        assert_eq!(net.losses, [], "slow links among {count}");
        (net.delay, net.loses) = (Duration::ZERO, Some(7));
        net.run(10 * second);
        assert_eq!(net.losses, [], "lossy links among {count}");
    }
}

/// Each side has declared agents of the other side dead, and passes that on when the connection is back.
#[test]
fn partition_that_ends_loses_no_agent_on_its_own_side() {
    for count in small_sizes() {
        for (cut, seconds) in [(1, 2), (1, 15), (count / 2, 2), (count / 2, 15)] {
            let mut net = started(count);
            net.cut = Some(cut);
            net.run(Duration::from_secs(seconds));
            net.cut = None;
            let back = net.until(10, |net| net.all_know(count));
            println!("  {cut} of them, cut off for {seconds} s, are back after {back:.1?}");
            net.run(Duration::from_secs(3));
            assert!(net.all_know(count));
            assert!(net.losses.iter().all(|(by, lost)| (*by < cut) != (*lost < cut)));
        }
    }
}

#[test]
fn agent_metadata_reaches_the_other_agents() {
    let mut net = Net::default();
    for _ in 0..20 {
        let at = net.start("test");
        net.with(at, |swim, _| swim.compare_with(address(0)));
    }
    net.until(30, |net| net.all_know(20));
    let mut agent = (*net.agents[7].as_ref().unwrap().foca.identity().agent).clone();
    agent.keys.insert("leaving".into(), "it is cordoned".into());
    net.with(7, |swim, now| swim.change(agent, now));
    net.until(30, |net| {
        let is_leaving = |agent: &Arc<Agent>| agent.keys.contains_key("leaving");
        let has_update = |swim: &Swim| {
            swim.count() == 20 && swim.living().filter(|it| is_leaving(&it.agent)).count() == 1
        };
        net.agents.iter().flatten().all(has_update)
    });
    net.with(5, |swim, _| swim.leave());
    net.agents[5] = None;
    let missed = net.until(30, |net| net.all_know(19));
    assert!(missed < Duration::from_secs(4), "who says goodbye is missed at once, not {missed:?}");
}

#[test]
fn packets_from_other_clusters_and_garbage_are_ignored() {
    let mut net = Net::default();
    for cluster in ["one", "one", "other", "other"] {
        let at = net.start(cluster);
        (0..at).for_each(|to| net.with(at, |swim, _| swim.compare_with(address(to))));
    }
    net.run(Duration::from_secs(30));
    assert!(net.all_know(2));
    let swim = net.agents[0].as_mut().unwrap();
    let own = swim.mark;
    for n in 0..5_000_usize {
        let noise = (0..n % 700).map(|i| (i * n * 31 % 251) as u8);
        let message: Vec<u8> = own.into_iter().chain(noise).collect();
        let _ = swim.receive(address(9), &message, Duration::from_secs(31));
    }
    assert_eq!(swim.count(), 2);
}

/// `knower` answers all that `asker` asks, whomever it means, but at most so often. Returns how often.
fn answers(asker: &mut Swim, knower: &mut Swim, most: usize) -> usize {
    let is_question = |(_, packet): &(_, Vec<u8>)| {
        matches!(postcard::from_bytes(&packet[size_of::<Mark>()..]), Ok(Message::Compare { .. }))
    };
    for count in 0..most {
        let Some((_, question)) = asker.packets().into_iter().find(is_question) else {
            return count;
        };
        knower.receive(address(1), &question, Duration::ZERO).unwrap();
        for (_, answer) in knower.packets() {
            asker.receive(address(0), &answer, asker.todo.now).unwrap();
        }
    }
    most
}

/// An agent that has asked its seed, and the seed, which knows so many.
fn joining(count: usize) -> (Swim, Swim) {
    let mut new = Swim::new("test", agent(count), 1);
    new.tick(Duration::ZERO);
    new.compare_with(address(0));
    (new, knowing(count, address))
}

fn declare_dead(swim: &mut Swim, count: usize) {
    let others = swim.foca.iter_members().filter(|known| known.id().agent.address != address(0));
    let dead = others.take(count).map(|known| SwimMember::down(known.id().clone())).collect();
    swim.learn(dead, false).unwrap();
}

#[test]
fn agent_joins_ten_thousand_nodes_with_few_replies_despite_a_lost_one() {
    let (mut new, mut seed) = joining(10_000);
    answers(&mut new, &mut seed, 3);
    new.packets();
    new.tick(TRY_FOR);
    let count = 3 + answers(&mut new, &mut seed, 1000);
    assert_eq!(new.count(), 10_001);
    assert!(count <= 40, "{count} answers, where 25 hold all");
}

#[test]
fn agent_joining_a_mostly_dead_cluster_learns_only_the_live_members() {
    let (mut new, mut seed) = joining(5_000);
    declare_dead(&mut seed, 4_600);
    answers(&mut new, &mut seed, 1000);
    assert_eq!(new.count(), 401);
    // Or it would hand them back to those that have forgotten them, for ever.
    assert_eq!(new.foca.iter_membership_state().len(), 400);
}

#[test]
fn agent_that_knows_of_more_dead_members_does_not_resync_repeatedly() {
    let (mut new, mut seed) = joining(3_000);
    answers(&mut new, &mut seed, 1000);
    declare_dead(&mut new, 100);
    new.compare();
    assert_eq!(answers(&mut new, &mut seed, 100), 1);
    assert_eq!(new.count(), 2_901);
}

#[test]
fn agent_resyncs_soon_if_one_reply_cannot_hold_all_missed_updates() {
    let (mut new, mut seed) = joining(3_000);
    answers(&mut new, &mut seed, 1000);
    declare_dead(&mut seed, 60);
    new.next_compare = COMPARE.max;
    new.compare();
    assert_eq!(answers(&mut new, &mut seed, 100), 1);
    new.tick(COMPARE.min);
    answers(&mut new, &mut seed, 100);
    assert_eq!(new.count(), 2_941);
}

#[test]
fn a_few_joining_nodes_make_a_small_cluster_count_as_unstable_but_not_a_large_one() {
    let joined = |count| {
        let changes = (0..count).map(|at| Change::Joined(Arc::new(agent(at))));
        Difference::apply(&mut Live::new(), changes)
    };
    assert!(!joined(0).is_unrest(1) && joined(1).is_unrest(256));
    assert!(!joined(10).is_unrest(10_000) && joined(ANSWER_MAX).is_unrest(10_000));
}
