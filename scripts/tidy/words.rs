//! Identifiers, file names and docs use the usual technical terms (ARCHITECTURE.md, Words).

use std::{collections::HashMap, path::Path, sync::LazyLock};

use crate::{read, root, sources};

/// Terms that neither names nor docs use, and their replacements. `_` joins the words of a phrase.
const RETIRED: &[(&str, &str)] = &[
    ("told", "logged, reported or returned"),
    ("wish wishes wished", "request, proposal or options"),
    ("dial", "connection"),
    ("deed deeds", "operation or callback"),
    ("mend mends mended heal heals healed healer healing", "repair"),
    ("pass_over passes_over passed_over", "skip"),
    ("alike", "identical or replicated"),
    ("anew", "again"),
    ("lies_in lies_on lie_in lie_on", "is stored in"),
    ("go_on_from goes_on_from", "resume from"),
];

/// Words that are fine in a sentence, but not in a name.
const RETIRED_IN_NAMES: &[(&str, &str)] = &[
    ("say says said tell tells telling teller", "report, log, message or record"),
    ("hear hears heard", "receive"),
    ("whole wholes", "complete, full or unsharded"),
    ("site sites", "location"),
    ("board boards agreements", "decisions"),
    ("care caring", "repair"),
    ("going", "running"),
    ("hurry hurried", "expedite"),
    ("observer", "event log"),
    ("arena", "slots"),
    ("brought", "fetched"),
    ("cascade", "persist"),
    ("chair seat seats", "rank"),
    ("commons", "cluster"),
    ("desk", "context"),
    ("shelf shelves", "replicas"),
    ("tally", "counters"),
    ("patient patients", "lost rank"),
];

/// Type names that do not say what the type is.
const VAGUE_TYPES: &str = "Around Came Got How Known Met Seen Sent Stored Taken Then Which Who";

/// Counters that have the names of their documented metrics and JSON keys.
const DOCUMENTED: &str = "healed_bytes peer_whole disk_passed_over object_passed_over";

/// Names of other libraries that one file may use.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("core/src/util/sys.rs", "M_ARENA_MAX"),
    ("docs/site/hooks.py", "site site_path with_site_links"),
    ("python/tests/labs/kube/images.py", "site"),
    ("python/tierkeep/torch_checkpointing.py", "tell"),
];

/// Retired terms and their replacements, by the first word of the term.
type Index = HashMap<&'static str, Vec<(&'static str, &'static str)>>;
static FOR_DOCS: LazyLock<Index> = LazyLock::new(|| index(&[RETIRED]));
static FOR_NAMES: LazyLock<Index> = LazyLock::new(|| index(&[RETIRED, RETIRED_IN_NAMES]));

#[test]
fn identifiers_use_no_retired_words() {
    let paths = sources(&root(), &["rs", "py", "pyi"]);
    let faults: Vec<_> = paths.iter().flat_map(|path| faults_in_code(path, &read(path))).collect();
    assert!(faults.is_empty(), "names to change:\n{}", faults.join("\n"));
}

#[test]
fn docs_use_no_retired_words() {
    let paths = sources(&root(), &["md"]);
    let faults: Vec<_> = paths.iter().flat_map(|path| faults_in_page(path, &read(path))).collect();
    assert!(faults.is_empty(), "words to change:\n{}", faults.join("\n"));
}

