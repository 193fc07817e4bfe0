//! Deletes the objects of a run from its bucket.
//!
//! A removal first records a start at step 0, as `tierkeep reset` does. That one write abandons all
//! checkpoints in all tiers, for every release. The order of the other deletions then cannot change what a
//! job resumes from.
//!
//! # Invariants
//!
//! - Only objects with names that tierkeep writes are deleted, and none of a run below this one.
//! - The record of the removal is deleted last. It stays if copies are out of reach, because a job that found
//!   one would otherwise resume from it and upload it again.
//! - Nothing is written before the last job has had its turn to renew its lease.

use std::{collections::BTreeSet, time::Duration};

use super::{is_ours, is_record};
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, Attempts, OtherCopies, StartInfo, number_of},
        bucket_lease,
        commit::TierListing,
    },
    error::{Error, ErrorKind, Result},
    format::{
        paths::{ATTEMPTS, AttemptDir, BAD, FILES, RESET, parse_step_dir},
        record,
    },
    ids::{AttemptRef, Id, is_hex},
    tier::{Tier, object::address::is_same_run},
    util::{
        clock::{Clock, SystemClock},
        sys::host,
    },
};

/// Extra time for a job on another machine to renew its lease. A slow request must not cost it its run.
const LEASE_PATIENCE: Duration = Duration::from_secs(4);

/// The objects below a run's URL.
#[derive(Debug, Default)]
pub(crate) struct Objects {
    /// The run's own.
    pub(crate) own: Vec<String>,
    /// All others. A name that ends in `/` stands for everything below it.
    pub(crate) foreign: BTreeSet<String>,
}

impl Objects {
    /// Does not list what is below a foreign directory, which may be a large data set.
    pub(crate) fn list(bucket: &dyn Tier) -> Result<Self> {
        let mut objects = Self::default();
        let mut names = Vec::new();
        for entry in bucket.list("")? {
            if !entry.is_dir {
                names.push(entry.name);
            } else if is_ours(&entry.name) {
                list_below(bucket, &entry.name, &mut names)?;
            } else {
                objects.foreign.insert(entry.name + "/");
            }
        }
        let nested = BTreeSet::from_iter(names.iter().filter_map(|name| nested_run(name)));
        for name in &names {
            match nested.iter().find(|run| name.starts_with(*run)) {
                Some(run) => _ = objects.foreign.insert((*run).into()),
                None if is_own(name) => objects.own.push(name.clone()),
                None => _ = objects.foreign.insert(name.clone()),
            }
        }
        if objects.highest_attempt().is_none() {
            objects.foreign.extend(objects.own.drain(..));
        }
        Ok(objects)
    }

    /// `None` if there is no run.
    fn highest_attempt(&self) -> Option<u32> {
        self.own.iter().filter_map(|name| attempt_of(name)).max()
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = u64> {
        self.own.iter().filter_map(|name| Some(parse_step_dir(name.split('/').next()?)?.0))
    }

    /// Whether `tierkeep run` has stored files of a trainer's folder.
    pub(crate) fn has_results(&self) -> bool {
        self.own.iter().any(|name| name.starts_with(FILES) && name.ends_with(".json"))
    }

    /// Whether a job has left its lease, because it is running or was killed.
    pub(crate) fn has_lease(&self) -> bool {
        self.own.iter().any(|name| name.ends_with(bucket_lease::SUFFIX))
    }
}

fn list_below(bucket: &dyn Tier, dir: &str, names: &mut Vec<String>) -> Result<()> {
    if let Some(files) = bucket.list_flat(dir, usize::MAX)? {
        // Some stores keep an empty object for each directory.
        let dirs = BTreeSet::from_iter(files.iter().flat_map(|(name, _)| parents(name)));
        let objects = files.iter().filter(|(name, bytes)| *bytes > 0 || !dirs.contains(&**name));
        names.extend(objects.map(|(name, _)| name.clone()));
        return Ok(());
    }
    for entry in bucket.list(dir)? {
        let name = format!("{dir}/{}", entry.name);
        if entry.is_dir {
            list_below(bucket, &name, names)?;
        } else {
            names.push(name);
        }
    }
    Ok(())
}

fn parents(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(at, _)| &name[..at])
}

