//! This node's folder of a run with disk replicas: what it has, what it learns from a peer, and what it
//! deletes.
//!
//! # Invariants
//!
//! - The attempt records are on this disk before any replica.
//! - Nothing is deleted because a peer lacks it: the peer's disk may be new. A checkpoint is deleted if the
//!   run's retention rules say so, or `gc` has deleted it on a peer.
//! - On a node with saving ranks, their disk lane applies the rules. Other nodes keep what such a peer keeps,
//!   and everything while no such peer answers: the newer steps may be lost.
//! - A folder with the records of another run, or checkpoints of another history, is not changed.

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{message::Summary, run_list::RunList};
use crate::{
    catalog::{
        attempt::{self, Attempts},
        commit::{TierListing, mark_complete, mark_non_finite},
        disk_replicas::{self, DISK_REPLICAS, RECORD, ReplicaRecord, user_mark},
        holds::{Facts, Hold, holds},
        nodes::ROSTER,
        notes,
        retention::{self, Grace, Victim},
        survey::{CheckpointListing, survey},
        timeline::TIMELINE,
    },
    cluster::{Peers, RunLocation, convert, remote_tier::read_files},
    config::{
        node_disk::{self, bytes_to_leave},
        ram_dir_of_real,
        retention::Rules,
    },
    error::{Context, Error, Result},
    format::paths::{ATTEMPTS, CheckpointKey, attempt_file, step_dir},
    ids::AttemptRef,
    restore::origin::Origin,
    tier::{
        Tier, TierKind,
        disk::{DiskTier, free_bytes},
        find_record,
        memory::MemoryTier,
        quota::{Quota, bytes_below},
    },
    util::{
        clock::{Clock, SystemClock},
        files::{STAGING, remove_tree, sweep_dead},
        notify::locked,
        size::human,
    },
};

/// How long a run whose folder is missing stays known. Its disk may not be mounted yet.
const MISSING_FOR: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct Folder {
    run: RunLocation,
    list: Arc<RunList>,
    root: PathBuf,
    pub(super) disk: DiskTier,
    ram_root: PathBuf,
    quotas: Arc<[Quota]>,
    /// Locked while the record is changed.
    changing: Mutex<()>,
    presence: Mutex<Presence>,
}

/// What this agent has seen of the record.
#[derive(Debug, Default)]
struct Presence {
    /// The device that had it, and its `saved_in`.
    last_seen: Option<(u64, u32)>,
    missing_since: Option<Duration>,
    /// Other nodes have the same folder, so a record there means nothing.
    is_shared: bool,
}

impl Folder {
    pub(super) fn new(
        run: RunLocation,
        ram_root: PathBuf,
        quotas: Arc<[Quota]>,
        list: Arc<RunList>,
    ) -> Self {
        let root = run.real();
        let disk = DiskTier::reader(&root);
        let (changing, presence) = Default::default();
        Self { run, list, root, disk, ram_root, quotas, changing, presence }
    }

    pub(super) fn ram(&self) -> MemoryTier {
        MemoryTier::reader(&ram_dir_of_real(&self.ram_root, &self.root))
    }

    /// The disk tier with this node's limits, for payloads.
    pub(super) fn writer(&self) -> Result<DiskTier> {
        Ok(node_disk::writer(&self.root)?.within(self.quotas.clone()))
    }

    /// Fails unless `bytes` more fit. Retired files count as room, because payloads overwrite them.
    pub(super) fn check_room(&self, bytes: u64) -> Result<()> {
        let retired = bytes_below(&self.root.join(STAGING)).at("count the files in", &self.root)?;
        let free = free_bytes(&self.root).at("stat the disk of", &self.root)?;
        let free = free.saturating_add(self.writer()?.extra_free_bytes());
        let free = free.saturating_sub(bytes_to_leave(&self.root)?);
        let more = bytes.saturating_sub(retired);
        let mut why = (more > free).then(|| {
            format!("it needs {} for this and the next steps, and has {}", human(more), human(free))
        });
        for quota in &*self.quotas {
            why = why.or(quota.excess(more).at("count the files in", &self.root)?);
        }
        why.map_or(Ok(()), |why| Err(Error::invalid(format!("its disk has no room: {why}"))))
    }

