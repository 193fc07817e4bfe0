//! Replicated tensors in manifests: the table in which each rank lists its own, and the comparison of all
//! ranks' tables.
//!
//! # Invariants
//!
//! - The bytes of a replicated tensor are in the payload of its saver, and in no other payload of the
//!   group.
//! - Every rank computes the checksums of all its replicated tensors from its own memory and writes them
//!   into its own manifest. No rank relies on another rank's checksum.
//! - If [`differences`] is empty, every replicated tensor is stored once, and all ranks that computed a
//!   checksum had these bytes.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use sha2::Digest as _;

use super::{Identity, ShardManifest, TensorEntry, hex::some, tensors::check_box};
use crate::{
    format::{paths::ranks as in_words, ranks::sets},
    state::dtype::Dtype,
};

/// The required feature of a manifest whose tree names tensors in other ranks' payloads.
pub(crate) const FEATURE: &str = "replicated";

/// The maximum length of the text of [`words`]. It is the text of a decision, which holds one page at
/// most.
const WORDS_MAX: usize = 2000;

/// The text of [`words`] for a rank without replicated tensors.
pub(crate) const NOTHING: &str = "";

/// Stands for a text of [`words`] that would be too long, or that the rank did not send.
pub(crate) const TOO_MUCH: &str = "?";

/// The replicated tensors of one rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicated {
    /// The groups of ranks that hold the same tensors. Ranks are in ascending order.
    #[serde(with = "sets")]
    pub(crate) groups: Vec<Vec<u32>>,
    /// The replicated tensors, sorted by name.
    pub(crate) tensors: Vec<ReplicatedTensor>,
    /// CRC-32 of each tensor's bytes in row-major order, in the order of `tensors`. In JSON one string,
    /// with eight hex digits for each. `None`, in JSON eight dashes, for a tensor on a device whose
    /// sharding says that it is replicated: one rank stores it, and the ranks' bytes are not compared.
    #[serde(with = "some")]
    pub(crate) crcs: Vec<Option<u32>>,
}

/// One replicated tensor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicatedTensor {
    /// The tensor's escaped path. For a box, its name by `region::box_name`.
    pub name: String,
    /// As in [`TensorEntry`].
    pub dtype: String,
    /// Shape in elements.
    pub shape: Vec<u64>,
    /// As in [`TensorEntry`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) global_shape: Option<Vec<u64>>,
    /// As in [`TensorEntry`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) offset: Option<Vec<u64>>,
    /// Index of the tensor's group in [`Replicated::groups`].
    pub(crate) group: usize,
    /// The rank whose payload has the tensor's bytes.
    pub saver: u32,
}

impl Replicated {
    pub(super) fn check(&self, identity: &Identity, stored: &[TensorEntry]) -> Result<(), String> {
        for group in &self.groups {
            let rises = group.is_sorted_by(|a, b| a < b) && group.len() > 1;
            let known = group.iter().all(|rank| identity.savers.binary_search(rank).is_ok());
            if !rises || !known || group.binary_search(&identity.rank).is_err() {
                return Err(format!(
                    "the ranks {group:?} of a replicated tensor must be saving ranks in ascending \
                     order that include rank {}",
                    identity.rank
                ));
            }
        }
        if self.crcs.len() != self.tensors.len() {
            let have = self.crcs.len();
            let want = self.tensors.len();
            return Err(format!("it has {have} checksums for {want} replicated tensors"));
        }
        if !self.tensors.is_sorted_by(|a, b| a.name < b.name) {
            return Err("replicated tensors are not sorted by name".into());
        }
        let stored: HashMap<&str, &TensorEntry> =
            stored.iter().map(|tensor| (tensor.name.as_str(), tensor)).collect();
        for tensor in &self.tensors {
            let name = &tensor.name;
            let group = self.groups.get(tensor.group);
            if group.is_none_or(|group| group.binary_search(&tensor.saver).is_err()) {
                return Err(format!(
                    "the replicated tensor {name} is assigned to a rank that does not have it"
                ));
            }
            let dtype = Dtype::parse(&tensor.dtype);
            if dtype.and_then(|dtype| dtype.bytes_of(&tensor.shape)).is_none() {
                return Err(format!("{name} is {} {:?}", tensor.dtype, tensor.shape));
            }
            let of = (tensor.global_shape.as_deref(), tensor.offset.as_deref());
            check_box(name, &tensor.shape, of.0, of.1)?;
            let entry = stored.get(name.as_str());
            let form = (&tensor.dtype, &tensor.shape, &tensor.global_shape, &tensor.offset);
            let fits =
                entry.is_none_or(|e| (&e.dtype, &e.shape, &e.global_shape, &e.offset) == form);
            if entry.is_some() != (tensor.saver == identity.rank) || !fits {
                return Err(format!(
                    "the replicated tensor {name} is not stored by the rank that it is assigned \
                     to"
                ));
            }
        }
        Ok(())
    }

