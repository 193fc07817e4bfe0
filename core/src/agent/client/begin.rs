//! Asks the agent to begin an attempt, in the form that its release knows.

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    FETCH,
    connection::{AgentConnection, unexpected_answer},
};
use crate::{
    agent::protocol::{convert, query::encode},
    catalog::{attempt::AttemptRecord, resume::Request},
    cluster::extension::trainer_request,
    config::Config,
    error::{ErrorKind, Result},
    session::extension::StartRequest,
};

pub(super) fn ask(
    connection: &AgentConnection,
    config: &Config,
    request: Request,
) -> Result<(wire::Begun, AttemptRecord)> {
    // The agent has shorter deadlines of its own, except when it fetches the shard from other nodes.
    let away = config.attempt_wait;
    let ask = |call| connection.ask_long(call, away + FETCH, away);
    let ask_newer = |it: StartRequest| ask(trainer_request(encode(&it)?));
    let is_newer = match ask_newer(StartRequest::CanBegin) {
        Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e),
        answer => answer.is_ok(),
    };
    let answer = if is_newer {
        ask_newer(StartRequest::Begin(request))
    } else {
        ask(Call::Begin(convert::begin(request)))
    };
    let (Answer::Begun(begun), _) = answer? else { return Err(unexpected_answer("Begin")) };
    let record = convert::record_of(&begun.record)?;
    Ok((begun, record))
}
