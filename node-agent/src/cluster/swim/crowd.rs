//! Measures one real agent, a process of the `tierkeep` command, among thousands of stand-ins.
//!
//! ```text
//! TIERKEEP_COMMAND=$PWD/.venv/bin/tierkeep TIERKEEP_SWIM_AGENTS=10000 \
//!     cargo test --workspace --exclude tierkeep-python --lib crowd -- --ignored --nocapture
//! ```
//!
//! The stand-ins share one socket and one list of members. They answer the agent, and send it what the
//! average agent gets: a probe a second, a comparison every [`COMPARE`], and each piece of news [`NEWS_SENT`]
//! times. So this shows what one agent costs, and not how fast news spreads: `tests` shows that. They cannot
//! stand for a small cluster, in which agents probe more often.
#![allow(clippy::disallowed_methods)] // Real time, and files that need not last.

use std::{
    collections::HashSet,
    fs,
    net::UdpSocket,
    process::{Child, Command},
    time::Instant,
};

use foca::{Header, Message as SwimMessage, State};
use tempfile::TempDir;

use super::{
    pace::{NEWS_SENT, SMALL_MAX},
    tests::knowing,
    *,
};
use crate::cluster::packet::{Key, Unpacking, pack};

const KEY: &[u8] = b"a key for tests, and no secret";
const SECOND: Duration = Duration::from_secs(1);

/// While there is news, an agent sends so many packets a second, and gets as many.
const TURNS: u32 = 15;

/// Bytes of IP and UDP before each datagram.
const HEADERS: usize = 28;

/// The real agent.
struct Process {
    child: Child,
    dir: TempDir,
}

impl Process {
    fn start(seed: SocketAddr) -> Self {
        let dir = tierkeep::testing::folders::ram();
        let at = tierkeep::testing::ports::reserve();
        let [key, config, ram, socket, log] =
            ["key", "agent.toml", "ram", "agent.sock", "log"].map(|name| dir.path().join(name));
        let text = format!(
            "gossip = '{at}'\nseeds = '{seed}'\nnode = '{:x<44}'\ncluster = 'test'\n\
             insecure = true\ncluster_key = {key:?}\nram_dir = {ram:?}\nsocket = {socket:?}\n",
            "real"
        );
        fs::write(key, KEY).unwrap();
        fs::write(&config, text).unwrap();
        let command = std::env::var("TIERKEEP_COMMAND").expect("set TIERKEEP_COMMAND");
        let mut command = Command::new(command);
        command.args(["agent", "--config"]).arg(config).stderr(fs::File::create(log).unwrap());
        Self { child: command.spawn().unwrap(), dir }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// How many agents are alive, by its log: to ask it would cost it time.
    fn alive(&self) -> usize {
        self.log().lines().fold(1, |alive, line| match line.split_once(" are alive") {
            Some((before, _)) => before.rsplit(' ').next().unwrap().parse().unwrap(),
            None if line.contains(" joined, at ") => alive + 1,
            None if line.contains(" is lost, at ") => alive - 1,
            None => alive,
        })
    }

    /// Seconds that all its threads have run. The kernel counts hundredths.
    fn cpu(&self) -> f64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let times = stat.rsplit_once(')').unwrap().1.split_whitespace().skip(11).take(2);
        times.map(|time| time.parse::<f64>().unwrap() / 100.0).sum()
    }

    fn mib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let kib = status.split_once("VmRSS:").unwrap().1.split_whitespace().next().unwrap();
        kib.parse::<u64>().unwrap() >> 10
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct SimulatedAgents {
    socket: UdpSocket,
    unpacking: Unpacking<SocketAddr>,
    /// The list that all stand-ins share. It answers comparisons.
    swim: Swim,
    living: Vec<Start>,
    dead: HashSet<u64>,
    real: Option<Start>,
    /// Each piece with the turn in which it reaches the agent.
    news: Vec<(u32, SwimMember)>,
    turn: u32,
    /// In both directions.
    bytes: usize,
}

impl SimulatedAgents {
    fn new(count: usize) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let swim = knowing(count, |_| socket.local_addr().unwrap());
        let living = swim.foca.iter_members().map(|known| known.id().clone()).collect();
        let unpacking = Unpacking::new(Key::new(KEY));
        let (dead, real, news) = Default::default();
        Self { socket, unpacking, swim, living, dead, real, news, turn: 0, bytes: 0 }
    }

    fn flush(&mut self) {
        for (to, message) in self.swim.packets() {
            for datagram in pack(&Key::new(KEY), rand::random(), &message).unwrap() {
                self.bytes += HEADERS + self.socket.send_to(&datagram, to).unwrap();
            }
        }
    }

    /// Sends the agent a packet as foca makes it.
    fn send_message(&mut self, src: Start, message: SwimMessage<Start>, news: &[SwimMember]) {
        let Some(dst) = self.real.clone() else { return };
        let header = Header { src, src_incarnation: 0, dst, message };
        let mut packet = postcard::to_allocvec(&header).unwrap();
        packet.extend(u16::try_from(news.len()).unwrap().to_be_bytes());
        packet.extend(news.iter().flat_map(|known| postcard::to_allocvec(known).unwrap()));
        self.swim.todo.send_to(header.dst, &packet);
    }

