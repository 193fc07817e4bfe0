//! The bucket tier, which survives the loss of the cluster: a bucket on S3, Google Cloud Storage or Azure.
//!
//! The `object_store` library handles credentials, signatures, listings, reads, and small files with their
//! conditional creation. This folder adds what the library lacks: uploads that resume after a crash and are
//! checked against the checksums of the save, and errors that explain what to do.
//!
//! An object appears with all its bytes and never changes, except that a repair replaces a damaged object as
//! a whole. There are no directories. Reading an object that was deleted fails with "not found".
//!
//! # Invariants
//!
//! - `put` returns a receipt only after it has asked the store for the object's length, and for its
//!   checksum if the store keeps one.
//! - Of several callers that `create` the same name, one wins, because the store's conditional write decides.
//!   `conditional.rs` describes what is guaranteed for stores without such writes.
//! - No call waits for ever. A request that makes no progress for half a minute is sent again, and the
//!   call fails after a few tries.

pub mod address;
mod checked;
mod checksums;
mod conditional;
mod connect;
mod credentials;
mod delete;
mod errors;
mod federation;
mod generic;
mod http;
pub(crate) mod identity;
pub mod limits;
mod memory;
pub(crate) mod profile;
mod read;
mod readahead;
mod requests;
mod retry;
mod runtime;
mod s3;
mod s3_settings;
mod settings;
mod snapshot;
mod upload;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use backon::BlockingRetryable;
use futures_util::{StreamExt, TryStreamExt};
use object_store::{
    ObjectStoreExt,
    path::{Path, PathPart},
};

use self::{
    address::{Address, Options, Scheme},
    checksums::Checksums,
    conditional::{CreateMethod, ObjectCreator},
    errors::explain,
    read::{Object, Record},
    requests::{Failure, StoreProtocol, Unfinished},
    retry::{Store, patience},
    runtime::wait,
    upload::{ExistingObject, STALLED, Upload},
};
use super::{
    Created, Entry, Payload, Receipt, Source, Tier, TierKind, directory::same_bytes, disk::DiskTier,
};
use crate::{
    error::{Error, ErrorKind, Result},
    format::{
        paths::{AttemptDir, parse_payload_name, parse_step_dir},
        record::RECORD_BYTES_MAX,
    },
    util::{buffer::AlignedBuf, env::number, sys::ProcessUserGuard},
};

/// A tier in a bucket, below one prefix.
#[derive(Clone, Debug)]
pub struct ObjectTier {
    address: Address,
    store: Store,
    creates: Arc<ObjectCreator>,
    wire: Arc<dyn StoreProtocol>,
    /// Parallel requests for one payload.
    requests: usize,
    /// How long a request of an upload may make no progress.
    stalled: Duration,
}

/// The simulation's bucket, which [`open`] returns for its address.
pub static SIMULATED: OnceLock<Arc<dyn Tier>> = OnceLock::new();

/// Opens the tier at `url`: a bucket, or a directory that several nodes share (`file://`).
///
/// # Errors
/// `url` is not a valid address, or the options do not fit it.
pub fn open(url: &str, options: &Options) -> Result<Arc<dyn Tier>> {
    if let Some(bucket) = SIMULATED.get().filter(|bucket| bucket.address() == url) {
        return Ok(bucket.clone());
    }
    if let Some(path) = url.strip_prefix("file://") {
        if !path.starts_with('/') {
            return Err(Error::invalid(format!(
                "{url:?} is not a valid address: give file:// and an absolute path"
            )));
        }
        if let Some(name) = options.keys().next() {
            return Err(Error::invalid(format!(
                "{name:?}: storage options apply only to buckets, not to a directory"
            )));
        }
        return Ok(Arc::new(DiskTier::shared(std::path::Path::new(path))));
    }
    Ok(Arc::new(ObjectTier::open(&url.parse()?, options)?))
}

