//! Keeps the copies of a private file private.
//!
//! A payload states who may read it, and a tier with permission bits removes all others. A shard has that
//! in a tag of its manifest, so it also holds for replicas and for copies that are made later.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{Payload, payload::ObservedPayload};
use crate::format::manifest::Meta;

/// Who may read something. Fewer readers sort first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    Owner,
    Group,
    /// Only the umask limits it.
    #[default]
    All,
}

impl Access {
    /// Who may read a file with these permission bits.
    #[must_use]
    pub fn of_file(mode: u32) -> Self {
        match mode & 0o044 {
            0o044 => Self::All,
            0o040 => Self::Group,
            _ => Self::Owner,
        }
    }

    /// Who may enter a directory with these permission bits.
    #[must_use]
    pub fn of_directory(mode: u32) -> Self {
        Self::of_file((mode & 0o111) << 2)
    }

    /// Who may read a shard with these tags.
    #[must_use]
    pub fn of_shard(meta: &Meta) -> Self {
        for access in [Self::Owner, Self::Group] {
            if meta.tags.iter().any(|tag| access.tag() == Some(tag)) {
                return access;
            }
        }
        Self::All
    }

    /// The same for an encoded manifest, without building its tree.
    pub(crate) fn of_manifest(bytes: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Manifest {
            #[serde(default)]
            meta: Meta,
        }
        serde_json::from_slice(bytes).map_or(Self::Owner, |it: Manifest| Self::of_shard(&it.meta))
    }

    /// The tag that gives a shard this access.
    #[must_use]
    pub fn tag(self) -> Option<&'static str> {
        match self {
            Self::Owner => Some("tierkeep:owner-only"),
            Self::Group => Some("tierkeep:group-only"),
            Self::All => None,
        }
    }

    /// `payload` with this access.
    pub fn payload(self, payload: &dyn Payload) -> impl Payload {
        ObservedPayload::new(payload, |_, _| Ok(())).with_access(self)
    }

    /// Removes everybody else's permissions from `path`, if its file system stores any.
    pub fn restrict(self, path: &Path) {
        let denied = match self {
            Self::Owner => 0o077,
            Self::Group => 0o007,
            Self::All => return,
        };
        let restricted = fs::metadata(path).and_then(|found| {
            fs::set_permissions(path, Permissions::from_mode(found.permissions().mode() & !denied))
        });
        if let Err(e) = restricted {
            tracing::info!("could not restrict the permissions of {}: {e}", path.display());
        }
    }
}
