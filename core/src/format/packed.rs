//! The manifest of a compressed payload. Each chunk is compressed alone, or stored as it is, so a reader
//! can read any chunk without the others.
//!
//! ```text
//! rank-000003-1a2b3c4d.packed   the stored chunks, one after the other
//! rank-000003.json              {"checksum":"...","format":1,"required_features":["packed"],
//!                                "stored":{"file":...,"codec":...,"crc":...,"lengths":[...]},"shard":{...}}
//! ```
//!
//! `shard` is the manifest of the uncompressed payload, byte for byte. So all copies of a shard have the
//! same manifest, compressed or not, and a shard that is copied back from a bucket is the one that was
//! saved. The checksums in `shard` are those of the decompressed bytes.
//!
//! This module does not compress chunks (`format::compression`) and does not read or write the files
//! (`tier::packed`).
//!
//! # Invariants
//!
//! - A stored chunk as long as the original chunk is not compressed. A shorter one is compressed. None is
//!   longer.
//! - `tier::packed` decompresses every chunk that it has compressed, and compares it, before it uses the
//!   file.
//! - One build of tierkeep compresses the same shard to the same bytes.

pub(crate) use crate::format::manifest::CompressionInfo;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::{
    error::{Error, Result},
    format::{
        manifest::{PayloadInfo, ShardManifest, outline::Decode},
        paths::CheckpointKey,
        record,
    },
    ids::Rank,
};

/// The required feature of a manifest whose payload is compressed.
pub(crate) const FEATURE: &str = "packed";

/// The content of the manifest's file if the payload is compressed.
#[derive(Deserialize)]
struct Wrapped {
    stored: CompressionInfo,
    shard: Box<RawValue>,
}

/// Makes the file of the manifest for a payload that is stored as `stored`. `plain` is the manifest's
/// file for the uncompressed payload.
pub(crate) fn wrap(plain: &[u8], stored: &CompressionInfo) -> Result<Vec<u8>> {
    let json = |e: serde_json::Error| Error::Bug(format!("manifest: {e}"));
    let mut body = format!("{{\"format\":{},\"required_features\":", record::FORMAT).into_bytes();
    serde_json::to_writer(&mut body, &[FEATURE]).map_err(json)?;
    body.extend_from_slice(b",\"stored\":");
    serde_json::to_writer(&mut body, stored).map_err(json)?;
    body.extend_from_slice(b",\"shard\":");
    body.extend_from_slice(&record::body(plain));
    body.push(b'}');
    Ok(record::seal(&body))
}

/// Decodes the file of a manifest, whether the payload is compressed or not. Also returns the bytes that
/// the file has for the uncompressed payload.
///
/// # Errors
/// [`Error::Damaged`], [`Error::NewerFormat`].
pub(crate) fn decode_any(
    decode: Decode,
    bytes: Vec<u8>,
    file: &str,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<(ShardManifest, Vec<u8>)> {
    if !record::requires(&bytes, FEATURE) {
        return Ok((decode(&bytes, file, key, rank)?, bytes));
    }
    let wrapped: Wrapped = record::open(&bytes, file)?;
    let plain = record::seal(wrapped.shard.get().as_bytes());
    let mut manifest = decode(&plain, file, key, rank)?;
    wrapped.stored.check(&manifest).map_err(|why| Error::damaged(file, why))?;
    manifest.payload.stored = Some(wrapped.stored);
    Ok((manifest, plain))
}

impl PayloadInfo {
    /// CRC-32 of the payload's file as it is stored.
    #[must_use]
    pub(crate) fn stored_crc(&self) -> u32 {
        self.stored.as_ref().map_or(self.crc, |stored| stored.crc)
    }

    /// Name of the payload's file as it is stored, in the directory of the manifest.
    #[must_use]
    pub(crate) fn stored_file(&self) -> &str {
        self.stored.as_ref().map_or(&self.file, |stored| &stored.file)
    }
}
