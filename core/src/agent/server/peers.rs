//! [`PeerService`] checks the requests of other agents, and passes each to the module that answers it.
//!
//! # Invariants
//!
//! - The agent accesses a user's files as that user, on a separate thread.
//! - A request that is repeated, because its answer was lost, has its effect only once.

mod announcements;
mod disk_replicas;
mod inventory;
mod joins;
pub(super) mod later_attempts;
pub(crate) mod leader;
mod loopback;
pub(crate) mod prefetch;
mod public;
mod queries;
mod receive;
pub(super) mod removal;
pub(super) mod repair;
mod tier_files;

use std::{sync::Arc, time::Duration};

use tierkeep_proto::peer::{self as wire, reply::Answer, request::Ask};

use self::leader::{Leader, Listener, NEWS_WAIT_MAX};
use super::{NodeState, bucket_access, health, replicas::Replicas};
use crate::{
    agent::protocol::{convert, query::READER},
    cluster::{RunLocation, json, reply_of, shared_fetch},
    error::{Error, Result},
    util::{events::add, parallel::parallel_map},
};

/// How many offers of a batch are answered at the same time. Each has a manifest to parse.
const OFFERS_AT_ONCE: usize = 8;

/// The part of an agent that serves other agents.
#[derive(Debug)]
pub(super) struct PeerService {
    pub(super) node: Arc<NodeState>,
    pub(super) replicas: Arc<Replicas>,
}

impl PeerService {
    pub(super) fn answer(&self, request: wire::Request) -> wire::Reply {
        let from = request.from.clone();
        let answer = self.answer_peer(request).unwrap_or_else(|e| {
            tracing::debug!("refused a request from {from:?}: {}", e.chain());
            Answer::Failure(convert::failure(&e))
        });
        wire::Reply { answer: Some(answer) }
    }

    fn answer_peer(&self, request: wire::Request) -> Result<Answer> {
        let location = request.location.ok_or_else(|| {
            Error::invalid(
                "the request from another agent does not name a run: run the same version of \
                 tierkeep on all nodes",
            )
        })?;
        let location = self.node.locate(location, request.ask.as_ref())?;
        let run = self.node.run(&location);
        if let Some(Ask::Query(query)) = &request.ask {
            return queries::answer(&self.replicas, run, json::decode(query)?);
        }
        let from = request.from;
        if from == READER && !matches!(request.ask, Some(Ask::Relay(_))) {
            run.check_owner()?;
        }
        let Some(Ask::Batch(batch)) = request.ask else {
            return self.answer_one(&location, &from, request.ask);
        };
        let answer = |request: &wire::Request| {
            use Ask::{Confirm, Finish, Offer, Release};
            reply_of(match request.ask {
                Some(Confirm(_) | Finish(_) | Offer(_) | Release(_)) => {
                    self.answer_one(&location, &from, request.ask.clone())
                }
                // One long answer would hold up the others, and many would take too much memory.
                _ => Err(Error::invalid(
                    "another agent sent a batch with a type of request that cannot be \
                     batched: run the same version of tierkeep on all nodes",
                )),
            })
        };
        let has_offers =
            batch.requests.iter().any(|request| matches!(request.ask, Some(Ask::Offer(_))));
        let replies =
            parallel_map(if has_offers { OFFERS_AT_ONCE } else { 1 }, &batch.requests, answer);
        Ok(Answer::Replies(wire::Replies { replies }))
    }

    fn answer_now(&self, mut request: wire::Request) -> (wire::Reply, Option<Listener>) {
        let Some(Ask::News(news)) = &mut request.ask else { return (self.answer(request), None) };
        let within = Duration::from_millis(std::mem::take(&mut news.wait_ms)).min(NEWS_WAIT_MAX);
        let location = request.location.clone();
        let news = news.clone();
        let reply = self.answer(request);
        let has_none = match &reply.answer {
            Some(Answer::Update(update)) => !update.is_snapshot && update.words.is_empty(),
            _ => false,
        };
        let listener = || {
            let location = self.node.locate(location?, None).ok()?;
            Leader { run: self.node.run(&location), attempt: &news.attempt }.listener(&news, within)
        };
        let listener = if has_none && !within.is_zero() { listener() } else { None };
        (reply, listener)
    }

