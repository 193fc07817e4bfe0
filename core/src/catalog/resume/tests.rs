//! The rules on every history of three nodes, two attempts and two steps, against a model of the policy.
//!
//! Attempt 1 runs on the nodes 0 and 1, and attempt 2 on 1 and 2. Both nodes of an attempt have both shards
//! in RAM, and each has its own on disk. `events` adds the other targets, and what people and other jobs do.

mod events;

use super::{
    Checked, Facts, Fallback, Request, Target, Verdict, Waited,
    rules::{Stop, decide},
};
use crate::{
    catalog::{
        attempt::{
            AttemptRecord, Attempts, Parent,
            tests::{attempt, record},
        },
        commit::TierListing,
        nodes::Roster,
        survey::{CheckpointListing, InBucket},
    },
    ids::Rank,
};

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Reached {
    Nothing,
    Ram,
    Disk,
    Bucket,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Node {
    Up,
    Rebooted,
    Away,
}

/// An attempt's number, and a step.
type Saved = (u32, u64);
const SAVED: [Saved; 4] = [(1, 10), (1, 20), (2, 10), (2, 20)];

fn parent((number, step): Saved) -> Parent {
    Parent { attempt: attempt(number), step }
}

#[derive(Clone, Copy, Debug)]
struct World {
    reached: [Reached; 4],
    /// The step that attempt 2 has resumed from, if there is that attempt.
    resumed: Option<u64>,
    nodes: [Node; 3],
    /// Whether the bucket answers, if there is one.
    bucket: Option<bool>,
}

impl World {
    fn all() -> impl Iterator<Item = Self> {
        fn digit<T: Copy>(number: &mut usize, values: &[T]) -> T {
            let value = values[*number % values.len()];
            *number /= values.len();
            value
        }
        let levels = [Reached::Nothing, Reached::Ram, Reached::Disk, Reached::Bucket];
        let world = move |mut n| Self {
            reached: [(); 4].map(|()| digit(&mut n, &levels)),
            resumed: digit(&mut n, &[None, Some(0), Some(10), Some(20)]),
            nodes: [(); 3].map(|()| digit(&mut n, &[Node::Up, Node::Rebooted, Node::Away])),
            bucket: digit(&mut n, &[None, Some(true), Some(false)]),
        };
        (0..256 * 4 * 27 * 3).map(world).filter(Self::is_possible)
    }

    fn is_possible(&self) -> bool {
        let fits = |((number, step), reached): (Saved, Reached)| match (number, reached) {
            (_, Reached::Bucket) if self.bucket.is_none() => false,
            (1, Reached::Nothing) => self.resumed != Some(step),
            (1, Reached::Bucket) => self.resumed.is_none_or(|resumed| step <= resumed),
            (1, _) | (_, Reached::Nothing) => true,
            _ => self.resumed.is_some_and(|resumed| resumed < step),
        };
        self.nodes != [Node::Away; 3] && SAVED.into_iter().zip(self.reached).all(fits)
    }

    fn nodes_of(&self, number: u32) -> [Node; 2] {
        [self.nodes[number as usize - 1], self.nodes[number as usize]]
    }

    fn is_reachable(&self, number: u32) -> bool {
        self.nodes_of(number) != [Node::Away; 2] && (number == 1 || self.resumed.is_some())
    }

    fn saved(&self, at_least: Reached) -> impl Iterator<Item = Saved> {
        SAVED.into_iter().zip(self.reached).filter(move |it| it.1 >= at_least).map(|it| it.0)
    }

    fn restorable(&self) -> Vec<Saved> {
        let in_ram = self.saved(Reached::Ram).filter(|it| self.nodes_of(it.0).contains(&Node::Up));
        let on_disks =
            self.saved(Reached::Disk).filter(|it| !self.nodes_of(it.0).contains(&Node::Away));
        let in_bucket = self.saved(Reached::Bucket).filter(|_| self.bucket == Some(true));
        in_ram.chain(on_disks).chain(in_bucket).collect()
    }

    fn attempts(&self) -> Attempts {
        let is_known =
            |number| self.bucket == Some(true) || (number..=2).any(|n| self.is_reachable(n));
        let second = self.resumed.map(|step| AttemptRecord {
            parent_in_bucket: self
                .saved(Reached::Bucket)
                .any(|it| it == (1, step))
                .then_some(InBucket::Sealed),
            created_unix_ms: 2,
            ..record(2, (step > 0).then_some((1, step)), false)
        });
        let records = [record(1, None, false)]
            .into_iter()
            .chain(second)
            .filter(|it| is_known(it.attempt.number));
        Attempts::of_plain_starts(
            records.map(|it| AttemptRecord { savers: vec![0, 1], ..it }).collect(),
            self.saved(Reached::Ram).map(|it| it.0).filter(|number| is_known(*number)).collect(),
        )
    }

    fn facts(&self) -> Facts {
        let mut facts = Facts {
            job: Some(Default::default()),
            attempts: self.attempts(),
            has_bucket: self.bucket == Some(true),
            has_node_disks: true,
            silent: Vec::from_iter((self.bucket == Some(false)).then(|| "the bucket".into())),
            ..Facts::default()
        };
        let Facts { nodes, evidence, .. } = &mut facts;
        nodes.answering =
            (0..3).filter(|at| self.nodes[*at] != Node::Away).map(|at| at.to_string()).collect();
        if let Some(last) = (1..=2).rfind(|number| self.is_reachable(*number)) {
            let roster = Roster::new(last, [last - 1, last].map(|at| at.to_string()).into(), 1);
            (nodes.missing, nodes.roster) = (roster.missing(&nodes.answering), Some(roster));
            evidence.has_roster_in_ram = self.nodes_of(last).contains(&Node::Up);
            evidence.has_records_on_disk = true;
        }
        for saved in self.saved(Reached::Ram).filter(|it| self.is_reachable(it.0)) {
            let key = parent(saved).key();
            let theirs = self.nodes_of(saved.0);
            let in_ram = theirs.contains(&Node::Up);
            let sealed = self.saved(Reached::Disk).any(|it| it == saved);
            let has = |rank: &u32| in_ram || theirs[*rank as usize] != Node::Away;
            let manifests = (0..2).filter(has).map(Rank).collect();
            evidence.on_peers.extend(in_ram.then(|| key.clone()));
            evidence.sealed.extend(sealed.then(|| key.clone()));
            let listings = vec![TierListing { manifests, sealed, ..TierListing::default() }];
            evidence
                .found
                .extend((in_ram || sealed).then_some(CheckpointListing { key, listings }));
        }
        evidence.found.sort_by_key(|found| found.key.clone());
        facts
    }

    fn verdict(&self, facts: &mut Facts, fallback: Fallback, waited: Waited) -> Verdict {
        loop {
            let target = match decide(facts, Request { target: Target::Newest, fallback }, waited) {
                Stop::Verdict(verdict) => return *verdict,
                Stop::Check(target) | Stop::Try(target) => target,
                Stop::Follow(_) => panic!("no records contradict each other: {self:?}"),
            };
            let is_wanted = |it: &Parent| match target {
                Target::Rollback(named) => named.matches(&it.key()),
                _ => facts.attempts.lineage([]).contains(&it.key()),
            };
            let parent =
                self.restorable().into_iter().map(parent).filter(is_wanted).max_by_key(Parent::key);
            let earlier = facts.checked.insert(target, Checked { parent, ..Checked::default() });
            assert!(earlier.is_none(), "{target:?} is checked twice: {self:?}");
        }
    }
}

#[test]
fn every_small_history_follows_the_resume_rules() {
    let mut seen = [0; 4];
    for world in World::all() {
        let mut facts = world.facts();
        let fallbacks = [Fallback::Never, Fallback::Automatic, Fallback::AnyStep];
        let plans =
            fallbacks.map(|fallback| match world.verdict(&mut facts, fallback, Waited::Long) {
                Verdict::Start(plan) => Some(plan),
                Verdict::Refuse(_) => None,
                _ => panic!("the wait has no end: {world:?}"),
            });
        assert!(plans.is_sorted_by_key(Option::is_some), "a fallback does harm: {world:?}");

        // The most recent start that still has a step continues.
        let best = world.restorable().into_iter().max();
        assert!(plans.iter().flatten().all(|plan| plan.parent() == best.map(parent)), "{world:?}");
        assert!(plans[2].is_some() || best.is_none(), "the variable does not help: {world:?}");
        if let Verdict::Refuse(why) = world.verdict(&mut facts, Fallback::Never, Waited::Long) {
            let text = why.into_error("run", Default::default()).chain();
            let denies = text.contains("accept_older does not start at step 0");
            assert!(!(plans[2].is_some() && best.is_none() && denies), "{text}: {world:?}");
        }

        let is_current = |it: &Saved| it.0 == 2 || world.resumed.is_none_or(|step| it.1 <= step);
        let lost = Vec::from_iter(
            world.saved(Reached::Disk).filter(|it| world.is_reachable(it.0) && Some(*it) > best),
        );
        let lacks_resumed = world.resumed > Some(best.map_or(0, |it| it.1));
        if let Some(plan) = &plans[1] {
            if lost.iter().any(is_current) {
                assert!(!plan.skipped.is_empty(), "a durable step is lost silently: {world:?}");
                assert!(best.is_some() || world.bucket == Some(true), "step 0: {world:?}");
                seen[0] += 1;
            }
            seen[1] += usize::from(plan.target != Target::Newest);
        } else {
            let may_be_in_bucket = world.bucket == Some(false) && best.is_none();
            assert!(world.bucket != Some(true), "the bucket is no fallback: {world:?}");
            assert!(!lost.is_empty() || lacks_resumed || may_be_in_bucket, "refused: {world:?}");
            seen[2] += 1;
        }

        let is_resumed_lost =
            world.resumed.is_some_and(|step| step > 0 && !world.restorable().contains(&(1, step)));
        for are_of_job in [false, true] {
            facts.nodes.are_of_job = are_of_job;
            if let Verdict::Wait { .. } =
                world.verdict(&mut facts, Fallback::Automatic, Waited::None)
            {
                // No roster names the nodes of the step that the last start has resumed from.
                let may_boot =
                    !are_of_job && (world.nodes.contains(&Node::Away) || is_resumed_lost);
                assert!(may_boot || world.bucket == Some(false), "nothing can come: {world:?}");
                seen[3] += 1;
            }
        }
    }
    assert!(!seen.contains(&0), "fallbacks, returns, refusals and waits: {seen:?}");
}