    /// The record, or `None` if the run has no disk replicas here.
    pub(super) fn record(&self) -> Result<Option<ReplicaRecord>> {
        let record = ReplicaRecord::read(&self.disk)?;
        let device = std::fs::metadata(&self.root).ok().map(|meta| meta.dev());
        let mut presence = locked(&self.presence);
        let record = record.filter(|_| !presence.is_shared);
        match record.as_ref().zip(device) {
            Some((record, device)) => {
                if presence.last_seen.is_none() {
                    self.list.set(&self.run, true);
                }
                (presence.last_seen, presence.missing_since) =
                    (Some((device, record.saved_in)), None);
            }
            None => drop(presence.missing_since.get_or_insert(SystemClock.monotonic())),
        }
        Ok(record)
    }

    /// Whether the agent's list of runs has this one. Touches no disk.
    pub(super) fn is_listed(&self) -> bool {
        locked(&self.presence).last_seen.is_some()
    }

    pub(super) fn is_long_gone(&self) -> bool {
        let since = locked(&self.presence).missing_since;
        since.is_some_and(|since| SystemClock.monotonic().saturating_sub(since) > MISSING_FOR)
    }

    /// The record's last `saved_in`, if the folder was deleted while this agent was running. A folder that is
    /// missing at the agent's start, or whose disk is gone, counts as lost and not as deleted.
    pub(super) fn was_deleted(&self) -> Option<u32> {
        let (device, saved_in) = locked(&self.presence).last_seen?;
        let origin = Origin { parent: (device, 0), destination: self.root.clone() };
        origin.is_deleted().then_some(saved_in)
    }

    /// Whether this node's RAM has the records of `attempt` and of a later one.
    pub(super) fn is_replaced(&self, attempt: &AttemptRef) -> Result<bool> {
        Ok(Attempts::load(&[&self.ram()])?.newest_first().skip(1).any(|known| known == *attempt))
    }

    /// Creates the folder and the record, unless they exist.
    pub(super) fn create(&self) -> Result<()> {
        let _changing = locked(&self.changing);
        if self.record()?.is_some() || self.is_shared() {
            return Ok(());
        }
        // Otherwise a node that lacks the disk for this path would fill its root file system.
        if self.root.ancestors().find(|dir| dir.exists()).is_none_or(|dir| dir == Path::new("/")) {
            let path = self.root.display();
            return Err(Error::invalid(format!(
                "the node lacks the parent directory of {path}: create it"
            )));
        }
        DiskTier::open(&self.root)?;
        ReplicaRecord::default().write(&self.root)?;
        crate::util::files::sync_dir(&self.root)?;
        self.record().map(drop)
    }

    /// Changes the record, and makes the pins of this disk agree with it. No effect without a record.
    pub(super) fn update(&self, change: impl FnOnce(&mut ReplicaRecord)) -> Result<()> {
        let _changing = locked(&self.changing);
        let Some(before) = self.record()? else { return Ok(()) };
        let mut record = before.clone();
        let pinned = retention::pins(&self.disk)?;
        record.pins.observe(&pinned);
        change(&mut record);
        // The pins come first. If the record did, a crash in between would look like a change by the user.
        let wanted = record.pins.pinned();
        wanted.difference(&pinned).try_for_each(|key| retention::pin(&self.disk, key))?;
        pinned.difference(&wanted).try_for_each(|key| retention::unpin(&self.disk, key))?;
        if record != before {
            record.write(&self.root)?;
            self.record()?;
        }
        Ok(())
    }

