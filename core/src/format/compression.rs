//! Compression of single chunks of a payload. The caller says which bytes are elements of which type
//! ([`Part`]).
//!
//! The bytes of a float tensor look like noise in their original order. So the encoder splits the
//! elements into planes (`planes`): byte 0 of all elements, then byte 1 of all elements, and so on. The
//! exponents then lie together and shrink to a third. The other planes are stored as they are, because
//! they would not shrink, and reading them back costs nothing.
//!
//! This module owns the stored form of a chunk and decides whether compression is worth it: [`compress`]
//! returns `None` if not. It does not own the checksums, which are those of the decompressed bytes, nor
//! which codec a payload has. Both are in the manifest.
//!
//! # The stored form
//!
//! ```text
//! chunk:   version u8 = 1, then runs until the chunk is full
//! run:     kind u8 (bits 0-1: log2 of the element's bytes; bit 2: float; others 0), length in bytes u32,
//!          segments of SEGMENT elements (the last may have fewer), bytes of an incomplete last element
//! segment: one plane for each byte of an element, the least significant first
//! plane:   stored length u24, then so many bytes: the plane itself if the length is the number of
//!          elements in the segment, or a zstd frame of the plane if the length is smaller
//! ```
//!
//! Numbers are little-endian. Before a float is split, its bits are rotated left by one. Elements of one
//! byte are not split or rotated: they are their own plane.
//!
//! # Invariants
//!
//! - [`decompress`] returns the bytes that [`compress`] was given, even if the parts described them
//!   wrongly.
//! - The same bytes and parts always give the same stored form, whatever the [`Scratch`] was used for
//!   before. An upload that continues one of a dead process depends on this. Another version of zstd may
//!   give another form.
//! - No stored form makes [`decompress`] panic, access memory outside its slices or allocate memory for
//!   the data: the [`Scratch`] already has what a segment needs.
//! - A stored form is shorter than its chunk by one part in 32 or more.

mod decode;
mod encode;
mod planes;
#[cfg(test)]
mod tests;

use std::ops::Range;

use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::{self, CParameter, ParamSwitch},
};

pub use self::{decode::decompress, encode::compress};
use crate::{
    error::{Error, Result},
    format::manifest::TensorEntry,
    state::dtype::Dtype,
};

const VERSION: u8 = 1;
/// Elements of a segment. One plane of a segment is one zstd block. All its planes stay in the
/// second-level cache between splitting and compressing.
const SEGMENT: usize = 128 << 10;
const WIDTH_MAX: usize = 8;
/// A chunk or a plane is stored uncompressed if compression saves less than one part in this many.
const SAVED_MIN: usize = 32;
/// Shorter planes are stored uncompressed, because a zstd frame with its table would take as many bytes.
const PLANE_MIN: usize = 64;
const FLOAT: u8 = 1 << 2;
const RUN_HEAD: usize = 5;
const PLANE_HEAD: usize = 3;

const _: () = assert!(SEGMENT < 1 << 24);

/// A range of a chunk whose bytes are elements of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Length in bytes. The range begins with a whole element; the last element may be cut.
    pub bytes: usize,
    /// Bytes of an element: 1, 2, 4 or 8.
    pub width: usize,
    /// True if the elements are floats, with sign, exponent and mantissa from the most significant bit
    /// down.
    pub float: bool,
}

impl Part {
    /// Bytes that are not elements: a header, a gap, or the rest of an element that began in the previous
    /// chunk.
    #[must_use]
    pub(crate) fn plain(bytes: usize) -> Self {
        Self { bytes, width: 1, float: false }
    }

