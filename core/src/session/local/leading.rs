//! What the leader's session knows about the ranks on other nodes, and what it tells them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, request::Ask};

use super::LocalSession;
use crate::{
    catalog::{
        attempt::{self, AttemptRecord, StoredRecords},
        bucket_lease::BucketLease,
        nodes::Roster,
    },
    cluster::{
        ANSWER_WITHIN, Peers, convert,
        decisions::{claims::Claim, local::LocalDecisions},
        inventory::{LiveLeader, numbers_text},
        parity,
        shared::LeaderInfo,
    },
    config::redundancy::Redundancy,
    error::{ErrorKind, Result},
    ids::Step,
    session::{
        context::{RankStorage, SessionContext},
        start::KnownReplicas,
    },
    util::{notify::locked, thread},
};

/// How often the leader looks for agents that do not have its record yet.
const ANNOUNCE_AGAIN: Duration = Duration::from_secs(1);

/// How long a start waits for the other agents to take its record. They note it before they touch a disk.
const ANNOUNCED_WITHIN: Duration = Duration::from_millis(250);

/// Clears [`RankStorage::is_starting`] when it is dropped.
pub(super) struct StartingGuard<'a>(pub(super) &'a RankStorage);

impl Drop for StartingGuard<'_> {
    fn drop(&mut self) {
        self.0.is_starting.store(false, Ordering::SeqCst);
    }
}

/// The state of the leader of one attempt. Each part has its own lock, because the disk may hang.
#[derive(Debug, Default)]
pub(crate) struct Leading {
    /// What the leader saw on other nodes when it chose the resume point.
    pub(crate) elsewhere: KnownReplicas,
    /// Nodes that have joined, or that listen to the decisions.
    pub(crate) nodes: Mutex<BTreeSet<String>>,
    /// Read once for an attempt, because each of its ranks asks for them. Newer records end this attempt.
    records: Mutex<Option<Arc<StoredRecords>>>,
    /// Made once, after all saving ranks have joined.
    roster: Mutex<Option<wire::Ranks>>,
    /// For each step whose pin was sent to the other nodes: whether it is pinned.
    pub(super) sent_pins: Mutex<BTreeMap<Step, bool>>,
    /// The leader's trainer is gone.
    pub(super) has_ended: AtomicBool,
}

impl Leading {
    /// `decisions` has the ranks that joined under an earlier agent.
    pub(super) fn new(
        elsewhere: KnownReplicas,
        decisions: Option<&LocalDecisions>,
    ) -> Result<Self> {
        let leading = Self { elsewhere, ..Self::default() };
        decisions.map_or(Ok(()), |all| all.each_claim(|claim| leading.add_node(claim.node)))?;
        Ok(leading)
    }

    pub(crate) fn add_node(&self, node: &str) {
        let mut nodes = locked(&self.nodes);
        if !nodes.contains(node) {
            nodes.insert(node.into());
        }
    }
}

impl LocalSession {
    pub(crate) fn leading(&self) -> Arc<Leading> {
        locked(&self.leading).clone()
    }

    /// Records the leader's own claim, at the start of an attempt.
    pub(super) fn join_as_leader(&self, decisions: &LocalDecisions) -> Result<()> {
        let Some(peers) = &self.storage.peers else { return Ok(()) };
        let rank = self.storage.config.rank;
        let writer = self.storage.nonce;
        decisions.claim(&[Claim { rank, writer, node: &peers.network.me() }]).map(drop)
    }

    /// What other nodes learn about this rank while its trainer is alive.
    pub(crate) fn as_live_leader(&self) -> impl Iterator<Item = LiveLeader> + use<> {
        // Read this first, because it is cleared after the attempt has begun to run.
        let is_starting = self.storage.is_starting.load(Ordering::SeqCst);
        let running = self.running().filter(|(_, persister)| !persister.is_fenced());
        let running = running.filter(|_| self.storage.config.leads());
        let running = running.map(|(record, _)| LiveLeader::Running(record.attempt.number));
        running.into_iter().chain(is_starting.then_some(LiveLeader::Starting))
    }

    /// If this rank is the leader: sends the attempt record to every other agent, so that their ranks find
    /// the leader, and ranks of an older attempt stop. Returns once the live agents have it, because
    /// until then they would acknowledge the replicas of an older attempt.
    pub(super) fn announce(&self, record: &AttemptRecord) -> Result<()> {
        let peers = self.storage.peers.clone().filter(|_| self.storage.config.leads());
        let Some(peers) = peers else { return Ok(()) };
        let own = [&*self.storage.ram, &*self.storage.disk];
        let mut stored =
            own.into_iter().filter_map(|tier| attempt::read(&[tier], record.attempt.number).ok());
        let bytes = stored.find(|(stored, _)| stored == record).map(|(_, bytes)| bytes);
        let bytes = bytes.map_or_else(|| record.encode(), Ok)?;
        let lead = Ask::Lead(wire::Lead { record: bytes.clone(), relay: None });
        let led =
            LeaderInfo { node: peers.network.me(), relay: None, record: record.clone(), bytes };
        peers.cluster.lead(&peers.location, led);
        let context = self.storage.context.clone();
        let leading = Arc::downgrade(&self.leading());
        let ram = self.storage.ram.clone();
        let disk = self.storage.disk.clone();
        let ours = record.attempt;
        let is_set_aside = move || match attempt::read(&[&*ram, &*disk], ours.number) {
            Ok((stored, _)) => stored.attempt != ours,
            Err(e) => e.is_not_found(),
        };
        let (first_round, has_ended) = mpsc::channel();
        thread::spawn("tierkeep-announce", move || {
            keep_announcing(&peers, &lead, &context, &leading, is_set_aside, first_round);
        })?;
        if ours.number > 1 {
            let _ = has_ended.recv_timeout(ANNOUNCED_WITHIN); // Late agents get it later.
        }
        Ok(())
    }

