//! The bodies of messages that travel as JSON. Like all messages, they only gain fields.

use serde::{Serialize, de::DeserializeOwned};
use tierkeep_proto::peer::reply::Answer;

use super::unexpected_answer;
use crate::error::{Error, Result};

pub(crate) fn encode(body: &impl Serialize) -> Result<String> {
    serde_json::to_string(body).map_err(|e| Error::invalid(format!("cannot encode a message: {e}")))
}

pub(crate) fn decode<T: DeserializeOwned>(body: impl AsRef<[u8]>) -> Result<T> {
    serde_json::from_slice(body.as_ref()).map_err(|e| {
        Error::unsupported(format!(
            "cannot decode a message ({e}): run the same version of tierkeep on all nodes"
        ))
    })
}

pub(crate) fn answer(body: &impl Serialize) -> Result<Answer> {
    encode(body).map(Answer::Json)
}

/// The body of an [`answer`] of `node`.
pub(crate) fn of_answer<T: DeserializeOwned>(node: &str, answer: Answer) -> Result<T> {
    let Answer::Json(body) = answer else { return Err(unexpected_answer(node)) };
    decode(&body)
}
