//! The first messages on a connection of the [`Group`](super::group::Group), in which each side proves that
//! it has the run's [`JoinKey`], if either side requires that.

use std::io;

use serde::{Deserialize, Serialize};
use tierkeep::{
    Config,
    agent::client::{Agent, agent_of, has_used_peers},
    ids::Id,
};

use super::{connection::Connection, messages::warn};
use crate::service::join_key::{JoinKey, STORAGE_WITHIN};

#[derive(Serialize, Deserialize)]
struct Request {
    nonce: Id,
    key_id: Option<String>,
    needs_proof: bool,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Admitted,
    Challenge { nonce: Id, key_id: String, proof: String },
    Refused(String),
}

/// The outer error concerns only this connection, so the nodes try again. The inner one ends the start.
type Outcome<T> = io::Result<Result<T, String>>;

/// The key of the run in `config`.
pub(super) fn key_of(config: &Config) -> JoinKey {
    let mut key = JoinKey::new(config, false);
    // An installed agent has the credentials for the bucket, and itself decides who may use the run.
    if config.bucket.is_some()
        && (matches!(agent_of(config, None), Ok(Agent::At { .. })) || has_used_peers(config))
    {
        key.is_required = false;
    }
    key
}

/// On node 0: whether the other side may join as node `rank`.
pub(super) fn admit(other: &mut Connection, rank: u32, key: &mut JoinKey) -> Outcome<bool> {
    let request: Request = serde_json::from_str(&other.greeting()?)?;
    if key.is_required || request.needs_proof {
        let key_id = match key.id().filter(|id| request.key_id.as_ref() == Some(id)) {
            Some(id) => id,
            None => match key.offer() {
                Ok(id) => id,
                Err(e) => {
                    let _ = send(other, &Reply::Refused(e.chain())); // It may have stopped waiting.
                    if key.is_required && key.id().is_none() {
                        return Ok(Err(e.chain()));
                    }
                    warn(format_args!("node {rank} cannot join: {}", e.chain()));
                    return Ok(Ok(false));
                }
            },
        };
        let nonce = Id::random().map_err(io::Error::other)?;
        let [ours, theirs] = [0, rank].map(|node| statement(node, request.nonce, nonce));
        send(other, &Reply::Challenge { nonce, key_id, proof: key.proof(&ours) })?;
        if !key.is_proof(&theirs, &other.greeting()?) {
            let place = key.place();
            warn(format_args!("a process without access to {place} was refused as node {rank}"));
            return Ok(Ok(false));
        }
    }
    send(other, &Reply::Admitted).map(|()| Ok(true))
}

/// On the other nodes.
pub(super) fn enter(leader: &mut Connection, rank: u32, key: &mut JoinKey) -> Outcome<()> {
    let own = Id::random().map_err(io::Error::other)?;
    send(leader, &Request { nonce: own, key_id: key.id(), needs_proof: key.is_required })?;
    let reply = leader.receive_within(2 * STORAGE_WITHIN)?;
    let unproven = format!("node 0 has not proved that it has access to {}", key.place());
    let (nonce, key_id, proof) = match serde_json::from_str(&reply)? {
        Reply::Challenge { nonce, key_id, proof } => (nonce, key_id, proof),
        Reply::Admitted if key.is_required => return Ok(Err(unproven)),
        Reply::Admitted => return Ok(Ok(())),
        Reply::Refused(why) => return Ok(Err(format!("node 0 {}", crate::text::safe(&why)))),
    };
    if let Err(e) = key.fetch(&key_id) {
        let _ = leader.send(""); // Only lets node 0 log the refusal.
        return Ok(Err(e.chain()));
    }
    if !key.is_proof(&statement(0, own, nonce), &proof) {
        return Ok(Err(unproven));
    }
    leader.send(&key.proof(&statement(rank, own, nonce)))?;
    // Node 0 has closed the connection if the storage was slow.
    leader.greeting().map(|_| Ok(()))
}

/// What `node` signs.
fn statement(node: u32, follower_nonce: Id, leader_nonce: Id) -> String {
    format!("node {node} {follower_nonce} {leader_nonce}")
}

fn send(to: &mut Connection, message: &impl Serialize) -> io::Result<()> {
    to.send(&serde_json::to_string(message)?)
}
