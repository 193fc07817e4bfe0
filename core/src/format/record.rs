//! The format that all small JSON files share: an object whose first member is the file's own checksum.
//!
//! ```text
//! {"checksum":"1a2b3c4d","format":1,...}\n
//! ```
//!
//! The checksum is the CRC-32 of the whole file, taken with its eight digits set to zeros. So a reader
//! finds any single flipped bit, in the digits too.
//!
//! # Invariants
//!
//! - [`open`] accepts what [`seal`] made, and refuses the same bytes with any one bit flipped.
//! - A newer format and an unknown required feature are errors of their own, not damage.

use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// The format version that this build writes, and the newest that it reads.
pub(crate) const FORMAT: u32 = 1;
/// The features that this build can read, beyond the base format.
pub(crate) const FEATURES: [&str; 5] = ["replicated", "boxes", "packed", "ranges", "summary"];
/// The maximum length of a record. `tier` refuses a longer file before it reads it into memory. A
/// manifest with 4 million tensors has about 1 GiB.
pub(crate) const RECORD_BYTES_MAX: u64 = crate::state::value::VALUE_BYTES_MAX;

const HEAD: &[u8] = b"{\"checksum\":\"";
const DIGITS: std::ops::Range<usize> = 13..21;

/// Makes a record: puts the checksum in front of `body`, which is a JSON object with at least one member.
pub(crate) fn seal(body: &[u8]) -> Vec<u8> {
    assert!(body.len() > 2 && body[0] == b'{', "a record is an object with members");
    let mut text = Vec::with_capacity(body.len() + 32);
    text.extend_from_slice(HEAD);
    text.extend_from_slice(b"00000000\",");
    text.extend_from_slice(&body[1..]);
    text.push(b'\n');
    let crc = format!("{:08x}", crc32fast::hash(&text));
    text[DIGITS].copy_from_slice(crc.as_bytes());
    text
}

/// The JSON object of a record that [`seal`] made, without the checksum.
pub(crate) fn body(record: &[u8]) -> Vec<u8> {
    let members = record.get(DIGITS.end + 2..record.len().saturating_sub(1)).unwrap_or_default();
    [b"{", members].concat()
}

/// True if these bytes are a record that lists `feature` as required.
pub(crate) fn requires(bytes: &[u8], feature: &str) -> bool {
    Head::of(bytes).is_ok_and(|head| head.required_features.iter().any(|f| f == feature))
}

/// Checks a record and decodes it. `file` is its name in error messages.
///
/// # Errors
/// [`Error::Damaged`] or [`Error::NewerFormat`].
pub(crate) fn open<T: DeserializeOwned>(bytes: &[u8], file: &str) -> Result<T> {
    check(bytes).map_err(|why| Error::damaged(file, why))?;
    let head = Head::of(bytes)
        .map_err(|e| Error::damaged(file, format!("it is not a valid metadata file: {e}")))?;
    if head.format > FORMAT {
        return Err(Error::NewerFormat {
            file: file.into(),
            found: head.format.to_string(),
            known: FORMAT.to_string(),
        });
    }
    if let Some(feature) = head.required_features.iter().find(|f| !FEATURES.contains(&f.as_str())) {
        return Err(Error::NewerFormat {
            file: file.into(),
            found: format!("{FORMAT} with feature {feature:?}"),
            known: format!("{FORMAT} without it"),
        });
    }
    serde_json::from_slice(bytes)
        .map_err(|e| Error::damaged(file, format!("it is not a valid metadata file: {e}")))
}

#[derive(serde::Deserialize)]
struct Head {
    format: u32,
    #[serde(default)]
    required_features: Vec<String>,
}

impl Head {
    /// Reads only the start of a record that begins as manifests do, because they may have megabytes.
    fn of(bytes: &[u8]) -> serde_json::Result<Self> {
        let members = bytes.get(DIGITS.end..).unwrap_or_default();
        let Some(rest) = members.strip_prefix(br#"","format":1,"required_features":"#) else {
            return serde_json::from_slice(bytes);
        };
        let mut rest = serde_json::Deserializer::from_slice(rest);
        Ok(Self { format: 1, required_features: serde::Deserialize::deserialize(&mut rest)? })
    }
}

/// True if the checksum of these bytes is right.
pub(crate) fn is_sound(bytes: &[u8]) -> bool {
    check(bytes).is_ok()
}

fn check(bytes: &[u8]) -> Result<(), String> {
    if bytes.is_empty() {
        return Err("it is empty".into());
    }
    let (Some(digits), true) = (bytes.get(DIGITS), bytes.starts_with(HEAD)) else {
        return Err("it does not begin with a checksum".into());
    };
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(HEAD);
    hasher.update(b"00000000");
    hasher.update(&bytes[DIGITS.end..]);
    let found = format!("{:08x}", hasher.finalize());
    if found.as_bytes() != digits {
        return Err(format!(
            "its checksum is {found}, but should be {}",
            String::from_utf8_lossy(digits)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Plain {
        format: u32,
        word: String,
    }

    #[test]
    fn checksummed_metadata_round_trips_and_any_flipped_bit_is_rejected() {
        let text = seal(br#"{"format":1,"word":"hello"}"#);
        let read: Plain = open(&text, "x").unwrap();
        assert_eq!(read, Plain { format: 1, word: "hello".into() });
        for bit in 0..text.len() * 8 {
            let mut bad = text.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let error = open::<Plain>(&bad, "x").unwrap_err();
            assert!(matches!(error, Error::Damaged { .. }), "bit {bit}: {error}");
        }
        for len in 0..text.len() {
            assert!(open::<Plain>(&text[..len], "x").is_err(), "length {len}");
        }
    }

    #[test]
    fn newer_format_and_unknown_required_feature_have_distinct_errors() {
        let newer = seal(br#"{"format":2,"word":"x"}"#);
        assert_eq!(
            open::<Plain>(&newer, "a/b.json").unwrap_err().to_string(),
            "a/b.json has format 2, this tierkeep reads up to 1: upgrade tierkeep"
        );
        let feature = seal(br#"{"format":1,"required_features":["parity"],"word":"x"}"#);
        assert!(matches!(open::<Plain>(&feature, "x").unwrap_err(), Error::NewerFormat { .. }));
    }
}