impl ObjectTier {
    /// Opens the tier. Sends no request yet; [`ObjectTier::check`] does.
    ///
    /// # Errors
    /// The options do not fit the address.
    pub fn open(address: &Address, options: &Options) -> Result<Self> {
        let limits = limits::Limits::load()?;
        let requests = number("TIERKEEP_OBJECT_REQUESTS_MAX")?.unwrap_or(limits.requests());
        if requests == 0 {
            return Err(Error::invalid("TIERKEEP_OBJECT_REQUESTS_MAX = 0: must be at least 1"));
        }
        let credentials = ProcessUserGuard::begin();
        let (store, creates, wire) = address.connect(options)?;
        drop(credentials);
        let stalled = STALLED;
        let creates = Arc::new(creates);
        Ok(Self { address: address.clone(), store, creates, wire, requests, stalled })
    }

    /// The tier of the folder `dir` of this one. It shares this tier's client and connections.
    pub(crate) fn below(&self, dir: &str) -> Result<Self> {
        Ok(Self { address: self.address.with_prefix(self.path(dir)?), ..self.clone() })
    }

    /// Replaces a small object with one conditional write. False if it no longer has the bytes `old`.
    pub(crate) fn replace(&self, name: &str, old: &[u8], new: &[u8]) -> Result<bool> {
        let replaced = conditional::replace(&self.store, &self.path(name)?, old, new);
        replaced.map_err(|e| self.explained("replace", name, e))
    }

    /// Same tier, with a shorter limit for requests that make no progress. For tests.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn stalls_after(self, stalled: Duration) -> Self {
        Self { stalled, ..self }
    }

    /// Checks that the bucket exists and can be listed. If the credentials allow writes, also tests whether
    /// the store decides which of two writers of one name was first.
    ///
    /// # Errors
    /// One sentence that names the problem and the remedy.
    pub fn check(&self) -> Result<()> {
        self.list("")?;
        match self.decides_who_was_first() {
            Err(e) if e.kind() == ErrorKind::Invalid => Ok(()),
            other => other.map(drop),
        }
    }

    /// Whether the store itself decides which of two writers of one name was first. If not, this is reported
    /// once, and writers check the name before and after each write instead.
    ///
    /// # Errors
    /// The store did not answer, or the credentials do not allow writes.
    pub fn decides_who_was_first(&self) -> Result<bool> {
        let address = self.address.to_string();
        let way = self.creates.way(&self.store, (self.address.prefix(), &address));
        way.map(|way| way == CreateMethod::Conditional)
            .map_err(|e| explain(&self.address, format!("create a test object in {address}"), e))
    }

    /// What the store compares an upload with. `None`: no upload has found that out yet.
    #[must_use]
    pub fn compares(&self) -> Option<&'static str> {
        match self.address.scheme() {
            Scheme::Gcs => Some("the CRC-32C of each request"),
            Scheme::Azure => Some("the CRC-64 of each request"),
            Scheme::S3 if self.wire.collects() => Some("the SHA-256 in their signature"),
            Scheme::S3 => self.wire.checksums().known().map(Checksums::name),
        }
    }

    /// How many uploads below this prefix were begun and not finished. `None` if the
    /// store does not list them.
    ///
    /// # Errors
    /// The store did not answer.
    pub fn unfinished(&self) -> Result<Option<usize>> {
        Ok(self.uploads()?.map(|uploads| uploads.len()))
    }

    /// Whether the bucket keeps old versions of objects, so that it also keeps what is deleted. `name` is an
    /// object that exists. Google's store does not tell.
    ///
    /// # Errors
    /// The store did not answer.
    pub fn has_versions(&self, name: &str) -> Result<bool> {
        let path = self.path(name)?;
        let found = self.store.ask(|store| wait(store.head(&path)));
        let found = found.map_err(|e| self.explained("read", name, e))?;
        // Google numbers the objects of every bucket. "null" is the version of an object that was created
        // before versions were switched on, or after they were switched off.
        let has_version = found.version.is_some_and(|version| version != "null");
        Ok(has_version && self.address.scheme() != Scheme::Gcs)
    }

    fn uploads(&self) -> Result<Option<Vec<Unfinished>>> {
        let prefix = self.address.prefix();
        let list = || wait(self.wire.unfinished(prefix));
        let found = list.retry(patience()).when(Failure::passes()).call();
        let action = || format!("list the uploads in {}", self.address);
        let mut found = found.map_err(|e| e.explained(&self.address, action()))?;
        // The store filters by text, so `run2` matches the prefix `run` too. Other programs, and other runs
        // below this one, have uploads of their own.
        let is_ours = |upload: &Unfinished| {
            upload.to.prefix_match(prefix).is_some_and(|rest| is_payload(&rest.collect::<Vec<_>>()))
        };
        found.iter_mut().for_each(|all| all.retain(is_ours));
        Ok(found)
    }

    fn path(&self, name: &str) -> Result<Path> {
        let good =
            |part: &str| !part.is_empty() && part != "." && part != ".." && !part.contains('\0');
        let wrong = || Error::invalid(format!("{name:?} is not a valid object name inside a run"));
        if !name.split('/').all(good) {
            return Err(wrong());
        }
        let prefix = self.address.prefix().as_ref();
        let full = if prefix.is_empty() { name.into() } else { format!("{prefix}/{name}") };
        Path::parse(full).map_err(|_| wrong())
    }

    fn label(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    fn explained(&self, verb: &str, name: &str, e: object_store::Error) -> Error {
        explain(&self.address, format!("{verb} {}", self.label(name)), e)
    }

    fn upload<'a>(&'a self, to: &'a Path, payload: &'a dyn Payload) -> Upload<'a> {
        let wire = self.wire.clone();
        let address = &self.address;
        let in_flight = self.requests;
        let stalled = self.stalled;
        Upload { wire, address, to, payload, in_flight, stalled }
    }
}

