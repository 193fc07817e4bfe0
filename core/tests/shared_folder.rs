//! Jobs on several nodes that share only the run's folder. Each node has its own RAM directory.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tierkeep::{
    Fallback, Named, Target,
    agent::server::AgentServer,
    checkpointer::Checkpointer,
    config::Config,
    error::ErrorKind,
    ids::Rank,
    persist::save::{Level, Save},
    restore::{reader::Reader, shard::ShardReader},
    state::replicated::Rule,
    testing::hooked::{Call, Hooked, Op},
    tier::{Tier, TierKind},
};

use crate::{
    agent::world::until,
    common::{
        self, Model, SMALL, close, events, files, flip,
        gate::{Gate, broken},
        read_all, resume, wait,
    },
};

/// Two nodes and the folder that they share. Every third step goes to disk.
struct Cluster {
    folder: tempfile::TempDir,
    rams: [tempfile::TempDir; 2],
}

impl Cluster {
    fn new() -> Self {
        Self { folder: tempfile::tempdir().unwrap(), rams: [common::ram(), common::ram()] }
    }

    fn run(&self) -> PathBuf {
        self.folder.path().join("run")
    }

    /// The settings of each rank. `nodes` has the node of each rank.
    fn configs(&self, nodes: &[usize]) -> impl Iterator<Item = Config> {
        let world = u32::try_from(nodes.len()).unwrap();
        (0..).zip(nodes).map(move |(rank, node)| {
            let config = common::config(&self.run(), self.rams[*node].path(), rank, world);
            Config { agent: None, disk_every: 3, ..config }
        })
    }

    fn open(&self, nodes: &[usize]) -> Vec<Checkpointer> {
        self.open_with(nodes, |_| {})
    }

    fn open_with(&self, nodes: &[usize], change: impl Fn(&mut Config)) -> Vec<Checkpointer> {
        let open = |mut config| {
            change(&mut config);
            Checkpointer::open(config).unwrap()
        };
        self.configs(nodes).map(open).collect()
    }

    fn open_wrapped(
        &self,
        nodes: &[usize],
        wrap: impl Fn(Arc<dyn Tier>) -> Arc<dyn Tier>,
    ) -> Vec<Checkpointer> {
        // Shorter than the time for which a restore may delay copies, so that a deadlock is an error.
        let disk_wait = Duration::from_secs(30);
        let open = |config| Checkpointer::open_wrapped(Config { disk_wait, ..config }, &wrap);
        self.configs(nodes).map(|config| open(config).unwrap()).collect()
    }

    /// Runs a new job up to step `last`, and ends it as a kill does: RAM stays as it is.
    fn kill_after(&self, nodes: &[usize], last: u64) {
        let ranks = self.open(nodes);
        assert_eq!(resume_all(&ranks), 0);
        train(&ranks, 1..=last);
    }

    fn wipe(&self, node: usize) {
        tierkeep::testing::folders::remove(self.rams[node].path()).unwrap();
        std::fs::create_dir(self.rams[node].path()).unwrap();
    }

    /// The steps that have files on disk, and whether each is sealed.
    fn on_disk(&self) -> Vec<(u64, bool)> {
        let steps = Reader::open(&self.run(), None).unwrap().steps().unwrap();
        steps.iter().map(|info| (info.key.step.0, info.sealed)).collect()
    }

    /// The files in a node's RAM whose names contain all these words.
    fn in_ram(&self, node: usize, words: &[&str]) -> Vec<PathBuf> {
        let root = self.rams[node].path();
        let has_all = |path: &&PathBuf| words.iter().all(|w| path.to_string_lossy().contains(w));
        files(root).iter().filter(has_all).map(|path| root.join(path)).collect()
    }
}

