//! Facts that show whether a job was given the storage that its run is in.

use super::sources::{Sources, Starter};
use crate::{
    catalog::{
        attempt::{Attempts, has_records},
        survey::{CheckpointListing, survey},
    },
    config::Config,
    error::Result,
    tier::{
        Tier,
        disk::DiskTier,
        object::{
            self,
            address::{is_same_run, normalized},
            identity::store_of,
        },
    },
};

/// The bucket has had the run, and now has neither its records nor a checkpoint.
pub(super) struct EmptyBucket {
    pub(super) url: String,
    /// The URL leads to the same storage as then, so the run was deleted.
    pub(super) is_same_store: bool,
}

impl EmptyBucket {
    /// Sends no request if the bucket has listed a record.
    ///
    /// # Errors
    /// The bucket no longer answers.
    pub(super) fn find(sources: &Sources<'_>, attempts: &Attempts) -> Result<Option<Self>> {
        let settings = sources.starter.map(Starter::config).and_then(|it| it.bucket.as_ref());
        let url = settings.map(|it| it.url.as_str()).or_else(|| sources.read_run?.url());
        let Some((url, bucket)) = url.zip(sources.bucket()) else { return Ok(None) };
        if attempts.are_in_bucket() {
            return Ok(None);
        }
        // A start that has reached its bucket has created its record there.
        let starts = attempts.newest_first().filter_map(|attempt| attempts.start_info(&attempt));
        let stored = starts
            .take_while(|start| start.url.as_ref().is_some_and(|it| is_same_run(it, url)))
            .find(|start| !start.without_bucket);
        let Some(stored) = stored else { return Ok(None) };
        // A reader may have taken `attempts` from the nodes alone.
        if settings.is_none() && has_records(bucket)? {
            return Ok(None);
        }
        // A rule that deletes old objects takes the records first.
        if survey(&[bucket])?.iter().any(CheckpointListing::sealed) {
            return Ok(None);
        }
        let store = match settings {
            Some(settings) => store_of(url, &settings.options),
            None => sources.read_run.and_then(|run| run.store.clone()),
        };
        let is_same_store = stored.store.is_some() && stored.store == store;
        Ok(Some(Self { url: url.into(), is_same_store }))
    }
}

/// A run that the user has named, but in a way that leads to another path.
#[derive(Clone, Debug)]
pub(crate) enum RunBeside {
    /// The job's path is this one with white space after it.
    WithoutSpace(String),
    /// The job has this folder as `disk=`.
    Disk(String),
}

impl RunBeside {
    /// For a job whose own path has no run. What cannot be read counts as empty.
    pub(super) fn find(config: &Config) -> Option<Self> {
        Self::without_space(config).or_else(|| Self::as_disk(config))
    }

    fn without_space(config: &Config) -> Option<Self> {
        let bucket = config.bucket.as_ref();
        let given = bucket.map_or(config.destination.to_str(), |bucket| Some(&bucket.url))?;
        let path = Some(given.trim_end()).filter(|path| *path != given).map(normalized)?;
        let attempts = match bucket {
            Some(bucket) => run_in(&*object::open(&path, &bucket.options).ok()?),
            None => run_in(&DiskTier::reader(path.as_ref())),
        };
        attempts.map(|_| Self::WithoutSpace(path))
    }

    fn as_disk(config: &Config) -> Option<Self> {
        let bucket = config.bucket.as_ref().filter(|_| !config.is_bucket_only())?;
        let disk = config.destination.parent()?;
        let attempts = run_in(&DiskTier::reader(disk))?;
        // The run of another URL is not meant, as if `s3://b/gpt/eval` has its folder in that of `s3://b/gpt`.
        let url = attempts.newest()?.start.as_ref().and_then(|it| it.url.as_ref());
        url.is_none_or(|url| is_same_run(url, &bucket.url))
            .then(|| Self::Disk(disk.display().to_string()))
    }
}

fn run_in(tier: &dyn Tier) -> Option<Attempts> {
    let attempts = has_records(tier).ok()?.then(|| Attempts::load(&[tier]))?.ok()?;
    (!attempts.end_with_removal()).then_some(attempts)
}
