//! Formats numbers of bytes for people.

/// Formats a number of bytes, as in `1.5 GiB`.
#[must_use]
pub fn human(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}
