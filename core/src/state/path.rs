//! The names of tensors: a path in the state's tree as text, and back.
//!
//! The components of a path are joined by `/`, as in `model/layers.0.weight` or `optim/state/17/exp_avg`.
//! Only what could be misread is escaped:
//!
//! | component | written |
//! |---|---|
//! | a str | as it is, but `~` is `~0`, `/` is `~1`, `#` is `~2` |
//! | a str that is empty, looks like an integer, or is `__metadata__` | `~s` before it |
//! | a position, or an int key that fits 64 bits | its decimal digits |
//! | any other key | `~v` and its JSON, escaped like a str |
//! | the root of the tree | `~r` |
//!
//! A name with a plain `#` is that of a box: `path#n`. `__metadata__` is reserved by safetensors.
//!
//! # Invariants
//!
//! - [`split`] returns the keys that [`join`] was given.
//! - Two paths never have the same name.
//! - A path has one name only: [`join`] makes the same name from what [`split`] returns.

/// The field that has the gradients, in the record beside a state. They are no part of the state: nothing
/// exports them, and infinity is normal in them while a loss scale adapts.
pub(crate) const GRADIENTS: &str = "tierkeep_gradients";

/// Whether this is the name of a gradient that was saved beside a state.
#[must_use]
pub fn is_gradient(name: &str) -> bool {
    name.split('/').any(|component| component == GRADIENTS)
}

/// One component of a path in the state's tree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// A str key of a dict, or the name of a field.
    Str(String),
    /// A position in a list or tuple, or an int key of a dict.
    Index(i64),
    /// Any other key of a dict, as the JSON of its typed encoding.
    Other(String),
}

/// The name of the tree's root, for a state that is a single tensor.
const ROOT: &str = "~r";

/// The name of the path with these keys.
#[must_use]
pub fn join(keys: &[Key]) -> String {
    use std::fmt::Write as _;
    if keys.is_empty() {
        return ROOT.into();
    }
    let mut name = String::new();
    for (i, key) in keys.iter().enumerate() {
        if i > 0 {
            name.push('/');
        }
        match key {
            Key::Str(text) => {
                if would_be_misread(text) {
                    name.push_str("~s");
                }
                escape(text, &mut name);
            }
            Key::Index(index) => {
                let _ = write!(name, "{index}"); // A String takes everything.
            }
            Key::Other(json) => {
                name.push_str("~v");
                escape(json, &mut name);
            }
        }
    }
    name
}

/// The inverse of [`join`]. `None` if [`join`] never makes this name.
#[must_use]
pub fn split(name: &str) -> Option<Vec<Key>> {
    if name == ROOT {
        return Some(Vec::new());
    }
    name.split('/').map(parse).collect()
}

fn parse(component: &str) -> Option<Key> {
    if let Some(json) = component.strip_prefix("~v") {
        return Some(Key::Other(unescape(json)?));
    }
    if let Some(text) = component.strip_prefix("~s") {
        return would_be_misread(text).then(|| Key::Str(text.into()));
    }
    if is_integer(component) {
        let digits = component.strip_prefix('-').unwrap_or(component);
        let canonical = component == "0" || !digits.starts_with('0');
        return component.parse().ok().filter(|_| canonical).map(Key::Index);
    }
    if would_be_misread(component) {
        return None;
    }
    Some(Key::Str(unescape(component)?))
}

/// True for a str that would be read as something else if it was written as it is. None of these strs has
/// a character that must be escaped.
fn would_be_misread(text: &str) -> bool {
    text.is_empty() || text == "__metadata__" || is_integer(text)
}

/// `-?[0-9]+`
fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())
}

fn escape(text: &str, name: &mut String) {
    let mut rest = text;
    while let Some(at) = rest.find(['~', '/', '#']) {
        name.push_str(&rest[..at]);
        name.push_str(match rest.as_bytes()[at] {
            b'~' => "~0",
            b'/' => "~1",
            _ => "~2",
        });
        rest = &rest[at + 1..];
    }
    name.push_str(rest);
}

