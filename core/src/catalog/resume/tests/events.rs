//! All rules, for every target and each event that can befall a small history. The properties are stated on
//! the model, without the facts. Without any one rule, one of them must fail.

use std::collections::BTreeSet;

use super::{Node, Reached, Saved, World, parent};
use crate::{
    catalog::{
        attempt::{AttemptRecord, Attempts, Parent, tests::record},
        resume::{
            Checked, Facts, Fallback, Named, NodeLiveness, Plan, Request, Target, Verdict, Waited,
            deleted_step::DeletedStep,
            histories::Histories,
            rules::{RULE_COUNT, Stop, decide_without},
            storage::EmptyBucket,
        },
    },
    config::job::JobNames,
    ids::{AttemptRef, Id},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    /// One machine has all the shards.
    NoAgents,
    /// By `tierkeep rm`.
    Removed,
    FoldersDeleted,
    /// A node outside the job still has its folder.
    SomeFoldersDeleted,
    /// Every node's folder is an empty mount point.
    FoldersUnmounted,
    /// The same on one node.
    NewDisk,
    BucketDeleted,
    BucketUnmounted,
    NewestStepDeleted,
    AllStepsDamaged,
    /// Step 30 has reached only one disk.
    HalfWritten,
    SameJobName,
    OtherJobName,
    /// Another start has the number 2 as well, and has saved [`RIVAL`].
    Rival(Rival),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rival {
    Earlier,
    Later,
    EarlierInBucket,
    OtherRun,
}

const EVENTS: [Event; 18] = [
    Event::Nothing,
    Event::NoAgents,
    Event::Removed,
    Event::FoldersDeleted,
    Event::SomeFoldersDeleted,
    Event::FoldersUnmounted,
    Event::NewDisk,
    Event::BucketDeleted,
    Event::BucketUnmounted,
    Event::NewestStepDeleted,
    Event::AllStepsDamaged,
    Event::HalfWritten,
    Event::SameJobName,
    Event::OtherJobName,
    Event::Rival(Rival::Earlier),
    Event::Rival(Rival::Later),
    Event::Rival(Rival::EarlierInBucket),
    Event::Rival(Rival::OtherRun),
];

const RIVAL: Parent = Parent { attempt: AttemptRef { number: 2, id: Id([7; 16]) }, step: 25 };

const TARGETS: [Target; 8] = [
    Target::Newest,
    Target::Step(Named { step: Some(10), attempt: None }),
    Target::Step(Named { step: Some(20), attempt: None }),
    Target::Rollback(Named { step: Some(10), attempt: None }),
    Target::Rollback(Named { step: Some(20), attempt: Some(1) }),
    Target::Fresh,
    Target::New,
    Target::Replace(20),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Resumes(Parent),
    StartsAtZero,
    Fails,
}

#[derive(Debug)]
struct Case {
    world: World,
    event: Event,
    /// Ascending.
    restorable: Vec<Saved>,
    /// Those of them that attempt 2 has not replaced.
    current: Vec<Saved>,
}

fn job(name: &str) -> JobNames {
    JobNames { given: Some(name.into()), derived: None }
}

fn require(holds: bool, otherwise: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(otherwise) }
}

impl Case {
    fn new(world: World, event: Event) -> Self {
        let mut restorable = Vec::from_iter(BTreeSet::from_iter(world.restorable()));
        if event == Event::AllStepsDamaged {
            restorable.clear();
        }
        let mut current = restorable.clone();
        if world.saved(Reached::Ram).any(|(number, _)| number == 2) {
            current.retain(|(number, step)| *number == 2 || Some(*step) <= world.resumed);
        }
        Self { world, event, restorable, current }
    }

    fn all_answer(&self) -> bool {
        !self.world.nodes.contains(&Node::Away) && self.world.bucket != Some(false)
    }

    fn last_attempt(&self) -> u32 {
        if self.world.resumed.is_some() { 2 } else { 1 }
    }

