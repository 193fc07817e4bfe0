//! Text from and for people: the files that they edit, and the commands that they type.

use std::{borrow::Cow, fs, io, path::Path};

/// The text of a file: UTF-8, or the encoding that its byte order mark names. Invalid bytes become U+FFFD.
#[must_use]
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Reads a file that a user provides, in place of [`fs::read_to_string`].
///
/// # Errors
/// Those of the file system, and [`io::ErrorKind::InvalidData`] for a line that [`decode`] cannot read.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    match text.lines().position(|line| has_errors && line.contains(char::REPLACEMENT_CHARACTER)) {
        None => Ok(text.into_owned()),
        Some(index) => {
            let why = format!("line {} is not UTF-8: save the file as UTF-8", index + 1);
            Err(io::Error::new(io::ErrorKind::InvalidData, why))
        }
    }
}

/// A path as one word of a shell, for a command that a message suggests.
pub fn shell_word(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_string_lossy();
    let text = if text.starts_with('-') { format!("./{text}") } else { text.into_owned() };
    shlex::try_quote(&text).map_or_else(|_| text.clone(), Into::into)
}
