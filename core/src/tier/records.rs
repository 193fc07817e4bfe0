//! Reads and writes small files of a tier as a whole.

use super::{Created, Tier, TierKind};
use crate::{
    error::{Error, Result},
    format::{
        manifest::{
            Seal, ShardManifest, decode,
            outline::{self, Decode},
        },
        packed::decode_any,
        paths::CheckpointKey,
        record,
    },
    ids::Rank,
};

/// Reads a whole small file.
///
/// # Errors
/// Those of [`Tier::open`]. A file that is longer than any record counts as damaged.
pub fn read_record(tier: &dyn Tier, name: &str) -> Result<Vec<u8>> {
    let source = tier.open(name)?;
    let len = source.len();
    if len > record::RECORD_BYTES_MAX {
        return Err(Error::damaged(
            label(tier, name),
            format!("it has {len} bytes, which is too large for a metadata file"),
        ));
    }
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    source.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Same as [`read_record`], but returns `None` if the file does not exist.
///
/// # Errors
/// Those of [`read_record`], except "not found".
pub(crate) fn find_record(tier: &dyn Tier, name: &str) -> Result<Option<Vec<u8>>> {
    match read_record(tier, name) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.is_not_found() => Ok(None),
        Err(e) => Err(e),
    }
}

/// Creates a record. Returns true if the record is new, or exists already with the same bytes, as after a
/// retry whose first answer was lost. Returns false if the name has other bytes.
///
/// # Errors
/// Those of [`Tier::create`].
pub fn create_same(tier: &dyn Tier, name: &str, bytes: &[u8]) -> Result<bool> {
    match tier.create(name, bytes)? {
        Created::New => Ok(true),
        Created::Exists => Ok(find_record(tier, name)?.is_some_and(|there| there == bytes)),
    }
}

/// The full name of a file, for messages: `ram:00…01/00000001-…/rank-000000.json`.
#[must_use]
pub fn label(tier: &dyn Tier, name: &str) -> String {
    format!("{}/{name}", tier.address())
}

/// Reads the manifest of one shard in one tier, and checks it against its file name and,
/// if given, against the seal.
///
/// For a compressed payload, the returned bytes are those of the manifest without compression, so that copies
/// in different tiers can be compared.
///
/// # Errors
/// The manifest does not exist or is damaged, or the tier did not answer.
pub fn read_manifest(
    tier: &dyn Tier,
    key: &CheckpointKey,
    rank: Rank,
    seal: Option<&Seal>,
) -> Result<(ShardManifest, Vec<u8>)> {
    read_manifest_with(decode, tier, key, rank, seal)
}

/// Reads a manifest without its tree, which is much faster.
pub(crate) fn read_outline(
    tier: &dyn Tier,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<(ShardManifest, Vec<u8>)> {
    read_manifest_with(outline::decode, tier, key, rank, None)
}

/// [`read_manifest`] with a choice of how it is decoded.
pub(crate) fn read_manifest_with(
    decode: Decode,
    tier: &dyn Tier,
    key: &CheckpointKey,
    rank: Rank,
    seal: Option<&Seal>,
) -> Result<(ShardManifest, Vec<u8>)> {
    let name = key.manifest(rank);
    let bytes = read_record(tier, &name)?;
    let file = label(tier, &name);
    if let Some(seal) = seal {
        seal.check(rank, &bytes, &file)?;
    }
    decode_any(decode, bytes, &file, key, rank)
}

/// How many small requests, such as listings and manifests, a bucket gets in parallel.
const ASKED_OF_A_BUCKET: usize = 16;

/// How many small requests this tier should get in parallel.
pub(crate) fn parallel_requests(tier: &dyn Tier) -> usize {
    if tier.kind() == TierKind::Object { ASKED_OF_A_BUCKET } else { 1 }
}
