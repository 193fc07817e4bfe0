//! The network of a job's own agents. If it is split, as by a firewall, their requests go through the
//! run's shared folder or its bucket (`cluster::mailbox`), which is all that a job without agents needs.
//!
//! The leader's agent keeps the decisions either way. So the nodes need not agree on when a split begins or
//! ends, and each request may take another way than the one before.
//!
//! # Invariants
//!
//! - The network counts as split only while some node answers through the folder and not through the
//!   network. A node that answers neither way is lost.
//! - No shard goes through the mailbox, so a job has no new replicas during a split.
//! - Requests to a bucket cost money, so an agent looks there only while it misses a node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tierkeep_proto::peer::{self as wire, request::Ask};

use super::{
    ChunkSink, Chunks, Network, RunLocation, Ticket,
    mailbox::{Mailbox, POLL},
    placement::Node,
};
use crate::{
    error::{Error, Result},
    tier::Source,
    util::{
        clock::{Clock, SystemClock},
        notify::locked,
        thread,
    },
};

/// How often an agent looks for requests if there were none of late, and checks a suspect.
pub(crate) const ROUND: Duration = Duration::from_secs(1);
/// How long a check waits for the network, and for the folder.
const NETWORK_WITHIN: Duration = Duration::from_secs(2);
const FOLDER_WITHIN: Duration = Duration::from_secs(6);
/// The other side of a split asks at least this often.
const EXPECTED_FOR: Duration = Duration::from_secs(10);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Detour {
    network: Arc<dyn Network>,
    /// That of the running attempt.
    mailbox: Mutex<Option<Arc<Mailbox>>>,
    /// The nodes that the network has failed to reach, and when each was last checked in vain.
    suspects: Mutex<BTreeMap<String, Duration>>,
    is_split: AtomicBool,
    last_request: Mutex<Option<Duration>>,
}

impl Detour {
    pub(crate) fn new(network: Arc<dyn Network>) -> Self {
        let (mailbox, suspects, is_split, last_request) = Default::default();
        Self { network, mailbox, suspects, is_split, last_request }
    }

    /// Passes the requests in `mailbox` to `answer`, each on a thread of its own. Returns the time
    /// until the next call.
    pub(crate) fn serve(
        &self,
        mailbox: Mailbox,
        answer: impl Fn(wire::Request) -> wire::Reply + Clone + Send + 'static,
    ) -> Duration {
        let mailbox = {
            let mut current = locked(&self.mailbox);
            current.take_if(|current| current.dir != mailbox.dir);
            current.get_or_insert_with(|| Arc::new(mailbox)).clone()
        };
        if mailbox.is_in_bucket() && locked(&self.suspects).is_empty() {
            return ROUND;
        }
        let now = SystemClock.monotonic();
        for (id, request) in mailbox.requests(&self.me()).into_iter().filter(|it| fits(&it.1)) {
            *locked(&self.last_request) = Some(now);
            let mailbox = mailbox.clone();
            let answer = answer.clone();
            // After a failure, the sender asks again.
            let reply = move || drop(mailbox.reply(&id, &answer(request)));
            let _ = thread::spawn("tierkeep-reply", reply);
        }
        let is_expected = locked(&self.last_request).is_some_and(|last| now < last + EXPECTED_FOR);
        if is_expected { 2 * POLL } else { ROUND }
    }