/// Runs `work` on all ranks at once.
fn on_all<T: Send>(ranks: &[Checkpointer], work: impl Fn(&Checkpointer) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = ranks.iter().map(|ckpt| scope.spawn(|| work(ckpt))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// The step that all ranks resume from, with every bit checked.
fn resume_all(ranks: &[Checkpointer]) -> u64 {
    let steps = on_all(ranks, |ckpt| resume(ckpt, &SMALL).unwrap());
    assert!(steps.iter().all(|step| *step == steps[0]), "the ranks resume from {steps:?}");
    steps[0]
}

/// The shard of each rank. None has been read yet.
fn begin_all(ranks: &[Checkpointer]) -> Vec<ShardReader> {
    on_all(ranks, |ckpt| ckpt.begin(&Target::Newest.strict()).unwrap().unwrap())
}

/// A folder that takes small files, and no shard.
fn without_room(tier: Arc<dyn Tier>) -> Arc<dyn Tier> {
    Arc::new(Hooked::before(tier, |call| match (call.kind, call.op) {
        (TierKind::Disk, Op::Put) => Err(broken("no room")),
        _ => Ok(()),
    }))
}

fn save_all(ranks: &[Checkpointer], step: u64) -> Vec<Save> {
    let save = |ckpt: &Checkpointer| Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step);
    ranks.iter().map(|ckpt| save(ckpt).unwrap()).collect()
}

/// Saves each step on all ranks, and waits for the last tier that it is due for.
fn train(ranks: &[Checkpointer], steps: impl IntoIterator<Item = u64>) {
    for step in steps {
        let level = if step.is_multiple_of(3) { Level::Disk } else { Level::Ram };
        save_all(ranks, step).iter().for_each(|save| wait(save, level));
    }
}

fn assert_warned(ckpt: &Checkpointer, words: &str) {
    let events = events(ckpt);
    let is_it = |event: &String| event.starts_with("passed_over: ") && event.contains(words);
    assert!(events.iter().any(is_it), "{events:?}");
}

fn replicate_t1(config: &mut Config) {
    config.replicated = vec![Rule { pattern: "t1".into(), ranks: vec![0, 1] }];
}

#[test]
fn nodes_that_share_a_folder_write_checkpoints_and_free_their_memory() {
    let cluster = Cluster::new();
    let ranks = cluster.open_with(&[0, 0, 1, 1], |config| config.keep_last = Some(2));
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, 1..=12);
    on_all(&ranks, close);
    assert_eq!(ranks.iter().flat_map(events).collect::<Vec<_>>(), [""; 0]);
    assert_eq!(cluster.on_disk(), [(9, true), (12, true)]);
    for node in 0..2 {
        assert_eq!(cluster.in_ram(node, &["rank-"]), [] as [PathBuf; 0]);
    }
    // The disk has the newest step, so rank 0 does not wait for the others.
    for ckpt in &cluster.open(&[0, 0, 1, 1]) {
        assert_eq!(resume(ckpt, &SMALL).unwrap(), 12);
    }
}

#[test]
fn ranks_on_two_nodes_reuse_ram_buffers_without_waiting_for_each_other() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 1, 1]);
    assert_eq!(resume_all(&ranks), 0);
    on_all(&ranks, |ckpt| {
        let save = |step| Model::at(ckpt.config().rank, &SMALL, step).save(ckpt, step).unwrap();
        let saves: Vec<Save> = (1..=30).map(save).collect();
        close(ckpt);
        saves.iter().for_each(|save| wait(save, Level::Ram));
        wait(&saves[29], Level::Disk);
    });
}

#[test]
fn a_step_is_not_complete_before_the_other_node_has_saved_it() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 1]);
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, 1..=4);
    let save = save_all(&ranks[..1], 5).remove(0);
    assert!(!save.poll(Level::Ram, false, Duration::from_millis(100)).unwrap());
    drop(ranks);
    assert_eq!(resume_all(&cluster.open(&[0, 1])), 4);
}

#[test]
fn a_killed_job_resumes_from_the_ram_of_its_nodes_wherever_its_ranks_run() {
    // After step 2 the disk has no checkpoint, after step 5 an older one.
    for (nodes, last) in [([0, 0, 1, 1], 2), ([1, 1, 0, 0], 5), ([1, 0, 1, 0], 5)] {
        let cluster = Cluster::new();
        cluster.kill_after(&[0, 0, 1, 1], last);
        let ranks = cluster.open(&nodes);
        assert_eq!(resume_all(&ranks), last, "{nodes:?}");
        until("the step is on disk", || cluster.on_disk().last() == Some(&(last, true)));
        train(&ranks, last + 1..=6);
        on_all(&ranks, close);
        for node in 0..2 {
            assert_eq!(cluster.in_ram(node, &["rank-"]), [] as [PathBuf; 0], "{nodes:?}");
        }
    }
}

