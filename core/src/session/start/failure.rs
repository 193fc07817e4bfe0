//! Passes the error of the leader's start to the ranks that share its directory, so that they do not wait for
//! a record that will not come. With agents that gossip, a notice does that.
//!
//! # Invariants
//!
//! - Only ranks with the id of that start raise the error, and each only once: they may all try again.

use tierkeep_proto::trainer::Failure;

use super::rescue::messages;
use crate::{
    cluster::convert,
    error::{Error, Result},
    ids::Id,
    session::context::RankStorage,
    util::{
        lock::{is_held, start_lock_path},
        notify::locked,
    },
};

const FAILED: &str = "failed-";
const WAITS: &str = "waits-";

fn applies(storage: &RankStorage) -> bool {
    storage.peers.is_none() && storage.config.attempt_id.is_some() && !storage.config.is_lone()
}

/// For the leader: runs `start`, and records its error in place of earlier ones.
pub(super) fn recording<T>(storage: &RankStorage, start: impl FnOnce() -> Result<T>) -> Result<T> {
    if !applies(storage) {
        return start();
    }
    let messages = messages(storage);
    for name in messages.names(FAILED).unwrap_or_default() {
        let _ = messages.forget(&name);
    }
    let result = start().inspect_err(|e| {
        let text = format!("{} {:.900}", convert::failure(e).kind, e.chain());
        let record = |id| messages.record(&format!("{FAILED}{}-{id}", storage.start), &text);
        let _ = Id::random().and_then(record); // Else the ranks wait until their deadline.
    });
    let _ = messages.forget(&format!("{WAITS}{}", storage.start));
    result
}

/// For another rank: fails with that error.
pub(super) fn check(storage: &RankStorage) -> Result<()> {
    if !applies(storage) {
        return Ok(());
    }
    let messages = messages(storage);
    if let Some(name) = messages.names(&format!("{FAILED}{}", storage.start))?.pop()
        && locked(&storage.raised_failure).replace(name.clone()).as_ref() != Some(&name)
        && let Some((kind, why)) = messages.get(&name)?.unwrap_or_default().split_once(' ')
    {
        let kind =
            convert::error(Failure { kind: kind.parse().unwrap_or(0), ..Failure::default() })
                .kind();
        let message = format!("rank {} could not start: {why}", storage.config.leader());
        return Err(Error::Shared { kind, message });
    }
    Ok(())
}

/// For the leader: lets the ranks wait for as long as its start takes.
pub(super) fn record_wait(storage: &RankStorage) {
    if applies(storage) {
        let _ = messages(storage).record(&format!("{WAITS}{}", storage.start), "yes");
    }
}

/// For another rank: whether a live leader has recorded that.
pub(super) fn leader_waits(storage: &RankStorage) -> bool {
    applies(storage)
        && matches!(messages(storage).get(&format!("{WAITS}{}", storage.start)), Ok(Some(_)))
        && matches!(is_held(&start_lock_path(&storage.config.home(), &storage.start)), Ok(true))
}
