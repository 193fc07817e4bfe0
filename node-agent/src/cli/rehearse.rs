//! The arguments of `tierkeep rehearse`.

use std::{ffi::OsString, num::NonZeroU64, path::PathBuf, time::Duration};

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Rehearse {
    /// The command that starts the training script on this machine
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
    /// Test the resume from this step. If the script does not save this step, the next saved step is used
    /// [default: an early step]
    #[arg(long, value_name = "STEP")]
    pub(crate) at: Option<NonZeroU64>,
    /// How many steps to compare after the resume [default: 5, or enough to include the end of the epoch if
    /// epochs are short]
    #[arg(long, value_name = "N")]
    pub(crate) steps: Option<NonZeroU64>,
    /// Leave a value out of the comparison because it is expected to differ, such as a timing. PATTERN
    /// matches a path in the saved state, as in 'stats/seconds', or the name of a variable in your script
    #[arg(long, value_name = "PATTERN")]
    pub(crate) ignore: Vec<String>,
    /// Give up if the script reaches no new step for this long
    #[arg(long, value_name = "TIME", default_value = "5min", value_parser = super::time)]
    pub(crate) timeout: Duration,
    /// Show the script's output, on stderr
    #[arg(long)]
    pub(crate) verbose: bool,
    /// From the Python package: the file in which it expects these arguments
    #[arg(long, hide = true)]
    pub(crate) python_task: Option<PathBuf>,
}
