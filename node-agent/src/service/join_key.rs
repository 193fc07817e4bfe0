//! The key by which the nodes of a job prove to each other that they have access to the run's storage.
//!
//! Nodes meet through a port or a store that anybody on the network can reach. So node 0 puts a random key
//! into the run's storage, and the others read it there. Each node keeps a copy, with which a restart needs
//! no storage, and so works during an outage.
//!
//! # Invariants
//!
//! - A node decides from its own settings and files whether it requires a proof. No message turns that off.
//! - The key is in the storage only while nodes join, and never in a message.
//! - A node that has no key accepts no proof.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::mpsc,
    time::Duration,
};

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tierkeep::{
    Config, Error, Result,
    config::{
        bucket::Bucket,
        job::{JOIN_KEY, is_marked_as_shared},
    },
    format::manifest::sha256,
    ids::Id,
    tier::object::{self, address::folder_of},
    util::clock::{Clock, Deadline, SystemClock},
};

/// A network file system may show another node's file this late, and a bucket's own retries take minutes.
pub(crate) const STORAGE_WITHIN: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(20);
/// In hex digits.
const KEY_BYTES: usize = 64;

#[derive(Clone)]
enum Storage {
    Folder(PathBuf),
    Bucket(Box<Bucket>),
}

/// One node's part. Node 0 calls [`offer`](Self::offer) unless all nodes have the same [`id`](Self::id), and
/// the others then call [`fetch`](Self::fetch).
pub struct JoinKey {
    /// False if the run has neither a bucket nor a folder that is known to be shared.
    pub is_required: bool,
    storage: Storage,
    key: Option<String>,
    is_offered: bool,
}

impl JoinKey {
    /// Has the key of an earlier start, if this node has kept one. `is_shared`: the nodes report that they
    /// all see the run's folder.
    #[must_use]
    pub fn new(config: &Config, is_shared: bool) -> Self {
        let storage = match config.bucket.as_ref().filter(|_| !is_shared) {
            None => Storage::Folder(config.home()),
            Some(bucket) => match folder_of(&bucket.url) {
                Some(folder) => Storage::Folder(folder.into()),
                None => Storage::Bucket(Box::new(bucket.clone())),
            },
        };
        let is_required =
            is_shared || config.bucket.is_some() || is_marked_as_shared(&config.home());
        // `tierkeep run` chooses between these folders only after its nodes have joined.
        let separate = config.bucket.as_ref().map(|it| it.separate_folder(&config.home()));
        let mut copies = [copy_of(config)].into_iter().chain(separate.map(|it| it.join(JOIN_KEY)));
        let key = copies.find_map(|copy| {
            let text = fs::read_to_string(copy).ok()?;
            text.strip_prefix(&owner(config)).filter(|key| key.len() == KEY_BYTES).map(String::from)
        });
        Self { is_required, storage, key, is_offered: false }
    }

    /// The public name of the key that this node has.
    #[must_use]
    pub fn id(&self) -> Option<String> {
        self.key.as_deref().map(id_of)
    }

    /// Puts the key into the storage until [`withdraw`](Self::withdraw), and returns its id.
    ///
    /// # Errors
    /// The storage cannot be written.
    pub fn offer(&mut self) -> Result<String> {
        let key = match &self.key {
            Some(key) => key.clone(),
            None => sha256(format!("{}{}", Id::random()?, Id::random()?).as_bytes()),
        };
        let id = id_of(&key);
        if !self.is_offered {
            let name = id.clone();
            let text = key.clone();
            self.storage.within_limit(move |storage| storage.write(&name, &text)).map_err(|e| {
                self.failed("write the key by which the job's nodes recognise each other", &e)
            })?;
            (self.key, self.is_offered) = (Some(key), true);
        }
        Ok(id)
    }

    /// Reads the key that node 0 has offered, unless this node has it.
    ///
    /// # Errors
    /// This node has no access to the storage, or sees another one than node 0.
    pub fn fetch(&mut self, id: &str) -> Result<()> {
        if self.id().as_deref() != Some(id) {
            let name = id.chars().filter(char::is_ascii_hexdigit).collect::<String>();
            let key = self.storage.within_limit(move |storage| storage.read(&name));
            self.key = Some(key.map_err(|e| {
                self.failed("read the key by which the job's nodes recognise each other", &e)
            })?);
        }
        Ok(())
    }

    /// Deletes the key from the storage. If that fails, only a small file remains.
    pub fn withdraw(&mut self) {
        if let Some(id) = self.id().filter(|_| std::mem::take(&mut self.is_offered)) {
            let _ = self.storage.within_limit(move |storage| storage.delete(&id));
        }
    }

    /// Keeps the key for a restart. The rank of `config` must be open. If this fails, the restart reads the
    /// key from the storage.
    pub fn keep(&self, config: &Config) {
        let Some(key) = &self.key else { return };
        let copy = copy_of(config);
        let text = format!("{}{key}", owner(config));
        if !fs::read_to_string(&copy).is_ok_and(|kept| kept == text) {
            let _ = write_private(&copy, &text);
        }
    }

