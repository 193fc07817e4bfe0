//! The requests that an upload needs from a store: whole objects and parts, with streamed bodies.

use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use object_store::path::Path;
use tokio::sync::mpsc;

use super::{
    address::Address,
    checksums::{Accepted, Checksums, Digest},
    errors::{LibraryError, Refusal, explain, no_answer, refused},
};
use crate::error::Error;

/// A streamed body of exactly `len` bytes. An error in the stream aborts the request.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) len: u64,
    pub(super) blocks: mpsc::Receiver<io::Result<Bytes>>,
}

/// The store's identifier (ETag) of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tag(pub(super) String);

/// A part to build the object from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) tag: Tag,
    /// CRC-32 of the part's bytes.
    pub(super) crc32: u32,
}

/// A part of an unfinished upload, as the store lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UploadedPart {
    /// The part's index, from 0.
    pub(super) index: u32,
    pub(super) len: u64,
    pub(super) tag: Tag,
    /// CRC-32 of the part's bytes, if the store lists it.
    pub(super) crc32: Option<u32>,
}

/// The properties of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) len: u64,
    /// CRC-32 of the whole object, if the store keeps it.
    pub(super) crc32: Option<u32>,
}

/// An upload that was begun, and neither completed nor aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unfinished {
    pub(super) to: Path,
    pub(super) id: String,
}

/// Why a request failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The store refused the request, with this HTTP status and error.
    Refused(u16, Refusal),
    /// The store did not answer, or its answer broke off.
    NoAnswer(String),
    /// The store took the bytes and ignored their CRC-32.
    Unchecked,
    /// An error of the `object_store` library.
    Library(Box<object_store::Error>),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(status, refusal) => {
                write!(f, "{status} {} {}", refusal.code, refusal.message)
            }
            Self::NoAnswer(why) => f.write_str(why),
            Self::Unchecked => f.write_str("the store ignored the checksum"),
            Self::Library(e) => e.fmt(f),
        }
    }
}

impl From<object_store::Error> for Failure {
    fn from(e: object_store::Error) -> Self {
        Self::Library(Box::new(e))
    }
}

impl Failure {
    /// Whether the same request may succeed later: after network errors, and errors of a
    /// busy or broken server.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::NoAnswer(_) => true,
            Self::Refused(status, refusal) => {
                // 501: the store will never do that.
                matches!(status, 408 | 425 | 429 | 500 | 502..=599)
                    // The bytes were damaged on the way, so send them again.
                    || matches!(
                        refusal.code.as_str(),
                        "BadDigest" | "IncompleteBody" | "RequestTimeout" | "SlowDown"
                            | "XAmzContentChecksumMismatch"
                    )
            }
            Self::Unchecked => false,
            // The library has retried already.
            Self::Library(_) => false,
        }
    }

    /// Whether to send a body again that the library has given up. It retries for a minute only, which one
    /// slow part may take.
    pub(super) fn needs_body_again(&self) -> bool {
        let Self::Library(e) = self else { return false };
        let LibraryError { status, is_network, .. } = LibraryError::decode(e);
        status.map_or(is_network, |status| matches!(status, 408 | 429 | 500..=599))
    }

    /// Whether the store rejected the credentials as expired or invalid. They are renewed then,
    /// so one more try may succeed.
    pub(super) fn is_stale(&self) -> bool {
        match self {
            // The answer to a HEAD request has no body, so only the status is known.
            Self::Refused(status, refusal) if refusal.code.is_empty() => {
                matches!(status, 400 | 401 | 403)
            }
            Self::Refused(_, refusal) => is_stale(&refusal.code),
            _ => false,
        }
    }

    /// Which failures to retry: transient ones, and one rejection of the credentials.
    pub(super) fn passes() -> impl FnMut(&Self) -> bool {
        let mut renewed = false;
        move |failure| {
            failure.is_transient() || (failure.is_stale() && !std::mem::replace(&mut renewed, true))
        }
    }

    /// Whether the store received other bytes than those that were sent, by its own checksum
    /// of the object or of a part.
    pub(super) fn is_bad_digest(&self) -> bool {
        let digests = ["BadDigest", "InvalidDigest", "InvalidPart", "XAmzContentChecksumMismatch"];
        matches!(self, Self::Refused(_, refusal) if digests.contains(&&*refusal.code))
    }

    /// Whether the store may have refused the request because it does not accept this kind of checksum.
    /// Stores say so in many ways.
    pub(super) fn may_be_about_checksums(&self) -> bool {
        let Self::Refused(400 | 501, refusal) = self else { return false };
        !self.is_transient() && !self.is_bad_digest() && !is_stale(&refusal.code)
    }

    /// Whether the credentials are good, but do not allow the request.
    pub(super) fn is_denied(&self) -> bool {
        matches!(self, Self::Refused(403, _)) && !self.is_stale()
    }

    /// Whether the upload does not exist any more, because it was completed or aborted.
    pub(super) fn is_no_such_upload(&self) -> bool {
        matches!(self, Self::Refused(404, refusal) if refusal.code == "NoSuchUpload")
    }

    pub(super) fn explained(self, address: &Address, action: String) -> Error {
        match self {
            Self::Refused(status, refusal) => refused(address, action, status, &refusal),
            Self::NoAnswer(why) => no_answer(action, why),
            Self::Unchecked => no_answer(action, self.to_string()),
            Self::Library(e) => explain(address, action, *e),
        }
    }
}

