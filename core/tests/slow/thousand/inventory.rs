//! A resume and `tierkeep ls` on many nodes. One agent is real. The others are answers in memory, with
//! manifests of the size that real ones have.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use prost::Message as _;
use rustix::time::{ClockId, clock_gettime};
use tierkeep::{
    Result, Target,
    agent::{client::reader::Access, server::AgentServer},
    catalog::attempt::{AttemptRecord, Attempts},
    checkpointer::Checkpointer,
    cluster::{
        ChunkSink, Chunks, Network, Ticket,
        placement::{Node, Shard, place},
    },
    format::{
        manifest::{Identity, Meta, Parts, PayloadInfo, combine, encode},
        paths::{AttemptDir, CheckpointKey},
    },
    ids::{Id, Rank},
    tier::{Source, disk::DiskTier},
};
use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    common,
    slow::thousand::{nodes_max, world::carry},
};

const CHUNK: u64 = 4 << 20;

/// What each node held when the job stopped: in RAM its own rank's newest two steps and another rank's, on
/// disk two older ones.
const IN_RAM: [u64; 2] = [8, 9];
const ON_DISK: [u64; 2] = [6, 7];

#[derive(Default)]
struct FakeCluster {
    count: usize,
    ranks: u32,
    record: Option<(AttemptRecord, Vec<u8>)>,
    /// The inventories have the sizes of the shards, as those for a reader do.
    is_for_reader: bool,
}

impl std::fmt::Debug for FakeCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} agents that are answers in memory", self.count)
    }
}

fn name(index: usize) -> String {
    format!("n{index:04}")
}

/// Ranks as an agent writes them.
fn set(ranks: &[u32]) -> String {
    let mut ranks = ranks.to_vec();
    ranks.sort_unstable();
    let runs = ranks.chunk_by(|a, b| a + 1 == *b);
    let run = |run: &[u32]| match run {
        [one] => one.to_string(),
        run => format!("{}-{}", run[0], run[run.len() - 1]),
    };
    runs.map(run).collect::<Vec<_>>().join(",")
}

/// Rank 0's is fetched; nobody reads the others.
fn payload(identity: &Identity) -> PayloadInfo {
    let chunks: Vec<u32> = match identity.rank {
        0 => vec![crc32fast::hash(&[7; 4096])],
        _ => (0..2000_u32).map(|chunk| chunk.wrapping_mul(2_654_435_761)).collect(),
    };
    let length = if identity.rank == 0 { 4096 } else { 2000 * CHUNK };
    PayloadInfo {
        file: identity.payload_name(),
        length,
        chunk_bytes: CHUNK,
        algorithm: "crc32".into(),
        codec: "none".into(),
        crc: combine(&chunks, length, CHUNK),
        chunks,
        stored: None,
    }
}

impl FakeCluster {
    fn manifest(&self, key: &CheckpointKey, rank: u32) -> (String, u64, Vec<u8>) {
        let (record, _) = self.record.as_ref().unwrap();
        let identity = Identity {
            run_id: record.run_id,
            attempt: record.attempt,
            writer: Id([5; 16]),
            step: key.step.0,
            rank,
            savers: (0..self.ranks).collect(),
        };
        let payload = payload(&identity);
        let tensor = |index: u64| {
            let at = [index * 4096, (index + 1) * 4096];
            format!(
                "{{\"name\":\"model.layers.{index}.self_attn.q_proj.weight\",\"dtype\":\"F32\",\
                 \"shape\":[32,32],\"at\":[{},{}]}}",
                at[0], at[1]
            )
        };
        let tensors: Vec<String> = (0..if rank == 0 { 1 } else { 360 }).map(tensor).collect();
        let tensors = format!("[{}]", tensors.join(","));
        let parts = Parts {
            has_boxes: false,
            identity: &identity,
            payload: &payload,
            tensors_json: tensors.as_bytes(),
            tree_json: b"[\"d\",[]]",
            replicated: None,
            meta: &Meta::default(),
        };
        let bytes = encode(&parts).unwrap();
        (key.file(&payload.file), payload.length, bytes)
    }

