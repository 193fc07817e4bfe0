//! Which file of the core, the agent and the Python extension imports which.
//!
//! A folder imports only folders that stand below it, so that whoever reads one need not know what is above.
//! `cargo test -p tierkeep-tidy imports -- --nocapture` prints the folders, their sizes and circles.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{read, root, sources};

/// The folders and single files of `core/src`, from the top. Those on one floor do not import each other.
const FLOORS: [&[&str]; 13] = [
    &["checkpointer"],
    &["agent"],
    &["session"],
    &["persist"],
    &["cluster", "restore"],
    &["catalog"],
    &["config"],
    &["tier"],
    &["format"],
    &["state"],
    &["util"],
    &["error"],
    &["ids"],
];

/// They name everything: the list of modules, and tests' own tiers.
const ABOVE_ALL: [&str; 2] = ["lib", "testing"];

/// A module by its names from the root: `["persist", "disk"]`.
type Module = Vec<String>;

#[test]
fn modules_import_only_from_lower_layers() {
    let graph = Graph::of(&root().join("core/src"));
    let mut faults = Vec::new();
    for (from, to) in graph.edges() {
        let a = &from[0];
        let b = &to[0];
        if a == b || ABOVE_ALL.contains(&a.as_str()) {
            continue;
        }
        let (Some(above), Some(below)) = (floor(a), floor(b)) else {
            faults.push(format!("{} -> {}: one of them has no floor", from.join("::"), b));
            continue;
        };
        if above >= below {
            faults.push(format!(
                "{} imports {}: `{b}` stands above `{a}` or beside it. Move the name down, or the code up",
                from.join("::"),
                to.join("::"),
            ));
        }
    }
    assert!(faults.is_empty(), "imports of core/src run one way:\n{}", faults.join("\n"));
}

#[test]
fn files_have_no_import_cycles() {
    let graph = Graph::of(&root().join("core/src"));
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    graph.imports.keys().for_each(|module| *sizes.entry(&module[0]).or_default() += 1);
    let circles = graph.circles();
    println!("folders and files: {sizes:?}");
    println!("floors: {}, circles of files: {}", FLOORS.len(), circles.len());
    let named =
        circles.iter().map(|circle| circle.iter().cloned().collect::<Vec<_>>().join(" <-> "));
    let named: Vec<String> = named.collect();
    assert!(named.is_empty(), "files that import each other:\n{}", named.join("\n"));
}

#[test]
fn the_agent_crate_has_no_import_cycles() {
    assert_no_cycles("node-agent/src");
}

#[test]
fn the_python_extension_has_no_import_cycles() {
    assert_no_cycles("python/src");
}

fn assert_no_cycles(folder: &str) {
    let files = Graph::of(&root().join(folder));
    let mut folders = Graph { imports: BTreeMap::new() };
    for (from, to) in &files.imports {
        folders
            .imports
            .entry(from[..1].to_vec())
            .or_default()
            .extend(to.iter().map(|to| to[..1].to_vec()));
    }
    let cycles = [files.circles(), folders.circles()].concat();
    assert!(cycles.is_empty(), "modules of {folder} that import each other: {cycles:#?}");
}

fn floor(folder: &str) -> Option<usize> {
    FLOORS.iter().position(|floor| floor.contains(&folder))
}

struct Graph {
    imports: BTreeMap<Module, BTreeSet<Module>>,
}

impl Graph {
    fn of(folder: &Path) -> Self {
        let texts: BTreeMap<Module, String> = sources(folder, &["rs"])
            .into_iter()
            .filter(|path| !path.ends_with("tests.rs"))
            .map(|path| {
                (module(path.strip_prefix(folder).expect("it is below")), code(&read(&path)))
            })
            .collect();
        let found = texts.iter().map(|(module, text)| {
            let paths = paths(text).into_iter().filter_map(|path| absolute(module, path));
            let imported = paths.filter_map(|path| file_of(path, &texts));
            (module.clone(), imported.filter(|to| to != module).collect())
        });
        Self { imports: found.collect() }
    }