#[test]
fn restart_on_the_same_nodes_restores_from_ram_before_the_folder_has_the_step() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 0, 1, 1], 5);
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let ranks = cluster.open_wrapped(&[0, 0, 1, 1], |tier| gate.around(tier));
    assert_eq!(resume_all(&ranks), 5);
    assert_eq!(cluster.on_disk(), [(3, true)]);
    gate.slow.store(false, Ordering::SeqCst);
    on_all(&ranks, close);
    assert_eq!(ranks.iter().flat_map(events).collect::<Vec<_>>(), [""; 0]);
    assert_eq!(cluster.on_disk(), [(3, true), (5, true)]);
}

#[test]
fn restore_and_readers_wait_for_the_shards_of_other_nodes() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 5);
    let gate = Gate::default();
    gate.slow.store(true, Ordering::SeqCst);
    let ranks = cluster.open_wrapped(&[0, 1], |tier| gate.around(tier));
    let found = begin_all(&ranks);
    std::thread::scope(|scope| {
        for (own, ckpt) in found.iter().zip(&ranks) {
            let other = || own.find_rest(&[Rank(1 - own.rank.0)]).unwrap().remove(0);
            scope.spawn(move || read_all(&other(), &SMALL).unwrap());
            scope.spawn(|| {
                let newest = Reader::of(ckpt.tiers()).steps().unwrap().pop().unwrap();
                assert_eq!((newest.key.step.0, newest.sealed), (5, true));
            });
        }
        gate.slow.store(false, Ordering::SeqCst);
    });
}

#[test]
fn failed_copy_of_a_resumed_step_marks_no_shard_and_the_next_start_copies_first() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 5);
    let ranks = cluster.open_wrapped(&[0, 1], without_room);
    for own in begin_all(&ranks) {
        let error = own.find_rest(&[Rank(1 - own.rank.0)]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        read_all(&own, &SMALL).unwrap();
    }
    drop(ranks);
    let ranks = cluster.open(&[0, 1]);
    for own in begin_all(&ranks) {
        assert_eq!(read_all(&own, &SMALL).map(|_| own.step().0).unwrap(), 5);
    }
    assert_eq!(cluster.on_disk().last(), Some(&(5, true)));
}

#[test]
fn step_in_ram_survives_a_leader_that_dies_before_other_ranks_join() {
    for last_file in ["attempts/00000002.json", "_claims/"] {
        let cluster = Cluster::new();
        cluster.kill_after(&[0, 1], 5);
        let dies = move |call: Call<'_>| match (call.kind, call.op) {
            (TierKind::Disk, Op::Create) if call.name.starts_with(last_file) => Err(broken("dead")),
            _ => Ok(()),
        };
        let ranks = cluster.open_wrapped(&[0, 1], |tier| Arc::new(Hooked::after(tier, dies)));
        on_all(&ranks, |ckpt| resume(ckpt, &SMALL).unwrap_err());
        drop(ranks);
        assert_eq!(resume_all(&cluster.open(&[0, 1])), 5, "{last_file}");
    }
}

#[test]
fn a_step_survives_a_kill_as_soon_as_all_saves_have_returned() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 1]);
    assert_eq!(resume_all(&ranks), 0);
    for (rank, ckpt) in (0..).zip(ranks) {
        Model::at(rank, &SMALL, 1).save(&ckpt, 1).unwrap();
    }
    assert_eq!(resume_all(&cluster.open(&[0, 1])), 1);
}