/// If `name` is an attempt record of a run below this one: that run's prefix, with its `/`.
fn nested_run(name: &str) -> Option<&str> {
    let (dir, file) = name.rsplit_once('/')?;
    let run = dir.strip_suffix(ATTEMPTS)?;
    (run.ends_with('/') && is_record(file)).then_some(run)
}

/// Whether tierkeep writes this name in a run.
fn is_own(name: &str) -> bool {
    let is_numbered = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    match name.split('/').collect::<Vec<_>>()[..] {
        [ATTEMPTS, _] => attempt_of(name).is_some(),
        [BAD, file] => is_record(file),
        [FILES, file] => file.strip_prefix(RESET).is_some_and(is_numbered),
        [FILES, node, "chunks", hash] => is_numbered(node) && hash.len() == 64 && is_hex(hash),
        [FILES, node, list] => is_numbered(node) && is_numbered(list) && list.ends_with(".json"),
        ["_aside" | "_notes" | "_pins" | "_timeline", file] => is_numbered(file),
        [ATTEMPTS | BAD | FILES | "_aside" | "_notes" | "_pins" | "_timeline", ..] => false,
        [step, _, file] if attempt_of(name).is_some() && parse_step_dir(step).is_some() => {
            let mut listing = TierListing::default();
            listing.add(file);
            !listing.is_empty()
        }
        [first, ..] => first.starts_with('_') && is_ours(first),
        [] => false,
    }
}

/// The number of the attempt, if this is a record, a lease, or in the directory of a checkpoint.
fn attempt_of(name: &str) -> Option<u32> {
    match name.split('/').collect::<Vec<_>>()[..] {
        [ATTEMPTS, file] => match file.strip_suffix(bucket_lease::SUFFIX) {
            Some(attempt) => Some(AttemptDir::parse(attempt)?.number),
            None => number_of(file.trim_end_matches(".joined")).filter(|_| is_record(file)),
        },
        [step, attempt, _] => parse_step_dir(step).and(Some(AttemptDir::parse(attempt)?.number)),
        _ => None,
    }
}

/// A run as its bucket had it before the removal.
pub(crate) struct BucketRun<'a> {
    bucket: &'a dyn Tier,
    url: &'a str,
    pub(crate) objects: Objects,
    pub(crate) attempts: Attempts,
    /// The highest attempt number that is known, also from this removal.
    highest: u32,
    /// What this removal's newest record says.
    recorded: Option<OtherCopies>,
    /// The names of this removal's earlier records.
    replaced: Vec<String>,
}

impl<'a> BucketRun<'a> {
    pub(crate) fn read(bucket: &'a dyn Tier, url: &'a str) -> Result<Self> {
        let objects = Objects::list(bucket)?;
        let highest = objects.highest_attempt();
        let attempts = highest.map(|_| Attempts::load(&[bucket])).transpose()?.unwrap_or_default();
        let highest = highest.unwrap_or(0);
        Ok(Self { bucket, url, objects, attempts, highest, recorded: None, replaced: Vec::new() })
    }

    pub(crate) fn exists(&self) -> bool {
        !self.objects.own.is_empty()
    }

    /// Whether nothing is left but the record of a removal.
    pub(crate) fn is_removed(&self) -> bool {
        let names = record_names(self.highest);
        self.attempts.end_with_removal() && self.objects.own.iter().all(|name| names.contains(name))
    }

    /// Where the run's jobs may have left copies in RAM or on disk.
    pub(crate) fn other_copies(&self) -> OtherCopies {
        let mut copies = OtherCopies::default();
        for record in self.attempts.records() {
            let info = record.start.clone().unwrap_or_default();
            // A copy of a run has the records of the original.
            let is_of_other_run = match &info.url {
                Some(url) => !is_same_run(url, self.url),
                None => info.disk_keeps.is_some() && info.bucket_keeps.is_none(),
            };
            if is_of_other_run {
                continue;
            }
            if let Some(left) = info.removal {
                copies = left;
                continue;
            }
            copies.cleaned.clear();
            copies.hosts.insert(record.host.clone());
            copies.hosts.extend(info.hosts);
            copies.has_unknown_folder |= info.destination.is_none();
            copies.folders.extend(info.destination.filter(|it| it.starts_with('/')));
        }
        copies
    }

