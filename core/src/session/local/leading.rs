//! What the leader's session knows about the ranks on other nodes, and what it tells them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use tierkeep_proto::peer::{self as wire, request::Ask};

use super::LocalSession;
use crate::{
    catalog::{
        attempt::{AttemptRecord, StoredRecords},
        nodes::Roster,
    },
    cluster::{
        ANSWER_WITHIN, convert,
        decisions::{claims::Claim, local::LocalDecisions},
        inventory::numbers_text,
        parity,
        shared::LeaderInfo,
    },
    config::redundancy::Redundancy,
    error::{Context, Result},
    session::start::KnownReplicas,
    util::notify::locked,
};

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
        let (rank, writer) = (self.storage.config.rank, self.storage.nonce);
        decisions
            .claim(&[Claim { rank, writer, node: &peers.network.me(), is_older: false }])
            .map(drop)
    }

    /// Sends the attempt record to every other agent, so that their ranks find the leader. An agent
    /// that misses this message asks for the leader.
    pub(super) fn announce(&self, record: &AttemptRecord) -> Result<()> {
        let Some(peers) = self.storage.peers.clone() else { return Ok(()) };
        let bytes = convert::record_bytes(record)?;
        let lead = Ask::Lead(wire::Lead { record: bytes.clone(), relay: None });
        let led =
            LeaderInfo { node: peers.network.me(), relay: None, record: record.clone(), bytes };
        peers.cluster.lead(&peers.site, led);
        let tell = move || {
            let nodes: Vec<String> = peers.others().into_iter().map(|node| node.name).collect();
            for (node, told) in nodes.iter().zip(peers.ask_each(&nodes, &lead, ANSWER_WITHIN)) {
                if let Err(e) = told {
                    tracing::debug!(
                        "could not report the start of the job to {node}: {}",
                        e.chain()
                    );
                }
            }
        };
        let thread = std::thread::Builder::new().name("tierkeep-announce".into());
        thread.spawn(tell).map(drop).doing(|| "start a thread".into())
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
        let (config, leading) = (&self.storage.config, self.leading());
        let mut known = locked(&leading.roster);
        if let Some(roster) = &*known {
            return Ok(roster.clone());
        }
        // If an agent of release 0.1 began the attempt, this one will never know all ranks.
        let size = match config.redundancy {
            Redundancy::Xor { nodes } if decisions.has_joined(config.rank)? => Some(nodes as usize),
            _ => None,
        };
        let mut roster = wire::Ranks { has_parity: size.is_some(), ..Default::default() };
        let (mut nodes, mut has_older) = (BTreeMap::<String, Vec<u32>>::new(), false);
        if decisions.joined()? >= config.savers.len() {
            decisions.each_claim(|claim| {
                if config.savers.binary_search(&claim.rank).is_ok() {
                    nodes.entry(claim.node.into()).or_default().push(claim.rank);
                    has_older |= claim.is_older;
                }
            })?;
        }
        if nodes.values().map(Vec::len).sum::<usize>() < config.savers.len() {
            return Ok(roster);
        }
        if roster.has_parity && (has_older || nodes.len() < parity::NODES_MIN) {
            let why = match has_older {
                true => "some agents are too old for parity: upgrade them".into(),
                false => format!("parity needs ranks on {} nodes or more", parity::NODES_MIN),
            };
            let text = format!(
                "other nodes hold whole copies in place of {}, because {why}",
                config.redundancy
            );
            self.storage.observer.warn("no_parity", None, text);
            roster.has_parity = false;
        }
        let (storage, replicas) = (&self.storage, self.storage.replicas());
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
