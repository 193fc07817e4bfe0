//! Names the problems of a run, each with what to do.
//!
//! # Invariants
//!
//! - A run that one node or one power cut would take entirely is never `Ok`.
//! - A tier that is only a moment behind a live job is no problem.
//! - A failure stops raising the level once a newer step has passed that stage. Its reason stays visible.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    Finding,
    Level::{self, Critical, Warning},
    RunHealth, Survivor,
    locate::Located,
    nodes::{Failure, RunReport},
    survival::Exposure,
};
use crate::{
    catalog::pointer::Pointer, catalog::resume::Refusal, cluster::RunLocation,
    format::paths::ranks, util::failed_saves::Stage,
};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// How far a live job's replicas may be behind, and how far its disks or its bucket.
const REPLICA_LAG_MS: u64 = 5 * MINUTE_MS;
const DURABLE_LAG_MS: u64 = 120 * MINUTE_MS;

const CERTIFICATE_NOTICE_MS: u64 = 14 * DAY_MS;

const COPY_OUT: &str = "copy the run to other storage with `tierkeep restore RUN --to DEST`";

fn finding(level: Level, kind: &str, text: String, advice: impl Into<String>) -> Option<Finding> {
    Some(Finding { level, kind: kind.into(), text, advice: advice.into() })
}

/// `a, b, c, d and 2 more`
fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter().map(|item| item.to_string());
    let named = items.by_ref().take(4).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn any_of<'a>(nodes: impl Iterator<Item = &'a String>) -> String {
    let nodes: BTreeSet<_> = nodes.collect();
    format!("{}{}", if nodes.len() > 1 { "any one of " } else { "" }, list(nodes))
}

fn steps(steps: &[(u64, &Exposure)]) -> String {
    let plural = if steps.len() > 1 { "s" } else { "" };
    format!("step{plural} {}", list(steps.iter().rev().map(|(step, _)| step)))
}

fn cost(left: Option<Survivor>) -> String {
    left.map_or("lose the entire run".into(), |it| format!("set the run back to step {}", it.step))
}

pub(super) fn unchecked(location: &RunLocation, why: &str) -> RunHealth {
    let text = format!("could not check the run: {why}");
    let findings = finding(Warning, "unchecked", text, "run `tierkeep verify RUN` for details");
    let findings = findings.into_iter().collect();
    RunHealth { level: Warning, is_checked: false, findings, ..RunHealth::of(location) }
}

/// For a run of which the live nodes have only a pointer.
pub(super) fn without_nodes(location: &RunLocation, pointer: Pointer) -> RunHealth {
    let findings = Vec::from_iter(needs_lost_nodes(&pointer, None));
    let level = findings.first().map_or(Critical, |worst| worst.level);
    RunHealth { level, lost_nodes: pointer.nodes, findings, ..RunHealth::of(location) }
}

/// For a run whose newest steps are on the nodes of `pointer`, which are all lost.
pub(super) fn needs_lost_nodes(pointer: &Pointer, older: Option<Survivor>) -> Option<Finding> {
    let what = if pointer.is_in_ram {
        "the newest steps, which were in RAM,".into()
    } else {
        format!("step {}", pointer.checkpoint.step)
    };
    let nodes = list(&pointer.nodes);
    let otherwise = match older {
        Some(older) => fall_back(older.step),
        None => "restore a backup, or start over with `tierkeep rm --force RUN`".into(),
    };
    let advice = format!(
        "bring {nodes} back, and do not wipe any disk. If the shards are gone for good, {otherwise}"
    );
    let (level, except) = if pointer.has_bucket {
        (Warning, ", except for what the bucket has")
    } else {
        (Critical, "")
    };
    let text = format!("{what} cannot be restored without {nodes}{except}");
    finding(level, "unrestorable", text, advice)
}

/// For a run whose lost nodes may have newer steps than the others know of.
pub(super) fn start_waits(run: &RunHealth) -> Option<Finding> {
    let nodes = list(&run.lost_nodes);
    let step = run.survives.process?.step;
    let text = format!("a restart waits for {nodes}, which may have newer steps");
    let advice = format!("bring {nodes} back, or {}", fall_back(step));
    finding(Warning, "unrestorable", text, advice)
}

pub(super) fn start_fails(location: &RunLocation, why: Refusal) -> Option<Finding> {
    let error = why.into_error(&location.destination.display().to_string(), Default::default());
    finding(Critical, "unrestorable", "a restart would fail".into(), error.chain())
}

fn fall_back(step: u64) -> String {
    format!(
        "start the job to resume from step {step} (a step far behind needs TIERKEEP_ACCEPT_OLDER=1)"
    )
}

