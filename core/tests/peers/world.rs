//! Several agents in this process, with a network between them that can be cut, and that can lie.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tierkeep::{
    Error, Result, Target,
    agent::server::{AgentServer, Settings},
    checkpointer::Checkpointer,
    cluster::{ChunkSink, Chunks, Network, Ticket, placement::Node},
    config::bucket::Bucket,
    format::chunk::CHUNK_BYTES,
    persist::save::Level,
    tier::Source,
};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::common::{self, Model, SIZES, SMALL, settings, wait};

/// One agent, its disk and its memory.
pub(crate) struct Machine {
    pub(crate) disk: Arc<tempfile::TempDir>,
    pub(crate) ram: Arc<tempfile::TempDir>,
    pub(crate) host: Arc<AgentServer>,
}

impl Machine {
    pub(crate) fn destination(&self) -> PathBuf {
        self.disk.path().join("run")
    }

    /// Deletes the run's folder. The agent may be writing a last record into it.
    pub(crate) fn delete_run(&self) {
        tierkeep::testing::folders::remove(self.destination()).unwrap();
    }
}

/// All of them.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) machines: Mutex<BTreeMap<String, Arc<Machine>>>,
    pub(crate) lost: Mutex<BTreeSet<String>>,
    /// The racks of nodes. Other nodes have a rack of their own.
    pub(crate) racks: Mutex<BTreeMap<String, String>>,
    /// Nodes that are to go away.
    pub(crate) leaving: Mutex<BTreeSet<String>>,
    /// Pairs that do not hear each other.
    pub(crate) cut: Mutex<BTreeSet<(String, String)>>,
    /// Pairs of which the second does not hear the first.
    pub(crate) deaf: Mutex<BTreeSet<(String, String)>>,
    /// These take requests and never answer.
    pub(crate) hanging: Mutex<BTreeSet<String>>,
    /// Requests to and from this node take their whole timeout, and fail.
    pub(crate) unplugged: Mutex<Option<String>>,
    /// The requests of `tierkeep rm` and `gc` need a second to arrive.
    pub(crate) slow_queries: AtomicBool,
    /// The requests that make jobs wait for a removal are lost.
    pub(crate) loses_holds: AtomicBool,
    /// Of a thousand requests, so many are lost on their way, and as many answers.
    pub(crate) lossy: AtomicUsize,
    /// Counts requests, so that those that are lost depend on nothing else.
    requests: AtomicUsize,
    /// So many of the next chunks have one bit flipped on their way.
    pub(crate) flips: AtomicUsize,
    /// Nobody confirms what it gave a receipt of.
    pub(crate) forgetful: AtomicBool,
    /// How often each node has taken an inventory of all nodes, its own included.
    pub(crate) inventories: Mutex<BTreeMap<String, usize>>,
    /// Chunks that went over the network.
    pub(crate) chunks: AtomicUsize,
    /// Those of them that somebody asked for.
    pub(crate) fetched: AtomicUsize,
    /// Once so many more chunks have got through, this node is lost.
    pub(crate) aim: Mutex<Option<(usize, String)>>,
    /// This node answers so many more questions, and then it is lost.
    pub(crate) answers: Mutex<Option<(String, usize)>>,
    /// These tell what they have and give nothing of it.
    pub(crate) only_names: Mutex<BTreeSet<String>>,
    /// The transfers that these nodes begin take a second a chunk. The value is when their link is free.
    pub(crate) slow_links: Mutex<BTreeMap<String, std::time::Instant>>,
    /// Added to that second.
    pub(crate) slower_by: Mutex<Duration>,
    /// Other nodes need 12 s to open a payload of this step.
    pub(crate) slow_step: Mutex<Option<u64>>,
    /// These agents speak another protocol.
    pub(crate) other_protocol: Mutex<BTreeSet<String>>,
    /// All agents refuse disk replicas. So each shard is on one disk.
    pub(crate) no_disk_replicas: AtomicBool,
    /// These agents start without gossip.
    pub(crate) alone: Mutex<BTreeSet<String>>,
    /// These cannot read the manifests that they are to check, as if a newer release had written them.
    pub(crate) cannot_check: Mutex<BTreeSet<String>>,
    /// The bucket that all of them reach, and how fast each rank.
    pub(crate) bucket: Mutex<Option<String>>,
    pub(crate) bucket_rate: Mutex<Option<u64>>,
    /// What of nobody trains goes to disk, and its memory back, after so long; an hour where it is not said.
    pub(crate) idle: Mutex<Option<Duration>>,
}

