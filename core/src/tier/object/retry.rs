//! Requests through the `object_store` library, with the retries that the library does not do itself.

use backon::ExponentialBuilder;
use std::sync::Arc;
use std::time::Duration;

use backon::BlockingRetryable;
use object_store::{Error, ObjectStore, path::Path};

use super::{credentials::Credentials, delete::Deletes, errors::LibraryError, requests::is_stale};

/// A store, and the credentials of its requests if they can be renewed.
#[derive(Clone, Debug)]
pub(super) struct Store {
    pub(super) inner: Arc<dyn ObjectStore>,
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) deletes: Arc<Deletes>,
}

impl Store {
    /// Deletes objects, whether they exist or not.
    pub(super) fn delete(&self, paths: &[Path]) -> Result<(), Error> {
        self.ask(|store| self.deletes.delete(store, paths))
    }

    /// Runs a request. Retries if the answer broke off, and once with renewed credentials if the
    /// store rejected the old ones.
    pub(super) fn ask<T>(
        &self,
        mut operation: impl FnMut(&dyn ObjectStore) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let once = || {
            let used = self.credentials.as_ref().map(|credentials| credentials.count());
            let answer = operation(&*self.inner);
            if let (Err(e), Some(used), Some(credentials)) = (&answer, used, &self.credentials)
                && refuses_credentials(e)
            {
                credentials.renew(used);
            }
            answer
        };
        let mut renewed = self.credentials.is_none();
        let passes = |e: &Error| {
            let stale = refuses_credentials(e) && !std::mem::replace(&mut renewed, true);
            stale || broke_off(e)
        };
        once.retry(patience()).when(passes).call()
    }
}

/// Whether an answer began well and then broke off. The library has retried all other network errors itself.
fn broke_off(e: &Error) -> bool {
    matches!(e, Error::Generic { .. }) && !LibraryError::decode(e).was_retried
}

/// Whether the store rejected the credentials as expired or invalid. The answer to a HEAD request has
/// no error code, only a status.
fn refuses_credentials(e: &Error) -> bool {
    use Error::{Generic, PermissionDenied, Unauthenticated};
    if !matches!(e, Generic { .. } | PermissionDenied { .. } | Unauthenticated { .. }) {
        return false;
    }
    let LibraryError { status, code, .. } = LibraryError::decode(e);
    code.map_or(matches!(status, Some(400 | 401 | 403)), |code| is_stale(&code))
}

/// Retries for about half a minute. Longer outages are left to the caller that waits for the checkpoint.
pub(super) fn patience() -> ExponentialBuilder {
    ExponentialBuilder::default()
        .with_min_delay(Duration::from_millis(200))
        .with_max_delay(Duration::from_secs(8))
        .with_max_times(7)
        .with_jitter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_credentials_are_distinguished_from_missing_permissions() {
        let generic = |text: &str| Error::Generic { store: "S3", source: text.into() };
        let error_with = |code: &str| {
            generic(&format!(
                "Error performing GET x: status code: 400 Bad Request: <Error><Code>{code}</Code>"
            ))
        };
        assert!(refuses_credentials(&error_with("ExpiredToken")));
        assert!(refuses_credentials(&generic(
            "Error performing HEAD x: status code: 403 Forbidden: "
        )));
        assert!(
            !refuses_credentials(&error_with("AccessDenied"))
                && !broke_off(&error_with("SlowDown"))
        );
        assert!(broke_off(&generic("error reading a body from connection")));
    }
}
