//! Boxes of a tensor: the rectangular part that a rank holds of a tensor that is cut, and where the
//! part's bytes lie in the whole tensor.
//!
//! # Invariants
//!
//! - Every byte of a box is where a plain count over the elements puts it.
//! - The common part of two boxes, and the boxes that remain of one without it, cover that box exactly
//!   once.

/// A box of a tensor: its first element and its size in each dimension, in elements.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Region {
    /// First element in each dimension.
    pub offset: Vec<u64>,
    /// Elements in each dimension.
    pub shape: Vec<u64>,
}

impl Region {
    /// The box that is the whole tensor.
    #[must_use]
    pub fn full(shape: &[u64]) -> Self {
        Self { offset: vec![0; shape.len()], shape: shape.into() }
    }

    /// True if the box has no element.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.shape.contains(&0)
    }

    /// True if the box lies inside a tensor of this shape.
    #[must_use]
    pub(crate) fn is_inside(&self, global: &[u64]) -> bool {
        let inside = |((o, s), g): ((&u64, &u64), &u64)| o.checked_add(*s).is_some_and(|e| e <= *g);
        self.offset.len() == global.len()
            && self.shape.len() == global.len()
            && self.offset.iter().zip(&self.shape).zip(global).all(inside)
    }

    fn end(&self, dim: usize) -> u64 {
        self.offset[dim].saturating_add(self.shape[dim])
    }

    /// The elements that are in both boxes. `None` if there are none, or if the boxes have different
    /// numbers of dimensions.
    #[must_use]
    pub fn common(&self, other: &Self) -> Option<Self> {
        if self.offset.len() != other.offset.len() || self.is_empty() || other.is_empty() {
            return None;
        }
        let mut both = Self { offset: Vec::new(), shape: Vec::new() };
        for dim in 0..self.offset.len() {
            let begin = self.offset[dim].max(other.offset[dim]);
            let end = self.end(dim).min(other.end(dim));
            both.shape.push(end.checked_sub(begin).filter(|n| *n > 0)?);
            both.offset.push(begin);
        }
        Some(both)
    }

    /// The boxes that remain of this one without `hole`, a box inside it: at most two for each dimension.
    #[must_use]
    pub(crate) fn without(&self, hole: &Self) -> Vec<Self> {
        let mut left = Vec::new();
        let mut core = self.clone();
        for dim in 0..self.offset.len() {
            let ends = [(core.offset[dim], hole.offset[dim]), (hole.end(dim), core.end(dim))];
            for (begin, end) in ends.into_iter().filter(|(begin, end)| begin < end) {
                let mut slab = core.clone();
                (slab.offset[dim], slab.shape[dim]) = (begin, end - begin);
                left.push(slab);
            }
            (core.offset[dim], core.shape[dim]) = (hole.offset[dim], hole.shape[dim]);
        }
        left
    }

    /// The same box, with offsets relative to `outer`, a box that contains it.
    #[must_use]
    pub(crate) fn from(&self, outer: &Self) -> Self {
        let offset = self.offset.iter().zip(&outer.offset).map(|(o, begin)| o - begin).collect();
        Self { offset, shape: self.shape.clone() }
    }
}

impl std::fmt::Display for Region {
    /// `[4:8, 0:16]`, like a slice in Python.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let slices = (0..self.offset.len()).map(|d| format!("{}:{}", self.offset[d], self.end(d)));
        write!(f, "[{}]", slices.collect::<Vec<_>>().join(", "))
    }
}

/// The name of the box that begins at `offset` of the tensor at `path`, as in `model/w#0.1024`. Every
/// rank that holds the box gives it this name.
#[must_use]
pub fn box_name(path: &str, offset: &[u64]) -> String {
    let numbers: Vec<String> = offset.iter().map(u64::to_string).collect();
    // A tensor without dimensions has one box. Its name must differ from the name of the whole tensor.
    let numbers = if numbers.is_empty() { "0".into() } else { numbers.join(".") };
    format!("{path}#{numbers}")
}

/// The name that stands in the tree for all boxes of the tensor at `path`, as in `model/w#`.
#[must_use]
pub fn name_of_all(path: &str) -> String {
    format!("{path}#")
}

/// Splits the path off the name of a tensor, a box or all boxes. The second value is true for a box and
/// for all boxes.
#[must_use]
pub fn path_of(name: &str) -> (&str, bool) {
    name.split_once('#').map_or((name, false), |(path, _)| (path, true))
}

