//! One start of a training job: a process for each rank, with a `Checkpointer`.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use tierkeep::{
    Config, Fallback, Request, Target,
    checkpointer::Checkpointer,
    error::Hint,
    ids::{self, Id},
    persist::save::{Level, Save},
    restore::shard::ShardReader,
    util::events::Event,
};

use crate::{
    cluster::{Agents, Cluster},
    common::{self, Model},
    os::{
        self,
        process::{self, Pending, Process},
    },
};

/// The metric of `keep_best`.
pub const METRIC: &str = "loss";

/// The error of a rank that is dead or hangs.
pub const NO_ANSWER: &str = "no answer";

/// The result of a call on one rank. An error is its message.
pub type Outcome<T> = Result<T, String>;

type SaveHook = Box<dyn Fn(&Job) + Send + Sync>;

/// Lets a test of the simulation itself cause a violation.
pub static BEFORE_SAVE: OnceLock<SaveHook> = OnceLock::new();

pub struct Rank {
    pub number: u32,
    pub node: usize,
    pub trainer: Process<Outcome<Checkpointer>>,
    /// The size of its state.
    pub bytes: usize,
    is_strict: bool,
    last_save: Arc<Mutex<Option<Save>>>,
}

pub struct Job {
    cluster: &'static Cluster,
    /// The settings of all ranks.
    pub config: Config,
    /// It passes `accept_older=False`, unless the options of a start accept older steps.
    pub is_strict: bool,
    /// The other ranks report the negative of rank 0's loss.
    pub has_loss_by_rank: bool,
    /// The tag of the next save.
    pub tag: Option<&'static str>,
    /// The user has set `slots`, so the ranks get no further ones.
    pub has_fixed_slots: bool,
    shard_bytes: usize,
    pub ranks: Vec<Rank>,
}

/// A call that has begun on all ranks.
pub struct Calls<T>(pub Vec<Pending<Outcome<T>>>);

impl<T> Calls<T> {
    pub fn within(self, time: Duration) -> Vec<Outcome<T>> {
        let deadline = os::now() + time;
        let result = |call: Pending<_>| call.until(deadline).unwrap_or(Err(NO_ANSWER.into()));
        self.0.into_iter().map(result).collect()
    }
}

/// An error as the user reads it: Python and the command add the option that its hint stands for.
fn message(error: &tierkeep::Error) -> String {
    match error.hint() {
        Some(Hint::AcceptOlder) => error.chain() + " (accept_older, TIERKEEP_ACCEPT_OLDER)",
        _ => error.chain(),
    }
}

/// The tensors of a state with so many bytes.
fn sizes(bytes: usize) -> [usize; 2] {
    [bytes - 13, 13]
}

/// Reads a shard and checks every bit.
pub fn read(shard: &ShardReader) -> tierkeep::Result<()> {
    let bytes = shard.tensors().map(|tensor| tensor.shape[0] as usize).sum();
    common::read_all(shard, &sizes(bytes)).map(drop)
}

impl Rank {
    pub fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Checkpointer) -> tierkeep::Result<T> + Send + 'static,
    ) -> Pending<Outcome<T>> {
        self.trainer.call(|ckpt| work(ckpt.as_ref()?).map_err(|e| message(&e)))
    }

    pub fn last_save(&self) -> Save {
        self.last_save.lock().unwrap().clone().expect("a save")
    }

    /// Restores, allocates the slots and returns the step. A smaller job reads all shards.
    pub fn begin(&self, mut options: Request) -> Pending<Outcome<u64>> {
        let bytes = self.bytes;
        if !self.is_strict {
            options.fallback = options.fallback.max(Fallback::Automatic);
        }
        self.call(move |ckpt| {
            let &Config { rank, world, .. } = ckpt.config();
            let mut step = 0;
            if let Some(found) = ckpt.begin(&options)? {
                read(&found)?;
                let saved = found.manifest().identity.savers.len() as u32;
                for other in (rank + world..saved).step_by(world as usize) {
                    found.find_rest(&[ids::Rank(other)])?.iter().try_for_each(read)?;
                }
                step = found.step().0;
            }
            ckpt.prepare(&Model::new(rank, &sizes(bytes)).state(0).tensors).map(|()| step)
        })
    }
}

impl Job {
    /// A job of `world` ranks with the default settings. No rank runs yet.
    pub fn new(cluster: &'static Cluster, run: &str, world: u32, shard_bytes: usize) -> Self {
        let config = Config {
            world,
            savers: (0..world).collect(),
            attempt_id: Some(Id::random().unwrap()),
            never_skips: true,
            ..Config::new(&cluster.destination(0, run)).unwrap()
        };
        Self {
            cluster,
            config,
            is_strict: false,
            has_loss_by_rank: false,
            tag: None,
            has_fixed_slots: false,
            shard_bytes,
            ranks: Vec::new(),
        }
    }

