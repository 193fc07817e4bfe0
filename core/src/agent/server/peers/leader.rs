//! Answers other nodes of a run on behalf of its leader. The leader's agent has the attempt's record,
//! its claims and its decisions.
//!
//! # Invariants
//!
//! - A decision is recorded under the attempt that it belongs to, or refused.

use std::{sync::Arc, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use crate::{
    agent::{
        protocol::convert,
        server::{peers::PeerService, rank::HostedRank},
    },
    catalog::attempt::{self, AttemptRecord, StartInfo},
    cluster::{
        RunLocation,
        decisions::local::{DecisionUpdate, LocalDecisions, as_report},
        extension::notice_in,
        inventory::{LiveLeader, numbers},
        notice::Notice,
        shared::LeaderInfo,
    },
    error::{Error, Result},
    format::paths::AttemptDir,
    ids::Id,
    persist::earlier::progress::EarlierProgress,
};

/// How long one request may wait for new decisions.
const NEWS_WAIT_MAX: Duration = Duration::from_secs(8);

/// Names and texts of decisions are short. No agent sends longer ones.
const NAME_BYTES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 4000;

impl PeerService {
    /// Another agent has sent the attempt record of a run's leader, or a notice. The run may have ranks
    /// on this node.
    pub(in crate::agent::server) fn is_led(
        &self,
        location: &RunLocation,
        from: String,
        lead: wire::Lead,
    ) -> Result<Answer> {
        if let Some(notice) = notice_in::<Notice>(&lead) {
            notice.clone().receive(
                &self.cluster,
                location,
                (&self.ram_dir(location), &self.home(location)),
            )?;
            if let Notice::Pointer(pointer) = &notice {
                self.health.known.note_pointer(location, pointer);
            }
            if let Notice::Pin { key, is_pinned } = notice {
                for hosted in self.ranks_of(location).iter().filter(|at| at.who.uid == location.uid)
                {
                    hosted.session.share_pin(key.step, Some(key.clone()), is_pinned)?;
                }
            }
            return Ok(Answer::Done(wire::Done {}));
        }
        let record = convert::record_of(&lead.record)?;
        record.check_itself()?;
        self.check_same_run(location, &record, &lead.record)?;
        let bytes = lead.record;
        // Do this first, so that ranks that wait for the leader need not wait for a disk.
        let led = LeaderInfo {
            node: from,
            relay: lead.relay,
            record: record.clone(),
            bytes: bytes.clone(),
        };
        self.cluster.lead(location, led);
        // A rank that still writes here for an older attempt learns from these files that the attempt
        // is over.
        for hosted in self.ranks_of(location) {
            for tier in [&hosted.session.storage.ram, &hosted.session.storage.disk] {
                attempt::keep(&**tier, &record, &bytes)?;
            }
            hosted.session.storage.notifier.notify();
        }
        self.keep_rollback(location, &record, &bytes)?;
        Ok(Answer::Done(wire::Done {}))
    }

    pub(in crate::agent::server) fn who_leads(&self, location: &RunLocation) -> Result<Answer> {
        let led = self.cluster.led(location);
        let led = led.ok_or_else(|| Error::NotFound {
            what: "the lead rank (usually rank 0) of this run".into(),
        })?;
        Ok(Answer::Led(wire::Led {
            node: led.node.clone(),
            relay: led.relay.clone(),
            record: led.bytes.clone(),
        }))
    }

    /// The run's ranks on this node.
    pub(super) fn ranks_of(&self, location: &RunLocation) -> Vec<Arc<HostedRank>> {
        let real = crate::config::real(&location.destination);
        let of_it =
            self.rank_entries().into_iter().filter(|((destination, _), _)| *destination == real);
        let rank_entries = of_it.map(|(_, rank_entry)| rank_entry);
        rank_entries.filter_map(|rank_entry| rank_entry.seen()).collect()
    }

    /// Those of them whose trainers are alive.
    pub(super) fn live_ranks_of(&self, location: &RunLocation) -> Vec<Arc<HostedRank>> {
        let mut ranks = self.ranks_of(location);
        ranks.retain(|hosted| hosted.has_live_trainer() && hosted.who.uid == location.uid);
        ranks
    }

    /// What an inventory reports about the run's leader, if that is on this node.
    pub(super) fn live_leaders(&self, location: &RunLocation) -> impl Iterator<Item = LiveLeader> {
        self.live_ranks_of(location).into_iter().flat_map(|hosted| hosted.session.as_live_leader())
    }

    /// Refuses a record if a live job on this node has another history under the same path. The record's
    /// leader started without knowing that job, so its higher attempt number must not stop it. `bytes` are
    /// the record as it is stored.
    pub(super) fn check_same_run(
        &self,
        location: &RunLocation,
        record: &AttemptRecord,
        bytes: &[u8],
    ) -> Result<()> {
        let info = StartInfo::of(bytes).unwrap_or_default();
        let is_other = |hosted: &Arc<HostedRank>| {
            let Some((own, _)) = hosted.session.running() else { return false };
            // If a user has chosen the other history, this one's records were set aside.
            let stands = || {
                let stored = attempt::read(&[&*hosted.session.storage.ram], own.attempt.number);
                stored.is_ok_and(|(stored, _)| stored.attempt == own.attempt)
            };
            own.run_id != record.run_id || (info.has_missed(&own.attempt) && stands())
        };
        if !self.live_ranks_of(location).iter().any(is_other) {
            return Ok(());
        }
        Err(Error::Fenced {
            why: format!("another job uses {} on that node", location.destination.display()),
        })
    }

    /// The leader, if it is on this node and has started this attempt.
    pub(super) fn leader(
        &self,
        location: &RunLocation,
        attempt: &str,
    ) -> Result<(Arc<HostedRank>, Arc<AttemptRecord>)> {
        let absent = || Error::NotFound { what: format!("the leader of {attempt}") };
        let dir = AttemptDir::parse(attempt).ok_or_else(absent)?;
        let leads = |hosted: &Arc<HostedRank>| {
            hosted.session.storage.config.leads() && hosted.who.uid == location.uid
        };
        let hosted = self.ranks_of(location).into_iter().find(leads).ok_or_else(absent)?;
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

    pub(super) fn local_decisions(
        &self,
        location: &RunLocation,
        attempt: &str,
    ) -> Result<Arc<LocalDecisions>> {
        let (hosted, record) = self.leader(location, attempt)?;
        Ok(self.cluster.local_decisions(&hosted.session.storage.config, &record))
    }

    /// Reads, records or removes a decision. Returns the text that counts.
    pub(super) fn decide(
        &self,
        location: &RunLocation,
        decide: &wire::Decide,
    ) -> Result<Option<String>> {
        let wire::Decide { attempt, name, text, remove } = decide;
        // An agent of release 0.1 sends each report as a decision.
        if let Some(((topic, rank), text)) = as_report(name).zip(text.clone()) {
            let entries =
                vec![wire::Reported { topic: topic.into(), text, ranks: rank.to_string() }];
            self.report(location, &wire::Report { attempt: attempt.clone(), entries })?;
            return Ok(decide.text.clone());
        }
        let decisions = self.local_decisions(location, attempt)?;
        match (text, remove) {
            (_, true) => decisions.remove(name).map(|()| None),
            (Some(text), false) => decisions.record(name, text).map(Some),
            (None, false) => decisions.get(name),
        }
    }

    pub(super) fn earlier_progress(
        &self,
        location: &RunLocation,
        attempt: &str,
        step: u64,
    ) -> Result<EarlierProgress> {
        let running = self.leader(location, attempt)?.0.session.running();
        let (_, persister) = running.ok_or_else(|| {
            Error::invalid("this job has ended, so its agent accepts no more requests for it")
        })?;
        persister.earlier_progress(step)
    }

    /// Another node needs the memory of a job that has ended, so its newest step goes to disk now.
    pub(super) fn flush(&self, location: &RunLocation, attempt: &str) -> Result<()> {
        let (hosted, _) = self.leader(location, attempt)?;
        // A flush would create the directory of a deleted run again.
        let has_ended = hosted.trainer().is_none() && self.home(location).exists();
        let running = hosted.session.running().filter(|_| has_ended);
        let (_, persister) = running.ok_or_else(|| {
            Error::invalid(
                "cannot write the job's last checkpoint to disk on request: the job is still \
                 running, was closed, or its folder is gone",
            )
        })?;
        persister.flush_now();
        Ok(())
    }

    pub(super) fn report(&self, location: &RunLocation, report: &wire::Report) -> Result<Answer> {
        let world = self.leader(location, &report.attempt)?.0.session.storage.config.world;
        let decisions = self.local_decisions(location, &report.attempt)?;
        for wire::Reported { topic, text, ranks } in &report.entries {
            check_decision(topic, Some(text))?;
            let ranks = numbers(ranks)?;
            if as_report(&format!("{topic}-0")).is_none() || ranks.iter().any(|rank| *rank >= world)
            {
                return Err(Error::invalid(format!(
                    "another node sent the progress report {topic:?}, which is invalid for a job \
                     of {world} ranks"
                )));
            }
            decisions.report(topic, &ranks, text)?;
        }
        Ok(Answer::Done(wire::Done {}))
    }

    pub(in crate::agent::server) fn news(
        &self,
        location: &RunLocation,
        from: &str,
        news: &wire::News,
    ) -> Result<Answer> {
        let (hosted, _) = self.leader(location, &news.attempt)?;
        hosted.session.leading().add_node(from);
        let decisions = self.local_decisions(location, &news.attempt)?;
        let life = convert::id(&news.life).ok();
        let wait = Duration::from_millis(news.wait_ms).min(NEWS_WAIT_MAX);
        decisions.wait_for_changes(life, news.since, &self.clock, wait).map(update_answer)
    }

    pub(super) fn answer_now(&self, mut request: wire::Request) -> (wire::Reply, Option<Listener>) {
        let Some(Ask::News(news)) = &mut request.ask else { return (self.answer(request), None) };
        let within = Duration::from_millis(std::mem::take(&mut news.wait_ms)).min(NEWS_WAIT_MAX);
        let (location, news) = (request.site.clone(), news.clone());
        let reply = self.answer(request);
        let has_none = match &reply.answer {
            Some(Answer::Heard(update)) => !update.whole && update.words.is_empty(),
            _ => false,
        };
        let listener = || {
            let decisions =
                self.local_decisions(&RunLocation::of(location?).ok()?, &news.attempt).ok()?;
            let life = convert::id(&news.life).ok();
            Some(Listener { decisions, life, since: news.since, within })
        };
        let listener = if has_none && !within.is_zero() { listener() } else { None };
        (reply, listener)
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
    Answer::Heard(wire::Heard {
        life: update.life.0.to_vec(),
        upto: update.upto,
        whole: update.is_snapshot,
        words: update.words.into_iter().map(word).collect(),
    })
}

pub(super) fn check_decision(name: &str, text: Option<&str>) -> Result<()> {
    let good = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_text = |text: &str| (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains('\0');
    match (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(good)
        && text.is_none_or(is_text)
    {
        true => Ok(()),
        false => Err(Error::invalid(format!(
            "another node sent a coordination record that this agent does not know, perhaps from \
             a newer version: {name:?} is no decision"
        ))),
    }
}