impl Tier for ObjectTier {
    fn kind(&self) -> TierKind {
        TierKind::Object
    }

    fn address(&self) -> String {
        self.address.to_string()
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        let path = self.path(name)?;
        let receipt = Receipt { tier: TierKind::Object, name: name.into() };
        // Names of payloads contain a random id of their writer, so no other writer can create this name
        // between the check and the upload.
        let upload = self.upload(&path, payload);
        match upload.meets()? {
            None => upload.run()?,
            Some(ExistingObject::Same) => {}
            Some(ExistingObject::Unknown) if same_bytes(&*self.open(name)?, payload)? => {}
            Some(_) => {
                return Err(Error::invalid(format!("{} already exists", self.label(name))));
            }
        }
        Ok(receipt)
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        let path = self.path(name)?;
        let address = self.address.to_string();
        let place = (self.address.prefix(), &*address);
        let created = self.creates.create(&self.store, place, &path, bytes);
        created.map_err(|e| self.explained("create", name, e))
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let path = self.path(name)?;
        let failed = |e| self.explained("read", name, e);
        if name.ends_with(".json") {
            // Records are read whole, with one request instead of two.
            let read = self.store.ask(|store| {
                wait(async {
                    let got = store.get(&path).await?;
                    if got.meta.size <= RECORD_BYTES_MAX {
                        got.bytes().await.map(Some)
                    } else {
                        Ok(None)
                    }
                })
            });
            if let Some(bytes) = read.map_err(failed)? {
                return Ok(Box::new(Record(bytes.to_vec())));
            }
        }
        let look = || wait(self.wire.stat(&path));
        let stat = look.retry(patience()).when(Failure::passes()).call();
        let action = || format!("read {}", self.label(name));
        let stat = stat.map_err(|e| e.explained(&self.address, action()))?;
        let stat = stat.ok_or_else(|| Error::NotFound { what: self.label(name) })?;
        let store = self.store.clone();
        let address = self.address.clone();
        Ok(Box::new(Object::new(store, address, path, stat, self.requests)))
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let path = if dir.is_empty() { self.address.prefix().clone() } else { self.path(dir)? };
        let listed = self.store.ask(|store| wait(store.list_with_delimiter(Some(&path))));
        let listed = listed.map_err(|e| self.explained("list", dir, e))?;
        let entry =
            |path: &Path, is_dir| path.filename().map(|name| Entry { name: name.into(), is_dir });
        let dirs = listed.common_prefixes.iter().filter_map(|path| entry(path, true));
        // Some stores keep an empty object `dir/` where a directory was, and list it as
        // an entry of that directory.
        let objects = listed.objects.iter().filter(|meta| meta.location != path);
        let files = objects.filter_map(|meta| entry(&meta.location, false));
        let mut entries: Vec<Entry> = dirs.chain(files).collect();
        entries.sort();
        Ok(entries)
    }

    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        let prefix = self.address.prefix();
        let path = if dir.is_empty() { prefix.clone() } else { self.path(dir)? };
        let file = |meta: object_store::ObjectMeta| {
            let name = meta.location.as_ref().strip_prefix(prefix.as_ref()).unwrap_or_default();
            (name.trim_start_matches('/').to_owned(), meta.size)
        };
        let listed = self.store.ask(|store| {
            let objects = store.list(Some(&path)).take(max.saturating_add(1));
            wait(objects.map_ok(file).try_collect::<Vec<_>>())
        });
        match listed {
            Ok(files) => Ok((files.len() <= max).then_some(files)),
            // Another program has stored a name that the library rejects, such as `logs//a`.
            Err(object_store::Error::InvalidPath { .. }) => Ok(None),
            Err(e) => Err(self.explained("list", dir, e)),
        }
    }

    fn confirm(&self, _dir: &str) -> Result<()> {
        Ok(()) // Objects are durable when the store lists them.
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.delete_all(&[name.to_owned()])
    }

    fn delete_all(&self, names: &[String]) -> Result<()> {
        let paths = names.iter().map(|name| self.path(name)).collect::<Result<Vec<_>>>()?;
        let deleted = self.store.delete(&paths);
        let what = names.first().map_or("", |name| name);
        deleted.map_err(|e| self.explained("delete", what, e))
    }

    fn repair(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<()> {
        let path = self.path(name)?;
        let source = self.open(name)?;
        // The store replaces the object as a whole, so readers get either the old or the new one.
        self.upload(&path, &PatchedPayload { source: &*source, offset, bytes }).run()
    }

    fn retire(&self, name: &str) -> Result<()> {
        self.delete(name)
    }

    fn sweep(&self, stays: &dyn Fn(&str) -> bool) -> Result<usize> {
        let prefix = self.address.prefix().as_ref();
        let mut ended = 0;
        for Unfinished { to, id } in self.uploads()?.unwrap_or_default() {
            let name = to.as_ref().strip_prefix(prefix).unwrap_or("").trim_start_matches('/');
            if !stays(name) {
                let end = || wait(self.wire.abort(&to, &id));
                let end = end.retry(patience()).when(Failure::passes()).call();
                let action = || format!("end the upload of {}", self.label(name));
                end.map_err(|e| e.explained(&self.address, action()))?;
                ended += 1;
            }
        }
        Ok(ended)
    }
}

