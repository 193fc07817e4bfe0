//! The settings for a run's bucket.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use crate::{
    config::size,
    error::{Error, Result},
    format::{manifest::sha256, paths::check_run_name},
    tier::{
        Tier,
        object::{
            self,
            address::{Options, is_url, normalized},
        },
        retry::ThrottledTier,
    },
    util::{
        clock::SharedClock,
        env::{number, variable},
        parse,
    },
};

/// Which checkpoints go to the bucket, and which of them stay there.
#[derive(Clone, PartialEq, Eq)]
pub struct Bucket {
    /// The URL of `<root>/<run>`: `s3://bucket/root/run`.
    pub url: String,
    /// Options with the names of `object_store`, in addition to the environment.
    pub options: Options,
    /// Of the steps that go to disk, those divisible by this number go to the bucket,
    /// too. `TIERKEEP_OBJECT_EVERY`.
    pub every: u64,
    /// Upload at most one checkpoint in this many minutes: the newest at that time.
    /// `TIERKEEP_OBJECT_EVERY_MINUTES`.
    pub every_minutes: Option<u64>,
    /// How many of the newest checkpoints stay in the bucket, if not as many as on disk.
    /// `TIERKEEP_OBJECT_KEEP_LAST`.
    pub keep_last: Option<usize>,
    /// Replaces the run's `keep_every` in the bucket. `TIERKEEP_OBJECT_KEEP_EVERY`.
    pub keep_every: Option<u64>,
    /// The first checkpoint of each period of this many hours stays, too. `TIERKEEP_OBJECT_KEEP_HOURS`.
    pub keep_hours: Option<u64>,
    /// Upload limit for this rank, in bytes per second. `TIERKEEP_OBJECT_BYTES_PER_SECOND_MAX`.
    pub bytes_per_second_max: Option<u64>,
    /// Compress floating-point tensors before the upload, if that makes them smaller.
    /// `TIERKEEP_OBJECT_COMPRESS`: 1.
    pub compress: bool,
    /// How long payloads stay after their checkpoint is deleted, so that readers can finish. Must be longer
    /// than a resume takes to decide (`attempt_wait_s`). `TIERKEEP_OBJECT_GRACE_S`; default: 300.
    pub grace: Duration,
    /// How often to read all checkpoints in the bucket again, slowly, to find damage.
    /// `TIERKEEP_OBJECT_SCRUB_HOURS`.
    pub scrub: Option<Duration>,
    /// How long the upload of a step may make no progress before it counts as failed.
    pub wait: Duration,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The values of options may be secrets.
        let names: Vec<&String> = self.options.keys().collect();
        f.debug_struct("Bucket")
            .field("url", &self.url)
            .field("options", &names)
            .finish_non_exhaustive()
    }
}

impl Bucket {
    /// The defaults, overridden by `TIERKEEP_OBJECT_*` variables. Steps divisible by `disk_every` go to disk.
    ///
    /// # Errors
    /// `url` is not the URL of a run, or a variable is invalid.
    pub fn new(url: &str, disk_every: u64) -> Result<Self> {
        let url = normalized(url);
        if !is_url(&url) {
            return Err(Error::invalid(format!(
                "{url:?} is not the URL of a run in a bucket: give one such as s3://bucket/root/run"
            )));
        }
        Ok(Self {
            url,
            options: Options::new(),
            every: number("TIERKEEP_OBJECT_EVERY")?.unwrap_or(disk_every),
            every_minutes: number("TIERKEEP_OBJECT_EVERY_MINUTES")?,
            keep_hours: number("TIERKEEP_OBJECT_KEEP_HOURS")?,
            keep_last: number("TIERKEEP_OBJECT_KEEP_LAST")?,
            keep_every: number("TIERKEEP_OBJECT_KEEP_EVERY")?,
            bytes_per_second_max: size("TIERKEEP_OBJECT_BYTES_PER_SECOND_MAX")?,
            compress: compress()?,
            grace: grace()?,
            scrub: number("TIERKEEP_OBJECT_SCRUB_HOURS")?
                .map(|hours: u64| Duration::from_secs(hours.saturating_mul(3600))),
            wait: Duration::from_secs(4 * 3600),
        })
    }

    /// Whether `step` goes to the bucket and stays there for ever. With a schedule by time, a `keep_every`
    /// of 1 singles out no step: it keeps those that the clock chooses.
    pub(crate) fn keeps(&self, step: u64) -> bool {
        let is_scheduled = self.every_minutes.is_none() && step.is_multiple_of(self.every);
        super::retention::singles_out(self.keep_every, step)
            || (self.keep_every == Some(1) && is_scheduled)
    }

