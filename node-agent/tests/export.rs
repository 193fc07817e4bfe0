//! `export`: what other people's readers make of it.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::common::{Place, TestTensor, flip, model, part, unsharded};
use safetensors::SafeTensors;
use tierkeep::{
    Target,
    state::{dtype::Dtype, replicated::Rule},
};

/// A tensor cut in columns and rows over two ranks, a replicated one, and one that differs.
fn sharded(rank: u32, step: u64) -> Vec<TestTensor> {
    let half = u64::from(rank) * 1500;
    vec![
        part("model/columns", &[2000, 3000], &[0, half], &[2000, 1500]),
        part("model/rows", &[8, 5], &[u64::from(rank) * 4, 0], &[2, 5]),
        part("model/rows", &[8, 5], &[u64::from(rank) * 4 + 2, 0], &[2, 5]),
        unsharded("model/same", Dtype::BF16, &[2, 2], |i| i as u8),
        unsharded("model/a~1b", Dtype::C64, &[], |i| i as u8),
        unsharded("model/empty", Dtype::F32, &[0, 4], |_| 0),
        unsharded("seed", Dtype::I64, &[1], move |_| (u64::from(rank) + step) as u8),
    ]
}

fn run(make: fn(u32, u64) -> Vec<TestTensor>) -> Place {
    let place = Place::new();
    place.train(2, &[5], &Target::Newest.strict(), make);
    place
}

fn counted(rows: u64, columns: u64) -> Vec<u8> {
    (0..rows * columns).map(|i| (i % 251) as u8).collect()
}

fn file(place: &Place, name: &str) -> (PathBuf, String) {
    let path = place.root().join(name);
    let text = path.to_str().unwrap().to_owned();
    (path, text)
}

#[test]
fn export_joins_the_shards_of_all_ranks_into_full_tensors() {
    let place = run(sharded);
    let (path, to) = file(&place, "out.safetensors");
    let ran = place.on("export", &["--to", &to, "--prefix", "model"]).ok();
    ran.prints("step 5 of attempt 1: 6 tensors");
    let bytes = std::fs::read(&path).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let mut names = tensors.names();
    names.sort_unstable();
    assert_eq!(names, ["a/b", "columns", "empty", "rows", "same", "tied"]);
    assert_eq!(tensors.tensor("columns").unwrap().shape(), [2000, 3000]);
    assert!(tensors.tensor("columns").unwrap().data() == counted(2000, 3000));
    assert!(tensors.tensor("tied").unwrap().data() == counted(2000, 3000));
    assert_eq!(tensors.tensor("rows").unwrap().data(), counted(8, 5));
    assert_eq!(tensors.tensor("a/b").unwrap().shape(), [0_usize; 0]);
    assert_eq!(tensors.tensor("empty").unwrap().shape(), [0, 4]);
    // Nothing else is left in the directory, and nothing is overwritten.
    place.on("export", &["--to", &to, "--prefix", "model"]).fails(1, "already exists");
    let left = std::fs::read_dir(place.root()).unwrap().flatten();
    let mut left: Vec<_> = left.map(|e| e.file_name().into_string().unwrap()).collect();
    left.sort();
    assert_eq!(left, ["out.safetensors", "run"]);
}

#[test]
fn export_takes_differing_values_from_the_lowest_rank_and_reports_them() {
    let place = run(sharded);
    let (path, to) = file(&place, "out.safetensors");
    let ran = place.on("export", &["--to", &to, "--json"]).ok();
    let note =
        "note: the 2 ranks differ in seed: tierkeep takes the lowest rank's values (--rank N";
    assert!(ran.err.contains(note), "{ran:#?}");
    assert_eq!(ran.json()["differences"], serde_json::json!(["seed"]));
    let seed = |path: &Path| {
        let bytes = std::fs::read(path).unwrap();
        let tensors = SafeTensors::deserialize(&bytes).unwrap();
        (tensors.names().len(), tensors.tensor("seed").unwrap().data().to_vec())
    };
    assert_eq!(seed(&path), (7, vec![5; 8]));
    // Sharded tensors get their other slices.
    let (path, to) = file(&place, "rank.safetensors");
    place.on("export", &["--to", &to, "--rank", "1"]).ok();
    assert_eq!(seed(&path), (7, vec![6; 8]));
    let bytes = std::fs::read(&path).unwrap();
    assert_eq!(
        SafeTensors::deserialize(&bytes).unwrap().tensor("model/rows").unwrap().data(),
        counted(8, 5)
    );
    let (path, to) = file(&place, "one.safetensors");
    let one = ["--to", &to, "--rank", "1", "--include", "seed", "--include", "model/same"];
    let json = place.on("export", &[&one[..], &["--json"]].concat()).ok().json();
    assert_eq!(json["ranks"], serde_json::json!([1]));
    assert_eq!(json["tensors"][1]["name"], "seed");
    assert_eq!(seed(&path), (2, vec![6; 8]));
}