    /// Finds out whether the network is split, by the first suspect that it still does not reach. `lost` are
    /// the nodes of the job that gossip misses.
    pub(crate) fn check(&self, location: &RunLocation, lost: Vec<String>) {
        let mut suspects = {
            let mut all = locked(&self.suspects);
            lost.into_iter().for_each(|node| _ = all.entry(node).or_default());
            Vec::from_iter(all.iter().map(|(node, checked)| (*checked, node.clone())))
        };
        suspects.sort();
        let ask = Some(Ask::WhoLeads(wire::WhoLeads {}));
        let request = wire::Request { from: self.me(), location: Some(location.wire()), ask };
        let is_cut_off = |node: &String| {
            let is_reached = self.nodes().iter().any(|alive| alive.name == *node)
                && self.network.ask(node, request.clone(), NETWORK_WITHIN).is_ok();
            locked(&self.suspects).retain(|other, _| other != node || !is_reached);
            !is_reached
        };
        let suspect = suspects.into_iter().map(|(_, node)| node).find(is_cut_off);
        let mailbox = locked(&self.mailbox).clone();
        let is_split = suspect.zip(mailbox).is_some_and(|(node, mailbox)| {
            let is_alive = mailbox.ask(&node, &request, FOLDER_WITHIN).is_ok();
            let checked = if is_alive { Duration::ZERO } else { SystemClock.monotonic() };
            locked(&self.suspects).insert(node.clone(), checked);
            if is_alive && !self.is_split() {
                SystemClock.pause(NETWORK_WITHIN); // Gossip may have yet to find a new agent.
                return is_cut_off(&node);
            }
            is_alive
        });
        self.is_split.store(is_split, Ordering::Release);
    }

    /// The mailbox, if `node` is on the other side of a split.
    fn way_to(&self, node: &str) -> Option<Arc<Mailbox>> {
        let is_cut_off = self.is_split() && locked(&self.suspects).contains_key(node);
        locked(&self.mailbox).clone().filter(|_| is_cut_off)
    }

    fn note<T>(&self, node: &str, result: Result<T>) -> Result<T> {
        result.inspect_err(|_| _ = locked(&self.suspects).entry(node.into()).or_default())
    }
}

/// Whether a job without agents would settle this through the folder too.
fn fits(request: &wire::Request) -> bool {
    use Ask::{Decide, Drain, EarlierProgress, Flush, News, Notice, Report, Roster, WhoLeads};
    matches!(
        request.ask,
        Some(
            Decide(_)
                | Drain(_)
                | EarlierProgress(_)
                | Flush(_)
                | News(_)
                | Notice(_)
                | Report(_)
                | Roster(_)
                | WhoLeads(_)
        )
    )
}

#[deny(clippy::missing_trait_methods)]
impl Network for Detour {
    fn ask(&self, node: &str, request: wire::Request, within: Duration) -> Result<wire::Reply> {
        match self.way_to(node) {
            Some(mailbox) if fits(&request) => mailbox.ask(node, &request, within),
            Some(_) => Err(Error::unavailable(format!("the network does not reach {node}"))),
            None => self.note(node, self.network.ask(node, request, within)),
        }
    }

    fn is_split(&self) -> bool {
        self.is_split.load(Ordering::Acquire)
    }

    fn may_be_cut_off(&self, node: &str) -> bool {
        // Without a shared folder, a stuck rank must not delay the restart by waiting for the check.
        let has_folder = locked(&self.mailbox).as_ref().is_some_and(|it| !it.is_in_bucket());
        has_folder && locked(&self.suspects).get(node).is_none_or(Duration::is_zero)
    }

    fn push(&self, to: &str, ticket: &Ticket, from: &dyn Source, all: &Chunks<'_>) -> Result<()> {
        self.note(to, self.network.push(to, ticket, from, all))
    }

    fn pull(&self, at: &str, ticket: &Ticket, to: &dyn ChunkSink, all: &Chunks<'_>) -> Result<()> {
        self.network.pull(at, ticket, to, all)
    }

    fn ask_all(&self, nodes: &[String], ask: &wire::Request) -> Option<Result<Vec<wire::Reply>>> {
        self.network.ask_all(nodes, ask)
    }
    fn me(&self) -> String {
        self.network.me()
    }
    fn nodes(&self) -> Vec<Node> {
        self.network.nodes()
    }
    fn is_settled(&self) -> bool {
        self.network.is_settled()
    }
    fn lost(&self) -> Vec<String> {
        self.network.lost()
    }
    fn leaving(&self) -> BTreeSet<String> {
        self.network.leaving()
    }
    fn certificate_expiry(&self) -> Option<u64> {
        self.network.certificate_expiry()
    }
    fn fan_out(&self) -> usize {
        self.network.fan_out()
    }
    fn pace(&self, bytes: u64) {
        self.network.pace(bytes);
    }
}