/// Whether these are the parts of a payload's name in a run: step, attempt, file.
fn is_payload(parts: &[PathPart<'_>]) -> bool {
    let [step, attempt, file] = parts else { return false };
    parse_step_dir(step.as_ref()).is_some()
        && AttemptDir::parse(attempt.as_ref()).is_some()
        && parse_payload_name(file.as_ref()).is_some()
}

/// A payload that is an object's content with some bytes replaced.
struct PatchedPayload<'a> {
    source: &'a dyn Source,
    offset: u64,
    bytes: &'a [u8],
}

impl Payload for PatchedPayload<'_> {
    fn len(&self) -> u64 {
        self.source.len()
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        scratch.ensure(len);
        let there =
            usize::try_from(self.len().saturating_sub(offset)).unwrap_or(usize::MAX).min(len);
        self.source.read_at(offset, &mut scratch[..there])?;
        scratch[there..len].fill(0);
        let begin = self.offset.max(offset);
        let end = (self.offset + self.bytes.len() as u64).min(offset + there as u64);
        if begin < end {
            let at = |x: u64, from: u64| usize::try_from(x - from).unwrap_or(usize::MAX);
            scratch[at(begin, offset)..at(end, offset)]
                .copy_from_slice(&self.bytes[at(begin, self.offset)..at(end, self.offset)]);
        }
        Ok(&scratch[..len])
    }
}
