//! Streams the payload's bytes into one request, and computes their checksums.
//!
//! # Invariants
//!
//! - A request that makes no progress is aborted and sent again. None waits for ever.

use std::{future::Future, io, ops::ControlFlow, time::Duration};

use backon::BlockingRetryable;
use bytes::Bytes;
use crc32fast::Hasher;
use md5::{Digest as _, Md5};
use tokio::sync::mpsc;

use super::{Upload, UploadError};
use crate::{
    error::{Error, Result},
    format::chunk::CHUNK_BYTES,
    tier::object::{
        checksums::{Checksums, Digest},
        memory::room_to_upload,
        requests::{Body, Failure},
        retry::patience,
        runtime::{hands, wait, wait_within},
    },
    util::buffer::{AlignedBuf, padded},
};

/// Bytes to pass to a connection at a time.
const BLOCK_BYTES: usize = 256 << 10;

impl Upload<'_> {
    /// Combines the checksums of chunks, if they are known. These cover the bytes that were saved, so the
    /// store also detects bytes that changed in memory or on disk since then.
    pub(super) fn crc32(&self, offset: u64, len: u64) -> Result<u32> {
        if let Some(known) = self.payload.crc32(offset, len) {
            return Ok(known);
        }
        let mut hasher = Hasher::new();
        let mut scratch = AlignedBuf::new(1);
        self.blocks(offset, len, &mut scratch, &mut |bytes| {
            hasher.update(bytes);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(hasher.finalize())
    }

    /// Passes the payload's bytes from `offset` on to `each`, block by block, until `each` returns `Break`.
    pub(super) fn blocks(
        &self,
        offset: u64,
        len: u64,
        scratch: &mut AlignedBuf,
        each: &mut dyn FnMut(&[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let step = self.payload.block_bytes().clamp(4096, CHUNK_BYTES);
        for at in (offset..offset + len).step_by(usize::try_from(step).unwrap_or(4096)) {
            let bytes = usize::try_from((offset + len - at).min(step)).unwrap_or(0);
            let block = self.payload.block(at, padded(bytes), scratch)?;
            if each(&block[..bytes])?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// How many bytes a request with a body of `len` bytes holds.
    fn memory(&self, len: u64) -> u64 {
        let read = if self.payload.slot().is_some() { 0 } else { self.payload.block_bytes() };
        let collected = if self.wire.collects() { len } else { 0 };
        read + collected + 2 * BLOCK_BYTES as u64
    }

    /// Sends one request whose body has the payload's bytes from `offset` on. Retries it if necessary.
    pub(super) fn send<T, F>(
        &self,
        offset: u64,
        len: u64,
        request: impl Fn(Body) -> F,
    ) -> Result<T, UploadError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let once = || {
            let _room = wait(room_to_upload(self.address.bucket(), self.memory(len)));
            let (feed, blocks) = mpsc::channel(1);
            let task = hands().spawn(request(Body { len, blocks }));
            // Aborts the request when this try ends, for whatever reason.
            let task = Abort(task);
            let mut scratch = AlignedBuf::new(1);
            let mut stalled = false;
            let fed = self.blocks(offset, len, &mut scratch, &mut |block| {
                for bytes in block.chunks(BLOCK_BYTES) {
                    match wait_within(self.stalled, feed.send(Ok(Bytes::copy_from_slice(bytes)))) {
                        Some(Ok(())) => {}
                        // The request ended before its body did. Its answer says why.
                        Some(Err(_)) => return Ok(ControlFlow::Break(())),
                        None => {
                            stalled = true;
                            return Ok(ControlFlow::Break(()));
                        }
                    }
                }
                Ok(ControlFlow::Continue(()))
            });
            match fed {
                Ok(()) if stalled => {
                    let why =
                        format!("the store accepted no bytes for {} s", self.stalled.as_secs());
                    Err(Failure::NoAnswer(why).into())
                }
                Ok(()) => {
                    drop(feed);
                    if self.wire.collects() {
                        task.answer(None)
                    } else {
                        task.answer(Some(self.stalled))
                    }
                }
                Err(e) => {
                    // Make the request fail, so that the store does not accept an incomplete body.
                    let _ = wait_within(
                        self.stalled,
                        feed.send(Err(io::Error::other("the upload was cancelled"))),
                    );
                    Err(UploadError::Ours(e))
                }
            }
        };
        once.retry(patience())
            .when(UploadError::passes())
            .notify(|trouble, pause| {
                if let UploadError::Theirs(failure) = trouble {
                    tracing::debug!("{}: {failure}: retrying in {pause:?}", self.action("write"));
                }
            })
            .call()
    }

    /// The checksum for the bytes from `offset` on, whose CRC-32 is known.
    pub(super) fn digest(
        &self,
        offset: u64,
        len: u64,
        crc: u32,
        checksums: Checksums,
    ) -> Result<Digest, UploadError> {
        if checksums != Checksums::Md5 {
            return Ok(Digest::Crc32(crc));
        }
        let _room = wait(room_to_upload(self.address.bucket(), self.payload.block_bytes()));
        let mut md5 = Md5::new();
        let mut scratch = AlignedBuf::new(1);
        let hashed = self.blocks(offset, len, &mut scratch, &mut |bytes| {
            md5.update(bytes);
            Ok(ControlFlow::Continue(()))
        });
        hashed.map_err(UploadError::Ours)?;
        Ok(Digest::Md5(md5.finalize().into()))
    }
}

/// A request that is aborted when this value is dropped.
struct Abort<T>(tokio::task::JoinHandle<T>);

impl<T> Abort<Result<T, Failure>> {
    /// Waits for the answer, at most `within` if the request does not limit its own time.
    fn answer(mut self, within: Option<Duration>) -> Result<T, UploadError> {
        let answer = match within {
            None => Some(wait(&mut self.0)),
            Some(within) => wait_within(within, &mut self.0),
        };
        match answer {
            Some(Ok(answer)) => answer.map_err(UploadError::Theirs),
            Some(Err(e)) => Err(UploadError::Ours(Error::Bug(format!(
                "the task of an upload request failed: {e}"
            )))),
            None => {
                let seconds = within.unwrap_or_default().as_secs();
                let why = format!("no answer within {seconds} s after all bytes were sent");
                Err(Failure::NoAnswer(why).into())
            }
        }
    }
}

impl<T> Drop for Abort<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
