//! Applies the flags for the schedule and for retention: to this process's settings, and as variables to a
//! command that saves its own steps.
//!
//! # Invariants
//!
//! - A flag replaces its variable, and means what the argument of `Checkpointer` with its name means.
//! - A flag that the command line shows to have no effect is refused. If the script's own argument replaces
//!   one, the script warns (`python/tierkeep/_base/settings/_ignored.py`).

use std::collections::BTreeMap;

use tierkeep::{Config, config::best::Mode};

use super::messages::Result;
use crate::{
    cli::{Every, Run, Schedule},
    exit::{Failure, USAGE},
};

impl Schedule {
    /// The values of the flags that were given, by the name of their setting.
    pub(super) fn given(&self) -> BTreeMap<&'static str, String> {
        fn text(value: Option<impl ToString>) -> Option<String> {
            value.map(|it| it.to_string())
        }
        let all = [
            ("every", text(self.every)),
            ("every_minutes", text(self.every_minutes)),
            ("keep_last", text(self.keep_last)),
            ("keep_every", text(self.keep_every)),
            ("keep_best", text(self.keep_best)),
            ("metric", self.metric.clone()),
            ("mode", text(self.mode.map(Mode::name))),
            ("disk_every", text(self.disk_every)),
            ("object_every", text(self.object_every)),
            ("object_every_minutes", text(self.object_every_minutes)),
            ("object_keep_last", text(self.object_keep_last)),
            ("object_keep_every", text(self.object_keep_every)),
            ("object_keep_hours", text(self.keep_hours)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// The variables that give these settings to the command.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let variable =
            |(name, value): (&str, _)| (format!("TIERKEEP_{}", name.to_uppercase()), value);
        self.given().into_iter().map(variable).collect()
    }

    /// The bucket of `config` must have been created with this `disk_every`, which is its default interval.
    pub(super) fn apply(&self, config: &mut Config) {
        config.disk_every = self.disk_every.unwrap_or(config.disk_every);
        config.keep_last = self.keep_last.or(config.keep_last);
        config.keep_every = self.keep_every.or(config.keep_every);
        config.keep_best = self.keep_best.or(config.keep_best);
        config.metric = self.metric.clone().or(config.metric.take());
        config.mode = self.mode.or(config.mode);
        let Some(bucket) = &mut config.bucket else { return };
        bucket.keep_last = self.object_keep_last.or(bucket.keep_last);
        bucket.keep_every = self.object_keep_every.or(bucket.keep_every);
        bucket.keep_hours = self.keep_hours.or(bucket.keep_hours);
        bucket.every = self.object_every.unwrap_or(bucket.every);
        bucket.every_minutes = self.object_every_minutes.or(bucket.every_minutes);
    }
}

/// Refuses flags that contradict each other or cannot have an effect. They were applied to `config`.
pub(super) fn check(args: &Run, config: &Config) -> Result<()> {
    let given = args.schedule.given();
    let first_of =
        |names: &[&str]| names.iter().find(|it| given.contains_key(*it)).map(|it| flag(it));
    let refuse = |why: String, hint: &str| Err(Failure::own(USAGE, why, hint));
    let run = args.job.dest.display();
    if let Some(flag) = first_of(&["every", "every_minutes"]).filter(|_| args.folder.is_some()) {
        let why =
            format!("{flag} has no effect with --folder, where the trainer decides when to save");
        return refuse(why, "set the interval in the trainer's own configuration");
    }
    if let Some(name) = given.keys().find(|it| it.starts_with("object_") && config.bucket.is_none())
    {
        let why = format!("{} is only for a run in a bucket, and {run} is a directory", flag(name));
        return refuse(why, "leave it out, or use --keep-last, --keep-every and --disk-every");
    }
    if config.is_bucket_only() && args.schedule.disk_every.is_some() {
        let why = format!("--disk-every has no effect, because {run} has no local folder");
        return refuse(why, "pass --disk too, or use --object-every");
    }
    if args.schedule.every == Some(Every::Auto) {
        let fixed = [("every_minutes", "0"), ("disk_every", "1"), ("object_every", "1")];
        let is_set =
            |(name, off): &&(&str, &str)| given.get(name).is_some_and(|value| value != off);
        if let Some((name, _)) = fixed.iter().find(is_set) {
            let why = format!("--every auto chooses all intervals, so it excludes {}", flag(name));
            return refuse(why, "leave one of them out, or give --every a number of steps");
        }
    }
    let is_ranked = config.keep_best == Some(0)
        || (config.keep_best.is_some() && config.metric.is_some() && config.mode.is_some());
    if let Some(flag) = first_of(&["keep_best", "metric", "mode"]).filter(|_| !is_ranked) {
        let why = format!("{flag} works only if --keep-best, --metric and --mode are all set");
        return refuse(why, "pass all three, as in --keep-best 2 --metric eval_loss --mode min");
    }
    match config.check() {
        Err(e) if !given.is_empty() => {
            refuse(e.chain(), "check the flags with these names, and their TIERKEEP_* variables")
        }
        other => Ok(other?),
    }
}

fn flag(setting: &str) -> String {
    format!("--{}", setting.replace("object_keep_hours", "keep_hours").replace('_', "-"))
}
