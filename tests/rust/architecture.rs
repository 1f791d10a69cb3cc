//! Checks which modules of the crate use which others, by comparing the paths named in `src/` with a table.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The top-level modules by level: each names only those before its own level, and itself.
const LEVELS: &[&[&str]] = &[
    &["base"],
    &["cluster", "textbook", "routing", "pool", "array", "bag"],
    &["verification"],
    &["bindings"],
];

/// The modules that consist of rooms, with these.
const GROUPS: &[(&str, &str)] = &[
    ("base", "id time random quorum declaration descriptors system line protocol wire wal executor"),
    ("cluster", "raft state lease replica store net node client"),
    ("textbook", "paxos commit gossip election replication ledger"),
    ("verification", "check sim"),
    ("routing", "ring balance proxy"),
];

/// Each room (a module of a group, another top-level module, or with a slash a part of one) with the rooms that it may
/// name. A room that is not in the table fails the test.
const MAY_IMPORT: &[(&str, &str)] = &[
    ("id", ""),
    ("time", ""),
    ("random", ""),
    ("quorum", "id"),
    ("declaration", ""),
    ("descriptors", ""),
    ("system", "time"),
    ("line", "id time"),
    ("protocol", "id time random"),
    ("wire", "id"),
    ("wal", "wire"),
    ("raft", "protocol quorum wire line id time random"),
    ("paxos", "protocol quorum wire id time random"),
    ("commit", "protocol quorum wire id time random"),
    ("gossip", "protocol quorum wire id time random"),
    ("election", "protocol quorum wire id time random"),
    ("replication", "protocol quorum wire id time random"),
    ("ledger", "protocol quorum wire id time random"),
    ("executor", "protocol wal wire id time random"),
    ("state", ""),
    ("lease", "state raft protocol id time"),
    ("replica", "raft lease state protocol wire id time random"),
    ("store", "state replica raft wire id time"),
    ("check", "id random time"),
    ("sim", "protocol check wire wal id time random"),
    // The standard worlds pass plain values to `check`, so only they need to know replicas.
    ("sim/standard", "protocol check wire wal id time random raft replica store"),
    ("sim/standard/fingerprint", "raft replica paxos commit election gossip replication ledger"),
    ("net", "system descriptors wire id time random"),
    ("node", "system executor protocol raft replica store wal net wire id time random"),
    ("client", "system net wire store replica id time random"),
    ("client/local", "system node net store replica id time"),
    // The in-memory member (`memory:`) drives a replica of its own.
    ("client/memory", "system executor protocol raft store replica id time random"),
    ("ring", "id time random"),
    ("balance", "ring id time random"),
    ("proxy", "balance descriptors"),
    ("pool", "time random"),
    ("array", "random"),
    ("bag", ""),
    (
        "bindings",
        "id time random quorum protocol wire wal raft paxos commit gossip election replication ledger store replica \
         check sim descriptors system executor net node client ring balance proxy pool array bag",
    ),
];

/// The rooms that may read a clock, open files and sockets, and start threads.
const IMPURE: &[&str] = &["system", "net", "node", "client", "proxy", "pool", "array", "bindings"];

/// The start of the names of files in these rooms that may not.
const PURE_PART: &str = "pool/scheduler";

/// What all other rooms may not name.
const EFFECTS: &[&str] =
    &["std::time::Instant", "std::time::SystemTime", "std::fs", "std::net", "std::thread", "std::process"];