    /// Refuses a run whose last job renews its lease.
    pub(crate) fn check_idle(&self) -> Result<()> {
        let Some(last) = self.attempts.newest() else { return Ok(()) };
        let patience = if last.host == host() { Duration::ZERO } else { LEASE_PATIENCE };
        if bucket_lease::is_alive(self.bucket, &last.attempt, patience, &SystemClock)? {
            let message = format!("{} is in use on {}: stop its job first", self.url, last.host);
            return Err(Error::Shared { kind: ErrorKind::Fenced, message });
        }
        // Credentials that may not delete cannot test the lease, and must not abandon the run's steps.
        self.bucket.delete(&bucket_lease::name_of(&last.attempt))
    }

    /// Makes every later start begin at step 0. `highest_elsewhere` is the newest attempt of the copies.
    pub(crate) fn abandon(&mut self, copies: &OtherCopies, highest_elsewhere: u32) -> Result<()> {
        let number = self.highest.max(highest_elsewhere).saturating_add(1);
        let url = Some(self.url.into());
        let start = StartInfo { url, removal: Some(copies.clone()), ..StartInfo::default() };
        let draft = AttemptRecord {
            format: record::FORMAT,
            required_features: Vec::new(),
            run_id: self.attempts.newest().map_or_else(Id::random, |last| Ok(last.run_id))?,
            attempt: AttemptRef { number, id: Id::random()? },
            decision: 0,
            parent: None,
            parent_in_bucket: None,
            rollback: true,
            withdraws: None,
            replaces: false,
            savers: vec![0],
            replicated: false,
            never_skips: false,
            host: host(),
            pid: std::process::id(),
            created_unix_ms: SystemClock.unix_ms(),
            retention: None,
            skipped: Vec::new(),
            summary: None,
            start: Some(start),
        };
        if !attempt::create_once(&[self.bucket], &draft)? {
            return Err(self.has_started());
        }
        if self.recorded.replace(copies.clone()).is_some() {
            self.replaced.extend(record_names(self.highest));
        }
        self.highest = number;
        let [reset, ..] = record_names(number);
        self.bucket.create(&reset, b"{}").map(drop)
    }

    /// Deletes the run after [`abandon`](Self::abandon). The record stays if there are copies `left`.
    /// Returns the number of uploads that were aborted.
    pub(crate) fn delete(mut self, left: &OtherCopies) -> Result<usize> {
        assert!(self.recorded.is_some(), "a run is abandoned before it is deleted");
        let (of_steps, others): (Vec<_>, Vec<_>) =
            self.objects.own.iter().cloned().partition(|name| name.starts_with(char::is_numeric));
        self.bucket.delete_all(&of_steps)?;
        // A new job needs the records, and may use chunks of the old files.
        self.check_no_start()?;
        let is_newer = |name: &str| attempt_of(name) > Some(self.highest);
        let uploads = self.bucket.sweep(&is_newer)?;
        if !left.is_empty() && self.recorded.as_ref() != Some(left) {
            self.abandon(left, 0)?;
        }
        // An earlier removal's mark hides the old files, so it outlives them.
        let (records, files): (Vec<_>, Vec<_>) = others.into_iter().partition(|name| {
            name.starts_with(ATTEMPTS) || name.starts_with(&format!("{FILES}/{RESET}"))
        });
        self.bucket.delete_all(&files)?;
        self.check_no_start()?;
        self.bucket.delete_all(&[records, self.replaced.clone()].concat())?;
        let own_record = record_names(self.highest);
        if left.is_empty() {
            own_record.iter().try_for_each(|name| self.bucket.delete(name))?;
            self.delete_directories(&own_record);
        } else {
            self.delete_directories(&[]);
        }
        Ok(uploads)
    }

    /// Some stores have real directories. Empty ones do no harm, so errors are ignored.
    fn delete_directories(&self, more: &[String]) {
        let deleted = self.objects.own.iter().chain(more);
        let mut dirs = BTreeSet::from_iter(deleted.flat_map(|name| parents(name)));
        for name in &self.objects.foreign {
            parents(name).chain([&**name]).for_each(|dir| _ = dirs.remove(dir));
        }
        if more.is_empty() {
            dirs.retain(|dir| ![ATTEMPTS, FILES].contains(dir));
        }
        // Each directory comes after those in it.
        let _ = self.bucket.delete_all(&Vec::from_iter(dirs.into_iter().rev().map(String::from)));
    }

