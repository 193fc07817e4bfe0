//! The layout of a payload: where each tensor lies in it, and the safetensors header that describes it to
//! other readers.
//!
//! Tensors are sorted by falling alignment, then by name, without gaps. The safetensors format wants this
//! order, and it aligns every tensor to its element size. A layout depends on names, types and shapes
//! only, so the caller reuses it until the form of the state changes.
//!
//! # Invariants
//!
//! - The payload is a valid safetensors file.
//! - The same specs in any order give the same header bytes.
//! - The bytes of a replicated tensor are in the payload of one rank only.

use std::{collections::HashMap, sync::Arc};

use crate::{
    error::{Error, Result},
    format::manifest::{
        TensorEntry,
        replicated::{Replicated, ReplicatedTensor},
    },
    state::{
        Memory, Tensor, TensorSpec,
        copy::floats::{Float, float_of},
        packed,
        path::is_gradient,
        replicated::{Rule, Share, share, unused},
    },
};

/// The longest header in bytes that the safetensors library reads (its MAX_HEADER_SIZE).
const HEADER_BYTES_MAX: usize = 100_000_000;
/// The first tensor begins at a multiple of this. So the tensors with the widest elements, which come
/// first, are aligned for SIMD.
const DATA_ALIGN: usize = 64;

/// The layout of one rank's payload.
#[derive(Debug)]
pub struct Layout {
    /// Everything before the first tensor: length field, JSON and padding.
    pub header: Vec<u8>,
    /// Length of the payload in bytes.
    pub len: u64,
    /// The tensors in the payload, in the order of their bytes: (index into the specs, first byte in the
    /// payload, bytes).
    pub order: Vec<(usize, u64, u64)>,
    /// The JSON array of [`TensorEntry`] for the manifest.
    pub(crate) tensors_json: Vec<u8>,
    /// The table of replicated tensors, still without their checksums.
    pub(crate) replicated: Option<Replicated>,
    /// For each spec, its index in the table `replicated`. `None` if it is not a replicated tensor.
    pub(crate) tags: Vec<Option<usize>>,
    /// The replicated tensors that other ranks store: (index into the specs, bytes).
    pub(crate) elsewhere: Vec<(usize, u64)>,
    /// Patterns of the user for replicated tensors that match no tensor.
    pub(crate) unused: Vec<String>,
    /// True if some tensors are boxes of larger tensors.
    pub(crate) has_boxes: bool,
    /// One entry for the header, then one for each tensor in `order` that has bytes: the type of its
    /// floats, or `None` if they are not checked for NaN.
    pub(crate) floats: Arc<Vec<Option<Float>>>,
    specs: Vec<Arc<TensorSpec>>,
}

impl Layout {
    /// The layout of rank 0 without rules: [`of_rank`](Self::of_rank).
    ///
    /// # Errors
    /// Two tensors have the same name, a size overflows, or the header would be too long.
    pub fn new(specs: Vec<Arc<TensorSpec>>) -> Result<Self> {
        Self::of_rank(specs, &[], 0)
    }

