//! Resumes a job whose nodes share the run's directory, and have no agents that know each other. No rank
//! can read another node's RAM, and the newest complete step of the last attempt may be only there.
//!
//! The leader asks which shards of the step each rank finds in its node's RAM. If each rank has an intact
//! copy of its own, the step stays in place (`in_place`), and goes to disk in the background. Otherwise, if
//! no shard is lost, the leader assigns each one to a rank, waits for the copies, and seals the checkpoint.
//! These messages are decisions in `_decisions/rescue`, named after a random id of the round.
//!
//! # Invariants
//!
//! - A job on one node never waits here, and neither does a job whose newest step is on disk.
//! - Nothing is copied unless every shard was found. It does not matter which rank finds it.
//! - A complete step is skipped only with a warning, and only if it is lost or damaged, cannot be
//!   written, or needs a rank that has not answered in time.
//! - A step stays in place for one start only. If that start has not stored it, the next one copies it first.

mod in_place;

use std::{collections::BTreeMap, sync::Arc};

use self::in_place::{ReportedStep, own_shard};
use super::{LATE_PART, POLL};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        commit::TierListing,
        resume::{Fallback, Request, SharedRam, Target},
        survey::{InBucket, survey},
    },
    cluster::decisions::{Decisions, local::LocalDecisions},
    config::Config,
    error::{Error, Hint, Result},
    format::{
        paths::{AttemptDir, CheckpointKey, ranks},
        ranks::{parse, ranges},
    },
    ids::{AttemptRef, Id, Rank, Step},
    persist::{
        finish::{Finish, step_to_finish},
        shards::absent::REPORT_AFTER,
    },
    restore::{reader::Reader, shard::ShardReader},
    session::context::RankStorage,
    util::{
        clock::Deadline,
        lock::{is_held, start_lock_path},
        meter::{Meter, wait_reporter},
    },
};

/// How the names of the leader's requests begin. The text is `<start> <decision> <step> <attempt>`, and
/// then [`IN_PLACE`] if the step may stay in RAM.
const REQUEST: &str = "request-";
const IN_PLACE: &str = "in-place";
/// The result of a rank's copies: this text, or one of the other two followed by the error.
const COPIED: &str = "ok";
const DAMAGED: &str = "damaged: ";
const FAILED: &str = "failed: ";

/// Records that the attempt runs on several nodes, if this rank does not share the leader's RAM. The leader
/// has stored the attempt's record there before it claimed its rank.
pub(super) fn record_other_node(storage: &RankStorage, record: &AttemptRecord) -> Result<()> {
    let is_other_node = match attempt::read(&[&*storage.ram], record.attempt.number) {
        Ok((found, _)) => found.attempt != record.attempt,
        Err(e) => e.is_not_found(),
    };
    if is_other_node {
        decisions_of(storage, record).topology.record_several_nodes()
    } else {
        Ok(())
    }
}

pub(super) fn decisions_of(storage: &RankStorage, record: &AttemptRecord) -> Decisions {
    Decisions::new(&storage.config.home(), &record.attempt, false)
}

pub(super) fn messages(config: &Config) -> LocalDecisions {
    LocalDecisions::new(config.home().join("_decisions/rescue"))
}

/// Whether the steps that a start after `last` may resume from are in the RAM of several nodes. A leader may
/// have died right after it has recorded `last`. The decisions of the attempt before it are still there then.
fn has_several_nodes(storage: &RankStorage, last: &AttemptRecord) -> Result<bool> {
    let has = |attempt: &AttemptRef| {
        Decisions::new(&storage.config.home(), attempt, false).topology.has_several_nodes()
    };
    Ok(has(&last.attempt)? || last.parent.map_or(Ok(false), |parent| has(&parent.attempt))?)
}