#[test]
fn after_a_node_lost_its_ram_all_ranks_resume_from_disk_with_a_warning() {
    for (wiped, last, resumed) in [(&[0][..], 5, 3), (&[1], 5, 3), (&[0, 1], 5, 3), (&[1], 2, 0)] {
        let cluster = Cluster::new();
        cluster.kill_after(&[0, 1], last);
        let before = cluster.on_disk();
        wiped.iter().for_each(|node| cluster.wipe(*node));
        let ranks = cluster.open(&[0, 1]);
        assert_eq!(resume_all(&ranks), resumed, "{wiped:?}");
        assert_warned(&ranks[0], "no node of this job has the shard of rank");
        assert_eq!(cluster.on_disk(), before, "a part of the lost step was copied");
        train(&ranks, resumed + 1..=6);
    }
}

#[test]
fn interrupted_disk_write_is_finished_after_the_ranks_swap_nodes() {
    let cluster = Cluster::new();
    let gate = Gate::default();
    let open = |config: Config| {
        let is_slow = config.rank == 1;
        Checkpointer::open_wrapped(config, &|tier| if is_slow { gate.around(tier) } else { tier })
    };
    let ranks: Vec<_> = cluster.configs(&[0, 1]).map(|config| open(config).unwrap()).collect();
    assert_eq!(resume_all(&ranks), 0);
    gate.slow.store(true, Ordering::SeqCst);
    let saves = save_all(&ranks, 3);
    assert!(saves[0].poll(Level::Disk, true, Duration::from_secs(30)).unwrap());
    drop(ranks);
    cluster.wipe(0);
    let ranks = cluster.open(&[1, 0]);
    assert_eq!(resume_all(&ranks), 3);
    gate.slow.store(false, Ordering::SeqCst);
}

#[test]
fn long_term_checkpoint_with_a_shard_lost_from_ram_gives_a_warning_not_a_disk_error() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 2);
    let shard = cluster.in_ram(1, &["00000000000000000001/", "rank-000001"]);
    assert!(!shard.is_empty());
    shard.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    let ranks =
        cluster.open_with(&[0, 1], |config| (config.disk_every, config.keep_every) = (1, Some(1)));
    assert_eq!(resume_all(&ranks), 2);
    train(&ranks, [3]);
    let events: Vec<String> = ranks.iter().flat_map(events).collect();
    let is_warning = |event: &String| event.starts_with("not_kept: step 1 should stay");
    assert!(events.len() == 1 && is_warning(&events[0]), "{events:?}");
}

#[test]
fn restart_with_fewer_ram_buffers_first_writes_long_term_checkpoints_to_disk() {
    let cluster = Cluster::new();
    let ranks = cluster.open_with(&[0, 1], |config| (config.slots, config.disk_every) = (4, 100));
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, [1, 2, 4, 5]);
    drop(ranks);
    let ranks =
        cluster.open_with(&[0, 1], |config| (config.disk_every, config.keep_every) = (1, Some(1)));
    assert_eq!(resume_all(&ranks), 5);
    train(&ranks, [6]);
    assert_eq!(cluster.on_disk(), [1, 2, 4, 5, 6].map(|step| (step, true)));
    assert_eq!(cluster.in_ram(0, &[".safetensors"]).len(), ranks[0].config().slots);
}

#[test]
fn a_damaged_shard_in_ram_is_not_copied_to_disk() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 5);
    flip(&cluster.in_ram(1, &[&format!("{:020}", 5), ".safetensors"])[0], 200_000);
    let ranks = cluster.open(&[0, 1]);
    assert_eq!(resume_all(&ranks), 3);
    assert_warned(&ranks[0], "step 5");
}

#[test]
fn a_rank_that_does_not_start_is_an_error_unless_an_older_step_is_accepted() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 5);
    let ranks = cluster.open_with(&[0, 1], |c| c.attempt_wait = Duration::from_millis(50));
    let error = resume(&ranks[0], &SMALL).unwrap_err().to_string();
    assert!(error.contains("rank 1, whose node may have step 5"), "{error}");
    let found = ranks[0].begin(&Target::Newest.with(Fallback::AnyStep)).unwrap();
    assert_eq!(found.unwrap().step().0, 3);
    assert_warned(&ranks[0], "step 5");
}

