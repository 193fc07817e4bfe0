//! A payload in ordinary memory, and one that is observed while a tier reads it.

use super::{Access, Payload};
use crate::{
    error::Result,
    tier::memory::slot::Slot,
    util::buffer::{AlignedBuf, padded},
};

/// How many seconds a connection waits at most for the next bytes of a slowed-down payload. Amazon S3 closes
/// it after 20 s of silence.
pub(crate) const SILENT_S: u64 = 5;

/// A payload of bytes in ordinary memory.
#[derive(Debug)]
pub struct SlicePayload<'a>(pub &'a [u8]);

impl Payload for SlicePayload<'_> {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        let rest = usize::try_from(offset).ok().and_then(|at| self.0.get(at..)).unwrap_or_default();
        let bytes = &rest[..rest.len().min(len)];
        scratch.ensure(len);
        scratch[..bytes.len()].copy_from_slice(bytes);
        scratch[bytes.len()..padded(len)].fill(0);
        Ok(&scratch[..padded(len)])
    }
}

/// Calls `on_block` for each block that was read, with its offset and bytes: to count them, or to end the
/// transfer with an error.
pub(crate) struct ObservedPayload<'a, P: ?Sized, F> {
    payload: &'a P,
    /// Called with the length of a block before it is read. Whoever waits here also learns, by reading the
    /// block, that the transfer was stopped meanwhile.
    before: &'a (dyn Fn(usize) + Sync),
    bytes_per_second_max: Option<u64>,
    access: Access,
    on_block: F,
}

type OnBlock = fn(u64, &[u8]) -> Result<()>;

impl<'a, P: Payload + ?Sized> ObservedPayload<'a, P, OnBlock> {
    /// Slows the reader down to this rate: `before` waits.
    pub(crate) fn paced(
        payload: &'a P,
        before: &'a (dyn Fn(usize) + Sync),
        bytes_per_second_max: u64,
    ) -> Self {
        let bytes_per_second_max = Some(bytes_per_second_max);
        Self {
            payload,
            before,
            bytes_per_second_max,
            access: payload.access(),
            on_block: |_, _| Ok(()),
        }
    }
}

impl<'a, P: Payload + ?Sized, F: Fn(u64, &[u8]) -> Result<()> + Sync> ObservedPayload<'a, P, F> {
    pub(crate) fn new(payload: &'a P, on_block: F) -> Self {
        Self {
            payload,
            before: &|_| {},
            bytes_per_second_max: None,
            access: payload.access(),
            on_block,
        }
    }

    pub(crate) fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }
}

#[deny(clippy::missing_trait_methods)]
impl<P, F> Payload for ObservedPayload<'_, P, F>
where
    P: Payload + ?Sized,
    F: Fn(u64, &[u8]) -> Result<()> + Sync,
{
    fn len(&self) -> u64 {
        self.payload.len()
    }

    fn is_empty(&self) -> bool {
        self.payload.is_empty()
    }

    fn block<'a>(
        &'a self,
        offset: u64,
        len: usize,
        scratch: &'a mut AlignedBuf,
    ) -> Result<&'a [u8]> {
        (self.before)(len);
        let block = self.payload.block(offset, len, scratch)?;
        // A block may end with zeros that are not of the payload.
        let left = usize::try_from(self.len().saturating_sub(offset)).unwrap_or(usize::MAX);
        (self.on_block)(offset, &block[..len.min(left)])?;
        Ok(block)
    }

    fn block_bytes(&self) -> u64 {
        let longest = self.payload.block_bytes();
        // A block that takes longer to pay for leaves a connection silent, and the store closes it.
        let Some(rate) = self.bytes_per_second_max else { return longest };
        longest.min((SILENT_S * rate / 4096).max(1) * 4096)
    }

    fn bytes_per_second_max(&self) -> Option<u64> {
        self.bytes_per_second_max.or_else(|| self.payload.bytes_per_second_max())
    }

    fn crc32(&self, offset: u64, len: u64) -> Option<u32> {
        self.payload.crc32(offset, len)
    }

    fn slot(&self) -> Option<&Slot> {
        self.payload.slot()
    }

    fn access(&self) -> Access {
        self.access
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::contract::Bytes;

    #[test]
    fn lower_bandwidth_limit_gives_smaller_upload_blocks() {
        let bytes = Bytes(vec![0; 5]);
        let block_at = |rate| ObservedPayload::paced(&bytes, &|_| {}, rate).block_bytes();
        assert_eq!(block_at(1 << 30), bytes.block_bytes());
        assert_eq!(block_at(100_000), 122 * 4096);
        assert_eq!(block_at(1), 4096);
    }
}