fn unescape(escaped: &str) -> Option<String> {
    if escaped.contains(['#', '/']) {
        return None;
    }
    let mut parts = escaped.split('~');
    let mut text = String::with_capacity(escaped.len());
    text.push_str(parts.next()?);
    for part in parts {
        text.push(match part.bytes().next()? {
            b'0' => '~',
            b'1' => '/',
            b'2' => '#',
            _ => return None,
        });
        text.push_str(&part[1..]);
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Short texts of the characters that are escaped, so that a collision is likely to be found.
    fn text() -> impl Strategy<Value = String> {
        prop_oneof![
            4 => "[-~/#0-2srva]{0,4}",
            1 => "-?[0-9]{1,20}",
            1 => Just("__metadata__".to_owned()),
            2 => any::<String>(),
        ]
    }

    fn key() -> impl Strategy<Value = Key> {
        prop_oneof![
            text().prop_map(Key::Str),
            prop_oneof![-2_i64..3, any::<i64>()].prop_map(Key::Index),
            text().prop_map(Key::Other),
        ]
    }

    fn keys() -> impl Strategy<Value = Vec<Key>> {
        prop::collection::vec(key(), 0..4)
    }

    proptest! {
        #[test]
        fn joined_path_splits_into_the_original_keys(keys in keys()) {
            prop_assert_eq!(split(&join(&keys)), Some(keys));
        }

        #[test]
        fn different_key_paths_never_get_the_same_tensor_name(a in keys(), b in keys()) {
            prop_assert_eq!(join(&a) == join(&b), a == b);
        }

        #[test]
        fn splitting_and_rejoining_a_path_gives_the_same_name(
            name in prop_oneof!["[-~/#0-2srva]{0,6}", "[-~0-2sv]{0,3}", any::<String>()]
        ) {
            if let Some(keys) = split(&name) {
                prop_assert_eq!(join(&keys), name);
            }
        }
    }

    /// The test above draws names at random. This one tries all names of up to four of the characters
    /// that matter.
    #[test]
    fn every_short_path_has_exactly_one_encoding() {
        let mut names = vec![String::new()];
        for from in 0..4 {
            for name in names.clone().iter().filter(|n| n.len() == from) {
                names.extend("~/#-0sv".chars().map(|c| format!("{name}{c}")));
            }
        }
        assert_eq!(names.len(), 1 + 7 + 49 + 343 + 2401);
        let mut owners = std::collections::HashMap::new();
        for name in &names {
            if let Some(keys) = split(name) {
                assert_eq!(&join(&keys), name);
            }
            for key in [Key::Str(name.clone()), Key::Other(name.clone())] {
                let joined = join(std::slice::from_ref(&key));
                assert_eq!(split(&joined), Some(vec![key.clone()]));
                assert_eq!(owners.insert(joined, key), None);
            }
        }
    }

    #[test]
    fn encoded_paths_match_the_expected_examples() {
        let name = |keys: &[Key]| join(keys);
        let str = |text: &str| Key::Str(text.into());
        assert_eq!(name(&[]), "~r");
        assert_eq!(name(&[str("model"), str("layers.0.weight")]), "model/layers.0.weight");
        assert_eq!(name(&[str("state"), Key::Index(17), str("17")]), "state/17/~s17");
        assert_eq!(name(&[Key::Index(-1), str("-1"), str("007")]), "-1/~s-1/~s007");
        assert_eq!(name(&[str("a/b"), str("~r"), str("x#0")]), "a~1b/~0r/x~20");
        assert_eq!(name(&[str(""), str("__metadata__")]), "~s/~s__metadata__");
        assert_eq!(name(&[Key::Other(r#"{"tuple":["a/b"]}"#.into())]), r#"~v{"tuple":["a~1b"]}"#);
        assert_eq!(name(&[str("\0🦀")]), "\0🦀");
    }

    #[test]
    fn malformed_path_fails_to_split() {
        for name in
            ["", "/", "a//b", "a/~r", "~", "~3", "a#0", "007", "-0", "00", "~sa", "__metadata__"]
        {
            assert_eq!(split(name), None, "{name}");
        }
        assert_eq!(split("99999999999999999999"), None);
        assert_eq!(split("~v#"), None);
    }
}
