//! Reads each rank's payload once from start to end, checks every chunk that it needs, and writes the bytes
//! to their places in the file.

use tierkeep::{restore::shard::ShardReader, tier::Payload, util::buffer::AlignedBuf};

use super::{
    Place,
    cast::cast,
    output::{Output, Piece, Sink},
    rearrange,
};
use crate::{
    exit::{FAILED, Failure},
    progress::Bar,
};

/// One piece of a tensor. The tensor begins at byte `base` of the file.
struct Job<'a> {
    piece: &'a Piece,
    base: u64,
    output: &'a Output,
}

/// Writes the tensors, each at the given byte of the file.
pub(super) fn assemble(
    sources: &[ShardReader],
    tensors: &[(&Output, u64)],
    place: &Place<'_>,
) -> Result<(), Failure> {
    let bar = Bar::new("exporting", tensors.iter().map(|(output, _)| output.bytes).sum());
    let mut write = |bytes: &[u8], at: u64| {
        bar.add(bytes.len() as u64);
        place.write(bytes, at)
    };
    copy(sources, tensors, &mut write)?;
    rearrange::write(|input| read(sources, input), tensors, &mut write)
}

/// Reads one tensor into memory.
pub(super) fn read(sources: &[ShardReader], output: &Output) -> Result<Vec<u8>, Failure> {
    let mut all = vec![0; output.bytes as usize];
    copy(sources, &[(output, 0)], &mut |bytes, at| {
        all[at as usize..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    })?;
    Ok(all)
}

fn copy(
    sources: &[ShardReader],
    tensors: &[(&Output, u64)],
    write: Sink<'_>,
) -> Result<(), Failure> {
    let all = tensors.iter().flat_map(|(output, base)| {
        output.pieces.iter().map(|piece| Job { piece, base: *base, output })
    });
    let mut jobs: Vec<Job<'_>> = all.collect();
    jobs.sort_by_key(|job| (job.piece.source, job.piece.at));
    let mut worker = Worker { write };
    for jobs in jobs.chunk_by(|a, b| a.piece.source == b.piece.source) {
        worker.source(&sources[jobs[0].piece.source], jobs)?;
    }
    Ok(())
}

struct Worker<'a> {
    write: Sink<'a>,
}

impl Worker<'_> {
    /// Writes the pieces that come from one payload. `jobs` are in the payload's order.
    fn source(&mut self, source: &ShardReader, jobs: &[Job<'_>]) -> Result<(), Failure> {
        let info = &source.manifest().payload;
        let payload = source.payload();
        let mut buffer = AlignedBuf::new(1);
        let mut done = 0;
        for chunk in 0..info.chunks.len() {
            let begin = chunk as u64 * info.chunk_bytes;
            let end = begin + info.chunk_len(chunk);
            // Pieces of one payload do not overlap, so their ends rise too.
            done += jobs[done..].iter().take_while(|j| j.piece.at[1] <= begin).count();
            let here: Vec<_> = jobs[done..].iter().take_while(|j| j.piece.at[0] < end).collect();
            if here.is_empty() {
                continue;
            }
            let len = usize::try_from(end - begin).unwrap_or(usize::MAX);
            let bytes = payload.block(begin, len, &mut buffer)?;
            for job in here {
                let [from, to] = job.piece.at;
                let from_here = from.max(begin);
                let to_here = to.min(end);
                let part = |at: u64| usize::try_from(at - begin).unwrap_or(usize::MAX);
                self.put(job, from_here - from, &bytes[part(from_here)..part(to_here)])?;
            }
        }
        Ok(())
    }

    /// Writes `bytes`, which begin at byte `at` of the job's piece.
    fn put(&mut self, job: &Job<'_>, mut at: u64, mut bytes: &[u8]) -> Result<(), Failure> {
        while !bytes.is_empty() {
            let (to, together) = job.piece.runs.place(at);
            let len = usize::try_from(together).unwrap_or(usize::MAX).min(bytes.len());
            let (now, rest) = bytes.split_at(len);
            match job.output.cast_from {
                None => (self.write)(now, job.base + to)?,
                Some(from) => {
                    let into = job.output.dtype;
                    let made = cast(now, from, into).map_err(|number| too_large(job, number))?;
                    let to = to / u64::from(from.bits()) * u64::from(into.bits());
                    (self.write)(&made, job.base + to)?;
                }
            }
            at += len as u64;
            bytes = rest;
        }
        Ok(())
    }
}

fn too_large(job: &Job<'_>, number: f64) -> Failure {
    let Output { name, dtype, .. } = job.output;
    Failure::own(
        FAILED,
        format!("{name} has {number}, which is infinite as {dtype}"),
        "use --dtype bf16, which has the range of f32, or exclude the tensor with --keep-dtype",
    )
}
