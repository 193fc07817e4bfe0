//! Writes the bytes of tensors to their places in the file.

use tierkeep::restore::shard::ShardReader;

use super::{
    Place, cast, mean,
    output::{Output, Sink},
    rearrange,
    windows::{Window, read_windows},
};
use crate::{exit::Failure, progress::Bar};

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
    let all = tensors.iter().map(|(output, _)| Window { output, bytes: 0..u64::MAX });
    read_windows(sources, &all.collect::<Vec<_>>(), &mut |index, bytes, at| {
        let (output, base) = tensors[index];
        let types = output.cast_from.and_then(cast::float_of).zip(cast::float_of(output.dtype));
        let Some((from, to)) = types else { return write(bytes, base + at) };
        let made = cast::numbers_of(output, bytes, from, to)?;
        write(&made, base + at / from.bytes() as u64 * to.bytes() as u64)
    })?;
    mean::write(tensors, write)
}
