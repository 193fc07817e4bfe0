//! Passes the error of the leader's start to the other ranks, so that they do not wait for a record that will
//! not come: through their shared directory, or by a notice if the agents gossip.
//!
//! # Invariants
//!
//! - Only ranks with the id of that start raise the error, and each only once: they may all try again.

use tierkeep_proto::trainer::Failure;

use super::rescue::{decisions_of, messages};
use crate::{
    catalog::attempt::{Attempts, is_claimed},
    cluster::{Peers, convert, notice::Notice},
    config::Config,
    error::{Error, Result, advice::Remedy},
    ids::{Id, Rank},
    session::context::RankStorage,
    util::{
        lock::{is_held, start_lock_path},
        notify::locked,
    },
};

const FAILED: &str = "failed-";
/// The remedies of that error. They have a record of their own, because a record holds less than 1 KiB.
const REMEDIES: &str = "remedies-";
const WAITS: &str = "waits-";

fn applies(storage: &RankStorage) -> bool {
    storage.peers.is_none() && storage.config.attempt_id.is_some() && !storage.config.is_lone()
}

/// For the leader: runs `start`, and reports its error in place of earlier ones.
pub(super) fn recording<T>(storage: &RankStorage, start: impl FnOnce() -> Result<T>) -> Result<T> {
    let forget = |prefix| {
        let Some(messages) = applies(storage).then(|| messages(&storage.config)) else { return };
        for name in messages.names(prefix).unwrap_or_default() {
            let _ = messages.forget(&name);
        }
    };
    forget(FAILED);
    forget(REMEDIES);
    let result = start();
    if let Err(e) = &result
        && (storage.peers.is_none() || storage.check_closed().is_ok())
    {
        report(&storage.config, storage.peers.as_ref(), storage.start, e);
    }
    forget(WAITS);
    result
}

/// Reports `error` if this is the leader. If that fails, the other ranks wait until their deadline.
pub(crate) fn report(config: &Config, peers: Option<&Peers>, start: Id, error: &Error) {
    match peers {
        _ if config.is_lone() || !config.leads() => {}
        Some(peers) => {
            let nodes = Vec::from_iter(peers.network.nodes().into_iter().map(|node| node.name));
            Notice::failed(start, error).send(peers, &nodes);
        }
        None if config.attempt_id.is_some() => {
            let Ok(id) = Id::random() else { return };
            let messages = messages(config);
            let name = format!("{FAILED}{start}-{id}");
            if !error.remedies().is_empty()
                && let Ok(remedies) = serde_json::to_string(error.remedies())
            {
                let _ = messages.record(&format!("{REMEDIES}{name}"), &remedies);
            }
            let Failure { kind, message, .. } = convert::failure(error);
            if messages.record(&name, &format!("{kind} {message:.900}")).is_err() {
                // A record of less than 60 bytes needs no block of the disk.
                let _ =
                    messages.record(&name, &format!("{kind} see its log; the folder may be full"));
            }
        }
        None => {}
    }
}

/// For a leader that closes after its restore has failed. Its agent then admits no rank that could read the
/// cause in the decisions.
pub(crate) fn report_refusal(storage: &RankStorage, why: String) {
    if storage.is_spread() && storage.config.attempt_id.is_some() {
        report(&storage.config, storage.peers.as_ref(), storage.start, &Error::invalid(why));
    }
}

/// For a rank that finds no leader: a note if the last attempt has ended by a refusal without this rank.
/// That is no error, because it may have been an earlier launch.
pub(super) fn last_refusal(storage: &RankStorage) -> Option<String> {
    let attempts = Attempts::load(&[&*storage.disk]).ok()?;
    let last = attempts.newest()?;
    if is_claimed(&*storage.disk, &last.attempt, Rank(storage.config.rank)).ok()? {
        return None;
    }
    let why = decisions_of(storage, last).refusal().ok()??;
    Some(format!(". The run's last start has ended without this rank, because {why}"))
}

/// For another rank: fails with that error.
pub(super) fn check(storage: &RankStorage) -> Result<()> {
    if !applies(storage) {
        return Ok(());
    }
    let messages = messages(&storage.config);
    if let Some(name) = messages.names(&format!("{FAILED}{}", storage.start))?.pop()
        && locked(&storage.raised_failure).replace(name.clone()).as_ref() != Some(&name)
        && let Some((kind, why)) = messages.get(&name)?.unwrap_or_default().split_once(' ')
    {
        let kind =
            convert::error(Failure { kind: kind.parse().unwrap_or(0), ..Failure::default() })
                .kind();
        let message = format!("rank {} could not start: {why}", storage.config.leader());
        let remedies = messages.get(&format!("{REMEDIES}{name}"))?.unwrap_or_default();
        let remedies: Vec<Remedy> = serde_json::from_str(&remedies).unwrap_or_default();
        return Err(Error::Shared { kind, message }.with_remedies(remedies));
    }
    Ok(())
}

/// For the leader: lets the ranks wait for as long as its start takes.
pub(super) fn record_wait(storage: &RankStorage) {
    if applies(storage) {
        let _ = messages(&storage.config).record(&format!("{WAITS}{}", storage.start), "yes");
    }
}

/// For another rank: whether a live leader has recorded that.
pub(super) fn leader_waits(storage: &RankStorage) -> bool {
    applies(storage)
        && matches!(
            messages(&storage.config).get(&format!("{WAITS}{}", storage.start)),
            Ok(Some(_))
        )
        && matches!(is_held(&start_lock_path(&storage.config.home(), &storage.start)), Ok(true))
}
