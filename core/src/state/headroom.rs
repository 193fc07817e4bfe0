//! Turns a lack of memory into an error. A failed allocation aborts the process, and a tree has too many
//! small ones to check each. So code that builds a large tree first tests whether the memory is available.
//!
//! This detects limits that make allocations fail, such as `ulimit -v`, but not the OOM killer.

use crate::error::{Error, Result};

/// The bytes that may be allocated between two tests.
const UNTESTED_BYTES_MAX: usize = 8 << 20;
/// The bytes that must remain for other threads, and for errors of the estimates.
const SPARE_BYTES: usize = 128 << 20;

/// Counts the allocations of one task.
#[derive(Debug, Default)]
pub struct Headroom {
    untested: usize,
}

impl Headroom {
    /// Announces allocations of about `bytes`.
    ///
    /// # Errors
    /// The process cannot allocate that much.
    #[inline]
    pub fn take(&mut self, bytes: usize) -> Result<()> {
        self.untested = self.untested.saturating_add(bytes);
        if self.untested <= UNTESTED_BYTES_MAX {
            return Ok(());
        }
        self.untested = 0;
        test(bytes.saturating_add(SPARE_BYTES))
    }

    /// Appends to a vector.
    ///
    /// # Errors
    /// The vector cannot grow.
    #[inline]
    pub(crate) fn push<T>(&mut self, items: &mut Vec<T>, item: T) -> Result<()> {
        if items.len() == items.capacity() {
            self.take(2 * size_of::<T>() * items.len().max(2))?;
        }
        items.push(item);
        Ok(())
    }
}

#[cold]
fn test(bytes: usize) -> Result<()> {
    let mut block = Vec::<u8>::new();
    let reserved = block.try_reserve_exact(bytes);
    std::hint::black_box(&block); // Otherwise the compiler removes the allocation.
    reserved.map_err(|_| Error::Io {
        what: format!("allocate {} MiB for the plain values of a checkpoint", bytes >> 20),
        source: std::io::ErrorKind::OutOfMemory.into(),
    })
}
