//! Creates small objects only if their name is free: attempt records, claims, manifests and seals.
//!
//! Most stores support this with conditional writes (`If-None-Match: *`, or a generation of 0). Some refuse
//! the condition, and some ignore it and overwrite. So before the first such object is created, this module
//! tests the store: it writes the same name twice, under `_probe/` and a random id, and deletes the object
//! again. If the second write succeeds too, or if `aws_conditional_put=disabled` is set, a warning is logged
//! once, and writers fall back to this protocol: check that the name is free, write, wait for other writers
//! to finish, and read the object back.
//!
//! # Invariants
//!
//! - If the store supports conditional writes, exactly one of several writers of a name succeeds.
//! - Otherwise, a writer never overwrites an object that existed when it checked the name. The object that
//!   remains is complete and comes from one writer.
//! - Also, if several writers check and write within [`SETTLE`] of each other, only those
//!   succeed whose bytes remained.
//!
//! # Limits of stores without conditional writes
//!
//! If a write takes longer than that to arrive, it can overwrite an object that another writer has created
//! since the check, and both writers succeed. The effects are limited:
//!
//! - A seal is written only by the leader of its attempt, and has the same bytes whoever writes it.
//! - The directory of manifests and payloads has the attempt's random id in its name, and each rank is
//!   claimed by one process. So different attempts never overwrite each other's files.
//! - If two attempts take the same number, one record remains. The leader of the other attempt notices
//!   that before it seals a checkpoint, and stops as if a newer start had replaced it. If it is writing
//!   a seal at that moment, the seal still appears, but in a directory whose attempt has no record. So
//!   no start resumes from it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use backon::BlockingRetryable;
use object_store::{
    Error, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion, path::Path,
};

use super::{
    errors::{LibraryError, chain},
    retry::{Store, patience},
    runtime::wait,
};
use crate::{
    ids::Id,
    tier::Created,
    util::{
        clock::{Clock, SystemClock},
        notify::locked,
    },
};

/// How long a writer waits, at least, before it reads its object back. A small object usually arrives
/// in a tenth of this time. If the writer's own check and write were slow, it waits twice as long as
/// they took, up to the maximum.
const SETTLE: Duration = Duration::from_secs(1);
const SETTLE_MAX: Duration = Duration::from_secs(5);

/// Pauses after a conflict of two writers that left no object.
const CONFLICT_PAUSES_MS: [u64; 5] = [50, 200, 500, 1000, 2000];

/// The directory for test objects.
const PROBES: &str = "_probe";

/// How the first of several writers is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CreateMethod {
    /// By the store's conditional writes.
    Conditional,
    /// By the writers, which check the name before and after each write.
    Looks,
}

/// Creates objects in one store.
#[derive(Debug)]
pub(super) struct ObjectCreator {
    /// The same store without retries, because a store that does not support a condition
    /// answers with a server error.
    once: Arc<dyn ObjectStore>,
    way: Mutex<Option<CreateMethod>>,
}

impl ObjectCreator {
    /// `way` is `None` if it must be found by a test.
    pub(super) fn new(once: Arc<dyn ObjectStore>, way: Option<CreateMethod>) -> Self {
        Self { once, way: Mutex::new(way) }
    }

    /// How the first writer is determined. Tests the store on the first call. `place` is the prefix for the
    /// test object, and the store's name for messages.
    pub(super) fn way(
        &self,
        store: &Store,
        (at, name): (&Path, &str),
    ) -> Result<CreateMethod, Error> {
        let mut known = locked(&self.way);
        if let Some(way) = *known {
            return Ok(way);
        }
        let way = self.probe(store, at)?;
        if way == CreateMethod::Looks {
            tracing::warn!(
                "{name}: this store has no conditional writes (If-None-Match). Two jobs of one run \
                 that start within a second of each other may both begin, and one of them then \
                 ends: start them one after the other"
            );
        }
        Ok(*known.insert(way))
    }

