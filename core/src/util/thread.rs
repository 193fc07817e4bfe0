//! Starts background threads.

use std::thread::{Builder, JoinHandle};

use crate::error::{Context, Result};

/// Starts a thread that accesses files as the same user as the calling one.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    Builder::new().name(name.into()).spawn(work).with_context(|| "start a thread".into())
}