    fn is_possible(&self, target: Target) -> bool {
        let has_sealed = self.world.saved(Reached::Disk).next().is_some();
        match self.event {
            Event::Nothing => true,
            _ if !self.all_answer() => false,
            Event::FoldersDeleted => !has_sealed,
            Event::FoldersUnmounted => !has_sealed && !self.restorable.is_empty(),
            Event::BucketDeleted | Event::BucketUnmounted => !self.restorable.is_empty(),
            Event::AllStepsDamaged => has_sealed,
            Event::NewestStepDeleted => self.current.len() > 1 && target == Target::Newest,
            Event::Rival(rival) => {
                let has_own_step = self.current.last().is_some_and(|it| it.0 == 2);
                let is_bucket_chosen = rival == Rival::EarlierInBucket;
                has_own_step
                    && match target {
                        Target::Newest | Target::Fresh => true,
                        Target::Rollback(_) => !is_bucket_chosen,
                        _ => false,
                    }
            }
            _ => true,
        }
    }

    fn facts(&self) -> Facts {
        let mut facts = self.world.facts();
        match self.event {
            Event::Nothing | Event::AllStepsDamaged => {}
            Event::NoAgents => {
                facts.nodes = NodeLiveness::default();
                facts.evidence.sealed.clear();
                facts.evidence.on_peers.clear();
            }
            Event::Removed => facts.is_removed = true,
            Event::FoldersDeleted | Event::SomeFoldersDeleted => {
                facts.deleted_on = facts.nodes.answering.clone();
                facts.evidence.has_records_on_disk = self.event == Event::SomeFoldersDeleted;
            }
            Event::FoldersUnmounted => {
                facts.on_other_storage = facts.nodes.answering.clone();
                facts.evidence.has_records_on_disk = false;
            }
            Event::NewDisk => facts.on_other_storage = ["1".into()].into(),
            Event::BucketDeleted | Event::BucketUnmounted => {
                let is_same_store = self.event == Event::BucketDeleted;
                facts.empty_bucket = Some(EmptyBucket { url: "url".into(), is_same_store });
                facts.evidence.has_seal_on_disk = self.world.saved(Reached::Disk).next().is_some();
            }
            Event::NewestStepDeleted => {
                let [older, newest] = self.current.last_chunk().unwrap().map(|it| parent(it).key());
                facts.deleted_step = Some(DeletedStep::certain(newest, older));
            }
            Event::HalfWritten => {
                facts.evidence.begun_on_disks.insert(parent((self.last_attempt(), 30)).key());
            }
            Event::SameJobName | Event::OtherJobName => {
                facts.attempts.set_job(&job("a"));
                facts.job = Some(job(if self.event == Event::SameJobName { "a" } else { "b" }));
            }
            Event::Rival(rival) => facts.histories = Some(self.histories(rival)),
        }
        facts
    }

    fn histories(&self, rival: Rival) -> Histories {
        let mut theirs = AttemptRecord { attempt: RIVAL.attempt, ..record(2, None, false) };
        theirs.created_unix_ms = if rival == Rival::Later { 3 } else { 1 };
        if rival == Rival::OtherRun {
            theirs.run_id = Id([8; 16]);
        }
        let theirs = Attempts::of_plain_starts(vec![theirs], vec![2]);
        let keys = self.restorable.iter().map(|it| parent(*it).key()).collect();
        let own = (self.world.attempts(), keys);
        if rival == Rival::EarlierInBucket {
            Histories::of(vec![own], theirs)
        } else {
            Histories::of(vec![own, (theirs, vec![RIVAL.key()])], Attempts::default())
        }
    }

    /// Stands in for the tiers.
    fn read(&self, attempts: &Attempts, target: Target) -> Checked {
        let lineage = attempts.lineage([]);
        let is_wanted = |it: &Parent| match target {
            Target::Step(named) | Target::Rollback(named) => {
                named.matches(&it.key()) && (named.attempt.is_some() || lineage.contains(&it.key()))
            }
            Target::Replace(step) => it.step < step && lineage.contains(&it.key()),
            _ => lineage.contains(&it.key()),
        };
        let mut stored = self.restorable.iter().copied().map(parent).chain([RIVAL]);
        let is_damaged = self.event == Event::AllStepsDamaged && !target.goes_back();
        Checked {
            parent: stored.rfind(is_wanted),
            damage: is_damaged.then(|| "wrong checksums".into()),
            has_history: true,
            is_here: true,
            ..Checked::default()
        }
    }

