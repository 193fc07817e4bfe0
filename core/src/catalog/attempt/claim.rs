//! Claims: each rank of an attempt belongs to exactly one process.

use super::Durable;
use crate::{
    error::{Error, Result},
    ids::{AttemptRef, Id, Rank},
    tier::{Created, Tier, find_record},
};

pub(super) const CLAIMS: &str = "_claims";

/// Claims one rank of an attempt for the process that has `nonce`.
///
/// # Errors
/// [`Error::Fenced`] if another process has claimed the rank.
pub(crate) fn claim(tier: &dyn Tier, attempt: &AttemptRef, rank: Rank, nonce: &Id) -> Result<()> {
    claim_with(Durable::Now, tier, attempt, rank, nonce)
}

/// The same, with a choice of when the claim is synced.
pub(crate) fn claim_with(
    durable: Durable,
    tier: &dyn Tier,
    attempt: &AttemptRef,
    rank: Rank,
    nonce: &Id,
) -> Result<()> {
    let name = claim_name(attempt, rank);
    let text = format!("{nonce}\n");
    match durable.create(tier, &name, text.as_bytes())? {
        Created::New => Ok(()),
        Created::Exists if find_record(tier, &name)?.as_deref() == Some(text.as_bytes()) => Ok(()),
        Created::Exists => Err(Error::Fenced {
            why: format!(
                "another process has already joined {attempt} as {rank} ({name}): restart all \
                 ranks of the job together"
            ),
        }),
    }
}

/// Whether the process that has `nonce` has claimed this rank of the attempt.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn is_claimed_by(
    tier: &dyn Tier,
    attempt: &AttemptRef,
    rank: Rank,
    nonce: &Id,
) -> Result<bool> {
    let recorded = find_record(tier, &claim_name(attempt, rank))?;
    Ok(recorded.is_some_and(|text| text == format!("{nonce}\n").as_bytes()))
}

/// Whether any process has claimed this rank of the attempt.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn is_claimed(tier: &dyn Tier, attempt: &AttemptRef, rank: Rank) -> Result<bool> {
    Ok(find_record(tier, &claim_name(attempt, rank))?.is_some())
}

fn claim_name(attempt: &AttemptRef, rank: Rank) -> String {
    format!("{CLAIMS}/{}/rank-{:06}", attempt.dir(), rank.0)
}
