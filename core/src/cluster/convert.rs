//! Converts values that both protocols use, between trainer and agent and between agents, to the
//! core's types and back.
//!
//! Values from the other side are checked here, before they are used.

use prost::Message as _;
use tierkeep_proto::{
    peer::{NodeList, NodeRanks},
    trainer::{self as wire, failure, remedy},
};

use crate::{
    catalog::attempt::AttemptRecord,
    error::{
        Context, Error, ErrorKind, Hint, Result,
        advice::{Action, Remedy},
    },
    format::record,
    ids::{Id, Step},
    tier::TierKind,
};

/// An error as a message.
pub(crate) fn failure(error: &Error) -> wire::Failure {
    use failure::{Detail, Hint as WireHint, Kind};
    let kind = match error.kind() {
        ErrorKind::Unavailable => Kind::Unavailable,
        ErrorKind::Corrupt => Kind::Corrupt,
        ErrorKind::Fenced => Kind::Fenced,
        ErrorKind::NotFound => Kind::NotFound,
        ErrorKind::Invalid => Kind::Invalid,
        ErrorKind::Unsupported => Kind::Unsupported,
        ErrorKind::Bug => Kind::Bug,
    };
    let detail = match error.plain() {
        Error::Deadline { what, seconds, missing } => Some(Detail::Deadline(wire::Deadline {
            what: what.clone(),
            seconds: *seconds,
            missing: missing.clone(),
        })),
        Error::Mismatch(lines) => Some(Detail::Mismatch(wire::Lines { lines: lines.clone() })),
        Error::Budget { sum } | Error::BudgetPending { sum } => Some(Detail::Budget(sum.clone())),
        Error::Skipped { step, why } => {
            Some(Detail::Skipped(wire::Skipped { step: step.0, why: why.clone() }))
        }
        Error::OtherUser { .. } => Some(Detail::OtherUser(true)),
        Error::NoRoomForReplicas => Some(Detail::NoRoomForReplicas(true)),
        _ => None,
    };
    let hint = error.hint().map(|hint| match hint {
        Hint::AcceptOlder => WireHint::AcceptOlder(true),
        Hint::NameAttempt(number) => WireHint::NameAttempt(number),
        Hint::RestoreFirst => WireHint::RestoreFirst(true),
        Hint::Rollback => WireHint::Rollback(true),
    });
    let remedies = error.remedies().iter().map(remedy).collect();
    wire::Failure { kind: kind.into(), message: error.plain().chain(), detail, hint, remedies }
}

fn remedy(remedy: &Remedy) -> wire::Remedy {
    let action = match remedy.action {
        Action::Choose { step, attempt } => {
            remedy::Action::Choose(remedy::Choose { step, attempt })
        }
        Action::Fresh => remedy::Action::Fresh(true),
    };
    wire::Remedy { intro: remedy.intro.clone(), action: Some(action) }
}

/// `None` for a remedy that only a newer agent knows.
fn remedy_of(message: wire::Remedy) -> Option<Remedy> {
    let action = match message.action? {
        remedy::Action::Choose(remedy::Choose { step, attempt }) => {
            Action::Choose { step, attempt }
        }
        remedy::Action::Fresh(_) => Action::Fresh,
    };
    Some(action.after(message.intro))
}

/// The error that the other side reported.
pub(crate) fn error(message: wire::Failure) -> Error {
    use failure::{Detail, Hint as WireHint, Kind};
    let kind = match message.kind() {
        Kind::Corrupt => ErrorKind::Corrupt,
        Kind::Fenced => ErrorKind::Fenced,
        Kind::NotFound => ErrorKind::NotFound,
        Kind::Invalid => ErrorKind::Invalid,
        Kind::Unsupported => ErrorKind::Unsupported,
        Kind::Bug => ErrorKind::Bug,
        // This kind of error is known only to a newer agent. At the least, it means that the caller
        // may try again later.
        Kind::Unavailable | Kind::Unknown => ErrorKind::Unavailable,
    };
    let plain = match message.detail {
        Some(Detail::Deadline(wire::Deadline { what, seconds, missing })) => {
            Error::Deadline { what, seconds, missing }
        }
        Some(Detail::Mismatch(wire::Lines { lines })) => Error::Mismatch(lines),
        Some(Detail::Budget(sum)) => Error::Budget { sum },
        Some(Detail::Skipped(wire::Skipped { step, why })) => {
            Error::Skipped { step: Step(step), why }
        }
        Some(Detail::OtherUser(_)) => Error::OtherUser { why: message.message },
        Some(Detail::NoRoomForReplicas(_)) => Error::NoRoomForReplicas,
        None => Error::Shared { kind, message: message.message },
    };
    let plain = plain.with_remedies(message.remedies.into_iter().filter_map(remedy_of));
    match message.hint {
        Some(WireHint::AcceptOlder(_)) => plain.with_hint(Hint::AcceptOlder),
        Some(WireHint::NameAttempt(number)) => plain.with_hint(Hint::NameAttempt(number)),
        Some(WireHint::RestoreFirst(_)) => plain.with_hint(Hint::RestoreFirst),
        Some(WireHint::Rollback(_)) => plain.with_hint(Hint::Rollback),
        None => plain,
    }
}

pub(crate) fn id(bytes: &[u8]) -> Result<Id> {
    let bytes = bytes.try_into();
    bytes.map(Id).map_err(|_| {
        Error::invalid("a message from another agent has an invalid ID: expected 16 bytes")
    })
}

pub(crate) fn record_of(bytes: &[u8]) -> Result<AttemptRecord> {
    record::open(bytes, "an attempt record from the other side")
}

/// The nodes of a roster, as they travel.
pub(crate) fn nodes_bytes(nodes: Vec<NodeRanks>) -> Result<Vec<u8>> {
    zstd::bulk::compress(&NodeList { nodes }.encode_to_vec(), 1)
        .with_context(|| "compress the list of the job's nodes".into())
}

pub(crate) fn nodes_of(bytes: &[u8]) -> Result<Vec<NodeRanks>> {
    let list = zstd::bulk::decompress(bytes, FRAME_BYTES_MAX)
        .ok()
        .and_then(|plain| NodeList::decode(&*plain).ok());
    Ok(list
        .ok_or_else(|| {
            Error::invalid(
                "could not decode the list of the job's nodes that another agent sent: run \
                 the same version of tierkeep on all nodes",
            )
        })?
        .nodes)
}

pub(crate) fn tier(kind: TierKind) -> wire::Tier {
    match kind {
        TierKind::Ram => wire::Tier::Ram,
        TierKind::Disk => wire::Tier::Disk,
        TierKind::Peer => wire::Tier::Peer,
        TierKind::Object => wire::Tier::Object,
    }
}

pub(crate) fn tier_kind(code: i32) -> Result<TierKind> {
    match wire::Tier::try_from(code) {
        Ok(wire::Tier::Ram) => Ok(TierKind::Ram),
        Ok(wire::Tier::Disk) => Ok(TierKind::Disk),
        Ok(wire::Tier::Peer) => Ok(TierKind::Peer),
        Ok(wire::Tier::Object) => Ok(TierKind::Object),
        _ => Err(Error::invalid(format!(
            "another agent named the unknown storage tier {code}: run the same version of \
             tierkeep on all nodes"
        ))),
    }
}

/// The largest message on a socket. A manifest that is larger cannot be sent; one with 2,000 tensors
/// has half a mebibyte.
pub(crate) const FRAME_BYTES_MAX: usize = 64 << 20;