/// Two stages of a pipeline, the second of two ranks, as wrappers of modules name them.
fn stages(rank: u32, _: u64) -> Vec<TestTensor> {
    let layer = rank.min(1);
    vec![
        unsharded(&format!("model/_orig_mod.{layer}.w"), Dtype::U8, &[9], move |i| {
            (10 * layer as usize + i) as u8
        }),
        unsharded(
            &format!("model/_orig_mod.{layer}._checkpoint_wrapped_module.bias"),
            Dtype::U8,
            &[2],
            |_| 1,
        ),
    ]
}

#[test]
fn export_merges_pipeline_stages_and_strips_wrapper_prefixes() {
    let place = Place::new();
    place.train(3, &[5], &Target::Newest.strict(), stages);
    let (path, to) = file(&place, "out.safetensors");
    let ran = place.on("export", &["--to", &to, "--prefix", "model", "--include", "*.*"]).ok();
    assert!(ran.err.contains("--keep-names"), "{ran:#?}");
    assert!(!ran.err.contains("differ"), "{ran:#?}");
    let bytes = std::fs::read(&path).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let mut names = tensors.names();
    names.sort_unstable();
    assert_eq!(names, ["0.bias", "0.w", "1.bias", "1.w"]);
    assert_eq!(tensors.tensor("1.w").unwrap().data(), (10..19).collect::<Vec<u8>>());
    let (path, to) = file(&place, "kept.safetensors");
    let kept = ["--to", &to, "--prefix", "model", "--keep-names", "--include", "*.0.w"];
    place.on("export", &kept).ok();
    let bytes = std::fs::read(&path).unwrap();
    assert_eq!(SafeTensors::deserialize(&bytes).unwrap().names(), ["_orig_mod.0.w"]);
}

