//! The setting for what other nodes hold of a rank's shards.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use crate::error::{Error, Result};

/// The sizes of a parity group. Parity over two nodes is a whole copy.
pub(crate) const GROUP_SIZES: RangeInclusive<u32> = 3..=32;

/// What other nodes hold, so that a checkpoint survives the loss of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Redundancy {
    /// `copies`: whole replicas, as many as `replicas` says.
    #[default]
    Copies,
    /// `xor:8`: parity. It takes less RAM, and each group can lose one node.
    Xor {
        /// The number of nodes in a group.
        nodes: u32,
    },
}

impl Redundancy {
    pub(super) fn check(self, replicas: Option<u32>) -> Result<()> {
        let wrong = match (self, replicas.unwrap_or(1)) {
            (Self::Copies, _) => return Ok(()),
            (Self::Xor { nodes }, _) if !GROUP_SIZES.contains(&nodes) => {
                format!(
                    "a parity group must have {} to {} nodes",
                    GROUP_SIZES.start(),
                    GROUP_SIZES.end()
                )
            }
            (_, 1) => return Ok(()),
            (_, replicas) => {
                format!("parity takes the place of one replica: leave out replicas = {replicas}")
            }
        };
        Err(Error::invalid(format!("redundancy = \"{self}\": {wrong}")))
    }
}

impl FromStr for Redundancy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.strip_prefix("xor:").map(str::parse) {
            None if text == "copies" => Ok(Self::Copies),
            Some(Ok(nodes)) => Ok(Self::Xor { nodes }),
            _ => Err(Error::invalid(format!(
                "redundancy = {text:?}: it must be \"copies\", or give the number of nodes in a \
                 parity group, as in \"xor:8\""
            ))),
        }
    }
}

impl fmt::Display for Redundancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Copies => f.write_str("copies"),
            Self::Xor { nodes } => write!(f, "xor:{nodes}"),
        }
    }
}