/// For the leader: makes the checkpoint to resume from readable for all ranks, if the last attempt ran on
/// several nodes and left it in their RAM. `None` if that attempt ran on one node. Only then may the leader
/// choose any step in its own RAM.
pub(super) fn lead(
    storage: &RankStorage,
    Request { target, fallback }: Request,
    decision: u32,
    attempts: &Attempts,
) -> Result<Option<SharedRam>> {
    let applies = storage.peers.is_none() && !matches!(target, Target::Fresh | Target::New);
    let (Some(last), true) = (attempts.newest(), applies) else { return Ok(None) };
    let decisions = decisions_of(storage, last);
    let mut shared = SharedRam::default();
    match has_several_nodes(storage, last) {
        Ok(true) => {}
        Err(e) if fallback < Fallback::AnyStep => return Err(e.with_hint(Hint::AcceptOlder)),
        _ => return Ok(None),
    }
    let reported = decisions.progress.complete_in_ram(&last.savers)?;
    let unreported = unreported(storage, last, &decisions, &reported)?;
    let steps = unreported.iter().map(|step| (*step, false)).chain(reported).collect();
    let mut complete = candidates(last, steps);
    while let Some(key) = step_to_finish(last, complete.keys().cloned(), target) {
        if complete.remove(&key) == Some(true) {
            complete.clear(); // The ranks have reused the slots of older steps.
        }
        let Some(saved) = attempts.find_or_rebuild(&key.attempt) else { continue };
        let may_stay = target == Target::Newest
            && key.attempt.is(&last.attempt)
            && saved.savers.iter().copied().eq(0..storage.config.world);
        let messages = messages(&storage.config);
        let round = Round { storage, messages, id: Id::random()?, key, may_stay };
        let outcome = round.lead(decision, &saved.savers, fallback >= Fallback::AnyStep);
        round.clear();
        let why = match outcome {
            Ok(Outcome::OnDisk) => break,
            Ok(Outcome::InPlace(step)) => {
                shared.in_place = Some(Arc::new(step));
                break;
            }
            Ok(Outcome::Lost(_)) if unreported.contains(&round.key.step.0) => continue,
            Ok(Outcome::Lost(why)) => why,
            Err(e) if fallback > Fallback::Never => e.chain(),
            Err(e) => return Err(e.with_hint(Hint::AcceptOlder)),
        };
        shared.lost.push(format!("{}: {why}", round.key));
    }
    Ok(Some(shared))
}

/// The newer steps of `last` in this node's RAM. All ranks may have saved them while the file server hung.
fn unreported(
    storage: &RankStorage,
    last: &AttemptRecord,
    decisions: &Decisions,
    reported: &BTreeMap<u64, bool>,
) -> Result<Vec<u64>> {
    let mut steps = Vec::new();
    for found in survey(&[&*storage.ram])? {
        let step = found.key.step.0;
        if found.key.attempt.is(&last.attempt)
            && !found.listings[0].manifests.is_empty()
            && reported.range(step..).next().is_none()
            && decisions.was_in_ram(step)?.is_none()
        {
            steps.push(step);
        }
    }
    Ok(steps)
}

/// The checkpoints that the RAM of the nodes may still have, and whether the ranks knew each to be complete.
fn candidates(last: &AttemptRecord, steps: BTreeMap<u64, bool>) -> BTreeMap<CheckpointKey, bool> {
    let in_bucket = matches!(last.parent_in_bucket, Some(InBucket::Sealed | InBucket::Complete));
    let parent = last.parent.filter(|_| !in_bucket).map(|parent| (parent.key(), true));
    let own = |(step, known)| (CheckpointKey::new(Step(step), &last.attempt), known);
    steps.into_iter().map(own).chain(parent).collect()
}

/// Where a checkpoint is after a round.
enum Outcome {
    OnDisk,
    InPlace(ReportedStep),
    /// With the reason.
    Lost(String),
}

/// One try to make one checkpoint readable.
struct Round<'a> {
    storage: &'a RankStorage,
    messages: LocalDecisions,
    id: Id,
    key: CheckpointKey,
    /// The ranks may resume from their own shards in RAM.
    may_stay: bool,
}

