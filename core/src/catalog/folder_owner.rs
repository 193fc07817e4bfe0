//! Which run a folder belongs to, if several URLs with the same last part have the same `disk=`.
//!
//! Each attempt record names the URL of its start, and records go wherever shards go. Those of earlier
//! releases name none, so the bucket is asked whether it has them. [`Facts::gather`] reads, and [`owner`]
//! decides.
//!
//! # Invariants
//!
//! - A folder belongs to the URL of its last start. If a job without a bucket has saved there since, or a
//!   person has copied or renamed it, any URL may take it: that is how a bucket is added.
//! - A start that did not reach its bucket does not take an existing run, because its URL may be mistyped.
//! - The bucket gets no request if the records name this URL.

use std::{collections::BTreeSet, path::Path};

use super::{
    attempt::{AttemptRecord, Attempts, has_records},
    disk_replicas::DISK_REPLICAS,
    nodes::ROSTER,
};
use crate::{
    error::Result,
    format::paths::parse_step_dir,
    ids::{AttemptRef, Id},
    tier::{Tier, disk::DiskTier, object::address::is_same_run, read_record},
};

/// Has the URL of the first job that opened the folder. It decides between two jobs that start at once,
/// until one of them has a record.
pub(crate) const FIRST_URL: &str = "_url";

/// The bucket of one start.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UsedBucket {
    Ours,
    Other(String),
    /// An earlier release has recorded that there was one, but not which.
    Unnamed,
    /// An earlier release has recorded nothing about it.
    Unknown,
    None,
}

impl UsedBucket {
    fn named(name: &str, url: &str) -> Self {
        if is_same_run(name, url) { Self::Ours } else { Self::Other(name.into()) }
    }

    /// Nothing if this start has not changed the folder's owner.
    fn of(record: &AttemptRecord, attempts: &Attempts, url: &str) -> Option<Self> {
        let number = record.attempt.number;
        let info = record.start.clone().unwrap_or_default();
        if record.withdraws.is_some() || (info.without_bucket && number > 1) {
            return None;
        }
        if let Some(name) = &info.url {
            return Some(Self::named(name, url));
        }
        if info.without_bucket {
            return Some(Self::Unknown);
        }
        if info.bucket_keeps.is_some() || record.parent_in_bucket.is_some() {
            return Some(Self::Unnamed);
        }
        if info.disk_keeps.is_none() {
            return Some(Self::Unknown);
        }
        attempts.joined().contains(&number).then_some(Self::None)
    }
}

/// The RAM and the disks that have a folder's files.
pub(crate) struct FolderTiers<'a> {
    pub(crate) rams: Vec<&'a dyn Tier>,
    pub(crate) disks: Vec<&'a dyn Tier>,
    /// Some are behind agents, which do not show a job's working files.
    pub(crate) are_remote: bool,
}

impl<'a> FolderTiers<'a> {
    pub(crate) fn all(&self) -> Vec<&'a dyn Tier> {
        self.disks.iter().chain(&self.rams).copied().collect()
    }

    pub(crate) fn have_steps(&self) -> bool {
        self.newest_step().is_some()
    }

    pub(crate) fn newest_step(&self) -> Option<u64> {
        let entries = self.all().into_iter().flat_map(|tier| tier.list("").unwrap_or_default());
        entries.filter_map(|entry| Some(parse_step_dir(&entry.name)?.0)).max()
    }
}

/// What a folder shows to a job with some URL.
#[derive(Default)]
pub(crate) struct Facts {
    /// The highest attempt number, or 0.
    pub(crate) newest: u32,
    run_id: Option<Id>,
    /// Oldest first.
    starts: Vec<(AttemptRef, UsedBucket)>,
    /// See [`FIRST_URL`].
    first: Option<UsedBucket>,
    /// Those starts were in another folder.
    is_copy: bool,
    /// `None` if the bucket was not asked, or did not answer.
    bucket: Option<BucketFacts>,
}

struct BucketFacts {
    run_id: Option<Id>,
    attempts: BTreeSet<AttemptRef>,
}

