//! Tests what a bucket supports, with the same calls that the bucket's tier makes. The test objects have a
//! prefix of their own beside the run.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{Bytes, name_of_a_payload};
use crate::{
    error::{Error, ErrorKind, Result},
    format::chunk::CHUNK_BYTES,
    ids::Id,
    restore::shard::{READERS, run_on},
    tier::{
        Payload, Tier,
        object::{
            ObjectTier,
            address::{Address, Options},
        },
    },
    util::{
        buffer::{AlignedBuf, padded},
        clock::{Clock, SystemClock},
        notify::locked,
    },
};

/// Bytes that are written and read back to measure the bucket's speed.
pub const BUCKET_BYTES: u64 = 128 << 20;

/// How many small requests are timed. The median is reported.
const ASKED: usize = 5;

/// Test results for a bucket.
#[derive(Debug)]
pub struct Bucket {
    /// Median seconds for a small request.
    pub answers_in_s: f64,
    /// True if the store itself decides which of two writers of one name was first.
    pub decides: bool,
    /// What the store compares an upload with.
    pub compares: &'static str,
    /// True if the bucket keeps old versions, so that it also keeps what tierkeep deletes.
    pub has_versions: bool,
    /// Seconds that it took to write [`BUCKET_BYTES`].
    pub write_s: f64,
    /// Seconds that it took to read them back.
    pub read_s: f64,
}

/// Tests the bucket of the run at `url`. Returns `None` if the bucket can be listed but these credentials may
/// not write beside the run, where the test objects go.
///
/// # Errors
/// One sentence that names the problem with the address, the credentials or the store, and the remedy. Also
/// fails if the bytes that are read back differ.
pub fn bucket(url: &str, options: &Options) -> Result<Option<Bucket>> {
    let own = format!("tierkeep-probe-{}", Id::random()?);
    let address: Address = url.parse()?;
    let beside = match address.to_string().rsplit_once('/') {
        Some((parent, _)) if !parent.ends_with(":/") => format!("{parent}/{own}"),
        _ => format!("{address}/{own}"),
    };
    // List the run itself first, so that error messages name the run's address. Nothing is written there,
    // because a job may be using it.
    ObjectTier::open(&address, options)?.list("")?;
    let tier = ObjectTier::open(&beside.parse()?, options)?;
    let decides = match tier.decides_who_was_first() {
        Err(e) if e.kind() == ErrorKind::Invalid => {
            tracing::debug!("{}", e.chain());
            return Ok(None);
        }
        other => other?,
    };
    let clock = SystemClock;
    let timed = |operation: &mut dyn FnMut() -> Result<()>| -> Result<Duration> {
        let begun = clock.monotonic();
        operation()?;
        Ok(clock.monotonic().saturating_sub(begun))
    };
    let mut answers = Vec::new();
    for _ in 0..ASKED {
        answers.push(timed(&mut || tier.list("").map(drop))?);
    }
    answers.sort_unstable();
    let name = name_of_a_payload(1)?;
    let payload = Bytes(BUCKET_BYTES);
    let tried = timed(&mut || tier.put(&name, &payload).map(drop)).and_then(|write| {
        let read = timed(&mut || comes_back(&tier, &name, &payload))?;
        Ok((write, read, tier.has_versions(&name)?))
    });
    // After a failure, parts of the object may have been stored.
    let removed = tier.retire(&name).and_then(|()| tier.sweep(&|_| false).map(drop));
    let (write, read, has_versions) = tried?;
    removed?;
    Ok(Some(Bucket {
        answers_in_s: answers[ASKED / 2].as_secs_f64(),
        decides,
        compares: tier.compares().unwrap_or("nothing"),
        has_versions,
        write_s: write.as_secs_f64(),
        read_s: read.as_secs_f64(),
    }))
}

/// Reads every byte back and compares it, with as many threads as a restore uses.
fn comes_back(tier: &dyn Tier, name: &str, payload: &Bytes) -> Result<()> {
    let source = tier.open(name)?;
    let next = AtomicU64::new(0);
    let failed = Mutex::new(None);
    let read = |offset: u64| -> Result<()> {
        let len = usize::try_from((payload.len() - offset).min(CHUNK_BYTES)).unwrap_or(usize::MAX);
        let mut there = AlignedBuf::new(0);
        let mut scratch = AlignedBuf::new(0);
        there.ensure(len);
        source.read_at(offset, &mut there[..padded(len)])?;
        if payload.block(offset, len, &mut scratch)? == &there[..len] {
            Ok(())
        } else {
            Err(Error::damaged(
                name,
                format!("the data read back at offset {offset} differs from the data written"),
            ))
        }
    };
    run_on(READERS, &|| {
        while locked(&failed).is_none() {
            let offset = next.fetch_add(CHUNK_BYTES, Ordering::Relaxed);
            if offset >= payload.len() {
                return;
            }
            if let Err(e) = read(offset) {
                locked(&failed).get_or_insert(e);
            }
        }
    });
    let failed = locked(&failed).take();
    failed.map_or(Ok(()), Err)
}