    fn answer(&mut self, from: SocketAddr, message: &[u8]) {
        match postcard::from_bytes(&message[size_of::<Mark>()..]).unwrap() {
            Message::Probe(packet) => {
                let header: Header<Start> = postcard::from_bytes(&packet).unwrap();
                if let SwimMessage::Ping(number) = header.message
                    && !self.dead.contains(&header.dst.id)
                {
                    self.send_message(header.dst, SwimMessage::Ack(number), &[]);
                }
            }
            Message::Compare { sender, .. } => {
                self.real = Some(sender);
                self.swim.receive(from, message, Duration::ZERO).unwrap();
            }
            Message::Members { .. } => {}
        }
    }

    /// Sends what is due, and answers until the next turn.
    fn turn(&mut self) {
        let end = Instant::now() + SECOND / TURNS;
        self.turn += 1;
        let sender = self.living[self.swim.random.random_range(0..self.living.len())].clone();
        if self.turn.is_multiple_of(TURNS) {
            self.send_message(sender.clone(), SwimMessage::Ping(0), &[]);
        }
        if let Some(real) = &self.real
            && u64::from(self.turn).is_multiple_of(u64::from(TURNS) * COMPARE.max.as_secs())
        {
            self.swim.compare_with(real.agent.address);
        }
        let due = self.news.extract_if(.., |(turn, _)| *turn <= self.turn);
        let due: Vec<SwimMember> = due.map(|(_, known)| known).collect();
        due.chunks(50)
            .for_each(|news| self.send_message(sender.clone(), SwimMessage::Gossip, news));
        self.swim.learn(due, false).unwrap();
        self.flush();
        let mut buffer = [0; 2048];
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            self.socket.set_read_timeout(Some(left.max(Duration::from_micros(1)))).unwrap();
            let Ok((len, from)) = self.socket.recv_from(&mut buffer) else { continue };
            self.bytes += HEADERS + len;
            if let Ok(Some(message)) = self.unpacking.take(from, &buffer[..len]) {
                self.answer(from, &message);
                self.flush();
            }
        }
    }

    /// They die at once. Each is suspected within five seconds, and declared dead as foca would.
    fn kill(&mut self, count: usize) {
        let wait = config(self.swim.count()).suspect_to_down_after;
        let wait = u32::try_from(wait.as_secs()).unwrap() * TURNS;
        for start in self.living.drain(..count) {
            self.dead.insert(start.id);
            let probed = self.turn + self.swim.random.random_range(TURNS..5 * TURNS);
            for (first, state) in [(probed, State::Suspect), (probed + wait, State::Down)] {
                let turns = (first..).take(NEWS_SENT.get().into());
                self.news
                    .extend(turns.map(|turn| (turn, SwimMember::new(start.clone(), 0, state))));
            }
        }
    }

    fn measure(&mut self, what: &str, agent: &Process) {
        let begun = Instant::now();
        let cpu = agent.cpu();
        let bytes = self.bytes;
        let lines = agent.log().lines().count();
        let mut most = 0;
        let mut mib = 0;
        for _ in 0..30 {
            let before = self.bytes;
            (0..TURNS).for_each(|_| self.turn());
            (most, mib) = (most.max(self.bytes - before), mib.max(agent.mib()));
        }
        let seconds = begun.elapsed().as_secs_f64();
        println!(
            "  {what}, {seconds:.0} s: {:.2} % of a core, {:.1} kB/s in and out ({} kB in the busiest \
             second), {mib} MiB, {} lines of log",
            100.0 * (agent.cpu() - cpu) / seconds,
            (self.bytes - bytes) as f64 / 1e3 / seconds,
            most / 1000,
            agent.log().lines().count() - lines,
        );
    }
}

#[test]
#[ignore = "measures for a minute, and needs TIERKEEP_COMMAND"]
fn real_agent_runs_among_thousands_of_simulated_agents() {
    let count = std::env::var("TIERKEEP_SWIM_AGENTS").map_or(10_000, |n| n.parse().unwrap());
    assert!(count - count / 100 > SMALL_MAX, "so few agents are a small cluster");
    let mut crowd = SimulatedAgents::new(count - 1);
    let begun = Instant::now();
    let agent = Process::start(crowd.socket.local_addr().unwrap());
    while agent.alive() < count {
        assert!(begun.elapsed() < 120 * SECOND, "it does not join: {}", agent.log());
        crowd.turn();
    }
    let took = begun.elapsed();
    let cpu = agent.cpu();
    let kb = crowd.bytes / 1000;
    println!("one agent of {count} knows all {took:.1?} after its start: {cpu:.2} CPU-s, {kb} kB");
    (0..5 * TURNS).for_each(|_| crowd.turn());
    crowd.measure("at rest", &agent);
    assert_eq!(agent.alive(), count);
    crowd.kill(count / 100);
    crowd.measure("1 % die", &agent);
    assert_eq!(agent.alive(), count - count / 100);
}