fn listed(folder: &Path) -> Vec<String> {
    let names = std::fs::read_dir(folder).unwrap().flatten();
    let mut names: Vec<String> = names.map(|e| e.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn exported_folder_uses_the_file_names_that_model_loaders_expect() {
    let place = run(sharded);
    let (folder, to) = file(&place, "out/");
    let ran = place.on("export", &["--to", &to]).ok();
    assert!(ran.err.contains("config.json"), "{ran:#?}");
    assert!(ran.out.contains("5 tensors"), "{ran:#?}");
    assert_eq!(listed(&folder), ["model.safetensors"]);
    let bytes = std::fs::read(folder.join("model.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let mut names = tensors.names();
    names.sort_unstable();
    // Tied tensors are in it once, and nothing but the model.
    assert_eq!(names, ["a/b", "columns", "empty", "rows", "same"]);
    place
        .on("export", &["--to", folder.to_str().unwrap()])
        .fails(1, "already has weights: model.safetensors")
        .hints("another folder");
    let (nowhere, to) = file(&place, "not/there/");
    place.on("export", &["--to", &to]).fails(3, "could not create");
    let (empty, to) = file(&place, "empty/");
    place
        .on("export", &["--to", &to, "--prefix", "other"])
        .fails(3, "no matching tensor below other");
    assert!(!nowhere.exists() && !empty.exists());
}

#[test]
fn large_model_is_exported_as_several_files_with_an_index() {
    let place = run(sharded);
    let folder = place.root().join("out");
    std::fs::create_dir(&folder).unwrap();
    let to = folder.to_str().unwrap();
    place.on("export", &["--to", to, "--max-shard-size", "48B"]).ok();
    let files = ["1", "2", "3"].map(|n| format!("model-0000{n}-of-00003.safetensors"));
    assert_eq!(listed(&folder)[..3], files);
    assert_eq!(listed(&folder)[3..], ["model.safetensors.index.json"]);
    let index = std::fs::read(folder.join("model.safetensors.index.json")).unwrap();
    let index: serde_json::Value = serde_json::from_slice(&index).unwrap();
    assert_eq!(index["metadata"]["total_size"], 8 + 2000 * 3000 + 40 + 8);
    let map = index["weight_map"].as_object().unwrap();
    assert_eq!(map.len(), 5);
    for (name, file) in map {
        let bytes = std::fs::read(folder.join(file.as_str().unwrap())).unwrap();
        let tensors = SafeTensors::deserialize(&bytes).unwrap();
        assert!(tensors.tensor(name).is_ok(), "{name} is not in {file}");
        assert!(file != &files[1] || tensors.names() == ["columns"]);
    }
}

#[test]
fn export_casts_floats_and_renames_tensors_on_request() {
    let place = run(sharded);
    let (path, to) = file(&place, "out.safetensors");
    let asked =
        ["--to", &to, "--prefix", "model", "--include", "model/same", "--include", "model/rows"];
    let flags = ["--dtype", "f32", "--rename", "sa=x.sa"];
    place.on("export", &[&asked[..], &flags].concat()).ok();
    let bytes = std::fs::read(&path).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let same = tensors.tensor("x.same").unwrap();
    assert_eq!((same.dtype(), same.shape()), (safetensors::Dtype::F32, &[2_usize, 2][..]));
    // A bf16 is the upper half of its f32.
    let wanted: Vec<u8> = (0..4).flat_map(|i| [0, 0, 2 * i, 2 * i + 1]).collect();
    assert_eq!(same.data(), wanted);
    // No float, so as it was.
    assert_eq!(tensors.tensor("rows").unwrap().data(), counted(8, 5));
    let lost = ["--to", &to, "--rename", "nothing=x"];
    place.on("export", &lost).fails(3, "no name begins with \"nothing\"");
    place
        .on("export", &["--to", &to, "--config", "."])
        .fails(2, "--config works only when --to is a folder");
}

#[test]
fn impossible_export_fails_with_an_explanation() {
    let place = run(model);
    let (_, to) = file(&place, "out.safetensors");
    let (_, other) = file(&place, "out.npz");
    place.on("export", &["--to", &other]).fails(2, "unknown file extension").hints(".safetensors");
    let (_, folder) = file(&place, "state/");
    place.on("export", &["--to", &folder, "--state", "--rank", "0"]).fails(2, "the Python package");
    place.on("export", &["--to", &to, "--rank", "4"]).fails(3, "no rank 4");
    place.on("export", &["--to", &to, "--include", "nope*"]).fails(3, "no matching tensor");
    place.on("export", &["--to", &to, "--step", "6"]).fails(3, "step 6");
    let (_, nowhere) = file(&place, "no/such/dir.pt");
    place.on("export", &["--to", &nowhere, "--rank", "0"]).fails(3, "could not create");
    place.wipe_ram();
    flip(&place.file(&["00005/", "rank-000000-", ".safetensors"]), 4 << 20);
    let (damaged, to) = file(&place, "damaged.safetensors");
    place.on("export", &["--to", &to, "--rank", "0"]).fails(4, "chunk 1").hints("tierkeep verify");
    assert!(!damaged.exists());
}

/// Every dtype that torch has, and a size that needs more than one byte of everything.
fn of_all_types(_: u32, _: u64) -> Vec<TestTensor> {
    let known = Dtype::all().filter(|d| d.bits() >= 8);
    let mut all: Vec<TestTensor> =
        known.map(|d| unsharded(&format!("model/{d}"), d, &[2, 3], |i| (i % 2) as u8)).collect();
    all.push(unsharded("model/long", Dtype::U8, &[5 << 20], |i| (i % 251) as u8));
    all.push(unsharded("model/0-d", Dtype::F32, &[], |_| 0x3f));
    all.push(unsharded("model/none", Dtype::F64, &[0, 3], |_| 0));
    all.push(unsharded("model/🦀", Dtype::I32, &[1], |_| 1));
    all
}

const LOAD: &str = r#"
import sys, torch, zipfile
path = sys.argv[1]
assert zipfile.ZipFile(path).testzip() is None
for mmap in (False, True):
    t = torch.load(path, weights_only=True, mmap=mmap)
    assert len(t) == 26, sorted(t)
    assert t["long"].shape == (5 << 20,)
    assert torch.equal(t["long"], (torch.arange(5 << 20) % 251).to(torch.uint8))
    assert t["0-d"].shape == () and t["none"].shape == (0, 3)
    assert t["\U0001f980"].item() == 0x01010101
    assert t["BF16"].dtype == torch.bfloat16
    assert t["BOOL"].tolist() == [[False, True, False], [True, False, True]]
    assert t["F8_E4M3"].dtype == torch.float8_e4m3fn and t["U64"].dtype == torch.uint64
    assert t["C32"].dtype == torch.complex32 and t["C128"].shape == (2, 3)
    assert all(x.is_contiguous() for x in t.values())
    assert t["tied"].data_ptr() == t["BOOL"].data_ptr()
    raw = t["I16"].view(torch.uint8).flatten().tolist()
    assert raw == [i % 2 for i in range(12)], raw
    assert all(x.data_ptr() % 8 == 0 for x in t.values())
torch.save(t, path + ".again")
"#;

#[test]
fn exported_file_loads_in_torch_without_running_code() {
    let python = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../.venv/bin/python");
    let place = Place::new();
    place.train(1, &[5], &Target::Newest.strict(), of_all_types);
    let (_, to) = file(&place, "out.pt");
    place.on("export", &["--to", &to, "--prefix", "model"]).ok();
    let loaded = Command::new(python).args(["-c", LOAD, &to]).output().unwrap();
    assert!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));
}

#[test]
fn export_reads_replicated_tensors_from_the_rank_that_stores_them() {
    let mut place = Place::new();
    place.replicated = vec![Rule { pattern: "model".into(), ranks: vec![0, 1] }];
    place.train(2, &[5], &Target::Newest.strict(), |rank, _| {
        vec![
            unsharded("model/a", Dtype::U8, &[9], |i| i as u8),
            unsharded("model/b", Dtype::U8, &[9], |i| 2 * i as u8),
            unsharded("seed", Dtype::U8, &[1], move |_| rank as u8),
        ]
    });
    for rank in ["0", "1"] {
        let (path, to) = file(&place, &format!("{rank}.safetensors"));
        place.on("export", &["--to", &to, "--rank", rank]).ok().prints("4 tensors");
        let bytes = std::fs::read(&path).unwrap();
        let tensors = SafeTensors::deserialize(&bytes).unwrap();
        let data = |name: &str| tensors.tensor(name).unwrap().data().to_vec();
        assert_eq!(data("model/a"), (0..9).collect::<Vec<u8>>());
        assert_eq!(data("model/b"), (0..9).map(|i| 2 * i).collect::<Vec<u8>>());
        assert_eq!(data("seed"), [rank.parse::<u8>().unwrap()]);
    }
    let (_, to) = file(&place, "all.safetensors");
    place.on("export", &["--to", &to, "--include", "model/*"]).ok().prints("3 tensors");
    let ran = place.on("inspect", &[]).ok();
    ran.prints("model/b  U8     9         -  stored by rank 1");
    ran.prints("model/a  U8     9         -  stored by rank 0");
    let ran = place.on("inspect", &["--rank", "1", "--json"]).ok();
    let data: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    let other = serde_json::json!([{"name": "model/a", "dtype": "U8", "shape": [9], "rank": 0}]);
    assert_eq!(data["ranks"][0]["stored_by_others"], other);
    place.on("verify", &[]).ok();
}
