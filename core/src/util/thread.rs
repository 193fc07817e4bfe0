//! Starts threads. Each accesses files as the same user as the thread that starts it.
//!
//! The standard library's code for starting a thread is large, and is compiled again for each type of
//! closure. These functions pass it trait objects.

use std::thread::{Builder, JoinHandle};

use crate::error::{Context, Result};

/// Starts a background thread.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    try_spawn(name, work).with_context(|| "start a thread".into())
}

/// As [`spawn`], for callers that word the error themselves.
pub(crate) fn try_spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<JoinHandle<T>> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    Builder::new().name(name.into()).spawn(work)
}

/// Calls `work` on `threads` threads at once, the calling one included, and waits for all of them. If the
/// system refuses to start more threads, fewer run. A panic continues on the calling thread.
pub(crate) fn share(name: &str, threads: usize, work: &(dyn Fn() + Sync)) {
    std::thread::scope(|scope| {
        let helpers: Vec<_> = (1..threads)
            .map_while(|_| Builder::new().name(name.into()).spawn_scoped(scope, work).ok())
            .collect();
        work();
        for helper in helpers {
            helper.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        }
    });
}
