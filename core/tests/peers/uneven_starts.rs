//! Starts in which one rank is behind the others, because it is slow or has lost its agent's answer.
//! Every rank must resume, and all in the same attempt. None waits for a rank that has left.

use std::{
    fs::DirEntry,
    net::Shutdown,
    ops::RangeInclusive,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use prost::Message;
use tierkeep::{
    checkpointer::{Checkpointer, SaveRequest},
    config::Config,
    ids::Id,
    persist::save::Level,
    util::fds,
};
use tierkeep_proto::trainer::{Reply, reply::Answer};

use crate::{
    agent::world::{Hosted, far},
    common::{Model, Places, SMALL, close, files, resume, settings, time::simulated_time, wait},
    peers::world::World,
};

/// In this much simulated time, every thread gets as far as it can.
const A_WHILE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Nodes {
    One,
    Two { replicas: u32 },
}

/// How the ranks recognise their start.
#[derive(Clone, Copy, Debug)]
enum Launch {
    WithId,
    WithoutId,
}

enum Agents {
    Shared(Option<Hosted>, Places),
    Connected { world: Arc<World>, replicas: u32 },
}

/// The second start of a job of two ranks. The first one has saved step 1.
struct Start {
    agents: Agents,
    id: Option<Id>,
}

impl Start {
    const NODES: [&str; 2] = ["a", "b"];

    fn new(nodes: Nodes, launch: Launch) -> Self {
        let agents = match nodes {
            Nodes::One => {
                let places = Places::new();
                Agents::Shared(Some(Hosted::new(settings(places.ram()))), places)
            }
            Nodes::Two { replicas } => {
                Agents::Connected { world: World::new(&Self::NODES), replicas }
            }
        };
        let mut start = Self { agents, id: None };
        let ranks = [0, 1].map(|rank| Checkpointer::open(start.config(rank)).unwrap());
        for ckpt in &ranks {
            assert_eq!(resume(ckpt, &SMALL).unwrap(), 0);
        }
        save_and_close(&ranks, 1);
        if let Launch::WithId = launch {
            start.id = Some(Id::random().unwrap());
        }
        start
    }

    fn config(&self, rank: u32) -> Config {
        let config = match &self.agents {
            Agents::Shared(_, places) => far(&places.destination(), places.ram(), rank, 2),
            Agents::Connected { world, replicas } => {
                world.config(Self::NODES[rank as usize], rank, 2, *replicas)
            }
        };
        Config { attempt_id: self.id, attempt_wait: Duration::from_secs(20), ..config }
    }

    fn restart_agent_of(&mut self, rank: u32, between: impl FnOnce()) {
        match &mut self.agents {
            Agents::Shared(agent, places) => {
                *agent = None;
                between();
                *agent = Some(Hosted::new(settings(places.ram())));
            }
            Agents::Connected { world, .. } => {
                world.restart(Self::NODES[rank as usize], |_| between())
            }
        }
    }
}

fn in_each_set_up(test: impl Fn(Start)) {
    for nodes in [Nodes::One, Nodes::Two { replicas: 0 }, Nodes::Two { replicas: 1 }] {
        for launch in [Launch::WithId, Launch::WithoutId] {
            println!("{nodes:?}, {launch:?}");
            test(Start::new(nodes, launch));
        }
    }
}

fn resumed(config: Config) -> Checkpointer {
    let ckpt = Checkpointer::open(config).unwrap();
    assert_eq!(resume(&ckpt, &SMALL).unwrap(), 1);
    assert_eq!(ckpt.attempt().unwrap().attempt.number, 2);
    ckpt
}

fn save_and_close(ranks: &[Checkpointer; 2], step: u64) {
    let save = |ckpt: &Checkpointer| Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step);
    for save in ranks.each_ref().map(save) {
        wait(&save.unwrap(), Level::Disk);
    }
    for ckpt in ranks {
        close(ckpt);
    }
}

fn expect_skips(ckpt: &Checkpointer, steps: RangeInclusive<u64>) {
    for step in steps {
        let model = Model::at(ckpt.config().rank, &SMALL, step);
        // SAFETY: the save does not overlap, so it has copied the model when it returns.
        let save = unsafe { ckpt.save(SaveRequest { skip_if_busy: true, ..model.request(step) }) };
        let is_skipped = save.unwrap().poll(Level::Ram, false, 5 * A_WHILE).is_err();
        assert!(is_skipped, "step {step}");
    }
}

