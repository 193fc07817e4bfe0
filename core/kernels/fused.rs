//! The copy of long pieces: one load of each byte feeds the store, the CRC-32 and the check of floats.
//!
//! Both are computed in registers while the loop waits for memory. They describe the bytes that were stored,
//! even if the source changes meanwhile. On most processors the stores bypass the cache: others would first
//! read the line that they overwrite, which is half as much memory traffic again.
//!
//! A CRC is the remainder of a polynomial. Multiplying 16 bytes by a constant moves them 128 bytes further
//! without changing that remainder, so the loop folds any number of bytes into the last 128, and crc32fast
//! finishes those (Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ", 2009).

use std::sync::OnceLock;

use crc32fast::Hasher;

use self::loops::kernels;
use crate::{
    BLOCK_BYTES,
    floats::{Float, Numbers, numbers},
};

/// If the copy checks floats: their type, and the first byte's place in the payload.
type FloatCheck = Option<(Float, usize)>;

const STEP_BYTES: usize = 128;

/// Copies one or more steps to the start of a cache line. Continues a CRC, and returns the folded bytes.
type Kernel =
    unsafe fn(*const u8, *mut u8, usize, u32, Option<Float>) -> ([u8; STEP_BYTES], Numbers);

static CHOSEN: OnceLock<Option<Kernel>> = OnceLock::new();

/// For benchmarks, before the first copy: uses `portable`, or a kernel that `loops` names. False
/// if this processor cannot.
#[must_use]
pub fn force_kernel(name: &str) -> bool {
    let kernel = kernels().find_map(|(own, kernel)| (own == name).then_some(kernel));
    (kernel.is_some() || name == "portable") && CHOSEN.set(kernel).is_ok()
}

/// The CRC-32 of the bytes that `crc` is of, and then `bytes`.
pub fn continued(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

/// Copies `n` bytes and adds them to `crc`.
///
/// # Safety
///
/// As [`std::ptr::copy_nonoverlapping`].
pub unsafe fn copy(
    from: *const u8,
    to: *mut u8,
    n: usize,
    crc: &mut u32,
    check: FloatCheck,
) -> Numbers {
    let kernel = *CHOSEN.get_or_init(|| kernels().next().map(|(_, kernel)| kernel));
    // SAFETY: the caller's promise, and the processor has the instructions of the kernel.
    unsafe { copy_with(kernel, from, to, n, crc, check) }
}

unsafe fn copy_with(
    kernel: Option<Kernel>,
    from: *const u8,
    to: *mut u8,
    n: usize,
    crc: &mut u32,
    check: FloatCheck,
) -> Numbers {
    let through_cache = |begin: usize, end: usize, crc: &mut u32| {
        let mut seen = Numbers::default();
        for at in (begin..end).step_by(BLOCK_BYTES) {
            let len = BLOCK_BYTES.min(end - at);
            // SAFETY: [at, at + len) is inside [0, n).
            let bytes = unsafe {
                std::ptr::copy_nonoverlapping(from.add(at), to.add(at), len);
                std::slice::from_raw_parts(to.add(at), len)
            };
            *crc = continued(*crc, bytes);
            if let Some((float, start)) = check {
                seen.add(numbers(float, bytes, start + at));
            }
        }
        seen
    };
    let head = to.align_offset(64).min(n);
    let len = (n - head) / STEP_BYTES * STEP_BYTES;
    let Some(kernel) = kernel.filter(|_| len > 0) else { return through_cache(0, n, crc) };
    let mut seen = through_cache(0, head, crc);
    let float = check.map(|(float, _)| float);
    // SAFETY: [head, head + len) is inside [0, n), and begins at a cache line of the target.
    let (folded, body) = unsafe { kernel(from.add(head), to.add(head), len, *crc, float) };
    // The folded bytes include the register, so this begins with an empty one.
    *crc = continued(!0, &folded);
    seen.add(body);
    seen.add(through_cache(head + len, n, crc));
    seen
}

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod loops;

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
mod loops {
    pub(super) fn kernels() -> impl Iterator<Item = (&'static str, super::Kernel)> {
        std::iter::empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kernel_copies_and_checks_any_length_at_any_alignment() {
        let source = crate::pattern(80_000, 7);
        let floats = [(Float::E5M2, 1), (Float::BF16, 2), (Float::F32, 4), (Float::F64, 8)];
        for kernel in kernels().map(|(_, kernel)| Some(kernel)).chain([None]) {
            for (float, size) in
                floats.map(|(it, size)| (Some(it), size)).into_iter().chain([(None, 1)])
            {
                for (n, start) in (0..700 / size).chain([8192, 9001]).zip((0..67).cycle()) {
                    let bytes = &source[3..3 + n * size];
                    let start = start * size;
                    let mut target = vec![0; start + bytes.len() + 64];
                    let to = target[start..].as_mut_ptr();
                    let mut crc = crc32fast::hash(&source[..3]);
                    let check = float.map(|float| (float, start));
                    // SAFETY: both vectors have that many bytes from there on.
                    let seen = unsafe {
                        copy_with(kernel, bytes.as_ptr(), to, bytes.len(), &mut crc, check)
                    };
                    assert_eq!(crc, crc32fast::hash(&source[..3 + bytes.len()]), "{n} numbers");
                    assert_eq!(seen, float.map(|it| numbers(it, bytes, start)).unwrap_or_default());
                    assert!(target == [&vec![0; start], bytes, &[0; 64]].concat());
                }
            }
        }
    }
}
