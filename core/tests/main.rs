//! The integration tests of the core.
//!
//! They are modules of one executable, because each executable compiles `common` and links the whole
//! library again.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Tests use real processes and real time.
#![allow(clippy::print_stdout, clippy::print_stderr, unreachable_pub)]

mod agent;
mod bad_input;
mod best;
mod bit_flips;
mod common;
mod crash;
mod deleted_steps;
mod device;
mod edge_cases;
mod guarantees;
mod kill;
mod model;
mod peers;
mod races;
mod ranks;
mod replicas;
mod reshard;
mod run_paths;
mod savers;
mod shared_folder;
mod slow;
mod slow_storage;
mod tenants;
mod tiers;
