//! Random ids.

use crate::{
    error::{Error, Result},
    ids::Id,
};

impl Id {
    /// A new random id from the operating system.
    ///
    /// # Errors
    /// The operating system cannot provide random bytes.
    pub fn random() -> Result<Self> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|e| Error::Io {
            what: "generate a random ID".into(),
            source: std::io::Error::other(e.to_string()),
        })?;
        Ok(Self(bytes))
    }
}
