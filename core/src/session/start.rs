//! How an attempt starts. The leader (rank 0) chooses the checkpoint to resume from and records the
//! attempt. The other ranks find this record. Every rank claims its place and follows the record.
//!
//! # Invariants
//!
//! - A rank follows a record only if a live leader holds the lock of that start, if the rank was
//!   given the id of the start, or if this process has joined that attempt before.
//! - After the leader has recorded the attempt, it checks that the chosen checkpoint still exists. If
//!   retention has deleted it, the leader records a new attempt.
//! - The leader claims its rank only after this check, and the other ranks wait for that claim. So no
//!   rank follows a record that will be replaced.
//! - If the leader's start fails, ranks on other nodes raise its error. They wait as long as it does.
//! - If the answer to a resume decision was lost, asking again gives the same decision.
//! - `fresh` and `rollback` are part of the record. The checkpoints that they leave behind count as
//!   abandoned at once.

pub(crate) mod backlog;
mod choice;
pub(crate) mod failure;
pub(crate) mod fetch;
mod fetch_progress;
mod folder_check;
mod follower;
mod leader;
pub(crate) mod locate;
mod long_fetch;
mod other_job;
pub(crate) mod other_ranks;
mod rescue;
mod revive;
mod shared_copy;
mod waiting;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub(crate) use self::other_job::lease_run;
use self::{
    fetch::KnownLocations,
    follower::{LeaderPoll, join_elsewhere, leader_waits, leaders_error},
    leader::{own_record, record_decision, withdraw, withdraw_dead},
    locate::{add_leaders_copies, locate_shard, savers_of},
    long_fetch::EarlyFetch,
    rescue::{Responder, record_other_node},
    waiting::AGAIN,
};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts, Durable},
        commit::TierListing,
        resume::{Fallback, Request},
        survey::{InBucket, in_bucket, lost_payloads},
    },
    cluster::inventory::Inventory,
    config::Config,
    error::{Error, ErrorKind, Result},
    format::paths::{AttemptDir, CheckpointKey},
    ids::Rank,
    persist::{
        disk_replicas::DiskReplicaTarget,
        earlier::BacklogStep,
        shards::absent::{REPORT_AFTER, if_alone},
    },
    restore::shard::ShardReader,
    session::context::RankStorage,
    tier::{Tier, TierKind, disk::DiskTier, fallback::FALLBACK},
    util::{
        clock::Deadline,
        failed_saves::is_full,
        lock::{is_held, rank_lock, start_lock_path},
        sys::host,
    },
};

/// An attempt that has started.
pub(crate) struct Started {
    pub(crate) record: AttemptRecord,
    pub(crate) restorable: Option<ShardReader>,
    /// What is known about other nodes.
    pub(crate) elsewhere: KnownReplicas,
    /// Where the checkpoint that it resumes from is durable.
    pub(crate) stands: ParentDurability,
}

/// What the leader saw on other nodes when it chose the resume point. On another rank: only what
/// concerns that rank.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownReplicas {
    /// The newest checkpoint with all its replicas, if it is not the one that the attempt resumes from.
    pub(crate) fallback: Option<CheckpointKey>,
    /// For each rank, the nodes that hold shards of it in RAM.
    pub(crate) holders: BTreeMap<u32, Vec<String>>,
    /// For each rank, where its shard of the resumed checkpoint is, or will be when the other ranks join.
    pub(crate) places: BTreeMap<u32, Vec<(String, TierKind)>>,
    /// All that the other nodes have, until the backlog is known.
    pub(crate) inventory: Option<Arc<Inventory>>,
    /// Kept steps of earlier attempts that are not in their tiers yet.
    pub(crate) backlog: Vec<BacklogStep>,
}

impl KnownReplicas {
    /// True if the leader saw a shard of the resumed checkpoint on fewer disks than a new one would get.
    pub(crate) fn lacks_disk_copy(&self, storage: &RankStorage) -> bool {
        let is_on = |it: &DiskReplicaTarget| it.setting.unwrap_or(storage.replicas() > 0);
        let has_replica = storage.disk_replicas.iter().any(is_on)
            && storage.peers.iter().any(|peers| peers.members().alive.len() > 1);
        let has_all = |places: &&Vec<(_, _)>| {
            places.iter().filter(|at| at.1 == TierKind::Disk).count() > usize::from(has_replica)
        };
        !self.places.is_empty()
            && self.places.values().filter(has_all).count() < storage.config.savers.len()
    }
}

