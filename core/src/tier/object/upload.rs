//! Uploads one payload to a bucket, in parts that are sent in parallel. Resumes an upload that an
//! earlier process left unfinished.
//!
//! # Invariants
//!
//! - An object that appears has all its bytes. The store checks each part, and the whole object, against
//!   their checksums, and the length is verified after the upload.
//! - Parts that an earlier process sent are used. If the store then refuses the complete object, all parts
//!   are sent again, so no mixture of two payloads is accepted.
//! - A request holds one block of the payload and 0.5 MiB, whatever the payload's length. Where the library
//!   sends it, it also holds its part. `memory.rs` limits the sum for all uploads of the process.
//! - After a successful upload, no unfinished upload of this name is left.
//! - A request that makes no progress is aborted and sent again. None waits for ever.
//! - If the credentials expire during an upload, only the rejected requests are repeated, not the
//!   parts that were accepted.

mod stream;

use std::{
    future::Future,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use backon::BlockingRetryable;
use crc32fast::Hasher;
use object_store::path::Path;

use super::{
    address::Address,
    checksums::Checksums,
    requests::{Failure, Part, Stat, StoreProtocol, Tag, UploadedPart},
    retry::patience,
    runtime::{wait, wait_within},
};
use crate::{
    error::{Error, Result},
    format::chunk::CHUNK_BYTES,
    tier::{Payload, payload::SILENT_S},
    util::{notify::locked, thread},
};

/// Length of a part. Amazon and Google allow parts of 5 MiB to 5 GiB, and at most 10,000 of them. Azure
/// allows 50,000 parts of up to 4,000 MiB. A part of 16 MiB keeps one connection busy for a fifth of a second
/// at the usual 80 MB/s, and a shard of 1 GiB is 64 parts. 10,000 parts are 156 GiB, so a longer shard has
/// longer parts: those of 1 TiB are 108 MiB long.
const PART_BYTES: u64 = 16 << 20;
const PARTS_MAX: u64 = 10_000;
/// The same, where each request holds its part in memory.
const HELD_PART_BYTES: u64 = 8 << 20;

/// How many uploads of one payload may be begun, if others end them.
const BEGUN_MAX: usize = 3;

/// How long a connection may accept no bytes, and how long an answer may take after all bytes were sent.
/// After that, the request is repeated on a new connection.
pub(super) const STALLED: Duration = Duration::from_secs(30);

/// How long a store may take to join the parts. Amazon and Google both say "several minutes", and Google
/// sends nothing meanwhile. TCP keepalive finds a dead connection earlier.
pub(super) const COMPLETED_WITHIN: Duration = Duration::from_secs(20 * 60);

/// Length of the parts of an upload of `len` bytes, at least `least`. It is a multiple of the chunk length,
/// so that a part's checksum can be computed from the checksums of its chunks.
fn part_bytes(len: u64, least: u64) -> u64 {
    len.div_ceil(PARTS_MAX).max(least).next_multiple_of(CHUNK_BYTES)
}

/// Why a try failed.
#[derive(Debug)]
enum UploadError {
    /// An error on our side: the payload could not be read, or is no longer wanted.
    Ours(Error),
    Theirs(Failure),
}

impl From<Failure> for UploadError {
    fn from(failure: Failure) -> Self {
        Self::Theirs(failure)
    }
}

impl UploadError {
    /// Which errors to retry.
    fn passes() -> impl FnMut(&Self) -> bool {
        let mut passes = Failure::passes();
        move |trouble| match trouble {
            Self::Ours(_) => false,
            Self::Theirs(failure) => passes(failure) || failure.needs_body_again(),
        }
    }
}

/// The result of an upload in parts.
enum Outcome {
    /// The object exists with all its bytes.
    Complete,
    /// The store refused to build the object from these parts, for this reason. The upload has been aborted.
    Refused(String),
    /// Another process ended the upload, and there is no such object.
    Ended,
}

/// What earlier uploads of a name left behind.
struct Leftovers {
    /// Whether the store lists unfinished uploads. If not, none is found.
    is_listed: bool,
    /// The id of the upload that has the most matching parts, and these parts.
    best: Option<(String, Vec<UploadedPart>)>,
    /// The ids of all others.
    others: Vec<String>,
}

/// An object that has the name already.
pub(super) enum ExistingObject {
    /// The same bytes, by the store's checksum.
    Same,
    /// The same length, but the store has no checksum.
    Unknown,
    /// Other bytes.
    Other,
}

/// The upload of one payload.
pub(super) struct Upload<'a> {
    pub(super) wire: Arc<dyn StoreProtocol>,
    pub(super) address: &'a Address,
    pub(super) to: &'a Path,
    pub(super) payload: &'a dyn Payload,
    /// Parallel requests.
    pub(super) in_flight: usize,
    /// How long a request may make no progress.
    pub(super) stalled: Duration,
}