/// A box of a row-major tensor, as runs of bytes that are contiguous both in the box and in the tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Runs {
    /// Length of a run in bytes.
    run: u64,
    /// The dimensions outside the runs, outermost first: (steps, bytes between two steps in the whole
    /// tensor).
    dims: Vec<(u64, u64)>,
    /// First byte of the box in the whole tensor.
    start: u64,
}

impl Runs {
    /// The runs of the box `region` in a tensor of shape `global` with `bits` bits an element. `None` if
    /// the box is not inside the tensor, a size overflows, or a run begins or ends within a byte.
    #[must_use]
    pub fn new(bits: u32, global: &[u64], region: &Region) -> Option<Self> {
        if !region.is_inside(global) {
            return None;
        }
        let Region { offset, shape } = region;
        let mut strides = vec![u64::from(bits); global.len()];
        for dim in (1..global.len()).rev() {
            strides[dim - 1] = strides[dim].checked_mul(global[dim])?;
        }
        // Everything inside the innermost dimension that is cut is contiguous.
        let cut = (0..global.len()).rev().find(|d| shape[*d] != global[*d]);
        let cut = cut.unwrap_or(0);
        let run_of = |dims: &[u64]| dims.iter().try_fold(u64::from(bits), |n, d| n.checked_mul(*d));
        let run = run_of(shape.get(cut..).unwrap_or_default())?;
        let mut start = 0_u64;
        for (o, stride) in offset.iter().zip(&strides) {
            start = start.checked_add(o.checked_mul(*stride)?)?;
        }
        let dims: Vec<(u64, u64)> =
            shape.iter().copied().zip(strides.iter().map(|s| s / 8)).take(cut).collect();
        let is_byte_aligned = run.is_multiple_of(8)
            && start.is_multiple_of(8)
            && strides[..cut].iter().all(|s| s.is_multiple_of(8));
        is_byte_aligned.then_some(Self { run: run / 8, dims, start: start / 8 })
    }

    /// Length of the box in bytes.
    #[must_use]
    pub(crate) fn len(&self) -> u64 {
        self.run * self.count()
    }