    fn probe(&self, store: &Store, at: &Path) -> Result<CreateMethod, Error> {
        let id = Id::random().map_err(|e| generic(e.chain()))?;
        let path = at.clone().join(PROBES).join(id.to_string());
        let once = Store { inner: self.once.clone(), ..store.clone() };
        let put = || once.ask(|once| wait(create(once, &path, b"probe")));
        let passes = |e: &Error| matches!(e, Error::Generic { .. }) && !knows_no_condition(e);
        // If an answer was lost, the retry finds its own object. That answers the question, too.
        let first = put.retry(patience()).when(passes).call();
        let found = match first {
            Ok(Created::New) => put.retry(patience()).when(passes).call(),
            other => other,
        };
        let way = match found {
            Ok(Created::Exists) => Ok(CreateMethod::Conditional),
            Ok(Created::New) => Ok(CreateMethod::Looks),
            Err(e) if knows_no_condition(&e) => Ok(CreateMethod::Looks),
            Err(e) => Err(e),
        };
        if let Err(e) = store.delete(std::slice::from_ref(&path)) {
            tracing::debug!("could not remove {path}: {}", chain(&e));
        }
        way
    }

    /// Creates an object, unless its name is taken.
    pub(super) fn create(
        &self,
        store: &Store,
        place: (&Path, &str),
        path: &Path,
        bytes: &[u8],
    ) -> Result<Created, Error> {
        match self.way(store, place)? {
            CreateMethod::Conditional => create_or_find(store, path, bytes),
            CreateMethod::Looks => check_and_create(store, path, bytes),
        }
    }
}

/// Replaces an object if it has the bytes `old`, and returns whether it had. A store without conditional
/// writes may overwrite a change that comes between the two requests.
pub(super) fn replace(store: &Store, path: &Path, old: &[u8], new: &[u8]) -> Result<bool, Error> {
    let (meta, bytes) = store.ask(|store| {
        wait(async {
            let got = store.get(path).await?;
            Ok((got.meta.clone(), got.bytes().await?))
        })
    })?;
    if bytes != old {
        return Ok(false);
    }
    let put = |mode: PutMode| {
        store.ask(|store| wait(store.put_opts(path, new.to_vec().into(), mode.clone().into())))
    };
    match put(PutMode::Update(UpdateVersion { e_tag: meta.e_tag, version: meta.version })) {
        Err(Error::Precondition { .. }) => Ok(false),
        Err(e) if knows_no_condition(&e) => put(PutMode::Overwrite).map(|_| true),
        other => other.map(|_| true),
    }
}

async fn create(store: &dyn ObjectStore, path: &Path, bytes: &[u8]) -> Result<Created, Error> {
    let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
    match store.put_opts(path, PutPayload::from(bytes.to_vec()), options).await {
        Ok(_) => Ok(Created::New),
        Err(Error::AlreadyExists { .. }) => Ok(Created::Exists),
        Err(e) => Err(e),
    }
}

/// Amazon answers 409 to one of two writers at the same moment, and then there may be no object. The library
/// takes that for an object that exists, so this function looks.
fn create_or_find(store: &Store, path: &Path, bytes: &[u8]) -> Result<Created, Error> {
    for pause in CONFLICT_PAUSES_MS {
        match store.ask(|store| wait(create(store, path, bytes)))? {
            Created::New => return Ok(Created::New),
            Created::Exists => match store.ask(|store| wait(store.head(path))) {
                Err(Error::NotFound { .. }) => SystemClock.pause(Duration::from_millis(pause)),
                other => return other.map(|_| Created::Exists),
            },
        }
    }
    Err(generic(
        "the store refuses to create the object because it exists, but then cannot find it".into(),
    ))
}

fn check_and_create(store: &Store, path: &Path, bytes: &[u8]) -> Result<Created, Error> {
    let clock = SystemClock;
    let begun = clock.monotonic();
    match store.ask(|store| wait(store.head(path))) {
        Ok(_) => return Ok(Created::Exists),
        Err(Error::NotFound { .. }) => {}
        Err(e) => return Err(e),
    }
    store.ask(|store| wait(store.put(path, PutPayload::from(bytes.to_vec()))))?;
    clock.pause((2 * (clock.monotonic() - begun)).clamp(SETTLE, SETTLE_MAX));
    match store.ask(|store| wait(async { store.get(path).await?.bytes().await })) {
        Ok(there) if there == bytes => Ok(Created::New),
        Ok(_) => Ok(Created::Exists),
        Err(Error::NotFound { .. }) => {
            Err(generic("it was deleted right after it was written".into()))
        }
        Err(e) => Err(e),
    }
}

/// Whether the store reports that it does not support the request.
fn knows_no_condition(e: &Error) -> bool {
    let LibraryError { status, code, .. } = LibraryError::decode(e);
    matches!(e, Error::NotImplemented { .. } | Error::NotSupported { .. })
        || status == Some(501)
        || code.as_deref() == Some("NotImplemented")
}

fn generic(why: String) -> Error {
    Error::Generic { store: "object", source: why.into() }
}
