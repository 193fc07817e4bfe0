//! `tierkeep._tierkeep`: the list of everything that Python can use of the core. People import the
//! package `tierkeep`, which wraps it.
//!
//! # Invariants
//!
//! Free-threaded Python runs this module without a GIL, so:
//!
//! - Every class is frozen, and keeps its mutable state behind a lock or in atomics.
//! - A dict of the user is copied, or iterated in a critical section.

mod errors;
mod log;
mod wait;
mod address;
mod glance;
mod types;
mod tree;
mod untree;
mod guard;
mod device;
mod cuda;
mod save;
mod events;
mod settings;
mod handle;
mod found;
mod reader;
mod sums;
mod gathered;
mod compare;
mod places;
mod nodes;
mod folder;
mod process;
mod envelope;
mod command;
mod join_key;

use pyo3::prelude::*;

#[pymodule(gil_used = false)]
mod _tierkeep {
    use pyo3::types::PyModuleMethods as _;

    #[pymodule_export]
    use super::{
        command::command,
        compare::{are_disjoint, differing_tensors, match_plain},
        envelope::{KeyPair, encrypt},
        errors::{repeat_notice, rollback_steps, spell_go_back},
        events::Events,
        folder::{choose_folder, may_fall_back, view_folder},
        found::Found,
        gathered::Gathered,
        handle::{Handle, no_counters},
        join_key::JoinKey,
        log::flush_log,
        nodes::{
            agent_peers, check_bucket, is_local_folder, job_certificate, memory_left, node_facts,
            ram_limit, ram_room,
        },
        places::{
            folder_of, is_supported, is_url, parse_address, parse_boolean, parse_local, parse_path,
            remove_rehearsal, remove_run, size_in_bytes, size_in_words,
        },
        process::{
            end_by_signal, fail_at_exit, force_kernel, ignore_signal_unless_from, report_sigterm,
        },
        reader::Reader,
        save::{Progress, Save},
        settings::{reader_for, settings_for},
        sums::sums_of_words,
        tree::{describe, encode_tree, join_path, list_leaves, path_matches, split_path},
        types::{ml_dtypes, numpy_dtypes, torch_dtypes},
        untree::{decode_tree, plain_values},
        wait::slices_waited,
    };

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        super::log::start();
        module.add("__version__", env!("CARGO_PKG_VERSION"))
    }
}