/// The short wait is this part of `attempt_wait`: 10 s of the default 120 s.
const LATE_PART: u32 = 12;

/// How often a rank looks for the leader's record in a shared directory, at first.
const POLL: Duration = Duration::from_millis(10);

/// The same if the leader is on another node. Its agent then sends the record, so looking is only a
/// fallback.
const POLL_NOTIFIED: Duration = Duration::from_millis(50);

pub(crate) fn begin(storage: &RankStorage, request: Request, decision: u32) -> Result<Started> {
    let deadline = Deadline::after(&*storage.clock, storage.config.attempt_wait);
    if storage.config.leads() {
        let lead = || lead(storage, request, decision, &deadline);
        return failure::recording(storage, || lead().map_err(|e| if_full(&storage.config, e)));
    }
    std::thread::scope(|scope| {
        follow(storage, decision, deadline, &mut EarlyFetch::new(scope, storage))
    })
}

/// Adds what to do to an error of a start, if the run's disk has refused one of its small files.
pub(crate) fn if_full(config: &Config, error: Error) -> Error {
    let home = config.home().display().to_string();
    match (is_full(&error), error) {
        (true, Error::Io { what, source }) if what.contains(&home) => {
            let what = format!(
                "start the job, because its disk is full. Free some space there, and start the job \
                 again. No checkpoint has changed. Could not {what}"
            );
            Error::Io { what, source }
        }
        (_, other) => other,
    }
}

/// The start on any other rank than the leader.
fn follow<'a>(
    storage: &'a RankStorage,
    decision: u32,
    mut deadline: Deadline,
    early: &mut EarlyFetch<'_, 'a>,
) -> Result<Started> {
    let begun = storage.clock.monotonic();
    let mut refused = None;
    let mut asking = LeaderPoll::default();
    let mut responder = Responder::default();
    let mut silence = Some(Deadline::after(&*storage.clock, REPORT_AFTER));
    let mut report =
        crate::util::meter::wait_reporter(&*storage.clock, &storage.event_log, "the leader");
    loop {
        report();
        let seen = storage.notifier.seen();
        let joined = match storage.peers.as_ref().filter(|_| storage.is_spread()) {
            Some(peers) => {
                early.poll(peers);
                join_elsewhere(storage, peers, decision, &mut asking, early).transpose()
            }
            None => {
                if responder.respond(storage, decision)? {
                    deadline = Deadline::after(&*storage.clock, storage.config.attempt_wait);
                    silence = None;
                }
                let record = leaders_record(storage, decision)?;
                record.map(|record| join_attempt(storage, &record, &KnownLocations::Nowhere))
            }
        };
        if let Some(joined) = joined {
            match joined {
                // Either a dying process of an older start has the claim, or retention deleted the
                // checkpoint after it was recorded. The leader will record another attempt. Compare the
                // kind, because an error that comes from the leader's agent has lost its variant.
                Err(e) if e.kind() == ErrorKind::Fenced || e.is_not_found() => refused = Some(e),
                other => return other,
            }
        }
        failure::check(storage)?;
        let is_shut_out = refused.is_some() || asking.has_differed();
        if let Some(e) = leaders_error(storage, begun, is_shut_out) {
            return Err(e);
        }
        if deadline.left(&*storage.clock).is_none()
            && !leader_waits(storage)
            && !failure::leader_waits(storage)
        {
            // The leader may have failed before this rank began.
            let since = begun.saturating_sub(storage.config.attempt_wait);
            let earlier = leaders_error(storage, since, is_shut_out);
            let refused = earlier.or(refused);
            let error = refused.unwrap_or_else(|| no_record(storage, &deadline));
            return Err(if decision == 0 { other_job::explain(storage, error) } else { error });
        }
        if decision == 0 {
            check_late_agent(storage)?;
        }
        if silence.take_if(|silence| silence.left(&*storage.clock).is_none()).is_some() {
            report_absent_leader(storage);
        }
        if storage.is_spread() {
            storage.notifier.wait(seen, POLL_NOTIFIED)
        } else {
            let waited = storage.clock.monotonic().saturating_sub(begun);
            storage.clock.pause((waited / 8).clamp(POLL, 50 * POLL));
        }
        // After Ctrl-C, this call may still run on its thread although the handle is closed.
        storage.check_closed()?;
    }
}

