//! Which checkpoints of a run exist, which one a start resumes from, and which ones are deleted.
//!
//! This folder owns the records of a run: its starts (`attempt`) and their nodes (`nodes`), the seals of
//! checkpoints (`commit`), and metrics added after a save (`notes`). It does not own the bytes of
//! checkpoints: `restore` reads them and `persist` writes them.

pub(crate) mod after_stop;
pub mod attempt;
pub mod availability;
pub(crate) mod bucket_lease;
pub mod commit;
pub mod copies;
pub(crate) mod disk_replicas;
pub(crate) mod folder_owner;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod last_start;
pub(crate) mod nodes;
pub(crate) mod notes;
pub(crate) mod pointer;
pub(crate) mod resume;
pub mod resume_point;
pub mod retention;
pub(crate) mod run_owner;
pub(crate) mod seal_notes;
pub(crate) mod superseded;
pub mod survey;
pub mod timeline;
