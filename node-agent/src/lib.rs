//! The `tierkeep` command. It shows and maintains the checkpoints of a run, whether the job is running or
//! not. The `tierkeep` command of the Python wheel calls [`run`] too.
//!
//! arguments (`cli`) -> one command (`commands`) -> data to stdout, messages to stderr, an exit code
//!
//! The agent of a node runs in [`service`]. It finds other agents with [`cluster`], and exchanges messages
//! and chunks with them through [`mesh`].
//!
//! This crate owns the text, tables and JSON that people and programs read, and the export to file formats of
//! other tools. All decisions about checkpoints are in the core crate, `tierkeep`.

mod cli;
pub mod cluster;
mod commands;
mod context;
mod device_plugin;
mod doctor;
mod export;
mod run;
pub mod service;

mod exit;
pub mod identity;
mod kubernetes;
pub mod log;
pub mod mesh;
#[cfg(feature = "testing")]
pub mod parsers;
mod progress;
mod python_json;
mod text;
mod status_json;
mod preview;

use std::{
    ffi::OsString,
    io::{self, BufWriter, Write},
};

use clap::Parser;

use crate::{cli::Cli, exit::Failure};

/// Runs the command and returns its exit code. The first of `args` is the program's name.
#[must_use]
pub fn run(args: Vec<OsString>) -> i32 {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => {
            // clap prints help and version to stdout. An error here means that the reader has closed the
            // pipe.
            let _ = error.print();
            return error.exit_code();
        }
    };
    log::forward_warnings(|text| exit::print_line(&format!("tierkeep: warning: {text}")));
    let mut out = BufWriter::new(io::stdout().lock());
    let ended = commands::run(&cli, &mut out)
        .and_then(|code| out.flush().map(|()| code).map_err(Failure::from));
    match ended {
        Ok(code) => code,
        // The reader has closed the pipe because it needs no more, as in `tierkeep ls | head`.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => 0,
        Err(failure) => {
            // Print what the command found before the failure, because that data is valid.
            let _ = out.flush();
            failure.print()
        }
    }
}
