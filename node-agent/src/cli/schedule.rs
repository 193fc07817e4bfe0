//! The flags of `tierkeep run` that say when to save and what to keep. Each has the name of an argument of
//! `Checkpointer`, and of a variable.

use std::fmt;

use clap::{Args, builder::NonEmptyStringValueParser};
use tierkeep::config::best::Mode;

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Schedule and retention")]
pub(crate) struct Schedule {
    /// Save every N steps. With `auto`, tierkeep chooses the interval [default: TIERKEEP_EVERY, else `auto`
    /// if tierkeep attaches to your trainer].
    ///
    /// You cannot use this flag with --folder, because the trainer then decides when to save
    #[arg(long, value_name = "N|auto", value_parser = every)]
    pub(crate) every: Option<Every>,
    /// Save at most once in N minutes. You cannot use this flag with --folder
    /// [default: TIERKEEP_EVERY_MINUTES]
    #[arg(long, value_name = "N", value_parser = minutes)]
    pub(crate) every_minutes: Option<f64>,
    /// Keep this many of the newest checkpoints, on disk and in the bucket [default: TIERKEEP_KEEP_LAST, else
    /// the run's setting, else 2 on disk and 3 in a bucket].
    ///
    /// The run records each --keep flag, and later starts inherit it
    #[arg(long, value_name = "N", value_parser = count::<usize>)]
    pub(crate) keep_last: Option<usize>,
    /// Also keep every checkpoint whose step is a multiple of N, on disk and in the bucket. 0 turns this off
    /// [default: TIERKEEP_KEEP_EVERY, else the run's setting]
    #[arg(long, value_name = "N")]
    pub(crate) keep_every: Option<u64>,
    /// In the bucket, also keep the first checkpoint of each period of N hours. 0 turns this off
    /// [default: TIERKEEP_OBJECT_KEEP_HOURS, else the run's setting]
    #[arg(long, visible_alias = "object-keep-hours", value_name = "N")]
    pub(crate) keep_hours: Option<u64>,
    /// Also keep the N checkpoints with the best values of --metric. 0 turns this off
    /// [default: TIERKEEP_KEEP_BEST, else the run's setting]
    #[arg(long, value_name = "N")]
    pub(crate) keep_best: Option<usize>,
    /// The metric that --keep-best compares, as in eval_loss [default: TIERKEEP_METRIC]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) metric: Option<String>,
    /// min if lower values of --metric are better, max if higher ones are [default: TIERKEEP_MODE]
    #[arg(long, value_name = "MODE")]
    pub(crate) mode: Option<Mode>,
    /// Write a checkpoint from RAM to disk only if its step is a multiple of N [default: TIERKEEP_DISK_EVERY,
    /// else 1]
    #[arg(long, value_name = "N", value_parser = count::<u64>)]
    pub(crate) disk_every: Option<u64>,
    /// Upload a checkpoint to the bucket only if its step is a multiple of N [default: TIERKEEP_OBJECT_EVERY,
    /// else --disk-every]
    #[arg(long, value_name = "N", value_parser = count::<u64>)]
    pub(crate) object_every: Option<u64>,
    /// Upload a checkpoint to the bucket at most once in N minutes [default: TIERKEEP_OBJECT_EVERY_MINUTES]
    #[arg(long, value_name = "N", value_parser = count::<u64>)]
    pub(crate) object_every_minutes: Option<u64>,
    /// Replace --keep-last in the bucket [default: TIERKEEP_OBJECT_KEEP_LAST, else the run's setting]
    #[arg(long, value_name = "N", value_parser = count::<usize>)]
    pub(crate) object_keep_last: Option<usize>,
    /// Replace --keep-every in the bucket [default: TIERKEEP_OBJECT_KEEP_EVERY, else the run's setting]
    #[arg(long, value_name = "N")]
    pub(crate) object_keep_every: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Every {
    Auto,
    Steps(u64),
}

impl fmt::Display for Every {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Steps(steps) => steps.fmt(f),
        }
    }
}

fn every(text: &str) -> Result<Every, &'static str> {
    if text == "auto" {
        return Ok(Every::Auto);
    }
    count(text).map(Every::Steps).map_err(|_| "must be a number of steps, at least 1, or auto")
}

fn count<T: std::str::FromStr + Default + PartialEq>(text: &str) -> Result<T, &'static str> {
    text.parse().ok().filter(|it| *it != T::default()).ok_or("must be a whole number, at least 1")
}

fn minutes(text: &str) -> Result<f64, &'static str> {
    let minutes = text.parse().ok().filter(|it: &f64| it.is_finite() && *it >= 0.0);
    minutes.ok_or("must be a number of minutes, 0 or more")
}
