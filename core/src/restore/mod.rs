//! Reads checkpoints: into tensors, and to inspect, verify, copy or delete them.
//!
//! This folder does not choose the checkpoint that a run resumes from: `catalog::resume_point` does.

mod cached;
pub(crate) mod cluster;
pub mod copy;
#[doc(hidden)]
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
pub mod reshard;
pub mod shard;
pub mod similar;
pub(crate) mod sources;
pub mod verify;
pub(crate) mod view;

// Names that release 0.1 exported.
#[doc(hidden)]
pub use self::copy as copy_out;
#[doc(hidden)]
pub mod read {
    pub use super::shard::{ReadReport, ShardReader as Restorable};
}
#[doc(hidden)]
pub mod reading {
    pub use super::fill::ShardRestore as Reading;
}
#[doc(hidden)]
pub mod decide {
    pub use crate::catalog::resume_point::*;
    pub use crate::catalog::resume_point::{ResumePoint as Decision, ResumeRequest as Wish};
}
#[doc(hidden)]
pub mod survey {
    pub use crate::catalog::{
        availability::{Availability as Reach, CheckpointReport as Look, *},
        copies::*,
        survey::{CheckpointListing as Found, *},
    };
}