impl Facts {
    /// Calls `read_bucket` only if the owner depends on it.
    pub(crate) fn gather(
        folder: &Path,
        tiers: &FolderTiers<'_>,
        url: &str,
        read_bucket: impl FnOnce() -> Option<Attempts>,
    ) -> Result<Self> {
        // A job writes these files after its record, so they are read before the records.
        let has = |tier: &dyn Tier, dir| tier.list(dir).is_ok_and(|names| !names.is_empty());
        let local = DiskTier::reader(folder);
        let has_working_files = has(&local, "_claims")
            || has(&local, DISK_REPLICAS)
            || tiers.all().into_iter().any(|tier| has(tier, ROSTER));
        let attempts = Attempts::load(&tiers.all())?;
        let mut facts = Self {
            newest: attempts.newest().map_or(0, |record| record.attempt.number),
            run_id: attempts.newest().map(|record| record.run_id),
            first: first_url(folder).map(|name| UsedBucket::named(&name, url)),
            ..Self::default()
        };
        for record in attempts.records() {
            if let Some(used) = UsedBucket::of(record, &attempts, url) {
                facts.starts.push((record.attempt, used));
            }
        }
        let Some((_, last)) = facts.starts.last() else { return Ok(facts) };
        let has_saved = tiers.are_remote && !attempts.joined().is_empty() && tiers.have_steps();
        let is_on_disk = tiers.disks.iter().any(|disk| has_records(*disk).unwrap_or(false));
        let had_job =
            has_working_files || has_saved || !is_on_disk || facts.first.as_ref() == Some(last);
        let is_renamed = matches!(last, UsedBucket::Other(other) if is_renamed(folder, other, url));
        facts.is_copy = !had_job || is_renamed;
        let is_named = match last {
            UsedBucket::Ours => true,
            UsedBucket::Other(_) => !facts.is_copy && facts.unnamed().is_empty(),
            _ => false,
        };
        if !is_named {
            facts.bucket = read_bucket().map(|theirs| BucketFacts {
                run_id: theirs.newest().map(|record| record.run_id),
                attempts: theirs.newest_first().collect(),
            });
        }
        Ok(facts)
    }

    /// Whether the folder's last start has saved to this URL, so that it goes with that run. A run that
    /// has continued without its bucket does not.
    pub(crate) fn has_saved_to_url(&self) -> bool {
        match self.starts.last() {
            None => self.first == Some(UsedBucket::Ours),
            Some((_, UsedBucket::None)) => false,
            Some(_) => owner(self) == Owner::Ours,
        }
    }

    fn unnamed(&self) -> Vec<&AttemptRef> {
        let starts = self.starts.iter().filter(|(_, used)| *used == UsedBucket::Unnamed);
        starts.map(|(attempt, _)| attempt).collect()
    }

    /// Whether the bucket has a start of an earlier release, but not the last. Each start copies the
    /// folder's records to its bucket, so only the URL that was overtaken can see this.
    fn is_mixed(&self) -> bool {
        let Some(bucket) = &self.bucket else { return false };
        let unnamed = self.unnamed();
        let is_in_bucket = |attempt: &&AttemptRef| bucket.attempts.contains(attempt);
        unnamed.iter().any(is_in_bucket) && !unnamed.last().is_some_and(is_in_bucket)
    }
}

/// The URL in [`FIRST_URL`].
pub(crate) fn first_url(folder: &Path) -> Option<String> {
    let bytes = read_record(&DiskTier::reader(folder), FIRST_URL).ok()?;
    String::from_utf8(bytes).ok().filter(|url| !url.is_empty())
}

/// Whether the folder is named after `url`, and not after `other`. A file system may ignore case.
fn is_renamed(folder: &Path, other: &str, url: &str) -> bool {
    let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().to_lowercase());
    name(folder) == name(url.as_ref()) && name(folder) != name(other.as_ref())
}

/// Whether the last of these starts that names a URL names another one than `url`.
pub(crate) fn are_of_other_url(attempts: &Attempts, url: &str) -> bool {
    let last = attempts.newest_first().find_map(|it| attempts.start_info(&it)?.url.as_deref());
    last.is_some_and(|name| !is_same_run(name, url))
}

/// Whose checkpoints a folder has.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// It is empty, or has a run to which this bucket may be added.
    Nobody,
    Ours,
    /// An earlier release wrote it, and nothing shows for which URL. It resumes as it did there.
    Unverified,
    OtherUrl(String),
    /// Under an earlier release, another URL was the last to use it.
    UnnamedUrl,
    /// The same, and that URL has continued this one's run.
    Mixed,
    /// It has no bucket, and this bucket has another run.
    OtherRun,
}