/// The start on the leader.
fn lead(
    storage: &RankStorage,
    request: Request,
    decision: u32,
    deadline: &Deadline,
) -> Result<Started> {
    withdraw_dead(storage, request.fallback)?;
    let mut earlier = own_record(storage, decision);
    let path = storage.config.destination.display().to_string();
    let mut tries = 0;
    // The chosen checkpoint may be deleted in the meantime. Then choose again.
    loop {
        let (record, mut elsewhere) = match earlier.take() {
            Some(record) => (record, KnownReplicas::default()),
            None => match record_decision(storage, request, decision) {
                // A node or the bucket has answered a moment ago, and is gone.
                Err(e)
                    if (storage.peers.is_some()
                        || storage.bucket.is_some() && request.fallback > Fallback::Never)
                        && e.kind() == ErrorKind::Unavailable
                        && tries < TRIES
                        && deadline.left(&*storage.clock).is_some() =>
                {
                    tracing::info!("{}; choosing the resume point again", e.chain());
                    tries += 1;
                    storage.clock.pause(AGAIN);
                    storage.check_closed()?;
                    earlier = own_record(storage, decision);
                    continue;
                }
                other => {
                    other?.map_err(|why| why.into_error(&path, storage.config.attempt_wait))?
                }
            },
        };
        clear_old(storage, &record);
        elsewhere.backlog = backlog::take_over(storage, &record, elsewhere.inventory.take());
        if let Err(e) = add_leaders_copies(storage, &record, &mut elsewhere) {
            tracing::debug!("each rank will read its own shard from the bucket: {}", e.chain());
        }
        match join_attempt(storage, &record, &KnownLocations::Here(&elsewhere)) {
            Ok(started) => return Ok(Started { elsewhere, ..started }),
            Err(e) => {
                // After the claim of a long fetch, other ranks may have followed this record.
                let is_followed = || {
                    attempt::is_claimed(&*storage.disk, &record.attempt, Rank(storage.config.rank))
                };
                if e.is_not_found() && !storage.is_spread() && is_followed().unwrap_or(false) {
                    return Err(e);
                }
                if e.is_not_found()
                    && record.rollback
                    && let Err(e) = withdraw(storage, request.fallback, &record)
                {
                    let text =
                        format!("could not undo the rollback of {}: {}", record.attempt, e.chain());
                    storage.event_log.error("not_withdrawn", None, text);
                }
                if !e.is_not_found() || deadline.left(&*storage.clock).is_none() {
                    return Err(e);
                }
                tracing::info!("{}; choosing the resume point again", e.chain());
                storage.clock.pause(AGAIN);
            }
        }
        storage.check_closed()?;
    }
}

/// How often the leader chooses again because a node disappears.
const TRIES: usize = 8;

/// Reports that this rank waits for the leader. A leader that still loads its data looks the same as
/// one that trains alone in another directory, so the event names the directory.
fn report_absent_leader(storage: &RankStorage) {
    let config = &storage.config;
    let leader = config.leader();
    let path = config.destination.display();
    let text = if leader_waits(storage) {
        format!(
            "the restore waits for rank {leader}, which waits for other nodes or for its shard: see its log"
        )
    } else {
        // Only a folder that both ranks use can show that the leader is missing.
        let is_absent = !storage.is_spread()
            && !is_held(&rank_lock(&config.home(), Rank(leader))).unwrap_or(true);
        let state = if is_absent { "not started yet" } else { "which has not chosen a step yet" };
        format!("the restore waits for rank {leader}, {state} in {path}{}", absence_note(storage))
    };
    storage.event_log.warn("waiting", None, text);
}

/// What may explain that no leader comes.
fn absence_note(storage: &RankStorage) -> String {
    failure::last_refusal(storage).unwrap_or_else(|| if_alone(&storage.config).into())
}

/// Ends the wait of a rank without an agent if one has started since, and no leader uses this directory.
/// The leader is then on another node, and only the agent can find it.
fn check_late_agent(storage: &RankStorage) -> Result<()> {
    let config = &storage.config;
    let has_agent = storage.has_agent_now.get().is_some_and(|has_agent| has_agent());
    if !has_agent || is_held(&rank_lock(&config.home(), Rank(config.leader())))? {
        return Ok(());
    }
    let why = "this node's agent started after the Checkpointer was opened: open it again";
    let source = std::io::Error::new(std::io::ErrorKind::NotConnected, why);
    Err(Error::Io { what: format!("find rank {}", config.leader()), source })
}

