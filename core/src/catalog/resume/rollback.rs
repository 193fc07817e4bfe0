//! `rollback_to`: a request to go back that takes effect once, however often the job restarts.
//!
//! # Invariants
//!
//! - A request is pending until a checkpoint lists it. So a job that dies before its first save repeats the
//!   request, which then loses nothing.
//! - Each attempt record takes over the lists of earlier records and checkpoints, even of abandoned ones.

use std::{collections::BTreeSet, str::FromStr};

use serde::{Deserialize, Serialize};

use super::{Facts, Named, Plan, Sources, Target};
use crate::{
    catalog::{after_stop::read_manifest, survey::survey},
    error::Result,
    format::manifest::{Meta, script},
};

/// A value of `rollback_to`, such as `500`, `500:again` or `500:skip=50`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rollback {
    /// 0 starts over.
    pub step: u64,
    /// The checksum of the label, which distinguishes requests with the same step.
    label: u32,
    /// The steps whose data the trainer leaves out. It is a part of the label.
    #[serde(default)]
    pub skip: u64,
    /// The run lacks the step, and the trainer loads it from a checkpoint of its own.
    pub is_native: bool,
}

impl FromStr for Rollback {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (step, label) = text.split_once(':').unwrap_or((text, ""));
        let step = step.strip_suffix(".0").unwrap_or(step).parse().ok();
        let step = step.filter(|_| !text.starts_with('+') && !text.ends_with(':'));
        let step = step.ok_or("must be a step, or a step and a label, as in 500:again")?;
        let lower = label.to_lowercase();
        // Text that is nearly a skip must not pass for a label: the job would train on those batches.
        let skip = match lower.split_once("skip") {
            Some((before, rest)) if rest.contains(|c: char| c.is_ascii_digit() || c == '=') => {
                let is_part = before.trim().is_empty() || before.trim().ends_with(':');
                let steps = rest.strip_prefix('=').and_then(|it| it.split(':').next());
                let steps = steps.filter(|_| is_part).and_then(|it| it.trim_end().parse().ok());
                steps.ok_or("must name the steps to skip as in 500:skip=50")?
            }
            _ => 0,
        };
        Ok(Self { step, label: crc32fast::hash(label.as_bytes()), skip, is_native: false })
    }
}

impl Rollback {
    /// Followed by a request, in the tags of a checkpoint.
    pub const TAG: &str = "rollback-to=";

    /// Whether `requests` has this one.
    #[must_use]
    pub fn is_in(self, requests: &BTreeSet<String>) -> bool {
        requests.iter().any(|it| it.parse() == Ok(Self { is_native: false, ..self }))
    }

    /// A request for the same step that is not among the `used` ones.
    #[must_use]
    pub fn again(self, used: &BTreeSet<String>) -> String {
        let skip = if self.skip > 0 { format!(":skip={}", self.skip) } else { String::new() };
        let mut requests = (2..u64::MAX).map(|label| format!("{}{skip}:{label}", self.step));
        requests.find(|it| !used.contains(it)).unwrap_or_default()
    }

    /// A restart looks the same as a request to go back a second time. The run may never have gone back,
    /// because a request for a step that it had not reached is listed too.
    #[must_use]
    pub fn repeat_notice(self, remedy: &str) -> String {
        format!(
            "an earlier start has already had this request for step {}, and it counts only once, so the \
             run resumes from its newest step. To go back now, use {remedy}",
            self.step
        )
    }

    /// What a pending request does to a run that would resume from `newest`: the target that replaces that
    /// step, and a warning. `left` is the requested step, if the run has abandoned it for NaN or infinity.
    pub(crate) fn decide(
        self,
        newest: Option<u64>,
        left: Option<Named>,
    ) -> (Option<Target>, Option<String>) {
        let step = self.step;
        let reached = newest.unwrap_or(0);
        if step == 0 {
            (newest.map(|_| Target::Fresh), None)
        } else if step < reached {
            let named = Target::Rollback(Named::step(step));
            let target = if self.is_native { Target::Replace(step) } else { named };
            (Some(target), Some(format!("the run goes back from step {reached} to step {step}")))
        } else if step == reached {
            (None, None)
        } else if let Some(left) = left {
            let text = format!("the run returns to step {step}, although it has NaN or infinity");
            (Some(Target::Rollback(left)), Some(text))
        } else {
            // Not an error: the step may have been lost with a node since the rollback.
            let text =
                format!("the run cannot go back to step {step}, because it is at step {reached}");
            (None, (!self.is_native).then(|| text + ": it continues there"))
        }
    }
}