#[test]
fn a_running_job_rolls_back_to_a_step_in_the_ram_of_its_nodes() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 1]);
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, 1..=5);
    let options = Target::Rollback(Named::step(4)).strict();
    on_all(&ranks, |ckpt| {
        let found = ckpt.begin(&options).unwrap().unwrap();
        assert_eq!(found.step().0, 4);
        read_all(&found, &SMALL).unwrap();
    });
    train(&ranks, 5..=6);
}

#[test]
fn a_rank_that_does_not_save_resumes_from_the_ram_of_another_node() {
    for nodes in [[0, 1], [1, 0]] {
        let cluster = Cluster::new();
        let ranks = cluster.open_with(&[0, 1], |config| config.savers = vec![0]);
        assert_eq!(resume_all(&ranks), 0);
        train(&ranks, 1..=5);
        drop(ranks);
        assert_eq!(resume_all(&cluster.open_with(&nodes, |config| config.savers = vec![0])), 5);
    }
}

#[test]
fn replicated_tensors_are_compared_between_nodes_and_restored_on_both() {
    let cluster = Cluster::new();
    let ranks = cluster.open_with(&[0, 1], replicate_t1);
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, [1]);
    let mut models = [0, 1].map(|rank| Model::at(rank, &SMALL, 2));
    models[1].train_tensor(common::REPLICATED, 7);
    for save in [0, 1].map(|rank| models[rank].save(&ranks[rank], 2).unwrap()) {
        let error = save.poll(Level::Ram, false, Duration::from_secs(30)).unwrap_err();
        assert!(error.to_string().contains("replicated tensors differ"), "{error}");
    }
    drop(ranks);
    assert_eq!(resume_all(&cluster.open_with(&[0, 1], replicate_t1)), 1);
}

#[test]
fn final_step_of_a_stopped_job_reaches_the_shared_folder() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 1]);
    assert_eq!(resume_all(&ranks), 0);
    for step in 2..=4 {
        // Only rank 1 has got the signal.
        let stops = [1, 0].map(|rank| ranks[rank].stop_requested(step, 1, rank == 1));
        assert_eq!(stops, [step == 4; 2]);
        save_all(&ranks, step);
    }
    on_all(&ranks, close);
    assert_eq!(cluster.on_disk().last(), Some(&(4, true)));
}

#[test]
fn job_on_unconnected_agents_resumes_from_ram_and_is_flushed_to_the_shared_folder() {
    let cluster = Cluster::new();
    let agents = cluster.rams.each_ref().map(|ram| {
        let (agent, listener) = AgentServer::open(common::settings(ram.path())).unwrap();
        let serving = Arc::clone(&agent);
        std::thread::spawn(move || serving.serve(&listener).unwrap());
        agent
    });
    let with_agent = |config: &mut Config| config.agent = Some(config.ram_root.join("agent.sock"));
    for (first, last) in [(1, 5), (6, 8)] {
        let ranks = cluster.open_with(&[0, 1], with_agent);
        assert_eq!(resume_all(&ranks), first - 1);
        train(&ranks, first..=last);
    }
    for agent in &agents {
        assert!(agent.drain(Duration::from_secs(30)).iter().all(|rank| rank.durable));
    }
    assert_eq!(cluster.on_disk().last(), Some(&(8, true)));
    agents.iter().for_each(|agent| agent.end());
}

#[test]
fn single_node_job_skips_the_files_that_coordinate_nodes_in_a_shared_folder() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 0]);
    assert_eq!(resume_all(&ranks), 0);
    train(&ranks, [1]);
    save_all(&ranks[1..], 2);
    let decisions = files(&cluster.run().join("_decisions"));
    let report = format!("inram-{:020}-1", 2);
    assert!(!decisions.iter().any(|p| p.ends_with(&report) || p.ends_with("nodes")));
}

