//! What a review should not have to say: lines stay short, nothing is left half
//! done, and every promise in `GUARANTEES.md` is a test.

mod guarantees;
mod imports;
mod words;

use std::fs;
use std::path::{Path, PathBuf};

const LINE_CHARS_MAX: usize = 110;

/// Written in halves, so that this file does not trip over itself.
const BANNED: [&str; 5] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("dbg", "!"),
    concat!("todo", "!"),
];

#[test]
fn source_files_meet_style_limits() {
    let mut faults = Vec::new();
    for path in sources(&root(), &["rs", "py", "pyi"]) {
        let text = read(&path);
        for (at, line) in text.lines().enumerate() {
            let place = format!("{}:{}", path.display(), at + 1);
            let chars = line.chars().count();
            if chars > LINE_CHARS_MAX && !line.contains("://") {
                faults.push(format!("{place}: {chars} characters, {LINE_CHARS_MAX} at most"));
            }
            for word in BANNED.into_iter().filter(|word| has_word(line, word)) {
                faults.push(format!("{place}: says {word}; do it, or write it down elsewhere"));
            }
        }
    }
    assert!(faults.is_empty(), "not tidy:\n{}", faults.join("\n"));
}

/// On real time, a timeout between simulated nodes can expire on a busy machine.
#[test]
fn tests_of_peers_use_simulated_time_or_give_a_reason() {
    let mut faults = Vec::new();
    for path in sources(&root().join("core/tests/peers"), &["rs"]) {
        for test in read(&path).split("#[test]\n").skip(1) {
            let (head, body) = test.split_once("{\n").expect("a function");
            let first = body.lines().next().unwrap_or_default();
            if !first.contains("simulated_time()") && !first.contains("// Real time: ") {
                faults.push(format!("{}: {}", path.display(), head.trim()));
            }
        }
    }
    assert!(
        faults.is_empty(),
        "begin these tests with `simulated_time()`, or with a comment `// Real time: REASON`:\n{}",
        faults.join("\n")
    );
}

/// Whether `word` stands in `line` by itself: not as a part of a longer name.
fn has_word(line: &str, word: &str) -> bool {
    let part_of_name = |char: char| char.is_alphanumeric() || char == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let begins = !before.is_some_and(part_of_name);
        let ends = word.ends_with('!') || !after.is_some_and(part_of_name);
        begins && ends
    })
}

/// Files with one of these suffixes, in order; what was built, installed or hidden is passed over.
fn sources(folder: &Path, suffixes: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(folder) else { return found };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_built = ["target", "build", "generated", "__pycache__"].contains(&name.as_str());
        if name.starts_with('.') || is_built {
            continue;
        }
        if path.is_dir() && !path.is_symlink() {
            found.extend(sources(&path, suffixes));
        } else if path.extension().is_some_and(|suffix| suffixes.iter().any(|s| suffix == *s)) {
            found.push(path);
        }
    }
    found
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path)
        .unwrap_or_else(|error| panic!("could not read {}: {error}", path.display()))
}
