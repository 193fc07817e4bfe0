//! The formats that describe a checkpoint: a [`ShardManifest`] for each rank, and a [`Seal`] over them.
//!
//! This module also checks their rules when it writes and when it reads them. Where the files lie is
//! decided in `format::paths`, when they are written in `catalog::commit`.
//!
//! # Invariants
//!
//! - A decoded manifest never points outside its payload, and no two of its tensors overlap.
//! - The combined checksums of the chunks are the checksum of the whole payload.
//! - A manifest under another run, attempt, step or rank than its own is damaged, whatever its checksum.
//! - The seal of a step has the same bytes, whichever rank writes it.

pub(crate) mod facts;
pub(crate) mod head;
pub(crate) mod hex;
pub(crate) mod outline;
pub mod replicated;
pub mod script;
mod seal;
mod tensors;

use std::collections::{BTreeMap, HashSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::replicated::Replicated;
pub use self::tensors::TensorEntry;
pub(crate) use self::{
    seal::{Seal, SealedShard},
    tensors::BOXES,
};
use super::ranks::RANKS_MAX;
use crate::{
    error::{Error, Result},
    format::{
        chunk::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, chunk_count, chunk_len},
        paths::{CheckpointKey, manifest_name, packed_name, payload_name},
        ranks, record,
    },
    ids::{AttemptRef, Id, Rank, Step},
    state::headroom::Headroom,
};

/// Identifies a shard: run, attempt, writer, step and rank. Also lists all ranks that save.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The run's random id, the same for all its attempts.
    pub run_id: Id,
    /// The attempt that saved it.
    pub attempt: AttemptRef,
    /// Random id of the process that wrote the shard.
    pub writer: Id,
    /// Completed training steps.
    pub step: u64,
    /// The rank that saved it.
    pub rank: u32,
    /// Every rank that saves a shard of this checkpoint, in ascending order.
    #[serde(with = "ranks")]
    pub savers: Vec<u32>,
}

impl Identity {
    /// The checkpoint that the shard belongs to.
    #[must_use]
    pub fn key(&self) -> CheckpointKey {
        CheckpointKey::new(Step(self.step), &self.attempt)
    }

    /// The payload's file name, uncompressed.
    #[must_use]
    pub fn payload_name(&self) -> String {
        payload_name(Rank(self.rank), &self.writer)
    }

    /// The payload's file name where it is stored compressed.
    #[must_use]
    pub(crate) fn packed_name(&self) -> String {
        packed_name(Rank(self.rank), &self.writer)
    }

    fn check(&self) -> Result<(), String> {
        if self.savers.is_empty() || self.savers.len() > RANKS_MAX {
            return Err(format!(
                "it lists {} saving ranks, which is out of range",
                self.savers.len()
            ));
        }
        if !self.savers.is_sorted_by(|a, b| a < b) {
            return Err("its list of saving ranks is not in ascending order".into());
        }
        if self.savers.binary_search(&self.rank).is_err() {
            return Err(format!(
                "it was saved by rank {}, which is not in its list of saving ranks",
                self.rank
            ));
        }
        Ok(())
    }
}

/// The payload file and the checksum of each of its chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PayloadInfo {
    /// File name of the payload, in the directory of the manifest.
    pub file: String,
    /// Exact length in bytes, the safetensors header included.
    pub length: u64,
    /// Length of every chunk except the last, in bytes. Chunks count from byte 0 of the file.
    pub chunk_bytes: u64,
    /// `crc32`, the only algorithm of format 1.
    pub algorithm: String,
    /// Always `none`. A compressed payload is described by `stored` and needs a required feature.
    pub codec: String,
    /// CRC-32 of the whole payload.
    #[serde(with = "hex::one")]
    pub crc: u32,
    /// CRC-32 of each chunk, eight hex digits each, in one string.
    #[serde(with = "hex::many")]
    pub chunks: Vec<u32>,
    /// How the payload is stored if it is compressed. All other fields describe the decompressed bytes.
    #[serde(skip)]
    pub stored: Option<CompressionInfo>,
}

impl PayloadInfo {
    /// The length in bytes of chunk `index`.
    #[must_use]
    pub fn chunk_len(&self, index: usize) -> u64 {
        chunk_len(self.length, self.chunk_bytes, index)
    }

