//! A read-only view of a run in a bucket that needs few requests. One listing answers all questions about
//! names and lengths, and each small file is fetched once.
//!
//! # Invariants
//!
//! - The listing never changes. A file that a job has deleted since then is listed, and cannot be read, so a
//!   caller that finds damage must check it with a new snapshot.
//! - A seal that is not listed is still asked for by name, because listings may lag behind objects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use object_store::ObjectStoreExt;
use tokio::sync::Semaphore;

use super::{ObjectTier, read::Record, runtime::wait};
use crate::{
    error::{Error, Result},
    format::{paths::SEAL, record::RECORD_BYTES_MAX},
    tier::{Created, Entry, Payload, Receipt, Source, Tier, TierKind},
    util::notify::locked,
};

/// A run with more files is read without a snapshot, because the pages of a listing come one after the other.
const FILES_MAX: usize = 10_000;

/// How many bytes of small files one snapshot keeps.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// Limits the downloads of all snapshots together, so that many runs with many ranks do not use up the
/// process's file descriptors.
static DOWNLOADS: Semaphore = Semaphore::const_new(128);

#[derive(Debug)]
struct Snapshot {
    files: Arc<SmallFiles>,
    lengths: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct SmallFiles {
    bucket: ObjectTier,
    /// The files that were fetched, and the sum of their lengths.
    kept: Mutex<(BTreeMap<String, Vec<u8>>, usize)>,
}

/// A listed file, which is fetched only if it is read.
struct ListedFile {
    files: Arc<SmallFiles>,
    name: String,
    len: u64,
}

impl ObjectTier {
    /// A snapshot of this tier, or the tier itself if it has too many files.
    pub(crate) fn into_snapshot(self) -> Result<Arc<dyn Tier>> {
        let Some(listed) = self.list_flat("", FILES_MAX)? else { return Ok(Arc::new(self)) };
        let files = Arc::new(SmallFiles { bucket: self, kept: Mutex::default() });
        Ok(Arc::new(Snapshot { files, lengths: listed.into_iter().collect() }))
    }
}

impl SmallFiles {
    fn get(&self, name: &str) -> Result<Vec<u8>> {
        if let Some(bytes) = locked(&self.kept).0.get(name) {
            return Ok(bytes.clone());
        }
        let path = self.bucket.path(name)?;
        let fetched = self.bucket.store.ask(|store| {
            wait(async {
                let _permit = DOWNLOADS.acquire().await; // The semaphore is never closed.
                store.get(&path).await?.bytes().await
            })
        });
        let bytes = fetched.map_err(|e| self.bucket.explained("read", name, e))?.to_vec();
        let (kept, total) = &mut *locked(&self.kept);
        if *total + bytes.len() <= KEPT_BYTES_MAX {
            *total += bytes.len();
            kept.insert(name.into(), bytes.clone());
        }
        Ok(bytes)
    }
}

impl Source for ListedFile {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        if offset == 0 && into.len() as u64 >= self.len && self.len <= RECORD_BYTES_MAX {
            return Record(self.files.get(&self.name)?).read_at(0, into);
        }
        self.files.bucket.open(&self.name)?.read_at(offset, into)
    }
}

impl Snapshot {
    /// The files below `dir`: the full name, the name relative to `dir`, and the length.
    fn below(&self, dir: &str) -> impl Iterator<Item = (&String, &str, u64)> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let rest = self.lengths.range(prefix.clone()..);
        rest.map_while(move |(name, len)| Some((name, name.strip_prefix(&prefix)?, *len)))
    }

    fn refuse<T>(&self) -> Result<T> {
        Err(Error::Bug(format!("a snapshot of {} was asked to change it", self.address())))
    }
}

impl Tier for Snapshot {
    fn kind(&self) -> TierKind {
        TierKind::Object
    }

    fn address(&self) -> String {
        self.files.bucket.address()
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        match self.lengths.get(name) {
            // As without a snapshot, a record that has been deleted fails here, and not when it is read.
            Some(&len) if name.ends_with(".json") && len <= RECORD_BYTES_MAX => {
                Ok(Box::new(Record(self.files.get(name)?)))
            }
            Some(&len) => {
                Ok(Box::new(ListedFile { files: self.files.clone(), name: name.into(), len }))
            }
            None if name.ends_with(SEAL) => self.files.bucket.open(name),
            None => Err(Error::NotFound { what: self.files.bucket.label(name) }),
        }
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let names = self.below(dir).map(|(_, rest, _)| match rest.split_once('/') {
            Some((first, _)) => (first, true),
            None => (rest, false),
        });
        let names: BTreeSet<_> = names.filter(|(name, _)| !name.is_empty()).collect();
        Ok(names.into_iter().map(|(name, is_dir)| Entry { name: name.into(), is_dir }).collect())
    }

    fn list_flat(&self, dir: &str, max: usize) -> Result<Option<Vec<(String, u64)>>> {
        let files: Vec<_> = self.below(dir).map(|(name, _, len)| (name.clone(), len)).collect();
        Ok((files.len() <= max).then_some(files))
    }

    fn confirm(&self, _dir: &str) -> Result<()> {
        Ok(())
    }

    fn put(&self, _name: &str, _payload: &dyn Payload) -> Result<Receipt> {
        self.refuse()
    }

    fn create(&self, _name: &str, _bytes: &[u8]) -> Result<Created> {
        self.refuse()
    }

    fn delete(&self, _name: &str) -> Result<()> {
        self.refuse()
    }

    fn repair(&self, _name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        self.refuse()
    }

    fn retire(&self, _name: &str) -> Result<()> {
        self.refuse()
    }
}