impl Round<'_> {
    fn name(&self, topic: &str, rank: u32) -> String {
        format!("{topic}-{}-{rank}", self.id)
    }

    /// How the names of this round's heartbeats begin. A rank records them while its copy makes progress.
    fn heartbeat_prefix(&self) -> String {
        format!("heartbeat-{}-", self.id)
    }

    /// Adds the new messages of a topic to `known`, by rank.
    fn read(&self, topic: &str, known: &mut BTreeMap<u32, String>) -> Result<()> {
        let prefix = format!("{topic}-{}-", self.id);
        for name in self.messages.names(&prefix)? {
            let rank = name[prefix.len()..].parse().ok().filter(|rank| !known.contains_key(rank));
            if let Some(rank) = rank {
                known.extend(self.messages.get(&name)?.map(|text| (rank, text)));
            }
        }
        Ok(())
    }

    /// Deletes the messages of all rounds. One that stays does no harm, because no later round has its id.
    fn clear(&self) {
        for name in self.messages.names("").unwrap_or_default() {
            let _ = self.messages.forget(&name);
        }
    }

    fn lead(&self, decision: u32, savers: &[u32], accept_older: bool) -> Result<Outcome> {
        let storage = self.storage;
        let key = &self.key;
        let listing = TierListing::of(&*storage.disk, key)?;
        let needed = listing.missing(savers);
        if listing.sealed || listing.deleted || needed.is_empty() {
            return Ok(Outcome::OnDisk);
        }
        let own = self.own_shard();
        let mut request = format!("{} {decision} {} {}", storage.start, key.step.0, key.attempt);
        if own.is_some() {
            request = format!("{request} {IN_PLACE}");
        }
        self.messages.record(&format!("{REQUEST}{}", self.id), &request)?;
        self.offer(own)?;
        let offers = self.wait_for_offers(&needed, accept_older)?;
        if self.messages.names(&format!("own-{}-", self.id))?.len() == savers.len() {
            let reports = self.wait_for("checked", savers, "check in RAM")?;
            if let Some(step) = ReportedStep::of(storage, key, &reports) {
                return Ok(Outcome::InPlace(step));
            }
        }
        // The agents of the last attempt may have written shards meanwhile.
        let needed = TierListing::of(&*storage.disk, key)?.missing(savers);
        let (work, lost) = assign(&needed, &offers);
        if !lost.is_empty() {
            return Ok(Outcome::Lost(format!(
                "it had not reached the disk, and no node of this job has the shard of {} in RAM",
                ranks(&lost)
            )));
        }
        for (rank, shards) in &work {
            self.messages.record(&self.name("copy", *rank), &ranges(shards))?;
        }
        self.copy_assigned()?;
        let workers = Vec::from_iter(work.into_keys());
        for (rank, result) in self.wait_for("copied", &workers, "copy from RAM to disk")? {
            if let Some(why) = result.strip_prefix(DAMAGED) {
                return Ok(Outcome::Lost(why.into()));
            }
            if let Some(why) = result.strip_prefix(FAILED) {
                let what = format!("copy {key} from the RAM of rank {rank}'s node to disk");
                return Err(Error::Io { what, source: std::io::Error::other(why.to_owned()) });
            }
        }
        match self.finish().seal(savers) {
            Err(Error::Broken { why, .. }) => Ok(Outcome::Lost(why)),
            sealed => sealed.map(|()| Outcome::OnDisk),
        }
    }

    /// The start has no record yet, so the rank's lock is its fence.
    fn finish(&self) -> Finish<'_, impl Fn() -> Result<()>> {
        let storage = self.storage;
        Finish { key: &self.key, tier: &*storage.disk, fence: || storage.ownership.confirm() }
    }

    /// The shards that each rank has found. Waits for all ranks, unless each needed shard was found and its
    /// own rank has answered: a rank that starts later would delete the unfinished copy of its shard.
    fn wait_for_offers(&self, needed: &[u32], accept_older: bool) -> Result<Shards> {
        let storage = self.storage;
        let clock = &*self.storage.clock;
        let wait = storage.config.attempt_wait / if accept_older { LATE_PART } else { 1 };
        let deadline = Deadline::after(clock, wait);
        let mut quiet = Some(Deadline::after(clock, REPORT_AFTER));
        let mut answers = BTreeMap::new();
        loop {
            self.read("found", &mut answers)?;
            let offer = |(rank, text): (&u32, &String)| (*rank, parse(text).unwrap_or_default());
            let offers: Shards = answers.iter().map(offer).collect();
            let silent: Vec<u32> =
                (0..storage.config.world).filter(|rank| !offers.contains_key(rank)).collect();
            let have_started = needed.iter().all(|rank| silent.binary_search(rank).is_err());
            if silent.is_empty() || (have_started && assign(needed, &offers).1.is_empty()) {
                return Ok(offers);
            }
            let what = format!("{}, whose node may have {} in RAM", ranks(&silent), self.key);
            if deadline.left(clock).is_none() {
                return Err(deadline.passed(what, "start all ranks, and call restore on each"));
            }
            if quiet.take_if(|quiet| quiet.left(clock).is_none()).is_some() {
                storage.event_log.warn("waiting", None, format!("the restore waits for {what}"));
            }
            clock.pause(POLL);
            storage.check_closed()?;
        }
    }

    /// The result that each of `workers` reports under `topic`. `work` is for messages.
    fn wait_for(&self, topic: &str, workers: &[u32], work: &str) -> Result<BTreeMap<u32, String>> {
        let clock = &*self.storage.clock;
        let mut deadline = Deadline::after(clock, self.storage.config.disk_wait);
        let mut heartbeats = 0;
        let what = format!("the {work} of {}", self.key);
        let mut report = wait_reporter(clock, &self.storage.event_log, &what);
        let mut results = BTreeMap::new();
        loop {
            self.read(topic, &mut results)?;
            let busy: Vec<u32> =
                workers.iter().copied().filter(|rank| !results.contains_key(rank)).collect();
            if busy.is_empty() {
                return Ok(results);
            }
            if deadline.left(clock).is_none() {
                let count = self.messages.names(&self.heartbeat_prefix())?.len();
                if count <= heartbeats {
                    return Err(deadline.passed(what.clone(), ranks(&busy)));
                }
                heartbeats = count;
                deadline = Deadline::after(clock, self.storage.config.disk_wait);
            }
            report();
            clock.pause(POLL);
            self.storage.check_closed()?;
        }
    }

    fn own_shard(&self) -> Option<ShardReader> {
        self.may_stay.then(|| own_shard(self.storage, &self.key)).flatten()
    }

    /// Reports which shards this node's RAM has, and then checks the rank's `own` one. That may take longer
    /// than the leader waits for offers, so a message before the offer announces it.
    fn offer(&self, own: Option<ShardReader>) -> Result<()> {
        let record = |topic, text: &str| {
            self.messages.record(&self.name(topic, self.storage.config.rank), text).map(drop)
        };
        if own.is_some() {
            record("own", IN_PLACE)?;
        }
        let found = TierListing::of(&*self.storage.ram, &self.key)?.manifests;
        let found: Vec<u32> = found.iter().map(|rank| rank.0).collect();
        record("found", &ranges(&found))?;
        let Some(own) = own else { return Ok(()) };
        record("checked", in_place::check(&own).as_deref().unwrap_or(DAMAGED))
    }

    /// Copies the shards that the leader has assigned to this rank, if any, and reports the result.
    fn copy_assigned(&self) -> Result<()> {
        let rank = self.storage.config.rank;
        let Some(shards) = self.messages.get(&self.name("copy", rank))? else { return Ok(()) };
        let shards = parse(&shards).unwrap_or_default();
        let storage = self.storage;
        let what = (self.key.step.0, "writing to disk");
        let meter =
            Meter::new((&*storage.clock, &storage.event_log), what, 0, storage.config.disk_wait);
        let result = match self.finish().copy_missing(shards, |shard| self.copy(shard, &meter)) {
            Ok(()) => COPIED.into(),
            Err(e @ (Error::Lost { .. } | Error::Damaged { .. } | Error::Broken { .. })) => {
                format!("{DAMAGED}{:.500}", e.chain())
            }
            Err(e) => format!("{FAILED}{:.500}", e.chain()),
        };
        self.messages.record(&self.name("copied", rank), &result).map(drop)
    }

    /// Copies one shard, and checks its bytes on the way.
    fn copy(&self, rank: Rank, meter: &Meter<'_>) -> Result<()> {
        let ram = &self.storage.ram;
        let disk = &self.storage.disk;
        let shard = Reader::of(vec![ram.clone(), disk.clone()]).shard(&self.key, rank)?;
        shard.copy_to(&**disk, |offset, bytes| {
            if meter.add(bytes.len() as u64) {
                let name = format!("{}{}-{offset}", self.heartbeat_prefix(), rank.0);
                // A lost heartbeat is no reason to stop the copy.
                let _ = self.messages.record(&name, COPIED);
            }
            self.storage.check_closed()
        })
    }
}

