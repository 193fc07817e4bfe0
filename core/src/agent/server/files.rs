//! Stores the files beside a trainer's steps for `tierkeep run --folder`, which may not reach the run.
//!
//! # Invariants
//!
//! - A connection reads only its run, and changes only its rank's names below `_files/`.
//! - Every write is a `put`, because quotas do not limit `create`.
//! - These requests take at most half of the connection's threads, so saves go on if the tier hangs.

use base64::{Engine, prelude::BASE64_STANDARD};
use tierkeep_proto::trainer::{self as wire, reply::Answer};

use super::{
    connection::{AnswerResult, Connection},
    rank::HostedRank,
    workers::OPEN_MAX,
};
use crate::{
    error::{Error, ErrorKind, Result},
    format::paths::{FILES, RESET},
    session::extension::FileRequest,
    tier::SlicePayload,
    util::notify::locked,
};

/// Chunks have 4 MiB. A list of files has about 17 KiB for each GiB.
const BYTES_MAX: u64 = 16 << 20;

pub(super) fn answer(from: &Connection, hosted: &HostedRank, request: FileRequest) -> AnswerResult {
    hosted.session.check_open(true)?;
    if locked(&from.open).len() > OPEN_MAX / 2 {
        let message = "the agent is still busy with earlier files".into();
        return Err(Error::Shared { kind: ErrorKind::Unavailable, message });
    }
    let storage = &hosted.session.storage;
    let (tier, rank) = (storage.bucket.as_ref().unwrap_or(&storage.disk), storage.config.rank);
    let mut text = String::new();
    match request {
        FileRequest::Read { name } => {
            check_name(&name, name.split('/').all(is_plain))?;
            let source = tier.open(&name)?;
            let mut bytes = vec![0; checked_len(&name, source.len())?];
            source.read_at(0, &mut bytes)?;
            text = BASE64_STANDARD.encode(bytes);
        }
        FileRequest::Write { name, base64, access } => {
            let reset = format!("{FILES}/{RESET}{}", hosted.attempt()?.record.attempt.number);
            check_name(&name, is_of_rank(&name, rank) || name == reset)?;
            // Quotas do not count empty files.
            let bytes = BASE64_STANDARD.decode(base64).ok().filter(|bytes| !bytes.is_empty());
            let bytes = bytes.ok_or_else(|| Error::invalid(format!("{name} has no content")))?;
            checked_len(&name, bytes.len() as u64)?;
            drop(tier.put(&name, &access.payload(&SlicePayload(&bytes)))?);
        }
        FileRequest::Delete { names } => {
            names.iter().try_for_each(|name| check_name(name, is_of_rank(name, rank)))?;
            tier.delete_all(&names)?;
        }
    }
    Ok((Answer::Text(wire::Text { text }), Vec::new()))
}

fn check_name(name: &str, is_allowed: bool) -> Result<()> {
    let refusal = || Error::invalid(format!("the agent does not allow the file name {name:?}"));
    is_allowed.then_some(()).ok_or_else(refusal)
}

fn checked_len(name: &str, len: u64) -> Result<usize> {
    usize::try_from(len).ok().filter(|_| len <= BYTES_MAX).ok_or_else(|| {
        Error::invalid(format!("{name} has {len} bytes, but the agent's limit is {BYTES_MAX}"))
    })
}

fn is_plain(part: &str) -> bool {
    (1..=255).contains(&part.len())
        && !part.starts_with('.')
        && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Whether this is a chunk or a list of files of `rank`.
fn is_of_rank(name: &str, rank: u32) -> bool {
    let file = name.strip_prefix(&format!("{FILES}/{rank}/"));
    let stem = file.and_then(|file| file.strip_prefix("chunks/").or(file.strip_suffix(".json")));
    stem.is_some_and(|it| is_plain(it) && it.chars().all(|c| c.is_ascii_hexdigit() || c == '-'))
}
