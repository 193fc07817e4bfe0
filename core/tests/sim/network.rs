//! The network between simulated agents. It stands for `node-agent/src/mesh` and for gossip.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    io::ErrorKind,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::Path,
    time::Duration,
};

use prost::Message as _;
use tierkeep::{
    Error, Result,
    agent::server::AgentServer,
    cluster::{Broken, ChunkSink, Chunks, Network, Ticket, placement::Node},
    tier::Source,
};
use tierkeep_proto::peer::{self as wire, request::Ask};

use crate::{
    cluster::{Agents, Cluster, GOSSIP, name, number},
    common, os, stand_in,
};

/// One way through a data center.
const LATENCY: Duration = Duration::from_micros(100);

/// What gRPC costs each side of a request (benches/README.md), and how many cores an agent has for that.
pub const MESSAGE_CPU: Duration = Duration::from_micros(150);
const CORES: u32 = 4;

/// How long a chunk may take.
const CHUNK_WITHIN: Duration = Duration::from_secs(10);

/// What is wrong with the network.
#[derive(Default)]
pub struct Weather {
    pub since: Duration,
    /// These nodes and the others do not hear each other.
    pub island: BTreeSet<usize>,
    /// Nothing gets from the first node to the second. Gossip goes round that.
    pub one_way: Option<(usize, usize)>,
    /// Of a thousand messages, so many break their connection.
    pub losses: usize,
    /// A message takes up to so many milliseconds longer.
    pub delay_ms: usize,
    /// A chunk of a shard takes this much longer.
    pub chunk_time: Duration,
    /// So many of the next chunks arrive with a flipped bit.
    pub flips: usize,
}

impl Weather {
    pub fn splits(&self, a: usize, b: usize) -> bool {
        self.island.contains(&a) != self.island.contains(&b)
    }
}

/// The network as one agent has it.
pub struct Link {
    pub cluster: &'static Cluster,
    pub node: usize,
    /// When the agent started.
    pub since: Duration,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the network of {}", name(self.node))
    }
}

/// Waits for an answer that does not come.
fn time_out(deadline: Duration) -> ErrorKind {
    os::sleep(deadline.saturating_sub(os::now()));
    ErrorKind::TimedOut
}

impl Link {
    fn wait_for_bandwidth(&self) {
        let time = self.cluster.state().weather.chunk_time;
        if !time.is_zero() {
            os::sleep(time);
        }
    }

    /// Carries a message one way. At both ends it waits for those before it, and takes a nanosecond a byte.
    fn travel(&self, ends: [usize; 2], bytes: usize, deadline: Duration) -> Result<(), ErrorKind> {
        let [from, to] = ends;
        let now = os::now();
        if from == to {
            return Ok(());
        }
        let mut state = self.cluster.state();
        let mut arrives = now;
        for node in ends {
            let busy = &mut state.machines[node].busy_until;
            *busy = now.max(*busy) + MESSAGE_CPU / 2 / CORES + Duration::from_nanos(bytes as u64);
            arrives = arrives.max(*busy);
        }
        let weather = &state.weather;
        let jitter = Duration::from_micros(os::below(50 + 1000 * weather.delay_ms) as u64);
        arrives += MESSAGE_CPU + LATENCY + jitter;
        let is_cut = weather.splits(from, to) || weather.one_way == Some((from, to));
        let is_dropped = is_cut || state.machines[to].is_off || arrives > deadline;
        let breaks = os::below(1000) < weather.losses;
        drop(state);
        if is_dropped {
            return Err(time_out(deadline));
        }
        os::sleep(arrives - now);
        if breaks { Err(ErrorKind::ConnectionReset) } else { Ok(()) }
    }

    /// Sends `bytes` to a node, and brings back what `answer` returns by the deadline, which has a size too.
    fn round_trip<T>(
        &self,
        to: usize,
        (bytes, within): (usize, Duration),
        answer: impl FnOnce(Duration) -> Option<(T, usize)>,
    ) -> Result<T> {
        let deadline = os::now() + within;
        let trip = || {
            let silent_since = self.cluster.state().machines[to].silent_since;
            let is_known = self.cluster.state().are_peers(self.node, to);
            if !is_known || silent_since.is_some_and(|since| os::now() >= since + GOSSIP) {
                return Err(ErrorKind::HostUnreachable);
            }
            if silent_since.is_some() && self.cluster.state().machines[to].agent.is_none() {
                return Err(time_out(deadline));
            }
            self.travel([self.node, to], bytes, deadline)?;
            let is_stale = |node: usize| self.cluster.state().machines[node].has_stale_certificate;
            if to != self.node && (is_stale(to) || is_stale(self.node)) {
                return Err(ErrorKind::InvalidData);
            }
            let Some((result, bytes)) = answer(deadline) else {
                let is_off = self.cluster.state().machines[to].is_off;
                return Err(if is_off { time_out(deadline) } else { ErrorKind::ConnectionReset });
            };
            self.travel([to, self.node], bytes, deadline).map(|()| result)
        };
        trip()
            .map_err(|kind| Error::Io { what: format!("reach {}", name(to)), source: kind.into() })
    }

