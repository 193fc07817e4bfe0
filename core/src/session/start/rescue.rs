//! Resumes a job whose nodes share the run's directory, and have no agents that know each other. No rank
//! can read another node's RAM. So if the newest complete step of the last attempt is only in RAM, the ranks
//! first copy it to the shared disk, and the leader then chooses among what all ranks can read.
//!
//! The leader asks which shards of the step each rank finds in its node's RAM. If no shard is lost, it
//! assigns each one to a rank, waits for the copies, and seals the checkpoint. These messages are decisions
//! in `_decisions/rescue`, named after a random id of the round.
//!
//! # Invariants
//!
//! - A job on one node never waits here, and neither does a job whose newest step is on disk.
//! - Nothing is copied unless every shard was found. It does not matter which rank finds it.
//! - A complete step is skipped only with a warning, and only if it is lost or damaged, cannot be
//!   written, or needs a rank that has not answered in time.

use std::collections::BTreeMap;

use super::{LATE_PART, POLL};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts},
        commit::TierListing,
        resume::{Fallback, Request, Target},
        survey::{InBucket, survey},
    },
    cluster::decisions::{Decisions, local::LocalDecisions},
    config::Config,
    error::{Error, Hint, Result},
    format::{
        paths::{AttemptDir, CheckpointKey, ranks},
        ranks::{parse, ranges},
    },
    ids::{Id, Rank, Step},
    persist::{
        finish::{Finish, step_to_finish},
        shards::absent::REPORT_AFTER,
    },
    restore::reader::Reader,
    session::context::RankStorage,
    util::{
        clock::Deadline,
        lock::{is_held, start_lock_path},
        meter::{Meter, wait_reporter},
    },
};

/// How the names of the leader's requests begin. The text is `<start> <decision> <step> <attempt>`.
const REQUEST: &str = "request-";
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

/// For the leader: copies the checkpoint to resume from to disk, if the last attempt ran on several nodes
/// and left it in their RAM. Returns the complete steps that are lost, or `None` if that attempt ran on one
/// node. Only then may the leader choose a step that needs its own RAM.
pub(super) fn lead(
    storage: &RankStorage,
    Request { target, fallback }: Request,
    decision: u32,
    attempts: &Attempts,
) -> Result<Option<Vec<String>>> {
    let applies = storage.peers.is_none() && !matches!(target, Target::Fresh | Target::New);
    let (Some(last), true) = (attempts.newest(), applies) else { return Ok(None) };
    let decisions = decisions_of(storage, last);
    let mut skipped = Vec::new();
    match decisions.topology.has_several_nodes() {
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
        let round = Round { storage, messages: messages(&storage.config), id: Id::random()?, key };
        let lost = round.lead(decision, &saved.savers, fallback >= Fallback::AnyStep);
        round.clear();
        let why = match lost {
            Ok(None) => break,
            Ok(Some(_)) if unreported.contains(&round.key.step.0) => continue,
            Ok(Some(why)) => why,
            Err(e) if fallback > Fallback::Never => e.chain(),
            Err(e) => return Err(e.with_hint(Hint::AcceptOlder)),
        };
        skipped.push(format!("{}: {why}", round.key));
    }
    Ok(Some(skipped))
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

/// One try to copy one checkpoint to disk.
struct Round<'a> {
    storage: &'a RankStorage,
    messages: LocalDecisions,
    id: Id,
    key: CheckpointKey,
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

    /// Returns why the checkpoint is lost, or `None` if the disk has it.
    fn lead(&self, decision: u32, savers: &[u32], accept_older: bool) -> Result<Option<String>> {
        let storage = self.storage;
        let key = &self.key;
        let listing = TierListing::of(&*storage.disk, key)?;
        let needed = listing.missing(savers);
        if listing.sealed || listing.deleted || needed.is_empty() {
            return Ok(None);
        }
        let request = format!("{} {decision} {} {}", storage.start, key.step.0, key.attempt);
        self.messages.record(&format!("{REQUEST}{}", self.id), &request)?;
        self.offer()?;
        let offers = self.wait_for_offers(&needed, accept_older)?;
        // The agents of the last attempt may have written shards meanwhile.
        let needed = TierListing::of(&*storage.disk, key)?.missing(savers);
        let (work, lost) = assign(&needed, &offers);
        if !lost.is_empty() {
            return Ok(Some(format!(
                "it had not reached the disk, and no node of this job has the shard of {} in RAM",
                ranks(&lost)
            )));
        }
        for (rank, shards) in &work {
            self.messages.record(&self.name("copy", *rank), &ranges(shards))?;
        }
        self.copy_assigned()?;
        for (rank, result) in self.wait_for_copies(&work)? {
            if let Some(why) = result.strip_prefix(DAMAGED) {
                return Ok(Some(why.into()));
            }
            if let Some(why) = result.strip_prefix(FAILED) {
                let what = format!("copy {key} from the RAM of rank {rank}'s node to disk");
                return Err(Error::Io { what, source: std::io::Error::other(why.to_owned()) });
            }
        }
        match self.finish().seal(savers) {
            Err(Error::Broken { why, .. }) => Ok(Some(why)),
            sealed => sealed.map(|()| None),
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

    /// The result of each rank that has work.
    fn wait_for_copies(&self, work: &Shards) -> Result<BTreeMap<u32, String>> {
        let clock = &*self.storage.clock;
        let mut deadline = Deadline::after(clock, self.storage.config.disk_wait);
        let mut heartbeats = 0;
        let mut report =
            wait_reporter(clock, &self.storage.event_log, "other ranks' copies to disk");
        let mut results = BTreeMap::new();
        loop {
            self.read("copied", &mut results)?;
            let busy: Vec<u32> =
                work.keys().copied().filter(|rank| !results.contains_key(rank)).collect();
            if busy.is_empty() {
                return Ok(results);
            }
            if deadline.left(clock).is_none() {
                let count = self.messages.names(&self.heartbeat_prefix())?.len();
                if count <= heartbeats {
                    let what = format!("the copy of {} from RAM to disk", self.key);
                    return Err(deadline.passed(what, ranks(&busy)));
                }
                heartbeats = count;
                deadline = Deadline::after(clock, self.storage.config.disk_wait);
            }
            report();
            clock.pause(POLL);
            self.storage.check_closed()?;
        }
    }

    /// Reports which shards this node's RAM has.
    fn offer(&self) -> Result<()> {
        let found = TierListing::of(&*self.storage.ram, &self.key)?.manifests;
        let found: Vec<u32> = found.iter().map(|rank| rank.0).collect();
        let name = self.name("found", self.storage.config.rank);
        self.messages.record(&name, &ranges(&found)).map(drop)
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
                round.offer()?;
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
        Some((start, asked, CheckpointKey { step, attempt: AttemptDir::parse(words.next()?)? }))
    };
    let Some((start, asked, key)) = fields() else { return Ok(None) };
    let is_our_leader = match storage.config.attempt_id {
        Some(own) => own == start,
        None => is_held(&start_lock_path(&storage.config.home(), &start))?,
    };
    Ok((is_our_leader && asked >= decision).then_some(Round { storage, messages, id, key }))
}