    /// Checks that the fields are valid together, and with `disk_every`.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the field.
    pub(crate) fn check(&self, disk_every: u64) -> Result<()> {
        check_run_name(self.url.rsplit('/').next().unwrap_or(""))?;
        let wrong = if self.every == 0 {
            "object_every = 0: must be at least 1".into()
        } else if !self.every.is_multiple_of(disk_every.max(1)) {
            format!(
                "object_every = {}, disk_every = {disk_every}: tierkeep reads the bucket's \
                 checkpoints from disk, so object_every must be a multiple of disk_every",
                self.every
            )
        } else if self.keep_last == Some(0) {
            "object_keep_last = 0: must be at least 1, because tierkeep never deletes the last \
             good checkpoint"
                .into()
        } else if self.every_minutes == Some(0) || self.scrub.is_some_and(|period| period.is_zero())
        {
            "object_every_minutes and TIERKEEP_OBJECT_SCRUB_HOURS must be at least 1".into()
        } else if self.bytes_per_second_max == Some(0) {
            "object_bytes_per_second_max = 0: must be at least 1".into()
        } else {
            return Ok(());
        };
        Err(Error::invalid(wrong))
    }

    /// The run's local folder if `usual` belongs to another run.
    #[must_use]
    pub fn separate_folder(&self, usual: &Path) -> PathBuf {
        separate_folder(usual, &self.url)
    }

    pub(super) fn folder_suffix(&self) -> String {
        folder_suffix(&self.url)
    }

    /// Opens the tier. Sends no request yet.
    ///
    /// # Errors
    /// The options do not fit the URL.
    pub(crate) fn open(&self, clock: &SharedClock) -> Result<Arc<dyn Tier>> {
        let tier = object::open(&self.url, &self.options)?;
        Ok(match self.bytes_per_second_max {
            Some(limit) => Arc::new(ThrottledTier::new(tier, limit, clock.clone())),
            None => tier,
        })
    }
}

/// See [`Bucket::separate_folder`].
pub(crate) fn separate_folder(usual: &Path, url: &str) -> PathBuf {
    usual.with_file_name(short_name(usual) + &folder_suffix(url))
}

fn folder_suffix(url: &str) -> String {
    format!("-{}", &sha256(url.as_bytes())[..16])
}

/// As much of a run's name as leaves room for the suffix of a separate folder.
pub(crate) fn short_name(run: &Path) -> String {
    const BYTES_MAX: usize = 200;
    let name = run.file_name().unwrap_or_default().to_string_lossy();
    name[..name.floor_char_boundary(BYTES_MAX)].into()
}

/// Any positive number turns compression on too.
fn compress() -> Result<bool> {
    let name = "TIERKEEP_OBJECT_COMPRESS";
    let Some(text) = variable(name)? else { return Ok(false) };
    let is_on = parse::boolean(&text).or_else(|| Some(text.parse::<u8>().ok()? > 0));
    is_on.ok_or_else(|| Error::invalid(format!("{name} = {text:?}: it must be on or off")))
}

/// The value of `TIERKEEP_OBJECT_GRACE_S`, or five minutes if that is not set.
///
/// # Errors
/// The value is not a whole number.
pub fn grace() -> Result<Duration> {
    Ok(Duration::from_secs(number("TIERKEEP_OBJECT_GRACE_S")?.unwrap_or(300)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bucket_setting_is_rejected_without_leaking_secrets() {
        let bucket = || Bucket::new("s3://bucket/root/run/", 10).expect("a bucket");
        bucket().check(10).expect("the defaults fit");
        for (wrong, word) in [
            (Bucket { every: 0, ..bucket() }, "object_every"),
            (Bucket { every: 15, ..bucket() }, "multiple of disk_every"),
            (Bucket { keep_last: Some(0), ..bucket() }, "object_keep_last"),
            (Bucket { url: "s3://bucket/_b".into(), ..bucket() }, "_b"),
        ] {
            let e = wrong.check(10).expect_err(word);
            assert!(e.chain().contains(word), "{word}: {}", e.chain());
        }
        assert!(Bucket::new("/a/directory", 1).is_err());
        let options = Options::from([("aws_secret_access_key".into(), "hush".into())]);
        let shown = format!("{:?}", Bucket { options, ..bucket() });
        assert!(shown.contains("aws_secret_access_key") && !shown.contains("hush"), "{shown}");
    }
}
