//! Tensors that are not contiguous in memory: where each byte of their payload lies, and the loops that
//! copy them.
//!
//! The payload has a tensor in row-major order, as if it were contiguous. In memory it may be transposed,
//! a slice of a larger tensor, in channels-last order, or one row that is repeated. Dimensions are merged
//! as far as the memory is contiguous, so that copying a slice of rows costs one memcpy for each row.
//!
//! This module owns the geometry, and the copy of any byte range. It does not own checksums, chunks and
//! threads (`state::copy`). The memory belongs to the caller, who promises in each unsafe call that it
//! may be accessed.
//!
//! # Invariants
//!
//! - Any byte range of any geometry has the bytes that a plain loop over the elements gives.
//! - [`Strided::scatter`] is the inverse of [`Strided::gather`], and writes to no byte between the
//!   elements.
//! - [`Strided::new`] refuses a geometry that overflows, and recognises one whose elements share memory.

use std::ptr;

use tierkeep_kernels::transpose::{self, Rows};

use crate::error::{Error, Result};

/// The address of a tensor or a slot. It is as safe as a number: only the unsafe functions here and in
/// [`super::copy`] read or write through it, and their callers promise that the memory may be accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address(*mut u8);

// SAFETY: the address alone gives no access to memory. Code that dereferences it promises that no other
// thread interferes.
unsafe impl Send for Address {}
// SAFETY: as above. Shared access only gives copies of the number.
unsafe impl Sync for Address {}

impl Address {
    /// The address of memory that may be read and, for a restore, written.
    #[must_use]
    pub fn new(start: *mut u8) -> Self {
        Self(start)
    }

    /// The address of memory that is only read, for a capture.
    #[must_use]
    pub fn read_only(start: *const u8) -> Self {
        Self(start.cast_mut())
    }

    pub(crate) fn get(self) -> *mut u8 {
        self.0
    }
}

/// One dimension that could not be merged: the number of steps, and the bytes between two steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Dim {
    count: usize,
    stride: isize,
}

/// A tensor in memory, described by its strides.
#[derive(Clone, Debug)]
pub struct Strided {
    start: Address,
    len: usize,
    /// Contiguous bytes in the innermost dimension: one element, or several if dimensions were merged.
    run: usize,
    /// The remaining dimensions, outermost first. Each has more than one step, and no two can be merged.
    /// Empty if the tensor is contiguous.
    dims: Vec<Dim>,
    overlaps: bool,
}

/// The length of a cache line. A tile of a transpose uses every byte of the lines that it reads.
const LINE_BYTES: usize = 64;

/// The number of cache lines in one tile. If the stride is a power of two, all lines of a tile are in one
/// set of the first-level cache, which has room for 8 or 12. With 64 lines a restore took 1.7 times as
/// long.
const TILE_STEPS: usize = 8;

impl Strided {
    /// A tensor whose element `[0, 0, ..]` is at `start`. `strides` are in bytes and may be negative.
    ///
    /// # Errors
    ///
    /// If shape and strides differ in length, `itemsize` is 0, or a size or a distance overflows.
    pub fn new(
        start: Address,
        itemsize: usize,
        shape: &[usize],
        strides: &[isize],
    ) -> Result<Self> {
        let overflow = || {
            Error::invalid(format!(
                "a tensor of shape {shape:?} and strides {strides:?} overflows the address space"
            ))
        };
        if shape.len() != strides.len() || itemsize == 0 {
            return Err(Error::invalid(format!(
                "invalid tensor layout: {} dimensions, {} strides and {itemsize} bytes per element",
                shape.len(),
                strides.len()
            )));
        }
        if shape.contains(&0) {
            return Ok(Self { start, len: 0, run: itemsize, dims: Vec::new(), overlaps: false });
        }
        let len = shape.iter().try_fold(itemsize, |n, d| n.checked_mul(*d)).ok_or_else(overflow)?;
        isize::try_from(len).map_err(|_| overflow())?;
        let (run, dims) = merge(itemsize, shape, strides).ok_or_else(overflow)?;
        let overlaps = overlaps(run, &dims).ok_or_else(overflow)?;
        Ok(Self { start, len, run, dims, overlaps })
    }

    /// Length in the payload, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// The tensor's address, if it is contiguous after all.
    #[must_use]
    pub fn contiguous(&self) -> Option<Address> {
        self.dims.is_empty().then_some(self.start)
    }

    /// True if elements share memory, as after `expand`. Such a tensor can be saved, but not restored
    /// into. Also true for a few interleaved geometries whose elements do not share memory.
    #[must_use]
    pub fn overlaps(&self) -> bool {
        self.overlaps
    }

