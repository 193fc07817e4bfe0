//! Whether nodes that do not answer may have a newer complete checkpoint than the others can restore.
//!
//! The doubt is serious if there is evidence of such a checkpoint (`evidence`), or if so many nodes are
//! missing that the others would not have that evidence. `rules` decides what follows.
//!
//! # Invariants
//!
//! - Any other node that does not answer is a minor doubt, and worth no wait if a node of the last attempt
//!   shows that no newer step was saved. A lost node whose replicas are there is no doubt.
//! - A step that was only in RAM is not missed if all nodes answer and an older one is left: that is what a
//!   power cut costs.

use super::{
    evidence::{Evidence, has_shards},
    sources::NodeLiveness,
};
use crate::{
    catalog::{
        attempt::Attempts,
        last_start::LastStart,
        nodes::{Roster, names},
        pointer::Pointer,
        survey::{CheckpointListing, InBucket},
    },
    format::paths::{CheckpointKey, ranks},
};

/// Why a start cannot simply go on.
pub(super) enum Doubt {
    /// Some nodes do not answer, and nothing that was reported as durable depends on them. `waits`: they may
    /// still have a newer step, so they get a short time.
    Minor {
        why: String,
        waits: bool,
    },
    Serious(Risk),
}

/// A complete checkpoint may be left behind.
#[derive(Debug, Default)]
pub(crate) struct Risk {
    /// For messages: the missing nodes, or why no wait helps.
    pub(crate) who: String,
    /// Whether the shards may appear if the start waits.
    pub(crate) may_appear: bool,
    /// The checkpoint at stake, if it is known.
    pub(crate) key: Option<CheckpointKey>,
    /// The newest one at stake that had reached the disks.
    pub(super) durable: Option<CheckpointKey>,
    /// The run may have gone on for any time, without a trace on the nodes that answer.
    pub(super) is_unbounded: bool,
}

impl Risk {
    pub(crate) fn reason(&self) -> String {
        format!("{}{}", if self.may_appear { "there is no answer from " } else { "" }, self.who)
    }

    pub(super) fn at_stake(&self) -> String {
        self.key.as_ref().map_or("any newer step on those nodes".into(), |key| key.step.to_string())
    }
}

/// What a start is judged by.
pub(super) struct Situation<'a> {
    pub(super) nodes: &'a NodeLiveness,
    pub(super) evidence: &'a Evidence,
    pub(super) attempts: &'a Attempts,
    /// The checkpoint that the start would resume from.
    pub(super) chosen: Option<&'a CheckpointKey>,
}

