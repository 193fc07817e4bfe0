//! One trial of a large cluster: a job starts and saves, many nodes are lost at once, and the job resumes.
//! It prints what each phase costs. Some nodes are whole, and the others are stand-ins (`stand_in`).

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc, time::Duration};

use tierkeep::{
    cluster::placement::{Shard, place},
    persist::save::Level,
};

use crate::{
    cluster::{self, Cluster, GOSSIP},
    dice::Dice,
    job::{Job, Outcome},
    loss,
    network::{Link, MESSAGE_CPU},
    os::{
        self, heap,
        process::{self, Pending, Process},
    },
    seeds::number,
    stand_in::{RUN, StandIn},
};

/// How long a phase may take, in simulated time.
const WITHIN: Duration = Duration::from_secs(12);

/// How many requests a node may send for a checkpoint, and how many the leader's agent may get from each
/// of sqrt(N) relays.
const REQUESTS_MAX: u64 = 16;

const SHARD_BYTES: usize = 3000;

struct Large {
    cluster: &'static Cluster,
    dice: Dice,
    /// The nodes of the job, in the order of their ranks, each with whether it is whole.
    nodes: Vec<(usize, bool)>,
    ranks_a_node: u32,
    is_strict: bool,
    /// The threads of the stand-ins run here.
    crowd: Process<()>,
    /// The last step that must survive, if there is one.
    protected: Option<u64>,
}

pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let setting = |name, default| number(name).unwrap_or(default) as usize;
    let count = setting("TIERKEEP_SIM_NODES", 100);
    let real = setting("TIERKEEP_SIM_WHOLE", 3);
    cluster.state().fan_out = 64;
    os::locks::preempt_once_in(0); // Preemptions would add to the measured times.
    let mut trial = Large {
        cluster,
        dice: Dice::new(seed),
        nodes: Vec::new(),
        ranks_a_node: setting("TIERKEEP_SIM_RANKS", 8) as u32,
        is_strict: seed.is_multiple_of(3),
        crowd: Process::spawn(usize::MAX, || ()),
        protected: None,
    };
    trial.nodes = (0..count).map(|at| trial.add_node(at * real % count < real)).collect();
    println!("measured: {count} nodes of {} ranks, {real} of them whole", trial.ranks_a_node);
    os::sleep(2 * GOSSIP); // The first start is not to wait for gossip.
    let partners = trial.partners();
    let outcome = trial.live(&partners);
    outcome.map_err(|violation| loss::report(violation, || trial.check_no_data_is_lost(&partners)))
}

fn all_of<T>(calls: Vec<Pending<Outcome<T>>>) -> Outcome<Vec<T>> {
    let deadline = os::now() + WITHIN;
    calls.into_iter().map(|call| call.until(deadline).ok_or("a stand-in got no answer")?).collect()
}

impl Large {
    fn add_node(&mut self, is_real: bool) -> (usize, bool) {
        let node = self.cluster.add(self.cluster.size() / 16);
        if is_real {
            self.cluster.start_agent(node);
        }
        (node, is_real)
    }

    fn live(&mut self, partners: &[usize]) -> Outcome<()> {
        let (job, mut stand_ins) =
            self.start("a first start", 0..=0, partners)?.ok_or("the job does not start")?;
        stand_ins = self.save("the first save", 1, &job, stand_ins)?;
        let before = self.meter();
        stand_ins = self.save("a save", 2, &job, stand_ins)?;
        self.check_requests(&before)?;
        let mut step = 2;
        if self.dice.once_in(2) {
            self.fail_relays();
            step += 1;
            self.save("a save without two relays", step, &job, stand_ins)?;
        }
        job.kill();
        let gone = self.lose_nodes();
        let is_lost = gone.iter().any(|node| gone.contains(&partners[*node]));
        if is_lost {
            self.protected = None;
        }
        os::sleep(GOSSIP * self.dice.below(3) as u32);
        let what = format!("a resume without {} nodes", gone.len());
        match (self.start(&what, step..=step, partners)?, is_lost) {
            (Some(_), false) => Ok(()),
            (None, true) => {
                println!(
                    "measured: {what}: refused, as it must be: a node is gone with its partner"
                );
                Ok(())
            }
            (Some(_), true) => Err("the job resumes from a step that has lost shards".into()),
            (None, false) => Err("the job does not resume, although every shard is there".into()),
        }
    }