    /// Marks that `node`, which is this one, saves into this folder during `attempt`.
    pub(super) fn mark_user(&self, attempt: &AttemptRef, node: &str) -> Result<()> {
        self.disk.create(&user_mark(attempt, node), b"").map(drop)
    }

    /// Whether `node` saves into this very folder.
    pub(super) fn is_used_by(&self, attempt: &AttemptRef, node: &str) -> Result<bool> {
        Ok(find_record(&self.disk, &user_mark(attempt, node))?.is_some())
    }

    /// Ends disk replicas for this folder, because the nodes share it.
    pub(super) fn set_shared(&self) -> Result<()> {
        let _changing = locked(&self.changing);
        *locked(&self.presence) = Presence { is_shared: true, ..Presence::default() };
        self.disk.delete(RECORD).and_then(|()| self.disk.delete(DISK_REPLICAS))
    }

    pub(super) fn is_shared(&self) -> bool {
        locked(&self.presence).is_shared
    }

    /// A new attempt finds out again whether the folder is shared, because it may have other nodes.
    pub(super) fn forget_shared(&self) {
        locked(&self.presence).is_shared = false;
    }

    /// Whether no rank has ever run on this node. A rank leaves its lock file.
    pub(super) fn has_only_replicas(&self) -> bool {
        self.disk.list("_locks").is_ok_and(|locks| locks.is_empty())
    }

    /// What this disk has. Empty without a record.
    pub(super) fn summary(&self) -> Result<Summary> {
        let Some(mut record) = self.record()? else { return Ok(Summary::default()) };
        if record.pins.pinned() != retention::pins(&self.disk)? {
            self.update(|current| record = current.clone())?;
        }
        let attempts = Attempts::load(&[&self.disk])?;
        let mut summary = Summary {
            saved_in: record.saved_in,
            rules: record.rules,
            pins: record.pins,
            collected: disk_replicas::collected(&self.disk)?,
            notes: notes::files(&self.disk)?,
            ..Summary::of(&attempts)
        };
        for found in survey(&[&self.disk])?.into_iter().filter(|found| !found.deleted()) {
            summary.sealed.extend(found.sealed().then(|| found.key.clone()));
            summary.non_finite.extend(found.non_finite().then(|| found.key.clone()));
            summary.shards.insert(found.key, ranks_in(&found.listings[0]));
        }
        Ok(summary)
    }

    /// Takes over the attempt records, the rules and the pins of `node`.
    pub(super) fn learn_run(&self, peers: &Peers, node: &str, theirs: &Summary) -> Result<()> {
        let attempts = Attempts::load(&[&self.disk])?;
        if attempts.newest().zip(theirs.run_id).is_some_and(|(own, id)| own.run_id != id) {
            let why = format!(
                "{} holds different runs on {node} and on {}",
                self.root.display(),
                peers.network.me()
            );
            return Err(Error::Fenced { why });
        }
        let known: BTreeSet<u32> = attempts.newest_first().map(|attempt| attempt.number).collect();
        let missing = theirs.records.difference(&known).copied().map(attempt_file);
        let mut missing = Vec::from_iter(missing);
        let mut records = read_files(peers, node, TierKind::Disk, &missing)?;
        // A node whose disk has failed has them in RAM.
        missing.retain(|name| records.iter().all(|(found, _)| found != name));
        records.extend(read_files(peers, node, TierKind::Ram, &missing)?);
        // Such a record would stop the job that saves here, and abandon its checkpoints.
        for record in records.iter().filter_map(|(_, bytes)| convert::record_of(bytes).ok()) {
            for missed in attempts.newest_first().filter(|attempt| record.has_missed(attempt)) {
                if survey(&[&self.disk])?.iter().any(|found| found.key.attempt.is(&missed)) {
                    let path = self.root.display();
                    let why = format!(
                        "the run {path} has diverged on {node}: the copy there does not include \
                         {missed}"
                    );
                    return Err(Error::Fenced { why });
                }
            }
        }
        for (_, bytes) in records {
            attempt::keep(&self.disk, &convert::record_of(&bytes)?, &bytes)?;
        }
        let has_record = |number: u32| {
            !known.contains(&number)
                || attempts.records().iter().any(|r| r.attempt.number == number)
        };
        let joined = theirs.joined.iter().filter(|number| !attempts.joined().contains(number));
        for number in joined.filter(|number| has_record(**number)) {
            attempt::join_number(&self.disk, *number)?;
        }
        self.update(|record| {
            if theirs.rules.version() > record.rules.version() {
                record.rules = theirs.rules.clone();
            }
            record.pins.merge(&theirs.pins);
        })
    }