    fn check_no_start(&self) -> Result<()> {
        let records = self.bucket.list(ATTEMPTS)?;
        let newest = records.iter().filter_map(|entry| number_of(&entry.name)).max();
        if newest > Some(self.highest) { Err(self.has_started()) } else { Ok(()) }
    }

    fn has_started(&self) -> Error {
        let state = match self.recorded {
            Some(_) => "It begins at step 0, and the run is partly removed",
            None => "Nothing was removed",
        };
        let message = format!(
            "a job has just started on {}. {state}: stop the job, and run `tierkeep rm` again",
            self.url
        );
        match self.recorded {
            Some(_) => Error::PartlyRemoved { kind: ErrorKind::Fenced, message },
            None => Error::Shared { kind: ErrorKind::Fenced, message },
        }
    }
}

/// The objects that record a removal, in the order in which they are deleted.
fn record_names(number: u32) -> [String; 3] {
    let record = format!("{ATTEMPTS}/{number:08}");
    [format!("{FILES}/{RESET}{number}"), format!("{record}.copy"), format!("{record}.json")]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        catalog::attempt::{self, tests::record},
        testing::{
            faulty::{Fault, Faulty},
            hooked::{Hooked, Op},
        },
        tier::disk::DiskTier,
    };

    const URL: &str = "s3://bucket/gpt";
    const FOREIGN: &str = "attempts/plan.json";

    fn stored_run() -> (tempfile::TempDir, Arc<dyn Tier>) {
        let dir = tempfile::tempdir().unwrap();
        let bucket = DiskTier::shared(dir.path());
        let first =
            attempt::create(attempt::Durable::Now, &[&bucket], record(1, None, false)).unwrap();
        let step = format!("{:020}/{}", 5, first.attempt.dir());
        let of_step = ["CHECKPOINT.json", "rank-000000.json"].map(|it| format!("{step}/{it}"));
        for name in of_step.iter().map(|it| &**it).chain(["_files/0/1-1-5-ab.json", FOREIGN]) {
            bucket.create(name, b"{}").unwrap();
        }
        (dir, Arc::new(bucket))
    }

    fn remove(bucket: &dyn Tier) -> Result<()> {
        let mut run = BucketRun::read(bucket, URL)?;
        if run.exists() {
            run.check_idle()?;
            run.abandon(&OtherCopies::default(), 0)?;
            run.delete(&OtherCopies::default())?;
        }
        Ok(())
    }

    #[test]
    fn interrupted_removal_leaves_the_intact_run_or_a_start_at_step_0() {
        for fatal in 0.. {
            let (_dir, bucket) = stored_run();
            let before = Objects::list(&*bucket).unwrap().own;
            let removed = remove(&Faulty::new(bucket.clone(), Fault::DiesAt(fatal)));
            let after = BucketRun::read(&*bucket, URL).unwrap();
            let starts_over =
                after.attempts.newest().is_some_and(|last| last.rollback && last.parent.is_none());
            assert!(after.objects.own == before || starts_over || !after.exists(), "{fatal}");

            remove(&*bucket).unwrap();
            let left = Objects::list(&*bucket).unwrap();
            assert_eq!((left.own, left.foreign), (vec![], [FOREIGN.into()].into()), "{fatal}");
            if removed.is_ok() {
                break;
            }
        }
    }

    #[test]
    fn job_that_starts_during_a_removal_keeps_its_records() {
        let (_dir, bucket) = stored_run();
        let of_job = bucket.clone();
        let hooked = Hooked::before(bucket.clone(), move |call| {
            if call.op == Op::Delete && call.name.ends_with("CHECKPOINT.json") {
                attempt::create(attempt::Durable::Now, &[&*of_job], record(3, None, false))?;
            }
            Ok(())
        });
        assert_eq!(remove(&hooked).unwrap_err().kind(), ErrorKind::Fenced);
        assert_eq!(Attempts::load(&[&*bucket]).unwrap().records().len(), 3);
    }
}
