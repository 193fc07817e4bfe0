//! One start of a training job: a process for each rank, with a `Checkpointer` and the default settings.

use std::time::Duration;

use tierkeep::{Config, StartOptions, checkpointer::Checkpointer, ids::Id, persist::save::Level};

use crate::{
    cluster::Cluster,
    common::{self, Model},
    os::{
        self,
        process::{self, Pending, Process},
    },
};

/// The tensors of a rank, in bytes.
pub const SIZES: [usize; 2] = [3000, 13];

/// The result of a call on one rank. An error is its message.
pub type Outcome<T> = Result<T, String>;

pub struct Rank {
    pub number: u32,
    pub node: usize,
    pub trainer: Process<Outcome<Checkpointer>>,
}

pub struct Job {
    pub ranks: Vec<Rank>,
}

/// A call that has begun on all ranks.
pub struct Calls<T>(Vec<Pending<Outcome<T>>>);

impl<T> Calls<T> {
    pub fn within(self, time: Duration) -> Vec<Outcome<T>> {
        let deadline = os::now() + time;
        let result = |call: Pending<_>| call.until(deadline).unwrap_or(Err("no answer".into()));
        self.0.into_iter().map(result).collect()
    }
}

impl Job {
    /// Starts these ranks, each on its node, of a job that has `world` ranks.
    pub fn launch(
        cluster: &Cluster,
        ranks: impl IntoIterator<Item = (u32, usize)>,
        world: u32,
        configure: impl Fn(&mut Config),
    ) -> Self {
        let attempt_id = Some(Id::random().unwrap());
        let launch = |(number, node)| {
            let mut config = Config {
                agent: Some(cluster.ram(node).join("agent.sock")),
                ram_root: cluster.ram(node),
                rank: number,
                world,
                savers: (0..world).collect(),
                attempt_id,
                never_skips: true,
                ..Config::new(&cluster.destination(node)).unwrap()
            };
            configure(&mut config);
            let trainer =
                Process::spawn(node, || Checkpointer::open(config).map_err(|e| e.chain()));
            Rank { number, node, trainer }
        };
        Self { ranks: ranks.into_iter().map(launch).collect() }
    }

    fn each<T: Send + 'static>(
        &self,
        work: impl Fn(&Checkpointer) -> tierkeep::Result<T> + Copy + Send + 'static,
    ) -> Calls<T> {
        let work = move |ckpt: &Outcome<Checkpointer>| work(ckpt.as_ref()?).map_err(|e| e.chain());
        Calls(self.ranks.iter().map(|rank| rank.trainer.call(work)).collect())
    }

    /// Restores, and checks every bit. Each rank returns its step.
    pub fn resume(&self, accept_older: bool) -> Calls<u64> {
        self.begin(accept_older, false)
    }

    /// The same, or with `fresh` a start at step 0.
    pub fn begin(&self, accept_older: bool, fresh: bool) -> Calls<u64> {
        self.each(move |ckpt| {
            let mut how = StartOptions { fresh, ..StartOptions::default() };
            how.wish.accept_older = accept_older;
            let Some(found) = ckpt.begin(&how)? else { return Ok(0) };
            common::read_whole(&found, &SIZES).map(|_| found.step().0)
        })
    }

    /// Saves a step. Each rank returns whether it was told within `time` that the step has reached `level`.
    pub fn save(&self, step: u64, level: Level, time: Duration) -> Calls<bool> {
        self.each(move |ckpt| {
            os::sleep(Duration::from_micros(os::below(1000) as u64));
            Model::at(ckpt.config().rank, &SIZES, step).save(ckpt, step)?.poll(level, false, time)
        })
    }

    /// What the ranks have reported since the last call.
    pub fn events(&self) -> Vec<String> {
        let all = self.each(|ckpt| Ok(common::events(ckpt))).within(Duration::from_millis(1));
        all.into_iter().flatten().flatten().collect()
    }

    pub fn is_whole(&self) -> bool {
        self.ranks.iter().all(|rank| !process::is_dead(rank.trainer.pid))
    }

    /// SIGKILL for the ranks on these nodes.
    pub fn kill_on(&self, is_reached: impl Fn(usize) -> bool) {
        let reached = self.ranks.iter().filter(|rank| is_reached(rank.node));
        process::kill(&reached.map(|rank| rank.trainer.pid).collect::<Vec<_>>());
    }

    pub fn kill(&self) {
        self.kill_on(|_| true);
    }
}