pub(crate) fn owner(facts: &Facts) -> Owner {
    let Some((attempt, used)) = facts.starts.last() else {
        return match &facts.first {
            Some(UsedBucket::Other(url)) => Owner::OtherUrl(url.clone()),
            _ => Owner::Nobody,
        };
    };
    let used = match used {
        UsedBucket::Ours => return Owner::Ours,
        _ if facts.is_copy => &UsedBucket::None,
        UsedBucket::Other(_) | UsedBucket::Unnamed if facts.is_mixed() => return Owner::Mixed,
        UsedBucket::Other(url) => return Owner::OtherUrl(url.clone()),
        used => used,
    };
    let Some(bucket) = &facts.bucket else {
        return if *used == UsedBucket::None { Owner::Nobody } else { Owner::Unverified };
    };
    if bucket.attempts.contains(attempt) {
        return Owner::Ours;
    }
    let has_this_run = bucket.run_id == facts.run_id;
    match used {
        UsedBucket::Unnamed => Owner::UnnamedUrl,
        _ if has_this_run => Owner::Ours,
        _ if bucket.run_id.is_some() => Owner::OtherRun,
        UsedBucket::Unknown => Owner::Unverified,
        _ => Owner::Nobody,
    }
}

impl Owner {
    /// Why the run at `url` must not use `folder`, if so.
    pub(crate) fn objection(&self, folder: &Path, url: &str) -> Option<String> {
        let folder = folder.display();
        match self {
            Self::OtherUrl(other) => Some(format!("{folder} belongs to {other}")),
            Self::UnnamedUrl => {
                Some(format!("{folder} belongs to another URL with the same last part"))
            }
            Self::Mixed => Some(format!(
                "an earlier release has used {folder} for both {url} and another URL, so each may have \
                 resumed from the other's weights. They are separate runs from now on. Check the steps \
                 of both with `tierkeep ls`, and if necessary roll back, or start over with `tierkeep rm`"
            )),
            Self::OtherRun => Some(format!("{folder} has another run than {url}")),
            _ => None,
        }
    }

    /// The warning for a run that uses `folder`.
    pub(crate) fn doubt(&self, folder: &Path, url: &str) -> Option<String> {
        (*self == Self::Unverified).then(|| {
            format!(
                "{url} continues the run in {}, for which an earlier release has recorded no URL. If \
                 that is another experiment, stop this job, and give it a new URL and another disk=",
                folder.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{UsedBucket::*, *};

    /// The starts in the folder, and the numbers of those that the bucket has, if it answers.
    fn facts(starts: &[UsedBucket], in_bucket: Option<&[u32]>) -> Facts {
        let id = Id::random().unwrap();
        let attempt = |number| AttemptRef { number, id };
        let bucket = in_bucket.map(|numbers| BucketFacts {
            run_id: numbers.first().map(|_| id),
            attempts: numbers.iter().copied().map(attempt).collect(),
        });
        let starts = (1..).map(attempt).zip(starts.iter().cloned()).collect();
        Facts { run_id: Some(id), starts, bucket, ..Facts::default() }
    }

    #[test]
    fn bucket_shows_the_owner_of_a_folder_of_an_earlier_release() {
        let of = |starts: &[_], in_bucket: &[u32]| owner(&facts(starts, Some(in_bucket)));
        assert_eq!(of(&[Unnamed, Unnamed], &[1, 2]), Owner::Ours);
        assert_eq!(of(&[None, Unnamed], &[2]), Owner::Ours);
        assert_eq!(of(&[Unnamed, None], &[1]), Owner::Ours);
        assert_eq!(of(&[Unknown], &[1, 2]), Owner::Ours);
        assert_eq!(of(&[None], &[]), Owner::Nobody);
        assert_eq!(of(&[Unknown], &[]), Owner::Unverified);
        assert_eq!(of(&[Unnamed], &[]), Owner::UnnamedUrl);
        assert_eq!(of(&[Unnamed, Unnamed], &[1]), Owner::Mixed);
        assert_eq!(of(&[Unnamed, Unnamed, Other("s3://b/run".into())], &[1]), Owner::Mixed);
        assert_eq!(owner(&facts(&[Unnamed], Option::None)), Owner::Unverified);
        assert_eq!(owner(&Facts { is_copy: true, ..facts(&[Unnamed], Some(&[])) }), Owner::Nobody);
        let other_run = Facts { run_id: Id::random().ok(), ..facts(&[Unknown], Some(&[7])) };
        assert_eq!(owner(&other_run), Owner::OtherRun);
    }
}