pub(super) fn of_certificates(expiry: &BTreeMap<String, u64>, now: u64) -> Option<Finding> {
    let first = *expiry.values().min().filter(|at| **at < now + CERTIFICATE_NOTICE_MS)?;
    let days_left = |at: u64| at.saturating_sub(now).div_ceil(DAY_MS);
    let nodes =
        list(expiry.iter().filter(|it| days_left(*it.1) == days_left(first)).map(|it| it.0));
    let (level, when) = match days_left(first) {
        0 => (Critical, "has expired, so other agents refuse new connections".into()),
        1 => (Warning, "expires within a day".into()),
        days => (Warning, format!("expires within {days} days")),
    };
    let advice = "replace the files tls_cert and tls_key; the agent reloads them without a restart";
    finding(level, "certificate", format!("the certificate of {nodes} {when}"), advice)
}

pub(super) fn of_silent_nodes(silent: &BTreeMap<String, String>) -> Option<Finding> {
    let nodes = list(silent.keys());
    let why = silent.values().next()?;
    let text = format!("no answer from {nodes}, so the shards there are not counted: {why}");
    let advice = if why.to_lowercase().contains("certificate") {
        "renew the certificate that the error is about. All agents need one from the same CA"
    } else {
        "check the agent's log and disk there, and the network between the nodes"
    };
    finding(Warning, "no_answer", text, advice)
}

/// Everything that is known about a run.
pub(super) struct Situation<'a> {
    pub(super) run: &'a RunHealth,
    pub(super) located: &'a Located,
    pub(super) report: &'a RunReport,
    pub(super) silent: &'a BTreeMap<String, String>,
    pub(super) leaving: &'a BTreeSet<String>,
    pub(super) has_peers: bool,
    pub(super) now: u64,
}