    fn edges(&self) -> impl Iterator<Item = (&Module, &Module)> {
        self.imports.iter().flat_map(|(from, to)| to.iter().map(move |to| (from, to)))
    }

    /// Files that reach each other. A file may always use what the modules have that it lies in.
    fn circles(&self) -> Vec<BTreeSet<String>> {
        let reached: BTreeMap<&Module, BTreeSet<&Module>> =
            self.imports.keys().map(|module| (module, self.reach(module))).collect();
        let mut circles = BTreeSet::new();
        for (module, all) in &reached {
            let back = all.iter().filter(|other| reached[*other].contains(module));
            let circle: BTreeSet<String> = back.map(|other| other.join("::")).collect();
            if circle.len() > 1 {
                circles.insert(circle);
            }
        }
        circles.into_iter().collect()
    }

    fn reach<'a>(&'a self, from: &'a Module) -> BTreeSet<&'a Module> {
        let mut seen = BTreeSet::new();
        let mut next = vec![from];
        while let Some(module) = next.pop() {
            let imported = self.imports[module].iter().filter(|to| !module.starts_with(to));
            next.extend(
                imported.filter(|to| !ABOVE_ALL.contains(&to[0].as_str()) && seen.insert(*to)),
            );
        }
        seen
    }
}

/// `persist/disk.rs` and `persist/disk/mod.rs` are `persist::disk`.
fn module(path: &Path) -> Module {
    let path = path.with_extension("");
    let mut names: Module = path.iter().map(|name| name.to_string_lossy().into_owned()).collect();
    if names.len() > 1 && names.last().is_some_and(|name| name == "mod") {
        names.pop();
    }
    names
}

/// A file without comments, texts and its tests at the end.
fn code(text: &str) -> String {
    let end = text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len());
    let mut code = String::new();
    for line in text[..end].lines() {
        let line = line.split("//").next().unwrap_or_default();
        let outside = line.split('"').step_by(2);
        outside.for_each(|part| code.push_str(part));
        code.push('\n');
    }
    code
}

/// Every path that begins with `crate`, `super` or `self`, those of `use` trees one by one.
fn paths(code: &str) -> Vec<Module> {
    let mut found = Vec::new();
    for start in ["crate::", "super::", "self::"] {
        for (at, _) in code.match_indices(start) {
            let before = code[..at].chars().next_back();
            if !before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':') {
                walk(&code[at..], Vec::new(), &mut found);
            }
        }
    }
    found
}

/// Adds the paths of a tree such as `a::{b, c::d}`; returns what stands behind it.
fn walk<'a>(tree: &'a str, mut path: Module, found: &mut Vec<Module>) -> &'a str {
    let mut rest = tree;
    loop {
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        path.push(rest[..end].to_owned());
        rest = &rest[end..];
        let Some(next) = rest.strip_prefix("::") else { break };
        let Some(mut inside) = next.strip_prefix('{') else {
            rest = next;
            continue;
        };
        loop {
            inside = inside.trim_start_matches([',', ' ', '\n', '*']);
            if inside.is_empty() || inside.starts_with('}') {
                return inside.get(1..).unwrap_or_default();
            }
            let left = walk(inside, path.clone(), found);
            // What is behind a name, as in `name as other`.
            inside = &left[left.find([',', '}']).unwrap_or(left.len())..];
        }
    }
    found.push(path);
    rest
}

fn absolute(module: &Module, path: Module) -> Option<Module> {
    let mut path = path.into_iter().peekable();
    let mut from = match path.next()?.as_str() {
        "crate" => Vec::new(),
        "self" => module.clone(),
        _ => module[..module.len() - 1].to_vec(),
    };
    while path.next_if(|name| name == "super").is_some() {
        from.pop();
    }
    from.extend(path);
    Some(from)
}

/// The file that has what a path names.
fn file_of(mut path: Module, files: &BTreeMap<Module, String>) -> Option<Module> {
    while !path.is_empty() && !files.contains_key(&path) {
        path.pop();
    }
    (!path.is_empty()).then_some(path)
}