#[test]
fn rooms_name_only_the_rooms_below_them() {
    let sources = sources();
    let mut problems = Vec::new();
    for source in &sources {
        let Some(room) = source.room() else { continue };
        let Some(allowed) = allowed(&source.name) else {
            problems.push(format!("src/{}: the room `{room}` is not in the table", source.name));
            continue;
        };
        for path in source.rooms_named() {
            if !path.starts_with(&format!("{room}::")) && path != room && !is_allowed(&path, allowed) {
                problems.push(format!("src/{}: `{room}` may not name `crate::{path}`", source.name));
            }
        }
    }
    println!("{} files read", sources.len());
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

#[test]
fn no_module_names_one_above_it() {
    let module = |room: &str| {
        let room = room.split('/').next().unwrap_or(room);
        GROUPS
            .iter()
            .find(|(_, rooms)| rooms.split(' ').any(|one| one == room))
            .map_or(room.to_owned(), |(group, _)| (*group).to_owned())
    };
    let level = |module: &str| LEVELS.iter().position(|modules| modules.contains(&module)).expect("a module");
    for (room, rooms) in MAY_IMPORT {
        for (user, used) in rooms.split_whitespace().map(|used| (module(room), module(used))) {
            assert!(
                user == used || level(&used) < level(&user),
                "`{room}` of `{user}` may not name `{used}`"
            );
        }
    }
}

#[test]
fn pure_rooms_name_no_clock_no_file_no_socket_no_thread() {
    let sources = sources();
    let mut problems = Vec::new();
    let mut pure = 0;
    for source in &sources {
        if source.room().is_some_and(|room| IMPURE.contains(&room)) && !source.name.starts_with(PURE_PART) {
            continue;
        }
        pure += 1;
        for path in source.paths("std") {
            let path = format!("std::{path}");
            if EFFECTS.iter().any(|effect| path == *effect || path.starts_with(&format!("{effect}::"))) {
                problems.push(format!("src/{}: a pure room may not name `{path}`", source.name));
            }
        }
    }
    println!("{pure} of {} files are pure", sources.len());
    assert!(pure > 3, "only {pure} pure files: the guard looks in the wrong place");
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

/// Files that declare the same types, once for each operating system.
const BY_SYSTEM: &[&str] = &["pool/system/darwin.rs", "pool/system/linux.rs", "pool/system/posix.rs"];

/// Different things have different names, so that a name leads to one place. A type that only its own module sees may
/// be called what it is there.
#[test]
fn types_that_other_modules_see_have_different_names() {
    let sources = sources();
    let mut files = BTreeMap::<&str, Vec<&str>>::new();
    for source in sources.iter().filter(|source| !BY_SYSTEM.contains(&source.name.as_str())) {
        for name in source.text.lines().filter_map(declared_type) {
            files.entry(name).or_default().push(&source.name);
        }
    }
    let several: Vec<_> = files.iter().filter(|(_, files)| files.len() > 1).collect();
    println!("{} types", files.len());
    assert!(files.len() > 400, "only {} types: the guard looks in the wrong place", files.len());
    assert!(several.is_empty(), "who looks for such a name finds several types: {several:#?}");
}

/// Returns the name of the type that a line declares for other modules, if any.
fn declared_type(line: &str) -> Option<&str> {
    let code = line.trim_start().strip_prefix("pub")?.trim_start_matches(|c: char| c != ' ').trim_start();
    let code = code.strip_prefix("unsafe ").unwrap_or(code);
    let kind =
        ["struct ", "enum ", "trait ", "union ", "type "].into_iter().find(|kind| code.starts_with(kind))?;
    let name = &code[kind.len()..];
    Some(&name[..name.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(name.len())])
}

#[test]
fn whatever_python_calls_is_shielded() {
    for source in sources() {
        let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
        for (number, line) in lines.iter().enumerate().filter(|(_, line)| is_called_by_python(line)) {
            let is_shielded = number > 0 && lines[number - 1] == "#[shielded]";
            assert!(is_shielded, "src/{}:{}: put #[shielded] above {line}", source.name, number + 1);
        }
    }
}

fn is_called_by_python(line: &str) -> bool {
    line == "#[pymethods]" || line == "#[pyfunction]"
}

#[test]
fn every_rust_file_is_read() {
    // This list of rooms is independent of `sources`, so that a bug in `sources` cannot hide files: the
    // modules that lib.rs declares must be the rooms that were read.
    let sources = sources();
    let rooms: BTreeSet<&str> = sources.iter().filter_map(Source::module).collect();
    let library = fs::read_to_string(root().join("lib.rs")).expect("src/lib.rs");
    let declared: BTreeSet<&str> = library
        .lines()
        .filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';'))
        .collect();
    assert_eq!(rooms, declared);
    assert!(declared.len() >= 5, "{declared:?}");
}

#[test]
fn the_guard_sees_what_it_should_refuse() {
    let planted = Source {
        name: "ring/planted.rs".to_owned(),
        text: "// use crate::net;\nuse crate::{balance::{Picker, stats}, time};\nuse std::{fmt, fs::File};\n\
               /* crate::wal */ const WORD: &str = \"crate::raft\";\nfn f() { crate::random::mix(1); super::pool::g() }\n"
            .to_owned(),
    };
    assert_eq!(
        planted.rooms_named(),
        ["balance::Picker", "balance::stats", "pool::g", "random::mix", "time"].map(String::from)
    );
    assert_eq!(planted.paths("std"), ["fmt", "fs::File"].map(String::from));
    let ring = allowed("ring/planted.rs").expect("ring is in the table");
    assert!(is_allowed("random::mix", ring) && !is_allowed("balance::Picker", ring));
    let array = allowed("array/mod.rs").expect("array is in the table");
    assert!(is_allowed("random::Random", array) && !is_allowed("pool::memory", array));
    assert!(is_allowed("raft::Entry", allowed("sim/standard.rs").expect("a file with a row of its own")));
    assert!(is_allowed(
        "raft::Entry",
        allowed("sim/standard/raft.rs").expect("a folder with a row of its own")
    ));
    assert!(!is_allowed("raft::Entry", allowed("sim/world/run.rs").expect("a file of its room")));
}

/// Takes the name of a group from the start of a path.
fn in_group<'a>(path: &'a str, separator: &str) -> &'a str {
    let inner =
        path.split_once(separator).filter(|(first, _)| GROUPS.iter().any(|(group, _)| group == first));
    inner.map_or(path, |(_, rest)| rest)
}