    /// CRC-32 of `len` bytes from `offset`, combined from the checksums of the chunks. `None` if the
    /// range does not consist of whole chunks.
    #[must_use]
    pub(crate) fn crc32(&self, offset: u64, len: u64) -> Option<u32> {
        let end = offset.checked_add(len).filter(|end| *end <= self.length)?;
        let is_aligned = |at: u64| at.is_multiple_of(self.chunk_bytes);
        if !is_aligned(offset) || (!is_aligned(end) && end != self.length) {
            return None;
        }
        let index = |at: u64| usize::try_from(at.div_ceil(self.chunk_bytes)).ok();
        let chunks = self.chunks.get(index(offset)?..index(end)?)?;
        Some(combine(chunks, len, self.chunk_bytes))
    }

    fn check(&self) -> Result<(), String> {
        if self.algorithm != "crc32" || self.codec != "none" {
            return Err(format!(
                "it uses an unsupported checksum ({:?}) or compression ({:?})",
                self.algorithm, self.codec
            ));
        }
        if !(CHUNK_BYTES_MIN..=CHUNK_BYTES_MAX).contains(&self.chunk_bytes)
            || !self.chunk_bytes.is_multiple_of(CHUNK_BYTES_MIN)
        {
            return Err(format!("its chunk size of {} bytes is out of range", self.chunk_bytes));
        }
        if self.chunks.len() as u64 != chunk_count(self.length, self.chunk_bytes) {
            return Err(format!(
                "it has {} checksums, which is the wrong number for {} bytes",
                self.chunks.len(),
                self.length
            ));
        }
        if combine(&self.chunks, self.length, self.chunk_bytes) != self.crc {
            return Err(
                "the checksums of the chunks do not match the checksum of the entire file".into()
            );
        }
        Ok(())
    }
}

/// Combines the CRC-32 of the chunks of `length` bytes into the CRC-32 of all of them.
#[must_use]
pub fn combine(chunks: &[u32], length: u64, chunk_bytes: u64) -> u32 {
    let hasher_of = |crc, len| crc32fast::Hasher::new_with_initial_len(crc, len);
    let joined = |before: u32, crc: u32, len: u64| {
        let mut both = hasher_of(before, 0);
        both.combine(&hasher_of(crc, len));
        both.finalize()
    };
    let Some((last, full)) = chunks.split_last() else { return crc32fast::hash(&[]) };
    let before = match full.len() {
        0..=SHIFTED_MIN => full.iter().fold(0, |before, crc| joined(before, *crc, chunk_bytes)),
        _ => {
            let shift = Shift::of(|before| joined(before, 0, chunk_bytes));
            full.iter().fold(0, |before, crc| shift.by(before) ^ crc)
        }
    };
    joined(before, *last, chunk_len(length, chunk_bytes, full.len()))
}

/// With more chunks than this, building a [`Shift`] costs less than it saves.
const SHIFTED_MIN: usize = 64;

/// How a CRC-32 changes when a whole chunk follows it. The change is linear, so one table for each of the
/// four bytes of the checksum describes it. A shard has thousands of chunks: without the tables, reading
/// the manifests of a thousand shards would spend most of its time here.
struct Shift([[u32; 256]; 4]);

impl Shift {
    fn of(shifted: impl Fn(u32) -> u32) -> Self {
        let mut tables = [[0; 256]; 4];
        for (byte, table) in tables.iter_mut().enumerate() {
            for bit in 0..8 {
                let alone = shifted(1 << (8 * byte + bit));
                let (known, new) = table.split_at_mut(1 << bit);
                known.iter().zip(new).for_each(|(known, new)| *new = known ^ alone);
            }
        }
        Self(tables)
    }

    fn by(&self, crc: u32) -> u32 {
        let bytes = crc.to_le_bytes().map(usize::from);
        self.0.iter().zip(bytes).fold(0, |all, (table, byte)| all ^ table[byte])
    }
}

/// What the user told `save` about a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Meta {
    /// Numbers given to `save(metrics=)`. In JSON, NaN and infinity are `"nan"`, `"inf"` and `"-inf"`.
    #[serde(default, with = "metrics_json")]
    pub metrics: BTreeMap<String, f64>,
    /// Words given to `save(tags=)`.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Wall time of the save in ms since 1970, for display and for the retention rule keep-every-hours.
    #[serde(default)]
    pub saved_unix_ms: u64,
}

