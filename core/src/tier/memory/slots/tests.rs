//! Tests of the pool of slots.

use super::*;
use crate::{ids::Step, tier::memory::MemoryTier};

#[test]
fn refetched_shard_replaces_the_first_copy() {
    let dir = crate::testing::folders::ram();
    let budget = Budget::open(dir.path(), Some(1 << 30)).expect("a budget");
    let tier = Arc::new(MemoryTier::open(dir.path(), budget.clone()).expect("a tier"));
    let root = dir.path().to_owned();
    let pool = SlotPool::new(tier, root, Rank(0), 2, budget, Arc::default(), false);
    let attempt = AttemptDir::parse("00000001-0a0a0a0a").expect("an attempt");
    let key = CheckpointKey { step: Step(5), attempt };
    for _ in 0..3 {
        let slot = pool.acquire(4096, Memory::AsWritten, &|held| *held != key);
        pool.hold(slot.expect("memory").expect("a slot that is free"), key.clone());
    }
    assert_eq!(pool.holds(), [key]);
}