    /// Takes over what `node` knows about the checkpoints of this disk: their marks and notes.
    pub(super) fn learn_steps(&self, peers: &Peers, node: &str, theirs: &Summary) -> Result<()> {
        let own = self.summary()?;
        let is_news = |key: &&CheckpointKey| {
            !own.sealed.contains(*key)
                || theirs.non_finite.contains(*key) && !own.non_finite.contains(*key)
        };
        own.shards.keys().filter(is_news).try_for_each(|key| self.copy_marks(theirs, key))?;
        let collected = theirs.collected.difference(&own.collected).cloned();
        let collected: Vec<_> = collected.filter(|key| own.shards.contains_key(key)).collect();
        disk_replicas::mark_collected(&self.disk, &collected)?;
        let is_wanted =
            |name: &&String| notes::shard_of(name).is_some_and(|(key, rank)| own.has(&key, rank.0));
        let missing = theirs.notes.difference(&own.notes).filter(is_wanted).cloned();
        let fetched = read_files(peers, node, TierKind::Disk, &Vec::from_iter(missing))?;
        fetched.iter().try_for_each(|(name, bytes)| self.disk.create(name, bytes).map(drop))
    }

    /// Marks `key` as sealed, and as having NaN or infinity, if another disk has these marks.
    pub(super) fn copy_marks(&self, theirs: &Summary, key: &CheckpointKey) -> Result<()> {
        if theirs.non_finite.contains(key) {
            mark_non_finite(&self.disk, key, &[])?;
        }
        if theirs.sealed.contains(key) { mark_complete(&self.disk, key) } else { Ok(()) }
    }

    /// Deletes the checkpoints that have expired, judging by this disk and by those of `peers`. Returns them,
    /// together with those that a disk lane is about to delete.
    pub(super) fn collect(&self, peers: &[&Summary]) -> Result<BTreeSet<CheckpointKey>> {
        let Some(ReplicaRecord { rules, saved_in, .. }) = self.record()? else {
            return Ok(BTreeSet::new());
        };
        let here = survey(&[&self.disk])?;
        let attempts = Attempts::load(&[&self.disk])?;
        let found = with_sealed_of(peers, &here);
        let sealed = || found.iter().filter(|f| f.sealed() && !f.deleted()).map(|f| &f.key);
        let lineage = attempts.lineage(sealed());
        attempts.check_lineage(&lineage)?;
        let mut facts = Facts::new(&found, &lineage, &attempts);
        facts.hold(Hold::Pinned, retention::pins(&self.disk)?);
        facts.read_stop(&[&self.disk])?;
        let plan = |rules: &Rules, facts: &Facts<'_>| {
            let mut victims = retention::victims(rules, facts, &holds(rules, facts));
            victims.retain(|victim| here.iter().any(|own| own.key == victim.key));
            victims
        };
        // What no `gc` deletes stays here too.
        let mut least = Rules::new(1, 1, None);
        (least.policy.abandoned, facts.is_gc) = (true, true);
        let mut victims = plan(&least, &facts);
        let collected = disk_replicas::collected(&self.disk)?;
        victims.retain(|victim| collected.contains(&victim.key));
        victims.iter_mut().for_each(|victim| {
            victim.why = "`tierkeep gc` has deleted the checkpoint on another node".into()
        });