/// For each rank of this job, shards of the checkpoint in ascending order.
type Shards = BTreeMap<u32, Vec<u32>>;

/// Gives each needed shard to the least busy rank that has found it. Also returns those that none has found.
fn assign(needed: &[u32], offers: &Shards) -> (Shards, Vec<u32>) {
    let mut work = Shards::new();
    let mut lost = Vec::new();
    for shard in needed {
        let able = offers.iter().filter(|(_, found)| found.binary_search(shard).is_ok());
        match able.map(|(rank, _)| *rank).min_by_key(|rank| work.get(rank).map_or(0, Vec::len)) {
            Some(rank) => work.entry(rank).or_default().push(*shard),
            None => lost.push(*shard),
        }
    }
    (work, lost)
}

/// Answers the leader's requests, on a rank that waits for the record of the attempt.
#[derive(Debug, Default)]
pub(super) struct Responder {
    /// The rounds that this rank has answered, the number of their heartbeats, and when the leader gives each
    /// up at the latest.
    rounds: Vec<(Id, usize, Deadline)>,
}

impl Responder {
    /// Does what the leader has asked for so far. True while the leader is in a round, which may take longer
    /// than a rank otherwise waits for it.
    pub(super) fn respond(&mut self, storage: &RankStorage, decision: u32) -> Result<bool> {
        let config = &storage.config;
        let mut is_active = false;
        let names = messages(&storage.config).names("")?;
        for name in &names {
            let Some(round) = requested(storage, name, decision)? else { continue };
            let longest = config.attempt_wait.saturating_add(config.disk_wait);
            let renewed = Deadline::after(&*storage.clock, longest);
            if self.rounds.iter().all(|(id, ..)| *id != round.id) {
                round.offer(round.own_shard())?;
                self.rounds.push((round.id, 0, renewed));
            }
            let exists = |topic| names.binary_search(&round.name(topic, config.rank)).is_ok();
            if exists("copy") && !exists("copied") {
                round.copy_assigned()?;
                is_active = true;
            }
            let prefix = round.heartbeat_prefix();
            let count = names.iter().filter(|name| name.starts_with(&prefix)).count();
            for (_, heartbeats, end) in self.rounds.iter_mut().filter(|(id, ..)| *id == round.id) {
                if count > *heartbeats {
                    (*heartbeats, *end) = (count, renewed);
                }
                is_active |= end.left(&*storage.clock).is_some();
            }
        }
        Ok(is_active)
    }
}

/// The round of the message `name`, if that is a request of this rank's leader for this resume decision.
fn requested<'a>(storage: &'a RankStorage, name: &str, decision: u32) -> Result<Option<Round<'a>>> {
    let Some(id) = name.strip_prefix(REQUEST).and_then(Id::parse) else { return Ok(None) };
    let messages = messages(&storage.config);
    let text = messages.get(name)?.unwrap_or_default();
    let fields = || {
        let mut words = text.split(' ');
        let start = Id::parse(words.next()?)?;
        let asked = words.next()?.parse::<u32>().ok()?;
        let step = Step(words.next()?.parse().ok()?);
        let key = CheckpointKey { step, attempt: AttemptDir::parse(words.next()?)? };
        Some((start, asked, key, words.next() == Some(IN_PLACE)))
    };
    let Some((start, asked, key, may_stay)) = fields() else { return Ok(None) };
    let is_our_leader = match storage.config.attempt_id {
        Some(own) => own == start,
        None => is_held(&start_lock_path(&storage.config.home(), &start))?,
    };
    Ok((is_our_leader && asked >= decision).then_some(Round {
        storage,
        messages,
        id,
        key,
        may_stay,
    }))
}
