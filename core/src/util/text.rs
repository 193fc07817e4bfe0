//! Reads text files that people edit, in the encodings that editors save them in.
//!
//! Windows editors save UTF-8 with a byte order mark, UTF-16, or a regional code page. The first two are
//! recognised and decoded. A code page cannot be recognised. Its letters are ignored in comments;
//! elsewhere the error names the line.

use std::{fs, io, path::Path};

/// Reads a settings file, in place of [`fs::read_to_string`]. Comments begin with `#` or `;`, at the
/// beginning of a line or after white space.
///
/// # Errors
/// Those of the file system, and [`io::ErrorKind::InvalidData`], which names the line that is not UTF-8
/// and says what to do.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// A path as one word of a shell, for a command that a message suggests.
#[doc(hidden)]
pub fn shell_word(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_string_lossy();
    let text = if text.starts_with('-') { format!("./{text}") } else { text.into_owned() };
    shlex::try_quote(&text).map_or_else(|_| text.clone(), Into::into)
}

pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let text = char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
        let text: Result<String, _> = text;
        text.ok().filter(|_| rest.is_empty()).ok_or("it is broken UTF-16: save it as UTF-8".into())
    };
    match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => lines(rest),
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // Some editors omit the byte order mark. Settings begin with an ASCII character, and only UTF-16
        // has a zero byte next to it.
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes),
        _ => lines(bytes),
    }
}

fn lines(bytes: &[u8]) -> Result<String, String> {
    let mut text = String::with_capacity(bytes.len());
    for (number, line) in (1..).zip(bytes.split_inclusive(|byte| *byte == b'\n')) {
        let before = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if before.len() < line.len() && !ends_in_comment(before) {
            return Err(format!("line {number} is not UTF-8: save the file as UTF-8"));
        }
        text += &String::from_utf8_lossy(line);
    }
    Ok(text)
}

/// True if the rest of the line after `before` is a comment.
fn ends_in_comment(before: &str) -> bool {
    let mut quote = None;
    let mut last = ' ';
    for c in before.chars() {
        match (quote, c) {
            (None, '#' | ';') if last.is_whitespace() => return true,
            (None, '"' | '\'') => quote = Some(c),
            (Some(open), _) if open == c => quote = None,
            _ => {}
        }
        last = c;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# für alle\nnode = \"größe-1\"  # größer\n";

    #[test]
    fn text_file_with_a_windows_encoding_is_read() {
        let units: Vec<u16> = TEXT.encode_utf16().collect();
        let le: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let be: Vec<u8> = units.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        let marked = |mark: &[u8], rest: &[u8]| [mark, rest].concat();
        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked(&[0xEF, 0xBB, 0xBF], TEXT.as_bytes()),
            marked(&[0xFF, 0xFE], &le),
            marked(&[0xFE, 0xFF], &be),
            le,
            be,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{:x?}", &bytes[..4]);
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn non_utf8_characters_are_allowed_in_comments_and_reported_elsewhere() {
        let good = b"# f\xFCr alle\r\n; f\xFCr\na = 'x # y' # gr\xF6\xDFer\n";
        let text = decode(good).unwrap();
        assert!(text.contains("a = 'x # y' # gr\u{FFFD}"), "{text}");
        for (line, bad) in [
            (1, b"node = gr\xF6\xDFe\n".as_slice()),
            (2, b"\nnode = \"a # gr\xF6\xDFe\"\n"),
            (3, b"# x\n\nsecret = a#\xF6\n"),
        ] {
            let why = decode(bad).unwrap_err();
            assert_eq!(why, format!("line {line} is not UTF-8: save the file as UTF-8"));
        }
        assert!(decode(&[0xFF, 0xFE, 0x41]).unwrap_err().contains("UTF-16"));
    }
}