    /// The steps and ranks that one tier of one node has.
    fn shards(&self, index: usize, tier: i32) -> ([u64; 2], Vec<u32>) {
        let each = self.ranks / u32::try_from(self.count).unwrap();
        let of_node = |index: usize| {
            let first = u32::try_from(index % self.count).unwrap() * each;
            first..first + each
        };
        match tier {
            1 => (IN_RAM, of_node(index).chain(of_node(index + 1)).collect()),
            _ => (ON_DISK, of_node(index).collect()),
        }
    }

    fn key(&self, step: u64) -> CheckpointKey {
        let (record, _) = self.record.as_ref().unwrap();
        let dir = AttemptDir::parse(&record.attempt.dir()).unwrap();
        CheckpointKey { step: tierkeep::ids::Step(step), attempt: dir }
    }

    /// What the node's agent reports.
    fn inventory(&self, index: usize) -> wire::Inventory {
        if self.record.is_none() {
            return wire::Inventory::default();
        }
        let tier = |tier: i32| {
            let (steps, ranks) = self.shards(index, tier);
            let checkpoint = |step| wire::CheckpointInventory {
                key: Some(wire::Key { step, attempt: self.key(step).attempt.to_string() }),
                ranks: set(&ranks),
                ..wire::CheckpointInventory::default()
            };
            wire::TierInventory {
                tier,
                records: "1".into(),
                joined: "1".into(),
                files: Vec::new(),
                checkpoints: steps.map(checkpoint).into(),
            }
        };
        let details = self.is_for_reader.then(|| self.details(index));
        wire::Inventory { tiers: vec![tier(1), tier(2)], details, ..Default::default() }
    }

    fn details(&self, index: usize) -> String {
        let mut sizes = BTreeMap::new();
        for (steps, ranks) in [1, 2].map(|tier| self.shards(index, tier)) {
            let of_ranks: BTreeMap<_, _> = ranks.into_iter().map(|rank| (rank, CHUNK)).collect();
            sizes.extend(steps.map(|step| (self.key(step), of_ranks.clone())));
        }
        serde_json::json!({ "folder": [index, 0, 0], "sizes": sizes }).to_string()
    }

    fn check(&self, index: usize, check: &wire::CheckShards) -> wire::CheckedShards {
        let (record, _) = self.record.as_ref().unwrap();
        let good = wire::GoodShards {
            ranks: set(&self.shards(index, check.tier).1),
            run_id: record.run_id.0.to_vec(),
            attempt: record.attempt.number,
            attempt_id: record.attempt.id.0.to_vec(),
            savers: format!("0-{}", self.ranks - 1),
            replicated: String::new(),
        };
        wire::CheckedShards { good: vec![good], bad: Vec::new() }
    }

    /// Everything in one tier of one node, in the order of a listing.
    fn files(&self, index: usize, tier: i32) -> Vec<wire::File> {
        let Some((_, bytes)) = &self.record else { return Vec::new() };
        let full_file = |name: String, bytes: &[u8]| {
            let length = bytes.len() as u64;
            wire::File { name, length, bytes: Some(bytes.to_vec()) }
        };
        let mut files = vec![
            full_file("attempts/00000001.copy".into(), bytes),
            full_file("attempts/00000001.joined".into(), b""),
            full_file("attempts/00000001.json".into(), bytes),
        ];
        let (steps, ranks) = self.shards(index, tier);
        for (step, rank) in steps.into_iter().flat_map(|step| ranks.iter().map(move |r| (step, *r)))
        {
            let key = self.key(step);
            let (payload, length, manifest) = self.manifest(&key, rank);
            files.push(wire::File { name: payload, length, bytes: None });
            files.push(full_file(key.manifest(Rank(rank)), &manifest));
        }
        files
    }
}

/// The answers of all nodes, read as they come off a wire.
struct Answers {
    far: FakeCluster,
    /// Nanoseconds of CPU that the answers have cost. That is the other machines' time.
    elsewhere: Arc<AtomicU64>,
}

impl std::fmt::Debug for Answers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.far.fmt(f)
    }
}

impl Answers {
    fn of(far: FakeCluster) -> Self {
        Self { far, elsewhere: Arc::default() }
    }