/// A rank whose agent has begun the attempt for it, and whose answer is held back.
struct Unanswered {
    rank: JoinHandle<Checkpointer>,
    to_rank: Arc<UnixStream>,
    proxy: UnixListener,
    agent: PathBuf,
}

impl Unanswered {
    fn new(mut config: Config) -> Self {
        let agent = config.agent.take().unwrap();
        let proxy =
            UnixListener::bind(config.agent.insert(agent.with_file_name("proxy.sock"))).unwrap();
        let rank = std::thread::spawn(move || resumed(config));
        let (to_rank, to_agent) = forward_requests(&proxy, &agent);
        let is_begun = |body: &[u8]| {
            matches!(Reply::decode(body), Ok(Reply { answer: Some(Answer::Begun(_)), .. }))
        };
        forward_until(&to_agent, &to_rank, is_begun).expect("the agent begins the attempt");
        Self { rank, to_rank, proxy, agent }
    }

    /// Drops the answer, and lets the rank ask the agent that serves now.
    fn asks_again(self) -> Checkpointer {
        self.to_rank.shutdown(Shutdown::Both).unwrap();
        let (to_rank, to_agent) = forward_requests(&self.proxy, &self.agent);
        std::thread::spawn(move || forward_until(&to_agent, &to_rank, |_| false));
        self.rank.join().unwrap()
    }
}

/// Connects the next rank to the agent. Returns the sockets to the rank and to the agent.
fn forward_requests(proxy: &UnixListener, agent: &Path) -> (Arc<UnixStream>, Arc<UnixStream>) {
    std::thread::sleep(A_WHILE); // The simulation cannot wait in `accept`.
    let to_rank = Arc::new(proxy.accept().unwrap().0);
    let to_agent = Arc::new(UnixStream::connect(agent).unwrap());
    let sockets = (to_rank.clone(), to_agent.clone());
    std::thread::spawn(move || forward_until(&to_rank, &to_agent, |_| false));
    sockets
}

/// Passes messages on until one is to be held back. `None`: a socket was closed before that.
fn forward_until(
    from: &UnixStream,
    to: &UnixStream,
    is_held: impl Fn(&[u8]) -> bool,
) -> Option<()> {
    loop {
        let mut files = Vec::new();
        let head = receive(from, 4, &mut files)?;
        let length = u32::from_le_bytes(head[..].try_into().unwrap());
        let body = receive(from, length as usize, &mut files)?;
        if is_held(&body) {
            return Some(());
        }
        let frame = [head, body].concat();
        let files = Vec::from_iter(files.iter().map(AsFd::as_fd));
        assert_eq!(fds::send(to, &frame, &files).ok()?, frame.len());
    }
}

fn receive(socket: &UnixStream, length: usize, files: &mut Vec<OwnedFd>) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut filled = 0;
    while filled < length {
        let (count, more) =
            fds::receive(socket, &mut bytes[filled..]).ok().filter(|it| it.0 > 0)?;
        files.extend(more);
        filled += count;
    }
    Some(bytes)
}

#[test]
fn rank_whose_agent_dies_before_it_answers_joins_the_running_attempt() {
    let Some(_time) = simulated_time() else { return };
    in_each_set_up(|mut start| {
        let leader = resumed(start.config(0));
        let other = Unanswered::new(start.config(1));
        start.restart_agent_of(1, || {});
        std::thread::sleep(A_WHILE);
        save_and_close(&[leader, other.asks_again()], 2);
    });
}

#[test]
fn leader_whose_agent_dies_before_it_answers_keeps_the_attempt_that_others_have_joined() {
    let Some(_time) = simulated_time() else { return };
    in_each_set_up(|mut start| {
        let leader = Unanswered::new(start.config(0));
        let other = resumed(start.config(1));
        start.restart_agent_of(0, || {});
        std::thread::sleep(A_WHILE);
        save_and_close(&[leader.asks_again(), other], 2);
    });
}

/// The agent still knows the rank, as does a new agent that has recovered it for a live process.
#[test]
fn rank_that_asks_the_same_agent_again_gets_the_same_attempt() {
    let Some(_time) = simulated_time() else { return };
    in_each_set_up(|start| {
        let leader = resumed(start.config(0));
        save_and_close(&[leader, Unanswered::new(start.config(1)).asks_again()], 2);
    });
    in_each_set_up(|start| {
        let leader = Unanswered::new(start.config(0));
        let other = resumed(start.config(1));
        save_and_close(&[leader.asks_again(), other], 2);
    });
}

