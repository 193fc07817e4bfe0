//! Every path that release 0.1 had: programs that use them still compile.
#![allow(deprecated, unused_imports)] // That is what this file is about.

use tierkeep::{Error, ErrorKind, Hint, Result};

mod agree {
    use tierkeep::agree::{Agreements, InRam, Lane, Saving};
}
mod attempt {
    use tierkeep::attempt::{
        AttemptRecord, Attempts, Lineage, Parent, claim, create, is_claimed, is_claimed_by, join,
    };
}
mod begin {
    use tierkeep::begin::Begin;
}
mod bucket {
    use tierkeep::bucket::Bucket;
}
mod checkpointer {
    use tierkeep::checkpointer::{Checkpointer, Interrupted, SaveRequest};
}
mod chunk {
    use tierkeep::chunk::{CHUNK_BYTES, CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, chunk_count, chunk_len};
}
mod clock {
    use tierkeep::clock::{Clock, Deadline, SharedClock, SystemClock};
}
mod codec {
    use tierkeep::codec::{Part, Scratch, compress, decompress, parts_of};
}
mod commit {
    use tierkeep::commit::{
        Complete, Gathered, Listing, Sealed, gather, publish_shard, read_manifest, read_seal,
    };
}
mod config {
    use tierkeep::config::{Config, default_ram_root, nearest_saver, ram_bytes_max, ram_dir};
}
mod error {
    use tierkeep::error::{Error, ErrorKind, Hint, Hinted, Result};
}
mod glob {
    use tierkeep::glob::{covers, matches};
}
mod host {
    use tierkeep::host::{
        Drained, Held, Host, Identify, NAMESPACE, Outgoing, PeersView, Prefetched, RankPrefetched,
        RankView, RunAcross, Settings, Tenancy, Tenant, ToBucket, UID,
    };
}
mod link {
    use tierkeep::link::{Agent, default_sockets, find_agent, token_file};
}
mod manifest {
    use tierkeep::manifest::{
        Fragment, Identity, Meta, Parts, PayloadInfo, RANKS_MAX, ShardManifest, TensorEntry,
        combine, decode, encode,
    };
}
mod manifest_replicated {
    use tierkeep::manifest::replicated::{Replica, Replicated, differences};
}
mod names {
    use tierkeep::names::{
        ATTEMPTS, AttemptDir, AttemptRef, BAD, CheckpointKey, Id, Rank, SEAL, Step, TOMBSTONE,
        WHOLE, attempt_file, check_run_name, manifest_name, packed_name, parse_attempt_file,
        parse_manifest_name, parse_payload_name, parse_step_dir, payload_name, step_dir,
    };
}
mod observe {
    use tierkeep::observe::{Counters, Event, Observer, Severity};
}
mod ownership {
    use tierkeep::ownership::{Ownership, is_held};
}
mod packed {
    use tierkeep::packed::Stored;
}
mod passing {
    use tierkeep::passing::{FDS_MAX, receive, send};
}
mod peers {
    use tierkeep::peers::{Arriving, Broken, Chunks, Flow, Incoming, Landing, Network, Ticket};
}
mod placement {
    use tierkeep::placement::{Lack, Node, Placement, Shard, place};
}
mod probe {
    use tierkeep::probe::{DISK_BYTES, Disk, Filesystem, Ram, disk, filesystem, ram};
}
mod probe_bucket {
    use tierkeep::probe::bucket::{BUCKET_BYTES, Bucket, bucket};
}
mod reader {
    use tierkeep::reader::{Overview, Reader, StepInfo};
}
mod restore_copy_out {
    use tierkeep::restore::copy_out::{Copied, copy_out};
}
mod restore_decide {
    use tierkeep::restore::decide::{Decision, Wish, decide, lineage_of};
}
mod restore_parts {
    use tierkeep::restore::parts::Wanted;
}
mod restore_read {
    use tierkeep::restore::read::{ReadReport, Restorable};
}
mod restore_reading {
    use tierkeep::restore::reading::Reading;
}
mod restore_reshard {
    use tierkeep::restore::reshard::{Catalog, cover};
}
mod restore_survey {
    use tierkeep::restore::survey::{
        BadCopy, Found, Look, Reach, ShardCopy, ShardLook, bad_mark_name, bad_marks, copies, look,
        reach, survey,
    };
}
mod retain {
    use tierkeep::retain::{
        Collected, Grace, Known, Policy, Saved, Victim, collect, drop_shard, learn_times, pin,
        pins, plan, unpin,
    };
}
mod save {
    use tierkeep::save::{Level, Progress, Save};
}
mod signal {
    use tierkeep::signal::Signal;
}
mod snapshot {
    use tierkeep::snapshot::Snapshot;
}
mod snapshot_arena {
    use tierkeep::snapshot::arena::{Arena, Filling, Memory};
}
mod snapshot_budget {
    use tierkeep::snapshot::budget::{Budget, human};
}
mod snapshot_copy {
    use tierkeep::snapshot::copy::{
        Excerpt, Memory, Part, Piece, Plan, Sums, capture, capture_chunks, capture_now,
        capture_rest, restore, restore_chunk, restore_passing, threads_for, whole,
    };
}
mod snapshot_device {
    use tierkeep::snapshot::device::{Bring, Landing, Pin, Placement};
}
mod snapshot_layout {
    use tierkeep::snapshot::layout::Layout;
}
mod snapshot_map {
    use tierkeep::snapshot::map::SlotMap;
}
mod snapshot_slot {
    use tierkeep::snapshot::slot::{Slot, SlotPayload};
}
mod snapshot_strided {
    use tierkeep::snapshot::strided::{Address, Strided};
}
mod state {
    use tierkeep::state::{Memory, State, Tensor, TensorSpec};
}
mod state_boxes {
    use tierkeep::state::boxes::{Region, Runs, box_name, name_of_all, path_of};
}
mod state_dtype {
    use tierkeep::state::dtype::Dtype;
}
mod state_path {
    use tierkeep::state::path::{Key, join, split};
}
mod state_replicas {
    use tierkeep::state::replicas::{Rule, Share, share, unused};
}
mod state_value {
    use tierkeep::state::value::{
        BigInt, DecodeError, DecodeProblem, EncodeError, EncodeProblem, JSON_LEVELS_AROUND_MAX,
        Lib, SurrogateStr, TensorRef, VALUE_BYTES_MAX, VALUE_DEPTH_MAX, Value, Whole,
    };
}
mod testing_contract {
    use tierkeep::testing::contract::{Bytes, Lack, holds, holds_but, pattern};
}
mod testing_faulty {
    use tierkeep::testing::faulty::{Fault, Faulty};
}
mod testing_hooked {
    use tierkeep::testing::hooked::{Call, Hooked, Op};
}
mod tier {
    use tierkeep::tier::{
        Created, Entry, Payload, Receipt, Source, Tier, TierKind, create_same, find_record, label,
        read_record,
    };
}
mod tier_buffer {
    use tierkeep::tier::buffer::{ALIGN, AlignedBuf, padded};
}
mod tier_disk {
    use tierkeep::tier::disk::DiskTier;
}
mod tier_memory {
    use tierkeep::tier::memory::MemoryTier;
}
mod tier_object {
    use tierkeep::tier::object::{ObjectTier, open};
}
mod tier_object_address {
    use tierkeep::tier::object::address::{Address, Options, Scheme};
}
mod tier_publish {
    use tierkeep::tier::publish::{Staged, write_note};
}
mod tier_wrap {
    use tierkeep::tier::wrap::{Limited, Meter, Metered, Retried};
}
mod upkeep {
    use tierkeep::upkeep::{Plan, collect, plan};
}
mod verify {
    use tierkeep::verify::{Depth, Finding, Gravity, Records, Verdict, verify, verify_records};
}

#[test]
fn deprecated_and_new_import_paths_name_the_same_type() {
    let step: tierkeep::names::Step = tierkeep::ids::Step(7);
    assert_eq!(step.to_string(), "step 7");
}

/// A released type keeps its auto traits. `make semver` checks all types.
const _: () = {
    const fn is_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    is_unwind_safe::<tierkeep::agent::server::Listener>();
};

/// Items that were renamed after their release.
mod renamed {
    use tierkeep::{
        catalog::retention::Known,
        checkpointer::{Checkpointer, device::Bring},
        cluster::{Arriving, Chunks, decisions::Decisions},
        format::{manifest::Stored, paths::WHOLE},
        restore::verify::Gravity,
        state::{copy::whole, region::Region, value::Whole},
        util::events::EventLog,
    };

    const _: () = {
        let _ = (Checkpointer::observer, Chunks::telling, EventLog::tell, Region::whole);
        let _ = (Decisions::say_alike, Decisions::said_alike);
        let _ = (Decisions::pass_over, Decisions::was_passed_over);
    };
}