/// Whether an error code of S3 means that the credentials are no longer accepted, or not yet. A signature can
/// also be wrong because the credentials were read while their files were being replaced.
pub(super) fn is_stale(code: &str) -> bool {
    matches!(
        code,
        "ExpiredToken"
            | "ExpiredTokenException"
            | "InvalidAccessKeyId"
            | "InvalidToken"
            | "RequestExpired"
            | "RequestTimeTooSkewed"
            | "SignatureDoesNotMatch"
            | "TokenRefreshRequired"
    )
}

/// Requests to a store. Each protocol has an implementation.
#[async_trait]
pub(super) trait StoreProtocol: Send + Sync + fmt::Debug {
    /// Which checksums the store accepts.
    fn checksums(&self) -> &Accepted;
    /// Whether a request collects its whole body before it sends the first byte. It then limits its own time.
    fn collects(&self) -> bool {
        false
    }
    /// Creates an object with one request. The store compares the bytes with `digest` if it can.
    async fn put(&self, to: &Path, body: Body, digest: Digest) -> Result<(), Failure>;
    /// Begins an upload in parts, and returns its id.
    async fn begin(&self, to: &Path, checksums: Checksums) -> Result<String, Failure>;
    /// Uploads one part. A part that is uploaded again replaces the earlier one.
    async fn part(
        &self,
        to: &Path,
        id: &str,
        index: u32,
        body: Body,
        digest: Digest,
    ) -> Result<Tag, Failure>;
    /// Builds the object from these parts in this order. `crc` is the CRC-32 of the whole object.
    async fn complete(
        &self,
        to: &Path,
        id: &str,
        parts: Vec<Part>,
        crc: u32,
        checksums: Checksums,
    ) -> Result<(), Failure>;
    /// The object's properties, or `None` if it does not exist.
    async fn stat(&self, at: &Path) -> Result<Option<Stat>, Failure>;
    /// Uploads below a prefix that were begun and not ended. `None` if the store does not list them.
    async fn unfinished(&self, below: &Path) -> Result<Option<Vec<Unfinished>>, Failure>;
    /// The parts of an unfinished upload that the store has.
    async fn parts(&self, to: &Path, id: &str) -> Result<Vec<UploadedPart>, Failure>;
    /// Aborts an upload. Succeeds if the upload does not exist.
    async fn abort(&self, to: &Path, id: &str) -> Result<(), Failure>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_errors_are_transient_and_rejections_are_permanent() {
        let message = "Error performing PUT http://x in 60.1s, after 2 retries, max_retries: 6, \
                    retry_timeout: 60s - ";
        let failure = |text: &str| {
            let source = format!("{message}{text}").into();
            Failure::from(object_store::Error::Generic { store: "GCS", source })
        };
        assert!(
            failure("HTTP error: no data was transferred to or from the store for 30s")
                .needs_body_again()
        );
        assert!(failure("Server returned non-2xx status code: 503 Slow Down: ").needs_body_again());
        let refused = "Server returned non-2xx status code: 400 Bad Request: HTTP error";
        assert!(!failure(refused).needs_body_again());
    }
}