fn allowed(file: &str) -> Option<&'static str> {
    let file = in_group(file, "/").trim_end_matches(".rs");
    let room = file.split('/').next()?;
    let row = |wanted: &str| MAY_IMPORT.iter().find(|(name, _)| *name == wanted).map(|(_, rooms)| *rooms);
    // A row with a slash is for a file, and also for the directory of the same name.
    let mut prefixes = file.match_indices('/').map(|(at, _)| &file[..at]).chain([file]).rev();
    prefixes.find_map(row).or_else(|| row(room))
}

fn is_allowed(path: &str, allowed: &str) -> bool {
    allowed.split_whitespace().any(|room| path == room || path.starts_with(&format!("{room}::")))
}

/// A file below `src/`, named by its path from there.
struct Source {
    name: String,
    text: String,
}

impl Source {
    /// Returns the first part of the file's path. `lib.rs` belongs to no module.
    fn module(&self) -> Option<&str> {
        let first = self.name.split('/').next()?.trim_end_matches(".rs");
        (first != "lib").then_some(first)
    }

    /// Returns the room of the file. What only declares rooms belongs to none.
    fn room(&self) -> Option<&str> {
        let first = in_group(&self.name, "/").split('/').next()?.trim_end_matches(".rs");
        (first != "lib" && first != "mod").then_some(first)
    }

    /// Returns all paths from the crate's root that the file names, by `crate::` or by a `super::` that
    /// leaves its room.
    fn rooms_named(&self) -> Vec<String> {
        let mut named: Vec<String> =
            self.paths("crate").iter().map(|path| in_group(path, "::").to_owned()).collect();
        named.extend(self.paths("super").into_iter().filter(|path| self.leaves_its_room(path)));
        named.sort();
        named.dedup();
        named
    }

    /// Returns whether `super::path` can only mean another room: the path begins with the name of a room, and
    /// there is no such module next to this file.
    fn leaves_its_room(&self, path: &str) -> bool {
        let first = path.split("::").next().unwrap_or_default();
        let here = root().join(&self.name).with_file_name(first);
        let is_room = MAY_IMPORT.iter().any(|(room, _)| *room == first);
        is_room && self.name.contains('/') && !here.is_dir() && !here.with_extension("rs").is_file()
    }

    /// Returns all paths that follow `root::` in the code, with braces expanded.
    fn paths(&self, root: &str) -> Vec<String> {
        let code = without_comments_and_strings(&self.text);
        let start = format!("{root}::");
        let mut paths = Vec::new();
        for (at, _) in code.match_indices(&start) {
            let glued = code[..at].chars().next_back().is_some_and(|c| c.is_alphanumeric() || c == '_');
            if !glued {
                expand(&code[at + start.len()..], "", &mut paths);
            }
        }
        paths.sort();
        paths.dedup();
        paths
    }
}

/// Reads a path, or a tree of paths, from the start of `text`. Returns the number of bytes read.
fn expand(text: &str, prefix: &str, paths: &mut Vec<String>) -> usize {
    let skipped = text.len() - text.trim_start().len();
    let rest = &text[skipped..];
    if rest.starts_with('{') {
        let mut at = 1;
        while at < rest.len() && !rest[at..].starts_with('}') {
            at += expand(&rest[at..], prefix, paths);
            // Skip an `as Name`, a comma and blanks, up to the next path or the end.
            at += rest[at..].find([',', '}']).unwrap_or(rest.len() - at);
            at += usize::from(rest[at..].starts_with(','));
            at += rest[at..].len() - rest[at..].trim_start().len();
        }
        return skipped + at + 1;
    }
    let length = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
    let word = &rest[..length];
    let path = match (prefix, word) {
        (_, "self" | "") => prefix.to_owned(), // `{self, …}` and a final `*`
        ("", _) => word.to_owned(),
        _ => format!("{prefix}::{word}"),
    };
    if rest[length..].starts_with("::") {
        return skipped + length + 2 + expand(&rest[length + 2..], &path, paths);
    }
    if !path.is_empty() {
        paths.push(path);
    }
    skipped + length
}

/// Returns the code with comments and the contents of strings replaced by blanks.
fn without_comments_and_strings(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if first == '"' {
            string_length(rest)
        } else if rest.starts_with("'\"'") {
            3
        } else {
            code.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };
        code.push(' ');
        rest = &rest[length..];
    }
    code
}

fn string_length(text: &str) -> usize {
    let mut escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn sources() -> Vec<Source> {
    let mut files = Vec::new();
    let mut directories = vec![root()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).expect("a folder below src") {
            let path = entry.expect("an entry below src").path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(root()).expect("below src").to_string_lossy().replace('\\', "/");
                files.push(Source { name, text: fs::read_to_string(&path).expect("UTF-8") });
            }
        }
    }
    files.sort_by(|one, other| one.name.cmp(&other.name));
    assert!(files.len() > 5, "only {} files below {}", files.len(), root().display());
    files
}
