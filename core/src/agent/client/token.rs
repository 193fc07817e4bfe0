//! Reads the token that identifies this process to an agent with tenants. The cluster keeps the token's
//! file up to date.

use std::{io::Read, path::Path};

use crate::{
    error::{Context, Error, Result},
    util::text::decode,
};

/// A service account's token has one or two kilobytes.
const BYTES_MAX: u64 = 64 << 10;

/// Reads the current token. The cluster replaces it long before it expires.
///
/// # Errors
/// The file cannot be read, or has no token.
pub(super) fn read(file: Option<&Path>) -> Result<String> {
    let Some(file) = file else { return Ok(String::new()) };
    let mut bytes = Vec::new();
    let opened = std::fs::File::open(file).at("read the token in", file)?;
    opened.take(BYTES_MAX + 1).read_to_end(&mut bytes).at("read the token in", file)?;
    let text = decode(&bytes);
    let token = text.trim();
    if token.is_empty() || bytes.len() as u64 > BYTES_MAX {
        let why = format!("{} (TIERKEEP_TOKEN_FILE) has no token", file.display());
        return Err(Error::invalid(why));
    }
    Ok(token.into())
}
