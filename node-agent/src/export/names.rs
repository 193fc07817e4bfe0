//! The names of tensors in an exported file.

use std::collections::{HashMap, HashSet};

use tierkeep::state::path::{Key, split};

/// What `torch.compile`, activation checkpointing and FSDP add to names, for each module that they wrap.
const WRAPPERS: [&str; 3] = ["_orig_mod.", "_checkpoint_wrapped_module.", "_fsdp_wrapped_module."];
/// What DistributedDataParallel adds at the beginning of all names of a model.
const MODULE: &str = "module.";

/// The name in the file; `None` if `path` is not below the prefix.
///
/// Without a prefix, this is the escaped path. With one, it is the rest of the path. If the rest is a single
/// key of a dict, the name is the key without escapes, because `load_state_dict` looks for that.
pub(super) fn name_in_file(path: &str, prefix: Option<&str>) -> Option<String> {
    let Some(prefix) = prefix.map(|p| p.trim_end_matches('/')).filter(|p| !p.is_empty()) else {
        return Some(path.into());
    };
    let rest = path.strip_prefix(prefix)?.strip_prefix('/')?;
    match split(rest).as_deref() {
        // Safetensors reserves this name.
        Some([Key::Str(key)]) if key != "__metadata__" && !key.is_empty() => Some(key.clone()),
        _ => Some(rest.into()),
    }
}

/// The paths as a model without wrappers has them. If two of them would become the same, all stay as they
/// are.
pub(super) fn without_wrappers(paths: &[String]) -> Vec<String> {
    let plain: Vec<String> = paths.iter().map(|path| without(path, &WRAPPERS)).collect();
    // DistributedDataParallel adds `module.` to every name below a parent. If only some names begin with it,
    // it is a part of the model.
    let mut wrapped: HashMap<&str, bool> = HashMap::new();
    for path in &plain {
        for (parent, key) in steps(path) {
            *wrapped.entry(parent).or_insert(true) &= key.starts_with(MODULE);
        }
    }
    let bare = |path: &String| {
        let keys = steps(path)
            .map(|(parent, key)| if wrapped[parent] { &key[MODULE.len()..] } else { key });
        keys.collect::<Vec<_>>().join("/")
    };
    let bare: Vec<String> = plain.iter().map(bare).collect();
    let is_one_to_one = bare.iter().collect::<HashSet<_>>().len() == paths.len();
    if is_one_to_one { bare } else { paths.to_vec() }
}

/// Each component of a path, after the path of its parent.
fn steps(path: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut at = 0;
    path.split('/').map(move |key| {
        let parent = &path[..at];
        at += key.len() + 1;
        (parent, key)
    })
}

/// Removes `words` from `path` wherever the name of a module begins.
fn without(path: &str, words: &[&str]) -> String {
    let mut left = String::with_capacity(path.len());
    let mut rest = path;
    while !rest.is_empty() {
        if let Some(word) = words.iter().find(|word| rest.starts_with(**word)) {
            rest = &rest[word.len()..];
            continue;
        }
        let end = rest.find(['.', '/']).map_or(rest.len(), |end| end + 1);
        left.push_str(&rest[..end]);
        rest = &rest[end..];
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_names_tensors_relative_to_the_selected_prefix() {
        let name = |path, prefix| name_in_file(path, Some(prefix));
        assert_eq!(name_in_file("model/w", None).as_deref(), Some("model/w"));
        assert_eq!(name("model/w", "").as_deref(), Some("model/w"));
        assert_eq!(name("model/layers.0.w", "model").as_deref(), Some("layers.0.w"));
        assert_eq!(name("model/layers.0.w", "model/").as_deref(), Some("layers.0.w"));
        assert_eq!(name("model/a~1b", "model").as_deref(), Some("a/b"));
        assert_eq!(name("model/~s17", "model").as_deref(), Some("17"));
        assert_eq!(name("model/17/x", "model").as_deref(), Some("17/x"));
        assert_eq!(name("model/~s__metadata__", "model").as_deref(), Some("~s__metadata__"));
        assert_eq!(name("models/w", "model"), None);
        assert_eq!(name("model", "model"), None);
    }

    fn bare(paths: &[&str]) -> Vec<String> {
        without_wrappers(&paths.iter().map(|path| (*path).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn export_strips_wrapper_prefixes_from_tensor_names() {
        let saved = ["model/_orig_mod.a.w", "model/_orig_mod.b._checkpoint_wrapped_module.w", "x"];
        assert_eq!(bare(&saved), ["model/a.w", "model/b.w", "x"]);
        let saved =
            ["m/module._orig_mod.a", "m/module._orig_mod.b", "optim/state/module.a/exp_avg"];
        assert_eq!(bare(&saved), ["m/a", "m/b", "optim/state/a/exp_avg"]);
        assert_eq!(bare(&["m/_orig_mod.module.a"]), ["m/a"]);
    }

    #[test]
    fn export_keeps_names_that_only_resemble_wrapper_prefixes() {
        for saved in [
            // An averaged model, a module with the name `module` among others, and words that only end like a
            // wrapper.
            ["m/n_averaged", "m/module.w"],
            ["m/my_orig_mod.w", "m/a.module.w"],
            ["module", "a/module"],
            // Both would get the same name.
            ["m/_orig_mod.w", "m/w"],
        ] {
            assert_eq!(bare(&saved), saved);
        }
    }
}
