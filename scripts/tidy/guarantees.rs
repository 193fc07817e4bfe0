//! Every promise in `GUARANTEES.md` names its tests, and says truly of which kinds they are.

use std::{collections::HashMap, path::PathBuf};

use crate::{read, root, sources};

/// The kinds in the order in which a promise lists them, each with the places of its tests. A test
/// anywhere else is of the first kind.
const KINDS: [(&str, &[&str]); 6] = [
    ("unit", &[]),
    (
        "exhaustive",
        &["core/tests/crash.rs", "core/tests/bit_flips.rs", "core/tests/peers/killed.rs"],
    ),
    (
        "kills",
        &[
            "core/tests/kill/",
            "core/tests/slow/object/kills.rs",
            "python/tests/cluster/test_lab.py",
        ],
    ),
    ("model", &["core/tests/model/", "python/tests/run/test_model.py"]),
    ("simulation", &["core/tests/sim/"]),
    ("gameday", &["python/tests/cluster/test_gameday.py"]),
];

#[test]
fn every_documented_guarantee_names_an_existing_test() {
    let page = root().join("core/GUARANTEES.md");
    let files: Vec<(PathBuf, String)> =
        ["core/tests", "core/src", "node-agent/tests", "python/tests"]
            .iter()
            .flat_map(|folder| sources(&root().join(folder), &["rs", "py"]))
            .map(|path| (path.clone(), read(&path)))
            .collect();
    let mut functions = HashMap::new();
    for (path, text) in &files {
        let heads = ["fn ", "def ", "def test_"].iter().flat_map(|head| text.split(head).skip(1));
        for (name, _) in heads.filter_map(|rest| rest.split_once('(')) {
            functions.entry(name).or_insert(path);
        }
    }
    let kind_of = |name: &str| {
        let path = functions.get(name)?;
        let is_there = |place: &&str| path.starts_with(root().join(place));
        Some(KINDS.iter().find(|(_, places)| places.iter().any(is_there)).unwrap_or(&KINDS[0]).0)
    };

    let promises = bullets(&read(&page));
    assert!(!promises.is_empty(), "{} promises nothing", page.display());
    let mut faults = Vec::new();
    for promise in &promises {
        let Some((names, listed)) = tests_of(promise) else {
            faults.push(format!("does not end with (`tests`) **kinds**: {promise}"));
            continue;
        };
        for name in names.iter().filter(|name| kind_of(name).is_none()) {
            faults.push(format!("`{name}` does not exist: {promise}"));
        }
        let found: Vec<&str> = names.into_iter().filter_map(kind_of).collect();
        let kinds: Vec<&str> =
            KINDS.iter().map(|(kind, _)| *kind).filter(|k| found.contains(k)).collect();
        if kinds.join(", ") != listed {
            faults.push(format!("its tests are **{}**: {promise}", kinds.join(", ")));
        }
    }
    assert!(faults.is_empty(), "{}:\n{}", page.display(), faults.join("\n"));
}

/// The bullets of a page, each with the indented lines that continue it.
fn bullets(page: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let mut open = false;
    for line in page.lines() {
        if let Some(first) = line.strip_prefix("- ") {
            found.push(first.to_owned());
            open = true;
        } else if open && line.starts_with(' ') && !line.trim().is_empty() {
            let last = found.len() - 1;
            found[last].push(' ');
            found[last].push_str(line.trim());
        } else {
            open = false;
        }
    }
    found
}

/// A promise ends with its tests and their kinds: "Nothing is lost. (`one`, `another`) **unit, kills**".
fn tests_of(promise: &str) -> Option<(Vec<&str>, &str)> {
    let (names, kinds) = promise.rsplit_once("(`")?.1.split_once("`) **")?;
    Some((names.split("`, `").collect(), kinds.strip_suffix("**")?))
}
