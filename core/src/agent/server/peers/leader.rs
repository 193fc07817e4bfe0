//! Answers other nodes of a run on behalf of its leader. The leader's agent has the attempt's record,
//! its claims and its decisions.
//!
//! # Invariants
//!
//! - A decision is recorded under the attempt that it belongs to, or refused.

use std::{sync::Arc, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer};

use crate::{
    agent::{
        protocol::convert,
        server::{local_run::LocalRun, rank::HostedRank},
    },
    catalog::attempt::AttemptRecord,
    cluster::{
        decisions::local::{DecisionUpdate, LocalDecisions, is_report},
        inventory::numbers,
    },
    error::{Error, Result},
    format::paths::AttemptDir,
    ids::Id,
};

/// How long one request may wait for new decisions.
pub(super) const NEWS_WAIT_MAX: Duration = Duration::from_secs(8);

/// Names and texts of decisions are short. No agent sends longer ones.
const NAME_BYTES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 4000;

/// The leader of the attempt that a request names. Each call fails unless it is on this node.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub(super) run: LocalRun<'a>,
    pub(super) attempt: &'a str,
}

impl Leader<'_> {
    /// The leader, if it is on this node and has started this attempt.
    pub(super) fn find(self) -> Result<(Arc<HostedRank>, Arc<AttemptRecord>)> {
        let attempt = self.attempt;
        let uid = self.run.location.uid;
        let absent = || Error::NotFound { what: format!("the leader of {attempt}") };
        let dir = AttemptDir::parse(attempt).ok_or_else(absent)?;
        let leads = |hosted: &Arc<HostedRank>| {
            hosted.session.storage.config.leads() && hosted.who.uid == uid
        };
        let hosted = self.run.ranks().into_iter().find(leads).ok_or_else(absent)?;
        let (record, _) = hosted.session.running().ok_or_else(absent)?;
        if !dir.is(&record.attempt) {
            if dir.number < record.attempt.number {
                let why = format!(
                    "a newer start of this run has begun (attempt {})",
                    record.attempt.number
                );
                return Err(Error::Fenced { why });
            }
            return Err(absent());
        }
        Ok((hosted, record))
    }

    pub(super) fn decisions(self) -> Result<Arc<LocalDecisions>> {
        let (hosted, record) = self.find()?;
        Ok(self.run.node.cluster.local_decisions(&hosted.session.storage.config, &record))
    }

    /// Reads, records or removes a decision. Returns the text that counts.
    pub(super) fn decide(self, decide: &wire::Decide) -> Result<Answer> {
        let wire::Decide { name, text, remove, .. } = decide;
        check_decision(name, text.as_deref())?;
        let decisions = self.decisions()?;
        let text = match (text, remove) {
            (_, true) => decisions.remove(name).map(|()| None),
            (Some(text), false) => decisions.record(name, text).map(Some),
            (None, false) => decisions.get(name),
        }?;
        Ok(Answer::Decided(wire::Decided { text }))
    }

    pub(super) fn earlier_progress(self, step: u64) -> Result<Answer> {
        let running = self.find()?.0.session.running();
        let (_, persister) = running.ok_or_else(|| {
            Error::invalid("this job has ended, so its agent accepts no more requests for it")
        })?;
        persister.earlier_progress(step).map(Answer::EarlierProgress)
    }

    /// Another node needs the memory of a job that has ended, so its newest step goes to disk now.
    pub(super) fn flush(self) -> Result<Answer> {
        let (hosted, _) = self.find()?;
        // A flush would create the directory of a deleted run again.
        let has_ended = hosted.trainer().is_none() && self.run.home().exists();
        let running = hosted.session.running().filter(|_| has_ended);
        let (_, persister) = running.ok_or_else(|| {
            Error::invalid(
                "cannot write the job's last checkpoint to disk on request: the job is still \
                 running, was closed, or its folder is gone",
            )
        })?;
        persister.flush_now();
        Ok(Answer::Done(wire::Done {}))
    }

    /// Another node is being drained, so the newest step is chosen for disk.
    pub(super) fn drain(self) -> Result<Answer> {
        self.find()?.0.flush_now();
        Ok(Answer::Done(wire::Done {}))
    }

    pub(super) fn report(self, entries: &[wire::Reported]) -> Result<Answer> {
        let world = self.find()?.0.session.storage.config.world;
        let decisions = self.decisions()?;
        for wire::Reported { topic, text, ranks } in entries {
            check_decision(topic, Some(text))?;
            let ranks = numbers(ranks)?;
            if !is_report(topic) || ranks.iter().any(|rank| *rank >= world) {
                return Err(Error::invalid(format!(
                    "another node sent the progress report {topic:?}, which is invalid for a job \
                     of {world} ranks"
                )));
            }
            decisions.report(topic, &ranks, text)?;
        }
        Ok(Answer::Done(wire::Done {}))
    }

    pub(super) fn news(self, from: &str, news: &wire::News) -> Result<Answer> {
        let (hosted, _) = self.find()?;
        hosted.session.leading().add_node(from);
        let decisions = self.decisions()?;
        let life = convert::id(&news.life).ok();
        let wait = Duration::from_millis(news.wait_ms).min(NEWS_WAIT_MAX);
        decisions.wait_for_changes(life, news.since, &self.run.node.clock, wait).map(update_answer)
    }

    /// Lets the caller wait for the decisions that `news` asks for.
    pub(super) fn listener(self, news: &wire::News, within: Duration) -> Option<Listener> {
        let decisions = self.decisions().ok()?;
        let life = convert::id(&news.life).ok();
        Some(Listener { decisions, life, since: news.since, within })
    }
}

/// Another agent that waits for new decisions of a run.
#[derive(Debug)]
pub struct Listener {
    decisions: Arc<LocalDecisions>,
    life: Option<Id>,
    since: u64,
    /// How long the other agent wants to wait.
    pub within: Duration,
}

impl Listener {
    /// Waits for new decisions. Returns `None` if the other agent has to ask again, because it needs all.
    pub async fn next(&self) -> Option<wire::Reply> {
        let changes = self.decisions.next_changes(self.life, self.since).await?;
        Some(wire::Reply { answer: Some(update_answer(changes)) })
    }
}

fn update_answer(update: DecisionUpdate) -> Answer {
    let word = |(name, text)| wire::Word { name, text };
    Answer::Update(wire::Update {
        life: update.life.0.to_vec(),
        upto: update.upto,
        is_snapshot: update.is_snapshot,
        words: update.words.into_iter().map(word).collect(),
    })
}

fn check_decision(name: &str, text: Option<&str>) -> Result<()> {
    let good = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_text = |text: &str| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains('\0');
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(good)
        && text.is_none_or(is_text)
    {
        Ok(())
    } else {
        Err(Error::invalid(format!(
            "another node sent a coordination record that this agent does not know, perhaps from \
             a newer version: {name:?} is no decision"
        )))
    }
}
