//! Deletes objects: a thousand with one request or, if the store refuses that, one by one.
//!
//! The library sends one of the newer checksums with each batch, and some stores refuse those (`checksums`).

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{Error, ObjectStore, Result, aws::AmazonS3Builder, path::Path};

use super::{errors::LibraryError, runtime::wait};

/// How one store deletes.
#[derive(Default)]
pub(super) struct Deletes {
    /// The settings of the store, if it speaks S3.
    s3: Option<AmazonS3Builder>,
    /// The client that deletes one by one, after that has worked where a batch was refused.
    singly: OnceLock<Arc<dyn ObjectStore>>,
}

impl fmt::Debug for Deletes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deletes").finish_non_exhaustive() // The settings have secrets.
    }
}

impl Deletes {
    pub(super) fn of_s3(settings: AmazonS3Builder) -> Self {
        Self { s3: Some(settings), singly: OnceLock::new() }
    }

    /// Deletes `paths` in `store`. An object that does not exist counts as deleted.
    pub(super) fn delete(&self, store: &dyn ObjectStore, paths: &[Path]) -> Result<()> {
        if let Some(singly) = self.singly.get() {
            return delete(&**singly, paths);
        }
        match (delete(store, paths), &self.s3) {
            (Err(e), Some(settings)) if is_unsupported(&e) => {
                let singly = settings.clone().with_disable_bulk_delete(true).build()?;
                delete(&singly, paths)?;
                self.singly.get_or_init(|| Arc::new(singly));
                Ok(())
            }
            (done, _) => done,
        }
    }
}

fn delete(store: &dyn ObjectStore, paths: &[Path]) -> Result<()> {
    let paths: Vec<Result<Path>> = paths.iter().cloned().map(Ok).collect();
    wait(store.delete_stream(stream::iter(paths).boxed()).map(is_gone).try_collect())
}

fn is_unsupported(e: &Error) -> bool {
    matches!(LibraryError::decode(e).status, Some(400 | 501))
}

fn is_gone(deleted: Result<Path>) -> Result<()> {
    match deleted {
        Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
        // Garage reports a missing object within an answer that is a success. Azure with a hierarchical
        // namespace has real folders, and one that is in use stays, as on a disk.
        Err(e) if LibraryError::decode(&e).is_nothing_to_delete => Ok(()),
        Err(e) => Err(e),
    }
}
