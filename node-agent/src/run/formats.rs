//! What a file's own bytes show about whether its writer has finished. Nothing is unpickled.

use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{self, BufReader, Read, Seek},
    os::unix::fs::FileExt,
    path::Path,
};

use tierkeep::util::text::decode;
use zip::{
    ZipArchive,
    read::{ArchiveOffset, Config},
};

use crate::python_json;

/// The most that is read of a pickle or a safetensors header.
const METADATA_BYTES_MAX: u64 = 256 << 20;
const ZIP_START: &[u8] = b"PK\x03\x04";
const ZIP_END: &[u8] = b"PK\x05\x06";
const ZIP_END_BYTES: usize = 22;
const NPY: &[u8] = b"\x93NUMPY";
pub(super) const DCP_METADATA: &str = ".metadata";

pub(super) fn is_dcp(name: &str) -> bool {
    name.ends_with(".distcp") || Path::new(name).ends_with(DCP_METADATA)
}

/// Whether the file is complete. `None` if its format cannot show that.
pub(super) fn is_complete(path: &Path) -> io::Result<Option<bool>> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let head = read(&file, 0, 10)?;
    Ok(if head.starts_with(ZIP_START) {
        Some(last_zip(&file).is_some_and(|mut zip| {
            has_all_storages(&mut zip) && !ends_in_short_array(&file, &mut zip)
        }))
    } else if head.starts_with(NPY) {
        npy_len(&file, 0).filter(|needed| *needed >= len).map(|needed| needed == len)
    } else if matches!(head[..], [0x80, 2..=5, ..]) {
        match pickle_len(file) {
            None if path.ends_with(DCP_METADATA) => Some(false),
            // Legacy `torch.save` and joblib begin like this too, so a failure shows nothing.
            found => (found == Some(len)).then_some(true),
        }
    } else if head.get(4..) == Some(b"\0\0\0\0{\"") {
        Some(safetensors_len(&file, &head).is_some_and(|needed| needed <= len))
    } else if path.extension().is_some_and(|extension| extension == "json") {
        Some(python_json::is_complete(&decode(&std::fs::read(path)?)))
    } else {
        (len == 0).then_some(false)
    })
}

/// The integer under `key` in a file of `torch.save`.
pub(super) fn pickled_number(path: &Path, key: &str) -> Option<u64> {
    let file = File::open(path).ok()?;
    let find = |bytes: Vec<u8>| after_string(&bytes, key).find_map(|rest| Some(integer(rest)?.0));
    find(read(&file, 0, 512).ok()?).or_else(|| find(pickle(&mut last_zip(&file)?)?))
}

/// The names of the `.ckpt` files whose paths are in a file of `torch.save`.
pub(super) fn pickled_checkpoints(path: &Path) -> Option<Vec<String>> {
    let file = File::open(path).ok()?;
    let bytes = pickle(&mut last_zip(&file)?)?;
    let text = String::from_utf8_lossy(&bytes);
    let paths = text.split_inclusive(".ckpt").filter(|part| part.ends_with(".ckpt"));
    let names = paths.filter_map(|path| Some(path.rsplit_once('/')?.1));
    Some(names.filter(|name| name.len() < 256).map(Into::into).collect())
}

/// The number of files that DCP's `.metadata` refers to.
pub(super) fn dcp_files(metadata: &Path) -> Option<u64> {
    let bytes = read(&File::open(metadata).ok()?, 0, u64::MAX).ok()?;
    let names = (0..bytes.len()).filter_map(|at| match &bytes[at..] {
        [b'X', len, 0, 0, 0, rest @ ..] | [0x8c, len, rest @ ..] => {
            let name = rest.get(..usize::from(*len))?;
            (name.starts_with(b"__") && name.ends_with(b".distcp")).then_some(name)
        }
        _ => None,
    });
    Some(names.collect::<HashSet<_>>().len() as u64)
}

/// The length that DCP's `.metadata` requires of each file that it refers to.
pub(super) fn dcp_lengths(metadata: &Path) -> Option<HashMap<String, u64>> {
    let bytes = read(&File::open(metadata).ok()?, 0, u64::MAX).ok()?;
    let mut rest = &bytes[..];
    let mut lengths = HashMap::<_, u64>::new();
    // Each item has the fields `relative_path`, `offset` and `length`, in this order.
    let mut file: &[u8] = &[];
    let mut offset: u64 = 0;
    // The last value and the memoized ones. All but strings are empty.
    let mut last: &[u8] = &[];
    let mut memo: Vec<&[u8]> = Vec::new();
    loop {
        let number = integer(rest);
        let (opcode, len) = next_opcode(&mut rest)?;
        let argument = rest.split_off(..usize::try_from(len).ok()?)?;
        let string = match opcode {
            b'.' => return Some(lengths),
            0x95 => continue, // A frame may begin between a key and its value.
            b'q' | b'r' | 0x94 => {
                memo.push(last);
                continue;
            }
            b'h' | b'j' => *memo.get(little_endian(argument, 0, argument.len())? as usize)?,
            b'X' | 0x8c => argument,
            _ => &[],
        };
        match (last, number) {
            (b"relative_path", _) => file = string,
            (b"offset", Some((number, _))) => offset = number,
            (b"length", Some((number, _))) if !file.is_empty() => {
                let name = String::from_utf8_lossy(std::mem::take(&mut file)).into_owned();
                let needed = lengths.entry(name).or_default();
                *needed = offset.checked_add(number)?.max(*needed);
            }
            _ => {}
        }
        last = string;
    }
}