    /// `None` if the start fails.
    fn start(&self, request: Request, omitted: Option<usize>) -> Option<Plan> {
        let mut facts = self.facts();
        loop {
            match decide_without(omitted, &facts, request, Waited::Long) {
                Stop::Verdict(verdict) => match *verdict {
                    Verdict::Start(plan) => return Some(plan),
                    Verdict::Refuse(_) => return None,
                    _ => panic!("{request:?} waits for ever, or sets steps aside: {self:?}"),
                },
                Stop::Check(target) => {
                    let checked = self.read(&facts.attempts, target);
                    let is_named = matches!(target, Target::Step(_) | Target::Rollback(_));
                    if is_named && checked.parent.is_none() {
                        return None;
                    }
                    facts.checked.insert(target, checked);
                }
                Stop::Try(target) => {
                    facts.checked.insert(target, self.read(&facts.attempts, target));
                }
                Stop::Follow(mut conflict) => {
                    facts.attempts = conflict.attempts.take().unwrap();
                    facts.histories = None;
                    facts.conflict = Some(*conflict);
                }
            }
        }
    }

    /// What the manual promises for `target` without an event.
    fn usual_outcome(&self, Request { target, fallback }: Request) -> Outcome {
        let resumes = |saved: &Saved| Outcome::Resumes(parent(*saved));
        let newest =
            if fallback == Fallback::Never { self.current.last() } else { self.restorable.last() };
        match target {
            Target::Fresh => Outcome::StartsAtZero,
            Target::New => Outcome::Fails,
            Target::Newest => newest.map_or(Outcome::StartsAtZero, resumes),
            Target::Replace(step) => {
                self.current.iter().rfind(|it| it.1 < step).map_or(Outcome::StartsAtZero, resumes)
            }
            Target::Step(Named { step, .. }) => {
                let mut heads = newest.into_iter().chain(self.current.last());
                heads.find(|it| Some(it.1) == step).map_or(Outcome::Fails, resumes)
            }
            Target::Rollback(Named { step, attempt: None }) => {
                self.current.iter().find(|it| Some(it.1) == step).map_or(Outcome::Fails, resumes)
            }
            Target::Rollback(Named { step, attempt }) => {
                let named = self.restorable.iter().find(|it| Some(**it) == attempt.zip(step));
                named.map_or(Outcome::Fails, resumes)
            }
            Target::Once(_) => unreachable!("the leader replaces this target"),
        }
    }

    fn expected(&self, request: Request) -> Outcome {
        let usual = self.usual_outcome(request);
        let is_strict = request.fallback == Fallback::Never;
        match (self.event, request.target) {
            // A rollback that the bucket has not recorded would not last.
            (_, Target::Fresh | Target::Rollback(_)) if self.world.bucket == Some(false) => {
                Outcome::Fails
            }
            (Event::Removed | Event::FoldersDeleted, Target::Newest | Target::New) => {
                Outcome::StartsAtZero
            }
            (Event::BucketDeleted, Target::Newest | Target::New)
                if self.world.saved(Reached::Disk).next().is_none() =>
            {
                Outcome::StartsAtZero
            }
            (
                Event::SomeFoldersDeleted
                | Event::FoldersUnmounted
                | Event::BucketDeleted
                | Event::BucketUnmounted
                | Event::AllStepsDamaged,
                Target::Newest,
            ) => Outcome::Fails,
            (Event::NewestStepDeleted, _) => {
                Outcome::Resumes(parent(self.current[self.current.len() - 2]))
            }
            (Event::OtherJobName, _) if usual != Outcome::StartsAtZero => Outcome::Fails,
            (Event::Rival(_), Target::Newest) if is_strict => Outcome::Fails,
            (Event::Rival(Rival::OtherRun), Target::Newest) => Outcome::Fails,
            (Event::Rival(Rival::Later | Rival::EarlierInBucket), Target::Newest) => {
                Outcome::Resumes(RIVAL)
            }
            _ => usual,
        }
    }

