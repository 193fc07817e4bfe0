//! The agent's tiers, for reading. Names are requested over the socket. Files come as descriptors, so
//! no byte of a file goes over the socket.
//!
//! Only the agent writes to its tiers. Here all writes are refused.

use std::{fs::File, path::PathBuf, sync::Arc, time::Duration};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    FETCH,
    connection::{self, AgentConnection},
};
use crate::{
    agent::protocol::convert,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    tier::{CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, directory},
};

/// How long to wait for a listing or an open file. A disk that hangs is not the agent's fault.
const WAIT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct AgentTier {
    connection: Arc<AgentConnection>,
    kind: TierKind,
    address: String,
}

impl AgentTier {
    pub(super) fn new(connection: Arc<AgentConnection>, kind: TierKind, address: String) -> Self {
        Self { connection, kind, address }
    }

    fn refused<T>(&self) -> Result<T> {
        Err(Error::Bug(format!(
            "tried to write to {}, which only its agent may write to",
            self.address
        )))
    }
}

#[deny(clippy::missing_trait_methods)]
impl Tier for AgentTier {
    fn set_shared(&self) {}

    fn is_shared(&self) -> bool {
        false
    }

    fn kind(&self) -> TierKind {
        self.kind
    }

    fn address(&self) -> String {
        self.address.clone()
    }

    fn create_unsynced(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.create(name, bytes)
    }
    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let read = wire::Read { tier: convert::tier(self.kind).into(), name: name.into() };
        let (answer, fds) = if self.kind == TierKind::Peer {
            self.connection.ask_long(Call::Read(read), FETCH, FETCH)?
        } else {
            self.connection.ask(Call::Read(read), WAIT)?
        };
        let (Answer::Found(_), Some(fd)) = (answer, fds.into_iter().next()) else {
            return Err(connection::unexpected_answer("Read"));
        };
        let path = PathBuf::from(&self.address).join(name);
        directory::source(File::from(fd), path, self.kind == TierKind::Disk)
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let list = wire::List { tier: convert::tier(self.kind).into(), dir: dir.into() };
        let (Answer::Entries(found), _) = self.connection.ask(Call::List(list), WAIT)? else {
            return Err(connection::unexpected_answer("List"));
        };
        let entry = |e: wire::Entry| Entry { name: e.name, is_dir: e.is_dir };
        Ok(found.entries.into_iter().map(entry).collect())
    }

    fn put(&self, _name: &str, _payload: &dyn Payload) -> Result<Receipt> {
        self.refused()
    }

    fn create(&self, _name: &str, _bytes: &[u8]) -> Result<Created> {
        self.refused()
    }

    fn check_shards(&self, _key: &CheckpointKey, _ranks: &[Rank]) -> Result<Option<CheckedShards>> {
        Ok(None) // The agent's disk is on this machine: read the manifests.
    }

    fn list_flat(&self, _dir: &str, _max: usize) -> Result<Option<Vec<(String, u64)>>> {
        Ok(None)
    }
    fn confirm(&self, _dir: &str) -> Result<()> {
        self.refused()
    }

    fn delete(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn delete_all(&self, _names: &[String]) -> Result<()> {
        self.refused()
    }

    fn mend(&self, _name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        self.refused()
    }

    fn retire(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn sweep(&self, _stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.refused()
    }
}