    /// True if the box has no element.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn count(&self) -> u64 {
        self.dims.iter().map(|(steps, _)| steps).product()
    }

    /// Where byte `at` of the box lies in the whole tensor, and how many bytes from there on are
    /// contiguous in both.
    #[must_use]
    pub fn place(&self, at: u64) -> (u64, u64) {
        let mut index = at / self.run;
        let within = at % self.run;
        let mut place = self.start + within;
        for (steps, stride) in self.dims.iter().rev() {
            place += index % steps * stride;
            index /= steps;
        }
        (place, self.run - within)
    }

    /// The first byte of the box that lies at byte `at` of the whole tensor or after it.
    /// [`len`](Self::len) if there is none.
    #[must_use]
    pub fn first_from(&self, at: u64) -> u64 {
        if self.is_empty() {
            return 0;
        }
        // Later runs lie further back in the whole tensor.
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low + (high - low) / 2;
            if self.place(middle * self.run).0 + self.run <= at {
                low = middle + 1
            } else {
                high = middle
            }
        }
        if low == self.count() {
            return self.len();
        }
        low * self.run + at.saturating_sub(self.place(low * self.run).0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// All boxes of all tensors with up to 3 dimensions of up to 3 elements, compared with a plain count
    /// over the elements.
    #[test]
    fn small_tensor_regions_map_to_the_correct_byte_offsets() {
        let mut boxes = 0;
        for bytes in [1_u64, 4] {
            for code in 0..64_u64 {
                let global = [code % 4, code / 4 % 4, code / 16];
                for dims in 0..=3 {
                    boxes += every_box(bytes, &global[..dims]);
                }
            }
        }
        assert!(boxes > 3000, "{boxes}");
    }

    fn every_box(bytes: u64, global: &[u64]) -> usize {
        let mut cuts: Vec<(Vec<u64>, Vec<u64>)> = vec![(vec![], vec![])];
        for size in global {
            cuts = cuts
                .into_iter()
                .flat_map(|(o, s)| {
                    (0..*size).flat_map(move |at| (1..=size - at).map(move |n| (at, n))).map(
                        move |(at, n)| {
                            ([o.clone(), vec![at]].concat(), [s.clone(), vec![n]].concat())
                        },
                    )
                })
                .collect();
        }
        for (offset, shape) in &cuts {
            let region = Region { offset: offset.clone(), shape: shape.clone() };
            let runs = Runs::new(u32::try_from(bytes).unwrap() * 8, global, &region).unwrap();
            let len = shape.iter().product::<u64>() * bytes;
            assert_eq!(runs.len(), len);
            let places: Vec<u64> = (0..len).map(|at| runs.place(at).0).collect();
            for from in 0..=global.iter().product::<u64>() * bytes {
                let first = places.partition_point(|place| *place < from) as u64;
                assert_eq!(runs.first_from(from), first);
            }
            for at in 0..len {
                let (place, together) = runs.place(at);
                assert_eq!(place, by_counting(bytes, global, offset, shape, at));
                let last = by_counting(bytes, global, offset, shape, at + together - 1);
                assert_eq!(last, place + together - 1);
            }
        }
        cuts.len()
    }

    fn by_counting(bytes: u64, global: &[u64], offset: &[u64], shape: &[u64], at: u64) -> u64 {
        let mut element = at / bytes;
        let mut place = 0;
        let mut stride = 1;
        for d in (0..global.len()).rev() {
            place += (offset[d] + element % shape[d]) * stride;
            element /= shape[d];
            stride *= global[d];
        }
        place * bytes + at % bytes
    }

    fn region(offset: &[u64], shape: &[u64]) -> Region {
        Region { offset: offset.into(), shape: shape.into() }
    }

    #[test]
    fn invalid_tensor_region_is_rejected() {
        let new = |bits, global: &[u64], offset: &[u64], shape: &[u64]| {
            Runs::new(bits, global, &region(offset, shape))
        };
        assert_eq!(new(8, &[4], &[3], &[2]), None);
        assert_eq!(new(8, &[4], &[u64::MAX], &[2]), None);
        assert_eq!(new(8, &[u64::MAX, u64::MAX, 2], &[0; 3], &[1; 3]), None);
        assert_eq!(new(8, &[4, 4], &[0], &[4]), None);
        // A run that begins within a byte.
        assert_eq!(new(4, &[4, 3], &[1, 0], &[1, 3]), None);
        assert!(new(4, &[4, 2], &[1, 0], &[1, 2]).is_some());
    }

    #[test]
    fn tensor_regions_at_different_offsets_get_different_names() {
        assert_eq!(box_name("model/w", &[0, 1024]), "model/w#0.1024");
        assert_eq!(box_name("scale", &[]), "scale#0");
        assert_eq!(name_of_all("model/w"), "model/w#");
        assert_eq!(path_of("model/w#0.1024"), ("model/w", true));
        assert_eq!(path_of("model/w#"), ("model/w", true));
        assert_eq!(path_of("model/w"), ("model/w", false));
        assert_eq!(region(&[4, 0], &[4, 16]).to_string(), "[4:8, 0:16]");
    }

    fn elements(region: &Region) -> Vec<Vec<u64>> {
        let mut all = vec![vec![]];
        for dim in 0..region.offset.len() {
            all = all
                .into_iter()
                .flat_map(|at: Vec<u64>| {
                    (region.offset[dim]..region.end(dim))
                        .map(move |i| [at.clone(), vec![i]].concat())
                })
                .collect();
        }
        all
    }

    fn any_region(dims: usize) -> impl Strategy<Value = Region> {
        prop::collection::vec((0_u64..5, 0_u64..5), dims).prop_map(|rows| {
            let (offset, shape) = rows.into_iter().unzip();
            Region { offset, shape }
        })
    }

    proptest! {
        #[test]
        fn intersection_and_remainder_cover_a_region_exactly_once(
            (a, b) in (0_usize..4).prop_flat_map(|dims| (any_region(dims), any_region(dims))),
        ) {
            let inside = |at: &Vec<u64>| elements(&b).contains(at);
            let (mut shared, mut rest): (Vec<_>, Vec<_>) = elements(&a).into_iter().partition(inside);
            let common = a.common(&b);
            prop_assert_eq!(common.as_ref().map_or(vec![], elements), shared.clone());
            if let Some(common) = common {
                let left = a.without(&common);
                prop_assert!(left.len() <= 2 * a.offset.len());
                prop_assert!(left.iter().all(|left| !left.is_empty()));
                let mut found: Vec<_> = left.iter().flat_map(elements).collect();
                found.sort();
                rest.sort();
                prop_assert_eq!(found, rest);
                let inner = common.from(&a);
                prop_assert!(inner.is_inside(&a.shape));
                shared.clear();
            }
        }
    }
}