impl Situation<'_> {
    /// The worst comes first. Within a level, causes come before their effects.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let causes = [self.unrestorable(), of_silent_nodes(self.silent), self.damage()];
        let failures = Stage::ALL.map(|stage| self.failed_saves(stage));
        let risks = [
            self.non_finite(),
            self.node(),
            self.kept_step(),
            self.power(),
            self.older_lost(),
            self.one_disk(),
            self.slow_disk(),
        ];
        let mut all: Vec<_> = causes.into_iter().chain(failures).chain(risks).flatten().collect();
        all.sort_by_key(|finding| Reverse(finding.level));
        all
    }

    fn newest(&self) -> Option<u64> {
        self.run.survives.process.map(|newest| newest.step)
    }

    fn sealed(&self, wanted: impl Fn(u64, &Exposure) -> bool) -> Vec<(u64, &Exposure)> {
        let all = self.located.checkpoints.iter().filter(|it| self.located.sealed.contains(it.0));
        all.map(|(key, it)| (key.step.0, it)).filter(|(step, it)| wanted(*step, it)).collect()
    }

    /// Whether `left` is further behind the newest step than a live job's copies may be. One interval between
    /// saves does not count, because the newest step needs a moment to get there.
    fn lags(&self, left: Option<Survivor>, allowed_ms: u64) -> bool {
        let age = |it: Option<Survivor>| Some(self.now.saturating_sub(it?.saved_unix_ms?));
        let is_newer = |step| Some(step) > left.map(|it| it.step);
        let complete = self.located.checkpoints.iter().filter(|it| it.1.missing.is_empty());
        let behind = complete.filter(|it| is_newer(it.0.step.0)).count();
        let waiting = if behind > 1 { left } else { self.run.survives.process };
        left.is_none() || !self.run.is_running || age(waiting) > Some(allowed_ms)
    }

    fn unrestorable(&self) -> Option<Finding> {
        let Located { sealed, acknowledged, checkpoints, had_checkpoint, .. } = self.located;
        let away: Vec<_> = self.run.lost_nodes.iter().chain(self.silent.keys()).collect();
        // With all nodes present, a step that was only in RAM is the accepted cost of a reboot.
        let known = sealed.last().max(acknowledged.last().filter(|_| !away.is_empty()));
        let mut text = match known.filter(|key| Some(key.step.0) > self.newest()) {
            Some(key) => match checkpoints.get(key) {
                Some(it) => {
                    format!(
                        "{} cannot be restored: no reachable node has {}",
                        key.step,
                        ranks(&it.missing)
                    )
                }
                None => format!("{} cannot be restored", key.step),
            },
            None if self.newest().is_none() && *had_checkpoint && !self.run.is_running => {
                "the run had a checkpoint, and no reachable node has a complete one now".into()
            }
            None => return None,
        };
        let otherwise = match (self.newest(), &self.run.bucket) {
            (Some(step), _) => fall_back(step),
            (None, Some(url)) => format!("look for a checkpoint in {url} with `tierkeep ls`"),
            (None, None) => "restore a backup, or start over with `tierkeep rm RUN`".into(),
        };
        let first = if away.is_empty() && known.is_none() {
            "if its steps were only in RAM, a reboot has lost them. Otherwise check that the disks of \
             all nodes are mounted"
                .into()
        } else if away.is_empty() {
            "check that the disks of all nodes are mounted".into()
        } else {
            text += &format!(" (missing: {})", list(&away));
            format!("bring {} back, and do not wipe any disk", list(&away))
        };
        let advice = if self.run.lost_nodes.is_empty() && !away.is_empty() {
            format!("get {} to answer again. The shards are probably still there", list(&away))
        } else {
            format!("{first}. If the shards are gone for good, {otherwise}")
        };
        finding(Critical, "unrestorable", text, advice)
    }

    fn damage(&self) -> Option<Finding> {
        let (step, why) = self.located.damage.last_key_value()?;
        let advice = "run `tierkeep verify RUN`. If damage recurs on one node, replace that node";
        finding(Warning, "damaged", format!("step {step} has a damaged copy: {why}"), advice)
    }

    fn non_finite(&self) -> Option<Finding> {
        let step = self.run.survives.power?.step;
        self.located.non_finite.get(&step)?;
        let advice = "find the last good step with `tierkeep ls RUN`, and roll back to it";
        finding(Warning, "non_finite", format!("step {step} has NaN or infinite weights"), advice)
    }

    fn failed_saves(&self, stage: Stage) -> Option<Finding> {
        // Nodes that the job has left still have the ranks of its earlier attempts.
        let head = self.located.lineage.head().map_or(0, |head| head.number);
        let all =
            || self.report.failures.iter().filter(|it| it.stage == stage && it.attempt >= head);
        // All ranks fail a step together. The one to show is the rank that caused it.
        let Failure { node, rank, saves, .. } = all().max_by_key(|it| {
            (
                it.saves.is_current,
                !it.saves.is_indirect,
                it.saves.is_own,
                it.saves.step,
                Reverse(it.rank),
            )
        })?;
        let (kind, what, advice) = match stage {
            Stage::Ram => (
                "saves_fail",
                "failed",
                format!(
                    "on {node}, check the free RAM (`df /dev/shm`, ram_bytes_max) and the \
                     trainer's log. Until then, no checkpoint is made"
                ),
            ),
            Stage::Peer => (
                "replicas_fail",
                "failed to reach other nodes",
                "check that other nodes are reachable and have room in RAM (ram_bytes_max)".into(),
            ),
            Stage::Disk => (
                "disk_fails",
                "failed to reach the disk",
                "free space on that disk (see `tierkeep gc RUN --dry-run`), or move the job off a \
                 node whose disk is broken"
                    .into(),
            ),
            Stage::Bucket => (
                "bucket_fails",
                "failed to reach the bucket",
                format!("run `tierkeep doctor` with the bucket's URL on {node}"),
            ),
        };
        let count = match all().map(|it| it.saves.count).max()? {
            0 | 1 => "1 save".into(),
            count => format!("{count} saves"),
        };
        let text = format!("{count} {what}. Last error, on {node} (rank {rank}): {}", saves.reason);
        match (saves.is_current, self.run.is_running) {
            (false, _) => finding(Level::Ok, kind, text, "nothing, because later saves succeeded"),
            (true, true) if stage == Stage::Ram => finding(Critical, kind, text, advice),
            (true, _) => finding(Warning, kind, text, advice),
        }
    }

    fn node(&self) -> Option<Finding> {
        let left = self.run.survives.node;
        let critical = &self.run.critical_nodes;
        let worst = critical.values().min()?;
        let has_replicas = self.located.roster.as_ref().is_some_and(|roster| roster.may_lose(1));
        let leaving: Vec<_> = critical.keys().filter(|node| self.leaving.contains(*node)).collect();
        let lags = self.lags(left, if has_replicas { REPLICA_LAG_MS } else { DURABLE_LAG_MS });
        if !lags && leaving.is_empty() && self.run.lost_nodes.is_empty() {
            return None;
        }
        let nodes = any_of(critical.iter().filter(|it| it.1 == worst).map(|it| it.0));
        let advice = if !leaving.is_empty() {
            format!("do not remove {} yet. If this lasts, {COPY_OUT}", list(leaving))
        } else if !self.run.is_running {
            format!("restart the job, or {COPY_OUT}")
        } else if !self.has_peers {
            "give the run a bucket, or connect this agent to those of other nodes".into()
        } else if has_replicas {
            "replicas are made automatically. If this lasts, check that other nodes are \
             reachable and have room in RAM"
                .into()
        } else {
            "set replicas=1, or upload to a bucket more often".into()
        };
        finding(Warning, "node_loss", format!("losing {nodes} would {}", cost(left)), advice)
    }

    /// For a kept step that is less safe than a newer one, which the claims are about.
    fn kept_step(&self) -> Option<Finding> {
        let safe = self.run.survives.node?.step;
        let mut exposed = Vec::new();
        for key in &self.report.kept_in_ram {
            let Some(exposure) = self.located.checkpoints.get(key) else { continue };
            let needs_a_node = exposure.missing.is_empty() && !exposure.needs.is_empty();
            if key.step.0 < safe && needs_a_node && !self.report.uploads.contains_key(key) {
                exposed.push((key.step.0, exposure));
            }
        }
        exposed.first()?;
        let nodes = any_of(exposed.iter().flat_map(|it| &it.1.needs));
        let text = format!(
            "losing {nodes} would lose the kept {}, which no disk or bucket has yet",
            steps(&exposed)
        );
        let advice = "do not remove a node until this ends. If it recurs, check the speed of the disks and \
                      of the network, give the nodes more RAM, or keep fewer steps";
        finding(Warning, "kept_step", text, advice)
    }

    fn slow_disk(&self) -> Option<Finding> {
        self.report.do_uploads_wait_for_disk.then_some(())?;
        let text =
            "uploads wait for a slow disk, because a node cannot keep a step in RAM for them";
        let advice = "to upload from RAM, leave `slots` unset, give the nodes room for one more copy of \
                      their state, and run the same version of tierkeep on all of them";
        finding(Level::Ok, "slow_disk", text.into(), advice)
    }

    fn power(&self) -> Option<Finding> {
        let newest = self.run.survives.process?;
        let left = self.run.survives.power;
        let is_degraded = !self.run.lost_nodes.is_empty();
        if left == Some(newest) || !(is_degraded || self.lags(left, DURABLE_LAG_MS)) {
            return None;
        }
        let (_, exposure) = self.located.checkpoints.iter().rfind(|it| it.1.missing.is_empty())?;
        let step = newest.step;
        let lacking = ranks(&exposure.missing_on_disks);
        let text =
            format!("a power cut would {}: no disk has {lacking} of step {step}", cost(left));
        let advice = match (is_degraded, self.run.is_running) {
            (true, _) => format!("do not reboot any node. Restart the job, or {COPY_OUT}"),
            (false, false) => {
                let mut nodes = self.located.roster.iter().flat_map(|roster| roster.nodes());
                let node = nodes.next().map_or("a node of the job", String::as_str);
                format!("run `tierkeep agent drain` on {node} before any reboot")
            }
            (false, true) => {
                "lower disk_every, or write the step now with `tierkeep agent drain`".into()
            }
        };
        let is_critical = left.is_none() && (is_degraded || !self.run.is_running);
        finding(if is_critical { Critical } else { Warning }, "power_loss", text, advice)
    }

    /// Of the bucket only the newest step is known, so it may have the older ones too.
    fn unless_uploaded(&self) -> (Level, &'static str) {
        match self.run.survives.cluster {
            Some(_) => (Level::Ok, ", except for what the bucket has"),
            None => (Warning, ""),
        }
    }

    fn older_lost(&self) -> Option<Finding> {
        let lost = self.sealed(|step, it| Some(step) < self.newest() && !it.missing.is_empty());
        // Nodes apply retention one after the other, so without a lost node this may be a deletion.
        self.run.lost_nodes.first().and(lost.first())?;
        let (level, except) = self.unless_uploaded();
        let nodes = list(&self.run.lost_nodes);
        let text = format!("the older {} cannot be restored without {nodes}{except}", steps(&lost));
        finding(level, "older_steps_lost", text, format!("bring {nodes} back if you need them"))
    }

    fn one_disk(&self) -> Option<Finding> {
        let survives = &self.run.survives;
        let safe = survives.node?.step;
        let older =
            self.sealed(|step, it| step < safe && it.missing.is_empty() && !it.needs.is_empty());
        let (level, except) = self.unless_uploaded();
        let text = if !older.is_empty() {
            let nodes = any_of(older.iter().flat_map(|it| &it.1.needs));
            format!("losing {nodes} would lose the older {}{except}", steps(&older))
        } else if survives.power_and_node.is_none() {
            self.sealed(|_, it| it.missing_on_disks.is_empty()).first()?;
            "some shards are on one disk only, so a power cut and a dead disk would lose the run"
                .into()
        } else {
            return None;
        };
        // If newer steps have disk replicas, the older ones are being repaired or deleted.
        let level = if survives.power_and_node.is_some() { Level::Ok } else { level };
        let advice = "the agents make a second copy, unless the run has disk_replicas=False or \
                      replicas=0. If this lasts, check the free disk space of all nodes";
        finding(level, "single_disk", text, advice)
    }
}
