//! Checks whether a job that starts here would find an agent.

use std::os::unix::net::UnixStream;

use tierkeep::{
    agent::client::{Agent, NO_AGENT_ON_KUBERNETES, find_agent},
    config::token_file,
};

use super::{Finding, Level};

/// `None` if nothing suggests that the job expects an agent.
pub(super) fn check() -> Option<Finding> {
    let topic = "agent";
    let has_token = token_file().is_some();
    let found = match find_agent(None) {
        Err(e) => return Some(Finding::new(Level::Error, topic, e.chain())),
        Ok(Agent::At { socket, .. }) => match UnixStream::connect(&socket) {
            Ok(_) => {
                let found = format!("listens at {}", socket.display());
                return Some(Finding::new(Level::Ok, topic, found));
            }
            Err(e) => format!("none listens at {}: {e}", socket.display()),
        },
        Ok(Agent::None { .. }) if has_token => {
            "this pod has a token for an agent, but finds none".into()
        }
        Ok(Agent::None { .. } | Agent::Off) => return None,
    };
    let fix = if has_token {
        NO_AGENT_ON_KUBERNETES
    } else {
        "start it with `tierkeep agent`, or unset TIERKEEP_AGENT"
    };
    // People run doctor before they start the agent, so this is no error.
    Some(Finding::new(Level::Warning, topic, found).fix(fix))
}
