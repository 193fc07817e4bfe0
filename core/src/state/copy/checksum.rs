//! Checksums without a copy, as of the replicated tensors that another rank stores.
//!
//! # Invariants
//!
//! - A checksum is that of the bytes as a payload would have them, whatever the strides.
//! - Each tensor is read in the phase in which it would be copied. So the trainer does not wait longer
//!   for it, and no tensor is read after the trainer may change it.

use crc32fast::Hasher;

use super::{Memory, Part, Plan, on_threads};
use crate::error::{Error, Result};

/// The bytes that a thread takes at a time.
const UNIT_BYTES: usize = 4 << 20;
/// The buffer for the bytes of a strided tensor. It fits into the second-level cache.
const SCRATCH_BYTES: usize = 64 << 10;

/// One tensor that this rank holds and another rank stores.
#[derive(Clone, Debug)]
pub(crate) struct UnstoredTensor {
    /// The number that identifies its checksum.
    pub(crate) tag: usize,
    /// Length in bytes.
    pub(crate) len: usize,
    /// Where its bytes lie.
    pub(crate) memory: Memory,
    /// True if it is read while the trainer waits.
    pub(crate) now: bool,
}

/// The tensors of one state that other ranks store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Witness {
    seen: Vec<UnstoredTensor>,
}

impl Witness {
    /// # Errors
    /// The length of a tensor does not match its strides, or its memory cannot be read.
    pub(crate) fn new(mut seen: Vec<UnstoredTensor>) -> Result<Self> {
        for tensor in &mut seen {
            if let Memory::Strided(strided) = &tensor.memory {
                if strided.len() != tensor.len {
                    let is = tensor.len;
                    let has = strided.len();
                    return Err(Error::Bug(format!(
                        "a tensor has {has} bytes according to its strides, but {is} according to \
                         its shape"
                    )));
                }
                if let Some(start) = strided.contiguous() {
                    tensor.memory = Memory::Bytes(start);
                }
            }
            if !matches!(tensor.memory, Memory::Bytes(_) | Memory::Strided(_)) {
                return Err(Error::Bug("tried to read a tensor that has no host memory".into()));
            }
        }
        Ok(Self { seen })
    }

    /// The number of bytes that this phase reads.
    pub(crate) fn bytes(&self, now: bool) -> usize {
        self.seen.iter().filter(|s| s.now == now).map(|s| s.len).sum()
    }

    /// Computes the checksums of the tensors that this phase reads, in parts.
    ///
    /// # Safety
    /// The memory of these tensors is readable, and no thread writes to it until this returns.
    pub(crate) unsafe fn compute(&self, now: bool, threads: usize) -> Vec<Part> {
        let of_phase = self.seen.iter().filter(|s| s.now == now && s.len > 0);
        let units: Vec<(&UnstoredTensor, usize)> =
            of_phase.flat_map(|s| (0..s.len).step_by(UNIT_BYTES).map(move |at| (s, at))).collect();
        on_threads(units.len(), threads, |index| {
            let (seen, at) = units[index];
            let len = UNIT_BYTES.min(seen.len - at);
            // SAFETY: [at, at + len) is inside the tensor, and the caller promises that its memory is
            // readable.
            let crc = unsafe { checksum(&seen.memory, at, len) };
            Some(Part { tag: seen.tag, at, len, crc })
        })
    }
}

/// The CRC-32 of each chunk of the payload that `plan` would write.
///
/// # Safety
/// All pieces are in readable host memory, and no thread writes to it until this returns.
pub(crate) unsafe fn of_chunks(plan: &Plan, threads: usize) -> Vec<u32> {
    let mut sums = on_threads(plan.chunks(), threads, |index| {
        let chunk = plan.chunk(index);
        let mut sum = Hasher::new();
        for (_, piece) in plan.pieces_in(&chunk) {
            let begin = chunk.start.max(piece.offset);
            let len = chunk.end.min(piece.end()) - begin;
            // SAFETY: these bytes are inside the piece, and the caller promises the rest.
            let crc = unsafe { checksum(&piece.memory, begin - piece.offset, len) };
            sum.combine(&Hasher::new_with_initial_len(crc, len as u64));
        }
        Some((index, sum.finalize()))
    });
    sums.sort_unstable();
    sums.into_iter().map(|(_, crc)| crc).collect()
}

/// # Safety
/// These bytes of the memory are readable, and no thread writes to them.
unsafe fn checksum(memory: &Memory, at: usize, len: usize) -> u32 {
    match memory {
        // SAFETY: the caller promises it.
        Memory::Bytes(start) => unsafe {
            crc32fast::hash(std::slice::from_raw_parts(start.get().add(at), len))
        },
        Memory::Strided(strided) => {
            let mut scratch = vec![0; SCRATCH_BYTES.min(len)];
            let mut hasher = Hasher::new();
            for done in (0..len).step_by(SCRATCH_BYTES) {
                let n = SCRATCH_BYTES.min(len - done);
                // SAFETY: the scratch has `n` bytes, and the caller promises that the tensor is readable.
                unsafe { strided.gather(at + done, scratch.as_mut_ptr(), n) };
                hasher.update(&scratch[..n]);
            }
            hasher.finalize()
        }
        Memory::InPlace | Memory::Skip | Memory::Excerpts(_) => unreachable!("refused by `new`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{
            copy::combine_parts,
            strided::{Address, Strided},
        },
        testing::contract::pattern,
    };

    #[test]
    fn tensor_checksum_covers_the_bytes_at_the_time_of_the_copy() {
        let flat = pattern(2 * UNIT_BYTES + 5, 1);
        let rows = 1000;
        let columns = 600;
        let matrix = pattern(rows * columns * 4, 2);
        let transposed: Vec<u8> = (0..columns)
            .flat_map(|c| (0..rows).map(move |r| (r * columns + c) * 4))
            .flat_map(|at| matrix[at..at + 4].to_vec())
            .collect();
        let address = Address::read_only(matrix.as_ptr());
        let strides = [4, columns as isize * 4];
        let strided = Strided::new(address, 4, &[columns, rows], &strides).unwrap();
        let seen = vec![
            UnstoredTensor {
                tag: 0,
                len: flat.len(),
                memory: Memory::Bytes(Address::read_only(flat.as_ptr())),
                now: true,
            },
            UnstoredTensor {
                tag: 1,
                len: transposed.len(),
                memory: Memory::Strided(strided),
                now: false,
            },
            UnstoredTensor {
                tag: 2,
                len: 0,
                memory: Memory::Bytes(Address::read_only(flat.as_ptr())),
                now: false,
            },
        ];
        let witness = Witness::new(seen).unwrap();
        assert_eq!((witness.bytes(true), witness.bytes(false)), (flat.len(), transposed.len()));
        for threads in 1..4 {
            // SAFETY: the vectors live until the end of the block, and no thread writes to them.
            let (mut parts, late) =
                unsafe { (witness.compute(true, threads), witness.compute(false, threads)) };
            assert!(parts.iter().all(|p| p.tag == 0) && late.iter().all(|p| p.tag == 1));
            parts.extend(late);
            let sums = [crc32fast::hash(&flat), crc32fast::hash(&transposed), 0];
            assert_eq!(combine_parts(parts, 3), sums);
        }
    }
}
