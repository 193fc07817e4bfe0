//! Why a rank skips a step.

use std::fmt;

/// Begins the text of [`SkipReason::Outage`].
const OUTAGE: &str = "no RAM buffer is free during an outage: ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    /// All ranks have agreed to skip the step, for this reason.
    Agreed(String),
    /// A tier or a node is away, and this rank has decided by itself.
    Outage(String),
    /// The trainer cannot reach its agent.
    NoAgent,
}

impl SkipReason {
    /// The reason that another process has sent. The released messages have only its text.
    pub(crate) fn decode(text: &str) -> Self {
        match text.strip_prefix(OUTAGE) {
            Some(away) => Self::Outage(away.into()),
            None => Self::Agreed(text.into()),
        }
    }
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agreed(why) => f.write_str(why),
            Self::Outage(away) => write!(f, "{OUTAGE}{away}"),
            Self::NoAgent => f.write_str("the connection to this node's agent is down"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_of_an_agent_are_decoded_from_their_text() {
        for (reason, text) in [
            (SkipReason::Agreed("every slot is in use".into()), "every slot is in use"),
            (
                SkipReason::Outage("b is away".into()),
                "no RAM buffer is free during an outage: b is away",
            ),
        ] {
            assert_eq!(reason.to_string(), text);
            assert_eq!(SkipReason::decode(text), reason);
        }
    }
}