    /// The replicated tensors that ranks other than `rank` store.
    pub fn elsewhere(&self, rank: u32) -> impl Iterator<Item = &ReplicatedTensor> {
        self.tensors.iter().filter(move |tensor| tensor.saver != rank)
    }

    fn group(&self, tensor: &ReplicatedTensor) -> &[u32] {
        self.groups.get(tensor.group).map_or(&[], Vec::as_slice)
    }
}

/// A digest of a rank's replicated tensors in one line, so that ranks can compare them without reading
/// manifests. One word for each group: the number of its ranks, a hash of their list, and a hash of the
/// names, forms, savers and checksums of its tensors.
#[must_use]
pub(crate) fn words(replicated: &Replicated) -> String {
    let line = all_words(replicated).unwrap_or_default();
    if (1..WORDS_MAX).contains(&line.len()) { line } else { TOO_MUCH.into() }
}

fn all_words(replicated: &Replicated) -> serde_json::Result<String> {
    let mut words = Vec::new();
    for (index, ranks) in replicated.groups.iter().enumerate() {
        let mut all = sha2::Sha256::new();
        let of_group = replicated.tensors.iter().zip(&replicated.crcs);
        for (tensor, crc) in of_group.filter(|(tensor, _)| tensor.group == index) {
            let form = (&tensor.dtype, &tensor.shape, &tensor.global_shape);
            let line = (&tensor.name, form, tensor.saver, crc);
            all.update(serde_json::to_vec(&line)?);
        }
        let list = sha2::Sha256::digest(serde_json::to_vec(ranks)?);
        let list = hex::encode(&list[..8]);
        let all = hex::encode(&all.finalize()[..16]);
        words.push(format!("{}:{list}:{all}", ranks.len()));
    }
    Ok(words.join(" "))
}

/// True if all ranks of every group have sent the same word. False does not prove a difference: only the
/// manifests do.
#[must_use]
pub(crate) fn digests_match<'a>(ranks: impl IntoIterator<Item = &'a str>) -> bool {
    let mut count: BTreeMap<&str, usize> = BTreeMap::new();
    for word in ranks.into_iter().flat_map(str::split_whitespace) {
        *count.entry(word).or_default() += 1;
    }
    count.into_iter().all(|(word, holders)| word.split(':').next() == Some(&holders.to_string()))
}

/// The entry of one rank for one tensor.
struct RankTensor<'a> {
    rank: u32,
    tensor: &'a ReplicatedTensor,
    crc: Option<u32>,
}

/// Compares the manifests of all ranks of a checkpoint. Returns one sentence for each replicated tensor
/// on which they differ, with the ranks.
#[must_use]
pub(crate) fn differences<'a>(shards: impl IntoIterator<Item = &'a ShardManifest>) -> Vec<String> {
    let mut all: BTreeMap<(&str, &[u32]), Vec<RankTensor<'_>>> = BTreeMap::new();
    for shard in shards {
        let Some(replicated) = &shard.replicated else { continue };
        for (tensor, crc) in replicated.tensors.iter().zip(&replicated.crcs) {
            let entries = RankTensor { rank: shard.identity.rank, tensor, crc: *crc };
            all.entry((&tensor.name, replicated.group(tensor))).or_default().push(entries);
        }
    }
    let differences = all.into_iter().filter_map(|((name, group), s)| difference(name, group, &s));
    let mut differences: Vec<(Kind, String)> = differences.collect();
    // If a rank lacks a tensor or has it in another size, the ranks also choose other savers for the
    // remaining tensors. These differences are consequences, so they are not reported.
    let worst = differences.iter().map(|(kind, _)| *kind).min();
    differences.retain(|(kind, _)| *kind < Kind::Share || worst == Some(Kind::Share));
    differences.sort_by_key(|(kind, _)| *kind);
    differences.into_iter().map(|(_, text)| text).collect()
}

/// The kind of a difference. The most likely cause comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Silence,
    Form,
    Bytes,
    Share,
}

