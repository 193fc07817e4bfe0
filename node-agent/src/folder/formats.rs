//! What a file's own bytes show about whether its writer has finished. Nothing is unpickled.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

/// The most that is read of a pickle, a zip directory or a safetensors header.
const METADATA_BYTES_MAX: u64 = 256 << 20;
const ZIP_END_BYTES: usize = 22;

/// Whether the file is complete. `None` if its format cannot show that.
pub(super) fn is_complete(path: &Path) -> io::Result<Option<bool>> {
    let file = File::open(path)?;
    let (len, head) = (file.metadata()?.len(), read(&file, 0, 10)?);
    Ok(if head.starts_with(b"PK\x03\x04") {
        Some(zip_entries(&file).is_some_and(|entries| has_all_storages(&file, &entries)))
    } else if head.get(4..) == Some(b"\0\0\0\0{\"") {
        Some(safetensors_len(&file, &head).is_some_and(|needed| needed <= len))
    } else if path.extension().is_some_and(|extension| extension == "json") {
        Some(serde_json::from_reader::<_, serde::de::IgnoredAny>(io::BufReader::new(file)).is_ok())
    } else {
        (len == 0).then_some(false)
    })
}

/// The integer under `key` in a file of `torch.save`.
pub(super) fn pickled_number(path: &Path, key: &str) -> Option<u64> {
    let file = File::open(path).ok()?;
    let find = |bytes: Vec<u8>| after_string(&bytes, key).find_map(|rest| Some(integer(rest)?.0));
    find(read(&file, 0, 512).ok()?).or_else(|| find(pickle(&file, &zip_entries(&file)?)?))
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

/// The names and sizes in the directory at the end of a zip file. `None` if it is missing.
fn zip_entries(file: &File) -> Option<Vec<(String, u64)>> {
    let tail_at = file.metadata().ok()?.len().saturating_sub(65 << 10);
    let tail = read(file, tail_at, 65 << 10).ok()?;
    let last = tail.len().checked_sub(ZIP_END_BYTES)?;
    let end = (0..=last).rev().find(|&at| {
        tail[at..].starts_with(b"PK\x05\x06")
            && little_endian(&tail, at + 20, 2) == Some((last - at) as u64)
    })?;
    let (size, at) = match end.checked_sub(76).filter(|at| tail[*at..].starts_with(b"PK\x06\x06")) {
        Some(zip64) => (little_endian(&tail, zip64 + 40, 8)?, little_endian(&tail, zip64 + 48, 8)?),
        None => (little_endian(&tail, end + 12, 4)?, little_endian(&tail, end + 16, 4)?),
    };
    let directory = read(file, at, size).ok()?;
    let (mut rest, mut entries) = (&directory[..], Vec::new());
    while rest.starts_with(b"PK\x01\x02") {
        let len = |at| Some(little_endian(rest, at, 2)? as usize);
        let name = String::from_utf8_lossy(rest.get(46..46 + len(28)?)?);
        entries.push((name.into_owned(), little_endian(rest, 24, 4)?));
        rest = rest.get(46 + len(28)? + len(30)? + len(32)?..)?;
    }
    rest.is_empty().then_some(entries)
}

/// `torch.save` writes its pickle first, and does not compress it.
fn pickle(file: &File, entries: &[(String, u64)]) -> Option<Vec<u8>> {
    let (_, size) = entries.first().filter(|(name, _)| name.ends_with("/data.pkl"))?;
    let head = read(file, 0, 30).ok()?;
    read(file, 30 + little_endian(&head, 26, 2)? + little_endian(&head, 28, 2)?, *size).ok()
}

/// After an exception such as `KeyboardInterrupt`, `torch.save` still ends its zip file properly. Storages
/// are numbered from 0, so such a file's pickle refers to the one after the last that was written.
fn has_all_storages(file: &File, entries: &[(String, u64)]) -> bool {
    let Some(pickle) = pickle(file, entries) else {
        let trailer = ["/version", "/byteorder", "/serialization_id"];
        return !entries.iter().all(|(name, _)| trailer.iter().any(|end| name.ends_with(end)));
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
    let next = entries.iter().filter(|(name, _)| name.contains("/data/")).count().to_string();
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
