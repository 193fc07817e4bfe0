//! The value of one setting, and the error for an invalid one.

use std::path::PathBuf;

use tierkeep::util::parse;

use crate::exit::{Failure, USAGE};

/// One value, and where it was given.
pub(crate) struct SettingValue {
    pub(super) text: String,
    pub(super) from: String,
}

impl SettingValue {
    /// A service has no meaningful working directory, so this refuses a relative path.
    pub(super) fn absolute_path(&self, key: &str, hint: &str) -> Result<PathBuf, Failure> {
        let path = parse::path(&self.text).ok().filter(|path| path.is_absolute());
        path.ok_or_else(|| wrong(key, self, "must be an absolute path", hint))
    }

    #[cfg(test)]
    pub(super) fn of(text: &str) -> Self {
        Self { text: text.into(), from: "a test".into() }
    }
}

pub(super) fn wrong(key: &str, given: &SettingValue, why: &str, hint: &str) -> Failure {
    let SettingValue { text, from } = given;
    Failure::own(USAGE, format!("{key} = {text:?} ({from}): {why}"), hint)
}