    /// Copies payload bytes `[at, at + n)` from the tensor to `out`.
    ///
    /// # Safety
    ///
    /// `at + n <= len()`. Every element of the tensor is readable. `out` is writable for `n` bytes and
    /// does not overlap the tensor. Meanwhile no other thread writes to either.
    pub(crate) unsafe fn gather(&self, at: usize, out: *mut u8, n: usize) {
        // SAFETY: with `GATHER` true, `walk` reads from the tensor and writes to `out`, which the caller
        // allows.
        unsafe { self.walk::<true>(at, out, n) }
    }

    /// Copies `n` bytes at `from` into payload bytes `[at, at + n)` of the tensor.
    ///
    /// # Safety
    ///
    /// `at + n <= len()`, and the tensor does not [`overlap`](Self::overlaps) itself. Every element of
    /// the tensor is writable. `from` is readable for `n` bytes and does not overlap the tensor.
    /// Meanwhile no other thread accesses these elements or writes to `from`.
    pub(crate) unsafe fn scatter(&self, at: usize, from: *const u8, n: usize) {
        // SAFETY: with `GATHER` false, `walk` only reads from `from`.
        unsafe { self.walk::<false>(at, from.cast_mut(), n) }
    }

    /// # Safety
    ///
    /// As [`gather`](Self::gather) or [`scatter`](Self::scatter).
    unsafe fn walk<const GATHER: bool>(&self, at: usize, mut flat: *mut u8, mut n: usize) {
        debug_assert!(at.checked_add(n).is_some_and(|end| end <= self.len), "outside the tensor");
        if n == 0 {
            return;
        }
        let mut place = Place::locate(self, at / self.run);
        let within = at % self.run;
        // SAFETY: `place` is at an element, and all steps stay inside [at, at + n). The caller vouches
        // for every element and for `n` bytes at `flat`. Addresses are computed with wrapping arithmetic,
        // so a step past the last element is not an access.
        unsafe {
            if within > 0 {
                let m = n.min(self.run - within);
                shift::<GATHER>(flat, place.at.wrapping_add(within), m);
                (flat, n) = (flat.wrapping_add(m), n - m);
                if within + m == self.run {
                    place.step(&self.dims, 1);
                }
            }
            while n >= self.run {
                let done = match self.tile(&place, n) {
                    Some(rows) => self.transpose::<GATHER>(&mut place, flat, rows),
                    None => self.row::<GATHER>(&mut place, flat, n / self.run),
                };
                (flat, n) = (flat.wrapping_add(done), n - done);
            }
            if n > 0 {
                shift::<GATHER>(flat, place.at, n);
            }
        }
    }

    /// The number of rows that can be copied as one tile. `None` if tiles do not help. They help if
    /// neighbours in memory are neighbours in the *second* innermost dimension: copying row by row would
    /// then read each cache line once for each of its elements.
    fn tile(&self, place: &Place, n: usize) -> Option<usize> {
        let [.., outer, inner] = self.dims[..] else { return None };
        let [.., i, j] = place.index[..] else { return None };
        if j != 0 || outer.stride.unsigned_abs() >= LINE_BYTES.min(inner.stride.unsigned_abs()) {
            return None;
        }
        let rows = (outer.count - i).min(n / (inner.count * self.run));
        (rows > 1).then_some(rows)
    }

    /// # Safety
    ///
    /// As [`walk`](Self::walk), for `rows` whole rows from `place`. Returns the number of bytes moved.
    unsafe fn transpose<const GATHER: bool>(
        &self,
        place: &mut Place,
        flat: *mut u8,
        rows: usize,
    ) -> usize {
        let [.., outer, inner] = self.dims[..] else { return 0 };
        let row_bytes = inner.count * self.run;
        let of_tensor = Rows { start: place.at, stride: inner.stride, count: inner.count };
        let of_flat = Rows { start: flat, stride: row_bytes as isize, count: rows };
        let is_done = outer.stride == self.run as isize
            // SAFETY: these rows are inside the tensor and inside the flat range.
            && unsafe { transpose::copy(self.run, of_tensor, of_flat, GATHER) };
        for j in (0..if is_done { 0 } else { inner.count }).step_by(TILE_STEPS) {
            let steps = TILE_STEPS.min(inner.count - j);
            let column = place.at.wrapping_offset(j as isize * inner.stride);
            for i in 0..rows {
                let memory = column.wrapping_offset(i as isize * outer.stride);
                let flat = flat.wrapping_add(i * row_bytes + j * self.run);
                // SAFETY: row `i` and steps [j, j + steps) are inside the tensor and inside the flat
                // range.
                unsafe { runs::<GATHER>(flat, memory, inner.stride, self.run, steps) };
            }
        }
        place.step_outer(&self.dims, rows);
        rows * row_bytes
    }

