//! The async runtime for requests to object storage, separate from those of the training and the agent, and
//! functions that let blocking threads wait for it.
//!
//! Requests are signed with the credentials of this process. Credential files, such as profiles
//! and tokens of workload identities, are read with this process's own permissions, whichever user
//! an agent's thread acts for.

use std::{future::Future, sync::LazyLock, time::Duration};

use tokio::runtime::{Builder, Runtime};

use super::limits::Limits;
use crate::util::sys::ProcessUserGuard;

static HANDS: LazyLock<Runtime> = LazyLock::new(|| {
    // If two crypto providers are compiled in and none is installed, rustls panics at the first connection.
    // The call fails if the program has installed one already, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let built = Builder::new_multi_thread()
        .worker_threads(Limits::get().threads)
        .thread_name("tierkeep-object")
        .on_thread_start(|| std::mem::forget(ProcessUserGuard::begin()))
        .enable_all()
        .build();
    match built {
        Ok(runtime) => runtime,
        // The process has no threads or file descriptors left, so nothing else would work either.
        Err(e) => panic!("could not start the threads for object storage: {e}"),
    }
});

/// The runtime for object storage.
pub(super) fn hands() -> &'static Runtime {
    &HANDS
}

/// Runs `work` to its end, and blocks the calling thread meanwhile.
pub(super) fn wait<T>(work: impl Future<Output = T>) -> T {
    let _credentials = ProcessUserGuard::begin();
    HANDS.block_on(work)
}

/// Same as [`wait`], but returns `None` if `work` takes longer than `limit`.
pub(super) fn wait_within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let _credentials = ProcessUserGuard::begin();
    HANDS.block_on(async { tokio::time::timeout(limit, work).await.ok() })
}