fn no_record(storage: &RankStorage, deadline: &Deadline) -> Error {
    let config = &storage.config;
    deadline.passed(
        format!(
            "rank {} to start in {} (seen from host {})",
            config.leader(),
            config.destination.display(),
            host()
        ),
        format!(
            "either rank {} has not started, or {}",
            config.leader(),
            if storage.is_spread() {
                "it waits for missing nodes (see its log), or its agent and this node's agent \
                     cannot reach each other"
            } else {
                "its node does not share this directory (several nodes need a shared \
                     directory, connected agents, or a process group before the Checkpointer)"
            }
        ) + &absence_note(storage),
    )
}

/// Removes files that only the ranks of earlier attempts needed: decisions, claims, and locks of dead
/// starts. Nobody reads them any more, so a file that cannot be removed just stays.
fn clear_old(storage: &RankStorage, record: &AttemptRecord) {
    let root = &storage.config.home();
    let ram = &storage.config.ram_dir();
    let own = record.attempt.dir();
    // What the disk has refused is in RAM.
    let roots = [root, ram, &ram.join(FALLBACK)];
    for (root, kind) in roots.iter().flat_map(|root| [(root, "_decisions"), (root, "_claims")]) {
        for entry in DiskTier::reader(root).list(kind).unwrap_or_default() {
            let older = AttemptDir::parse(&entry.name)
                .is_some_and(|dir| dir.number < record.attempt.number && entry.name != own);
            if older && let Err(e) = std::fs::remove_dir_all(root.join(kind).join(&entry.name)) {
                tracing::debug!("could not remove {kind}/{}: {e}", entry.name);
            }
        }
    }
    for entry in storage.disk.list("_locks").unwrap_or_default() {
        let path = root.join("_locks").join(&entry.name);
        if entry.name.starts_with("start-") && matches!(is_held(&path), Ok(false)) {
            let _ = crate::util::files::remove(&path);
        }
    }
}

/// The leader's record for this resume decision, if it exists and this rank may follow it.
fn leaders_record(storage: &RankStorage, decision: u32) -> Result<Option<AttemptRecord>> {
    let attempts = Attempts::load(&[&*storage.disk, &*storage.ram])?;
    let of_start = |r: &&AttemptRecord| match &storage.config.attempt_id {
        Some(start) => r.attempt.id == *start,
        None => true,
    };
    let Some(record) = attempts.records().iter().rev().find(of_start) else { return Ok(None) };
    if record.decision < decision {
        return Ok(None);
    }
    let rank = Rank(storage.config.rank);
    let known = storage.config.attempt_id.is_some()
        || is_held(&start_lock_path(&storage.config.home(), &record.attempt.id))?
        || attempt::is_claimed_by(&*storage.disk, &record.attempt, rank, &storage.nonce)?;
    let stands = known
        && attempt::is_claimed(&*storage.disk, &record.attempt, Rank(storage.config.leader()))?;
    other_job::check_leader(storage, attempts.start_info(&record.attempt).filter(|_| stands))?;
    Ok(stands.then(|| record.clone()))
}

/// Claims this rank, and finds its shard of the chosen checkpoint. A rank that does not save uses
/// another rank's shard, and never repairs it.
fn join_attempt(
    storage: &RankStorage,
    record: &AttemptRecord,
    seen: &KnownLocations<'_>,
) -> Result<Started> {
    check_same(storage, record)?;
    let rank = Rank(storage.config.rank);
    let find = || match record.parent {
        None => Ok(None),
        Some(parent) => locate_shard(storage, record, &parent.key(), seen).map(Some),
    };
    let durable =
        Durable::of_claim(record, &storage.config, &*storage.disk, storage.peers.is_some());
    let claim =
        || attempt::claim_with(durable, &*storage.disk, &record.attempt, rank, &storage.nonce);
    let restorable = if storage.config.leads() {
        let found = check_bucket(storage, record).and_then(|()| find());
        if !found.as_ref().is_err_and(Error::is_not_found) {
            claim()?;
        }
        found?
    } else {
        claim()?;
        record_other_node(storage, record)?;
        find()?
    };
    let stands = ParentDurability::of(storage, record)?;
    Ok(Started { record: record.clone(), restorable, elsewhere: KnownReplicas::default(), stands })
}

