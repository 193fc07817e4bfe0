//! Every tier and every wrapper keeps the contract.

use std::{path::Path, sync::Arc, time::Duration};

use tierkeep::{
    testing::{
        contract,
        faulty::{Fault, Faulty},
    },
    tier::{
        Tier,
        disk::DiskTier,
        memory::{MemoryTier, budget::Budget},
        retry::{Metered, RetryTier, ThrottledTier},
    },
    util::clock::{SharedClock, SystemClock},
};

fn disk(dir: &Path) -> DiskTier {
    DiskTier::open(dir).expect("open")
}

fn memory(dir: &Path) -> MemoryTier {
    let budget = Budget::open(dir, Some(1 << 30)).expect("budget");
    MemoryTier::open(&dir.join("run-00000000"), budget).expect("open")
}

fn clock() -> SharedClock {
    Arc::new(SystemClock)
}

fn shm() -> tempfile::TempDir {
    tierkeep::testing::folders::ram()
}

fn holds(dir: &Path, open: fn(&Path) -> Box<dyn Tier>) {
    contract::holds(&|| open(dir));
}

#[test]
fn disk_passes_the_storage_contract() {
    let dir = tempfile::tempdir().expect("tempdir");
    holds(dir.path(), |dir| Box::new(disk(dir)));
}

#[test]
fn disk_on_tmpfs_passes_the_storage_contract() {
    holds(shm().path(), |dir| Box::new(disk(dir)));
}

#[test]
fn memory_passes_the_storage_contract() {
    holds(shm().path(), |dir| Box::new(memory(dir)));
}

#[test]
fn retry_throttle_and_metering_wrappers_pass_the_storage_contract() {
    holds(shm().path(), |dir| Box::new(RetryTier::new(disk(dir), clock())));
    holds(shm().path(), |dir| Box::new(ThrottledTier::new(disk(dir), 4 << 30, clock())));
    holds(shm().path(), |dir| Box::new(Metered::new(disk(dir), clock())));
}

#[test]
fn stalling_backend_passes_the_storage_contract() {
    holds(shm().path(), |dir| {
        let stall = Fault::Stalls(Duration::from_micros(50), clock());
        Box::new(Faulty::new(Arc::new(disk(dir)), stall))
    });
}

#[test]
fn retried_write_succeeds_if_the_first_try_created_the_file() {
    let dir = shm();
    for lost in 0..4 {
        let faulty = Faulty::new(Arc::new(disk(dir.path())), Fault::LosesAnswerOf(lost));
        let tier = RetryTier::new(faulty, clock());
        let name = format!("a/record-{lost}");
        let created = tierkeep::tier::create_same(&tier, &name, b"mine").expect("create");
        assert!(created, "its own record was taken for another's");
        let faulty = Faulty::new(Arc::new(disk(dir.path())), Fault::LosesAnswerOf(lost));
        let tier = RetryTier::new(faulty, clock());
        let payload = contract::Bytes(contract::pattern(9 << 20, lost));
        let name = format!("{:020}/00000001-aabbccdd/rank-000000-01020304.safetensors", lost + 1);
        tier.put(&name, &payload).map(drop).expect("its own payload was taken for another's");
    }
}

#[test]
fn bandwidth_limit_throttles_writes() {
    let dir = shm();
    let tier = ThrottledTier::new(disk(dir.path()), 16 << 20, clock());
    let start = SystemClock;
    use tierkeep::util::clock::Clock;
    let begun = start.monotonic();
    let payload = contract::Bytes(contract::pattern(8 << 20, 1));
    tier.put("00000000000000000001/00000001-aabbccdd/rank-000000-01020304.safetensors", &payload)
        .map(drop)
        .expect("put");
    // Two blocks of 4 MiB at 16 MiB/s: the second waits for the first to be paid, 0.25 s.
    assert!(start.monotonic() - begun >= Duration::from_millis(240));
}