impl World {
    pub(crate) fn new(names: &[&str]) -> Arc<Self> {
        let world = Arc::new(Self::default());
        names.iter().for_each(|name| world.begin(name));
        world
    }

    /// The same with [`no_disk_replicas`](Self::no_disk_replicas).
    pub(crate) fn without_disk_replicas(names: &[&str]) -> Arc<Self> {
        let world = Self::new(names);
        world.no_disk_replicas.store(true, Ordering::Relaxed);
        world
    }

    pub(crate) fn begin(self: &Arc<Self>, name: &str) {
        self.begin_with(name, None);
    }

    /// One with a budget.
    pub(crate) fn begin_with(self: &Arc<Self>, name: &str, ram_bytes_max: Option<u64>) {
        let ram = tierkeep::testing::folders::ram();
        let disk = Arc::new(tempfile::tempdir().unwrap());
        self.begin_at(name, disk, Arc::new(ram), ram_bytes_max);
    }

    fn begin_at(
        self: &Arc<Self>,
        name: &str,
        disk: Arc<tempfile::TempDir>,
        ram: Arc<tempfile::TempDir>,
        ram_bytes_max: Option<u64>,
    ) {
        let idle = self.idle.lock().unwrap().unwrap_or(Duration::from_secs(3600));
        let open = || AgentServer::open(Settings { ram_bytes_max, idle, ..settings(ram.path()) });
        // A thread of the agent before may still ask a lost node, for 30 s at most. A process would take it
        // along.
        let (host, listener) =
            (0..7).find_map(|_| open().ok()).expect("the agent before has ended");
        if !self.alone.lock().unwrap().contains(name) {
            host.meet(Arc::new(Sim { me: name.into(), world: Arc::downgrade(self) }));
        }
        host.list_runs_in(disk.path().join("state")).unwrap();
        let serving = host.clone();
        std::thread::spawn(move || serving.serve(&listener).unwrap());
        let machine = Machine { disk, ram, host };
        self.lost.lock().unwrap().remove(name);
        self.machines.lock().unwrap().insert(name.into(), Arc::new(machine));
    }

    /// The node is gone, with all that it had.
    pub(crate) fn lose(&self, name: &str) {
        let machine = self.machines.lock().unwrap().remove(name).unwrap();
        self.lost.lock().unwrap().insert(name.into());
        machine.host.end();
    }

    /// All hear that the node is to go away.
    pub(crate) fn leave(&self, name: &str) {
        self.leaving.lock().unwrap().insert(name.into());
        self.machine(name).host.leave(Some("it is cordoned"));
    }

    /// It stays after all.
    pub(crate) fn stay(&self, name: &str) {
        self.leaving.lock().unwrap().remove(name);
        self.machine(name).host.leave(None);
    }

    /// The same at this moment, by whoever of its own threads it may be.
    fn lose_now(self: &Arc<Self>, name: String) {
        let world = self.clone();
        let gone = name.clone();
        std::thread::spawn(move || world.lose(&gone));
        while !self.lost.lock().unwrap().contains(&name) {
            std::thread::yield_now();
        }
    }

    /// Loses the node that is aimed at, if so many chunks have got through by now.
    fn fire(self: &Arc<Self>) {
        let mut aim = self.aim.lock().unwrap();
        match aim.take() {
            Some((0, name)) => self.lose_now(name),
            Some((more, name)) => *aim = Some((more - 1, name)),
            None => {}
        }
    }

    /// Loses the node that is asked, if it was to answer no more.
    fn asked(self: &Arc<Self>, node: &str) {
        let mut answers = self.answers.lock().unwrap();
        match answers.take_if(|(name, _)| name == node) {
            Some((name, 0)) => self.lose_now(name),
            Some((name, more)) => *answers = Some((name, more - 1)),
            None => {}
        }
    }

    /// The agent ends, and another one begins where it was; `between` happens in between.
    pub(crate) fn restart(self: &Arc<Self>, name: &str, between: impl FnOnce(&Machine)) {
        let machine = self.machines.lock().unwrap().remove(name).unwrap();
        machine.host.end();
        between(&machine);
        let disk = machine.disk.clone();
        let ram = machine.ram.clone();
        drop(machine); // The host has its locks until the last thread of it is gone.
        self.begin_at(name, disk, ram, None);
    }

    pub(crate) fn machine(&self, name: &str) -> Arc<Machine> {
        self.machines.lock().unwrap()[name].clone()
    }

