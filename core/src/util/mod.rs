//! Helpers that know nothing about checkpoints: files, locks, clocks, events, threads.

#[doc(hidden)]
pub mod backoff;
pub mod buffer;
pub(crate) mod meter;
#[doc(hidden)]
pub mod cgroup;
pub mod clock;
pub(crate) mod env;
pub mod events;
pub(crate) mod failed_saves;
pub(crate) mod failures;
pub mod fds;
pub(crate) mod file_server;
pub mod files;
pub(crate) mod free_name;
pub mod glob;
pub(crate) mod huge_pages;
pub mod lock;
#[doc(hidden)]
pub mod mount;
pub(crate) mod mount_table;
pub mod notify;
pub(crate) mod parallel;
#[doc(hidden)]
pub mod parse;
pub(crate) mod random;
pub(crate) mod recent;
pub(crate) mod share;
pub(crate) mod sigbus;
#[doc(hidden)]
pub mod size;
pub(crate) mod sys;
pub mod text;
pub(crate) mod umask;
pub(crate) mod user_dir;
