//! Computes tensors that are the mean of several. The weights of a schedule-free optimizer are a mean of one
//! term.
//!
//! # Invariants
//!
//! - The sums are taken in f32 (f64 for tensors of that type), oldest step first, and rounded once.
//! - Memory holds the sums of one batch, which may be a part of a tensor.

use std::{ops::Range, rc::Rc};

use tierkeep_kernels::numbers;

use super::{
    cast,
    output::{Output, Sink, Step, Term},
    windows::{Window, read_windows},
};
use crate::exit::{FAILED, Failure};

/// The sums of one batch for each shard of a step, and in all. A batch reads whole chunks at its edges, so
/// more shards need larger batches.
const SHARD_BYTES: u64 = 16 << 20;
const BATCH_BYTES: Range<u64> = 64 << 20..1 << 30;
/// The most bytes of sums that are converted and written at a time.
const WRITE_BYTES: usize = 1 << 20;

/// Makes `output`, which `step` stores, `output.lerp(end, weight)`.
pub(super) fn lerp(
    output: &mut Output,
    step: &Rc<Step>,
    end: &Output,
    weight: f64,
) -> Result<(), Failure> {
    let sums = |it: &Output| {
        cast::float_of(it.dtype)
            .filter(|_| cast::is_float(it.dtype) || output.dtype == end.dtype)
            .map(numbers::Float::of_sums)
    };
    if sums(output).is_none() || sums(output) != sums(end) {
        let why = format!(
            "cannot average {} as {} with {} as {}",
            output.path, output.dtype, end.path, end.dtype
        );
        return Err(Failure::own(FAILED, why, "--raw exports the stored tensors"));
    }
    let term =
        Term { step: step.clone(), output: output.clone(), towards: Some((end.clone(), weight)) };
    (output.mean_of, output.pieces) = ([term].into(), Vec::new());
    Ok(())
}

/// Numbers of one tensor, and the place of their sums in a batch.
struct Part<'a> {
    output: &'a Output,
    float: numbers::Float,
    /// Where the tensor begins in the file.
    base: u64,
    numbers: Range<u64>,
    sums: Range<usize>,
}

/// Writes those of the tensors that are means, each at the given byte.
pub(super) fn write(tensors: &[(&Output, u64)], sink: Sink<'_>) -> Result<(), Failure> {
    let mut means = Vec::new();
    for (output, base) in tensors {
        let Some(Term { step, output: saved, .. }) = output.mean_of.last() else { continue };
        let place = saved.pieces.first().map(|piece| (piece.source, piece.at));
        means.extend(
            cast::float_of(saved.dtype).map(|it| (place, *output, *base, it, saved.bytes, step)),
        );
    }
    means.sort_by_key(|(place, ..)| *place);
    let mut batch = Vec::new();
    let mut sums = Vec::new();
    let mut used = 0;
    for (_, output, base, float, bytes, step) in means {
        let most =
            (step.sources.len() as u64 * SHARD_BYTES).clamp(BATCH_BYTES.start, BATCH_BYTES.end);
        let size = float.of_sums().bytes() as u64;
        let mut left = 0..bytes / float.bytes() as u64;
        while !left.is_empty() {
            let end = left.end.min(left.start + (most - used).div_ceil(size));
            let full = used + (end - left.start) * size;
            let at = used as usize..full as usize;
            batch.push(Part { output, float, base, numbers: left.start..end, sums: at });
            (left.start, used) = (end, full);
            if used >= most {
                write_batch(&std::mem::take(&mut batch), &mut sums, sink)?;
                used = 0;
            }
        }
    }
    write_batch(&batch, &mut sums, sink)
}

