//! Reads the packed values of a shard (`state::packed`). As for any tensor, chunks are checked, and
//! damaged ones come from another copy.

use crate::{
    error::{Error, Result},
    format::{chunk::CHUNK_BYTES, manifest::ShardManifest},
    restore::{fill::ShardRestore, parts::Wanted, shard::ShardReader},
    state::{
        dtype::Dtype,
        headroom::Headroom,
        packed::{self, Decoder, TENSOR, Values},
        region::Region,
        strided::Address,
        value::Value,
    },
};

/// The bytes that are read at a time: one chunk for each reading thread.
const BLOCK_BYTES: u64 = 4 * CHUNK_BYTES;

/// Reads the tensor with the packed values from start to end.
pub struct PackedReader {
    restore: ShardRestore,
    /// The tensor's place in the payload, and the next byte to read there.
    range: [u64; 2],
    next: u64,
}

impl PackedReader {
    /// `None` if the shard has no packed values.
    #[must_use]
    pub fn of(shard: &ShardReader) -> Option<Self> {
        let range = shard.manifest().tensors.last().filter(|entry| entry.name == TENSOR)?.at;
        // The read of the tensors follows. It reports unusable copies and the end of the restore.
        let shard =
            ShardReader { restore_end: None, bad: Vec::new(), others: Vec::new(), ..shard.clone() };
        Some(Self { restore: ShardRestore::of(shard), range, next: range[0] })
    }

    /// The length of the tensor.
    #[must_use]
    pub fn bytes(&self) -> usize {
        (self.range[1] - self.range[0]) as usize
    }

    /// Replaces `block` with the next bytes.
    ///
    /// # Errors
    /// No tier has good bytes, or memory is short.
    pub fn refill(&mut self, block: &mut Vec<u8>) -> Result<()> {
        let [start, end] = self.range;
        let len = (self.next + 1).next_multiple_of(BLOCK_BYTES).min(end) - self.next;
        if block.len() < len as usize {
            Headroom::default().take(len as usize)?;
            *block = vec![0; len as usize];
        }
        block.truncate(len as usize);
        let wanted = Wanted {
            name: TENSOR.into(),
            rank: Some(self.restore.from.rank),
            dtype: Dtype::U8,
            shape: vec![end - start],
            region: Region { offset: vec![self.next - start], shape: vec![len] },
            start: Address::new(block.as_mut_ptr()),
            strides: vec![1],
        };
        self.next += len;
        // SAFETY: `block` has the length of the region, and is borrowed exclusively.
        unsafe { self.restore.fill_parts(&[wanted], None) }
    }

    /// Reports and repairs damaged copies. Returns a sentence for each.
    pub fn finish(self) -> Vec<String> {
        self.restore.finish().damaged
    }
}

/// The tree of a shard, with references in place of its packed values.
///
/// # Errors
/// The tree cannot be decoded, or memory is short.
pub fn stored_tree(shard: &ShardReader) -> Result<Value> {
    let json = shard.manifest_bytes();
    if json.len() > 4 << 20 {
        let values = json.iter().filter(|byte| **byte == b',').count();
        Headroom::default().take(json.len() + 2 * values * size_of::<Value>())?;
    }
    decode(shard.manifest())
}

pub(super) fn decode(manifest: &ShardManifest) -> Result<Value> {
    Value::decode(&manifest.tree).map_err(|e| {
        let key = manifest.identity.key();
        let rank = manifest.identity.rank;
        Error::damaged(format!("the saved state of {key}, rank {rank}"), e.to_string())
    })
}

/// The tree of a shard, with its packed values.
///
/// # Errors
/// The values cannot be read or decoded, or memory is short.
pub fn unpacked_tree(shard: &ShardReader) -> Result<Value> {
    let mut tree = stored_tree(shard)?;
    let mut values = Vec::new();
    if let Some(mut reader) = PackedReader::of(shard) {
        let len = reader.bytes();
        let all = Decoder::all(len, &mut |block| reader.refill(block), &mut Values::default())?;
        values = all.into_iter().map(Some).collect();
        reader.finish();
    }
    packed::replace(&mut tree, &mut |index| {
        values.get_mut(index).and_then(Option::take).ok_or_else(|| packed::missing(index))
    })?;
    Ok(tree)
}