fn read(file: &File, at: u64, most: u64) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len().saturating_sub(at).min(most).min(METADATA_BYTES_MAX);
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, at).map(|()| bytes)
}

fn little_endian(bytes: &[u8], at: usize, len: usize) -> Option<u64> {
    Some(bytes.get(at..at + len)?.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

fn safetensors_len(file: &File, head: &[u8]) -> Option<u64> {
    let len = little_endian(head, 0, 8)?;
    let header: serde_json::Value = serde_json::from_slice(&read(file, 8, len).ok()?).ok()?;
    let ends = header.as_object()?.values().filter_map(|entry| entry["data_offsets"][1].as_u64());
    ends.max().unwrap_or(0).checked_add(8 + len)
}

/// The length that the header of the array at `at` announces. `None` for objects and records.
fn npy_len(file: &File, at: u64) -> Option<u64> {
    let head = read(file, at, 12).ok().filter(|head| head.starts_with(NPY))?;
    let width = if *head.get(6)? == 1 { 2 } else { 4 };
    let start = 8 + width as u64;
    let len = little_endian(&head, 8, width)?;
    let header = String::from_utf8(read(file, at + start, len).ok()?).ok()?;
    let between = |before, after| Some(header.split_once(before)?.1.split_once(after)?.0);
    let dtype = between("'descr': '", '\'')?.get(1..)?;
    let item: u64 = dtype.strip_prefix(['b', 'i', 'u', 'f', 'c', 'V'])?.parse().ok()?;
    let mut shape = between("'shape': (", ')')?.split([',', ' ']).filter(|it| !it.is_empty());
    shape.try_fold(item, |all, size| all.checked_mul(size.parse().ok()?))?.checked_add(start + len)
}

/// The length of the pickle at the start of the file, from the lengths of its opcodes' arguments.
fn pickle_len(file: File) -> Option<u64> {
    let mut reader = BufReader::new(file);
    loop {
        match next_opcode(&mut reader)? {
            (b'.', _) => return reader.stream_position().ok(),
            (_, argument) => reader.seek_relative(argument.try_into().ok()?).ok()?,
        }
    }
}

/// Reads an opcode of a pickle. Also returns the length of the argument that follows.
fn next_opcode(reader: &mut impl Read) -> Option<(u8, u64)> {
    let mut number = |width: usize| {
        let mut bytes = [0; 8];
        reader.read_exact(&mut bytes[..width]).ok().map(|()| u64::from_le_bytes(bytes))
    };
    let opcode = number(1)? as u8;
    let argument = match opcode {
        b'K' | b'h' | b'q' | 0x80 | 0x82 => 1,
        b'M' | 0x83 => 2,
        b'J' | b'j' | b'r' | 0x84 => 4,
        b'G' | 0x95 => 8,
        b'C' | b'U' | 0x8a | 0x8c => number(1)?,
        b'B' | b'T' | b'X' | 0x8b => number(4)?,
        0x8d | 0x8e | 0x96 => number(8)?,
        b'c' => {
            for _ in 0..2 {
                while number(1)? != u64::from(b'\n') {}
            }
            0
        }
        0x81 | 0x85..=0x89 | 0x8f..=0x94 | 0x97 | 0x98 => 0,
        opcode if b".()012NQR]abdelstu}".contains(&opcode) => 0,
        _ => return None,
    };
    Some((opcode, argument))
}

type Zip<'a> = ZipArchive<BufReader<&'a File>>;

/// After an exception, `numpy.savez` ends its zip file properly in the middle of an array.
fn ends_in_short_array(file: &File, zip: &mut Zip<'_>) -> bool {
    zip.by_index_raw(zip.len().saturating_sub(1)).is_ok_and(|last| {
        let needed = || last.data_start().and_then(|at| npy_len(file, at)).unwrap_or(1);
        last.name().ends_with(".npy") && last.size() < needed()
    })
}

/// The archive at the end of a file, before up to 64 KiB of other bytes. `None` if it is unfinished.
///
/// Several calls of `torch.save` on one file, as DCP makes them, write several archives in a row. The
/// library would search the whole file and accept an earlier one, so this finds where the last one starts.
fn last_zip(file: &File) -> Option<Zip<'_>> {
    let tail_at = file.metadata().ok()?.len().saturating_sub(65 << 10);
    let tail = read(file, tail_at, 65 << 10).ok()?;
    let last = tail.len().checked_sub(ZIP_END_BYTES)?;
    let end = (0..=last).rev().find(|&at| {
        tail[at..].starts_with(ZIP_END)
            && little_endian(&tail, at + 20, 2) <= Some((last - at) as u64)
    })?;
    let trailer = &tail[end + ZIP_END_BYTES + little_endian(&tail, end + 20, 2)? as usize..];
    if trailer.starts_with(ZIP_START) || !trailer.is_empty() && ZIP_START.starts_with(trailer) {
        return None; // The next archive is unfinished.
    }
    let zip64 = end.checked_sub(76).filter(|at| tail[*at..].starts_with(b"PK\x06\x06"));
    let (size, at) = match zip64 {
        Some(zip64) => (little_endian(&tail, zip64 + 40, 8)?, little_endian(&tail, zip64 + 48, 8)?),
        None => (little_endian(&tail, end + 12, 4)?, little_endian(&tail, end + 16, 4)?),
    };
    let start = (tail_at + zip64.unwrap_or(end) as u64).checked_sub(size)?.checked_sub(at)?;
    if start > 0 && read(file, start.checked_sub(ZIP_END_BYTES as u64)?, 4).ok()? != ZIP_END {
        return None; // This archive is an entry of an unfinished one.
    }
    let config = Config { archive_offset: ArchiveOffset::Known(start) };
    ZipArchive::with_config(config, BufReader::new(file)).ok()
}

/// `torch.save` writes its pickle first, and does not compress it.
fn pickle(zip: &mut Zip<'_>) -> Option<Vec<u8>> {
    let first = zip.by_index_raw(0).ok().filter(|first| first.name().ends_with("/data.pkl"))?;
    let mut bytes = Vec::new();
    first.take(METADATA_BYTES_MAX).read_to_end(&mut bytes).ok().map(|_| bytes)
}

/// After an exception such as `KeyboardInterrupt`, `torch.save` still ends its zip file properly. Storages
/// are numbered from 0, so such a file's pickle refers to the one after the last that was written.
fn has_all_storages(zip: &mut Zip<'_>) -> bool {
    let Some(pickle) = pickle(zip) else {
        let trailer = ["/version", "/byteorder", "/serialization_id"];
        return !zip.file_names().all(|name| trailer.iter().any(|end| name.ends_with(end)));
    };
    // The key is followed by the device, the size, TUPLE and BINPERSID.
    let ends_reference = |rest: &[u8]| {
        let device = match rest.first()? {
            b'h' => 2,
            b'j' => 5,
            b'X' => 5 + little_endian(rest, 1, 4)? as usize,
            0x8c => 2 + little_endian(rest, 1, 1)? as usize,
            _ => return None,
        };
        let (_, rest) = integer(skip_memo(rest.get(device..)?))?;
        skip_memo(rest.strip_prefix(b"t")?).starts_with(b"Q").then_some(())
    };
    let next = zip.file_names().filter(|name| name.contains("/data/")).count().to_string();
    after_string(&pickle, &next).find_map(ends_reference).is_none()
}

/// What follows each occurrence of a short string in a pickle.
fn after_string<'a>(pickle: &'a [u8], text: &'a str) -> impl Iterator<Item = &'a [u8]> {
    (0..pickle.len()).filter_map(move |at| match &pickle[at..] {
        [b'X', len, 0, 0, 0, rest @ ..] | [0x8c, len, rest @ ..] if *len as usize == text.len() => {
            rest.strip_prefix(text.as_bytes()).map(skip_memo)
        }
        _ => None,
    })
}

fn skip_memo(pickle: &[u8]) -> &[u8] {
    match pickle {
        [b'q', _, rest @ ..] | [b'r', _, _, _, _, rest @ ..] | [0x94, rest @ ..] | rest => rest,
    }
}

fn integer(pickle: &[u8]) -> Option<(u64, &[u8])> {
    let (at, len) = match pickle {
        [b'K', ..] => (1, 1),
        [b'M', ..] => (1, 2),
        [b'J', ..] => (1, 4),
        [0x8a, len @ ..=8, ..] => (2, usize::from(*len)),
        _ => return None,
    };
    Some((little_endian(pickle, at, len)?, &pickle[at + len..]))
}