/// The requests that a manifest lists in its tags, or in the script's record.
pub(super) fn listed_in(meta: &Meta, manifest: &[u8]) -> Vec<String> {
    let tagged = meta.tags.iter().filter_map(|tag| tag.strip_prefix(Rollback::TAG));
    tagged.map(String::from).chain(script::rollbacks(manifest)).collect()
}

/// The requests that the run has carried out before the start with this `plan`.
pub(crate) fn carried_out(
    sources: &Sources<'_>,
    facts: &Facts,
    plan: &Plan,
) -> Result<BTreeSet<String>> {
    let mut done = BTreeSet::new();
    let Some(last) = facts.attempts.newest().filter(|_| !plan.is_deleted) else { return Ok(done) };
    let recorded = last.start.as_ref().and_then(|start| start.rollbacks.as_ref());
    if recorded.is_none() || matches!(plan.target, Target::Rollback(_)) {
        // The rules may not have read the checkpoints that count. Each attempt's last one has its whole list.
        let mut read = BTreeSet::new();
        for found in survey(&sources.tiers)?.iter().rev().filter(|it| !it.deleted()) {
            if let Some(&rank) = found.listings.iter().flat_map(|it| &it.manifests).min()
                && read.insert(found.key.attempt.number)
                && let Some((meta, bytes)) = read_manifest(&sources.tiers, &found.key, rank)?
            {
                done.extend(listed_in(&meta, &bytes));
            }
        }
    }
    done.extend(recorded.into_iter().flatten().cloned());
    done.extend(facts.checked.values().flat_map(|checked| checked.rollbacks.clone()));
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_request_chooses_its_target() {
        let left = Named { step: Some(5), attempt: Some(1) };
        let back = |named| Some(Target::Rollback(named));
        for (text, is_native, newest, left, target, warning) in [
            ("0", false, None, None, None, ""),
            ("0", false, Some(0), None, Some(Target::Fresh), ""),
            ("0:again", true, Some(9), None, Some(Target::Fresh), ""),
            ("5.0", false, Some(9), None, back(Named::step(5)), "goes back from step 9 to step 5"),
            ("5", true, Some(9), None, Some(Target::Replace(5)), "goes back from step 9 to step 5"),
            ("5", false, Some(5), Some(left), None, ""),
            ("5", false, Some(3), Some(left), back(left), "although it has NaN"),
            ("5", false, Some(3), None, None, "because it is at step 3"),
            ("5", false, None, None, None, "because it is at step 0"),
            ("5", true, Some(3), None, None, ""),
        ] {
            let (chosen, message) =
                Rollback { is_native, ..text.parse().unwrap() }.decide(newest, left);
            assert_eq!(
                (chosen, message.is_none()),
                (target, warning.is_empty()),
                "{text} {newest:?}"
            );
            assert!(message.unwrap_or_default().contains(warning), "{text} {newest:?}");
        }
    }

    #[test]
    fn requests_differ_by_step_and_label() {
        for wrong in ["", "-1", "+1", "2.5", "2:", ":a", "last", "2:skip5", "2:skip=-1"] {
            assert!(wrong.parse::<Rollback>().is_err(), "{wrong}");
        }
        for near in ["2:skip:5", "2:a skip=5", "2:-skip=5", "2:skip=:5"] {
            assert!(near.parse::<Rollback>().is_err(), "{near}");
        }
        let used = BTreeSet::from(["007", "7:2"].map(String::from));
        for (text, is_used) in [("7", true), ("7:2", true), ("7:3", false), ("8:2", false)] {
            let request = Rollback { is_native: true, ..text.parse().unwrap() };
            assert_eq!(request.is_in(&used), is_used, "{text}");
        }
        assert_eq!("7".parse::<Rollback>().unwrap().again(&used), "7:3");
        assert_eq!("7:a:skip=5".parse::<Rollback>().unwrap().again(&used), "7:skip=5:2");
    }

    #[test]
    fn lists_are_read_from_tags_and_from_the_record_of_a_script() {
        let meta = Meta { tags: vec!["best".into(), "rollback-to=1".into()], ..Meta::default() };
        let tree =
            br#"["tierkeep._merge:Gap",["text","{\"values\": NaN, \"rollbacks\": [\"2:a\"]}"]]"#;
        assert_eq!(listed_in(&meta, tree), ["1", "2:a"]);
        assert_eq!(listed_in(&meta, br#"{"dict":[["rollbacks",["3"]]]}"#), ["1"]);
    }
}
