use std::collections::{BTreeMap, BTreeSet};

use super::*;

/// `count` nodes in `racks` racks, and `each` shards on every node.
fn cluster(count: usize, racks: usize, each: usize) -> (Vec<Node>, Vec<Shard>) {
    let node = |i: usize| Node {
        name: format!("node-{i}"),
        domains: vec![format!("rack-{}", i % racks), format!("host-{i}")],
    };
    let shard = |i: usize| Shard { name: format!("run/{i}"), node: i / each };
    ((0..count).map(node).collect(), (0..count * each).map(shard).collect())
}

fn by_name(nodes: &[Node], shards: &[Shard], copies: usize) -> BTreeMap<String, Vec<String>> {
    let placed = place(nodes, shards, copies);
    let names = |at: &Vec<usize>| at.iter().map(|n| nodes[*n].name.clone()).collect();
    shards.iter().map(|s| s.name.clone()).zip(placed.holders.iter().map(names)).collect()
}

#[test]
fn replica_placement_is_balanced_within_one_shard_for_2_to_512_nodes() {
    for count in 2..=512 {
        let (nodes, shards) = cluster(count, count, 1);
        let placed = place(&nodes, &shards, 1);
        assert_eq!((placed.lacks, placed.loads), (vec![], vec![1; count]), "{count} nodes");
    }
    for (count, each, copies) in [(2, 8, 1), (3, 8, 2), (7, 8, 2), (64, 8, 2), (129, 3, 3)] {
        let (nodes, shards) = cluster(count, count, each);
        let placed = place(&nodes, &shards, copies);
        assert_eq!(placed.lacks, [], "{count} nodes");
        assert_eq!(placed.loads, vec![each * copies; count], "{count} nodes");
    }
    // A node without shards may be the partner of one that has some.
    let (nodes, mut shards) = cluster(11, 11, 5);
    shards.truncate(47);
    let placed = place(&nodes, &shards, 1);
    assert_eq!(placed.loads.iter().sum::<usize>(), 47);
    assert!(placed.loads.iter().all(|load| *load <= 5), "{:?}", placed.loads);
}

#[test]
fn replica_placement_forms_small_groups_of_nodes_that_back_each_other_up() {
    for copies in 1..=3 {
        let size = copies + 1;
        let (nodes, shards) = cluster(size * 500, 40, 8);
        let placed = place(&nodes, &shards, copies);
        let groups: BTreeSet<BTreeSet<usize>> = shards
            .iter()
            .zip(&placed.holders)
            .map(|(shard, holders)| holders.iter().copied().chain([shard.node]).collect())
            .collect();
        // A few nodes may be left over that share racks: their groups are larger.
        assert!((500..=525).contains(&groups.len()), "{copies} copies: {} sets", groups.len());
        assert!(copies > 1 || groups.len() == 500);
    }
}

/// With one partner a node, only both nodes of a pair are fatal.
#[test]
fn placement_tolerates_losing_a_hundred_of_ten_thousand_nodes() {
    let (nodes, shards) = cluster(10_000, 250, 1);
    let placed = place(&nodes, &shards, 1);
    let survives = |round: u32| {
        let mut lost = BTreeSet::new();
        for draw in 0.. {
            if lost.len() == 100 {
                break;
            }
            let name = format!("{round}/{draw}");
            lost.insert(position(&Node { name, domains: vec![] }) as usize % nodes.len());
        }
        lost.iter().all(|node| !lost.contains(&placed.holders[*node][0]))
    };
    let survived = (0..1000).filter(|round| survives(*round)).count();
    println!("the newest step survives in {survived} of 1000 rounds");
    assert!((560..=660).contains(&survived), "{survived} of 1000, and 610 are expected");
}

#[test]
fn replicas_go_to_other_failure_domains_if_possible() {
    for (count, racks) in [(4, 2), (12, 3), (30, 5), (100, 7), (9, 4)] {
        let (nodes, shards) = cluster(count, racks, 2);
        let placed = place(&nodes, &shards, 2);
        for (shard, holders) in shards.iter().zip(&placed.holders) {
            let mut all = vec![shard.node];
            all.extend(holders);
            let mut seen: Vec<&String> = all.iter().map(|n| &nodes[*n].domains[0]).collect();
            seen.sort();
            seen.dedup();
            assert_eq!(seen.len(), racks.min(3), "{shard:?} {holders:?}");
            all.sort_unstable();
            all.dedup();
            assert_eq!(all.len(), 3, "two on one node");
        }
        let together = placed.lacks.iter().any(|l| matches!(l, Lack::Together { .. }));
        assert_eq!(together, racks < 3, "{count} nodes in {racks} racks");
    }
}

