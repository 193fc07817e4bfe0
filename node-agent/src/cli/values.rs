//! Types and parsers for the values of flags.

use std::{path::PathBuf, time::Duration};

use clap::builder::{PathBufValueParser, TypedValueParser};

/// For every path except that of a run or a tier, which the core parses.
pub(super) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(tierkeep::tier::object::address::parse)
}

/// Parses every duration of a flag, a variable or the agent's file.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
    const YEAR: Duration = Duration::from_hours(366 * 24);
    let time = humantime::parse_duration(text.trim())
        .map_err(|e| format!("{e}: give a time such as 30s or 500ms"))?;
    if text.contains('M') {
        let why = format!("the M in {text} means months: write min or months");
        if time > YEAR {
            return Err(why);
        }
        crate::exit::print_line(&format!("warning: {why}"));
    }
    Ok(time)
}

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
    Native,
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
