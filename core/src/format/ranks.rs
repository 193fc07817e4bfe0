//! A set of ranks in a record: short sets as a list, `[0,1,2,8]`, long ones as ranges, `"0-2,8"`.
//!
//! The record of an attempt and each of its manifests name every rank that saves. With lists, a checkpoint of
//! 80,000 ranks would write 37 GB of them.
//!
//! # Invariants
//!
//! - A record with ranges requires [`FEATURE`], so a release that knows only lists refuses it by name.
//! - Sets of up to [`LISTED_MAX`] ranks are written as lists. Release 0.1 could start no larger job with
//!   agents, so agents of both releases can serve one job while they are upgraded.
//! - A forged text makes no reader allocate more than [`RANKS_MAX`] ranks, and a list of sets no more than
//!   sixteen times as many.

use serde::{Deserialize, Deserializer, Serializer, de::Error};

/// The maximum number of ranks. Limits how much memory a forged file can make a reader allocate.
pub(crate) const RANKS_MAX: usize = 1 << 20;

/// The required feature of a record with ranges.
pub(crate) const FEATURE: &str = "ranges";

/// The longest set that is written as a list.
const LISTED_MAX: usize = 4096;

/// True if this set is written as ranges.
pub(crate) fn needs_ranges(ranks: &[u32]) -> bool {
    ranks.len() > LISTED_MAX
}

pub(crate) fn serialize<S: Serializer>(ranks: &[u32], s: S) -> Result<S::Ok, S::Error> {
    if needs_ranges(ranks) { s.serialize_str(&ranges(ranks)) } else { s.collect_seq(ranks) }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum StoredRanks {
    List(Vec<u32>),
    Ranges(String),
}

impl StoredRanks {
    fn ranks<E: Error>(self) -> Result<Vec<u32>, E> {
        match self {
            Self::List(ranks) => Ok(ranks),
            Self::Ranges(text) => {
                parse(&text).ok_or_else(|| E::custom(format!("{text:.60?} is not a set of ranks")))
            }
        }
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Vec<u32>, D::Error> {
    StoredRanks::deserialize(d)?.ranks()
}

/// The same for a list of sets.
pub(crate) mod sets {
    use std::fmt;

    use serde::{
        Deserializer, Serialize, Serializer,
        de::{Error, SeqAccess, Visitor},
    };

    use super::{RANKS_MAX, StoredRanks};

    #[derive(Serialize)]
    struct Set<'a>(#[serde(serialize_with = "super::serialize")] &'a [u32]);

    pub(crate) fn serialize<S: Serializer>(sets: &[Vec<u32>], s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(sets.iter().map(|set| Set(set)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Vec<Vec<u32>>, D::Error> {
        d.deserialize_seq(Sets)
    }

    struct Sets;

    impl<'de> Visitor<'de> for Sets {
        type Value = Vec<Vec<u32>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of sets of ranks")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
            let mut sets = Vec::new();
            let mut total = 0;
            while let Some(written) = seq.next_element::<StoredRanks>()? {
                let set = written.ranks()?;
                total += set.len();
                if total > 16 * RANKS_MAX {
                    return Err(A::Error::custom("its sets of ranks have too many members"));
                }
                sets.push(set);
            }
            Ok(sets)
        }
    }
}

/// `0-2,8`, for numbers in ascending order.
pub(crate) fn ranges(ranks: &[u32]) -> String {
    let runs = ranks.chunk_by(|a, b| a.checked_add(1) == Some(*b));
    let run = |run: &[u32]| match run {
        [one] => one.to_string(),
        [first, .., last] => format!("{first}-{last}"),
        [] => String::new(),
    };
    runs.map(run).collect::<Vec<_>>().join(",")
}

/// Returns `None` for a text that [`ranges`] does not write for any number.
pub(crate) fn parse(text: &str) -> Option<Vec<u32>> {
    let number = |text: &str| text.parse::<u32>().ok().filter(|n| n.to_string() == text);
    let mut ranks = Vec::new();
    for run in text.split(',') {
        let (first, last) = match run.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(run)?, number(run)?),
        };
        let room = u32::try_from(RANKS_MAX - ranks.len()).ok()?;
        if last < first || last - first >= room {
            return None;
        }
        ranks.extend(first..=last);
    }
    let is_canonical = ranks.is_sorted_by(|a, b| a < b) && ranges(&ranks) == text;
    is_canonical.then_some(ranks)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, PartialEq, serde::Serialize, Deserialize)]
    struct Record {
        #[serde(with = "super")]
        savers: Vec<u32>,
        #[serde(with = "sets")]
        groups: Vec<Vec<u32>>,
    }

    fn json(savers: Vec<u32>) -> String {
        serde_json::to_string(&Record { groups: vec![savers.clone()], savers }).expect("json")
    }

    #[test]
    fn small_rank_sets_are_stored_as_lists_and_large_ones_as_ranges() {
        assert_eq!(json(vec![0, 1, 2, 8]), r#"{"savers":[0,1,2,8],"groups":[[0,1,2,8]]}"#);
        assert_eq!(json((0..80_000).collect()), r#"{"savers":"0-79999","groups":["0-79999"]}"#);
        let but_one = (0..6000).filter(|rank| *rank != 8).collect();
        assert_eq!(json(but_one), r#"{"savers":"0-7,9-5999","groups":["0-7,9-5999"]}"#);
    }

    #[test]
    fn invalid_rank_set_is_rejected_before_allocating() {
        for text in [
            "",
            "-",
            "1-",
            "-1",
            "a",
            "2-1",
            "0-1,2",
            "2,1",
            "1,1",
            "01",
            "+1",
            "0-4294967295",
            " 1",
            "0-1048576",
        ] {
            assert_eq!(parse(text), None, "{text:?}");
        }
        let repeated = "0-600000,".repeat(1000);
        assert_eq!(parse(&repeated[..repeated.len() - 1]), None);
    }

    proptest! {
        #[test]
        fn rank_sets_round_trip(
            ranks in prop::collection::btree_set(0_u32..9000, 1..6000),
            far in proptest::option::of(Just(u32::MAX)),
        ) {
            let ranks: Vec<u32> = ranks.into_iter().chain(far).collect();
            prop_assert_eq!(parse(&ranges(&ranks)), Some(ranks.clone()));
            let text = json(ranks.clone());
            let read: Record = serde_json::from_str(&text).expect("read");
            prop_assert_eq!(read, Record { groups: vec![ranks.clone()], savers: ranks });
        }
    }
}