    /// The settings of a rank on a node.
    pub fn config_of(&self, number: u32, node: usize) -> Config {
        let has_agent = self.cluster.state().agents != Agents::None;
        let run = self.config.destination.file_name().unwrap();
        Config {
            destination: self.cluster.destination(node, run),
            agent: has_agent.then(|| self.cluster.ram(node).join("agent.sock")),
            ram_root: self.cluster.ram(node),
            rank: number,
            ..self.config.clone()
        }
    }

    /// Starts a rank on a node.
    pub fn add(&mut self, number: u32, node: usize) -> &Rank {
        let mut config = self.config_of(number, node);
        config.allows_extra_slots = config.slots > 1 && !self.has_fixed_slots;
        let open = || Checkpointer::open(config).map_err(|e| e.chain());
        let trainer = Process::spawn(node, open);
        let bytes = self.shard_bytes;
        let last_save = Arc::default();
        self.ranks.push(Rank {
            number,
            node,
            trainer,
            bytes,
            is_strict: self.is_strict,
            last_save,
        });
        self.ranks.last().unwrap()
    }

    pub fn each<T: Send + 'static>(
        &self,
        work: impl Fn(&Checkpointer) -> tierkeep::Result<T> + Copy + Send + 'static,
    ) -> Calls<T> {
        Calls(self.ranks.iter().map(|rank| rank.call(work)).collect())
    }

    pub fn resume(&self) -> Calls<u64> {
        Calls(self.ranks.iter().map(|rank| rank.begin(Target::Newest.strict())).collect())
    }

    /// Saves a step. Each rank returns whether the step has reached `level` within `time`.
    pub fn save(&self, step: u64, loss: Option<f64>, level: Level, time: Duration) -> Calls<bool> {
        if let Some(hook) = BEFORE_SAVE.get() {
            hook(self);
        }
        let save = |rank: &Rank| {
            let number = rank.number;
            let bytes = rank.bytes;
            let last_save = rank.last_save.clone();
            let tag = self.tag;
            let loss = loss.map(|it| if self.has_loss_by_rank && number > 0 { -it } else { it });
            rank.call(move |ckpt| {
                os::sleep(Duration::from_micros(os::below(1000) as u64));
                let model = Model::at(number, &sizes(bytes), step);
                let mut request = model.request(step);
                request.meta.metrics.extend(loss.map(|loss| (METRIC.into(), loss)));
                request.meta.tags.extend(tag.map(String::from));
                // SAFETY: without `overlap`, the model is read only during the call.
                let save = unsafe { ckpt.save(request) }?;
                *last_save.lock().unwrap() = Some(save.clone());
                save.poll(level, false, time)
            })
        };
        Calls(self.ranks.iter().map(save).collect())
    }

    /// Waits for another level of the last save.
    pub fn wait(&self, level: Level, time: Duration) -> Calls<bool> {
        let wait = |rank: &Rank| {
            let save = rank.last_save();
            rank.call(move |_| save.poll(level, false, time))
        };
        Calls(self.ranks.iter().map(wait).collect())
    }

    /// Pins a step on all ranks, or `only` on one.
    pub fn pin(&self, step: u64, only: Option<u32>) -> Calls<()> {
        let ranks = self.ranks.iter().filter(|rank| only.is_none_or(|one| one == rank.number));
        Calls(ranks.map(|rank| rank.call(move |ckpt| ckpt.pin(step, true))).collect())
    }

    /// Each rank returns whether it has closed within `time`.
    pub fn close(&self, time: Duration) -> Calls<bool> {
        self.each(move |ckpt| ckpt.close(time, false))
    }

    /// What each rank has reported since the last call.
    pub fn events(&self) -> Vec<Vec<Event>> {
        let take = |ckpt: &Checkpointer| {
            Ok(std::iter::from_fn(|| ckpt.event_log().next(Duration::ZERO).ok()?).collect())
        };
        let all = self.each(take).within(Duration::from_millis(1));
        all.into_iter().map(Result::unwrap_or_default).collect()
    }

    /// Whether it has ranks, and all are alive.
    pub fn is_alive(&self) -> bool {
        !self.ranks.is_empty() && self.ranks.iter().all(|rank| !process::is_dead(rank.trainer.pid))
    }

    /// SIGKILL for some ranks.
    pub fn kill_if(&self, is_reached: impl Fn(&Rank) -> bool) {
        let reached = self.ranks.iter().filter(|rank| is_reached(rank));
        process::kill(&reached.map(|rank| rank.trainer.pid).collect::<Vec<_>>());
    }

    pub fn kill(&self) {
        self.kill_if(|_| true);
    }
}