    /// If this rank is the leader: shows in the bucket that the job is alive, until its start ends.
    pub(super) fn lease_bucket(&self, record: &AttemptRecord) -> Result<()> {
        let mut held = locked(&self.bucket_lease);
        if let Some(bucket) = &self.storage.bucket
            && self.storage.config.leads()
            && !self.has_ended.load(Ordering::Acquire)
        {
            *held = Some(BucketLease::hold(bucket.clone(), record.attempt)?);
        }
        Ok(())
    }

    /// The attempt records that a rank on another node needs.
    pub(crate) fn stored_records(&self) -> Result<Arc<StoredRecords>> {
        let leading = self.leading();
        let mut known = locked(&leading.records);
        if let Some(records) = &*known {
            return Ok(records.clone());
        }
        let tiers = [&*self.storage.disk, &*self.storage.ram];
        Ok(known.insert(Arc::new(StoredRecords::load(&tiers)?)).clone())
    }

    /// The saving ranks of each node, and its parity group. Without nodes until all of them have joined.
    /// Then it is stored here, so that the next start does not wait for the nodes of an older one.
    pub(crate) fn roster(&self, attempt: u32, decisions: &LocalDecisions) -> Result<wire::Ranks> {
        let config = &self.storage.config;
        let leading = self.leading();
        let mut known = locked(&leading.roster);
        if let Some(roster) = &*known {
            return Ok(roster.clone());
        }
        // If the journal of claims was lost, this agent will never know all ranks.
        let size = match config.redundancy {
            Redundancy::Xor { nodes } if decisions.has_joined(config.rank)? => Some(nodes as usize),
            _ => None,
        };
        let mut roster = wire::Ranks { has_parity: size.is_some(), ..Default::default() };
        let mut nodes = BTreeMap::<String, Vec<u32>>::new();
        if decisions.joined()? >= config.savers.len() {
            decisions.each_claim(|claim| {
                if config.savers.binary_search(&claim.rank).is_ok() {
                    nodes.entry(claim.node.into()).or_default().push(claim.rank);
                }
            })?;
        }
        if nodes.values().map(Vec::len).sum::<usize>() < config.savers.len() {
            return Ok(roster);
        }
        if roster.has_parity && nodes.len() < parity::NODES_MIN {
            let text = format!(
                "other nodes hold full copies in place of {}, because parity needs ranks on {} nodes or \
                 more",
                config.redundancy,
                parity::NODES_MIN
            );
            self.storage.event_log.warn("no_parity", None, text);
            roster.has_parity = false;
        }
        let storage = &self.storage;
        let replicas = self.storage.replicas();
        Roster::new(attempt, nodes.keys().cloned().collect(), replicas)
            .keep_in([&*storage.ram, &*storage.disk]);
        let groups = match size.zip(self.storage.peers.as_ref()) {
            Some((size, peers)) => parity::groups(&peers.network.nodes(), nodes.keys(), size),
            None => vec![0; nodes.len()],
        };
        let node =
            |((node, ranks), group)| wire::NodeRanks { node, ranks: numbers_text(ranks), group };
        roster.nodes = convert::nodes_bytes(nodes.into_iter().zip(groups).map(node).collect())?;
        Ok(known.insert(roster).clone())
    }
}

/// Sends `lead` once to each agent, for as long as the leader's trainer is alive. An agent that starts late
/// or was cut off gets it when it appears, because an older attempt may still be running there. A record
/// that was set aside is not sent again, because that would bring back an abandoned history.
fn keep_announcing(
    peers: &Peers,
    lead: &Ask,
    context: &SessionContext,
    leading: &Weak<Leading>,
    is_set_aside: impl Fn() -> bool,
    first_round: mpsc::Sender<()>,
) {
    let mut first_round = Some(first_round);
    let mut notified = BTreeSet::new();
    let mut nodes: Vec<String> = peers.others().into_iter().map(|node| node.name).collect();
    loop {
        for (node, answer) in nodes.iter().zip(peers.ask_each(&nodes, lead, ANSWER_WITHIN)) {
            match answer {
                Err(e) if e.kind() == ErrorKind::Unavailable => {
                    tracing::debug!(
                        "could not report the start of the job to {node}: {}",
                        e.chain()
                    );
                }
                _ => drop(notified.insert(node.clone())),
            }
        }
        drop(first_round.take());
        context.clock.pause(ANNOUNCE_AGAIN);
        let has_ended = |leading: Arc<Leading>| leading.has_ended.load(Ordering::Acquire);
        if context.check_closed().is_err() || leading.upgrade().is_none_or(has_ended) {
            return;
        }
        let members = peers.members();
        notified.retain(|node| members.alive.contains(node));
        nodes =
            members.neighbours().filter(|node| !notified.contains(*node)).map(Into::into).collect();
        if !nodes.is_empty() && is_set_aside() {
            return;
        }
    }
}