impl Situation<'_> {
    /// The doubt about a start that wants the newest checkpoint.
    pub(super) fn doubt(&self) -> Option<Doubt> {
        let complete = self.complete_ahead().into_iter().filter_map(|key| self.risk_of(&key));
        let pointed = self.evidence.pointers.iter().filter_map(|pointer| self.risk_at(pointer));
        let risks: Vec<Risk> = pointed.chain(complete).collect();
        let durable = risks.iter().filter_map(|risk| risk.durable.clone()).max();
        let newest = risks.into_iter().max_by_key(|risk| risk.key.clone());
        newest
            .map(|risk| Doubt::Serious(Risk { durable, ..risk }))
            .or_else(|| self.doubt_of_nodes())
    }

    /// The doubt about a start that cannot ask other nodes.
    pub(super) fn doubt_without_agent(
        &self,
        last: &LastStart,
        misses_agent: bool,
    ) -> Option<Doubt> {
        let (nodes, is_unbounded) = match last {
            LastStart::WithoutPeers => return None,
            LastStart::Elsewhere { number, host } => {
                (format!("the nodes of attempt {number} (its leader ran on {host})"), true)
            }
            LastStart::Here { had_replicas: true } if misses_agent || self.chosen.is_none() => {
                ("the nodes with the replicas of the last start".into(), false)
            }
            LastStart::Here { .. } => {
                let why = "the other nodes, which may have a newer step: the job last ran with \
                           connected agents, and now has none";
                return Some(Doubt::Minor { why: why.into(), waits: false });
            }
        };
        let durable = self.parent_on_nodes().filter(|key| self.is_ahead(key));
        Some(Doubt::Serious(Risk {
            who: not_asked(&nodes),
            durable,
            is_unbounded,
            ..Risk::default()
        }))
    }

    /// The doubt about a start that says itself which checkpoints it leaves behind.
    pub(super) fn doubt_of_nodes(&self) -> Option<Doubt> {
        let Self { nodes, evidence, attempts, chosen } = *self;
        // If all nodes of a later attempt are gone, so is its roster. An older one does not name its nodes.
        let is_outdated =
            |all: &Roster| chosen.is_some_and(|key| all.is_before(key.attempt.number));
        let roster = nodes.roster.as_ref().filter(|roster| !is_outdated(roster));
        let exceeds = roster.is_some_and(|roster| roster.may_hide_replicas(nodes.missing.len()));
        let is_of_last =
            roster.zip(attempts.newest()).is_some_and(|(r, n)| r.is_of(n.attempt.number));
        let newer = evidence.found.iter().find(|found| self.is_ahead(&found.key));
        let is_proven = evidence.has_roster_in_ram && is_of_last && newer.is_none();
        let is_blind = match roster {
            // If less than half of the nodes answer, the others may be training.
            Some(roster) if exceeds => {
                let has_marks = chosen.is_some() && !evidence.on_peers.is_empty();
                !roster.has_half(nodes.answering.len()) || !(is_proven || has_marks)
            }
            // A missing node may have a step in RAM, of which the others have lost their marks.
            Some(_) => {
                let head = attempts.lineage([]).head();
                let had_step = head.is_some_and(|head| attempts.joined().contains(&head.number));
                chosen.is_none()
                    && had_step
                    && !nodes.missing.is_empty()
                    && !evidence.has_roster_in_ram
            }
            // Pointers are spread over the cluster, so most nodes must answer. A silent node may also have
            // the replicas of a lost one.
            None => {
                let unheard = nodes.silent.len() + usize::from(!nodes.lost.is_empty());
                unheard > nodes.answering.len()
            }
        };
        let who = nodes.who();
        if is_blind || nodes.is_cut_off() {
            let is_unbounded =
                nodes.is_cut_off() || roster.is_none() || !evidence.has_records_on_disk;
            return Some(Doubt::Serious(Risk {
                who,
                may_appear: true,
                is_unbounded,
                ..Risk::default()
            }));
        }
        // The nodes with the run's pointers may be lost too.
        let may_be_on_lost =
            chosen.is_none() && roster.is_none() && nodes.lost.len() > nodes.answering.len();
        let may_come =
            exceeds || !nodes.silent.is_empty() || (!is_of_last && self.is_only_recorded());
        let has_lost_steps =
            newer.is_some() && roster.is_some_and(|roster| !roster.may_lose(nodes.missing.len()));
        if !may_come && !may_be_on_lost && !has_lost_steps {
            return None;
        }
        let outcome = match (chosen, newer) {
            (None, _) => "the other nodes know of no checkpoint of this run".into(),
            (Some(chosen), None) if is_proven => format!("nothing newer than {chosen} was saved"),
            (Some(chosen), None) => format!("the other nodes know of nothing newer than {chosen}"),
            (Some(chosen), Some(first)) => format!(
                "the run loses the steps after {chosen}, from {} on, because they were neither on \
                 all disks nor on other nodes",
                first.key.step
            ),
        };
        let why = format!("nodes that do not answer ({who}): {outcome}");
        Some(Doubt::Minor { why, waits: may_come && !is_proven })
    }

    /// Whether nodes are lost, and the others know the last attempt only by its record. It may have had
    /// newer steps in RAM. A start from these nodes' disks would have found a pointer or a mark of those.
    fn is_only_recorded(&self) -> bool {
        let Some(last) = self.attempts.newest() else { return false };
        let has_saved = self.attempts.joined().contains(&last.attempt.number);
        let is_known = |found: &CheckpointListing| {
            let is_newest = !has_saved && self.chosen == Some(&found.key) && found.sealed();
            has_shards(found) && (found.key.attempt.is(&last.attempt) || is_newest)
        };
        !self.nodes.lost.is_empty() && !self.evidence.found.iter().any(is_known)
    }

    /// The checkpoints that were complete, or may have been, and that the start would leave behind.
    fn complete_ahead(&self) -> Vec<CheckpointKey> {
        let Self { nodes, evidence, .. } = *self;
        let unmarked = evidence.begun_on_disks.iter().filter(|key| self.may_hide_mark(key));
        let marked = evidence.sealed.iter().chain(&evidence.on_peers);
        let mut all: Vec<_> =
            marked.chain(unmarked).filter(|key| self.is_ahead(key)).cloned().collect();
        // The last attempt may have resumed from RAM, which a power cut takes with it.
        let may_be_missed = self.chosen.is_none() || !nodes.missing.is_empty();
        let is_lacking = |key: &CheckpointKey| {
            evidence.lacking(self.attempts, key).is_some_and(|lacking| !lacking.is_empty())
        };
        let parent =
            self.parent_on_nodes().filter(|_| may_be_missed && !nodes.answering.is_empty());
        all.extend(parent.filter(|key| self.is_ahead(key) && is_lacking(key)));
        all
    }

    /// Whether the only mark of `key` may be on a missing node. The leader's node gets the first one. If the
    /// shards of missing nodes get to other nodes too, they are there before the seal.
    fn may_hide_mark(&self, key: &CheckpointKey) -> bool {
        let Self { nodes, evidence, attempts, chosen } = *self;
        let Some(roster) = nodes.roster.as_ref().filter(|_| !nodes.missing.is_empty()) else {
            return false;
        };
        let is_on_nodes = |chosen: &CheckpointKey| {
            chosen.attempt == key.attempt && evidence.has_all(attempts, chosen)
        };
        let has_replicas = evidence.has_roster_in_ram && roster.may_lose(nodes.missing.len());
        let lacks_leader = || {
            let leader = attempts.find_or_rebuild(&key.attempt)?.savers.first().copied();
            Some(evidence.lacking(attempts, key)?.first().copied() == leader)
        };
        !has_replicas && !chosen.is_some_and(is_on_nodes) && lacks_leader() == Some(true)
    }

    /// The risk of leaving a complete checkpoint behind, if it is one.
    fn risk_of(&self, key: &CheckpointKey) -> Option<Risk> {
        let Self { nodes, evidence, attempts, chosen } = *self;
        let is_named = nodes.roster.as_ref().is_some_and(|all| all.is_of(key.attempt.number));
        let pointer = evidence.pointers.iter().find(|one| key.attempt.is(&one.checkpoint.attempt));
        let away = pointer.map(|pointer| self.away(pointer)).unwrap_or_default();
        if !away.is_empty() && !is_named && !nodes.answering.is_empty() {
            return Some(self.needs(key, &away));
        }
        if nodes.roster.as_ref().is_some_and(|all| all.may_hide_replicas(nodes.missing.len())) {
            return Some(self.risk(key, format!("{}, needed for {key}", nodes.who()), true));
        }
        if !nodes.missing.is_empty() {
            return Some(self.needs(key, &nodes.missing));
        }
        // If no shard is lacking, the checkpoint is damaged, which the decision reports.
        let lacking = evidence.lacking(attempts, key).filter(|lacking| !lacking.is_empty())?;
        let savers = format!("the nodes that saved {} (needed for {key})", ranks(&lacking));
        let risk = |who, may_appear| Some(self.risk(key, who, may_appear));
        if nodes.answering.is_empty() && evidence.on_lost_drive.contains(key) {
            let ranks = ranks(&lacking);
            let why = format!("{key} lacks {ranks}: mount all drives of TIERKEEP_EXTRA_DISKS");
            return risk(why, false);
        }
        if nodes.answering.is_empty() {
            return risk(not_asked(&savers), false);
        }
        let is_sealed = evidence.sealed.contains(key);
        let is_any_away = !nodes.silent.is_empty() || !nodes.lost.is_empty();
        // A roster does not name the nodes that only hold replicas.
        if is_any_away && (!is_named || !is_sealed) {
            return risk(format!("{savers} or hold their replicas, among {}", nodes.who()), true);
        }
        if !is_named && (is_sealed || self.parent_on_nodes().as_ref() == Some(key)) {
            return risk(savers, true);
        }
        let is_last = chosen.is_none()
            && evidence.has_records_on_disk
            && evidence.listing(key).is_some_and(has_shards);
        let why = format!(
            "{key} was complete, but no node has the shards of {} now: check that the disks of \
             all nodes are mounted",
            ranks(&lacking)
        );
        risk(why, false).filter(|_| is_sealed || is_last)
    }

    /// The same for a checkpoint of which only a pointer is known.
    fn risk_at(&self, pointer: &Pointer) -> Option<Risk> {
        let attempts = self.attempts;
        let key = pointer.checkpoint.key();
        let head = attempts.lineage(self.chosen).head();
        let is_ahead = match attempts.newest() {
            _ if attempts.find_or_rebuild(&key.attempt).is_some() => self.is_ahead(&key),
            Some(last) if last.run_id == pointer.run_id => {
                head.is_none_or(|head| head.number < key.attempt.number) && !self.was_skipped(&key)
            }
            // A run that has steps of its own, or was started over, is not held up by an earlier one.
            _ => head.is_none(),
        };
        let away = is_ahead.then(|| self.away(pointer))?;
        if away.is_empty() {
            let why = format!(
                "{key} was complete on {}, but is not there now: unless the run was deleted, check that \
                 the disks of those nodes are mounted",
                names(&pointer.nodes)
            );
            // Its disk replicas may be on a node that is late.
            return Some(self.risk(&key, why, self.nodes.is_incomplete()));
        }
        let mut risk = self.needs(&key, &away);
        if pointer.is_in_ram {
            risk.is_unbounded |=
                self.chosen.is_none() && key.attempt.number > 1 && attempts.newest().is_none();
            (risk.who, risk.key) =
                (format!("{} (where the run had steps in RAM)", names(&away)), None);
        }
        if self.nodes.answering.is_empty() {
            (risk.who, risk.may_appear) = (not_asked(&risk.who), false);
        }
        Some(risk)
    }

    /// The nodes of a pointer that do not answer.
    fn away(&self, pointer: &Pointer) -> Vec<String> {
        pointer.nodes.iter().filter(|node| !self.nodes.answering.contains(*node)).cloned().collect()
    }

    fn needs(&self, key: &CheckpointKey, away: &[String]) -> Risk {
        let silent = self.nodes.silent.iter().find(|(node, _)| away.contains(node));
        let reason = silent.map(|(node, why)| format!("; {node}: {why}")).unwrap_or_default();
        self.risk(key, format!("{} (needed for {key}){reason}", names(away)), true)
    }

    fn risk(&self, key: &CheckpointKey, who: String, may_appear: bool) -> Risk {
        let points_to = |pointer: &Pointer| !pointer.is_in_ram && pointer.checkpoint.key() == *key;
        // A start writes the step that it resumes from to disk at once.
        let is_durable = self.evidence.sealed.contains(key)
            || (self.evidence.begun_on_disks.contains(key) && self.may_hide_mark(key))
            || self.evidence.pointers.iter().any(points_to)
            || self.parent_on_nodes().as_ref() == Some(key);
        let durable = is_durable.then(|| key.clone());
        let is_unbounded = self.nodes.is_cut_off();
        Risk { who, may_appear, key: Some(key.clone()), durable, is_unbounded }
    }

    /// Whether the start would resume from `key` if it were restorable.
    fn is_ahead(&self, key: &CheckpointKey) -> bool {
        let attempts = self.attempts;
        match self.chosen {
            _ if self.evidence.deleted.contains(key) => false,
            None => attempts.lineage([key]).contains(key),
            Some(chosen) if key <= chosen && key.attempt.number <= chosen.attempt.number => false,
            Some(chosen) => {
                let lineage = attempts.lineage([key, chosen]);
                let is_newer = lineage.contains(key) && (key > chosen || !lineage.contains(chosen));
                is_newer && !self.was_skipped(key)
            }
        }
    }

    /// Whether the last attempt already resumed from an older checkpoint than `key`. Then the next one does
    /// not wait for `key` again.
    fn was_skipped(&self, key: &CheckpointKey) -> bool {
        self.attempts.newest().is_some_and(|last| {
            let is_resume = !last.replaces && last.withdraws.is_none();
            let is_older = last.parent.is_some_and(|parent| parent.step < key.step.0);
            is_resume && is_older && last.attempt.number > key.attempt.number
        })
    }

    /// The checkpoint that the last attempt resumed from, unless the bucket had it.
    fn parent_on_nodes(&self) -> Option<CheckpointKey> {
        let last = self.attempts.newest()?;
        let in_bucket =
            matches!(last.parent_in_bucket, Some(InBucket::Sealed | InBucket::Complete));
        last.parent.filter(|_| !in_bucket).map(|parent| parent.key())
    }
}

fn not_asked(who: &str) -> String {
    format!(
        "{who} cannot be asked, because this job has no agent that is connected to other nodes: \
         start the agents before the job"
    )
}
