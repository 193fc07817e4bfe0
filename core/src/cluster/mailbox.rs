//! Requests between agents as files in a shared folder: `<id>.to.<node>`, answered by `<id>.reply`.
//!
//! # Invariants
//!
//! - A file appears with its content or not at all. None is synced, because none outlives its attempt.
//! - A request is deleted before it is answered, and when its sender stops waiting.
//! - No call waits for a file server that hangs, and none brings back a deleted run or attempt.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use prost::Message;
use tierkeep_proto::peer as wire;

use super::SMALL_BYTES;
use crate::{
    error::{Context, Error, Result},
    ids::{AttemptRef, Id},
    util::{
        clock::{Clock, Deadline, SystemClock},
        file_server::WatchedDisk,
        files::{publish_unsynced, remove},
        mount::entries,
    },
};

/// How often an agent looks for a file that it expects. It looks less often the longer it has waited.
pub(super) const POLL: Duration = Duration::from_millis(10);

/// The requests of one attempt.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(super) dir: PathBuf,
    disk: WatchedDisk,
}

impl Mailbox {
    /// The next start deletes the claims of `attempt`, and this directory with them.
    pub(crate) fn dir(home: &Path, attempt: &AttemptRef) -> PathBuf {
        home.join("_claims").join(attempt.dir()).join("requests")
    }

    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, disk: WatchedDisk::default() }
    }

    /// Sends a request, and waits for its reply.
    pub(super) fn ask(
        &self,
        node: &str,
        request: &wire::Request,
        within: Duration,
    ) -> Result<wire::Reply> {
        let deadline = Deadline::after(&SystemClock, within);
        let id = Id::random()?;
        let sent = format!("{id}.to.{node}");
        let reply = format!("{id}.reply");
        let silent = || Error::unavailable(format!("the agent on {node} does not answer"));
        self.put(&sent, request).map_err(|_| silent())?;
        while let Some(left) = deadline.left(&SystemClock) {
            SystemClock.pause((within.saturating_sub(left) / 8).clamp(POLL, 10 * POLL));
            let reply = reply.clone();
            if let Some((_, reply)) = self.take(move |name| name == reply).pop() {
                return Ok(reply);
            }
        }
        let _ = self.disk.call(&self.dir.join(sent), remove);
        Err(silent())
    }

    /// Takes the requests for `node`, each with its id.
    pub(super) fn requests(&self, node: &str) -> Vec<(String, wire::Request)> {
        let node = node.to_owned();
        self.take(move |name| name.split_once(".to.").is_some_and(|(_, to)| to == node))
    }

    pub(super) fn reply(&self, id: &str, reply: &wire::Reply) -> Result<()> {
        self.put(&format!("{id}.reply"), reply)
    }

    fn put(&self, name: &str, message: &impl Message) -> Result<()> {
        let bytes = message.encode_to_vec();
        let path = self.dir.join(name);
        let put = self.disk.call(&self.dir, move |dir| {
            let _ = fs::create_dir(dir); // If it is missing, the write fails.
            publish_unsynced(&path, &bytes)
        })?;
        put.ok_or_else(|| Error::unavailable("the file server does not answer"))
    }

    /// Reads and deletes the messages with these names. It lists them, because a client may remember for a
    /// minute that a name was missing.
    fn take<M: Message + Default + 'static>(
        &self,
        is_wanted: impl Fn(&str) -> bool + Send + 'static,
    ) -> Vec<(String, M)> {
        let take = move |entry: &fs::DirEntry| {
            let name = entry.file_name().into_string().ok().filter(|name| is_wanted(name))?;
            let id = Id::parse(name.split('.').next()?)?;
            let bytes = read(&entry.path()).ok()?;
            remove(&entry.path()).ok()?;
            Some((id.to_string(), M::decode(&*bytes).ok()?))
        };
        let taken = self.disk.call(&self.dir, move |dir| {
            Ok(entries(dir, true).at("list", dir)?.iter().filter_map(take).collect())
        });
        taken.ok().flatten().unwrap_or_default()
    }
}

/// Somebody may have put a link or a pipe in the place of a message.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let mut bytes = Vec::new();
    file.take(SMALL_BYTES).read_to_end(&mut bytes).map(|_| bytes)
}
