//! Reads each rank's payload once from start to end, and checks every chunk that it needs.

use std::ops::Range;

use tierkeep::{restore::shard::ShardReader, tier::Payload, util::buffer::AlignedBuf};

use super::{
    cast,
    output::{Output, Piece},
};
use crate::exit::Failure;

/// Some bytes of a tensor, as it was saved.
pub(super) struct Window<'a> {
    pub(super) output: &'a Output,
    pub(super) bytes: Range<u64>,
}

/// Takes the index of a window, some of its bytes, and their position in the tensor.
pub(super) type WindowSink<'a> = &'a mut dyn FnMut(usize, &[u8], u64) -> Result<(), Failure>;

/// The part of a piece that is in a window.
struct Job<'a> {
    window: usize,
    piece: &'a Piece,
    /// First byte in the payload and the one after the last.
    at: [u64; 2],
}

/// Reads windows that end within their tensors into memory.
pub(super) fn read_all(
    sources: &[ShardReader],
    windows: &[Window<'_>],
) -> Result<Vec<Vec<u8>>, Failure> {
    let zeros = |Window { bytes, .. }: &Window<'_>| vec![0; (bytes.end - bytes.start) as usize];
    let mut all: Vec<Vec<u8>> = windows.iter().map(zeros).collect();
    read_windows(sources, windows, &mut |index, bytes, at| {
        all[index][(at - windows[index].bytes.start) as usize..][..bytes.len()]
            .copy_from_slice(bytes);
        Ok(())
    })?;
    Ok(all)
}

/// Gives `sink` each byte of the windows once, in the order of the payloads. It never splits a float.
pub(super) fn read_windows(
    sources: &[ShardReader],
    windows: &[Window<'_>],
    sink: WindowSink<'_>,
) -> Result<(), Failure> {
    let all = windows.iter().enumerate().flat_map(|(window, Window { output, bytes })| {
        output.pieces.iter().map(move |piece| {
            let at = [bytes.start, bytes.end].map(|at| piece.at[0] + piece.runs.first_from(at));
            Job { window, piece, at }
        })
    });
    let mut jobs: Vec<Job<'_>> = all.filter(|job| job.at[0] < job.at[1]).collect();
    jobs.sort_by_key(|job| (job.piece.source, job.at));
    // The weights in a hook's file are not aligned, so a chunk may end within a number.
    let mut begun = vec![Vec::new(); windows.len()];
    let sink: WindowSink<'_> = &mut |index, bytes, at| {
        let Output { cast_from, dtype, .. } = windows[index].output;
        let size = cast::float_of(cast_from.unwrap_or(*dtype)).map_or(1, |float| float.bytes());
        if begun[index].is_empty() && bytes.len().is_multiple_of(size) {
            return sink(index, bytes, at);
        }
        let at = at - begun[index].len() as u64;
        let mut joined = [&begun[index], bytes].concat();
        begun[index] = joined.split_off(joined.len() / size * size);
        sink(index, &joined, at)
    };
    for jobs in jobs.chunk_by(|a, b| a.piece.source == b.piece.source) {
        read_source(&sources[jobs[0].piece.source], jobs, sink)?;
    }
    Ok(())
}

/// Reads the pieces that come from one payload. `jobs` are in the payload's order.
fn read_source(
    source: &ShardReader,
    jobs: &[Job<'_>],
    sink: WindowSink<'_>,
) -> Result<(), Failure> {
    let info = &source.manifest().payload;
    let payload = source.payload();
    let mut buffer = AlignedBuf::new(1);
    let mut done = 0;
    for chunk in 0..info.chunks.len() {
        let begin = chunk as u64 * info.chunk_bytes;
        let end = begin + info.chunk_len(chunk);
        done += jobs[done..].iter().take_while(|j| j.at[1] <= begin).count();
        // The names of a tied tensor have the same bytes, so their windows may overlap.
        let begun = jobs[done..].iter().take_while(|j| j.at[0] < end);
        let here: Vec<_> = begun.filter(|j| j.at[1] > begin).collect();
        if here.is_empty() {
            continue;
        }
        let len = usize::try_from(end - begin).unwrap_or(usize::MAX);
        let bytes = payload.block(begin, len, &mut buffer)?;
        for job in here {
            let mut left = job.at[0].max(begin)..job.at[1].min(end);
            while !left.is_empty() {
                let (to, together) = job.piece.runs.place(left.start - job.piece.at[0]);
                let len = together.min(left.end - left.start);
                sink(job.window, &bytes[(left.start - begin) as usize..][..len as usize], to)?;
                left.start += len;
            }
        }
    }
    Ok(())
}