    fn reach(&self, from: &str, to: &str) -> Result<Arc<Machine>> {
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        let cut = self.cut.lock().unwrap();
        let machines = self.machines.lock().unwrap();
        let machine = machines.get(to).filter(|_| machines.contains_key(from)).cloned();
        let cut = cut.contains(&pair(from, to)) || cut.contains(&pair(to, from));
        let cut = cut || self.deaf.lock().unwrap().contains(&pair(from, to));
        machine.filter(|_| !cut).ok_or_else(|| out_of_reach(to))
    }

    pub(crate) fn open(&self, node: &str, replicas: u32) -> Checkpointer {
        Checkpointer::open(self.config(node, 0, 1, replicas)).unwrap()
    }

    pub(crate) fn config(
        &self,
        node: &str,
        rank: u32,
        world: u32,
        replicas: u32,
    ) -> tierkeep::config::Config {
        let machine = self.machine(node);
        let ram = machine.ram.path();
        let mut config = common::config(&machine.destination(), ram, rank, world);
        config.agent = Some(ram.join("agent.sock"));
        config.replicas = Some(replicas);
        config.peer_wait = Duration::from_secs(5);
        // Replicas that fail free their slot, and that must not tie with the wait of the next save.
        config.slot_wait = Duration::from_secs(7);
        config.bucket = self.bucket.lock().unwrap().as_ref().map(|url| Bucket {
            bytes_per_second_max: *self.bucket_rate.lock().unwrap(),
            grace: Duration::ZERO,
            ..Bucket::new(url, config.disk_every).unwrap()
        });
        config
    }

    /// Nodes that hold a shard of this step in RAM.
    pub(crate) fn holders(&self, step: u64) -> Vec<String> {
        let machines = self.machines.lock().unwrap();
        let holds = |machine: &Machine| {
            let runs = std::fs::read_dir(machine.ram.path()).unwrap().flatten();
            runs.into_iter().any(|run| has_manifest(&run.path().join(format!("{step:020}"))))
        };
        machines.iter().filter(|(_, m)| holds(m)).map(|(name, _)| name.clone()).collect()
    }
}

fn out_of_reach(node: &str) -> Error {
    let source = std::io::ErrorKind::HostUnreachable.into();
    Error::Io { what: format!("reach {node}"), source }
}

pub(crate) fn has_manifest(dir: &Path) -> bool {
    let attempts = std::fs::read_dir(dir).into_iter().flatten().flatten();
    attempts.into_iter().any(|attempt| {
        let mut files = std::fs::read_dir(attempt.path()).into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|e| e == "json"))
    })
}

/// What it has in memory goes with it.
impl Drop for World {
    fn drop(&mut self) {
        let machines = self.machines.get_mut().unwrap_or_else(PoisonError::into_inner);
        machines.values().for_each(|machine| machine.host.end());
    }
}

/// What one node sees of the others.
pub(crate) struct Sim {
    me: String,
    /// It owns the agents that own this.
    world: Weak<World>,
}

impl Sim {
    fn world(&self) -> Result<Arc<World>> {
        self.world.upgrade().ok_or_else(|| out_of_reach("anybody"))
    }
}

impl std::fmt::Debug for Sim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the network as {} sees it", self.me)
    }
}

/// Whoever waits for a node that hangs waits this many times shorter than it would.
const HANGS_FASTER: u32 = 50;

/// How long a request may wait for new decisions.
const NEWS_WAIT_MS: u64 = 200;

/// What a lossy network does to a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Answered,
    RequestLost,
    AnswerLost,
}

/// All nodes are on one machine: what is one path for all of them is one for each here.
pub(crate) fn elsewhere(from: &Machine, to: &Machine, location: &mut wire::Location) {
    let path = String::from_utf8(location.destination.clone()).unwrap();
    let from = from.disk.path().to_str().unwrap();
    let to = to.disk.path().to_str().unwrap();
    location.destination = path.replace(from, to).into_bytes();
}

impl Network for Sim {
    fn me(&self) -> String {
        self.me.clone()
    }

