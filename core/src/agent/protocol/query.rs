//! What readers ask the agents of all nodes besides files, and the answers, as JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tierkeep_proto::peer::{reply::Answer, request::Ask};

use crate::{
    cluster::{ANSWER_WITHIN, Peers, json},
    error::Result,
    format::paths::{ATTEMPTS, CheckpointKey},
    ids::AttemptRef,
    restore::view::Change,
};

/// An agent sends the requests of its readers under this name, which no node can have.
pub(crate) const READER: &str = "(a reader)";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Asks for a [`RunOnNode`] of each run in `scope`. With `named`, only for runs that trainers call so.
    Runs {
        scope: Scope,
        named: Option<PathBuf>,
    },
    Change(Change),
    /// Makes jobs wait that start with the run, or ends that wait. `id` identifies one `tierkeep rm`.
    /// The answer has the holder of each lock in the run's folder.
    Hold {
        id: crate::ids::Id,
        is_on: bool,
    },
    /// Deletes the run. `is_late`: another agent passes on a removal that this node may have missed.
    Remove {
        removal: Removal,
        is_late: bool,
    },
}

/// The runs that a reader may see. Its own agent sets this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Scope {
    All,
    User(u32),
    Below(PathBuf),
}

/// The attempts that a run had when it was removed, and when that was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) attempts: BTreeSet<AttemptRef>,
    pub(crate) unix_ms: u64,
}

/// The same on all nodes that share a folder.
pub(crate) type FolderId = (u64, i64, i64);

/// `None` if the folder has no attempt records.
pub(crate) fn folder_id(home: &Path) -> Option<FolderId> {
    let files = std::fs::read_dir(home.join(ATTEMPTS)).ok()?.flatten();
    let meta = files.min_by_key(std::fs::DirEntry::file_name)?.metadata().ok()?;
    Some((meta.ino(), meta.ctime(), meta.ctime_nsec()))
}

/// What a reader needs of a node, and a resume does not.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    pub(crate) folder: Option<FolderId>,
    pub(crate) is_in_use: bool,
    /// The leaders' locks that are held in the node's folder. If no agent has one, a job without agents has.
    #[serde(default)]
    pub(crate) start_locks: BTreeMap<String, crate::util::lock::Holder>,
    pub(crate) is_copying: bool,
    /// Of the newest attempt on its disk.
    pub(crate) run_id: Option<crate::ids::Id>,
    /// The bytes of each rank's shard.
    pub(crate) sizes: BTreeMap<CheckpointKey, BTreeMap<u32, u64>>,
}

/// What one node has of a run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RunOnNode {
    pub(crate) destination: PathBuf,
    pub(crate) user: (u32, u32, Vec<u32>),
    /// The tenant, and its name for the run.
    pub(crate) tenant: Option<(String, PathBuf)>,
    pub(crate) folder: Option<FolderId>,
    pub(crate) ram_bytes: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) is_in_use: bool,
}

impl Query {
    pub(crate) fn as_request(&self) -> Result<Ask> {
        json::encode(self).map(Ask::Query)
    }

    /// The answers of `nodes`, in their order.
    pub(crate) fn ask<T: DeserializeOwned>(
        &self,
        peers: &Peers,
        nodes: &[String],
    ) -> Result<Vec<Result<T>>> {
        let answers = nodes.iter().zip(peers.ask_each(nodes, &self.as_request()?, ANSWER_WITHIN));
        let read = |(node, answer): (&String, Result<Answer>)| json::of_answer(node, answer?);
        Ok(answers.map(read).collect())
    }
}
