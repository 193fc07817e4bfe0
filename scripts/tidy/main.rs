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

#[test]
fn rust_has_one_binding_a_line_and_no_match_on_a_boolean() {
    let mut faults = Vec::new();
    for path in sources(&root(), &["rs"]) {
        let text = read(&path);
        let mut offset = 0;
        for (at, line) in text.split_inclusive('\n').enumerate() {
            let place = format!("{}:{}", path.display(), at + 1);
            if binds_a_written_tuple(text[offset..].trim_start_matches(' ')) {
                faults.push(format!("{place}: write one `let` for each value"));
            }
            let words = Vec::from_iter(line.split_whitespace().take(2));
            if matches!(words[..], ["true" | "false", "=>" | "if"]) {
                faults.push(format!("{place}: write `if`, and not `match`"));
            }
            offset += line.len();
        }
    }
    assert!(faults.is_empty(), "not tidy:\n{}", faults.join("\n"));
}

/// Whether `code` begins with a statement like `let (a, b) = (x, y);`.
fn binds_a_written_tuple(code: &str) -> bool {
    let value = code.strip_prefix("let ").and_then(after_parentheses);
    let value = value.and_then(|rest| rest.trim_start().strip_prefix('='));
    value.and_then(|it| after_parentheses(it.trim_start())).is_some_and(|end| end.starts_with(';'))
}

/// What follows the parentheses with which `code` begins.
fn after_parentheses(code: &str) -> Option<&str> {
    let inside = code.strip_prefix('(')?;
    let mut depth = 1;
    for (at, char) in inside.char_indices() {
        depth += i32::from(char == '(') - i32::from(char == ')');
        if depth == 0 {
            return Some(&inside[at + 1..]);
        }
    }
    None
}

#[test]
fn tuple_that_a_call_returns_may_be_unpacked() {
    assert!(binds_a_written_tuple("let (a, mut b) =\n    (f(1), g((2, 3)));"));
    assert!(!binds_a_written_tuple("let (a, b) = pair(1, 2);"));
    assert!(!binds_a_written_tuple("let (a, b) = (0..2).partition(is_odd);"));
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