    /// Bytes of a tensor with this element type.
    #[must_use]
    pub(crate) fn of(dtype: Dtype, bytes: usize) -> Self {
        let (width, float) = match dtype {
            Dtype::BOOL | Dtype::F4 | Dtype::F6_E2M3 | Dtype::F6_E3M2 | Dtype::U8 | Dtype::I8 => {
                (1, false)
            }
            Dtype::F8_E5M2
            | Dtype::F8_E4M3
            | Dtype::F8_E8M0
            | Dtype::F8_E4M3FNUZ
            | Dtype::F8_E5M2FNUZ => (1, true),
            Dtype::I16 | Dtype::U16 => (2, false),
            // A complex number is two floats.
            Dtype::F16 | Dtype::BF16 | Dtype::C32 => (2, true),
            Dtype::I32 | Dtype::U32 => (4, false),
            Dtype::F32 | Dtype::C64 => (4, true),
            Dtype::I64 | Dtype::U64 => (8, false),
            Dtype::F64 | Dtype::C128 => (8, true),
        };
        Self { bytes, width, float }
    }

    fn kind(self) -> u8 {
        assert!(matches!(self.width, 1 | 2 | 4 | 8), "elements of {} bytes", self.width);
        self.width.trailing_zeros() as u8 | if self.float { FLOAT } else { 0 }
    }
}

/// Describes the bytes `chunk` of a payload as parts. `tensors` are sorted by their place in the payload.
#[must_use]
pub(crate) fn parts_of(tensors: &[TensorEntry], chunk: Range<u64>) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut at = chunk.start;
    let first = tensors.partition_point(|tensor| tensor.at[1] <= chunk.start);
    for tensor in &tensors[first..] {
        let [begin, end] = tensor.at.map(|at| at.min(chunk.end));
        if begin == chunk.end {
            break;
        }
        // Skip a tensor of unknown type or inside the previous one. Its bytes are still part of the
        // chunk, and the parts must cover each byte exactly once.
        let Some(dtype) = Dtype::parse(&tensor.dtype).filter(|_| at < end) else { continue };
        let element = Part::of(dtype, 0).width as u64;
        // The chunk begins inside this tensor, perhaps inside an element of it.
        let boundary = if begin < at {
            tensor.at[0] + (at - tensor.at[0]).next_multiple_of(element)
        } else {
            begin
        };
        let boundary = boundary.min(end);
        parts.push(Part::plain((boundary - at) as usize));
        parts.push(Part::of(dtype, (end - boundary) as usize));
        at = end;
    }
    parts.push(Part::plain((chunk.end - at) as usize));
    parts.retain(|part| part.bytes > 0);
    parts
}

/// The zstd parameters for planes of floats. Exponents profit from Huffman coding only. So zstd looks for
/// a repetition at every 512th byte only: this finds rows of zeros and ignores accidental repetitions.
/// Measured on exponents: level 1, which looks at more positions, takes three to four times as long. Its
/// result is a tenth larger for weights and first moments, and 3 % smaller for second moments. The
/// negative levels look at as few positions, but have no Huffman coding.
const FLOATS: [CParameter; 5] = [
    CParameter::Strategy(zstd_safe::Strategy::ZSTD_fast),
    CParameter::HashLog(6),
    CParameter::MinMatch(7),
    CParameter::TargetLength(512),
    CParameter::LiteralCompressionMode(ParamSwitch::Enable),
];

/// The working memory of compression and decompression. A thread uses one for all its chunks.
pub struct Scratch {
    /// The planes of a segment.
    planes: Vec<u8>,
    /// The stored form.
    stored: Vec<u8>,
    /// Compresses planes of floats, which have few different bytes and no useful repetitions.
    floats: Compressor<'static>,
    /// Compresses all other planes.
    others: Compressor<'static>,
    decompressor: Decompressor<'static>,
}

impl Scratch {
    /// The working memory for one thread.
    ///
    /// # Errors
    /// zstd refuses a parameter, which is a bug.
    pub fn new() -> Result<Self> {
        let made = || -> std::io::Result<Self> {
            let mut floats = Compressor::new(1)?;
            for parameter in FLOATS {
                floats.set_parameter(parameter)?;
            }
            let others = Compressor::new(1)?;
            let planes = vec![0; WIDTH_MAX * SEGMENT];
            let decompressor = Decompressor::new()?;
            Ok(Self { planes, stored: Vec::new(), floats, others, decompressor })
        };
        made().map_err(|error| Error::Bug(format!("zstd: {error}")))
    }
}
