//! Where a run continues. A start, a reader, the status and a prefetch all ask [`settle`].
//!
//! ```text
//! Sources --gather--> Facts --decide--> start | wait | refuse
//!                       ^-----------------'  or read more: only shards that matter are checked
//! ```
//!
//! `facts` reads, `rules` decides without a tier, a clock or a log, and `refusal` has the errors.
//! `session::start` acts on the result.

mod deleted_step;
mod doubt;
mod evidence;
mod facts;
mod histories;
mod identity;
mod non_finite;
mod refusal;
mod request;
mod rollback;
mod rules;
mod sources;
mod storage;
#[cfg(test)]
mod tests;

use self::rules::{Stop, decide};
pub(crate) use self::{
    facts::{BY_RM, Checked, Facts, OTHER_STORAGE},
    histories::Conflict,
    refusal::Refusal,
    request::Waited,
    rollback::carried_out,
    rules::{Plan, Verdict},
    sources::{NodeLiveness, OtherNodes, ReadRun, SharedRam, Sources, Starter},
};
pub use self::{
    request::{Fallback, Named, Request, Target},
    rollback::Rollback,
};
use crate::{
    catalog::attempt::Attempts,
    error::{Error, ErrorKind, Result},
};

/// Reads what the rules need, and returns their verdict.
///
/// # Errors
/// A tier or a node has stopped answering, or a step that `request` names cannot be restored.
pub(crate) fn settle(
    sources: &Sources<'_>,
    attempts: Attempts,
    request: Request,
    waited: Waited,
) -> Result<(Facts, Verdict)> {
    let mut facts = Facts::gather(sources, attempts, request.target)?;
    loop {
        match decide(&facts, request, waited) {
            Stop::Verdict(verdict) => return Ok((facts, *verdict)),
            Stop::Check(target) => facts.check(sources, target)?,
            Stop::Try(target) => match facts.check(sources, target) {
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => {
                    facts.checked.insert(target, Checked::default());
                }
                other => other?,
            },
            Stop::Follow(conflict) => facts.follow(sources, *conflict, request.target)?,
        }
    }
}

/// For a caller that starts no job: how a start would end if no missing node returned.
pub(crate) fn preview(
    sources: &Sources<'_>,
    attempts: Attempts,
    fallback: Fallback,
) -> Result<(Facts, Result<Plan, Refusal>)> {
    match settle(sources, attempts, Request { target: Target::Newest, fallback }, Waited::Long)? {
        (facts, Verdict::Start(plan)) => Ok((facts, Ok(plan))),
        (facts, Verdict::Refuse(why)) => Ok((facts, Err(why))),
        _ => Err(Error::Bug("the rules asked a reader to wait or to change the run".into())),
    }
}