/// The description of one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShardManifest {
    /// Format version.
    pub(crate) format: u32,
    /// Features that a reader must know to read this manifest.
    #[serde(default)]
    pub(crate) required_features: Vec<String>,
    /// Which shard this is.
    pub identity: Identity,
    /// Which part of the shard the payload is: always the whole.
    pub(crate) fragment: Fragment,
    /// The payload and its checksums.
    pub payload: PayloadInfo,
    /// The tensors in the payload, in the order of their bytes.
    pub tensors: Vec<TensorEntry>,
    /// The tree of the state in the typed encoding of `state::value`. The tensors in it are names in
    /// `tensors`, or in the manifests of other ranks if `replicated` says so.
    pub tree: serde_json::Value,
    /// The replicated tensors of this rank.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicated: Option<Replicated>,
    /// Up to 16 tensors that have NaN, or infinity where the attempt's first save had none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) non_finite: Vec<String>,
    /// Metrics, tags and time of the save.
    #[serde(default)]
    pub meta: Meta,
}

/// Which part of a shard a payload is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fragment {
    /// `shard`: the whole shard.
    pub(crate) kind: String,
    /// 0 for the whole shard.
    pub(crate) index: u32,
}

/// The input of [`encode`]. Tensors and tree arrive as JSON.
pub struct Parts<'a> {
    /// Which shard this is.
    pub identity: &'a Identity,
    /// The payload and its checksums.
    pub payload: &'a PayloadInfo,
    /// The JSON array of [`TensorEntry`]. The caller reuses it while the layout stays the same.
    pub tensors_json: &'a [u8],
    /// The JSON of the tree.
    pub tree_json: &'a [u8],
    /// The replicated tensors of this rank.
    pub replicated: Option<&'a Replicated>,
    /// True if some tensors are boxes of larger tensors.
    pub has_boxes: bool,
    /// Metrics, tags and time of the save.
    pub meta: &'a Meta,
}

/// Writes a shard manifest.
///
/// # Errors
/// The identity or the payload breaks a rule, which is a bug of the caller, or the manifest is too long.
pub fn encode(parts: &Parts<'_>) -> Result<Vec<u8>> {
    encode_judged(parts, &[])
}

/// [`encode`], with the names of tensors that have NaN or infinity.
pub(crate) fn encode_judged(parts: &Parts<'_>, non_finite: &[String]) -> Result<Vec<u8>> {
    parts.identity.check().and_then(|()| parts.payload.check()).map_err(Error::Bug)?;
    assert_eq!(parts.payload.file, parts.identity.payload_name(), "payload of another shard");
    let json = |e: serde_json::Error| Error::Bug(format!("manifest: {e}"));
    let mut body = Vec::with_capacity(parts.tensors_json.len() + parts.tree_json.len() + 4096);
    body.extend_from_slice(b"{\"format\":1,\"required_features\":");
    let features: Vec<&str> = [
        parts.replicated.is_some().then_some(replicated::FEATURE),
        parts.has_boxes.then_some(BOXES),
        ranks::needs_ranges(&parts.identity.savers).then_some(ranks::FEATURE),
    ]
    .into_iter()
    .flatten()
    .collect();
    serde_json::to_writer(&mut body, &features).map_err(json)?;
    body.extend_from_slice(b",\"identity\":");
    serde_json::to_writer(&mut body, parts.identity).map_err(json)?;
    body.extend_from_slice(b",\"fragment\":{\"kind\":\"shard\",\"index\":0},\"payload\":");
    serde_json::to_writer(&mut body, parts.payload).map_err(json)?;
    body.extend_from_slice(b",\"meta\":");
    serde_json::to_writer(&mut body, parts.meta).map_err(json)?;
    if let Some(replicated) = parts.replicated {
        body.extend_from_slice(b",\"replicated\":");
        serde_json::to_writer(&mut body, replicated).map_err(json)?;
    }
    if !non_finite.is_empty() {
        body.extend_from_slice(b",\"non_finite\":");
        serde_json::to_writer(&mut body, non_finite).map_err(json)?;
    }
    body.extend_from_slice(b",\"tree\":");
    body.extend_from_slice(parts.tree_json);
    body.extend_from_slice(b",\"tensors\":");
    body.extend_from_slice(parts.tensors_json);
    body.push(b'}');
    if body.len() as u64 > record::RECORD_BYTES_MAX - 64 {
        return Err(Error::invalid(format!(
            "the manifest would have {} bytes, and readers accept {}: combine small values of the \
             state into arrays",
            body.len(),
            record::RECORD_BYTES_MAX
        )));
    }
    Ok(record::seal(&body))
}

