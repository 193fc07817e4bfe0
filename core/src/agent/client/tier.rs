//! The agent's tiers. Names are requested over the socket. Checkpoints come as descriptors, so none of their
//! bytes go over the socket.
//!
//! Only the agent writes to its tiers. Here all writes are refused, except for the files beside steps.

use std::{
    fs::File,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    FETCH,
    connection::{self, AgentConnection},
};
use crate::{
    agent::protocol::convert,
    cluster::remote_tier::InlineFile,
    error::{Error, Result},
    format::paths::CheckpointKey,
    ids::Rank,
    tier::{
        Access, CheckedShards, Created, Entry, Payload, Receipt, Source, Tier, TierKind, directory,
    },
    util::{buffer::AlignedBuf, notify::locked},
};

/// How long to wait for a listing or an open file. A disk that hangs is not the agent's fault.
const WAIT: Duration = Duration::from_secs(120);

/// Limits the agent's memory for files, and the bytes that a save's request waits behind.
const FILES_AT_ONCE: usize = 4;

#[derive(Debug)]
pub(super) struct AgentTier {
    connection: Arc<AgentConnection>,
    kind: TierKind,
    address: String,
    /// Requests for files take these locks in turn. `None`: the tier is for checkpoints.
    turns: Option<(AtomicUsize, [Mutex<()>; FILES_AT_ONCE])>,
    /// Set if no session owns the connection.
    _closer: Option<Closer>,
}

#[derive(Debug)]
struct Closer(Arc<AgentConnection>);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl AgentTier {
    pub(super) fn new(connection: Arc<AgentConnection>, kind: TierKind, address: String) -> Self {
        Self { connection, kind, address, turns: None, _closer: None }
    }

    /// For a connection that has opened only the files of a run. It ends with the tier.
    pub(super) fn without_rank(
        connection: Arc<AgentConnection>,
        kind: TierKind,
        address: String,
    ) -> Self {
        let closer = Some(Closer(connection.clone()));
        Self { connection, kind, address, turns: Some(Default::default()), _closer: closer }
    }

    /// The same tier for the files beside a trainer's steps.
    pub(super) fn for_files(self) -> Self {
        Self { turns: Some(Default::default()), ..self }
    }

    fn ask_file(&self, call: Call) -> Result<Answer> {
        let Some((next, locks)) = &self.turns else { return self.refused() };
        let _turn = locked(&locks[next.fetch_add(1, Ordering::Relaxed) % FILES_AT_ONCE]);
        Ok(self.connection.ask_long(call, FETCH, WAIT)?.0)
    }

    fn write(&self, name: &str, bytes: &[u8], access: Access) -> Result<()> {
        let access = convert::access(access).into();
        let write = wire::WriteFile { name: name.into(), content: bytes.into(), access };
        self.ask_file(Call::WriteFile(write)).map(drop)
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
        if self.turns.is_some() {
            return match self.ask_file(Call::ReadFile(wire::ReadFile { name: name.into() }))? {
                Answer::FileContent(bytes) => Ok(Box::new(InlineFile(bytes.into()))),
                _ => Err(connection::unexpected_answer("ReadFile")),
            };
        }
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
        // Listings of files are repeated, and each one that hangs keeps a thread that saves need.
        let answer = match self.turns {
            Some(_) => self.connection.ask_long(Call::List(list), FETCH, WAIT),
            None => self.connection.ask(Call::List(list), WAIT),
        };
        let (Answer::Entries(found), _) = answer? else {
            return Err(connection::unexpected_answer("List"));
        };
        let entry = |e: wire::Entry| Entry { name: e.name, is_dir: e.is_dir };
        Ok(found.entries.into_iter().map(entry).collect())
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        let length = payload.len();
        let one_block = usize::try_from(length).ok().filter(|_| length <= payload.block_bytes());
        let Some(len) = one_block else { return self.refused() };
        self.write(
            name,
            &payload.block(0, len, &mut AlignedBuf::new(1))?[..len],
            payload.access(),
        )?;
        Ok(Receipt { tier: self.kind, name: name.into() })
    }

    /// As with `put`, the same bytes count as new, and other bytes are an error.
    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.write(name, bytes, Access::All).map(|()| Created::New)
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

    fn delete(&self, name: &str) -> Result<()> {
        self.delete_all(&[name.into()])
    }

    fn delete_all(&self, names: &[String]) -> Result<()> {
        let mut requests = names.chunks(1000).map(|it| wire::DeleteFiles { names: it.into() });
        requests.try_for_each(|request| self.ask_file(Call::DeleteFiles(request)).map(drop))
    }

    fn repair(&self, _name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        self.refused()
    }

    fn retire(&self, _name: &str) -> Result<()> {
        self.refused()
    }

    fn sweep(&self, _stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        self.refused()
    }
}
