//! `tierkeep run` and `tierkeep put`: checkpoints from the folder of a trainer that does not know tierkeep.
//!
//! Each node is one rank of an ordinary run, and its files of a step are its shard. This module decides when
//! files are a finished step. Commit, replicas, disk, bucket, retention and the resume point are the core's.
//! Without `--folder` the trainer saves its own steps, and `attach` shares only `child`, `restarts` and
//! `others`.
//!
//! # Invariants
//!
//! - A step is saved only on evidence that it is finished: its marker exists, every node has its part, and
//!   no file is open for writing or truncated (`finished`).
//! - Whatever else the folder has is stored, or logged as left out (`others`).
//! - No node publishes its shard unless the files of all nodes were the same before and after they were
//!   read (`rank`).
//! - No file of the user is deleted or overwritten. What is in the way is moved aside (`unpack`). Only
//!   `--replicator` deletes old steps (`replicator`).
//! - No link in a step is followed, and no name in a checkpoint leads out of the folder (`shard`).
//! - Before the command starts, any failure ends the job on all nodes. Afterwards no failure of tierkeep
//!   ends the command. If the newest step or another result could not be stored, the exit code is never 0
//!   (`supervise`).

mod supervise;
mod attach;
mod restarts;
mod other_nodes;
mod slurm;
mod hang;
mod last_copies;
mod results;
mod last_model;
mod manual;
mod prepare;
mod rollback;
mod unmarked;
mod watch;
mod replicator;
mod unsaved;
mod child;

mod rank;
mod schedule;
mod admission;
mod agents;
mod connection;
mod group;
mod handshake;
mod launcher;

mod others;
mod unpack;
mod shard;
mod layout;
mod finished;
mod metrics;
mod listing;
mod formats;
mod messages;

pub(crate) use self::{
    attach::run_attached,
    manual::{put, restore_files},
    others::{
        copy_other_files, has_other_files, record_reset, restore_other_files, verify_other_files,
    },
    rank::configure,
    shard::has_files,
    supervise::run_with_folder,
};
