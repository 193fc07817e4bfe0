//! Why a rank skips a step.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    /// All ranks have agreed to skip the step, for this reason.
    Agreed(String),
    /// A tier or a node is away, and this rank has decided by itself.
    Outage(String),
    /// The trainer cannot reach its agent.
    NoAgent,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agreed(why) => f.write_str(why),
            Self::Outage(away) => write!(f, "no RAM buffer is free during an outage: {away}"),
            Self::NoAgent => f.write_str("the connection to this node's agent is down"),
        }
    }
}