    fn check(&self, request: Request, omitted: Option<usize>) -> Result<(), &'static str> {
        let expected = self.expected(request);
        let Some(plan) = self.start(request, omitted) else {
            // The last start has resumed from a step that was in RAM, and nothing is left.
            let may_be_elsewhere = self.current.is_empty() && self.world.resumed > Some(0);
            let may_refuse =
                request.fallback == Fallback::Never || !self.all_answer() || may_be_elsewhere;
            return require(expected == Outcome::Fails || may_refuse, "a needless refusal");
        };
        let outcome = plan.parent().map_or(Outcome::StartsAtZero, Outcome::Resumes);
        require(outcome == expected, "the wrong step")?;
        if request.target == Target::Newest { self.check_warnings(&plan) } else { Ok(()) }
    }

    fn check_warnings(&self, plan: &Plan) -> Result<(), &'static str> {
        let step = plan.parent().map_or(0, |parent| parent.step);
        let mut texts = plan.reasons(ToString::to_string);
        texts.extend(
            plan.warnings.iter().map(|warning| warning.message(crate::error::advice::SCRIPT)),
        );
        let text = texts.concat();
        match self.event {
            Event::Removed | Event::FoldersDeleted | Event::BucketDeleted => {
                require(plan.is_deleted && text.is_empty(), "a warning about a deleted run")
            }
            Event::NewestStepDeleted => {
                require(self.current.is_empty() || text.contains("deleted"), "a silent deletion")
            }
            Event::Rival(_) => require(text.contains("another history"), "a silent choice"),
            Event::HalfWritten => require(step == 0 || !text.is_empty(), "a silent loss"),
            _ if self.restorable.iter().any(|it| it.1 > step) => {
                let highest = self.restorable.iter().map(|it| it.1).max().unwrap();
                require(text.contains(&format!("step {highest}")), "a higher step is not named")
            }
            _ if self.world.saved(Reached::Disk).any(|it| it.0 == 2 && it.1 > step) => {
                require(!text.is_empty(), "a durable step is lost silently")
            }
            _ if step == 0
                && self.world.saved(Reached::Ram).any(|it| it.0 == self.last_attempt()) =>
            {
                require(!text.is_empty(), "a silent start at step 0")
            }
            _ => {
                let is_intact = self.all_answer() && self.world.nodes == [Node::Up; 3];
                require(!is_intact || text.is_empty(), "a false warning")
            }
        }
    }
}

/// The other test has all states of the nodes and the bucket.
fn is_typical(world: &World) -> bool {
    use Node::{Away, Rebooted, Up};
    match (world.nodes, world.bucket) {
        ([Up, Up, Up] | [Rebooted, Rebooted, Rebooted | Away], None) => true,
        ([Up, Up, Up], Some(false)) => !world.reached.contains(&Reached::Bucket),
        _ => false,
    }
}

#[test]
fn every_target_and_event_follows_the_resume_rules_and_each_rule_is_needed() {
    let mut not_needed = Vec::from_iter(0..RULE_COUNT);
    let mut not_seen = EVENTS.to_vec();
    let worlds = World::all().filter(is_typical);
    for case in worlds.flat_map(|world| EVENTS.map(|event| Case::new(world, event))) {
        for target in TARGETS.into_iter().filter(|target| case.is_possible(*target)) {
            not_seen.retain(|event| *event != case.event);
            for fallback in [Fallback::Never, Fallback::Automatic] {
                let request = Request { target, fallback };
                assert_eq!(case.check(request, None), Ok(()), "{request:?}, {case:?}");
                if matches!(target, Target::Newest | Target::Fresh) {
                    not_needed.retain(|rule| case.check(request, Some(*rule)).is_ok());
                }
            }
        }
    }
    assert!(not_seen.is_empty(), "no case has {not_seen:?}");
    assert!(not_needed.is_empty(), "the rules at {not_needed:?} decide no case");
}
