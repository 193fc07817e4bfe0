//! Copies between a matrix and its transpose, in square tiles of 16 bytes a side.

use std::ptr;

/// The side of a tile, in bytes.
const SIDE: usize = 16;
/// So many tiles in each direction use all bytes of the cache lines that they touch.
const TILES: usize = 4;

/// Rows whose elements are adjacent in memory.
#[derive(Clone, Copy, Debug)]
pub struct Rows {
    /// The first element of the first row.
    pub start: *mut u8,
    /// The bytes between the starts of two rows.
    pub stride: isize,
    /// The number of rows, which is the length of each row of the transpose.
    pub count: usize,
}

impl Rows {
    #[inline(always)]
    fn at(self, row: usize, byte: usize) -> *mut u8 {
        self.start.wrapping_offset(row as isize * self.stride).wrapping_add(byte)
    }
}

/// Copies `tensor` to `flat` transposed or, unless `is_gather`, the other way. It goes through `tensor` row
/// by row, because the cache has `flat`. Returns false, and copies nothing, if no tile fits.
///
/// # Safety
///
/// Both have elements of `item` bytes, and do not overlap. The source is readable, and the target is writable
/// and has no two elements in one place. No other thread accesses the target or writes to the source.
#[must_use]
pub unsafe fn copy(item: usize, tensor: Rows, flat: Rows, is_gather: bool) -> bool {
    let tiles = match (item, is_gather) {
        _ if tensor.count.min(flat.count) * item < SIDE => return false,
        (1, true) => tiles::<16, true>,
        (1, false) => tiles::<16, false>,
        (2, true) => tiles::<8, true>,
        (2, false) => tiles::<8, false>,
        (4, true) => tiles::<4, true>,
        (4, false) => tiles::<4, false>,
        (8, true) => tiles::<2, true>,
        (8, false) => tiles::<2, false>,
        _ => return false,
    };
    // SAFETY: the caller's promise, and both have at least the rows of one tile.
    unsafe { tiles(tensor, flat) };
    true
}

/// # Safety
///
/// As [`copy`], for elements of which `N` make the side of a tile. Both have at least `N` rows.
unsafe fn tiles<const N: usize, const GATHER: bool>(tensor: Rows, flat: Rows) {
    let item = SIDE / N;
    // The last tile in each direction overlaps the one before, and copies some elements again.
    let starts = |first: usize, count: usize| {
        (first..count.min(first + TILES * N)).step_by(N).map(move |at| at.min(count - N))
    };
    for first_row in (0..tensor.count).step_by(TILES * N) {
        for first_column in (0..flat.count).step_by(TILES * N) {
            for row in starts(first_row, tensor.count) {
                // The rows are too short, and too many, for the processor to foresee.
                (0..N).for_each(|n| prefetch(tensor.at(row + TILES * N + n, first_column * item)));
                for column in starts(first_column, flat.count) {
                    let of_tensor = Rows { start: tensor.at(row, column * item), ..tensor };
                    let of_flat = Rows { start: flat.at(column, row * item), ..flat };
                    let (from, to) =
                        if GATHER { (of_tensor, of_flat) } else { (of_flat, of_tensor) };
                    // SAFETY: the tile is inside both matrices.
                    unsafe { tile::<N>(from, to) };
                }
            }
        }
    }
}

/// # Safety
///
/// [`SIDE`] bytes of the first `N` rows are readable in `from`, and writable in `to`.
#[inline(always)]
unsafe fn tile<const N: usize>(from: Rows, to: Rows) {
    // Plain loops, because a build with several codegen units does not inline `array::from_fn`.
    let mut rows = [[0; SIDE]; N];
    for (row, bytes) in rows.iter_mut().enumerate() {
        // SAFETY: the caller's promise.
        *bytes = unsafe { ptr::read_unaligned(from.at(row, 0).cast()) };
    }
    // Each round moves one bit of an element's row number into its column number.
    for _ in 0..N.ilog2() {
        let before = rows;
        for (row, bytes) in rows.iter_mut().enumerate() {
            *bytes = interleaved::<N>(before[row / 2], before[row / 2 + N / 2], row % 2 == 1);
        }
    }
    for (row, bytes) in rows.iter().enumerate() {
        // SAFETY: the caller's promise.
        unsafe { ptr::write_unaligned(to.at(row, 0).cast(), *bytes) };
    }
}

/// The elements of one half of `a` and of `b`, in turns. Each has `N` elements.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn interleaved<const N: usize>(a: [u8; SIDE], b: [u8; SIDE], is_high: bool) -> [u8; SIDE] {
    use std::{arch::x86_64 as x86, mem::transmute};
    // SAFETY: a vector is any 16 bytes, and every x86-64 processor has these instructions.
    unsafe {
        let [a, b] = transmute::<[[u8; SIDE]; 2], [x86::__m128i; 2]>([a, b]);
        transmute::<x86::__m128i, [u8; SIDE]>(match (N, is_high) {
            (16, false) => x86::_mm_unpacklo_epi8(a, b),
            (16, true) => x86::_mm_unpackhi_epi8(a, b),
            (8, false) => x86::_mm_unpacklo_epi16(a, b),
            (8, true) => x86::_mm_unpackhi_epi16(a, b),
            (4, false) => x86::_mm_unpacklo_epi32(a, b),
            (4, true) => x86::_mm_unpackhi_epi32(a, b),
            (_, false) => x86::_mm_unpacklo_epi64(a, b),
            (_, true) => x86::_mm_unpackhi_epi64(a, b),
        })
    }
}

#[cfg(not(target_arch = "x86_64"))]
use portable as interleaved;

#[cfg(any(test, not(target_arch = "x86_64")))]
#[inline(always)]
fn portable<const N: usize>(a: [u8; SIDE], b: [u8; SIDE], is_high: bool) -> [u8; SIDE] {
    let item = SIDE / N;
    std::array::from_fn(|at| {
        let element = at / item;
        let byte = at % item;
        [a, b][element % 2][usize::from(is_high) * SIDE / 2 + element / 2 * item + byte]
    })
}

#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
fn prefetch(address: *const u8) {
    // SAFETY: a prefetch accesses no memory, and does not fault.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(address.cast());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_code_interleaves_as_the_instructions_do() {
        fn check<const N: usize>() {
            let [a, b] = [0, 100].map(|first| std::array::from_fn(|at| first + at as u8));
            for is_high in [false, true] {
                assert_eq!(portable::<N>(a, b, is_high), interleaved::<N>(a, b, is_high));
            }
        }
        [check::<2>, check::<4>, check::<8>, check::<16>].iter().for_each(|check| check());
    }
}
