//! Requests between agents as files in a folder or bucket: `<id>.to.<node>`, answered by `<id>.reply`.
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
    sync::Arc,
    time::Duration,
};

use prost::Message;
use tierkeep_proto::peer as wire;

use super::SMALL_BYTES;
use crate::{
    error::{Context, Error, Result},
    ids::{AttemptRef, Id},
    tier::{Tier, read_record},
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
    pub(super) dir: String,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Folder(PathBuf, WatchedDisk),
    Bucket(Arc<dyn Tier>),
}

impl Mailbox {
    /// In `bucket`, or else in the folder `home`. There, the next start deletes the claims of `attempt`, and
    /// this directory with them.
    pub(crate) fn new(home: &Path, bucket: Option<Arc<dyn Tier>>, attempt: &AttemptRef) -> Self {
        let dir = format!("_claims/{}/requests", attempt.dir());
        let folder = || Place::Folder(home.join(&dir), WatchedDisk::default());
        let place = bucket.map_or_else(folder, Place::Bucket);
        Self { dir, place }
    }

    pub(super) fn is_in_bucket(&self) -> bool {
        matches!(self.place, Place::Bucket(_))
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
        match &self.place {
            Place::Folder(dir, disk) => _ = disk.call(&dir.join(sent), remove),
            Place::Bucket(bucket) => _ = bucket.delete(&format!("{}/{sent}", self.dir)),
        }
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
        let (dir, disk) = match &self.place {
            Place::Folder(dir, disk) => (dir, disk),
            Place::Bucket(bucket) => {
                return bucket.create(&format!("{}/{name}", self.dir), &bytes).map(drop);
            }
        };
        let path = dir.join(name);
        let put = disk.call(dir, move |dir| {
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
        let take = move |name: String, read_and_delete: &dyn Fn(&str) -> Option<Vec<u8>>| {
            let id = Id::parse(name.split('.').next().filter(|_| is_wanted(&name))?)?;
            Some((id.to_string(), M::decode(&*read_and_delete(&name)?).ok()?))
        };
        match &self.place {
            Place::Folder(dir, disk) => {
                let taken = disk.call(dir, move |dir| {
                    let get = |name: &str| {
                        read(&dir.join(name)).ok().filter(|_| remove(&dir.join(name)).is_ok())
                    };
                    let names = entries(dir, true).at("list", dir)?.into_iter();
                    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
                    Ok(names.filter_map(|name| take(name, &get)).collect())
                });
                taken.ok().flatten().unwrap_or_default()
            }
            Place::Bucket(bucket) => {
                let get = |name: &str| {
                    let name = format!("{}/{name}", self.dir);
                    read_record(&**bucket, &name).ok().filter(|_| bucket.delete(&name).is_ok())
                };
                let listed = bucket.list(&self.dir).unwrap_or_default();
                listed.into_iter().filter_map(|entry| take(entry.name, &get)).collect()
            }
        }
    }
}

/// Somebody may have put a link or a pipe in the place of a message.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let mut bytes = Vec::new();
    file.take(SMALL_BYTES).read_to_end(&mut bytes).map(|_| bytes)
}