#[test]
fn word_check_reads_names_and_prose_but_not_literals_or_comments() {
    for (file, text, count) in [
        ("a.rs", "struct Known { tally: WasTold } const HEAL_AFTER: u8 = 1;", 4),
        ("a.rs", "fn f<'a>(said: &'a str) { g('\"', dial, '\\'', deed) } // told", 3),
        ("a.rs", r##"f("\" told", r#"" told \"#, health); /* told */ dial"##, 1),
        ("a.rs", "let whole = tensor.whole; let site = counters.peer_whole;", 3),
        ("a.py", "'''it's told'''\nsaid = 'told' // wish  # told", 2),
        ("test_told.py", "", 1),
    ] {
        assert_eq!(faults_in_code(Path::new(file), text).len(), count, "{file}: {text}");
    }
    assert_eq!(faults_in_page(Path::new("a.md"), "Passed over.\nThe whole `told_bytes`").len(), 1);
}

fn faults_in_code(path: &Path, text: &str) -> Vec<String> {
    let advice_for = |name: &str| advice(name, &FOR_NAMES);
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let mut faults = Vec::from_iter(advice_for(&stem).map(|a| format!("{}: {a}", path.display())));
    let exceptions = EXCEPTIONS.iter().find(|(file, _)| path.ends_with(file)).map_or("", |e| e.1);
    let mut cache = HashMap::new();
    let mut previous = "";
    for (at, name) in identifiers(text, path.extension().is_some_and(|suffix| suffix == "rs")) {
        let is_type = matches!(previous, "struct" | "enum" | "trait" | "type" | "class");
        let fault = if is_type && has(VAGUE_TYPES, name) {
            Some("use a noun that says what the type is".into())
        } else {
            let advice = cache.entry(name).or_insert_with(|| advice_for(name)).clone();
            advice.filter(|_| !has(exceptions, name) && !has(DOCUMENTED, name))
        };
        if let Some(fault) = fault {
            let line = text[..at].matches('\n').count() + 1;
            faults.push(format!("{}:{line}: {name}: {fault}", path.display()));
        }
        previous = name;
    }
    faults
}

/// Text in backticks is skipped, because it may quote a stored or documented name.
fn faults_in_page(path: &Path, text: &str) -> Vec<String> {
    let fault = |(number, line): (usize, &str)| {
        let advice = line.split('`').step_by(2).find_map(|prose| advice(prose, &FOR_DOCS))?;
        Some(format!("{}:{number}: {advice}", path.display()))
    };
    (1..).zip(text.lines()).filter_map(fault).collect()
}

fn index(tables: &[&[(&'static str, &'static str)]]) -> Index {
    let mut index = Index::new();
    for (terms, new) in tables.concat() {
        for term in terms.split(' ') {
            index.entry(term.split('_').next().unwrap_or(term)).or_default().push((term, new));
        }
    }
    index
}

/// How to replace the first retired term in `text`, if it has one.
fn advice(text: &str, index: &Index) -> Option<String> {
    let text = snake_case(text);
    let mut candidates = text.split('_').filter_map(|word| index.get(word)).flatten();
    let (old, new) = candidates.find(|(term, _)| text.contains(&format!("_{term}_")))?;
    Some(format!("replace \"{old}\" with {new}"))
}

fn has(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry == name)
}

/// `SlotPool`, `SLOT_POOL` and `slot pool` all become `_slot_pool_`.
fn snake_case(text: &str) -> String {
    let mut result = String::from("_");
    let mut follows_lowercase = false;
    for char in text.chars() {
        if follows_lowercase && char.is_uppercase() {
            result.push('_');
        }
        result.push(if char.is_alphabetic() { char.to_ascii_lowercase() } else { '_' });
        follows_lowercase = char.is_lowercase();
    }
    result + "_"
}

/// The identifiers and keywords of Rust or Python source, each with its offset.
fn identifiers(text: &str, is_rust: bool) -> Vec<(usize, &str)> {
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let mut found = Vec::new();
    let mut at = 0;
    while at < text.len() {
        let rest = &text.as_bytes()[at..];
        at += match (is_rust, rest) {
            (true, [b'/', b'/', ..]) | (false, [b'#', ..]) => end_of(rest, 1, b"\n", false),
            (true, [b'/', b'*', ..]) => end_of(rest, 2, b"*/", false),
            (true, [b'b', b'r', b'#' | b'"', ..]) => 1,
            (true, [b'r', b'"', ..]) => end_of(rest, 2, b"\"", false),
            (true, [b'r', b'#', b'"', ..]) => end_of(rest, 3, b"\"#", false),
            (true, [b'r', b'#', b'#', b'"', ..]) => end_of(rest, 4, b"\"##", false),
            (false, [b'"', b'"', b'"', ..] | [b'\'', b'\'', b'\'', ..]) => {
                end_of(rest, 3, &rest[..3], true)
            }
            (true, [b'\'', first, second, ..]) if is_in_name(first) && *second != b'\'' => 1, // A lifetime.
            (_, [b'"' | b'\'', ..]) => end_of(rest, 1, &rest[..1], true),
            (_, [first, ..]) if is_in_name(first) => {
                let len = rest.iter().take_while(|byte| is_in_name(byte)).count();
                found.push((at, &text[at..at + len]));
                len
            }
            _ => 1,
        };
    }
    found
}

/// The offset after the first `delimiter` from `at` on.
fn end_of(bytes: &[u8], mut at: usize, delimiter: &[u8], has_escapes: bool) -> usize {
    while at < bytes.len() && !bytes[at..].starts_with(delimiter) {
        at += if has_escapes && bytes[at] == b'\\' { 2 } else { 1 };
    }
    at + delimiter.len()
}