    fn answer(&self, node: &str, ask: Ask) -> Answer {
        let index: usize = node[1..].parse().unwrap();
        match ask {
            Ask::Look(look) => Answer::Seen(self.look(index, &look)),
            Ask::TakeInventory(_) => Answer::Inventory(self.far.inventory(index)),
            Ask::CheckShards(check) => Answer::CheckedShards(self.far.check(index, &check)),
            Ask::Relay(relay) => {
                let ask = relay.request.unwrap().ask.unwrap();
                let reply =
                    |node: &String| wire::Reply { answer: Some(self.answer(node, ask.clone())) };
                Answer::Relayed(wire::Replies { replies: relay.nodes.iter().map(reply).collect() })
            }
            Ask::Open(_) => Answer::Opened(wire::Opened { ticket: vec![1; 16], length: 4096 }),
            Ask::RunHealth(_) => Answer::Json(r#"{"is_running": true}"#.into()),
            Ask::Lead(_) | Ask::Notice(_) => Answer::Done(wire::Done {}),
            other => panic!("nobody answers {other:?}"),
        }
    }

    fn look(&self, index: usize, look: &wire::Look) -> wire::Seen {
        let all = self.far.files(index, look.tier);
        let asked = all.iter().filter(|f| look.files.is_empty() || look.files.contains(&f.name));
        let files = asked.map(|file| {
            let bytes = file.bytes.clone().filter(|_| !look.names_only);
            wire::File { name: file.name.clone(), length: file.length, bytes }
        });
        wire::Seen { address: "/far".into(), files: files.collect() }
    }
}

impl Network for Answers {
    fn me(&self) -> String {
        "n0000".into()
    }

