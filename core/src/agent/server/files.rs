//! Stores the files beside a trainer's steps for `tierkeep run`, which may not reach the run.
//!
//! # Invariants
//!
//! - A connection reads only its run, and changes only its rank's names below `_files/`.
//! - A connection without a rank gets only a run that its user or tenant could open, with the same quotas.
//!   It changes nothing about the rank or its attempt, so the trainer's copies continue.
//! - Every write is a `put`, because quotas do not limit `create`.
//! - These requests take at most half of the connection's threads, so saves go on if the tier hangs.

use std::sync::Arc;

use tierkeep_proto::trainer::{self as wire};

use super::{bucket_access, connection::Connection, rank::HostedRank, workers::OPEN_MAX};
use crate::{
    agent::protocol::convert,
    config::{Config, node_disk},
    error::{Error, Result},
    format::paths::{FILES, RESET},
    tier::{Entry, SlicePayload, Tier, disk::DiskTier, retry::RetryTier},
    util::{
        clock::{SharedClock, SystemClock},
        notify::locked,
    },
};

/// Chunks have 4 MiB. A list of files has about 17 KiB for each GiB.
const BYTES_MAX: u64 = 16 << 20;

/// The last tier of a connection's run.
pub(super) struct RunFiles<'a> {
    tier: &'a dyn Tier,
    rank: u32,
    /// `None` if the connection has no rank.
    hosted: Option<&'a HostedRank>,
}

impl<'a> RunFiles<'a> {
    pub(super) fn of_rank(hosted: &'a HostedRank) -> Result<Self> {
        hosted.session.check_open(true)?;
        let storage = &hosted.session.storage;
        let tier = storage.bucket.as_ref().unwrap_or(&storage.disk);
        Ok(Self { tier: &**tier, rank: storage.config.rank, hosted: Some(hosted) })
    }

    /// `None` before [`open`].
    pub(super) fn without_rank(from: &'a Connection) -> Result<Option<Self>> {
        let Some((config, tier)) = from.files.get() else { return Ok(None) };
        check_owner(from, config)?;
        Ok(Some(Self { tier: &**tier, rank: config.rank, hosted: None }))
    }

    pub(super) fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        check_name(dir, dir.is_empty() || dir.split('/').all(is_plain))?;
        self.tier.list(dir)
    }

    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>> {
        check_name(name, name.split('/').all(is_plain))?;
        let source = self.tier.open(name)?;
        let mut bytes = vec![0; checked_len(name, source.len())?];
        source.read_at(0, &mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn write(&self, file: &wire::WriteFile) -> Result<()> {
        let wire::WriteFile { name, content, .. } = file;
        check_name(name, self.is_own_reset(name)? || is_of_rank(name, self.rank))?;
        // Quotas do not count empty files.
        if checked_len(name, content.len() as u64)? == 0 {
            return Err(Error::invalid(format!("{name} has no content")));
        }
        let access = convert::access_of(file.access());
        self.tier.put(name, &access.payload(&SlicePayload(content))).map(drop)
    }

    pub(super) fn delete(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| check_name(name, is_of_rank(name, self.rank)))?;
        self.tier.delete_all(names)
    }

    /// Whether `name` records a reset by the connection's own attempt.
    fn is_own_reset(&self, name: &str) -> Result<bool> {
        let Some(hosted) = self.hosted else { return Ok(false) };
        Ok(name == format!("{FILES}/{RESET}{}", hosted.attempt()?.record.attempt.number))
    }
}

/// Opens the last tier for a connection without a rank. In `open`, a tenant's names have been replaced.
pub(super) fn open(from: &Connection, open: &wire::Open) -> Result<(Config, Arc<dyn Tier>)> {
    let node = &from.host.node;
    if node.job.is_some() {
        return Err(Error::invalid("a job's own agent takes files only from its ranks"));
    }
    let uid = from.peer.who.uid;
    let config = convert::config(open, node.users.root_of(uid))?;
    let clock: SharedClock = Arc::new(SystemClock);
    let tier: Arc<dyn Tier> =
        if let Some(bucket) = bucket_access::open(node, &config, &from.peer.who, false)? {
            bucket
        } else {
            DiskTier::open(&config.home())?; // The user must be able to write there.
            let location = from.peer.who.run_of(&config);
            let disk = node_disk::writer(&config.home())?.within(node.disk_quotas(&location));
            Arc::new(RetryTier::new(disk, clock))
        };
    Ok((config, tier))
}

/// Another user may get the rank at any time, so each request is checked.
fn check_owner(from: &Connection, config: &Config) -> Result<()> {
    let entry = from.host.node.entry_at(&(config.real(), config.rank));
    match entry.and_then(|entry| entry.seen()) {
        Some(hosted) if hosted.who.uid != from.peer.who.uid => {
            Err(Error::Fenced { why: format!("{} belongs to another user", hosted.name()) })
        }
        _ => Ok(()),
    }
}

/// Refuses a transfer while half of the connection's threads are busy.
pub(super) fn check_load(from: &Connection) -> Result<()> {
    if locked(&from.open).len() > OPEN_MAX / 2 {
        return Err(Error::unavailable("the agent is still busy with earlier files"));
    }
    Ok(())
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