/// Checks that the bucket still has the parent if the record says so, because all ranks rely on that. A
/// collector of an older attempt may have deleted the parent before the record was there to stop it.
fn check_bucket(storage: &RankStorage, record: &AttemptRecord) -> Result<()> {
    let (Some(bucket), Some(parent), Some(InBucket::Sealed | InBucket::Complete)) =
        (&storage.bucket, record.parent, record.parent_in_bucket)
    else {
        return Ok(());
    };
    let key = parent.key();
    match in_bucket(&**bucket, &key, &savers_of(storage, &key)?) {
        Ok(InBucket::Incomplete) => Err(Error::NotFound { what: format!("{key} in the bucket") }),
        // A bucket that has stopped answering does not stop a restore from another tier.
        _ => Ok(()),
    }
}

/// Where the checkpoint that an attempt resumes from is durable.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ParentDurability {
    /// It is sealed on disk, or the bucket has the shards of all ranks. The bucket may lack the seal, because
    /// the process that sent the last shard may have died before it wrote that.
    pub(crate) is_durable: bool,
    /// The bucket has the shards of all ranks.
    pub(crate) complete_in_bucket: bool,
    /// Sealed in the bucket, as far as it is known. A bucket that does not answer now is asked again
    /// before an upload.
    pub(crate) in_bucket: bool,
    /// It has to go to the bucket, as far as it is known.
    pub(crate) for_bucket: bool,
    /// The ranks that save now are not those that saved this checkpoint.
    pub(crate) is_others: bool,
    /// The same in a job without other nodes. No rank copies the checkpoint to other tiers then: it stays
    /// where it is until a newer one is complete.
    pub(crate) stays: bool,
}

impl ParentDurability {
    pub(crate) fn of(storage: &RankStorage, record: &AttemptRecord) -> Result<Self> {
        let Some(key) = record.parent.map(|parent| parent.key()) else {
            return Ok(Self::default());
        };
        let savers = savers_of(storage, &key)?;
        let bucket = storage.bucket.as_ref().and_then(|bucket| {
            // The stored record may say nothing about the bucket.
            record.parent_in_bucket.or_else(|| in_bucket(&**bucket, &key, &savers).ok())
        });
        let in_bucket = bucket == Some(InBucket::Sealed);
        let disk = TierListing::of(&*storage.disk, &key)?;
        let on_disk =
            disk.sealed && !disk.deleted && lost_payloads(&*storage.disk, &key, &disk).is_empty();
        let complete_in_bucket = in_bucket || bucket == Some(InBucket::Complete);
        let is_others = savers != record.savers;
        let stays = is_others && storage.peers.is_none();
        // The mark on a node's own disk says nothing about the shards that its ranks adopt.
        let on_disk = on_disk && (stays || !is_others);
        let is_durable = on_disk || complete_in_bucket;
        let is_source = is_durable || storage.config.is_bucket_only();
        let for_bucket = storage.bucket.is_some() && is_source && !in_bucket && !stays;
        Ok(Self { is_durable, complete_in_bucket, in_bucket, for_bucket, is_others, stays })
    }

    /// Whether the ranks of `record` have to copy it from RAM to a durable tier.
    pub(crate) fn waits_in_ram(self, record: &AttemptRecord) -> bool {
        record.parent.is_some() && !self.is_durable && !self.stays
    }
}

/// Checks that this rank has the same settings as the leader's record.
fn check_same(storage: &RankStorage, record: &AttemptRecord) -> Result<()> {
    let rank = Rank(storage.config.rank);
    if record.savers != storage.config.savers {
        return Err(Error::invalid(format!(
            "the ranks that save differ: rank {} has ranks = {:?}, {rank} has ranks = {:?}: give \
             every rank the same list",
            storage.config.leader(),
            record.savers,
            storage.config.savers
        )));
    }
    if record.replicated == storage.config.replicated.is_empty() {
        let (who, who_not) = if record.replicated {
            (Rank(storage.config.leader()), rank)
        } else {
            (rank, Rank(storage.config.leader()))
        };
        return Err(Error::invalid(format!(
            "{who} declares replicated tensors and {who_not} does not: give every rank the same \
             `replicated`"
        )));
    }
    Ok(())
}
