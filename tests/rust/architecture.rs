//! Checks the rules of the source that Cargo cannot check: the order of the modules within a crate, purity, and names.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Each module of `core` and `net`, with the other modules of its crate that it may use. The first matching row counts.
const MAY_USE: &[(&str, &str)] = &[
    ("core/base", ""),
    ("core/state", ""),
    ("core/patch", ""),
    ("core/ring", "base"),
    ("core/balance", "base ring"),
    ("core/textbook", "base"),
    ("core/raft", "base"),
    ("core/lease", "base raft state"),
    ("core/replica", "base raft state lease"),
    ("core/store", "base raft state replica"),
    // The standard simulations pass plain values to the checkers, so only they know the protocols.
    ("core/verification/sim/standard", "base raft replica store textbook"),
    ("core/verification", "base"),
    ("net/system", ""),
    ("net/crypto", ""),
    ("net/pem", ""),
    ("net/descriptors", "system"),
    ("net/presence", "descriptors system"),
    ("net/proxy", "crypto descriptors pem system"),
    ("net/rpc", "crypto descriptors pem presence system"),
    ("net/node", "rpc system"),
    ("net/client/local", "node rpc system"),
    ("net/client", "presence rpc system"),
];

#[test]
fn modules_use_only_the_modules_below_them() {
    for source in sources(&["core", "net"]).iter().filter(|source| !source.name.ends_with("/lib.rs")) {
        let row = MAY_USE.iter().find(|(module, _)| source.name.starts_with(module));
        let (module, allowed) = row.unwrap_or_else(|| panic!("src/{} has no row in MAY_USE", source.name));
        for used in source.modules_used("crate") {
            let is_own = module.split('/').nth(1) == Some(used);
            assert!(is_own || allowed.split(' ').any(|one| one == used), "src/{} uses {used}", source.name);
        }
    }
}

#[test]
fn the_modules_of_arrays_use_each_other_in_no_circle() {
    let sources = sources(&["array/"]);
    let mut uses = BTreeMap::<&str, Vec<&str>>::new();
    for source in &sources {
        let module = first_word(&source.name["array/".len()..]);
        let used = source.modules_used("super").chain(source.modules_used("crate"));
        uses.entry(module).or_default().extend(used.filter(|used| *used != module));
    }
    assert!(uses["run"].contains(&"error"), "the imports were not found");
    while let Some((&leaf, _)) = uses.iter().find(|(_, used)| !used.iter().any(|one| uses.contains_key(one)))
    {
        uses.remove(leaf);
    }
    assert!(uses.is_empty(), "these modules are in a circle, or use one: {:?}", uses.keys());
}

#[test]
fn protocols_use_no_clock_no_file_no_socket_and_no_thread() {
    for source in sources(&["core", "pool/scheduler"]) {
        for used in source.modules_used("std") {
            assert!(
                !["{", "env", "fs", "net", "os", "process", "thread"].contains(&used),
                "src/{}",
                source.name
            );
        }
        // clippy.toml forbids the clocks themselves.
        assert!(!source.text.contains("clippy::disallowed_methods"), "src/{}", source.name);
    }
}

/// A search for a name should lead to one type. Types that are private to their module may share a name.
#[test]
fn types_that_other_modules_see_have_different_names() {
    let sources = sources(&[""]);
    let mut files = BTreeMap::<&str, Vec<&str>>::new();
    // The files below a `system` module declare the same types, once for each operating system.
    let is_twin = |name: &str| name.contains("/system/");
    for source in sources.iter().filter(|source| !is_twin(&source.name)) {
        for name in source.text.lines().filter_map(declared_type) {
            files.entry(name).or_default().push(&source.name);
        }
    }
    assert!(files.len() > 400, "only {} types were found", files.len());
    files.retain(|_, files| files.len() > 1);
    assert!(files.is_empty(), "several types have these names: {files:#?}");
}

#[test]
fn every_function_that_python_calls_is_shielded() {
    for source in sources(&["bindings"]) {
        let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
        for pair in lines.windows(2).filter(|pair| ["#[pymethods]", "#[pyfunction]"].contains(&pair[1])) {
            assert_eq!(pair[0], "#[shielded]", "src/{}: above {}", source.name, pair[1]);
        }
    }
}

#[test]
fn imports_and_paths_are_found_outside_comments() {
    let text =
        "// crate::store\nuse crate::raft::Run;\nuse crate::{ring, base};\nfn f() { std::fs::read(); }";
    let planted = Source { name: String::new(), text: text.to_owned() };
    // No row allows a list in braces, so each module is imported on a line of its own.
    assert_eq!(planted.modules_used("crate").collect::<Vec<_>>(), ["raft", "{"]);
    assert_eq!(planted.modules_used("std").collect::<Vec<_>>(), ["fs"]);
}

/// A file below `src/`, named by its path from there.
struct Source {
    name: String,
    text: String,
}

impl Source {
    /// Returns the word after each `root::` in the code.
    fn modules_used(&self, root: &str) -> impl Iterator<Item = &str> {
        let start = format!("{root}::");
        let code = self.text.lines().filter_map(|line| line.split("//").next());
        let paths = code.flat_map(move |line| line.split(&start).skip(1).collect::<Vec<_>>());
        paths.map(|path| if path.starts_with('{') { "{" } else { first_word(path) })
    }
}

/// Returns the name of the type that a line declares for other modules, if any.
fn declared_type(line: &str) -> Option<&str> {
    let code = line.trim_start().strip_prefix("pub")?.trim_start_matches(|c: char| c != ' ').trim_start();
    let (kind, rest) = code.strip_prefix("unsafe ").unwrap_or(code).split_once(' ')?;
    ["struct", "enum", "trait", "union", "type"].contains(&kind).then(|| first_word(rest))
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Returns the Rust files whose names begin with one of the prefixes.
fn sources(prefixes: &[&str]) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let (mut files, mut pending): (_, Vec<PathBuf>) = (Vec::new(), vec![root.clone()]);
    while let Some(path) = pending.pop() {
        let name = path.strip_prefix(&root).expect("below src").to_string_lossy().replace('\\', "/");
        if path.is_dir() {
            pending
                .extend(fs::read_dir(&path).expect("a directory").map(|entry| entry.expect("a file").path()));
        } else if path.extension() == Some("rs".as_ref()) && prefixes.iter().any(|one| name.starts_with(one))
        {
            files.push(Source { name, text: fs::read_to_string(&path).expect("UTF-8") });
        }
    }
    assert!(files.len() > 20, "only {} files begin with {prefixes:?}", files.len());
    files
}
