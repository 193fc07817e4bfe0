//! Which tensors are checked for NaN, infinity and changes, and that check without a copy.

pub(crate) use tierkeep_kernels::floats::{Float, FloatClass, Numbers, numbers};

use super::{Memory, Plan, on_threads};
use crate::state::dtype::Dtype;

/// The buffer for the bytes of a strided tensor. It fits into the second-level cache.
const SCRATCH_BYTES: usize = 64 << 10;

/// The floats that a tensor of this type is checked as, if it is checked.
pub(crate) fn float_of(dtype: Dtype) -> Option<Float> {
    Some(match dtype {
        Dtype::F64 | Dtype::C128 => Float::F64,
        Dtype::F32 | Dtype::C64 => Float::F32,
        Dtype::F16 | Dtype::C32 => Float::F16,
        Dtype::BF16 => Float::BF16,
        Dtype::F8_E5M2 => Float::E5M2,
        Dtype::F8_E4M3 => Float::E4M3,
        Dtype::BOOL
        | Dtype::F4
        | Dtype::F6_E2M3
        | Dtype::F6_E3M2
        | Dtype::F8_E8M0
        | Dtype::F8_E4M3FNUZ
        | Dtype::F8_E5M2FNUZ
        | Dtype::U8
        | Dtype::I8
        | Dtype::I16
        | Dtype::U16
        | Dtype::I32
        | Dtype::U32
        | Dtype::I64
        | Dtype::U64 => return None,
    })
}

/// The findings that a capture would have about the floats of the plan, without copying them. `None` for
/// pieces that are not in host memory.
///
/// # Safety
///
/// The memory of these pieces is readable, and no thread writes to it until this returns.
pub(crate) unsafe fn inspect(plan: &Plan, threads: usize) -> Vec<Option<Numbers>> {
    let parts = on_threads(plan.chunks(), threads, |chunk| {
        let range = plan.chunk(chunk);
        let mut parts = Vec::new();
        for (index, piece) in plan.pieces_in(&range) {
            let Some(float) = plan.float(index) else { continue };
            let start = piece.offset.max(range.start);
            let within = start - piece.offset;
            let n = piece.end().min(range.end) - start;
            let seen = match &piece.memory {
                Memory::Bytes(memory) => {
                    // SAFETY: [within, within + n) is inside the piece, and the caller promises that it
                    // is readable.
                    let bytes = unsafe { std::slice::from_raw_parts(memory.get().add(within), n) };
                    Some(numbers(float, bytes, start))
                }
                Memory::Strided(tensor) => {
                    let mut scratch = vec![0; SCRATCH_BYTES.min(n)];
                    let mut all = Numbers::default();
                    for done in (0..n).step_by(SCRATCH_BYTES) {
                        let m = SCRATCH_BYTES.min(n - done);
                        // SAFETY: the scratch has `m` bytes, and the caller promises that the tensor is
                        // readable.
                        unsafe { tensor.gather(within + done, scratch.as_mut_ptr(), m) };
                        all.add(numbers(float, &scratch[..m], start + done));
                    }
                    Some(all)
                }
                Memory::InPlace | Memory::Skip | Memory::Excerpts(_) => None,
            };
            parts.push((index, seen));
        }
        Some(parts)
    });
    let mut all = vec![Some(Numbers::default()); plan.pieces()];
    for (index, part) in parts.into_iter().flatten() {
        match (&mut all[index], part) {
            (Some(all), Some(part)) => all.add(part),
            (all, _) => *all = None,
        }
    }
    all
}
