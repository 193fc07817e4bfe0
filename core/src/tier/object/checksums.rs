//! Which checksums a store accepts with an upload.
//!
//! Amazon and MinIO compare a CRC-32 of each part and of the whole object, which goes back to the save.
//! Some stores know only the checksums of parts (Cloudflare R2, Garage), and some refuse the headers (older
//! Backblaze B2). The first upload tries the ways in this order, and later uploads use the one that worked.
//! A store that has compared a CRC-32 repeats it in its answer. One that does not (Ceph 19) gets the MD5.
//!
//! # Invariants
//!
//! - In every way, the store compares each byte that it receives with a checksum.

use std::sync::Mutex;

use crate::util::notify::locked;

/// A way to let the store compare the bytes that it receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checksums {
    /// CRC-32 of each part, and of the whole object.
    FullObject,
    /// CRC-32 of each part.
    Parts,
    /// MD5 of each request's body (`Content-MD5`), which the first S3 had already. It costs a second read of
    /// the payload.
    Md5,
}

impl Checksums {
    const ALL: [Self; 3] = [Self::FullObject, Self::Parts, Self::Md5];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::FullObject => "the CRC-32 of the whole object and of its parts",
            Self::Parts => "the CRC-32 of its parts",
            Self::Md5 => "the MD5 of each request",
        }
    }
}

/// The checksum of one request's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Digest {
    Crc32(u32),
    Md5([u8; 16]),
}

/// What is known about one store.
#[derive(Debug, Default)]
pub(super) struct Accepted(Mutex<Option<Checksums>>);

impl Accepted {
    pub(super) fn only(way: Checksums) -> Self {
        Self(Mutex::new(Some(way)))
    }

    pub(super) fn known(&self) -> Option<Checksums> {
        *locked(&self.0)
    }

    /// MD5 stays once it was learned, because a store that ignores the other ways seems to accept them.
    pub(super) fn learn(&self, way: Checksums) {
        let mut known = locked(&self.0);
        if *known == Some(Checksums::Md5) {
            return;
        }
        let before = known.replace(way);
        if before != Some(way) && way != Checksums::FullObject {
            tracing::info!("uploads to this store carry {}", way.name());
        }
    }

    /// The ways to try, the best one first.
    pub(super) fn candidates(&self) -> Vec<Checksums> {
        self.known().map_or_else(|| Checksums::ALL.to_vec(), |way| vec![way])
    }
}
