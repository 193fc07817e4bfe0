//! Answers the requests of `session::extension`.

use tierkeep_proto::trainer::{self as wire, reply::Answer};

use super::{connection::AnswerResult, rank::HostedRank};
use crate::{
    agent::protocol::query::{decode, encode},
    session::{RunningAttempt, extension::Request, local::LocalAttempt},
};

pub(super) fn answer(hosted: &HostedRank, attempt: &LocalAttempt, request: &str) -> AnswerResult {
    let request = decode(request.as_bytes())?;
    if let Request::Promote { step } = request {
        // After a restart, this agent follows only the saves that were open.
        if hosted.save(step).is_none() {
            hosted.session.resume_waiting(&hosted.follow_save(step), &attempt.persister)?;
        }
        attempt.request(request)?;
        let save = hosted.save(step).map(|save| save.reached());
        return Ok((Answer::Published(wire::Published { save }), Vec::new()));
    }
    let reply = attempt.request(request)?;
    let text = encode(&reply)?;
    Ok((Answer::Text(wire::Text { text }), reply.file.into_iter().map(Into::into).collect()))
}
