//! The patterns of `include`, `exclude`, `grow`, `replicated`, `export` and `inspect`. They are those of
//! Python's `fnmatch`: `*` matches any characters, `/` included, `?` matches one character, `[0-3]` one
//! of a set, and `[!0-3]` one that is not in the set.

/// True if the pattern matches the whole name. Brackets also match themselves, because names may have them.
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<char>, Vec<char>) =
        (pattern.chars().collect(), name.chars().collect());
    matches_with(&pattern, &name, true)
        || name.contains(&'[') && matches_with(&pattern, &name, false)
}

fn matches_with(pattern: &[char], name: &[char], has_sets: bool) -> bool {
    let mut p = 0;
    let mut n = 0;
    // The last star in the pattern, and the end in `name` of what it matches so far.
    let mut star = None;
    while n < name.len() {
        if pattern.get(p) == Some(&'*') {
            star = Some((p, n));
            p += 1;
            continue;
        }
        let (is_match, length) = set_at(&pattern[p..], name[n])
            .filter(|_| has_sets)
            .unwrap_or((pattern.get(p).is_some_and(|c| *c == '?' || *c == name[n]), 1));
        if is_match {
            (p, n) = (p + length, n + 1);
        } else if let Some((at, reach)) = &mut star {
            *reach += 1;
            (p, n) = (*at + 1, *reach);
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|c| *c == '*')
}

/// If `pattern` begins with a set: whether the set matches `c`, and its length in the pattern.
fn set_at(pattern: &[char], c: char) -> Option<(bool, usize)> {
    let is_negated = pattern.strip_prefix(&['['])?.first() == Some(&'!');
    let start = 1 + usize::from(is_negated);
    // A `]` in the first place is a member.
    let end = start + 1 + pattern.get(start + 1..)?.iter().position(|c| *c == ']')?;
    let mut members = &pattern[start..end];
    let mut is_member = false;
    loop {
        let (range, rest) = match members {
            [low, '-', high, rest @ ..] => (*low..=*high, rest),
            [one, rest @ ..] => (*one..=*one, rest),
            [] => return Some((is_member != is_negated, end + 1)),
        };
        is_member |= range.contains(&c);
        members = rest;
    }
}

/// True if the pattern matches `path` or one of its parents. So `model` and `model/*` both cover
/// everything in `model`.
#[must_use]
pub fn covers(pattern: &str, path: &str) -> bool {
    let pattern = pattern.strip_suffix("/*").unwrap_or(pattern);
    let mut above = path.match_indices('/').map(|(end, _)| &path[..end]);
    matches(pattern, path) || above.any(|place| matches(pattern, place))
}

#[cfg(test)]
mod tests {
    use super::{covers, matches};

    #[test]
    fn star_matches_any_string_and_question_mark_one_character() {
        for (pattern, name) in [
            ("*", ""),
            ("*", "a/b"),
            ("model/*", "model/layers.0.weight"),
            ("*.weight", "model/layers.0.weight"),
            ("*/layers.?.*", "model/layers.0.weight"),
            ("a*b*c", "a-b-b-c"),
            ("w🦀?", "w🦀x"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in
            [("", "a"), ("model/*", "optim/x"), ("a*b*c", "a-c-b"), ("?", ""), ("a", "ab")]
        {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn glob_that_matches_a_path_also_matches_everything_below_it() {
        for pattern in ["model", "model/*", "*", "mod??", "model/0", "*/weight", "model/0/weight"] {
            assert!(covers(pattern, "model/0/weight"), "{pattern}");
        }
        for pattern in ["mode", "odel", "model/", "0", "model/0/weight/x", "weight"] {
            assert!(!covers(pattern, "model/0/weight"), "{pattern}");
        }
        assert!(covers("rng", "rng") && covers("rng/*", "rng"));
    }
}
