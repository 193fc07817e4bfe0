//! Members of the record that the Python package keeps at the end of a manifest's tree. They are found
//! without parsing the tree, which may have megabytes.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The checkpoint of another run with which a run has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// That run's folder or URL.
    pub run: String,
    /// Its step.
    pub step: u64,
}

impl Parent {
    /// `None` unless the manifest is of a branch.
    #[must_use]
    pub fn of(manifest: &[u8]) -> Option<Self> {
        member("branch_of", manifest)
    }
}

/// The values of `rollback_to` that the run has carried out.
pub(crate) fn rollbacks(manifest: &[u8]) -> Vec<String> {
    member("rollbacks", manifest).unwrap_or_default()
}

/// Whether only the clock has asked for this save, so that another start would have chosen another step.
#[must_use]
pub fn is_by_clock(manifest: &[u8]) -> bool {
    member("by_clock", manifest).unwrap_or(false)
}

/// The record, as Python writes JSON.
pub(crate) fn text(manifest: &[u8]) -> Option<String> {
    after(r#""tierkeep._merge:Gap",["text","#, &String::from_utf8_lossy(manifest))
}

fn member<T: DeserializeOwned>(name: &str, manifest: &[u8]) -> Option<T> {
    after(&format!("\"{name}\":"), &text(manifest)?)
}

fn after<T: DeserializeOwned>(key: &str, json: &str) -> Option<T> {
    serde_json::Deserializer::from_str(json.rsplit_once(key)?.1).into_iter().next()?.ok()
}
