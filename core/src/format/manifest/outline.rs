//! Decodes a manifest without its tree. The tree takes most of the time and memory, and only a restore
//! needs it.

use serde::{Deserialize, Deserializer, de::IgnoredAny};

use super::{Fragment, Identity, Meta, PayloadInfo, Replicated, ShardManifest, TensorEntry};
use crate::{
    error::{Error, Result},
    format::{paths::CheckpointKey, record},
    ids::Rank,
};

/// The compiler checks that these are the fields of [`ShardManifest`].
#[derive(Deserialize)]
#[serde(remote = "ShardManifest")]
struct Fields {
    format: u32,
    #[serde(default)]
    required_features: Vec<String>,
    identity: Identity,
    fragment: Fragment,
    payload: PayloadInfo,
    tensors: Vec<TensorEntry>,
    #[serde(deserialize_with = "skip")]
    tree: serde_json::Value,
    #[serde(default)]
    replicated: Option<Replicated>,
    #[serde(default)]
    non_finite: Vec<String>,
    #[serde(default)]
    meta: Meta,
}

#[derive(Deserialize)]
struct Outline(#[serde(with = "Fields")] ShardManifest);

fn skip<'de, D: Deserializer<'de>>(tree: D) -> Result<serde_json::Value, D::Error> {
    IgnoredAny::deserialize(tree).map(|_| serde_json::Value::Null)
}

/// [`decode`] or [`super::decode`].
pub(crate) type Decode = fn(&[u8], &str, &CheckpointKey, Rank) -> Result<ShardManifest>;

/// As [`super::decode`], with the same checks, but the tree is `null`.
pub(crate) fn decode(
    bytes: &[u8],
    file: &str,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<ShardManifest> {
    let Outline(manifest) = record::open(bytes, file)?;
    manifest.check(key, rank).map_err(|why| Error::damaged(file, why))?;
    Ok(manifest)
}