#[test]
fn replica_placement_reports_guarantees_that_it_cannot_meet() {
    let (mut nodes, shards) = cluster(4, 4, 1);
    assert_eq!(place(&nodes[..1], &shards[..1], 1).lacks, [Lack::Copies { shard: 0, has: 0 }]);
    assert_eq!(place(&nodes[..2], &shards[..1], 2).lacks[0], Lack::Copies { shard: 0, has: 1 });
    assert_eq!(place(&[], &[], 3).lacks, []);
    // A large rack and a small one: the node in the small rack takes everything that may not
    // stay in the large one.
    for node in &mut nodes[..3] {
        node.domains[0] = "large".into();
    }
    let placed = place(&nodes, &shards, 1);
    assert_eq!(placed.lacks, [Lack::Uneven { least: 0, most: 3 }]);
    assert_eq!(placed.holders[..3], [[3], [3], [3]]);
    // One node of many has another label, by mistake perhaps: it does not get all replicas.
    let (mut many, shards) = cluster(100, 1, 1);
    many[17].domains[0] = "other".into();
    let placed = place(&many, &shards, 1);
    assert!(placed.loads.iter().all(|load| *load <= 2), "{:?}", placed.loads);
    let (_, shards) = cluster(4, 4, 1);
    // All nodes in one rack: the replicas go to other hosts, and the result says so for each shard.
    nodes[3].domains[0] = "large".into();
    let placed = place(&nodes, &shards, 1);
    assert_eq!(placed.lacks, [0, 1, 2, 3].map(|shard| Lack::Together { shard, apart: 1 }));
    assert_eq!(placed.loads, [1; 4]);
}

#[test]
fn placement_does_not_depend_on_node_order() {
    let (nodes, shards) = cluster(23, 5, 3);
    let wanted = by_name(&nodes, &shards, 2);
    let turned: Vec<Node> = nodes.iter().rev().cloned().collect();
    let mut mixed: Vec<Shard> =
        shards.iter().map(|s| Shard { node: 22 - s.node, ..s.clone() }).collect();
    mixed.rotate_left(31);
    assert_eq!(by_name(&turned, &mixed, 2), wanted);
}

#[test]
fn node_leaving_or_joining_moves_few_other_replicas() {
    for (count, racks, each) in [(16, 16, 8), (64, 8, 8), (128, 128, 1), (33, 33, 4)] {
        let (nodes, shards) = cluster(count, racks, each);
        let before = by_name(&nodes, &shards, 1);
        let mut moved = 0;
        for gone in 0..count {
            let mut left = nodes.clone();
            left.remove(gone);
            // The node's own shards leave with it. A replacement counts as a node that joins.
            let at = |node: usize| if node > gone { node - 1 } else { node };
            let stay = shards.iter().filter(|s| s.node != gone);
            let stay: Vec<Shard> =
                stay.map(|s| Shard { name: s.name.clone(), node: at(s.node) }).collect();
            let after = by_name(&left, &stay, 1);
            let was_there = |(name, _): &(&String, _)| before[*name][0] != nodes[gone].name;
            moved += after.iter().filter(was_there).filter(|(n, at)| before[*n] != **at).count();
        }
        #[allow(clippy::cast_precision_loss)] // Small numbers.
        let share = moved as f64 / (count * shards.len()) as f64;
        println!("{count} nodes x {each}: {share:.4} of all copies move beside the leaver's own");
        // Each of these groups changes, and the copies of all its nodes may move.
        let parts = f64::from(count.ilog2() + 1);
        assert!(share < parts / f64::from(u32::try_from(count).unwrap()), "{share}");
    }
}

#[test]
fn placement_hash_is_stable_across_releases() {
    let node = Node { name: "node-0".into(), domains: vec![] };
    assert_eq!(position(&node), 2_147_889_344_157_549_554);
}
