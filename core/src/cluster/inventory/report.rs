//! How an agent reports its inventory, and the shards that it has checked, to the agent that asked.

use std::{collections::BTreeMap, sync::Arc};

use tierkeep_proto::peer as wire;

use crate::{
    catalog::{
        attempt::number_of,
        nodes::ROSTER,
        survey::{CheckpointListing, survey},
    },
    cluster::{convert, parity::PARITY, wire_key},
    error::{Error, Result},
    format::{
        manifest::facts::ShardFacts,
        paths::{ATTEMPTS, BAD},
        ranks,
    },
    ids::{AttemptRef, Rank},
    tier::{CheckedShards, Tier},
};

/// Numbers in ascending order as text. An empty set is an empty text.
pub(crate) fn numbers_text(numbers: impl IntoIterator<Item = u32>) -> String {
    ranks::ranges(&numbers.into_iter().collect::<Vec<_>>())
}

/// The inverse of [`numbers_text`].
pub(crate) fn numbers(text: &str) -> Result<Vec<u32>> {
    match text {
        "" => Ok(Vec::new()),
        text => ranks::parse(text).ok_or_else(|| {
            Error::invalid(format!(
                "another agent sent {text:.60?}, which is not a valid set of numbers: run \
                 the same version of tierkeep on all nodes"
            ))
        }),
    }
}

/// The ranks in a request.
///
/// # Errors
/// The text is not a set of ranks.
pub(crate) fn ranks_of(text: &str) -> Result<Vec<Rank>> {
    Ok(numbers(text)?.into_iter().map(Rank).collect())
}

/// What a tier has of a run. The caller fills in which tier it is.
///
/// # Errors
/// The tier did not answer.
pub(crate) fn tier_report(tier: &dyn Tier) -> Result<wire::TierInventory> {
    let mut records = Vec::new();
    let mut joined = Vec::new();
    let mut files = Vec::new();
    for entry in tier.list(ATTEMPTS)? {
        records.extend(number_of(&entry.name));
        joined.extend(entry.name.strip_suffix(".joined").and_then(number_of));
    }
    records.dedup(); // Each record is there twice, under names that stand together.
    for dir in [BAD, ROSTER, PARITY] {
        let here = tier.list(dir)?.into_iter().filter(|entry| !entry.is_dir);
        files.extend(here.map(|entry| format!("{dir}/{}", entry.name)));
    }
    let checkpoint = |found: CheckpointListing| wire::CheckpointInventory {
        key: Some(wire_key(&found.key)),
        ranks: numbers_text(found.listings.iter().flat_map(|l| &l.manifests).map(|rank| rank.0)),
        sealed: found.sealed(),
        deleted: found.deleted(),
        non_finite: found.non_finite(),
    };
    Ok(wire::TierInventory {
        tier: 0,
        records: numbers_text(records),
        joined: numbers_text(joined),
        files,
        checkpoints: survey(&[tier])?.into_iter().map(checkpoint).collect(),
    })
}

/// The answer to a request to check shards.
pub(crate) fn check_reply(checked: CheckedShards) -> wire::CheckedShards {
    let mut ranks_by_facts: BTreeMap<Arc<ShardFacts>, Vec<u32>> = BTreeMap::new();
    let mut bad = Vec::new();
    for (rank, shard) in checked {
        match shard {
            Ok(facts) => ranks_by_facts.entry(facts).or_default().push(rank.0),
            Err(why) => bad.push(wire::BadShard { rank: rank.0, why }),
        }
    }
    let good = |(facts, ranks): (Arc<ShardFacts>, Vec<u32>)| wire::GoodShards {
        ranks: numbers_text(ranks),
        run_id: facts.run_id.0.to_vec(),
        attempt: facts.attempt.number,
        attempt_id: facts.attempt.id.0.to_vec(),
        savers: facts.savers.to_string(),
        replicated: facts.replicated.to_string(),
    };
    wire::CheckedShards { good: ranks_by_facts.into_iter().map(good).collect(), bad }
}

/// The inverse of [`check_reply`].
///
/// # Errors
/// The other agent sent something else.
pub(super) fn checked_of(message: wire::CheckedShards) -> Result<CheckedShards> {
    let mut checked = CheckedShards::new();
    for good in message.good {
        let attempt = AttemptRef { number: good.attempt, id: convert::id(&good.attempt_id)? };
        let facts = Arc::new(ShardFacts {
            run_id: convert::id(&good.run_id)?,
            attempt,
            savers: good.savers.into(),
            replicated: good.replicated.into(),
        });
        checked.extend(numbers(&good.ranks)?.into_iter().map(|r| (Rank(r), Ok(facts.clone()))));
    }
    checked.extend(message.bad.into_iter().map(|bad| (Rank(bad.rank), Err(bad.why))));
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Id;

    #[test]
    fn shard_check_results_round_trip_through_the_wire_format() {
        let facts = |replicated: &str| ShardFacts {
            run_id: Id([1; 16]),
            attempt: AttemptRef { number: 7, id: Id([2; 16]) },
            savers: "0-7".into(),
            replicated: replicated.into(),
        };
        let mut checked = CheckedShards::new();
        for rank in [0, 1, 2, 5] {
            checked.insert(Rank(rank), Ok(Arc::new(facts(""))));
        }
        checked.insert(Rank(3), Ok(Arc::new(facts("8:ab:cd"))));
        checked.insert(Rank(4), Err("its payload is missing".into()));
        let reply = check_reply(checked.clone());
        let sets: Vec<&str> = reply.good.iter().map(|good| good.ranks.as_str()).collect();
        assert_eq!(sets, ["0-2,5", "3"]);
        assert_eq!(checked_of(reply).unwrap(), checked);
    }

    #[test]
    fn malformed_checkpoint_listing_from_another_node_is_rejected() {
        assert_eq!(numbers("").unwrap(), [0_u32; 0]);
        for text in ["x", "3-1", "0-99999999"] {
            assert!(numbers(text).is_err(), "{text}");
        }
        let good = wire::GoodShards { ranks: "0-3".into(), ..wire::GoodShards::default() };
        let message = wire::CheckedShards { good: vec![good], bad: vec![] };
        assert!(checked_of(message).is_err(), "without the ids of the run and the attempt");
    }
}
