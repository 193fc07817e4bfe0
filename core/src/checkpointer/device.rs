//! Copies from a device straight into a slot, while the trainer or the training goes on.
//!
//! ```text
//! Pin::pin (once a slot) -> DeviceCopier::begin (each save) -> PendingCopy::wait -> checksums
//! ```
//!
//! This module guarantees that nobody uses a slot while a device writes to it. It does not start the
//! copies on the device: the Python layer does (`python/tierkeep/_device`), because only that
//! layer knows whose tensors they are.
//!
//! # Invariants
//!
//! - After a copy has begun, the slot is neither read nor reused before the copy has ended: a
//!   [`CopiesInFlight`] that is dropped waits for it, however often Ctrl-C interrupts the wait. Only if the
//!   device itself has failed [`FAILURES_MAX`] times does it count as dead.
//! - A slot is unpinned before it is unmapped. Otherwise the device would write to the old pages, and the
//!   checksum would be taken from new ones.
//! - Bytes from a device are checksummed in the slot, after they have arrived there.

use std::{fmt::Debug, sync::Arc};

use crate::{
    error::{Error, Result},
    tier::memory::map::SlotMap,
};

/// A device that has failed so often has no copy running.
const FAILURES_MAX: usize = 8;

/// Where the bytes of one tensor on a device go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The tensor's index in the state.
    pub tensor: usize,
    /// The offset of its first byte in the payload.
    pub offset: usize,
    /// Its length in bytes.
    pub len: usize,
}

/// Starts the copies from devices for one save.
pub trait DeviceCopier: Send {
    /// Whether the tensors differ from those in the first save of this step.
    fn has_changed(&self) -> bool {
        false
    }
    /// Starts the copies, on the thread that saves. `slot` is the address of the slot. Every placement lies
    /// in its first `len` bytes.
    ///
    /// # Errors
    /// The copies could not be started. None of them is running any more.
    fn begin(
        self: Box<Self>,
        slot: usize,
        len: usize,
        places: &[Placement],
    ) -> Result<Box<dyn PendingCopy>>;
}

/// Copies that are running.
pub trait PendingCopy: Send {
    /// Returns when all placements that begin before byte `upto` of the slot have arrived. If `upto` is the
    /// slot's length, returns when no copy is running any more. After an error this may be called again,
    /// and waits for the copies that are left.
    ///
    /// # Errors
    /// The device failed, or the wait was interrupted.
    fn wait(&mut self, upto: usize) -> Result<()>;
    /// The offset of a placement whose tensor was written to during the copy. Called after all have arrived.
    ///
    /// # Errors
    /// The device failed.
    fn changed(&mut self) -> Result<Option<usize>> {
        Ok(None)
    }
}

/// Copies into a slot that may still be running. This keeps the slot mapped.
pub(crate) struct CopiesInFlight {
    landing: Option<Box<dyn PendingCopy>>,
    len: usize,
    /// The result of [`PendingCopy::changed`], after the last byte has arrived.
    pub(crate) changed: Option<usize>,
    _slot: Arc<SlotMap>,
}

impl CopiesInFlight {
    /// Starts the copies of `bring` into `slot`.
    ///
    /// # Errors
    /// As [`DeviceCopier::begin`].
    pub(crate) fn begin(
        bring: Option<Box<dyn DeviceCopier>>,
        slot: &Arc<SlotMap>,
        len: usize,
        places: &[Placement],
    ) -> Result<Self> {
        let landing = match bring {
            Some(bring) => Some(bring.begin(slot.as_mut_ptr() as usize, len, places)?),
            None => None,
        };
        Ok(Self { landing, len, changed: None, _slot: slot.clone() })
    }

    /// Returns when everything before byte `upto` is in the slot.
    ///
    /// # Errors
    /// As [`PendingCopy::wait`].
    pub(crate) fn land(&mut self, upto: usize) -> Result<()> {
        let Some(landing) = &mut self.landing else { return Ok(()) };
        // The error may concern only the wait, as after Ctrl-C. Then the copies are still running.
        landing.wait(upto)?;
        if upto >= self.len {
            self.changed = landing.changed()?;
            self.landing = None;
        }
        Ok(())
    }
}

impl Drop for CopiesInFlight {
    fn drop(&mut self) {
        if let Some(landing) = &mut self.landing {
            wait_for_end(&mut **landing, self.len);
        }
    }
}

/// Returns when no copy of `landing` is running any more.
fn wait_for_end(landing: &mut dyn PendingCopy, len: usize) {
    let mut failures = 0;
    while failures < FAILURES_MAX {
        match landing.wait(len) {
            Ok(()) => return,
            Err(Error::Skipped { .. }) => {} // The wait was interrupted, and the copies are still running.
            Err(e) => {
                failures += 1;
                let why = e.chain();
                tracing::warn!("a copy from a device failed after its save had ended: {why}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Step;

    /// It is interrupted, fails, or ends, one after the other.
    struct Copying(Vec<Result<()>>);

    impl PendingCopy for Copying {
        fn wait(&mut self, _: usize) -> Result<()> {
            self.0.pop().expect("nobody waits after the end")
        }
    }

    #[test]
    fn dropping_a_device_copy_waits_for_it_despite_interrupts() {
        let interrupted = || Err(Error::Skipped { step: Step(1), why: "interrupted".into() });
        let mut copying = Copying(vec![Ok(())]);
        copying.0.extend((0..100).map(|_| interrupted()));
        wait_for_end(&mut copying, 1);
        assert!(copying.0.is_empty());
        let failed =
            || Err(Error::Io { what: "copy".into(), source: std::io::Error::other("gone") });
        let mut copying = Copying((0..FAILURES_MAX).map(|_| failed()).collect());
        wait_for_end(&mut copying, 1);
        assert!(copying.0.is_empty());
    }
}
