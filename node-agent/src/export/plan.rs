//! Decides which bytes of which rank make which tensor.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use tierkeep::{
    format::manifest::TensorEntry,
    ids::Rank,
    restore::{differing::all_differing, gather::Gathered, shard::ShardReader},
    state::{
        dtype::Dtype,
        path::join,
        region::{Region, Runs, path_of},
        value::TensorRef,
    },
    util::glob,
};

use super::{
    adapters::partial_models,
    conflict,
    encoded::Encoded,
    names::{name_in_file, without_wrappers},
    output::{Output, Piece},
};
use crate::exit::{FAILED, Failure, NOT_FOUND};

/// Which tensors to export, and their names.
#[derive(Clone, Copy)]
pub(super) struct TensorSelection<'a> {
    pub(super) include: &'a [String],
    pub(super) prefix: Option<&'a str>,
    /// Only this rank's tensors. Its shard is the first source; the other sources store some of its tensors.
    pub(super) rank: Option<u32>,
    /// Keep what module wrappers have added to names.
    pub(super) keep_names: bool,
    /// Pairs of how a name begins, and how it begins in the file. The first pair that fits is used.
    pub(super) rename: &'a [(String, String)],
}

impl<'a> TensorSelection<'a> {
    /// All tensors below a path.
    pub(super) fn below(path: &'a str, rank: Option<u32>) -> Self {
        Self { include: &[], prefix: Some(path), rank, keep_names: true, rename: &[] }
    }
}

/// What the export will write.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// In the order of their names.
    pub(super) outputs: Vec<Output>,
    /// Paths of the tensors that differ between ranks.
    pub(super) differences: BTreeSet<String>,
    /// Whether some names have lost what module wrappers had added.
    pub(super) is_renamed: bool,
    /// Whether some tensors are the averages of a schedule-free optimizer.
    pub(super) is_schedule_free: bool,
    /// Paths of the models that were saved without their frozen parameters.
    pub(super) partial_models: Vec<String>,
}

/// Plans all tensors that `wanted` selects.
pub(super) fn plan(sources: &[ShardReader], wanted: &TensorSelection<'_>) -> Result<Plan, Failure> {
    let trees = if wanted.rank.is_some() { &sources[..1] } else { sources };
    let gathered = Gathered::read(trees)?;
    let tensors = gathered
        .tree
        .tensors()
        .map_err(|e| damaged(format!("could not decode the saved state: {e}")))?;
    let places: Vec<String> = tensors.iter().map(|(keys, _)| join(keys)).collect();
    let plain = if wanted.keep_names { places.clone() } else { without_wrappers(&places) };
    let stored = TensorIndex::of(sources, wanted.rank);
    let mut outputs: BTreeMap<String, Output> = BTreeMap::new();
    let mut differences = BTreeSet::new();
    let encoded = Encoded::of(&gathered.tree);
    let mut is_renamed = false;
    let mut unused: BTreeSet<usize> = (0..wanted.rename.len()).collect();
    for ((place, plain), (keys, tensor)) in places.iter().zip(&plain).zip(&tensors) {
        let matches =
            |pattern: &String| glob::covers(pattern, place) || glob::covers(pattern, plain);
        let is_included = wanted.include.is_empty() || wanted.include.iter().any(matches);
        let name = name_in_file(plain, wanted.prefix);
        let name = name.or_else(|| name_in_file(place, wanted.prefix));
        let Some(mut name) = name.filter(|_| is_included) else { continue };
        encoded.check(keys)?;
        let rule = wanted.rename.iter().position(|(old, _)| name.starts_with(old));
        if let Some(index) = rule {
            let (old, new) = &wanted.rename[index];
            name.replace_range(..old.len(), new);
            unused.remove(&index);
        }
        let parts = stored.parts(tensor, gathered.home(tensor));
        let path = path_of(&tensor.name).0;
        let form = match (&tensor.global, parts.first()) {
            (Some(global), _) => (Some(global.dtype), global.shape.as_slice()),
            (None, Some((_, entry))) => (Dtype::parse(&entry.dtype), entry.global()),
            (None, None) => {
                return Err(damaged(format!(
                    "{place} refers to the tensor {path}, which is missing from the checkpoint"
                )));
            }
        };
        let mut output = output(sources, name.clone(), path, form, &parts)?;
        output.stored.0 = gathered.home(tensor);
        output.is_tied = place != path;
        output.path.clone_from(plain);
        if let Some(other) = outputs.insert(name.clone(), output) {
            let paths = format!("{} and {path}", other.stored.1);
            return Err(conflict(format!("{paths} would both be named {name:?}")));
        }
        is_renamed |= place != plain;
        // Ranks may also differ in a container of the tensor, such as a list with another length.
        let mut above =
            place.match_indices('/').map(|(at, _)| &place[..at]).chain([place.as_str()]);
        if above.any(|path| gathered.differences.contains(path)) {
            differences.insert(path.to_owned());
        }
    }
    if let Some(index) = unused.first() {
        return Err(Failure::own(
            NOT_FOUND,
            format!("--rename: no name begins with {:?}", wanted.rename[*index].0),
            "`tierkeep inspect` lists the names; those in the file have no prefix",
        ));
    }
    if sources.len() > 1 {
        // --rank does not choose between the slices of other ranks.
        let is_open = |o: &&Output| {
            wanted.rank.is_none()
                || (o.stored.0.is_none() && o.pieces.iter().any(|piece| piece.source > 0))
        };
        let paths: BTreeSet<&str> =
            outputs.values().filter(is_open).map(|o| o.stored.1.as_str()).collect();
        differences.extend(all_differing(sources, |path| paths.contains(path)));
    }
    let partial_models = partial_models(&gathered);
    let outputs = outputs.into_values().collect();
    Ok(Plan { outputs, differences, is_renamed, is_schedule_free: false, partial_models })
}

