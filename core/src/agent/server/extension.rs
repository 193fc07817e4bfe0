//! Answers the requests of `session::extension`.

use tierkeep_proto::trainer::{self as wire, reply::Answer};

use super::connection::AnswerResult;
use crate::{
    agent::protocol::query::{decode, encode},
    session::RunningAttempt,
};

pub(super) fn answer(attempt: &dyn RunningAttempt, request: &str) -> AnswerResult {
    let reply = attempt.request(decode(request.as_bytes())?)?;
    let text = encode(&reply)?;
    Ok((Answer::Text(wire::Text { text }), reply.file.into_iter().map(Into::into).collect()))
}