        facts.is_gc = false;
        let keep_every = rules.keep_every.or(attempts.retention().keep_every);
        let of_job = Rules::new(rules.keep_last, rules.disk_every, keep_every);
        facts.hold(Hold::Best, rules.best.iter().flat_map(|best| best.keys.clone()));
        // This node may have missed the rules, the seal of a step that stays for ever, or the last ranking.
        let is_unknown = |key: &CheckpointKey| {
            rules.attempt == 0
                || of_job.keeps_as_multiple(key)
                || rules.best.as_ref().is_some_and(|best| key.step.0 >= best.upto)
        };
        facts.hold(Hold::Unknown, here.iter().map(|it| it.key.clone()).filter(is_unknown));
        facts.read_tags(&self.disk, &of_job, &mut Default::default())?;
        let expired = plan(&of_job, &facts);
        let unwanted = victims.iter().chain(&expired).map(|victim| victim.key.clone()).collect();

        let newest =
            sealed().rfind(|key| lineage.contains(key)).map_or(0, |key| key.attempt.number);
        let savers = Vec::from_iter(peers.iter().filter(|peer| peer.saved_in >= newest));
        let is_kept = |Victim { key, .. }: &Victim| {
            let has_it = savers.iter().any(|peer| peer.shards.contains_key(key));
            saved_in >= newest || collected.contains(key) || savers.is_empty() || has_it
        };
        victims.extend(expired.into_iter().filter(|victim| !is_kept(victim)));
        if !victims.is_empty() {
            let newest = attempts.newest().map_or(0, |record| record.attempt.number);
            if let Err(e) = retention::collect(&self.disk, &victims, newest, Grace::default()) {
                tracing::warn!("could not delete an old disk replica: {}", e.chain());
            }
            notes::forget(&self.disk, &survey(&[&self.disk])?)?;
        }
        Ok(unwanted)
    }

    /// Deletes the files that only further replicas would reuse, and those that a dead agent was writing.
    pub(super) fn drop_leftovers(&self) -> Result<()> {
        self.disk.drop_retired()?;
        sweep_dead(&self.root, Duration::from_secs(600))
    }

    /// Deletes all files of the run, and the folder unless it has other files.
    pub(super) fn delete_run(&self) -> Result<()> {
        let _changing = locked(&self.changing);
        self.disk.delete_all_extra()?;
        let steps = survey(&[&self.disk])?.into_iter().map(|found| step_dir(found.key.step));
        let others =
            [ATTEMPTS, notes::NOTES, retention::PINS, ROSTER, STAGING, DISK_REPLICAS, TIMELINE];
        let mut dirs = steps.chain(others.map(String::from));
        dirs.try_for_each(|name| remove_tree(&self.root.join(name)))?;
        crate::util::files::remove(&self.root)
    }
}

/// The ranks that have both a manifest and a payload.
pub(super) fn ranks_in(listing: &TierListing) -> BTreeSet<u32> {
    let ranks = listing.manifests.iter().filter(|rank| listing.payloads.contains_key(rank));
    ranks.map(|rank| rank.0).collect()
}

/// `here`, and the checkpoints that only `peers` have sealed. Oldest first.
fn with_sealed_of(peers: &[&Summary], here: &[CheckpointListing]) -> Vec<CheckpointListing> {
    let mut found = here.to_vec();
    for (peer, key) in peers.iter().flat_map(|peer| peer.sealed.iter().map(move |key| (peer, key)))
    {
        if let Err(at) = found.binary_search_by(|found| found.key.cmp(key)) {
            let non_finite = peer.non_finite.contains(key);
            let listings = vec![TierListing { sealed: true, non_finite, ..TierListing::default() }];
            found.insert(at, CheckpointListing { key: key.clone(), listings });
        }
    }
    found
}
