//! Why a step has failed for a tier, as one rank records it for all.
//!
//! # Invariants
//!
//! - The text is for people. Ranks act only on the kind.

use crate::{error::Error, ids::Rank, util::failed_saves::is_full};

const TEXT_CHARS_MAX: usize = 500;

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cause {
    pub(crate) kind: CauseKind,
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CauseKind {
    DiskFull,
    OverQuota,
    NoRoomForReplicas,
    /// The disk has skipped the step too. That is no failure.
    Overtaken,
    Other,
}

/// How the kinds are stored. A record without a known tag is of [`CauseKind::Other`].
const TAGS: [(CauseKind, &str); 4] = [
    (CauseKind::DiskFull, "full"),
    (CauseKind::OverQuota, "quota"),
    (CauseKind::NoRoomForReplicas, "no-room"),
    (CauseKind::Overtaken, "overtaken"),
];

impl Cause {
    /// The cause with which `rank` fails a step for all ranks.
    pub(crate) fn of_error(rank: Rank, error: &Error) -> Self {
        let kind = match error {
            Error::Io { source, .. } if source.raw_os_error() == Some(libc::EDQUOT) => {
                CauseKind::OverQuota
            }
            _ if is_full(error) => CauseKind::DiskFull,
            _ => CauseKind::Other,
        };
        Self { kind, text: format!("{rank}: {}", error.chain()) }
    }

    pub(crate) fn is_lack_of_disk_space(&self) -> bool {
        matches!(self.kind, CauseKind::DiskFull | CauseKind::OverQuota)
    }

    /// The record: the kind's tag if it has one, `!`, and the text.
    pub(super) fn word(&self) -> String {
        let tag = TAGS.iter().find(|(kind, _)| *kind == self.kind).map_or("", |(_, tag)| tag);
        let text = String::from_iter(self.text.chars().filter(|c| *c != '\0').take(TEXT_CHARS_MAX));
        format!("{tag}!{text}")
    }

    pub(super) fn of_word(word: &str) -> Self {
        let (tag, text) = word.split_once('!').unwrap_or(("", word));
        let known = TAGS.iter().find(|(_, known)| *known == tag);
        Self { kind: known.map_or(CauseKind::Other, |(kind, _)| *kind), text: text.into() }
    }
}

impl<T: Into<String>> From<T> for Cause {
    fn from(text: T) -> Self {
        Self { kind: CauseKind::Other, text: text.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_ranks_can_distinguish_a_full_disk_and_an_exceeded_quota_from_other_failures() {
        let kinds = [libc::EDQUOT, libc::ENOSPC, libc::EIO].map(|code| {
            let source = std::io::Error::from_raw_os_error(code);
            let cause = Cause::of_error(Rank(1), &Error::Io { what: "write full!".into(), source });
            assert_eq!(Cause::of_word(&cause.word()), cause);
            cause.kind
        });
        assert_eq!(kinds, [CauseKind::OverQuota, CauseKind::DiskFull, CauseKind::Other]);
    }

    #[test]
    fn record_without_a_tag_keeps_its_text() {
        assert_eq!(Cause::of_word("!rank 1: disk full: x"), "rank 1: disk full: x".into());
    }
}
