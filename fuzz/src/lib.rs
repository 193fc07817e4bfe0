//! What the fuzzers call: one function for each kind of bytes that tierkeep parses. No input may make one
//! panic, hang or take much memory. `make fuzz` searches for such inputs; `tests/corpus.rs` replays those
//! in `corpus/`.

mod files;

use std::sync::Arc;

use tierkeep::{
    Reader,
    config::retention::Policy,
    format::compression::{Part, Scratch, compress, decompress},
    restore::{
        gc,
        verify::{Depth, verify, verify_records},
    },
    state::value::Value,
    testing::parsers,
};

use crate::files::Files;

/// A function that takes any bytes.
pub type Target = fn(&[u8]);

/// The targets, by the names of their folders in `corpus/`.
pub const TARGETS: [(&str, Target); 8] = [
    ("manifest", manifest),
    ("records", records),
    ("chunk", chunk),
    ("frame", parsers::frame),
    ("profile", parsers::profile),
    ("http", tierkeep_agent::parsers::http_head),
    ("gossip", tierkeep_agent::parsers::gossip),
    ("settings", tierkeep_agent::parsers::settings),
];

/// The first file of the input is a shard's manifest. A tree that decodes is the same after it was written
/// and read again.
fn manifest(bytes: &[u8]) {
    let Some((manifest, _)) = Files::of(bytes).first_manifest() else { return };
    manifest.tensors.iter().for_each(|tensor| drop(tensor.region()));
    let Ok(tree) = Value::decode(&manifest.tree) else { return };
    drop(tree.tensors());
    let mut json = Vec::new();
    if tree.write_json(&mut json).is_ok() {
        let json = String::from_utf8_lossy(&json).parse().expect("tierkeep writes JSON");
        assert_eq!(Value::decode(&json).expect("tierkeep reads what it writes"), tree);
    }
}

/// The input is a whole run, which `ls`, `verify` and `gc` read.
fn records(bytes: &[u8]) {
    let reader = Reader::of(vec![Arc::new(Files::of(bytes))]);
    drop(reader.overview());
    let policy =
        Policy { keep_last: 1, every: 1, keep_every: None, keep_hours: Some(1), abandoned: true };
    drop(gc::plan(&reader, &policy));
    let Ok((records, checkpoints)) = verify_records(&reader) else { return };
    let run_id = records.good.first().map(|record| record.run_id);
    for checkpoint in &checkpoints {
        drop(verify(&reader, checkpoint, run_id.as_ref(), Depth::Bytes, &|_| ()));
    }
}

/// After two bytes of length, the input is a compressed chunk. It is also a chunk to compress.
fn chunk(bytes: &[u8]) {
    thread_local! {
        static SCRATCH: std::cell::RefCell<Scratch> = Scratch::new().expect("zstd").into();
    }
    let Some((len, bytes)) = bytes.split_first_chunk() else { return };
    SCRATCH.with_borrow_mut(|scratch| {
        drop(decompress(bytes, &mut vec![0; u16::from_le_bytes(*len).into()], scratch));
        let part = Part { bytes: bytes.len(), width: 1 << (len[0] & 3), float: len[0] & 4 != 0 };
        if let Some(stored) = compress(bytes, &[part], scratch).map(<[u8]>::to_vec) {
            let mut back = vec![0; bytes.len()];
            decompress(&stored, &mut back, scratch).expect("tierkeep reads what it writes");
            assert_eq!(back, bytes);
        }
    });
}
