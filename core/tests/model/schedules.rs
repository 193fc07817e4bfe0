//! shuttle chooses which thread goes on at each operation of a tier, and at each question that the pool of
//! slots asks its caller. The code under test is the product's, on real files in RAM. A failure prints the
//! schedule that repeats it.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use shuttle::thread::{self, JoinHandle};
use tierkeep::{
    Tier,
    catalog::{
        commit::{Gathered, TierListing, gather, publish_shard},
        retention::{Grace, Victim, collect},
    },
    format::{
        manifest::ShardManifest,
        paths::{AttemptDir, CheckpointKey},
    },
    ids::{Rank, Step},
    testing::{contract::Bytes, hooked::Hooked},
    tier::{
        disk::DiskTier,
        memory::{
            MemoryTier,
            budget::Budget,
            slots::{Memory, SlotPool},
        },
        read_manifest,
    },
};

use crate::{common, model::cases};

/// Calls `test` with random schedules, and with those that PCT takes to find bugs of few preemptions.
fn explore(test: impl Fn() + Clone + Send + Sync + 'static) {
    let count = 30 * cases() as usize;
    let mut config = shuttle::Config::new();
    config.stack_size = 1 << 20;
    let seed = common::trials::seed();
    let random = shuttle::scheduler::RandomScheduler::new_from_seed(seed, count);
    shuttle::Runner::new(random, config.clone()).run(test.clone());
    shuttle::Runner::new(shuttle::scheduler::PctScheduler::new_from_seed(seed, 3, count), config)
        .run(test);
}

/// Lets another thread go on. Unlike `yield_now`, it leaves the priorities of PCT alone.
fn switch() {
    thread::sleep(std::time::Duration::ZERO);
}

fn switching(tier: Arc<dyn Tier>) -> Arc<dyn Tier> {
    Arc::new(Hooked::before(tier, |_| {
        switch();
        Ok(())
    }))
}

fn join<T>(threads: Vec<JoinHandle<T>>) -> Vec<T> {
    threads.into_iter().map(|thread| thread.join().unwrap()).collect()
}

// -- seals -----------------------------------------------------------------------------------------------

const RANKS: [u32; 2] = [0, 1];

struct Shard {
    manifest: ShardManifest,
    bytes: Vec<u8>,
    payload: Bytes,
}

/// The shards of a checkpoint that real ranks have saved.
fn shards() -> Arc<Vec<Shard>> {
    let run = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../python/tests/golden/format1/two");
    let attempt = AttemptDir::parse("00000001-55555555").unwrap();
    let key = CheckpointKey { step: Step(2), attempt };
    let shard = |rank| {
        let (manifest, bytes) =
            read_manifest(&DiskTier::reader(&run), &key, Rank(rank), None).unwrap();
        let payload = Bytes(std::fs::read(run.join(key.file(&manifest.payload.file))).unwrap());
        Shard { manifest, bytes, payload }
    };
    Arc::new(RANKS.map(shard).into())
}

fn publish(tier: &dyn Tier, shard: &Shard) {
    let identity = &shard.manifest.identity;
    let name = identity.key().file(&identity.payload_name());
    let receipt = tier.put(&name, &shard.payload).unwrap();
    publish_shard(tier, identity, &shard.bytes, receipt).unwrap();
}

/// Whether this thread has sealed the checkpoint.
fn seal(tier: &dyn Tier, key: &CheckpointKey) -> tierkeep::Result<bool> {
    match gather(tier, key, &RANKS)? {
        Gathered::Complete(complete) => complete.seal(tier).map(|_| true),
        _ => Ok(false),
    }
}

/// A seal without a tombstone promises every manifest and payload.
fn seal_is_true(tier: &dyn Tier, key: &CheckpointKey) {
    let files = TierListing::of(tier, key).unwrap();
    let is_complete = files.manifests.len() == RANKS.len() && files.payloads.len() == RANKS.len();
    assert!(!files.sealed || files.deleted || is_complete, "{files:?}");
}

