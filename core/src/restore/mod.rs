//! Reads checkpoints: into tensors, and to inspect, verify, copy or delete them.
//!
//! This folder does not choose the checkpoint that a run resumes from: `catalog::resume_point` does.

mod cached;
pub(crate) mod cluster;
pub mod copy;
pub mod damage;
pub(crate) mod deleted;
pub mod differing;
pub mod fill;
pub(crate) mod find;
pub mod gather;
pub mod gc;
mod kept_for;
pub mod origin;
pub mod parts;
pub(crate) mod priority;
pub mod probe;
mod purpose;
pub mod reader;
pub(crate) mod removal;
pub(crate) mod reshard;
pub mod sender;
pub mod shard;
pub(crate) mod sources;
pub mod summary;
pub mod sweep;
mod upload;
pub mod verify;
pub(crate) mod view;
