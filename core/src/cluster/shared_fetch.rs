//! Coordinates the ranks and nodes that fetch the same shard.
//!
//! The ranks of a node share one fetch. Nodes form trees below the shard's holders, in the order in which
//! they ask the first holder: each waits until its parent has the shard, and fetches it from there.
//!
//! # Invariants
//!
//! - The tree only spreads the load. If a request fails, the node uses the holders.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc, LazyLock, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use super::Peers;
use crate::{
    error::{Error, Result},
    tier::Source,
    util::{notify::locked, recent::Recent},
};

/// How many nodes fetch from one node. Sending is several times as fast as receiving into new memory.
const CHILDREN: usize = 4;

/// The run's RAM directory, and a name for the shard.
type FetchKey = (String, String);

/// By process id too, because a fetch has an open file, and simulated processes share their memory.
static RUNNING: Mutex<BTreeMap<(u32, FetchKey), Weak<SharedFetch>>> = Mutex::new(BTreeMap::new());
/// The nodes that have asked for a parent, in that order.
static TREES: LazyLock<Mutex<Recent<FetchKey, Vec<String>, 64>>> = LazyLock::new(Mutex::default);

/// One shard that ranks of this node need. Each of them has a reference.
#[derive(Default)]
pub(crate) struct SharedFetch {
    /// Locked by the rank that fetches. Afterwards it has the copy, if that is a file without a name.
    pub(crate) copy: Mutex<Option<Arc<dyn Source>>>,
    /// Grows while this node, or the node that it waits for, receives bytes.
    pub(crate) progress: AtomicU64,
}

impl SharedFetch {
    pub(crate) fn join(ram_dir: String, name: &str) -> Arc<Self> {
        let mut running = locked(&RUNNING);
        running.retain(|_, fetch| fetch.strong_count() > 0);
        let entry = running.entry((std::process::id(), (ram_dir, name.into()))).or_default();
        let fetch = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&fetch);
        fetch
    }
}

/// The node that this one should fetch the file `name` from: one of `holders`, or a node that fetches it too.
pub(crate) fn ask_parent(
    peers: &Peers,
    attempt: u32,
    name: &str,
    holders: &[&str],
) -> Option<String> {
    let first = holders.first()?;
    let holders = holders.iter().map(ToString::to_string).collect();
    let ask = Ask::FetchParent(wire::FetchParent { attempt, name: name.into(), holders });
    let Ok(Answer::Node(parent)) = peers.ask(first, ask) else { return None };
    Some(parent)
}

/// The progress of `node` with the file `name`. `None` if it does not fetch that file now.
pub(crate) fn ask_progress(peers: &Peers, node: &str, name: &str) -> Option<u64> {
    let ask = Ask::FetchProgress(wire::FetchProgress { name: name.into() });
    let Ok(Answer::Bytes(bytes)) = peers.ask(node, ask) else { return None };
    Some(bytes)
}

/// Answers [`ask_parent`] of the node `from`.
pub(crate) fn answer_parent(ram_dir: &Path, from: &str, ask: &wire::FetchParent) -> Result<Answer> {
    let key = (ram_dir.display().to_string(), format!("{}/{}", ask.attempt, ask.name));
    let holders: Vec<_> = ask.holders.iter().map(String::as_str).collect();
    let parent = parent(locked(&TREES).entry(key), from, &holders);
    parent.map(Answer::Node).ok_or(Error::NotFound { what: format!("a holder of {}", ask.name) })
}

/// Answers [`ask_progress`].
pub(crate) fn answer_progress(ram_dir: &Path, name: &str) -> Result<Answer> {
    let key = (std::process::id(), (ram_dir.display().to_string(), name.into()));
    let fetch = locked(&RUNNING).get(&key).and_then(Weak::upgrade);
    let fetch = fetch.ok_or(Error::NotFound { what: format!("a fetch of {name}") })?;
    Ok(Answer::Bytes(fetch.progress.load(Ordering::Relaxed)))
}

/// Adds `node` to `nodes`, and returns its parent. The nodes of a level get their children in turns.
fn parent(nodes: &mut Vec<String>, node: &str, holders: &[&str]) -> Option<String> {
    let index = nodes.iter().position(|other| other == node).unwrap_or_else(|| {
        nodes.push(node.into());
        nodes.len() - 1
    });
    let mut level_start = 0;
    let mut width = holders.len().max(1);
    while holders.len() + index >= level_start + width + width * CHILDREN {
        (level_start, width) = (level_start + width, width * CHILDREN);
    }
    let mut all = holders.iter().copied().chain(nodes.iter().map(String::as_str));
    all.nth(level_start + (holders.len() + index - level_start) % width).map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_fetching_the_same_shard_form_a_shallow_tree_with_bounded_fan_out() {
        let mut nodes = Vec::new();
        let mut depth_and_children =
            BTreeMap::from(["a", "b"].map(|name| (name.to_owned(), (0, 0))));
        for node in (0..168).map(|number: u32| number.to_string()) {
            let chosen = parent(&mut nodes, &node, &["a", "b"]).unwrap();
            assert_eq!(parent(&mut nodes, &node, &["a", "b"]).as_ref(), Some(&chosen));
            let (depth, children) = depth_and_children[&chosen];
            assert!(depth < 3 && children < CHILDREN, "{node}");
            depth_and_children.extend([(chosen, (depth, children + 1)), (node, (depth + 1, 0))]);
        }
    }
}