/// Decodes and checks the shard manifest of `rank` at `key`. `file` is its name in error messages.
///
/// # Errors
/// [`Error::Damaged`], [`Error::NewerFormat`].
pub(crate) fn decode(
    bytes: &[u8],
    file: &str,
    key: &CheckpointKey,
    rank: Rank,
) -> Result<ShardManifest> {
    check_memory(bytes)?;
    let manifest: ShardManifest = record::open(bytes, file)?;
    manifest.check(key, rank).map_err(|why| Error::damaged(file, why))?;
    Ok(manifest)
}

/// Checks that there is memory to parse a long manifest. A parsed JSON object takes a node of a B-tree.
fn check_memory(json: &[u8]) -> Result<()> {
    if json.len() <= 4 << 20 {
        return Ok(());
    }
    let mut bytes = json.len();
    let mut in_string = false;
    let mut rest = json.iter();
    while let Some(byte) = rest.next() {
        match byte {
            b'\\' => _ = rest.next(),
            b'"' => in_string = !in_string,
            b'{' if !in_string => bytes += 704,
            b'[' if !in_string => bytes += 144,
            b',' if !in_string => bytes += 64,
            _ => {}
        }
    }
    Headroom::default().take(bytes)
}

impl ShardManifest {
    fn check(&self, key: &CheckpointKey, rank: Rank) -> Result<(), String> {
        let identity = &self.identity;
        identity.check()?;
        if identity.step != key.step.0 {
            return Err(format!(
                "it belongs to step {}, but is stored under {}",
                identity.step, key.step
            ));
        }
        if !key.attempt.is(&identity.attempt) {
            return Err(format!(
                "it belongs to attempt {:?}, but is stored under {}",
                identity.attempt, key.attempt
            ));
        }
        if identity.rank != rank.0 {
            return Err(format!(
                "it belongs to rank {}, but is stored under {rank}",
                identity.rank
            ));
        }
        if self.fragment.kind != "shard" || self.fragment.index != 0 {
            return Err(format!(
                "it describes an unsupported type of checkpoint part, {:?}",
                self.fragment
            ));
        }
        if self.payload.file != identity.payload_name() {
            return Err(format!("it refers to an unexpected tensor file, {:?}", self.payload.file));
        }
        self.payload.check()?;
        let mut names = HashSet::with_capacity(self.tensors.len());
        let mut last_end = 0;
        for tensor in &self.tensors {
            tensor.check(&self.payload)?;
            if !names.insert(tensor.name.as_str()) {
                return Err(format!("two tensors are named {}", tensor.name));
            }
            if tensor.at[0] < last_end {
                return Err(format!("{} overlaps the tensor before it", tensor.name));
            }
            last_end = tensor.at[1];
        }
        self.replicated.as_ref().map_or(Ok(()), |r| r.check(identity, &self.tensors))
    }
}

/// The SHA-256 of `bytes`, as 64 hex digits.
#[must_use]
pub fn sha256(bytes: &[u8]) -> String {
    ::hex::encode(Sha256::digest(bytes))
}

/// The path of a manifest in its run, for error messages: `<step>/<attempt>/rank-000000.json`.
#[must_use]
pub(crate) fn manifest_label(key: &CheckpointKey, rank: Rank) -> String {
    format!("{}/{}", key.dir(), manifest_name(rank))
}

/// Metrics as JSON. A loss may be NaN, for which JSON has no number.
pub mod metrics_json {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Number {
        Finite(f64),
        Word(String),
    }

    /// Writes NaN and infinity as strings.
    pub fn serialize<S: Serializer>(
        metrics: &BTreeMap<String, f64>,
        s: S,
    ) -> Result<S::Ok, S::Error> {
        s.collect_map(metrics.iter().map(|(name, x)| {
            let word = if x.is_nan() {
                "nan"
            } else if *x > 0.0 {
                "inf"
            } else {
                "-inf"
            };
            (name, if x.is_finite() { Number::Finite(*x) } else { Number::Word(word.into()) })
        }))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        d: D,
    ) -> Result<BTreeMap<String, f64>, D::Error> {
        let read = |(name, number)| {
            let x = match number {
                Number::Finite(x) => x,
                Number::Word(word) => match word.as_str() {
                    "nan" => f64::NAN,
                    "inf" => f64::INFINITY,
                    "-inf" => f64::NEG_INFINITY,
                    _ => {
                        return Err(D::Error::custom(format!(
                            "{word:?} is not a valid value for a metric"
                        )));
                    }
                },
            };
            Ok((name, x))
        };
        BTreeMap::<String, Number>::deserialize(d)?.into_iter().map(read).collect()
    }
}