#[test]
fn rank_that_has_lost_its_answer_resumes_after_the_leader_has_closed() {
    let Some(_time) = simulated_time() else { return };
    in_each_set_up(|mut start| {
        let leader = resumed(start.config(0));
        let other = Unanswered::new(start.config(1));
        start.restart_agent_of(1, || {});
        std::thread::sleep(A_WHILE);
        close(&leader);
        close(&other.asks_again());
    });
}

#[test]
fn leader_of_a_finished_job_stays_for_a_slow_rank() {
    let Some(_time) = simulated_time() else { return };
    in_each_set_up(|start| {
        let leader = resumed(start.config(0));
        std::thread::scope(|scope| {
            scope.spawn(|| close(&leader));
            std::thread::sleep(8 * A_WHILE);
            close(&resumed(start.config(1)));
        });
    });
}

#[test]
fn leader_that_has_skipped_all_saves_without_its_agent_stays_for_a_slow_rank() {
    let Some(_time) = simulated_time() else { return };
    let train = |ckpt: &Checkpointer| expect_skips(ckpt, 2..=24);
    in_each_set_up(|mut start| {
        let leader = resumed(start.config(0));
        start.restart_agent_of(0, || {
            std::thread::sleep(A_WHILE);
            train(&leader);
        });
        std::thread::scope(|scope| {
            scope.spawn(|| close(&leader));
            std::thread::sleep(8 * A_WHILE);
            let other = resumed(start.config(1));
            train(&other);
            close(&other);
        });
    });
}

#[test]
fn nobody_waits_for_a_rank_that_has_skipped_its_last_save_and_closes_between_two_agents() {
    let Some(_time) = simulated_time() else { return };
    let mut start = Start::new(Nodes::One, Launch::WithId);
    let [leader, other] = [0, 1].map(|rank| resumed(start.config(rank)));
    start.restart_agent_of(1, || {
        std::thread::sleep(A_WHILE);
        expect_skips(&other, 2..=2);
        assert!(!other.close(Duration::ZERO, false).unwrap(), "no agent knows of the skip");
    });
    std::thread::sleep(A_WHILE);
    let decisions = start.config(1).destination.join("_decisions");
    std::thread::scope(|scope| {
        start.restart_agent_of(1, || {
            // An agent answers before it records a skip, so a kill can leave no record.
            let record = |dir: DirEntry| dir.path().join(format!("ram-{:020}", 2));
            let records = decisions.read_dir().unwrap().flatten().map(record);
            assert_eq!(records.filter(|path| std::fs::remove_file(path).is_ok()).count(), 1);
            scope.spawn(|| close(&other));
            std::thread::sleep(A_WHILE);
        });
    });
    let save = Model::at(0, &SMALL, 2).save(&leader, 2).unwrap();
    assert!(save.poll(Level::Ram, false, 3 * A_WHILE).is_err());
    close(&leader);
}

/// Such a job has started while its agent was being replaced.
#[test]
fn rank_without_an_agent_leaves_the_memory_of_a_rank_with_one_alone() {
    let Some(_time) = simulated_time() else { return };
    let places = Places::new();
    let without_agent = |rank| Config { agent: None, disk_every: 2, ..places.config_of(rank, 2) };
    let first = [0, 1].map(|rank| Checkpointer::open(without_agent(rank)).unwrap());
    for ckpt in &first {
        assert_eq!(resume(ckpt, &SMALL).unwrap(), 0);
    }
    let save = |ckpt: &Checkpointer| Model::at(ckpt.config().rank, &SMALL, 1).save(ckpt, 1);
    for save in first.each_ref().map(save) {
        wait(&save.unwrap(), Level::Ram);
    }
    drop(first);

    let _agent = Hosted::new(settings(places.ram()));
    let ranks = [without_agent(0), far(&places.destination(), places.ram(), 1, 2)].map(resumed);
    std::thread::sleep(A_WHILE);
    let has = |dir: &Path, part: &str| {
        files(dir).iter().any(|path| path.to_string_lossy().contains(part))
    };
    assert!(has(&places.destination(), "CHECKPOINT.json"), "rank 0 frees memory after a seal");
    assert!(has(places.ram(), "/rank-000001-"));
    save_and_close(&ranks, 2);
}
