//! Writes tensors that a library stores in another arrangement than it trains them in: split into experts,
//! transposed, or joined.

use std::{collections::BTreeMap, rc::Rc};

use tierkeep::state::dtype::Dtype;

use super::{
    cast,
    expression::{Expression, Run},
    output::{Output, Rearranged, Sink},
    record::{Entry, invalid},
};
use crate::exit::Failure;

/// How many bytes are collected for one write.
const BLOCK_BYTES: usize = 1 << 20;

/// The tensors of the file that `entry` stands for. `None` if the entry is invalid.
pub(super) fn outputs(entry: &Entry, mut inputs: Vec<Output>) -> Option<Vec<Output>> {
    if inputs.iter().any(|input| input.dtype != inputs[0].dtype) {
        for input in &mut inputs {
            cast::is_float(input.dtype).then(|| cast::convert(input, Dtype::F32))?;
        }
    }
    let mut first =
        Output { name: entry.name.clone(), shape: entry.shape.clone(), ..inputs.first()?.clone() };
    let bytes = first.dtype.bytes_of(&entry.shape)?;
    if matches!(entry.of, Expression::Tensor(_)) {
        return (bytes == first.bytes).then(|| vec![first]);
    }
    (first.bytes, first.pieces, first.mean_of) = (bytes, Vec::new(), [].into());
    let elements = bytes.checked_div(u64::from(first.dtype.bits() / 8))?;
    let inputs: Rc<[Output]> = inputs.into();
    let slice = |index: u64| {
        let mut output = first.clone();
        let mut expression = entry.of.clone();
        if index > 0 {
            let Expression::View { offset, .. } = &mut expression else { return None };
            *offset = offset.checked_add(index.checked_mul(elements)?)?;
            let mut words: Vec<String> = entry.name.split('.').map(Into::into).collect();
            let (number, word) =
                words.iter_mut().rev().find_map(|word| Some((word.parse::<u32>().ok()?, word)))?;
            *word = (u64::from(number) + index).to_string();
            output.name = words.join(".");
        }
        output.rearranged = Some(Rearranged { expression, inputs: inputs.clone() });
        Some(output)
    };
    (0..u64::from(entry.count.unwrap_or(1))).map(slice).collect()
}

/// Writes the rearranged ones of these tensors into a file of zeros. Reads each input once.
pub(super) fn write(
    read: impl Fn(&Output) -> Result<Vec<u8>, Failure>,
    tensors: &[(&Output, u64)],
    sink: Sink<'_>,
) -> Result<(), Failure> {
    let mut by_input = BTreeMap::new();
    for (output, base) in tensors {
        let Some(Rearranged { expression, inputs }) = &output.rearranged else { continue };
        for input in inputs.iter() {
            let uses =
                by_input.entry((&input.name, input.dtype.name())).or_insert((input, Vec::new()));
            uses.1.push((expression, *base..base + output.bytes));
        }
    }
    for (input, uses) in by_input.into_values() {
        let bytes = read(input)?;
        let size = input.dtype.bits() as usize / 8;
        let outside =
            || invalid(&format!("it refers to elements that {} does not have", input.name));
        let mut block = Vec::new();
        for (expression, range) in uses {
            let mut done = 0;
            let count = (range.end - range.start) / size as u64;
            while done < count {
                let most = (count - done).min(BLOCK_BYTES as u64);
                let run = expression.run(done, 1, most).ok_or_else(outside)?;
                let at = range.start + done * size as u64 - block.len() as u64;
                let is_of_input = run.tensor == Some(&input.name);
                if is_of_input {
                    gather(&bytes, size, &run, &mut block).ok_or_else(outside)?;
                }
                done += run.len;
                if !is_of_input || done == count || block.len() >= BLOCK_BYTES {
                    sink(&block, at)?;
                    block.clear();
                }
            }
        }
    }
    Ok(())
}

fn gather(bytes: &[u8], size: usize, run: &Run<'_>, into: &mut Vec<u8>) -> Option<()> {
    let (count, len) = if run.stride == 1 { (1, run.len as usize * size) } else { (run.len, size) };
    for index in 0..count {
        let element = run.start.checked_add(index.checked_mul(run.stride)?)?;
        into.extend_from_slice(bytes.get((element as usize).checked_mul(size)?..)?.get(..len)?);
    }
    Some(())
}