fn difference(name: &str, group: &[u32], entries: &[RankTensor<'_>]) -> Option<(Kind, String)> {
    let silent: Vec<u32> =
        group.iter().copied().filter(|rank| entries.iter().all(|s| s.rank != *rank)).collect();
    if !silent.is_empty() {
        let all = in_words(group);
        let not = in_words(&silent);
        let text = format!("{name} is declared replicated over {all}, but not by {not}");
        return Some((Kind::Silence, text));
    }
    let first = &entries[0];
    let form = |s: &RankTensor<'_>| (s.tensor.dtype.clone(), s.tensor.shape.clone());
    if let Some(other) = entries.iter().find(|s| form(s) != form(first)) {
        let text = format!(
            "{name} is {} {:?} on rank {} and {} {:?} on rank {}",
            first.tensor.dtype,
            first.tensor.shape,
            first.rank,
            other.tensor.dtype,
            other.tensor.shape,
            other.rank
        );
        return Some((Kind::Form, text));
    }
    // The checksum that most ranks have. In a tie, that of the lowest rank.
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    let known = || entries.iter().filter_map(|s| Some((s.rank, s.crc?)));
    known().for_each(|(_, crc)| *counts.entry(crc).or_default() += 1);
    let most = known().rev().max_by_key(|(_, crc)| counts[crc]).map(|(_, crc)| crc);
    let with = |same: bool| -> Vec<u32> {
        known().filter(|(_, crc)| (Some(*crc) == most) == same).map(|(rank, _)| rank).collect()
    };
    let odd = with(false);
    if !odd.is_empty() {
        let odd = in_words(&odd);
        let others = in_words(&with(true));
        return Some((Kind::Bytes, format!("{name} has other bytes on {odd} than on {others}")));
    }
    // The ranks chose savers from different lists of tensors. The tensors that differ are reported too.
    let other = entries.iter().find(|s| s.tensor.saver != first.tensor.saver)?;
    let text = format!(
        "the ranks disagree on which of them stores {name}: rank {} according to rank {}, rank {} \
         according to rank {}",
        first.tensor.saver, first.rank, other.tensor.saver, other.rank
    );
    Some((Kind::Share, text))
}

/// One line with the first four differences.
#[must_use]
pub(crate) fn differences_in_words(all: &[String]) -> String {
    let shown = all.iter().take(4).cloned().collect::<Vec<_>>().join("; ");
    let more = if all.len() > 4 { format!("; and {} more", all.len() - 4) } else { String::new() };
    format!("replicated tensors differ between the ranks: {shown}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AttemptRef, Id};

    fn identity(rank: u32) -> Identity {
        let id = Id([7; 16]);
        let attempt = AttemptRef { number: 1, id };
        Identity { run_id: id, attempt, writer: id, step: 1, rank, savers: vec![0, 1, 2] }
    }

    /// The table of rank 0 in a group of two: rank 0 stores `a`, rank 1 stores `b`.
    fn table() -> Replicated {
        let replica = |name: &str, saver| ReplicatedTensor {
            name: name.into(),
            dtype: "F32".into(),
            shape: vec![2],
            global_shape: None,
            offset: None,
            group: 0,
            saver,
        };
        let tensors = vec![replica("a", 0), replica("b", 1)];
        Replicated { groups: vec![vec![0, 1]], tensors, crcs: vec![Some(1), Some(2)] }
    }

    fn stored(name: &str, shape: u64) -> TensorEntry {
        TensorEntry {
            name: name.into(),
            dtype: "F32".into(),
            shape: vec![shape],
            global_shape: None,
            offset: None,
            at: [0, 8],
        }
    }

    #[test]
    fn inconsistent_table_of_replicated_tensors_is_rejected() {
        assert_eq!(table().check(&identity(0), &[stored("a", 2)]), Ok(()));
        let bad = |spoil: &dyn Fn(&mut Replicated)| {
            let mut table = table();
            spoil(&mut table);
            table.check(&identity(0), &[stored("a", 2)]).unwrap_err()
        };
        assert!(bad(&|t| t.groups[0] = vec![1, 0]).contains("include rank 0"));
        assert!(bad(&|t| t.groups[0] = vec![0, 9]).contains("include rank 0"));
        assert!(bad(&|t| t.groups[0] = vec![1, 2]).contains("include rank 0"));
        assert!(bad(&|t| t.groups[0] = vec![0]).contains("include rank 0"));
        assert!(bad(&|t| t.crcs.truncate(1)).contains("1 checksums for 2"));
        assert!(bad(&|t| t.tensors.reverse()).contains("sorted by name"));
        assert!(bad(&|t| t.tensors[1].name = "a".into()).contains("sorted by name"));
        assert!(bad(&|t| t.tensors[1].group = 5).contains("does not have it"));
        assert!(bad(&|t| t.tensors[1].saver = 2).contains("does not have it"));
        assert!(bad(&|t| t.tensors[1].dtype = "F99".into()).contains("b is F99"));
        assert!(bad(&|t| t.tensors[1].shape = vec![u64::MAX, 9]).contains("b is F32"));
        // The table says that this rank stores the tensor and it does not, the other way round, or in
        // another shape.
        for (rank, stored) in [(0, vec![]), (1, vec![stored("a", 2)]), (0, vec![stored("a", 4)])] {
            let why = table().check(&identity(rank), &stored).unwrap_err();
            assert!(why.contains("is not stored by the rank"), "{why}");
        }
    }
}
