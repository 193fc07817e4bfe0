//! Decides which tensors are replicated, and which rank of a group stores each of them. A tensor is
//! replicated if its sharding says so, or if the user declared it.
//!
//! The decision depends on the arguments only. Whether the user's declaration is true is checked in
//! `format::manifest::replicated`.
//!
//! # Invariants
//!
//! - The ranks of a group that hold the same tensors make the same decision without exchanging a message.
//! - The bytes of a group are spread evenly over its ranks, to within one tensor.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
};

use super::{TensorSpec, packed};
use crate::{error::Result, state::path::is_gradient, util::glob::covers};

/// The user's declaration that the tensors with a matching path are the same on all these ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// A pattern for escaped paths. It also covers everything below a path that it matches
    /// (`util::glob::covers`).
    pub pattern: String,
    /// The ranks that hold the same bytes, in ascending order. With fewer than two ranks, matching
    /// tensors are not replicated.
    pub ranks: Vec<u32>,
}

/// The group of ranks that hold a replicated tensor, and the rank that stores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share<'a> {
    /// The ranks of the group, in ascending order.
    pub(crate) ranks: &'a [u32],
    /// The rank whose payload has the tensor.
    pub(crate) saver: u32,
}

/// The tensors of a group, largest first: (bytes, name, index into the specs).
type Tensors<'a> = Vec<(Reverse<u64>, &'a str, usize)>;

impl Rule {
    /// Packed values are plain values, so every rank stores its own.
    fn covers(&self, spec: &TensorSpec) -> bool {
        // Gradients may differ between ranks whose states are identical.
        *spec.name != *packed::TENSOR
            && !is_gradient(&spec.name)
            && covers(&self.pattern, &spec.name)
    }

    /// True if `rank` is in the group of this rule, and the group has several ranks.
    fn shares(&self, rank: u32) -> bool {
        self.ranks.len() > 1 && self.ranks.contains(&rank)
    }
}

/// For each tensor, its group and its saver. `None` if only `rank` holds the tensor. What the tensor's
/// sharding says comes first, then the first rule that matches. Rules do not apply to boxes of larger
/// tensors.
///
/// The tensors of a group are distributed largest first, each to the rank that has the fewest bytes so
/// far ("longest processing time first": R. L. Graham, Bounds on multiprocessing timing anomalies, 1969).
///
/// # Errors
/// A tensor's size overflows.
pub(crate) fn share<'a>(
    rules: &'a [Rule],
    specs: &'a [Arc<TensorSpec>],
    rank: u32,
) -> Result<Vec<Option<Share<'a>>>> {
    let mut shares = vec![None; specs.len()];
    let mut groups: BTreeMap<&[u32], Tensors<'_>> = BTreeMap::new();
    for (index, spec) in specs.iter().enumerate() {
        let ranks = match (&*spec.held_by, &spec.part_of) {
            ([], None) => {
                let rule = rules.iter().find(|rule| rule.covers(spec));
                rule.filter(|rule| rule.shares(rank)).map(|rule| &*rule.ranks)
            }
            (ranks, _) => Some(ranks).filter(|ranks| ranks.len() > 1 && ranks.contains(&rank)),
        };
        if let Some(ranks) = ranks {
            let row = (Reverse(spec.bytes()?), &*spec.name, index);
            groups.entry(ranks).or_default().push(row);
        }
    }
    for (ranks, mut tensors) in groups {
        tensors.sort_unstable();
        let mut loads: BinaryHeap<_> = ranks.iter().map(|rank| Reverse((0_u64, *rank))).collect();
        for (Reverse(bytes), _, index) in tensors {
            let Some(Reverse((load, saver))) = loads.pop() else { break };
            shares[index] = Some(Share { ranks, saver });
            loads.push(Reverse((load.saturating_add(bytes), saver)));
        }
    }
    Ok(shares)
}

/// The patterns of the rules that include `rank` and match no tensor.
pub(crate) fn unused(rules: &[Rule], specs: &[Arc<TensorSpec>], rank: u32) -> Vec<String> {
    let matches = |rule: &Rule| specs.iter().any(|spec| rule.covers(spec));
    let idle = rules.iter().filter(|rule| rule.shares(rank) && !matches(rule));
    idle.map(|rule| rule.pattern.clone()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state::dtype::Dtype;

    fn spec(name: &str, bytes: u64) -> Arc<TensorSpec> {
        let name = name.into();
        let shape = vec![bytes];
        Arc::new(TensorSpec { name, dtype: Dtype::U8, shape, part_of: None, held_by: Vec::new() })
    }

    fn rule(pattern: &str, ranks: &[u32]) -> Rule {
        Rule { pattern: pattern.into(), ranks: ranks.into() }
    }

    #[test]
    fn first_matching_replication_rule_wins_and_single_rank_groups_are_ignored() {
        let rules = [rule("rng", &[]), rule("model/*", &[0, 2]), rule("*", &[0, 1, 2])];
        let names = ["rng/torch", "model/a", "optim/b", "rngs"];
        let specs: Vec<_> = names.iter().map(|name| spec(name, 4)).collect();
        let shares = share(&rules, &specs, 2).unwrap();
        let ranks: Vec<_> = shares.iter().map(|s| s.map(|s| s.ranks)).collect();
        let expected: [Option<&[u32]>; 4] =
            [None, Some(&[0, 2]), Some(&[0, 1, 2]), Some(&[0, 1, 2])];
        assert_eq!(ranks, expected);
        assert!(share(&[], &specs, 0).unwrap().iter().all(Option::is_none));
        // Rank 1 is not in the group of the second tensor, so that tensor belongs to rank 1 alone.
        let theirs = share(&rules, &specs, 1).unwrap();
        assert_eq!(
            theirs.iter().map(Option::is_some).collect::<Vec<_>>(),
            [false, false, true, true]
        );
        let rules =
            [rule("rng", &[]), rule("modle/*", &[0, 1]), rule("x", &[1, 2]), rule("*", &[0, 1])];
        assert_eq!(unused(&rules, &specs, 0), ["modle/*"]);
    }

    proptest! {
        #[test]
        fn ranks_agree_on_a_balanced_assignment_of_replicated_tensors(
            sizes in prop::collection::vec(0_u64..1000, 0..60), world in 2_u32..17, turn in 0_usize..60,
        ) {
            let rules = [rule("*", &(0..world).collect::<Vec<_>>())];
            let mut specs: Vec<_> =
                sizes.iter().enumerate().map(|(i, n)| spec(&format!("t{i}"), *n)).collect();
            let by_name = |specs: &[Arc<TensorSpec>]| -> BTreeMap<Arc<str>, u32> {
                let shares = share(&rules, specs, 0).unwrap();
                specs.iter().zip(shares).map(|(s, x)| (s.name.clone(), x.unwrap().saver)).collect()
            };
            let savers = by_name(&specs);
            let mut loads = vec![0; world as usize];
            for (size, spec) in sizes.iter().zip(&specs) {
                loads[savers[&spec.name] as usize] += size;
            }
            let least = loads.iter().min().unwrap();
            let most = loads.iter().max().unwrap();
            prop_assert!(most - least <= sizes.iter().copied().max().unwrap_or(0), "{loads:?}");
            let turn = turn % specs.len().max(1);
            specs.rotate_left(turn);
            prop_assert_eq!(by_name(&specs), savers);
        }
    }
}