    /// Lays out the tensors that `rank` stores: those that only this rank holds, and its share of the
    /// replicated ones. `rules` says which tensors the user declared as replicated.
    ///
    /// # Errors
    /// Two tensors have the same name, a size overflows, or the header would be too long.
    pub(crate) fn of_rank(
        mut specs: Vec<Arc<TensorSpec>>,
        rules: &[Rule],
        rank: u32,
    ) -> Result<Self> {
        while specs.pop_if(|spec| *spec.name == *packed::PART).is_some() {}
        let mut seen = HashMap::with_capacity(specs.len());
        let mut sizes = Vec::with_capacity(specs.len());
        for (index, spec) in specs.iter().enumerate() {
            if let Some(first) = seen.insert(&*spec.name, index) {
                return Err(Error::invalid(format!(
                    "two tensors have the path {} (tensors {first} and {index} of the state)",
                    spec.name
                )));
            }
            sizes.push(spec.bytes()?);
        }
        let shares = share(rules, &specs, rank)?;
        let is_elsewhere = |i: &usize| shares[*i].is_some_and(|share| share.saver != rank);
        let (elsewhere, mut order): (Vec<usize>, Vec<usize>) =
            (0..specs.len()).partition(is_elsewhere);
        let (replicated, tags) = replicated(&specs, &shares);
        // A complex number is aligned like its parts. Sorting by the stored type keeps F64 and C128
        // together.
        order.sort_by_cached_key(|i| {
            (std::cmp::Reverse(specs[*i].dtype.stored().0.bits()), &*specs[*i].name)
        });
        if let Some(at) = order.iter().rposition(|i| *specs[*i].name == *packed::TENSOR) {
            order[at..].rotate_left(1); // Packed values come last.
        }
        let header = header(&specs, &order, &sizes)?;
        let mut at = header.len() as u64;
        let mut placed = Vec::with_capacity(specs.len());
        for index in order {
            let end = at.checked_add(sizes[index]).filter(|end| *end < i64::MAX as u64);
            let end = end.ok_or_else(|| Error::invalid("the state has more than 2^63 bytes"))?;
            placed.push((index, at, sizes[index]));
            at = end;
        }
        let entries =
            placed.iter().map(|(index, at, bytes)| entry(&specs[*index], *at, at + bytes));
        let mut tensors_json = Vec::with_capacity(header.len());
        serde::Serializer::collect_seq(
            &mut serde_json::Serializer::new(&mut tensors_json),
            entries,
        )
        .map_err(|e| Error::Bug(format!("could not encode the list of tensors: {e}")))?;
        let elsewhere = elsewhere.into_iter().map(|index| (index, sizes[index])).collect();
        let len = at;
        let unused = unused(rules, &specs, rank);
        let has_boxes = specs.iter().any(|spec| spec.part_of.is_some());
        let filled = placed.iter().filter(|(.., bytes)| *bytes > 0);
        let floats = filled.map(|(index, ..)| &specs[*index]);
        let floats = floats.map(|spec| float_of(spec.dtype).filter(|_| !is_gradient(&spec.name)));
        let floats = Arc::new(std::iter::once(None).chain(floats).collect());
        Ok(Self {
            header,
            len,
            order: placed,
            tensors_json,
            replicated,
            tags,
            elsewhere,
            unused,
            has_boxes,
            floats,
            specs,
        })
    }

    pub(super) fn has_gradients(&self) -> bool {
        self.specs.iter().any(|spec| is_gradient(&spec.name))
    }

    /// The tensors whose floats are checked, each with the type of its floats.
    pub(crate) fn with_floats(&self) -> impl Iterator<Item = (Float, &Arc<TensorSpec>)> {
        let filled = self.order.iter().filter(|(.., bytes)| *bytes > 0);
        let floats = self.floats.iter().skip(1).zip(filled);
        floats.filter_map(|(float, (index, ..))| Some(((*float)?, &self.specs[*index])))
    }

    /// True if the states of both layouts have the same specs in the same order.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.fits(other.specs.iter())
    }

    /// # Errors
    /// The user declared a tensor as replicated that lies on a device, where the ranks' bytes are not
    /// compared.
    pub(crate) fn check_memory(&self, tensors: &[Tensor]) -> Result<()> {
        let shared = tensors.iter().zip(&self.tags).filter(|(_, tag)| tag.is_some());
        let shared = shared.filter(|(tensor, _)| tensor.spec.held_by.is_empty());
        let mut on_device = shared.filter(|(t, _)| matches!(t.memory, Memory::InSlot));
        match on_device.next() {
            None => Ok(()),
            Some((tensor, _)) => Err(Error::invalid(format!(
                "{} is on a device: only tensors in host memory can be declared replicated",
                tensor.spec.name
            ))),
        }
    }

    /// The name of the tensor with this index into the specs.
    pub(crate) fn name_of(&self, index: usize) -> &str {
        &self.specs[index].name
    }

    /// True if this is the layout of a state with these specs in this order.
    pub(crate) fn fits<'a>(
        &self,
        mut specs: impl ExactSizeIterator<Item = &'a Arc<TensorSpec>>,
    ) -> bool {
        let same = |(a, b): (&Arc<TensorSpec>, &Arc<TensorSpec>)| Arc::ptr_eq(a, b) || a == b;
        specs.len() >= self.specs.len()
            && self.specs.iter().zip(&mut specs).all(same)
            && specs.all(|spec| *spec.name == *packed::PART)
    }
}