/// A disk that checks the seal before each operation, as if the machine died there.
fn watched(dir: &std::path::Path, key: &CheckpointKey) -> Arc<dyn Tier> {
    let plain: Arc<dyn Tier> = Arc::new(DiskTier::open(dir).unwrap());
    let seen = plain.clone();
    let key = key.clone();
    switching(Arc::new(Hooked::after(plain, move |_| {
        seal_is_true(&*seen, &key);
        Ok(())
    })))
}

#[test]
fn step_is_committed_once_all_shards_exist_in_any_thread_interleaving() {
    let shards = shards();
    explore(move || {
        let dir = common::ram();
        let key = shards[0].manifest.identity.key();
        let tier = watched(dir.path(), &key);
        let rank = |rank: u32| {
            let tier = tier.clone();
            let key = key.clone();
            let shards = shards.clone();
            thread::spawn(move || {
                publish(&*tier, &shards[rank as usize]);
                seal(&*tier, &key).unwrap()
            })
        };
        assert!(join(RANKS.map(rank).into()).contains(&true), "nobody has sealed");
    });
}

#[test]
fn late_commit_never_revives_a_deleted_step_in_any_thread_interleaving() {
    let shards = shards();
    explore(move || {
        let dir = common::ram();
        let key = shards[0].manifest.identity.key();
        let tier = switching(Arc::new(DiskTier::open(dir.path()).unwrap()));
        shards.iter().for_each(|shard| publish(&*tier, shard));
        let sealing = {
            let tier = tier.clone();
            let key = key.clone();
            thread::spawn(move || drop(seal(&*tier, &key))) // It may learn of the deletion.
        };
        let victim =
            Victim { key: key.clone(), why: "a newer step is sealed".into(), is_begun: false };
        collect(&*tier, &[victim], 1, Grace::default()).unwrap();
        sealing.join().unwrap();
        assert!(!TierListing::of(&*tier, &key).unwrap().sealed);
    });
}

// -- slots -----------------------------------------------------------------------------------------------

#[test]
fn ram_buffer_has_one_writer_and_is_kept_while_needed_in_any_interleaving() {
    const NEEDED: Step = Step(1);
    explore(|| {
        let dir = common::ram();
        let budget = Budget::open(dir.path(), Some(1 << 30)).unwrap();
        let tier = switching(Arc::new(MemoryTier::open(dir.path(), budget.clone()).unwrap()));
        let pool =
            SlotPool::new(tier, dir.path().into(), Rank(0), 3, budget, Arc::default(), false);
        let filling = Arc::new(Mutex::new(BTreeSet::new()));
        let key =
            |step| CheckpointKey { step, attempt: AttemptDir::parse("00000001-0a0a0a0a").unwrap() };
        // Every third save is given up while it fills its slot.
        let save = move |pool: &Arc<SlotPool>, step: u64| {
            let may_go = |held: &CheckpointKey| {
                switch();
                held.step != NEEDED
            };
            let Some(guard) = pool.acquire(4096, Memory::AsWritten, &may_go).unwrap() else {
                return;
            };
            let inode = guard.slot().inode();
            assert!(filling.lock().unwrap().insert(inode), "two saves fill one slot");
            switch();
            assert!(
                !pool.holds().iter().any(|key| pool.has(inode, key)),
                "a reader finds this slot"
            );
            filling.lock().unwrap().remove(&inode);
            if !step.is_multiple_of(3) {
                pool.hold(guard, key(Step(step)));
            }
        };
        save(&pool, NEEDED.0);
        let needed = pool.find(&key(NEEDED)).unwrap().inode();
        let saver = |first: u64| {
            let pool = pool.clone();
            let save = save.clone();
            thread::spawn(move || (first..first + 3).for_each(|step| save(&pool, step)))
        };
        join([10, 20, 30].map(saver).into());
        assert!(pool.has(needed, &key(NEEDED)));
        // No slot has stayed busy, and none was made beyond the three.
        let all = [(); 4].map(|()| pool.acquire(4096, Memory::AsWritten, &|_| true).unwrap());
        assert_eq!(all.iter().flatten().count(), 3);
    });
}