    fn answer_one(&self, location: &RunLocation, from: &str, ask: Option<Ask>) -> Result<Answer> {
        let run = self.node.run(location);
        let replicas = &*self.replicas;
        ask.iter().try_for_each(|ask| self.node.removals.check_not_removed(run, ask))?;
        match ask {
            Some(Ask::Look(look)) => tier_files::list(run, &look),
            Some(Ask::Offer(offer)) => {
                let offered = receive::offer(replicas, run, from.into(), offer);
                offered.inspect_err(|_| add(&self.node.transfers.counters.offers_refused, 1))
            }
            Some(Ask::Finish(finish)) => receive::finish(replicas, &finish.ticket),
            Some(Ask::Open(open)) => tier_files::open(run, &open),
            Some(Ask::Records(records)) => receive::keep_records(run, records),
            Some(Ask::Confirm(confirm)) => receive::confirm(replicas, run, &confirm),
            Some(Ask::Release(release)) => receive::release(replicas, run, &release),
            Some(Ask::Lead(lead)) => announcements::receive(run, from.into(), lead),
            Some(Ask::Notice(notice)) => announcements::notice(run, json::decode(&notice)?),
            Some(Ask::WhoLeads(_)) => announcements::who_leads(run),
            Some(Ask::ProbeLeader(it)) => joins::probe_leader(run, &it.attempt),
            Some(Ask::Joins(joins)) => joins::admit(run, &joins).map(Answer::Admitted),
            Some(Ask::Report(it)) => Leader { run, attempt: &it.attempt }.report(&it.entries),
            Some(Ask::Forward(forward)) => inventory::forward(run, from, *forward),
            Some(Ask::Roster(roster)) => joins::roster(run, &roster),
            Some(Ask::Holders(holders)) => joins::holders(run, &holders),
            Some(Ask::Decide(it)) => Leader { run, attempt: &it.attempt }.decide(&it),
            Some(Ask::Flush(it)) => Leader { run, attempt: &it.attempt }.flush(),
            Some(Ask::Drain(it)) => Leader { run, attempt: &it.attempt }.drain(),
            Some(Ask::EarlierProgress(it)) => {
                Leader { run, attempt: &it.attempt }.earlier_progress(it.step)
            }
            Some(Ask::Room(_)) => receive::room_for(run).map(Answer::Bytes),
            Some(Ask::NodeHealth(_)) => health::nodes::answer_for_node(replicas),
            Some(Ask::RunHealth(_)) => health::nodes::answer_for_run(run),
            Some(Ask::DiskReplicas(body)) => self.node.answer_disk_replicas(location, from, &body),
            Some(Ask::FetchParent(it)) => shared_fetch::answer_parent(&run.ram_dir(), from, &it),
            Some(Ask::FetchProgress(it)) => shared_fetch::answer_progress(&run.ram_dir(), &it.name),
            Some(Ask::News(news)) => Leader { run, attempt: &news.attempt }.news(from, &news),
            Some(Ask::Relay(relay)) => inventory::relay(run, from, *relay),
            Some(Ask::TakeInventory(_)) => inventory::take_inventory(run, from == READER),
            Some(Ask::CheckShards(check)) => inventory::check_shards(run, &check),
            Some(Ask::WhoStarted(asked)) => {
                Ok(Answer::StartedBy(bucket_access::started_by(&self.node, &asked)))
            }
            Some(Ask::Batch(_) | Ask::Query(_)) | None => {
                Err(Error::unsupported("that agent does not know this request: upgrade it"))
            }
        }
    }
}
