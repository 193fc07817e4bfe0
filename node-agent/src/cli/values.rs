//! Arguments of `export` and `agent self-test`.

use std::path::PathBuf;

/// What floats can be written as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Float {
    Bf16,
    F16,
    F32,
}

/// The tools whose checkpoints are folders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum StateFormat {
    Dcp,
    Trainer,
    Orbax,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SelfTest {
    /// A run that does not exist yet
    pub(crate) run: PathBuf,
    /// The agent's socket
    #[arg(long, value_name = "PATH")]
    pub(crate) socket: PathBuf,
    /// The index of this pod
    #[arg(long, value_name = "N")]
    pub(crate) index: u32,
    /// The number of pods
    #[arg(long, value_name = "N")]
    pub(crate) pods: u32,
}