    /// The same for `work` in the node's agent.
    fn call<T: Send + 'static>(
        &self,
        to: usize,
        limits: (usize, Duration),
        work: impl FnOnce(&AgentServer) -> (T, usize) + Send + 'static,
    ) -> Result<T> {
        self.round_trip(to, limits, |deadline| {
            if self.cluster.state().machines[to].agent.is_none() {
                self.cluster.start_agent(to);
            }
            self.cluster.agent(to).call(|agent| work(agent)).until(deadline)
        })
    }

    fn exchange(
        &self,
        to: usize,
        request: &wire::Request,
        within: Duration,
    ) -> Result<wire::Reply> {
        let sent = request.encode_to_vec();
        let answer = {
            let machine = &self.cluster.state().machines[to];
            let ask = request.ask.as_ref().filter(|_| machine.agent.is_none());
            ask.and_then(|ask| stand_in::empty_answer(ask, machine.led.as_ref()))
        };
        if answer.is_some() {
            return self
                .round_trip(to, (sent.len(), within), |_| Some((wire::Reply { answer }, 0)));
        }
        let reply = self.call(to, (sent.len(), within), move |agent| {
            let reply = agent.answer(wire::Request::decode(&*sent).unwrap()).encode_to_vec();
            let bytes = reply.len();
            (reply, bytes)
        })?;
        Ok(wire::Reply::decode(&*reply).unwrap())
    }

    fn may_flip(&self, bytes: &mut [u8]) {
        let flips = &mut self.cluster.state().weather.flips;
        if *flips > 0 {
            *flips -= 1;
            bytes[os::below(bytes.len())] ^= 1;
        }
    }
}

impl Network for Link {
    fn me(&self) -> String {
        name(self.node)
    }

    fn nodes(&self) -> Vec<Node> {
        self.cluster.members(self.node, true)
    }

    fn is_settled(&self) -> bool {
        // A job's own agents know which nodes to expect.
        self.cluster.state().agents != Agents::Installed || os::now() >= self.since + GOSSIP
    }

    fn fan_out(&self) -> usize {
        self.cluster.state().fan_out
    }

    fn lost(&self) -> Vec<String> {
        self.cluster.members(self.node, false).into_iter().map(|node| node.name).collect()
    }

    fn leaving(&self) -> BTreeSet<String> {
        let machines = &self.cluster.state().machines;
        (0..machines.len()).filter(|node| machines[*node].is_leaving).map(name).collect()
    }

    fn ask(&self, node: &str, mut request: wire::Request, within: Duration) -> Result<wire::Reply> {
        let to = number(node);
        let ask = request.ask.clone().unwrap();
        let mut state = self.cluster.state();

        state.machines[self.node].sent += 1;
        state.machines[to].received += 1;
        let is_for_relay = matches!(ask, Ask::Relay(_) | Ask::Forward(_));
        if is_for_relay && state.machines[to].refuses_to_relay {
            request.ask = None;
        }
        drop(state);
        if let Some(location) = &mut request.location {
            let run = Path::new(OsStr::from_bytes(&location.destination)).file_name().unwrap();
            location.destination = self.cluster.destination(to, run).into_os_string().into_vec();
        }
        let mut reply = self.exchange(to, &request, within)?;
        let machine = &mut self.cluster.state().machines[to];
        stand_in::add_shards(&machine.held, &ask, reply.answer.as_mut().unwrap());
        if let Ask::Lead(wire::Lead { record, relay }) = ask {
            machine.led = Some(wire::Led { node: request.from, record, relay });
        }
        Ok(reply)
    }

    fn push(
        &self,
        node: &str,
        ticket: &Ticket,
        from: &dyn Source,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        while let Some(chunk) = chunks.next() {
            let ticket = *ticket;
            let at = chunk as u64 * chunks.chunk_bytes();
            let mut bytes = vec![0; (from.len() - at).min(chunks.chunk_bytes()) as usize];
            from.read_at(at, &mut bytes)?;
            self.may_flip(&mut bytes);
            self.wait_for_bandwidth();
            let limits = (bytes.len(), CHUNK_WITHIN);
            let stored = self.call(number(node), limits, move |agent| {
                (put_chunk(agent, &ticket, chunk, &bytes), 0)
            });
            if stored.flatten().inspect_err(|_| chunks.again(chunk))? {
                chunks.carried(chunk)
            } else {
                chunks.refuse(chunk)
            }
        }
        Ok(())
    }

    fn pull(
        &self,
        node: &str,
        ticket: &Ticket,
        into: &dyn ChunkSink,
        chunks: &Chunks<'_>,
    ) -> Result<()> {
        while let Some(chunk) = chunks.next() {
            let ticket = *ticket;
            let read = self.call(number(node), (0, CHUNK_WITHIN), move |agent| {
                let read = get_chunk(agent, &ticket, chunk);
                let bytes = read.as_ref().map_or(0, Vec::len);
                (read, bytes)
            });
            let mut bytes = read.flatten().inspect_err(|_| chunks.again(chunk))?;
            self.may_flip(&mut bytes);
            self.wait_for_bandwidth();
            common::arrive(into.chunk(chunk)?, &bytes, chunk, chunks)?;
        }
        Ok(())
    }
}

fn put_chunk(agent: &AgentServer, ticket: &Ticket, chunk: usize, mut bytes: &[u8]) -> Result<bool> {
    agent.incoming(ticket)?.chunk(chunk)?.take(&mut bytes).map_err(|broken| match broken {
        Broken::Place(e) => e,
        Broken::Flow(source) => Error::Io { what: "receive a chunk".into(), source },
    })
}

fn get_chunk(agent: &AgentServer, ticket: &Ticket, chunk: usize) -> Result<Vec<u8>> {
    let outgoing = agent.outgoing(ticket)?;
    let (at, len) = outgoing.chunk(chunk as u64)?;
    let mut bytes = vec![0; len as usize];
    outgoing.read_at(at, &mut bytes).map(|()| bytes)
}
