//! Encodes and decodes the messages that are newer than the protocol. Released messages cannot get new fields
//! or variants, so these travel inside old ones.
//!
//! | message | travels as | an older agent |
//! |---|---|---|
//! | [`Extension`] | a `Decide` with a reserved name | refuses it, or takes it for a decision |
//! | [`notice`], [`query`] | the record of a `Lead`, which all relays pass on | cannot read the record |
//! | [`trainer_request`] | a `List` of tier 1000 | refuses the tier |
//! | [`probe_leader`] | a `Join` of rank `u32::MAX` | answers like a newer one |
//! | [`one_slot_mark`] | step `u64::MAX` among the steps that an offer keeps | ignores the step |
//! | [`spare_mark`] | a step with its highest bit set, among the same | ignores the step |
//! | [`Sign`] | the name of a file that does not exist | ignores the name |
//!
//! # Invariants
//!
//! - The encodings never change, and no other module knows them.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tierkeep_proto::{
    peer::{self as wire, reply::Answer, request::Ask},
    trainer::{List, request::Call},
};

use super::Peers;
use crate::{
    error::{Error, ErrorKind},
    format::{paths::CheckpointKey, record},
    ids::{AttemptRef, Step},
};

const FLUSH: &str = "flush";
const DRAIN: &str = "drain";
const EARLIER: &str = "earlier-";
const ROOM: &str = "ram-room";
const HEALTH: &str = "health";
const DISK_REPLICAS: &str = "disk-replicas";
const FETCH_PARENT: &str = "fetch-parent";
const FETCH_PROGRESS: &str = "fetch-progress";
const QUERY: &[u8] = b"query ";
const TIER: i32 = 1000;