    /// Only a node that has the key can compute this. Empty if this one has none.
    #[must_use]
    pub fn proof(&self, text: &str) -> String {
        self.key.as_ref().map(|key| signature(key, text)).unwrap_or_default()
    }

    /// Whether `proof` comes from a node that has the key.
    #[must_use]
    pub fn is_proof(&self, text: &str, proof: &str) -> bool {
        // The time to compare hashes reveals nothing about the right proof.
        self.key.is_some() && self.proof(proof) == self.proof(&self.proof(text))
    }

    /// For messages: where the key is.
    #[must_use]
    pub fn place(&self) -> String {
        match &self.storage {
            Storage::Folder(folder) => folder.display().to_string(),
            Storage::Bucket(bucket) => bucket.url.clone(),
        }
    }

    fn failed(&self, action: &str, cause: &Error) -> Error {
        let advice = match self.storage {
            Storage::Folder(_) => "all nodes must have mounted that folder, and run as one user",
            Storage::Bucket(_) => "a node needs access to the bucket to join the run's job",
        };
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Error::Io {
            what: format!("{action} in {} on {host} ({advice})", self.place()),
            source: io::Error::other(cause.chain()),
        }
    }
}

impl Storage {
    fn within_limit<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let storage = self.clone();
        let (done, answer) = mpsc::channel();
        let thread = std::thread::Builder::new().spawn(move || done.send(call(&storage)).is_ok());
        thread.map_err(|source| Error::Io { what: "start a thread".into(), source })?;
        answer.recv_timeout(STORAGE_WITHIN + Duration::from_secs(1)).unwrap_or_else(|_| {
            Err(Error::Io { what: "get an answer".into(), source: io::ErrorKind::TimedOut.into() })
        })
    }

    fn write(&self, id: &str, key: &str) -> Result<()> {
        match self {
            Self::Folder(folder) => fs::create_dir_all(folder)
                .and_then(|()| write_private(&file_in(folder, id), key))
                .map_err(|source| Error::Io { what: "create the file".into(), source }),
            Self::Bucket(bucket) => object::open(&bucket.url, &bucket.options)?
                .create(&object_name(id), key.as_bytes())
                .map(drop),
        }
    }

    fn read(&self, id: &str) -> Result<String> {
        let folder = match self {
            Self::Folder(folder) => folder,
            Self::Bucket(bucket) => {
                let source = object::open(&bucket.url, &bucket.options)?.open(&object_name(id))?;
                let mut key = [0; KEY_BYTES];
                source.read_at(0, &mut key)?;
                return Ok(String::from_utf8_lossy(&key).into());
            }
        };
        let deadline = Deadline::after(&SystemClock, STORAGE_WITHIN);
        loop {
            // NFS then asks the server again.
            folder.ancestors().take(2).for_each(|dir| drop(fs::read_dir(dir)));
            let source = match fs::read_to_string(file_in(folder, id)) {
                Ok(key) if id_of(&key) == id => return Ok(key),
                Ok(_) => io::ErrorKind::UnexpectedEof.into(),
                Err(e) => e,
            };
            let is_denied = source.kind() == io::ErrorKind::PermissionDenied;
            if is_denied || deadline.left(&SystemClock).is_none() {
                return Err(Error::Io { what: "read the file".into(), source });
            }
            SystemClock.pause(RETRY);
        }
    }

    fn delete(&self, id: &str) -> Result<()> {
        match self {
            Self::Folder(folder) => fs::remove_file(file_in(folder, id))
                .map_err(|source| Error::Io { what: "delete the file".into(), source }),
            Self::Bucket(bucket) => {
                object::open(&bucket.url, &bucket.options)?.delete(&object_name(id))
            }
        }
    }
}

fn file_in(folder: &Path, id: &str) -> PathBuf {
    folder.join(format!(".tierkeep-key-{id}"))
}

fn object_name(id: &str) -> String {
    format!("_probe/key-{id}")
}

/// Where a node keeps the key. With a bucket, the copy must outlast a reboot if the checkpoints do.
fn copy_of(config: &Config) -> PathBuf {
    if config.bucket.is_some() { config.home() } else { config.ram_dir() }.join(JOIN_KEY)
}

/// How the copy begins. A local folder may be that of another URL.
fn owner(config: &Config) -> String {
    format!("{}\n", config.bucket.as_ref().map_or("", |bucket| &bucket.url))
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let _ = fs::remove_file(path); // If it stays, creating it fails.
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_data());
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

fn id_of(key: &str) -> String {
    signature(key, "id").chars().take(32).collect()
}

fn signature(key: &str, text: &str) -> String {
    let Ok(mac) = Hmac::<Sha256>::new_from_slice(key.as_bytes()) else {
        unreachable!("HMAC takes keys of any length")
    };
    sha256(&mac.chain_update(text).finalize().into_bytes())
}