/// The tensors that the shards store, by name. A part is the index of its source, and its entry there.
struct TensorIndex<'a> {
    unsharded: HashMap<(Rank, &'a str), (usize, &'a TensorEntry)>,
    boxes: HashMap<&'a str, Vec<(usize, &'a TensorEntry)>>,
}

impl<'a> TensorIndex<'a> {
    /// If `rank` is given, the other sources add only slices, and the tensors that they store for it.
    fn of(sources: &'a [ShardReader], rank: Option<u32>) -> Self {
        let mut unsharded = HashMap::new();
        let mut boxes = HashMap::<_, Vec<_>>::new();
        for (index, source) in sources.iter().enumerate() {
            let own = rank.filter(|rank| *rank != source.rank.0).map(|_| &sources[0]);
            let left = own.map(|own| own.left_to(source.rank));
            let ours = |e: &&TensorEntry| {
                path_of(&e.name).1 || left.as_ref().is_none_or(|l| l.contains(e.name.as_str()))
            };
            for entry in source.manifest().tensors.iter().filter(ours) {
                match path_of(&entry.name) {
                    (path, true) => boxes.entry(path).or_default().push((index, entry)),
                    (path, false) => drop(unsharded.insert((source.rank, path), (index, entry))),
                }
            }
        }
        Self { unsharded, boxes }
    }

    /// The parts of a tensor, those of lower ranks first.
    fn parts(&self, tensor: &TensorRef, home: Option<Rank>) -> Vec<(usize, &'a TensorEntry)> {
        let path = path_of(&tensor.name).0;
        if let Some(home) = home {
            return self.unsharded.get(&(home, path)).copied().into_iter().collect();
        }
        let global = tensor.global.as_ref();
        // Another stage of a pipeline may have another tensor under this name.
        let is_of_it = |(_, entry): &&(usize, &TensorEntry)| {
            global.is_some_and(|w| w.dtype.name() == entry.dtype && w.shape == entry.global())
        };
        self.boxes.get(path).into_iter().flatten().filter(is_of_it).copied().collect()
    }
}

pub(super) fn damaged(why: String) -> Failure {
    Failure::own(crate::exit::DAMAGE, why, "check every copy with `tierkeep verify`")
}

/// Makes one tensor from its parts, which must cover it.
fn output(
    sources: &[ShardReader],
    name: String,
    path: &str,
    (dtype, shape): (Option<Dtype>, &[u64]),
    parts: &[(usize, &TensorEntry)],
) -> Result<Output, Failure> {
    let sized = dtype.and_then(|dtype| Some((dtype, dtype.bytes_of(shape)?)));
    let Some((dtype, bytes)) = sized else {
        return Err(damaged(format!("{path} has an unknown dtype or an invalid shape, {shape:?}")));
    };
    let shape = shape.to_vec();
    let stored = (None, path.to_owned());
    let pieces = vec![];
    let is_tied = false;
    let cast_from = None;
    let mut output = Output {
        name,
        path: path.into(),
        dtype,
        shape,
        bytes,
        pieces,
        stored,
        is_tied,
        cast_from,
        rearranged: None,
        mean_of: [].into(),
    };
    let mut seen: BTreeSet<Region> = BTreeSet::new();
    for (source, entry) in parts.iter().filter(|(_, e)| e.at[0] < e.at[1]) {
        let region = entry.region();
        let runs = Runs::new(dtype.bits(), &output.shape, &region).ok_or_else(|| {
            let why = format!("{path}: the saved slice {region} is not aligned to bytes");
            Failure::own(FAILED, why, "select other tensors with --include")
        })?;
        // If several ranks have the same part, take the lowest rank's.
        if seen.insert(region) {
            output.pieces.push(Piece { source: *source, at: entry.at, runs });
        }
    }
    let covered = output.pieces.iter().map(|piece| piece.at[1] - piece.at[0]);
    let covered = covered.fold(0_u64, u64::saturating_add);
    let boxes: Vec<&Region> = seen.iter().collect();
    if any_overlap(&boxes) {
        return Err(conflict(format!("the ranks saved slices of {path} that partly overlap")));
    }
    if covered != bytes {
        let ranks =
            if sources.len() == 1 { format!("{}", sources[0].rank) } else { "all ranks".into() };
        return Err(Failure::own(
            FAILED,
            format!("{path} is not complete: {ranks} together hold {covered} of its {bytes} bytes"),
            "export without --rank, or select other tensors with --include",
        ));
    }
    Ok(output)
}

/// Whether two boxes overlap. They are sorted by their first offset, so a box is compared only with those
/// that begin before its end.
fn any_overlap(boxes: &[&Region]) -> bool {
    (0..boxes.len()).any(|i| {
        let Region { offset, shape } = boxes[i];
        let end = offset.first().map_or(u64::MAX, |o| o.saturating_add(shape[0]));
        let near = boxes[i + 1..].iter().take_while(|b| b.offset.first().is_none_or(|o| *o < end));
        near.into_iter().any(|near| boxes[i].common(near).is_some())
    })
}
