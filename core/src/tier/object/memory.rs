//! Keeps the uploads of all ranks of this process within their memory limit.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::limits::Limits;
use crate::util::notify::locked;

/// The semaphore counts in these units.
const UNIT: u64 = 64 << 10;

fn upload_units() -> u64 {
    (Limits::get().upload_bytes() / UNIT).max(2)
}

static UPLOADS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(upload_units() as usize));
static BUCKETS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Memory that a request may hold until this value is dropped.
pub(super) struct Room {
    _of_bucket: Option<OwnedSemaphorePermit>,
    _of_all: Option<SemaphorePermit<'static>>,
}

/// Waits until a request of an upload to `bucket` may hold `bytes`. A request that needs more than the limit
/// waits until it is alone.
pub(super) async fn room_to_upload(bucket: &str, bytes: u64) -> Room {
    // A bucket that does not answer must leave room for the others.
    let bucket_units = upload_units() * 3 / 4;
    let units = bytes.div_ceil(UNIT).min(bucket_units);
    let units = u32::try_from(units).unwrap_or(u32::MAX);
    let of_bucket = locked(&BUCKETS)
        .entry(bucket.into())
        .or_insert_with(|| Arc::new(Semaphore::new(bucket_units as usize)))
        .clone();
    // The semaphores are never closed.
    Room {
        _of_bucket: of_bucket.acquire_many_owned(units).await.ok(),
        _of_all: UPLOADS.acquire_many(units).await.ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tier::object::{
        limits::{BUFFER_BYTES, OTHER_BYTES},
        runtime::{wait, wait_within},
    };

    #[test]
    fn unresponsive_bucket_leaves_upload_memory_for_other_buckets() {
        let soon = |bucket, bytes| {
            wait_within(Duration::from_millis(200), room_to_upload(bucket, bytes)).is_some()
        };
        let stuck = wait(room_to_upload("stuck", 1 << 40));
        assert!(!soon("stuck", 1));
        assert!(soon("well", 20 << 20));
        drop(stuck);
        assert!(soon("stuck", 1));
    }

    #[test]
    fn helm_chart_matches_the_memory_use_of_the_agent() {
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../charts/tierkeep/templates/_helpers.tpl");
        let chart = std::fs::read_to_string(path).expect("the chart");
        let sum = (BUFFER_BYTES + OTHER_BYTES) >> 20;
        assert!(chart.contains(&format!("(add {sum} (div")), "not {sum} MiB");
    }
}