impl Upload<'_> {
    /// Compares the payload with an object that has the name already. Returns `None` if there is none.
    pub(super) fn meets(&self) -> Result<Option<ExistingObject>> {
        let stat = self.ask(|| self.wire.stat(self.to));
        let stat = stat.map_err(|e| e.explained(self.address, self.action("look for")))?;
        let Some(Stat { len, crc32 }) = stat else { return Ok(None) };
        Ok(Some(match crc32 {
            _ if len != self.payload.len() => ExistingObject::Other,
            None => ExistingObject::Unknown,
            Some(there) if there == self.checksums(self.part_bytes())?.1 => ExistingObject::Same,
            Some(_) => ExistingObject::Other,
        }))
    }

    fn part_bytes(&self) -> u64 {
        let len = self.payload.len();
        let is_held = self.wire.collects() && len > PART_BYTES;
        part_bytes(len, if is_held { HELD_PART_BYTES } else { PART_BYTES })
    }

    /// How many parts to send at a time.
    fn in_flight(&self) -> usize {
        let Some(rate) = self.payload.bytes_per_second_max() else { return self.in_flight };
        let fed = (SILENT_S * rate / self.payload.block_bytes()).max(1);
        usize::try_from(fed).unwrap_or(usize::MAX).min(self.in_flight)
    }

    /// The checksums of all parts, and of the whole payload.
    fn checksums(&self, part: u64) -> Result<(Vec<u32>, u32)> {
        let len = self.payload.len();
        let mut parts = Vec::new();
        let mut total = Hasher::new();
        for offset in (0..len).step_by(usize::try_from(part).unwrap_or(usize::MAX)) {
            let len = (len - offset).min(part);
            let crc = self.crc32(offset, len)?;
            total.combine(&Hasher::new_with_initial_len(crc, len));
            parts.push(crc);
        }
        Ok((parts, total.finalize()))
    }

    /// Uploads the payload. Replaces an object that has the name already.
    pub(super) fn run(&self) -> Result<()> {
        let explained = |trouble| match trouble {
            UploadError::Ours(e) => e,
            UploadError::Theirs(e) => e.explained(self.address, self.action("write")),
        };
        let part = self.part_bytes();
        let (crcs, crc) = self.checksums(part)?;
        let send =
            || if crcs.len() <= 1 { self.put_single(crc) } else { self.in_parts(part, &crcs, crc) };
        let sent = match send() {
            Err(UploadError::Theirs(Failure::Unchecked)) => send(), // With an MD5 now.
            other => other,
        };
        sent.map_err(explained)?;
        self.verify(crc)
    }

    fn action(&self, verb: &str) -> String {
        format!("{verb} {}://{}/{}", self.address.scheme(), self.address.bucket(), self.to)
    }

    /// Sends a short request, with retries.
    fn ask<T, F>(&self, request: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        (|| wait(request())).retry(patience()).when(Failure::passes()).call()
    }

    fn put_single(&self, crc: u32) -> Result<(), UploadError> {
        let len = self.payload.len();
        let sent = self.accepted(|checksums| {
            let digest = self.digest(0, len, crc, checksums)?;
            self.send(0, len, |body| {
                let wire = self.wire.clone();
                let to = self.to.clone();
                async move { wire.put(&to, body, digest).await }
            })
        });
        sent.map(drop)
    }

    /// Does `operation` with the checksums that the store accepts. The first one finds out which.
    fn accepted<T>(
        &self,
        operation: impl Fn(Checksums) -> Result<T, UploadError>,
    ) -> Result<(Checksums, T), UploadError> {
        let accepted = self.wire.checksums();
        let mut refused = None;
        for checksums in accepted.candidates() {
            match operation(checksums) {
                Ok(done) => {
                    accepted.learn(checksums);
                    return Ok((checksums, done));
                }
                Err(UploadError::Theirs(e)) if e.may_be_about_checksums() => {
                    refused.get_or_insert(e);
                }
                Err(e) => return Err(e),
            }
        }
        // It was not about checksums. The first answer is about the request as it should be.
        Err(refused.map_or_else(
            || UploadError::Ours(Error::Bug("the data to upload has no checksums".into())),
            UploadError::Theirs,
        ))
    }

    fn in_parts(&self, part: u64, crcs: &[u32], crc: u32) -> Result<(), UploadError> {
        let Leftovers { is_listed, best, others } = self.leftovers(part, crcs)?;
        let done = match best {
            Some((id, have)) => {
                tracing::info!(
                    "{}: resuming the upload, {} of {} parts are there",
                    self.action("write"),
                    have.len(),
                    crcs.len()
                );
                match self.finish(&id, have, part, crcs, crc) {
                    // The process that began it may have used other checksums than this one.
                    Err(UploadError::Theirs(e)) if e.may_be_about_checksums() => {
                        self.abort(&id)?;
                        Ok(Outcome::Refused(e.to_string()))
                    }
                    other => other,
                }
            }
            None => Ok(Outcome::Refused(String::new())),
        };
        // Abort the other uploads, because the store charges for their parts.
        for id in others {
            self.abort(&id)?;
        }
        if let Outcome::Complete = done? {
            return Ok(());
        }
        for _ in 0..BEGUN_MAX {
            match self.start_upload(part, crcs, crc, is_listed)? {
                Outcome::Complete => return Ok(()),
                Outcome::Refused(why) => return Err(self.damaged(&why)),
                Outcome::Ended => {} // By another program, or a lifecycle rule of the bucket.
            }
        }
        Err(self.damaged("every upload was aborted by another program or a lifecycle rule"))
    }

    fn damaged(&self, why: &str) -> UploadError {
        let why = format!("the store accepted the parts but refused the complete object: {why}");
        UploadError::Ours(Error::damaged(self.action("the upload of"), why))
    }

    /// Begins an upload, sends all parts and completes it. `is_listed`: the store lists unfinished uploads.
    fn start_upload(
        &self,
        part: u64,
        crcs: &[u32],
        crc: u32,
        is_listed: bool,
    ) -> Result<Outcome, UploadError> {
        let tries = AtomicUsize::new(0);
        let (_, id) = self.accepted(|checksums| {
            tries.store(0, Ordering::Relaxed);
            let begun = self.ask(|| {
                tries.fetch_add(1, Ordering::Relaxed);
                self.wire.begin(self.to, checksums)
            });
            begun.map_err(UploadError::Theirs)
        })?;
        let done = self.finish(&id, Vec::new(), part, crcs, crc);
        if matches!(done, Ok(Outcome::Complete)) && tries.load(Ordering::Relaxed) > 1 {
            // A try whose answer was lost may have begun another, empty upload.
            self.end_others()?;
        }
        // After an error the upload stays, so that the next try can resume it. If nobody can find it, it
        // would stay for ever, and the store charges for its parts.
        // Nor does an upload stay whose parts nobody has checked.
        let is_unchecked = matches!(done, Err(UploadError::Theirs(Failure::Unchecked)));
        if (done.is_err() && !is_listed) || is_unchecked {
            let aborted = wait_within(self.stalled, self.wire.abort(self.to, &id));
            tracing::debug!("{}: aborted the upload {id}: {aborted:?}", self.action("write"));
        }
        done
    }

    fn abort(&self, id: &str) -> Result<(), UploadError> {
        match self.ask(|| self.wire.abort(self.to, id)) {
            Err(e) if e.is_denied() => {
                tracing::warn!(
                    "{}: these credentials may not abort an unfinished upload \
                     (s3:AbortMultipartUpload), and the store charges for its parts",
                    self.action("write")
                );
                Ok(())
            }
            other => Ok(other?),
        }
    }

    /// Aborts all unfinished uploads of this name.
    fn end_others(&self) -> Result<(), UploadError> {
        let unfinished = self.ask(|| self.wire.unfinished(self.to))?.unwrap_or_default();
        for upload in unfinished.into_iter().filter(|upload| upload.to == *self.to) {
            self.abort(&upload.id)?;
        }
        Ok(())
    }

    /// Finds the unfinished uploads of this name.
    fn leftovers(&self, part: u64, crcs: &[u32]) -> Result<Leftovers, UploadError> {
        let Some(unfinished) = self.ask(|| self.wire.unfinished(self.to))? else {
            return Ok(Leftovers { is_listed: false, best: None, others: Vec::new() });
        };
        // Without a checksum of the whole object, nothing else notices a part of other bytes.
        let has_full_checksum =
            matches!(self.wire.checksums().known(), None | Some(Checksums::FullObject));
        let mut best: Option<(String, Vec<UploadedPart>)> = None;
        let mut others = Vec::new();
        for upload in unfinished.into_iter().filter(|upload| upload.to == *self.to) {
            let mut have = match self.ask(|| self.wire.parts(self.to, &upload.id)) {
                Err(e) if e.is_no_such_upload() => continue,
                Err(e) if e.is_denied() => Vec::new(), // It cannot be continued, but aborted.
                other => other?,
            };
            let len = |index: u32| (self.payload.len() - u64::from(index) * part).min(part);
            have.retain(|stored| {
                let crc = crcs.get(stored.index as usize);
                crc.is_some_and(|crc| {
                    stored.len == len(stored.index)
                        && stored.crc32.map_or(has_full_checksum, |there| there == *crc)
                })
            });
            match &best {
                Some((_, most)) if most.len() >= have.len() => others.push(upload.id),
                _ => others.extend(best.replace((upload.id, have)).map(|(id, _)| id)),
            }
        }
        Ok(Leftovers { is_listed: true, best, others })
    }

    /// Sends the missing parts and completes the upload.
    fn finish(
        &self,
        id: &str,
        have: Vec<UploadedPart>,
        part: u64,
        crcs: &[u32],
        crc: u32,
    ) -> Result<Outcome, UploadError> {
        let is_fresh = have.is_empty();
        let checksums = self.wire.checksums().known().unwrap_or(Checksums::FullObject);
        let mut tags: Vec<Option<Tag>> = vec![None; crcs.len()];
        for stored in have {
            tags[stored.index as usize] = Some(stored.tag);
        }
        match self.send_missing(id, &mut tags, part, crcs, checksums) {
            // An earlier try completed the upload and its answer was lost, or another
            // process ended the upload.
            Err(UploadError::Theirs(e)) if e.is_no_such_upload() => return self.is_there(crc),
            other => other?,
        }
        let part = |(tag, crc32): (Tag, &u32)| Part { tag, crc32: *crc32 };
        let parts: Vec<Part> = tags.into_iter().flatten().zip(crcs).map(part).collect();
        // Do not retry a wrong checksum of the complete object, because it stays wrong.
        let mut passes = Failure::passes();
        let passes = |e: &Failure| !e.is_bad_digest() && passes(e);
        let complete =
            |checksums| wait(self.wire.complete(self.to, id, parts.clone(), crc, checksums));
        let mut completed = (|| complete(checksums)).retry(patience()).when(passes).call();
        // Some stores accept the whole object's checksum at the beginning, and compare it with another one at
        // the end. They have compared each part, and all parts are of this upload.
        if is_fresh
            && checksums == Checksums::FullObject
            && completed.as_ref().is_err_and(Failure::is_bad_digest)
            && complete(Checksums::Parts).is_ok()
        {
            self.wire.checksums().learn(Checksums::Parts);
            completed = Ok(());
        }
        match completed {
            Ok(()) => Ok(Outcome::Complete),
            Err(e) if e.is_no_such_upload() => self.is_there(crc),
            Err(e) if e.is_bad_digest() => {
                tracing::info!(
                    "{}: the store refused the complete object: {e}",
                    self.action("write")
                );
                self.abort(id)?;
                Ok(Outcome::Refused(e.to_string()))
            }
            Err(e) => Err(e.into()),
        }
    }

    fn send_missing(
        &self,
        id: &str,
        tags: &mut [Option<Tag>],
        part: u64,
        crcs: &[u32],
        checksums: Checksums,
    ) -> Result<(), UploadError> {
        let missing: Vec<usize> = (0..tags.len()).filter(|index| tags[*index].is_none()).collect();
        let next = AtomicUsize::new(0);
        let failed = AtomicBool::new(false);
        let sent = Mutex::new(Vec::new());
        let trouble = Mutex::new(None);
        let work = || {
            while let Some(index) = missing.get(next.fetch_add(1, Ordering::Relaxed)).copied() {
                if failed.load(Ordering::Relaxed) {
                    return;
                }
                let offset = index as u64 * part;
                let len = (self.payload.len() - offset).min(part);
                let number = u32::try_from(index).unwrap_or(u32::MAX);
                let digest = self.digest(offset, len, crcs[index], checksums);
                let answer = digest.and_then(|digest| {
                    self.send(offset, len, |body| {
                        let wire = self.wire.clone();
                        let to = self.to.clone();
                        let id = id.to_owned();
                        async move { wire.part(&to, &id, number, body, digest).await }
                    })
                });
                match answer {
                    Ok(tag) => locked(&sent).push((index, tag)),
                    Err(e) => {
                        failed.store(true, Ordering::Relaxed);
                        locked(&trouble).get_or_insert(e);
                    }
                }
            }
        };
        thread::share("tierkeep-upload", self.in_flight().min(missing.len()), &work);
        for (index, tag) in locked(&sent).drain(..) {
            tags[index] = Some(tag);
        }
        let trouble = locked(&trouble).take();
        trouble.map_or(Ok(()), Err)
    }

    /// Called when the upload no longer exists. Checks whether the object has the
    /// payload's length and checksum.
    fn is_there(&self, crc: u32) -> Result<Outcome, UploadError> {
        let stat = self.ask(|| self.wire.stat(self.to))?;
        let is_ours = |stat: Stat| {
            stat.len == self.payload.len() && stat.crc32.is_none_or(|there| there == crc)
        };
        Ok(if stat.is_some_and(is_ours) { Outcome::Complete } else { Outcome::Ended })
    }

    /// Checks the length and, if the store has one, the checksum of the uploaded object.
    fn verify(&self, crc: u32) -> Result<()> {
        let action = || self.action("verify");
        let stat = self
            .ask(|| self.wire.stat(self.to))
            .map_err(|e| e.explained(self.address, action()))?;
        let len = self.payload.len();
        let there = stat.map_or(0, |stat| stat.len);
        match stat {
            Some(Stat { crc32: Some(other), .. }) if other != crc => Err(Error::damaged(
                self.action("the upload of"),
                format!("its CRC-32 is {other:08x}, but {crc:08x} was sent"),
            )),
            Some(stat) if stat.len == len => Ok(()),
            _ => Err(Error::damaged(
                self.action("the upload of"),
                format!("the store has {there} bytes of {len}"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_parts_align_to_chunks_and_stay_within_the_part_limit() {
        for len in [1, PART_BYTES, PART_BYTES + 1, 1 << 30, 156 << 30, 1 << 40, 40 << 40] {
            let part = part_bytes(len, PART_BYTES);
            assert!(
                part.is_multiple_of(CHUNK_BYTES) && len.div_ceil(part) <= PARTS_MAX,
                "{len}: {part}"
            );
            assert!((5 << 20..5 << 30).contains(&part), "{len}: {part}");
        }
        assert_eq!(
            (part_bytes(1 << 30, PART_BYTES), part_bytes(1 << 40, PART_BYTES)),
            (16 << 20, 108 << 20)
        );
    }
}