/// The description of a filled slot, made before its shard is published.
pub(crate) struct SlotDescription {
    pub(crate) manifest: Vec<u8>,
    /// The checksum of each chunk.
    pub(crate) chunks: Vec<u32>,
    /// This rank's digest of its replicated tensors ([`replicated::words`]).
    pub(crate) words: String,
}

/// How a compressed payload is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressionInfo {
    /// File name of the compressed payload, in the directory of the manifest.
    pub(crate) file: String,
    /// The codec of all chunks that are compressed.
    pub(crate) codec: String,
    /// CRC-32 of the compressed file, eight hex digits.
    #[serde(with = "hex::one")]
    pub(crate) crc: u32,
    /// Stored length of each chunk in bytes.
    pub(crate) lengths: Vec<u64>,
}

impl CompressionInfo {
    /// Length of the compressed file in bytes.
    #[must_use]
    pub(crate) fn length(&self) -> u64 {
        self.lengths.iter().fold(0, |sum, length| sum.saturating_add(*length))
    }

    pub(crate) fn check(&self, manifest: &ShardManifest) -> Result<(), String> {
        let payload = &manifest.payload;
        if self.codec != CODEC || self.file != manifest.identity.packed_name() {
            return Err(format!(
                "it has an unexpected name ({:?}) or codec ({:?}) for the compressed file",
                self.file, self.codec
            ));
        }
        if self.lengths.len() != payload.chunks.len() {
            return Err(format!(
                "it lists {} compressed chunks, which differs from the number of checksums",
                self.lengths.len()
            ));
        }
        let len_of = |index| chunk_len(payload.length, payload.chunk_bytes, index);
        match self.lengths.iter().enumerate().find(|(i, len)| **len == 0 || **len > len_of(*i)) {
            Some((index, length)) => {
                Err(format!("chunk {index} has an invalid compressed size of {length} bytes"))
            }
            None => Ok(()),
        }
    }
}

/// The only codec of format 1: version 1 of `format::compression`.
pub(crate) const CODEC: &str = "planes-zstd";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::chunk::CHUNK_BYTES;

    #[test]
    fn manifest_for_over_4096_ranks_declares_that_readers_must_support_rank_ranges() {
        let id = Id([7; 16]);
        let attempt = AttemptRef { number: 1, id };
        for (world, has_ranges) in [(4096, false), (4097, true)] {
            let savers = (0..world).collect();
            let identity = Identity { run_id: id, attempt, writer: id, step: 1, rank: 3, savers };
            let crc = crc32fast::hash(b"x");
            let payload = PayloadInfo {
                file: identity.payload_name(),
                length: 1,
                chunk_bytes: CHUNK_BYTES,
                algorithm: "crc32".into(),
                codec: "none".into(),
                crc,
                chunks: vec![crc],
                stored: None,
            };
            let parts = Parts {
                identity: &identity,
                payload: &payload,
                tensors_json: b"[]",
                tree_json: b"null",
                replicated: None,
                has_boxes: false,
                meta: &Meta::default(),
            };
            let bytes = encode(&parts).expect("encode");
            assert_eq!(record::requires(&bytes, "ranges"), has_ranges);
            let read = decode(&bytes, "x", &identity.key(), Rank(3)).expect("decode");
            assert_eq!(read.identity, identity);
        }
    }

    #[test]
    fn any_number_of_chunk_checksums_combine_to_the_payload_checksum() {
        let bytes: Vec<u8> = (0..4096 * 200 + 77_u32).map(|at| (at * 31 / 7) as u8).collect();
        for len in [0, 1, 4096, 4097, 4096 * 3, 4096 * 65, 4096 * 66 + 1, 4096 * 200 + 77] {
            let chunks: Vec<u32> = bytes[..len].chunks(4096).map(crc32fast::hash).collect();
            assert_eq!(combine(&chunks, len as u64, 4096), crc32fast::hash(&bytes[..len]), "{len}");
        }
    }
}