/// A request that is sent like a decision, but not recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Extension<'a> {
    /// Asks the leader of a job whose trainers are gone to write its newest step to disk.
    Flush,
    /// Asks the leader to choose the newest step for disk.
    Drain,
    /// Asks the leader how far the copies of this step of an earlier start are.
    EarlierProgress(u64),
    /// Asks for the bytes of the agent's RAM budget that the run can have.
    Room,
    /// Asks for the agent's part of a health check: of the run, or of what the text names.
    Health(Option<&'a str>),
    /// The text is JSON (`persist::disk_replicas`).
    DiskReplicas(&'a str),
    /// Asks from which node to fetch a shard (`shared_fetch`).
    FetchParent(&'a str),
    /// Asks how far the agent's own fetch of a shard is.
    FetchProgress(&'a str),
}

impl<'a> Extension<'a> {
    pub(crate) fn encode(self, attempt: Option<&AttemptRef>) -> Ask {
        let (name, text) = match self {
            Self::Flush => (FLUSH.into(), None),
            Self::Drain => (DRAIN.into(), None),
            Self::EarlierProgress(step) => (format!("{EARLIER}{step}"), None),
            Self::Room => (ROOM.into(), None),
            Self::Health(text) => (HEALTH.into(), text),
            Self::DiskReplicas(text) => (DISK_REPLICAS.into(), Some(text)),
            Self::FetchParent(text) => (FETCH_PARENT.into(), Some(text)),
            Self::FetchProgress(text) => (FETCH_PROGRESS.into(), Some(text)),
        };
        let attempt = attempt.map(AttemptRef::dir).unwrap_or_default();
        Ask::Decide(wire::Decide { attempt, name, text: text.map(String::from), remove: false })
    }

    /// `None` for a real decision.
    pub(crate) fn decode(decide: &'a wire::Decide) -> Option<Self> {
        Some(match decide.name.as_str() {
            FLUSH => Self::Flush,
            DRAIN => Self::Drain,
            ROOM => Self::Room,
            HEALTH => Self::Health(decide.text.as_deref()),
            DISK_REPLICAS if decide.attempt.is_empty() => Self::DiskReplicas(decide.text.as_ref()?),
            FETCH_PARENT => Self::FetchParent(decide.text()),
            FETCH_PROGRESS => Self::FetchProgress(decide.text()),
            name => Self::EarlierProgress(name.strip_prefix(EARLIER)?.parse().ok()?),
        })
    }

    /// Whether the limits for the text of a decision do not apply.
    pub(crate) fn has_free_text(self) -> bool {
        matches!(self, Self::DiskReplicas(_) | Self::FetchParent(_) | Self::FetchProgress(_))
    }
}

/// The answer to an [`Extension`], a [`query`] or a decision.
pub(crate) fn text_answer(text: Option<String>) -> Answer {
    Answer::Decided(wire::Decided { text })
}

/// What an older agent has refused because it does not know it. Only the text of its error shows that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsupported {
    /// It took the request for a decision, and found no leader or too long a text.
    Extension,
    /// It took the query for an attempt record.
    Query,
}

impl Unsupported {
    pub(crate) fn of(error: &Error) -> Option<Self> {
        let why = error.chain();
        match error.kind() {
            ErrorKind::Corrupt if why.contains("from the other side") => Some(Self::Query),
            ErrorKind::NotFound if why.starts_with("the leader of ") => Some(Self::Extension),
            _ => why.ends_with("is no decision").then_some(Self::Extension),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    notice: T,
}

pub(super) fn notice(notice: impl Serialize) -> Option<Ask> {
    let body = serde_json::to_vec(&Envelope { format: record::FORMAT, notice }).ok()?;
    Some(Ask::Lead(wire::Lead { record: record::seal(&body), relay: None }))
}

/// `None` if the request has an attempt record.
pub(crate) fn notice_in<T: DeserializeOwned>(lead: &wire::Lead) -> Option<T> {
    record::open::<Envelope<T>>(&lead.record, "a notice").ok().map(|envelope| envelope.notice)
}

pub(crate) fn query(json: &str) -> Ask {
    Ask::Lead(wire::Lead { record: [QUERY, json.as_bytes()].concat(), relay: None })
}

pub(crate) fn query_in(ask: &Ask) -> Option<&[u8]> {
    let Ask::Lead(lead) = ask else { return None };
    lead.record.strip_prefix(QUERY)
}

/// A request of `session::extension`, from a trainer to its agent.
pub(crate) fn trainer_request(json: String) -> Call {
    Call::List(List { tier: TIER, dir: json })
}

pub(crate) fn trainer_request_in(list: &List) -> Option<&str> {
    (list.tier == TIER).then_some(&list.dir)
}

/// Whether the trainer that leads `attempt` on `node` still runs. Agents of all releases check that first
/// when a rank asks to join, and only then refuse a rank that no job has.
pub(crate) fn probe_leader(peers: &Peers, node: &str, attempt: &AttemptRef) -> bool {
    let attempt = attempt.dir();
    let nonce = vec![0; 16];
    let join = wire::Join { attempt, rank: u32::MAX, nonce, known: String::new() };
    peers.ask(node, Ask::Join(join)).is_err_and(|e| e.kind() == ErrorKind::Invalid)
}

/// In the `keep` list of an offer of `key`, this asks the holder to use as few slots as the list allows.
pub(crate) fn one_slot_mark(key: &CheckpointKey) -> CheckpointKey {
    CheckpointKey { step: Step(u64::MAX), ..key.clone() }
}

/// In the `keep` list of an offer, this asks the holder to keep `key` if it has memory to spare.
pub(crate) fn spare_mark(key: &CheckpointKey) -> CheckpointKey {
    CheckpointKey { step: Step(key.step.0 | 1 << 63), ..key.clone() }
}

/// A fact about a run that an agent lists among the files of its inventory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sign {
    /// The run's directory was deleted on the node.
    Deleted,
    /// Its records were deleted on the node. The value is the last attempt that the node took part in.
    DeletedAfter,
    /// No rank of the run has a live trainer on the node.
    NoTrainer,
    /// One has. Older agents do not list this.
    Trainer,
    /// A live leader is on the node. The value is the number of its attempt, or 0 while it starts.
    Leads,
    /// The value is what only a reader needs, as JSON.
    Details,
}

impl Sign {
    /// The file's name. The value follows it, if there is one.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Deleted => "_roster/deleted",
            Self::DeletedAfter => "_roster/deleted-after-",
            Self::NoTrainer => "_roster/no-trainer",
            Self::Trainer => "_roster/trainer",
            Self::Leads => "_roster/leads-",
            Self::Details => "_details/",
        }
    }

    pub(crate) fn with(self, value: impl std::fmt::Display) -> String {
        format!("{}{value}", self.name())
    }
}