#[test]
fn all_ranks_raise_the_startup_error_of_rank_0_once() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 3);
    let ranks =
        cluster.open_with(&[0, 1], |config| config.attempt_id = Some(tierkeep::ids::Id([7; 16])));
    let without_restore = Target::New.strict();
    for error in on_all(&ranks, |ckpt| ckpt.begin(&without_restore).map(drop).unwrap_err()) {
        assert!(error.chain().contains("already has checkpoints"), "{}", error.chain());
    }
    assert_eq!(resume_all(&ranks), 3);
}

#[test]
fn ranks_of_a_node_write_one_shared_progress_file_without_waiting_for_a_late_rank() {
    let cluster = Cluster::new();
    let ranks = cluster.open(&[0, 0, 1, 1, 1]);
    assert_eq!(resume_all(&ranks), 0);
    let saves = save_all(&ranks[..4], 1);
    let reports = || {
        let attempt =
            cluster.run().join("_decisions").join(ranks[0].attempt().unwrap().attempt.dir());
        let names = std::fs::read_dir(attempt).unwrap().map(|it| it.unwrap().file_name());
        let of = |name: std::ffi::OsString| {
            Some(name.to_str()?.strip_prefix("inram-")?[21..].to_owned())
        };
        names.filter_map(of).collect::<std::collections::BTreeSet<_>>()
    };
    assert!(reports().contains("0-1"), "{:?}", reports());
    until("the second node reports without rank 4", || reports().contains("2-3"));
    save_all(&ranks[4..], 1).iter().chain(&saves).for_each(|save| wait(save, Level::Ram));
}

#[test]
fn step_that_was_deleted_from_a_shared_folder_stays_deleted() {
    for (last, resumed) in [(6, 3), (7, 7)] {
        let cluster = Cluster::new();
        cluster.kill_after(&[0, 1], last);
        tierkeep::testing::folders::remove(cluster.run().join(format!("{:020}", 6))).unwrap();
        let ranks = cluster.open(&[0, 1]);
        assert_eq!(resume_all(&ranks), resumed);
        assert!(events(&ranks[0]).concat().contains("deleted_step: step 6"));
        on_all(&ranks, close);
        assert!(cluster.on_disk().iter().all(|(step, _)| *step != 6));
    }
}

/// Stores the step that a dead job has left in the RAM of `node`. `meanwhile` runs before the first copy.
fn store_last_step(cluster: &Cluster, node: usize, meanwhile: impl Fn()) -> tierkeep::Result<()> {
    let config = cluster.configs(&[node]).next().unwrap();
    tierkeep::store_last_step(&config, &|_| meanwhile())
}

#[test]
fn two_nodes_finish_the_last_step_of_a_dead_job_in_any_order() {
    for at_once in [false, true] {
        let cluster = Cluster::new();
        cluster.kill_after(&[0, 1], 5);
        let other = || store_last_step(&cluster, 1, || ()).unwrap();
        store_last_step(&cluster, 0, || at_once.then(other).unwrap_or(())).unwrap();
        assert_eq!(cluster.on_disk(), [(3, true), (5, at_once)]);
        other();
        (0..2).for_each(|node| cluster.wipe(node));
        assert_eq!(resume_all(&cluster.open(&[0, 1])), 5);
    }
}

#[test]
fn last_step_of_a_dead_job_gets_no_seal_if_its_memory_vanishes() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 1], 5);
    store_last_step(&cluster, 0, || ()).unwrap();
    let error = store_last_step(&cluster, 1, || cluster.wipe(1)).unwrap_err();
    assert!(error.chain().contains("step 5"), "{}", error.chain());
    assert_eq!(cluster.on_disk(), [(3, true), (5, false)]);
    assert_eq!(resume_all(&cluster.open(&[0, 1])), 3);
}

#[test]
fn last_step_of_a_dead_job_is_not_stored_after_a_rollback() {
    let cluster = Cluster::new();
    cluster.kill_after(&[0, 0], 5);
    let roll_back = || {
        let request = Target::Rollback(Named::step(3)).strict();
        on_all(&cluster.open(&[1, 1]), |ckpt| drop(ckpt.begin(&request).unwrap()));
    };
    store_last_step(&cluster, 0, roll_back).unwrap();
    assert_eq!(cluster.on_disk(), [(3, true)]);
}