    /// # Safety
    ///
    /// As [`walk`](Self::walk), for at most `runs_max` runs, up to the end of the row. Returns the number
    /// of bytes moved.
    unsafe fn row<const GATHER: bool>(
        &self,
        place: &mut Place,
        flat: *mut u8,
        runs_max: usize,
    ) -> usize {
        let (steps, stride) = match (self.dims.last(), place.index.last()) {
            (Some(dim), Some(index)) => (runs_max.min(dim.count - index), dim.stride),
            _ => (1, 0),
        };
        // SAFETY: the next `steps` runs of this row are inside the tensor and the flat range.
        unsafe { runs::<GATHER>(flat, place.at, stride, self.run, steps) };
        place.step(&self.dims, steps);
        steps * self.run
    }
}

/// The position of one run: its index in each dimension, and its address.
struct Place {
    index: Vec<usize>,
    at: *mut u8,
}

impl Place {
    fn locate(tensor: &Strided, mut run: usize) -> Self {
        let mut index = vec![0; tensor.dims.len()];
        let mut at = tensor.start.get();
        for (slot, dim) in index.iter_mut().zip(&tensor.dims).rev() {
            *slot = run % dim.count;
            run /= dim.count;
            at = at.wrapping_offset(*slot as isize * dim.stride);
        }
        Self { index, at }
    }

    /// Moves on by `n` runs, at most to the end of the row.
    fn step(&mut self, dims: &[Dim], n: usize) {
        self.carry(dims, dims.len(), n);
    }

    /// Moves on by `n` rows, at most to the end of the second innermost dimension.
    fn step_outer(&mut self, dims: &[Dim], n: usize) {
        self.carry(dims, dims.len().saturating_sub(1), n);
    }

    fn carry(&mut self, dims: &[Dim], upto: usize, mut n: usize) {
        for (index, dim) in self.index[..upto].iter_mut().zip(&dims[..upto]).rev() {
            *index += n;
            self.at = self.at.wrapping_offset(n as isize * dim.stride);
            if *index < dim.count {
                return;
            }
            self.at = self.at.wrapping_offset(-(dim.count as isize * dim.stride));
            *index = 0;
            n = 1;
        }
    }
}

/// Merges dimensions. Returns the contiguous bytes in the innermost dimension, and the dimensions that
/// remain.
fn merge(itemsize: usize, shape: &[usize], strides: &[isize]) -> Option<(usize, Vec<Dim>)> {
    let mut run = itemsize;
    let mut inner_first: Vec<Dim> = Vec::new();
    for (&count, &stride) in shape.iter().zip(strides).rev().filter(|(count, _)| **count > 1) {
        // This address, one step past the end, is computed but never accessed.
        stride.checked_mul(isize::try_from(count).ok()?)?;
        match inner_first.last_mut() {
            None if isize::try_from(run).is_ok_and(|run| run == stride) => run *= count,
            Some(inner) if stride == inner.stride * inner.count as isize => inner.count *= count,
            _ => inner_first.push(Dim { count, stride }),
        }
    }
    inner_first.reverse();
    Some((run, inner_first))
}

/// Whether two elements may share a byte. They cannot if each dimension steps over everything that the
/// finer dimensions span. `None` if the span overflows.
fn overlaps(run: usize, dims: &[Dim]) -> Option<bool> {
    let mut finest_first = dims.to_vec();
    finest_first.sort_by_key(|dim| dim.stride.unsigned_abs());
    let mut span = run;
    let mut overlaps = false;
    for dim in finest_first {
        let stride = dim.stride.unsigned_abs();
        overlaps |= stride < span;
        span = span.checked_add(stride.checked_mul(dim.count - 1)?)?;
    }
    isize::try_from(span).ok()?;
    Some(overlaps)
}

/// Moves `n` bytes: from `memory` to `flat` when gathering, the other way when scattering.
///
/// # Safety
///
/// Both are valid for `n` bytes and do not overlap. The source is readable and the target writable.
#[inline(always)]
unsafe fn shift<const GATHER: bool>(flat: *mut u8, memory: *mut u8, n: usize) {
    let (from, to) = if GATHER { (memory, flat) } else { (flat, memory) };
    // SAFETY: promised by the caller.
    unsafe { ptr::copy_nonoverlapping(from, to, n) }
}

/// Moves `steps` runs of `run` bytes each. They are `stride` bytes apart in memory and adjacent in
/// `flat`.
///
/// # Safety
///
/// As [`shift`], for each run.
unsafe fn runs<const GATHER: bool>(
    flat: *mut u8,
    memory: *mut u8,
    stride: isize,
    run: usize,
    steps: usize,
) {
    // If the compiler knows the length, it emits one load and one store instead of a call. This makes
    // single elements several times faster.
    macro_rules! each {
        ($run:expr) => {
            for step in 0..steps {
                let memory = memory.wrapping_offset(step as isize * stride);
                // SAFETY: the caller promises it for each step.
                unsafe { shift::<GATHER>(flat.wrapping_add(step * $run), memory, $run) };
            }
        };
    }
    match run {
        1 => each!(1),
        2 => each!(2),
        4 => each!(4),
        8 => each!(8),
        16 => each!(16),
        _ => each!(run),
    }
}

#[cfg(test)]
mod tests;