    fn nodes(&self) -> Vec<Node> {
        let Ok(world) = self.world() else { return Vec::new() };
        let names = world.machines.lock().unwrap().keys().cloned().collect::<Vec<_>>();
        let seen = names.into_iter().filter(|n| world.reach(&self.me, n).is_ok());
        let rack = |name: &String| world.racks.lock().unwrap().get(name).unwrap_or(name).clone();
        seen.map(|name| Node { domains: vec![rack(&name)], name }).collect()
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn lost(&self) -> Vec<String> {
        let world = self.world();
        world.map_or_else(|_| Vec::new(), |w| w.lost.lock().unwrap().iter().cloned().collect())
    }

    fn leaving(&self) -> BTreeSet<String> {
        self.world().map(|world| world.leaving.lock().unwrap().clone()).unwrap_or_default()
    }

    fn ask(&self, node: &str, mut request: wire::Request, within: Duration) -> Result<wire::Reply> {
        let world = self.world()?;
        if world.hanging.lock().unwrap().contains(node) && node != self.me {
            drop(world);
            std::thread::sleep(within / HANGS_FASTER);
            return Err(out_of_reach(node));
        }
        let is_unplugged = |one: &str| world.unplugged.lock().unwrap().as_deref() == Some(one);
        if is_unplugged(node) != is_unplugged(&self.me) {
            drop(world);
            std::thread::sleep(within);
            return Err(out_of_reach(node));
        }
        if matches!(request.ask, Some(Ask::Query(_))) && world.slow_queries.load(Ordering::Relaxed)
        {
            std::thread::sleep(Duration::from_secs(1));
        }
        if node == self.me && matches!(request.ask, Some(Ask::TakeInventory(_))) {
            *world.inventories.lock().unwrap().entry(node.into()).or_default() += 1;
        }
        let slow = world.slow_step.lock().unwrap().map(|step| format!("{step:020}/"));
        if let (Some(dir), Some(Ask::Open(open))) = (slow, &request.ask)
            && open.name.starts_with(&dir)
            && !open.name.contains(".json")
        {
            std::thread::sleep(Duration::from_secs(12));
        }
        let behavior = world.behavior();
        if behavior == Behavior::RequestLost {
            return Err(out_of_reach(node));
        }
        world.asked(node);
        let machine = world.reach(&self.me, node)?;
        if world.forgetful.load(Ordering::Relaxed) && matches!(request.ask, Some(Ask::Confirm(_))) {
            return Err(Error::NotFound { what: "a copy".into() });
        }
        let names = matches!(&request.ask, Some(Ask::Look(look)) if look.names_only);
        if !names && world.only_names.lock().unwrap().contains(node) {
            return Err(out_of_reach(node));
        }
        let is_hold = matches!(&request.ask, Some(Ask::Query(it)) if it.starts_with("{\"Hold"));
        if is_hold && world.loses_holds.load(Ordering::Relaxed) {
            return Err(out_of_reach(node));
        }
        if world.other_protocol.lock().unwrap().contains(node) {
            let message = format!("{node} has another protocol");
            return Err(Error::Shared { kind: tierkeep::ErrorKind::Unsupported, message });
        }
        if matches!(request.ask, Some(Ask::DiskReplicas(_)))
            && world.no_disk_replicas.load(Ordering::Relaxed)
        {
            request.ask = None;
        }
        let checks = matches!(request.ask, Some(Ask::CheckShards(_)));
        if checks && world.cannot_check.lock().unwrap().contains(node) {
            let none = Answer::CheckedShards(wire::CheckedShards::default());
            return Ok(wire::Reply { answer: Some(none) });
        }
        if let Some(Ask::News(news)) = &mut request.ask {
            // Whoever waits for long keeps an agent alive that has ended.
            news.wait_ms = news.wait_ms.min(NEWS_WAIT_MS);
        }
        let own = world.reach(&self.me, &self.me)?;
        elsewhere(&own, &machine, request.location.as_mut().unwrap());
        let host = machine.host.clone();
        // It may answer when the test is over: whoever waits for it keeps no directories until then.
        drop((world, own, machine));
        let reply = std::thread::spawn(move || host.answer(request)).join().unwrap();
        if behavior == Behavior::AnswerLost { Err(out_of_reach(node)) } else { Ok(reply) }
    }

    fn push(
        &self,
        node: &str,
        ticket: &Ticket,
        from: &dyn Source,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        let world = self.world()?;
        loop {
            world.fire();
            let Some(chunk) = chunks.next() else { return Ok(()) };
            let machine = world.reach(&self.me, node).inspect_err(|_| chunks.again(chunk))?;
            let at = chunk as u64 * chunks.chunk_bytes();
            let len = (from.len() - at).min(chunks.chunk_bytes());
            let mut bytes = vec![0; usize::try_from(len).unwrap()];
            from.read_at(at, &mut bytes)?;
            world.on_its_way(&self.me, &mut bytes);
            let incoming = machine.host.incoming(ticket)?;
            common::arrive(incoming.chunk(chunk)?, &bytes, chunk, chunks)?;
        }
    }

    fn pull(
        &self,
        node: &str,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        let world = self.world()?;
        loop {
            world.fire();
            let Some(chunk) = chunks.next() else { return Ok(()) };
            let machine = world.reach(&self.me, node).inspect_err(|_| chunks.again(chunk))?;
            let outgoing = machine.host.outgoing(ticket)?;
            let (at, len) = outgoing.chunk(chunk as u64)?;
            let mut bytes = vec![0; usize::try_from(len).unwrap()];
            outgoing.read_at(at, &mut bytes)?;
            world.fetched.fetch_add(1, Ordering::Relaxed);
            world.on_its_way(&self.me, &mut bytes);
            common::arrive(into.chunk(chunk)?, &bytes, chunk, chunks)?;
        }
    }
}

impl World {
    fn behavior(&self) -> Behavior {
        let lossy = self.lossy.load(Ordering::Relaxed);
        // Multiplied by an odd number, so that neighbours have different fates.
        let count = self.requests.fetch_add(1, Ordering::Relaxed);
        match count.wrapping_mul(7919) % 1000 {
            lot if lot < lossy => Behavior::RequestLost,
            lot if lot < 2 * lossy => Behavior::AnswerLost,
            _ => Behavior::Answered,
        }
    }

