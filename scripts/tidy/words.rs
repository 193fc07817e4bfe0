//! New names use the words of ARCHITECTURE.md: one word a concept, and the field's.

use crate::{read, root, sources};

/// Words that no name has any more, and the word that replaced each.
const RETIRED: [(&str, &str); 14] = [
    ("arena", "slots"),
    ("agreements", "decisions"),
    ("brought", "fetch"),
    ("cascade", "persist"),
    ("chair", "rank"),
    ("commons", "cluster"),
    ("desk", "context"),
    ("keeper", "session"),
    ("seat", "rank"),
    ("seats", "ranks"),
    ("shelf", "replicas"),
    ("shelves", "replicas"),
    ("tally", "counters"),
    ("patient", "lost"),
];

const KEYWORDS: [&str; 8] = ["fn", "struct", "enum", "trait", "type", "mod", "const", "static"];

#[test]
fn identifiers_use_no_retired_words() {
    let mut faults = Vec::new();
    let folders = ["core/src", "node-agent/src", "python/src"];
    for path in folders.iter().flat_map(|folder| sources(&root().join(folder), &["rs"])) {
        if path.ends_with("core/src/released.rs") {
            continue; // It keeps old names on purpose.
        }
        for (at, line) in read(&path).lines().enumerate() {
            for name in names_defined(line) {
                for (old, new) in
                    RETIRED.iter().filter(|(old, _)| words(name).contains(&(*old).into()))
                {
                    let place = format!("{}:{}", path.display(), at + 1);
                    faults.push(format!("{place}: {name} has the word {old}: say {new}"));
                }
            }
        }
    }
    assert!(
        faults.is_empty(),
        "names with retired words (ARCHITECTURE.md, Words):\n{}",
        faults.join("\n")
    );
}

/// The names that a line of code defines.
fn names_defined(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split("//").next().unwrap_or_default();
    let parts =
        code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|part| !part.is_empty());
    parts
        .clone()
        .zip(parts.skip(1))
        .filter(|(word, _)| KEYWORDS.contains(word))
        .map(|(_, name)| name)
}

/// `SlotPool` and `slot_pool` are `slot` and `pool`.
fn words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    for char in name.chars() {
        if char == '_' || char.is_uppercase() {
            words.push(String::new());
        }
        if char != '_'
            && let Some(word) = words.last_mut()
        {
            word.extend(char.to_lowercase());
        }
    }
    words
}