    fn nodes(&self) -> Vec<Node> {
        let node = |index| Node { domains: vec![name(index)], name: name(index) };
        (0..self.far.count).map(node).collect()
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn lost(&self) -> Vec<String> {
        Vec::new()
    }

    fn leaving(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    fn ask(&self, node: &str, request: wire::Request, _: Duration) -> Result<wire::Reply> {
        let begun = clock_gettime(ClockId::ThreadCPUTime);
        let answer = self.answer(node, request.ask.unwrap());
        let bytes = wire::Reply { answer: Some(answer) }.encode_to_vec();
        let ended = clock_gettime(ClockId::ThreadCPUTime);
        let nanos = (ended.tv_sec - begun.tv_sec) * 1_000_000_000 + ended.tv_nsec - begun.tv_nsec;
        self.elsewhere.fetch_add(u64::try_from(nanos).unwrap(), Ordering::Relaxed);
        Ok(wire::Reply::decode(&bytes[..]).unwrap())
    }

    fn push(&self, _: &str, _: &Ticket, _: &dyn Source, _: &Chunks) -> Result<()> {
        unreachable!("nothing is saved")
    }

    fn pull(&self, _: &str, _: &Ticket, into: &dyn ChunkSink, chunks: &Chunks) -> Result<()> {
        carry(chunks, into, |_| Ok(vec![7; 4096]))
    }
}

/// Seconds of all cores that this process has used.
pub fn cpu() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let after = stat.rsplit(')').next().unwrap().split_whitespace();
    let ticks: u64 = after.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    ticks as f64 / 100.0 // USER_HZ, the same everywhere.
}

fn start_agent(ram: &Path, answers: Answers) -> (Arc<AgentServer>, JoinHandle<()>) {
    let (host, listener) = AgentServer::open(common::settings(ram)).unwrap();
    host.meet(Arc::new(answers));
    let serving = host.clone();
    (host, std::thread::spawn(move || serving.serve(&listener).unwrap()))
}

/// The newest step and the number of its shards, as `tierkeep ls` finds them on a node without any.
fn list(answers: Answers) -> (u64, usize) {
    let disk = tempfile::tempdir().unwrap();
    let ram = common::ram();
    let (host, served) = start_agent(ram.path(), answers);
    let access = Access::new(Some(ram.path().join("agent.sock").into()), Some(ram.path()));
    let begun = Instant::now();
    let reader = access.open(&disk.path().join("run"), &Default::default()).unwrap();
    let mut view = reader.refreshed().unwrap().overview().unwrap();
    println!("`ls`: {:.3} s", begun.elapsed().as_secs_f64());
    host.end();
    served.join().unwrap();
    let shards = view.steps.pop().unwrap().shards;
    (view.resume.unwrap().step.0, shards.iter().filter(|shard| shard.bytes > 0).count())
}

/// An agent of the leader's node, and the leader.
fn lead(disk: &Path, ram: &Path, answers: Answers) -> (Option<u64>, String) {
    let ranks = answers.far.ranks;
    let elsewhere = answers.elsewhere.clone();
    let (host, served) = start_agent(ram, answers);
    let mut config = common::config(&disk.join("run"), ram, 0, ranks);
    config.agent = Some(ram.join("agent.sock"));
    config.replicas = Some(0);
    config.attempt_id = Some(Id::random().unwrap());
    let ckpt = Checkpointer::open(config).unwrap();
    let begun = Instant::now();
    let before = cpu();
    let found = ckpt.begin(&Target::Newest.strict()).unwrap();
    let others = elsewhere.load(Ordering::Relaxed) as f64 / 1e9;
    let took = begun.elapsed().as_secs_f64();
    let used = cpu() - before - others;
    let took = format!("{took:.3} s, {used:.2} s of a core");
    let begun = Instant::now();
    let runs = host.health(tierkeep::agent::server::health::Scope::Node, false).runs;
    println!("`status --cluster`: {:.3} s", begun.elapsed().as_secs_f64());
    let [run] = &runs[..] else { panic!("{runs:?}") };
    let newest = found.as_ref().map(|found| found.step().0);
    assert_eq!(run.survives.process.map(|it| it.step), newest);
    assert_eq!(run.survives.node.map(|it| it.step), newest, "each has a copy");
    drop(ckpt);
    host.end();
    served.join().unwrap();
    (found.map(|found| found.step().0), took)
}

#[test]
fn rank_0_chooses_the_resume_step_from_the_shards_on_all_nodes() {
    let count = nodes_max();
    let ranks = u32::try_from(count * crate::slow::thousand::ranks_a_node()).unwrap();
    let disk = tempfile::tempdir().unwrap();
    let ram = common::ram();
    // Nothing is anywhere: the record that this makes is the one of the nodes' shards.
    let nothing = FakeCluster { count, ranks, ..FakeCluster::default() };
    let (found, took) = lead(disk.path(), ram.path(), Answers::of(nothing));
    assert_eq!(found, None);
    println!("a start from nothing, {count} nodes: {took}");
    let tier = DiskTier::reader(disk.path().join("run").as_path());
    let record = Attempts::load(&[&tier]).unwrap().newest().unwrap().clone();
    let bytes = std::fs::read(disk.path().join("run/attempts/00000001.json")).unwrap();
    let record = Some((record, bytes));
    let cluster =
        |is_for_reader| FakeCluster { count, ranks, record: record.clone(), is_for_reader };
    assert_eq!(list(Answers::of(cluster(true))), (IN_RAM[1], ranks as usize));
    let answers = Answers::of(cluster(false));
    let manifest = answers.far.files(count / 2, 1).into_iter().filter_map(|file| file.bytes);
    println!("manifests of {} bytes", manifest.map(|bytes| bytes.len()).max().unwrap());
    // Another node in the leader's place: it has nothing.
    let disk = tempfile::tempdir().unwrap();
    let ram = common::ram();
    let (found, took) = lead(disk.path(), ram.path(), answers);
    assert_eq!(found, Some(*IN_RAM.iter().max().unwrap()));
    println!("the decision of {ranks} ranks, {count} nodes: {took}");
}

#[test]
fn replica_placement_scales_to_a_large_cluster() {
    let count = nodes_max();
    // Eight nodes a rack.
    let domains = |index: usize| vec![format!("r{}", index / 8), name(index)];
    let nodes: Vec<Node> =
        (0..count).map(|index| Node { name: name(index), domains: domains(index) }).collect();
    let shard = |rank: usize| Shard { name: format!("/ckpt/run#{rank}"), node: rank };
    let shards: Vec<Shard> = (0..count).map(shard).collect();
    for copies in [1, 2] {
        let begun = Instant::now();
        let placed = place(&nodes, &shards, copies);
        println!("{copies} copies of {count} shards: {:.3} s", begun.elapsed().as_secs_f64());
        assert_eq!(placed.loads.iter().sum::<usize>(), copies * count);
        assert!(placed.lacks.is_empty(), "{:?}", placed.lacks);
    }
}