    fn on_its_way(&self, node: &str, bytes: &mut [u8]) {
        let now = std::time::Instant::now();
        let arrives = self.slow_links.lock().unwrap().get_mut(node).map(|free| {
            *free = now.max(*free) + Duration::from_secs(1) + *self.slower_by.lock().unwrap();
            *free
        });
        arrives.into_iter().for_each(|at| std::thread::sleep(at - now));
        self.chunks.fetch_add(1, Ordering::Relaxed);
        let flips = self.flips.load(Ordering::Relaxed);
        if flips > 0 {
            self.flips.store(flips - 1, Ordering::Relaxed);
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        }
    }
}

/// A job: so many ranks, spread over these nodes in turn.
pub(crate) struct Job {
    pub(crate) ckpts: Vec<(String, Checkpointer)>,
}

impl Job {
    /// Starts all ranks, as a launcher does.
    pub(crate) fn start(world: &World, nodes: &[&str], ranks: u32, replicas: u32) -> Self {
        Self::start_within(world, nodes, ranks, replicas, Duration::from_secs(20))
    }

    /// The same, with a limit for how long a start may wait for other nodes.
    pub(crate) fn start_within(
        world: &World,
        nodes: &[&str],
        ranks: u32,
        replicas: u32,
        attempt_wait: Duration,
    ) -> Self {
        let start = tierkeep::ids::Id::random().unwrap();
        let open = |rank: u32| {
            let node = nodes[rank as usize % nodes.len()];
            let mut config = world.config(node, rank, ranks, replicas);
            config.attempt_id = Some(start);
            config.attempt_wait = attempt_wait;
            (node.to_owned(), Checkpointer::open(config).unwrap())
        };
        Self { ckpts: (0..ranks).map(open).collect() }
    }

    /// Every rank at once, as they are: each on a thread.
    pub(crate) fn each<T: Send>(&self, action: impl Fn(&Checkpointer) -> T + Sync) -> Vec<T> {
        std::thread::scope(|scope| {
            let action = &action;
            let all: Vec<_> =
                self.ckpts.iter().map(|(_, ckpt)| scope.spawn(move || action(ckpt))).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        })
    }

    /// Where all ranks resume, every bit checked.
    pub(crate) fn resume(&self) -> u64 {
        let steps = self.each(|ckpt| {
            let Some(found) = ckpt.begin(&Target::Newest.strict()).unwrap() else { return 0 };
            let is_large = found.manifest().payload.length > CHUNK_BYTES;
            let sizes: &[usize] = if is_large { &SIZES } else { &SMALL };
            common::read_all(&found, sizes).unwrap();
            found.step().0
        });
        assert!(steps.iter().all(|step| *step == steps[0]), "{steps:?}");
        steps[0]
    }

    /// Saves the model [`SMALL`] at each step, and waits for `level`.
    pub(crate) fn train(&self, steps: impl IntoIterator<Item = u64>, level: Level) {
        self.train_model(&SMALL, steps, level);
    }

    /// The same with [`SIZES`], for tests that need several chunks or that fill a memory budget.
    pub(crate) fn train_large(&self, steps: impl IntoIterator<Item = u64>, level: Level) {
        self.train_model(&SIZES, steps, level);
    }

    fn train_model(&self, sizes: &[usize], steps: impl IntoIterator<Item = u64>, level: Level) {
        for step in steps {
            self.each(|ckpt| {
                let model = Model::at(ckpt.config().rank, sizes, step);
                wait(&model.save(ckpt, step).unwrap(), level);
            });
        }
    }
}
