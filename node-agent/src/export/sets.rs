//! Lists the other sets of weights that a step has for a model, such as an EMA.
//!
//! A set is found by its structure. The names that a script gives its entries decide nothing.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{STATISTICS, saved::Leaf};

/// Tensors that could be exported in place of a model's own.
#[derive(Debug)]
pub(super) struct Set {
    /// The value of `--weights`.
    pub(super) name: String,
    /// The parent of its tensors.
    pub(super) path: String,
    /// For stored tensors of the model, those that take their place. Empty if the set does not fit the model,
    /// so that it can only be exported by itself.
    pub(super) pairs: Pairs,
}

pub(super) type Pairs = BTreeMap<String, String>;

/// The sets that fit the module at `model`. `trained` has the stored tensors that optimizers update.
pub(super) fn of(leaves: &[Leaf], model: &str, trained: &HashSet<&str>) -> Vec<Set> {
    let mut parents: BTreeMap<&str, Vec<&Leaf>> = BTreeMap::new();
    for leaf in leaves {
        parents.entry(&leaf.parent).or_default().push(leaf);
    }
    let Some(own) = parents.remove(model) else { return Vec::new() };
    let mut met = HashSet::new();
    let untied: Vec<&Leaf> = own.iter().copied().filter(|leaf| met.insert(&leaf.stored)).collect();
    let is_trained = |leaf: &Leaf| trained.contains(leaf.stored.as_str());
    let has_optimizer = untied.iter().any(|leaf| is_trained(leaf));
    let is_needed = |leaf: &&Leaf| {
        if has_optimizer {
            is_trained(leaf)
        } else {
            !STATISTICS.iter().any(|name| leaf.key.ends_with(name))
        }
    };
    let needed: Vec<&Leaf> = untied.iter().copied().filter(is_needed).collect();
    let Some(first) = needed.first() else { return Vec::new() };
    let mut sets = Vec::new();
    for (path, theirs) in parents {
        let mut found: Vec<(&str, Pairs)> = Vec::new();
        if theirs[0].is_in_list {
            let pairs = by_order(&needed, &theirs).or_else(|| by_order(&untied, &theirs));
            found.extend(pairs.map(|pairs| ("", pairs)));
        } else {
            let inners = theirs.iter().filter_map(|leaf| leaf.key.strip_suffix(&first.key));
            let inners = inners.filter(|inner| inner.is_empty() || inner.ends_with('.'));
            found.extend(inners.filter_map(|inner| Some((inner, by_name(&own, &theirs, inner)?))));
        }
        // What an optimizer trains is another model, or this one under a second name.
        found.retain(|(_, pairs)| {
            needed.iter().all(|leaf| pairs.contains_key(&leaf.stored))
                && pairs.iter().any(|(ours, theirs)| ours != theirs)
                && !pairs.iter().any(|(ours, it)| ours != it && trained.contains(it.as_str()))
        });
        let is_only = found.len() == 1;
        for (inner, pairs) in found {
            let name = format!("{path}.{}", if is_only { "" } else { inner });
            sets.push(Set { name: name.trim_end_matches('.').into(), path: path.into(), pairs });
        }
    }
    sets
}

/// The tensors that are named as the model's, after `inner`. `None` if one has another shape.
fn by_name(own: &[&Leaf], theirs: &[&Leaf], inner: &str) -> Option<Pairs> {
    let named = theirs.iter().filter_map(|leaf| Some((leaf.key.strip_prefix(inner)?, *leaf)));
    let named: HashMap<&str, &Leaf> = named.collect();
    let both = own.iter().filter_map(|ours| Some((ours, named.get(ours.key.as_str())?)));
    both.map(|(ours, it)| {
        (ours.shape == it.shape).then(|| (ours.stored.clone(), it.stored.clone()))
    })
    .collect()
}

/// The pairs for a list in the model's order that may skip tensors, if the shapes allow only one reading.
fn by_order(own: &[&Leaf], list: &[&Leaf]) -> Option<Pairs> {
    fn earliest<'a>(
        mut own: impl Iterator<Item = &'a &'a Leaf>,
        list: impl Iterator<Item = &'a &'a Leaf>,
    ) -> Option<Pairs> {
        let pair = |it: &&Leaf| {
            own.find(|ours| ours.shape == it.shape)
                .map(|ours| (ours.stored.clone(), it.stored.clone()))
        };
        list.map(pair).collect()
    }
    let only = |own: &[&Leaf]| {
        let forward = earliest(own.iter(), list.iter())?;
        (Some(&forward) == earliest(own.iter().rev(), list.iter().rev()).as_ref())
            .then_some(forward)
    };
    let is_parameter = |leaf: &&Leaf| !STATISTICS.iter().any(|name| leaf.key.ends_with(name));
    only(own).or_else(|| only(&own.iter().copied().filter(is_parameter).collect::<Vec<_>>()))
}
