//! The value of one setting, and the error for an invalid one.

use crate::exit::{Failure, USAGE};

/// One value, and where it was given.
pub(crate) struct SettingValue {
    pub(super) text: String,
    pub(super) from: String,
}

#[cfg(test)]
impl SettingValue {
    pub(super) fn of(text: &str) -> Self {
        Self { text: text.into(), from: "a test".into() }
    }
}

pub(super) fn wrong(key: &str, given: &SettingValue, why: &str, hint: &str) -> Failure {
    let SettingValue { text, from } = given;
    Failure::own(USAGE, format!("{key} = {text:?} ({from}): {why}"), hint)
}
