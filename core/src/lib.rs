//! Checkpoints of a training state, in RAM, on disk, on other nodes and in a bucket.
//!
//! ```text
//! checkpointer   the public handle: save, wait, stop, close
//! agent          ranks that an agent owns for trainers in other processes
//! session        one rank of a run: its lock, its slots, how a start begins and ends
//! persist        saved shards on their way from RAM to disk, to other nodes and to the bucket
//! cluster        other nodes: decisions of all ranks, placement, replicas
//! restore        reading checkpoints: into tensors, to inspect, verify, copy or delete them
//! catalog        which checkpoints exist, which one is resumed, which are deleted
//! tier           places that keep files: RAM with its slots, disk, bucket
//! format         every file of a run, byte by byte
//! state          the tree of values and tensors, and copying their memory with checksums
//! util           files, locks, clocks, events, threads
//! ```
//!
//! Each imports only what stands below it (`scripts/tidy/imports.rs`). `ARCHITECTURE.md` follows one
//! save and one restore through them; `core/GUARANTEES.md` has the promises.

pub mod agent;
pub mod catalog;
pub mod checkpointer;
pub mod cluster;
pub mod config;
pub mod error;
pub mod format;
pub mod ids;
pub mod persist;
pub mod restore;
pub(crate) mod session;
pub mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tier;
pub mod util;

pub use crate::session::last_copies::store_last_step;
pub use crate::session::local::reclaim::{Freeing, free_memory};
pub use crate::{
    catalog::resume::{Fallback, Named, Request, Rollback, Target},
    checkpointer::{Checkpointer, SaveRequest},
    config::Config,
    error::{Error, ErrorKind, Hint, Result},
    persist::save::{Level, Save},
    restore::reader::Reader,
    state::State,
    tier::Tier,
};