    fn check_no_data_is_lost(&self, partners: &[usize]) -> Outcome<()> {
        let Some(step) = self.protected else { return Ok(()) };
        let mut trainers = Vec::new();
        for (node, _) in self.nodes.iter().filter(|(_, is_real)| *is_real) {
            let agent = self.cluster.agent(*node).pid;
            trainers.extend(process::on(*node).into_iter().filter(|pid| *pid != agent));
        }
        process::kill(&trainers);
        os::sleep(GOSSIP);
        // The save of one more step may have begun.
        match self.start("a resume after a violation", step..=step + 1, partners)? {
            Some(_) => Ok(()),
            None => Err(format!("the job does not resume from step {step}")),
        }
    }

    fn partners(&self) -> Vec<usize> {
        let nodes = self.cluster.members(0, true);
        let shards: Vec<Shard> =
            (0..nodes.len()).map(|node| Shard { name: String::new(), node }).collect();
        place(&nodes, &shards, 1).holders.into_iter().flatten().collect()
    }

    /// Starts the job, which must resume from an `expected` step. `None`: the leader decides nothing.
    fn start(
        &self,
        what: &str,
        expected: RangeInclusive<u64>,
        partners: &[usize],
    ) -> Outcome<Option<(Job, Vec<StandIn>)>> {
        let cluster = self.cluster;
        let each = self.ranks_a_node;
        let meter = self.meter();
        cluster.state().machines.iter_mut().for_each(|machine| machine.led = None);
        let nodes = |real| {
            let chosen = (0..).zip(&self.nodes).filter(move |(_, (_, is_real))| *is_real == real);
            chosen.map(|(at, (node, _))| (at * each..(at + 1) * each, *node))
        };
        let ranks = nodes(true).flat_map(|(ranks, node)| ranks.map(move |rank| (rank, node)));
        let mut job = Job::new(cluster, RUN, self.nodes.len() as u32 * each, SHARD_BYTES);
        job.is_strict = self.is_strict;
        ranks.for_each(|(rank, node)| _ = job.add(rank, node));
        let resumed = job.resume();
        let decided = job.ranks[0].trainer.call(|leader| {
            let record = || leader.as_ref().unwrap().attempt();
            while record().is_none() {
                os::sleep(Duration::from_millis(5));
            }
            Arc::new(record().unwrap())
        });
        let Some(record) = decided.until(os::now() + WITHIN) else { return Ok(None) };
        let join = |(ranks, node): (std::ops::Range<u32>, usize)| {
            let link = Link { cluster, node, since: os::now() };
            let record = record.clone();
            let partner = partners[(ranks.start / each) as usize];
            self.crowd.call(move |()| StandIn::join(link, partner, ranks, record))
        };
        let stand_ins = all_of(nodes(false).map(join).collect())?;
        let steps = BTreeSet::from_iter(resumed.within(WITHIN));
        if !expected.clone().any(|step| steps == [Ok(step)].into()) {
            let step = expected.start();
            return Err(format!(
                "step {step} was acknowledged, and the ranks resume from {steps:?}"
            ));
        }
        self.print(what, os::now(), &meter);
        Ok(Some((job, stand_ins)))
    }

    /// Saves a step. The time that is printed is until it is on other nodes, the costs until it is on disk.
    fn save(
        &mut self,
        what: &str,
        step: u64,
        job: &Job,
        stand_ins: Vec<StandIn>,
    ) -> Outcome<Vec<StandIn>> {
        let meter = self.meter();
        let save = |mut node: StandIn| self.crowd.call(move |()| node.save(step).map(|()| node));
        let saving = stand_ins.into_iter().map(save).collect();
        let outcomes =
            BTreeSet::from_iter(job.save(step, None, Level::Peer, WITHIN).within(WITHIN));
        if outcomes != [Ok(true)].into() {
            return Err(format!("step {step} does not get to other nodes: {outcomes:?}"));
        }
        self.protected = Some(step);
        let on_peers = os::now();
        let stand_ins = all_of(saving)?;
        os::sleep(Duration::from_millis(50));
        self.print(what, on_peers, &meter);
        Ok(stand_ins)
    }

    fn relays(&self) -> Vec<usize> {
        let machines = &self.cluster.state().machines;
        let relays = machines.iter().filter_map(|machine| machine.led.as_ref()?.relay.as_deref());
        BTreeSet::from_iter(relays.map(cluster::number)).into_iter().collect()
    }