/// The table of replicated tensors, if there are any, and for each spec its index in the table.
fn replicated(
    specs: &[Arc<TensorSpec>],
    shares: &[Option<Share<'_>>],
) -> (Option<Replicated>, Vec<Option<usize>>) {
    let mut shared: Vec<(usize, Share<'_>)> =
        shares.iter().enumerate().filter_map(|(i, share)| Some((i, (*share)?))).collect();
    shared.sort_by(|(a, _), (b, _)| specs[*a].name.cmp(&specs[*b].name));
    let mut tags = vec![None; specs.len()];
    let mut groups: Vec<Vec<u32>> = shared.iter().map(|(_, share)| share.ranks.into()).collect();
    groups.sort_unstable();
    groups.dedup();
    let mut tensors = Vec::with_capacity(shared.len());
    for (tag, (index, share)) in shared.into_iter().enumerate() {
        tags[index] = Some(tag);
        let spec = &specs[index];
        let (global_shape, offset) = spec.part_of.clone().unzip();
        tensors.push(ReplicatedTensor {
            name: spec.name.to_string(),
            dtype: spec.dtype.name().into(),
            shape: spec.shape.clone(),
            global_shape,
            offset,
            group: groups.partition_point(|ranks| ranks.as_slice() < share.ranks),
            saver: share.saver,
        });
    }
    let table = Replicated { groups, tensors, crcs: Vec::new() };
    ((!table.tensors.is_empty()).then_some(table), tags)
}

fn entry(spec: &TensorSpec, begin: u64, end: u64) -> TensorEntry {
    let (global_shape, offset) = spec.part_of.clone().unzip();
    TensorEntry {
        name: spec.name.to_string(),
        dtype: spec.dtype.name().into(),
        shape: spec.shape.clone(),
        global_shape,
        offset,
        at: [begin, end],
    }
}

#[derive(serde::Serialize)]
struct HeaderEntry<'a> {
    dtype: &'static str,
    shape: &'a [u64],
    data_offsets: [u64; 2],
}

fn header(specs: &[Arc<TensorSpec>], order: &[usize], sizes: &[u64]) -> Result<Vec<u8>> {
    let bug =
        |e: serde_json::Error| Error::Bug(format!("could not encode the safetensors header: {e}"));
    // The Hugging Face libraries require the member "format".
    let mut json = br#"{"__metadata__":{"format":"pt","tierkeep":"1"}"#.to_vec();
    let mut at = 0_u64;
    for &index in order {
        let spec = &specs[index];
        let (dtype, extra) = spec.dtype.stored();
        let shape: Vec<u64> = spec.shape.iter().copied().chain(extra).collect();
        let end = at.checked_add(sizes[index]);
        let end = end.ok_or_else(|| Error::invalid("the state has more than 2^64 bytes"))?;
        json.push(b',');
        serde_json::to_writer(&mut json, &*spec.name).map_err(bug)?;
        json.push(b':');
        let line = HeaderEntry { dtype: dtype.name(), shape: &shape, data_offsets: [at, end] };
        serde_json::to_writer(&mut json, &line).map_err(bug)?;
        at = end;
    }
    json.push(b'}');
    // The safetensors format allows spaces after the JSON.
    json.resize((json.len() + 8).next_multiple_of(DATA_ALIGN) - 8, b' ');
    if json.len() > HEADER_BYTES_MAX {
        return Err(Error::invalid(format!(
            "{} tensors make a safetensors header of {} bytes, and readers accept \
             {HEADER_BYTES_MAX}: combine small tensors into larger ones",
            specs.len(),
            json.len()
        )));
    }
    let mut header = (json.len() as u64).to_le_bytes().to_vec();
    header.append(&mut json);
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::dtype::Dtype;

    fn spec(name: &str, dtype: Dtype, shape: &[u64]) -> Arc<TensorSpec> {
        Arc::new(TensorSpec {
            name: name.into(),
            dtype,
            shape: shape.into(),
            part_of: None,
            held_by: Vec::new(),
        })
    }

    #[test]
    fn the_payload_is_a_valid_safetensors_file() {
        let mut specs: Vec<_> = Dtype::all()
            .map(|d| spec(&format!("a/{d}"), d, &[3, 8]))
            .chain([spec("0-d", Dtype::F32, &[]), spec("none", Dtype::I64, &[0, 4])])
            .collect();
        let layout = Layout::new(specs.clone()).unwrap();
        let mut file = layout.header.clone();
        file.resize(usize::try_from(layout.len).unwrap(), 7);
        let tensors = safetensors::SafeTensors::deserialize(&file).unwrap();
        assert_eq!(tensors.len(), specs.len());
        assert_eq!(tensors.tensor("a/C128").unwrap().shape(), [3, 8, 2]);
        assert_eq!(tensors.tensor("none").unwrap().data().len(), 0);
        for (index, at, _) in &layout.order {
            let align = u64::from(specs[*index].dtype.stored().0.bits() / 8).max(1);
            assert!(at.is_multiple_of(align), "{} at {at}", specs[*index].name);
        }
        specs.reverse();
        assert_eq!(Layout::new(specs).unwrap().header, layout.header);
    }

    #[test]
    fn two_tensors_with_one_path_are_refused() {
        let twice = vec![spec("x", Dtype::F32, &[1]), spec("x", Dtype::F32, &[1])];
        assert!(Layout::new(twice).is_err());
    }
}