fn write_batch(batch: &[Part<'_>], sums: &mut Vec<u8>, sink: Sink<'_>) -> Result<(), Failure> {
    let Some(last) = batch.last() else { return Ok(()) };
    sums.clear();
    sums.resize(last.sums.end, 0);
    let terms = &last.output.mean_of;
    for (index, Term { step, .. }) in terms.iter().enumerate() {
        let terms = || batch.iter().map(|part| (part, &part.output.mean_of[index]));
        let plain = terms().filter(|(_, term)| term.towards.is_none());
        add(step, &plain.map(|(part, term)| (part, &term.output)).collect::<Vec<_>>(), sums)?;
        let lerps = || {
            terms().filter_map(|(part, term)| Some((part, &term.output, term.towards.as_ref()?)))
        };
        if lerps().next().is_some() {
            let mut starts = vec![0; sums.len()];
            let mut ends = starts.clone();
            add(
                step,
                &lerps().map(|(part, start, _)| (part, start)).collect::<Vec<_>>(),
                &mut starts,
            )?;
            add(
                step,
                &lerps().map(|(part, _, (end, _))| (part, end)).collect::<Vec<_>>(),
                &mut ends,
            )?;
            for (Part { float, sums: at, .. }, _, (_, weight)) in lerps() {
                interpolate(&mut starts[at.clone()], &ends[at.clone()], *weight, *float);
                numbers::add(&mut sums[at.clone()], &starts[at.clone()], float.of_sums());
            }
        }
    }
    let count = u16::try_from(terms.len()).unwrap_or(u16::MAX);
    for Part { output, float, base, numbers, sums: place } in batch {
        let from = float.of_sums();
        let to = cast::float_of(output.dtype).unwrap_or(*float);
        let mut at = base + numbers.start * to.bytes() as u64;
        for block in sums[place.clone()].chunks_mut(WRITE_BYTES) {
            numbers::divide(block, *float, count);
            let made = cast::numbers_of(output, block, from, to)?;
            sink(&made, at)?;
            at += made.len() as u64;
        }
    }
    Ok(())
}

/// Adds to the sums of each part the numbers that a tensor of `step` has there.
fn add(step: &Step, parts: &[(&Part<'_>, &Output)], sums: &mut [u8]) -> Result<(), Failure> {
    let float_of =
        |(part, output): &(&Part<'_>, &Output)| cast::float_of(output.dtype).unwrap_or(part.float);
    let windows = parts.iter().map(|pair @ (Part { numbers, .. }, output)| {
        let size = float_of(pair).bytes() as u64;
        Window { output, bytes: numbers.start * size..numbers.end * size }
    });
    let read =
        read_windows(&step.sources, &windows.collect::<Vec<_>>(), &mut |index, bytes, at| {
            let part = parts[index].0;
            let float = float_of(&parts[index]);
            let first = (at / float.bytes() as u64 - part.numbers.start) as usize;
            numbers::add(
                &mut sums[part.sums.clone()][first * float.of_sums().bytes()..],
                bytes,
                float,
            );
            Ok(())
        });
    read.map_err(|failure| unreadable(failure, step))
}

/// `starts.lerp_(ends, weight)` as PyTorch computes it, on numbers of the type `float.of_sums()`.
fn interpolate(starts: &mut [u8], ends: &[u8], weight: f64, float: numbers::Float) {
    macro_rules! each {
        ($float:ty, $weight:expr) => {
            for (bytes, end) in starts.as_chunks_mut().0.iter_mut().zip(ends.as_chunks().0) {
                let start = <$float>::from_le_bytes(*bytes);
                let end = <$float>::from_le_bytes(*end);
                let (factor, from) =
                    if $weight.abs() < 0.5 { ($weight, start) } else { ($weight - 1.0, end) };
                *bytes = factor.mul_add(end - start, from).to_le_bytes();
            }
        };
    }
    #[allow(clippy::cast_possible_truncation)] // Rounds to the nearest.
    let single = weight as f32;
    if float == numbers::Float::F64 {
        each!(f64, weight);
    } else {
        each!(f32, single);
    }
}

fn unreadable(failure: Failure, step: &Step) -> Failure {
    let Failure::Core { error, .. } = failure else { return failure };
    let hint = format!(
        "if a running job has deleted {} meanwhile, export again, and keep such steps with `tierkeep pin`",
        step.key
    );
    Failure::Core { error, hint: Some(hint) }
}
