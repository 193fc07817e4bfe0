//! Proves that the tensors which are copied while the training goes on arrive as they were at the save.
//!
//! The owner of such a tensor waits for the copy before it writes. Other code may not, such as a script
//! that swaps in averaged weights for an evaluation. The checkpoint would then have values of two moments,
//! and nobody would notice before a restore.

use crate::{
    error::Result,
    state::{
        copy::{
            Memory, Piece,
            checksum::{UnstoredTensor, Witness},
            combine_parts,
        },
        strided::Address,
    },
};

/// The host tensors that are copied late.
#[derive(Debug, Default)]
pub(super) struct Proof {
    /// Each with its index in the state.
    pieces: Vec<(usize, Piece)>,
    /// Their checksums at the save.
    expected: Vec<u32>,
}

impl Proof {
    pub(super) fn add(&mut self, tensor: usize, piece: &Piece) {
        if !piece.now && matches!(piece.memory, Memory::Bytes(_) | Memory::Strided(_)) {
            self.pieces.push((tensor, piece.clone()));
        }
    }

    /// Reads the tensors.
    ///
    /// # Safety
    /// Their memory is readable, and nobody writes to it until this returns.
    pub(super) unsafe fn take(&mut self, threads: usize) {
        // SAFETY: the caller's promise.
        let sums = unsafe { self.checksums(threads, |piece| piece.memory.clone()) };
        self.expected = sums.unwrap_or_default(); // `changed` then finds a difference.
    }

    /// The first tensor whose copy differs from what [`take`](Self::take) has read.
    ///
    /// # Safety
    /// The whole payload is at `payload`, and nobody writes to it.
    pub(super) unsafe fn changed(
        &self,
        payload: *const u8,
        threads: usize,
    ) -> Result<Option<usize>> {
        let copy = |it: &Piece| Memory::Bytes(Address::read_only(payload.wrapping_add(it.offset)));
        // SAFETY: the caller's promise.
        let sums = unsafe { self.checksums(threads, copy) }?;
        let differs = |at: &usize| self.expected.get(*at) != Some(&sums[*at]);
        Ok((0..sums.len()).find(differs).map(|at| self.pieces[at].0))
    }

    /// # Safety
    /// The results of `memory` are readable, and nobody writes to them.
    unsafe fn checksums(
        &self,
        threads: usize,
        memory: impl Fn(&Piece) -> Memory,
    ) -> Result<Vec<u32>> {
        let tensor = |(tag, (_, piece)): (usize, &(usize, Piece))| UnstoredTensor {
            tag,
            len: piece.len,
            memory: memory(piece),
            now: true,
        };
        let witness = Witness::new(self.pieces.iter().enumerate().map(tensor).collect())?;
        // SAFETY: the caller's promise.
        Ok(combine_parts(unsafe { witness.compute(true, threads) }, self.pieces.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::contract::pattern;

    #[test]
    fn copy_that_differs_in_any_one_bit_is_found() {
        let tensor = pattern(3000, 1);
        let memory = Memory::Bytes(Address::read_only(tensor.as_ptr()));
        let mut proof = Proof::default();
        proof.add(7, &Piece { offset: 8, len: tensor.len(), memory, now: false, tag: None });
        // SAFETY: the tensor is alive, and this is the only thread.
        unsafe { proof.take(1) };
        // SAFETY: as above, and the payload has the tensor at its offset.
        let changed = |payload: &[u8]| unsafe { proof.changed(payload.as_ptr(), 1) }.unwrap();
        let payload = [&[0; 8], &tensor[..]].concat();
        assert_eq!(changed(&payload), None);
        for at in 8..payload.len() {
            let mut copy = payload.clone();
            copy[at] ^= 1 << (at % 8);
            assert_eq!(changed(&copy), Some(7));
        }
    }
}
