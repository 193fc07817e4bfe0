//! The plan of a copy: where every byte of a payload lies in memory.

use std::{ops::Range, sync::Arc};

use super::{excerpt::Excerpt, floats::Float};
use crate::{
    error::{Error, Result},
    state::strided::{Address, Strided},
};

/// Where the bytes of a piece lie in memory.
#[derive(Clone, Debug)]
pub enum Memory {
    /// One contiguous run.
    Bytes(Address),
    /// A tensor with gaps, or in another order than the payload has.
    Strided(Strided),
    /// Already in the slot, written there by a device's DMA or an earlier phase. The copy only computes
    /// the checksum.
    InPlace,
    /// Boxes of a tensor, no two of which share an element. For restores only.
    Excerpts(Vec<Excerpt>),
    /// Bytes that the caller does not want back. For restores only. Their checksum still counts if
    /// another byte of their chunk is wanted.
    Skip,
}

/// A range of the payload, and the memory that it is copied from or to.
#[derive(Clone, Debug)]
pub struct Piece {
    /// First byte in the payload.
    pub offset: usize,
    /// Length in bytes; may be 0.
    pub len: usize,
    /// Where its bytes lie in memory.
    pub memory: Memory,
    /// True if [`capture_now`](super::capture_now) copies it while the trainer waits. False if
    /// [`capture_rest`](super::capture_rest) does.
    pub now: bool,
    /// If the piece needs a checksum of its own, the number under which [`Sums`](super::Sums) has it.
    pub tag: Option<usize>,
}

impl Piece {
    pub(super) fn end(&self) -> usize {
        self.offset + self.len
    }

    /// True if the caller wants a byte of this piece that lies in `range` of the payload.
    fn wants(&self, range: &Range<usize>) -> bool {
        match &self.memory {
            Memory::Skip => false,
            Memory::Excerpts(excerpts) => {
                let at = range.start.max(self.offset) - self.offset;
                let end = range.end.min(self.end()).saturating_sub(self.offset);
                excerpts.iter().any(|excerpt| excerpt.wants(at, end))
            }
            Memory::Bytes(_) | Memory::Strided(_) | Memory::InPlace => true,
        }
    }
}

/// The payload of one shard as pieces without gaps.
#[derive(Clone, Debug)]
pub struct Plan {
    pieces: Vec<Piece>,
    /// For each piece the type of its floats, or `None` if the copy does not check them. Empty if it
    /// checks no piece.
    floats: Arc<Vec<Option<Float>>>,
    len: usize,
    chunk_bytes: usize,
    now_bytes: usize,
    pub(super) skips: bool,
    pub(super) overlaps: bool,
}

impl Plan {
    /// Makes a plan from pieces in payload order. The first begins at 0, each next one where the previous
    /// ended, and the last ends at `len`. Empty pieces are dropped, and tensors that turn out to be
    /// contiguous become [`Memory::Bytes`].
    ///
    /// # Errors
    ///
    /// If the pieces leave a gap, overlap or end elsewhere, or if a tensor is not as long as its piece.
    pub fn new(pieces: Vec<Piece>, len: usize, chunk_bytes: usize) -> Result<Self> {
        let bug =
            |why: String| Err(Error::Bug(format!("invalid plan for copying the state: {why}")));
        if chunk_bytes == 0 || isize::try_from(len).is_err() {
            return bug(format!("cannot split {len} bytes into chunks of {chunk_bytes} bytes"));
        }
        if u32::try_from(len.div_ceil(chunk_bytes)).is_err() {
            return bug(format!("{len} bytes need too many chunks of {chunk_bytes} bytes"));
        }
        let mut plan = Self {
            pieces: Vec::new(),
            floats: Arc::default(),
            len,
            chunk_bytes,
            now_bytes: 0,
            skips: false,
            overlaps: false,
        };
        let mut at = 0_usize;
        for mut piece in pieces {
            if piece.offset != at {
                return bug(format!("a piece starts at byte {}, not {at}", piece.offset));
            }
            match at.checked_add(piece.len) {
                Some(end) if end <= len => at = end,
                _ => {
                    return bug(format!(
                        "{} bytes at offset {at} exceed the total size of {len} bytes",
                        piece.len
                    ));
                }
            }
            if let Memory::Strided(tensor) = &piece.memory {
                if tensor.len() != piece.len {
                    let is = piece.len;
                    let has = tensor.len();
                    return bug(format!(
                        "a tensor of {has} bytes at offset {} was given {is} bytes of space",
                        piece.offset
                    ));
                }
                plan.overlaps |= tensor.overlaps();
                if let Some(start) = tensor.contiguous() {
                    piece.memory = Memory::Bytes(start);
                }
            }
            if let Memory::Excerpts(excerpts) = &piece.memory {
                plan.overlaps |= excerpts.iter().any(Excerpt::overlaps);
            }
            let skips = matches!(piece.memory, Memory::Skip | Memory::Excerpts(_));
            plan.skips |= piece.len > 0 && skips;
            if piece.len > 0 {
                plan.now_bytes += if piece.now { piece.len } else { 0 };
                plan.pieces.push(piece);
            }
        }
        if at != len {
            return bug(format!("the pieces end at byte {at} of {len}"));
        }
        Ok(plan)
    }

    /// The plan with the types of the floats that a capture must check: one entry for each piece that is
    /// not empty.
    pub(crate) fn with_floats(self, floats: Arc<Vec<Option<Float>>>) -> Self {
        assert_eq!(floats.len(), self.pieces.len(), "a word for each piece");
        Self { floats, ..self }
    }

    pub(super) fn float(&self, piece: usize) -> Option<Float> {
        self.floats.get(piece).copied().flatten()
    }

    /// The number of pieces, without the empty ones.
    pub(super) fn pieces(&self) -> usize {
        self.pieces.len()
    }

    /// Length of the payload in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// The number of bytes that [`capture_now`](super::capture_now) copies.
    #[must_use]
    pub(crate) fn now_bytes(&self) -> usize {
        self.now_bytes
    }

    /// The number of chunks of the payload.
    #[must_use]
    pub(crate) fn chunks(&self) -> usize {
        self.len.div_ceil(self.chunk_bytes)
    }

    /// The range of a chunk in the payload.
    ///
    /// # Panics
    ///
    /// If there is no such chunk.
    #[must_use]
    pub fn chunk(&self, chunk: usize) -> Range<usize> {
        assert!(chunk < self.chunks(), "chunk {chunk} of {}", self.chunks());
        let start = chunk * self.chunk_bytes;
        start..self.len.min(start.saturating_add(self.chunk_bytes))
    }

    /// True if the caller wants a byte of this chunk. Otherwise a restore need not read it.
    ///
    /// # Panics
    ///
    /// If there is no such chunk.
    #[must_use]
    pub(crate) fn wants(&self, chunk: usize) -> bool {
        let range = self.chunk(chunk);
        self.pieces_in(&range).any(|(_, piece)| piece.wants(&range))
    }

    /// The pieces that have bytes in `range`, each with its index.
    pub(super) fn pieces_in(&self, range: &Range<usize>) -> impl Iterator<Item = (usize, &Piece)> {
        let first = self.pieces.partition_point(|piece| piece.end() <= range.start);
        let end = range.end;
        let pieces = (first..).zip(&self.pieces[first..]);
        pieces.take_while(move |(_, piece)| piece.offset < end)
    }
}
