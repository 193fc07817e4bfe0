//! Samples of tensors that are copied while the training goes on. They show whether somebody has written to
//! a tensor during its copy.
//!
//! The owner of such a tensor waits for the copy before it writes. Other code may not, such as a script
//! that swaps in averaged weights for an evaluation. The checkpoint would then have values of two moments,
//! and nobody would notice before a restore.
//!
//! # Invariants
//!
//! - Samples are taken before `save` returns, when nobody writes yet. After the copy they are compared with
//!   the tensor and with the slot. The slot is needed because a script may have put the old values back.
//! - A write that changes no sampled byte is not found, for instance one row of a large table. Reading
//!   everything twice would double the time for which optimizers wait.

use crate::state::copy::{Memory, Piece};

/// The size of a line of the processor's cache.
const SAMPLE_BYTES: usize = 64;

/// A few bytes of one tensor.
#[derive(Debug)]
struct Sample {
    /// The tensor's index in the layout's order.
    tensor: usize,
    /// First byte in the payload.
    offset: usize,
    /// First byte in the tensor.
    at: usize,
    /// The tensor.
    memory: Memory,
    /// What the sample held when it was taken.
    bytes: Vec<u8>,
}

/// Samples of every host tensor that is copied late.
#[derive(Debug, Default)]
pub(super) struct Samples(Vec<Sample>);

impl Samples {
    /// Plans samples at the start, the middle and the end of the tensor that `piece` copies.
    pub(super) fn add(&mut self, tensor: usize, piece: &Piece) {
        let readable = matches!(piece.memory, Memory::Bytes(_) | Memory::Strided(_));
        if piece.now || piece.len == 0 || !readable {
            return;
        }
        let len = SAMPLE_BYTES.min(piece.len);
        let last = piece.len - len;
        let mut places = vec![0, last / 2, last];
        places.dedup();
        self.0.extend(places.into_iter().map(|at| Sample {
            tensor,
            offset: piece.offset + at,
            at,
            memory: piece.memory.clone(),
            bytes: vec![0; len],
        }));
    }

    /// Reads the samples.
    ///
    /// # Safety
    /// The tensors' memory is readable, and nobody writes to it until this returns.
    pub(super) unsafe fn take(&mut self) {
        for sample in &mut self.0 {
            // SAFETY: the sample is inside the tensor; the caller's promise.
            unsafe { read(&sample.memory, sample.at, &mut sample.bytes) };
        }
    }

    /// The first tensor that somebody has written to since [`take`](Self::take): its sample differs from
    /// what was copied to `payload`, or from what the tensor holds now.
    ///
    /// # Safety
    /// The tensors' memory is readable; the whole payload lies at `payload`, and nobody writes to it.
    pub(super) unsafe fn changed(&self, payload: *const u8) -> Option<usize> {
        let mut now = [0; SAMPLE_BYTES];
        let found = self.0.iter().find(|sample| {
            let now = &mut now[..sample.bytes.len()];
            // SAFETY: the sample is inside the tensor and the payload; the caller's promise.
            let copied = unsafe {
                read(&sample.memory, sample.at, now);
                std::slice::from_raw_parts(payload.add(sample.offset), now.len())
            };
            copied != sample.bytes || *now != *sample.bytes
        });
        found.map(|sample| sample.tensor)
    }
}

/// # Safety
/// `at + out.len()` bytes of the memory are readable.
unsafe fn read(memory: &Memory, at: usize, out: &mut [u8]) {
    match memory {
        // SAFETY: the caller's promise.
        Memory::Bytes(start) => unsafe {
            std::ptr::copy_nonoverlapping(
                start.get().add(at).cast_const(),
                out.as_mut_ptr(),
                out.len(),
            );
        },
        // SAFETY: the caller's promise.
        Memory::Strided(strided) => unsafe { strided.gather(at, out.as_mut_ptr(), out.len()) },
        Memory::InPlace | Memory::Skip | Memory::Excerpts(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::strided::{Address, Strided};

    /// Samples of a tensor of 1,000 bytes, of every second byte of it, and of one that is copied at once;
    /// they lie one after the other in the payload.
    fn sampled(tensor: &mut [u8; 1000]) -> Samples {
        let start = Address::new(tensor.as_mut_ptr());
        let halves = Strided::new(start, 1, &[500], &[2]).unwrap();
        let mut samples = Samples::default();
        let pieces = [
            (0, 1000, Memory::Bytes(start), false),
            (1000, 500, Memory::Strided(halves), false),
            (1500, 1000, Memory::Bytes(start), true),
        ];
        for (tensor, (offset, len, memory, now)) in pieces.into_iter().enumerate() {
            samples.add(tensor, &Piece { offset, len, memory, now, tag: None });
        }
        // SAFETY: the tensor is readable.
        unsafe { samples.take() };
        samples
    }

    fn payload(tensor: &[u8; 1000]) -> Vec<u8> {
        let halves = tensor.iter().step_by(2);
        tensor.iter().chain(halves).chain(tensor).copied().collect()
    }

    fn changed(samples: &Samples, payload: &[u8]) -> Option<usize> {
        // SAFETY: the sampled tensor and the payload are readable, and this is the only thread.
        unsafe { samples.changed(payload.as_ptr()) }
    }

    #[test]
    fn write_during_the_copy_is_detected_even_if_reverted() {
        let mut tensor = std::array::from_fn(|i| i as u8);
        let samples = sampled(&mut tensor);
        let copied = payload(&tensor);
        assert_eq!(changed(&samples, &copied), None);

        let before = tensor;
        tensor.iter_mut().for_each(|byte| *byte = byte.wrapping_add(1));
        assert_eq!(changed(&samples, &copied), Some(0), "written after its copy");
        let copied = payload(&tensor);
        tensor = before;
        assert_eq!(changed(&samples, &copied), Some(0), "the old values are back");

        let mut copied = payload(&tensor);
        copied[1499] += 1;
        assert_eq!(changed(&samples, &copied), Some(1), "the end of the second one");
        copied[1499] -= 1;
        copied[1500..].fill(0);
        assert_eq!(changed(&samples, &copied), None, "nobody samples what is copied at once");
    }
}