    /// One relay's agent is killed while the next step is saved, and another one refuses to relay.
    fn fail_relays(&mut self) {
        happens!("RelaysFail");
        let cluster = self.cluster;
        let relays = self.relays();
        let [killed, refusing] = [(); 2].map(|()| *self.dice.pick(&relays));
        cluster.state().machines[refusing].refuses_to_relay = true;
        let after = Duration::from_micros(2000 + self.dice.below(8000) as u64);
        self.crowd.call(move |()| {
            os::sleep(after);
            cluster.kill_agent(killed);
            cluster.start_agent(killed);
        });
    }

    /// Up to one node in a hundred is lost or hangs. New ones take their places.
    fn lose_nodes(&mut self) -> BTreeSet<usize> {
        let count = self.nodes.len();
        let mut gone: BTreeSet<usize> =
            (0..=self.dice.below(count.div_ceil(100))).map(|_| self.dice.below(count)).collect();
        for (fault, node) in [("LeaderLost", 0), ("RelayLost", *self.dice.pick(&self.relays()))] {
            if self.dice.once_in(2) {
                happens!("{fault}");
                gone.insert(node);
            }
        }
        for &node in &gone {
            let hangs = self.dice.once_in(4);
            happens!("{}", if hangs { "NodeHangs" } else { "NodeLost" });
            if hangs {
                self.cluster.freeze(node)
            } else {
                self.cluster.power_off(node)
            }
            self.nodes[node] = self.add_node(self.nodes[node].1);
        }
        gone
    }

    fn meter(&self) -> Meter {
        let read = |machine: &cluster::Machine| Usage {
            pid: machine.agent.as_ref().map(|agent| agent.pid),
            cpu: machine.agent.as_ref().map_or(Duration::ZERO, |agent| process::cpu(agent.pid)),
            sent: machine.sent,
            received: machine.received,
        };
        Meter { at: os::now(), nodes: self.cluster.state().machines.iter().map(read).collect() }
    }

    /// What each node has used since `before`. The CPU time includes what gRPC would have taken.
    fn used(&self, before: &Meter) -> Vec<Usage> {
        let since = |(now, then): (Usage, &Usage)| {
            let sent = now.sent - then.sent;
            let received = now.received - then.received;
            let cpu = now.cpu.saturating_sub(then.cpu) + MESSAGE_CPU * (sent + received) as u32;
            Usage { cpu, sent, received, ..now }
        };
        self.meter().nodes.into_iter().zip(&before.nodes).map(since).collect()
    }

    /// The most requests that a whole node has sent, of those that neither lead nor relay.
    fn most_sent(&self, used: &[Usage]) -> u64 {
        let relays = self.relays();
        let plain =
            self.nodes[1..].iter().filter(|(node, is_real)| *is_real && !relays.contains(node));
        plain.map(|(node, _)| used[*node].sent).max().expect("a whole node that is no relay")
    }

    fn check_requests(&self, before: &Meter) -> Outcome<()> {
        let used = self.used(before);
        let sent = self.most_sent(&used);
        let received = used[0].received;
        if sent <= REQUESTS_MAX && received <= REQUESTS_MAX * self.nodes.len().isqrt() as u64 {
            Ok(())
        } else {
            Err(format!(
                "for one save a node sends {sent} requests, and the leader gets {received}"
            ))
        }
    }

    fn print(&self, what: &str, until: Duration, before: &Meter) {
        let mut used = self.used(before);
        let sent = self.most_sent(&used);
        let leader = used.swap_remove(self.nodes[0].0);
        let busiest = used.iter().max_by_key(|usage| usage.cpu).unwrap();
        let seconds = (until - before.at).as_secs_f64();
        println!(
            "measured: {what}: {seconds:.3} s; leader {leader}; busiest other {busiest}; a node sends {sent}"
        );
    }
}

struct Meter {
    at: Duration,
    nodes: Vec<Usage>,
}

struct Usage {
    pid: Option<os::Pid>,
    cpu: Duration,
    sent: u64,
    received: u64,
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cpu = self.cpu.as_secs_f64();
        let heap = self.pid.map_or(0, heap::peak).div_ceil(1 << 20);
        write!(f, "{cpu:.3} core-s, {heap} MiB, {} requests", self.sent + self.received)
    }
}
