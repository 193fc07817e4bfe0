//! The integration tests of the command and the agent.
//!
//! They are modules of one executable, because each executable compiles `common` and links the whole
//! library again.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Tests use real processes and real time.
#![allow(clippy::print_stdout, clippy::print_stderr, unreachable_pub)]

mod cluster;
mod common;
mod export;
mod inspection;
mod maintenance;
mod mesh;
mod serving;
mod shutdown;
