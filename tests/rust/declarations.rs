//! Python's message modules are generated from the declarations in Rust.
//! `COTERIE_REWRITE=1 cargo test declarations` regenerates them.

mod queues;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use coterie_core::base::declaration::{PythonClass, PythonField, PythonModule};
use coterie_core::raft::{
    Checkpoint, HardState, Heartbeat, LeaderLease, MembershipChange, Position, RaftAnswer, RaftError,
    RaftEvent, RaftMessage, RaftRecord, RaftRequest, RaftStatus, Run, Snapshot, SnapshotId,
};
use coterie_core::verification::sim::Links;

/// The declarations in one Python module. The first is the enum (a "family" of classes) that gives the module
/// its name and documentation; the others are standalone classes.
type Module = &'static [PythonModule];

const MODULES: [Module; 6] = [
    &[RaftMessage::DECLARATION, Heartbeat::DECLARATION],
    &[RaftRecord::DECLARATION, HardState::DECLARATION, Checkpoint::DECLARATION],
    &[RaftEvent::DECLARATION],
    &[RaftRequest::DECLARATION],
    &[RaftAnswer::DECLARATION],
    &[RaftError::DECLARATION],
];

/// Names that the generated modules import, and the Python modules that define them.
const IMPORTS: [(&str, &str); 8] = [
    ("inf", "math"),
    ("Position", "coterie.raft.log"),
    ("RoleName", "coterie.raft.log"),
    ("Run", "coterie.raft.log"),
    ("Snapshot", "coterie.raft.log"),
    ("SnapshotId", "coterie.raft.log"),
    ("Change", "coterie.raft.membership"),
    ("Membership", "coterie.raft.membership"),
];

const WIDTH: usize = 120;

#[test]
fn python_has_the_messages_that_rust_declares() {
    let mut outdated = Vec::new();
    let modules = MODULES.iter().map(|module| (module[0].module, Writer::new(module).write()));
    for (module, written) in modules.chain([queues::module()]) {
        let file = format!("python/{}.py", module.replace('.', "/"));
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(&file);
        if std::env::var_os("COTERIE_REWRITE").is_some() {
            fs::write(path, written).expect("a module can be written");
        } else if fs::read_to_string(path).ok().as_deref() != Some(&written) {
            outdated.push(file);
        }
    }
    assert!(
        outdated.is_empty(),
        "behind their declarations: {}\nCOTERIE_REWRITE=1 cargo test declarations writes them anew",
        outdated.join(", ")
    );
}

/// Python classes that are written by hand because they have methods, and their files.
const BY_HAND: [(PythonModule, &str); 8] = [
    (Position::DECLARATION, "raft/log.py"),
    (Run::DECLARATION, "raft/log.py"),
    (SnapshotId::DECLARATION, "raft/log.py"),
    (Snapshot::DECLARATION, "raft/log.py"),
    (RaftStatus::DECLARATION, "raft/__init__.py"),
    (LeaderLease::DECLARATION, "raft/__init__.py"),
    (MembershipChange::DECLARATION, "raft/membership.py"),
    (Links::DECLARATION, "sim/_faults.py"),
];

#[test]
fn handwritten_classes_have_the_fields_that_rust_declares() {
    for (declared, file) in BY_HAND {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/coterie").join(file);
        let text = fs::read_to_string(path).expect("a module");
        for class in declared.classes {
            let fields: Vec<_> = class.fields.iter().map(|field| field.name).collect();
            assert_eq!(fields_of(&text, class.name), fields, "{} in {file}", class.name);
        }
    }
}

/// Returns the names of a dataclass's fields, which come between its docstring and its first method.
fn fields_of<'a>(module: &'a str, class: &str) -> Vec<&'a str> {
    let (_, body) = module.split_once(&format!("\nclass {class}:\n")).unwrap_or_else(|| panic!("no {class}"));
    let after_docs = body.splitn(3, "\"\"\"").nth(2).expect("a docstring");
    let lines = after_docs.lines().skip(1).skip_while(|line| line.is_empty());
    lines.map_while(|line| Some(line.strip_prefix("    ")?.split_once(": ")?.0)).collect()
}

/// Writes one module.
struct Writer {
    module: Module,
    /// The names that the module defines. An import that clashes with one of them gets a leading underscore.
    defined: BTreeSet<&'static str>,
    imported: BTreeSet<&'static str>,
}

impl Writer {
    fn new(module: Module) -> Self {
        let family = &module[0];
        let defined = family.classes.iter().map(|class| class.name);
        let defined = defined.chain(module.iter().map(|family| family.name)).collect();
        Self { module, defined, imported: BTreeSet::new() }
    }

    fn write(mut self) -> String {
        let family = &self.module[0];
        let mut classes = self.base(family);
        for structure in self.module.iter().filter(|declared| !declared.is_family) {
            if !family.classes.iter().any(|class| class.name == structure.name) {
                classes += &self.class(&structure.classes[0], None);
            }
        }
        for class in family.classes {
            let own = self.module.iter().find(|declared| !declared.is_family && declared.name == class.name);
            classes += &self.class(own.map_or(class, |own| &own.classes[0]), Some(family));
        }
        let protocol = family.module.split('.').nth(1).expect("a module of a protocol");
        let mut text = format!(
            "# Generated from src/core/{protocol}/messages.rs by tests/rust/declarations.rs. Do not edit.\n"
        );
        text += &docstring("", &self.docs(family.docs), &[]);
        text += "\nfrom __future__ import annotations\n\n";
        text += &self.imports(&classes);
        text += "\n__all__ = [\n";
        let public: BTreeSet<_> = self.defined.iter().collect();
        for name in public {
            let _ = writeln!(text, "    \"{name}\",");
        }
        text += "]\n";
        text += &classes;
        let former: Vec<_> = self
            .module
            .iter()
            .flat_map(|family| family.classes)
            .filter(|class| !class.formerly.is_empty())
            .collect();
        if !former.is_empty() {
            text += "\n\n# Stored pickles name these.\n";
        }
        for class in former {
            let _ = writeln!(text, "{} = {}", class.formerly, class.name);
        }
        text + "\n\ndef __dir__() -> list[str]:\n    return sorted(__all__)\n"
    }

    fn imports(&self, classes: &str) -> String {
        let mut text = "from dataclasses import dataclass\n".to_owned();
        let mut module = "";
        let named = |source: &str| {
            let name = |name: &&str| {
                if self.defined.contains(name) { format!("{name} as _{name}") } else { (*name).to_owned() }
            };
            let here = IMPORTS.iter().filter(|(name, from)| *from == source && self.imported.contains(name));
            here.map(|(imported, _)| name(imported)).collect::<Vec<_>>().join(", ")
        };
        if self.imported.contains("inf") {
            text += "from math import inf\n";
        }
        if classes.contains("ClassVar") {
            text += "from typing import ClassVar\n";
        }
        let mut ours = String::new();
        if classes.contains("_coterie.") {
            ours += "from coterie import _coterie\n";
        }
        for (name, source) in IMPORTS {
            if source != "math" && source != module && self.imported.contains(name) {
                let _ = writeln!(ours, "from {source} import {}", named(source));
                module = source;
            }
        }
        if ours.is_empty() { text } else { format!("{text}\n{ours}") }
    }

    /// Returns the base class of a family.
    fn base(&self, family: &PythonModule) -> String {
        let (name, kind) = (family.name, family.name.to_lowercase());
        let (mut docs, examples) = self.docs(family.docs);
        let first = docs.find(['.', ';', '\n']).unwrap_or(docs.len());
        docs.replace_range(first.., &format!(": the base of every {kind}."));
        let mut text = format!("\n\nclass {name}:\n{}", docstring("    ", &(docs, examples), &[]));
        text += "\n    __slots__ = ()\n";
        if is_error(family) {
            text += "    _words: ClassVar[str] = \"\"\n\n    def __str__(self) -> str:\n        return self._words.format(self)\n";
        } else if kind != "request" {
            text += &str_method(&kind);
        }
        text
    }

    fn class(&mut self, class: &PythonClass, family: Option<&PythonModule>) -> String {
        let base = family.map_or(String::new(), |family| format!("({})", family.name));
        let mut fields: Vec<(String, String, String)> = Vec::new();
        // In Python, fields without a default must come first.
        let mut may_default = true;
        for field in class.fields.iter().rev() {
            let of = self.type_of(field.of);
            let default = if may_default {
                self.default_of(field, &of, class.fields.len() == 1)
            } else {
                String::new()
            };
            may_default = !default.is_empty();
            fields.insert(0, (field.name.to_owned(), of, default));
        }
        let attributes = class.fields.iter().zip(&fields);
        let attributes: Vec<_> = attributes
            .map(|(field, (name, of, _))| {
                (format!("{name} : {}", numpydoc_type(of)), self.docs(field.docs).0)
            })
            .collect();
        let mut text = format!("\n\n@dataclass(frozen=True, slots=True)\nclass {}{base}:\n", class.name);
        text += &docstring("    ", &self.docs(class.docs), &attributes);
        if family.is_some_and(is_error) {
            let _ = write!(text, "\n    _words = \"{}\"\n", message_template(class));
        }
        if !fields.is_empty() {
            text += "\n";
        }
        for (name, of, default) in &fields {
            let default = if default.is_empty() { String::new() } else { format!(" = {default}") };
            let _ = writeln!(text, "    {name}: {of}{default}");
        }
        if family.is_none() {
            text += &str_method(&class.name.to_lowercase());
        }
        text
    }

    fn default_of(&mut self, field: &PythonField, of: &str, is_alone: bool) -> String {
        if field.default == "inf" {
            self.imported.insert("inf");
        }
        match field.default {
            "" if of.ends_with("| None") => "None".to_owned(),
            "" if field.of == "Entries" && !is_alone => "()".to_owned(),
            given => given.to_owned(),
        }
    }

    /// Returns a Rust type in Python's notation.
    fn type_of(&mut self, rust: &str) -> String {
        if let Some(inner) = rust.strip_prefix("Option<").and_then(|rest| rest.strip_suffix('>')) {
            return format!("{} | None", self.type_of(inner));
        }
        if let Some(inner) = rust.strip_prefix("Arc<").or_else(|| rust.strip_prefix("Box<")) {
            return self.type_of(inner.trim_end_matches('>'));
        }
        if let Some(inner) = rust.strip_prefix("Vec<").and_then(|rest| rest.strip_suffix('>')) {
            return format!("tuple[{}, ...]", self.type_of(inner));
        }
        if let Some((one, other)) =
            rust.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')?.split_once(','))
        {
            return format!("tuple[{}, {}]", self.type_of(one), self.type_of(other));
        }
        match rust {
            "u8" | "u64" | "usize" | "Term" | "Index" | "Round" | "ReadToken" | "NodeId" | "Weight" => {
                "int".to_owned()
            }
            "bool" => "bool".to_owned(),
            "Instant" => "float".to_owned(),
            "Bytes" => "bytes".to_owned(),
            "&'staticstr" | "InvalidChange" => "str".to_owned(),
            "Entries" => self.type_of("Vec<Run>"),
            "CommandBatch" => self.type_of("Vec<Bytes>"),
            "RaftRole" => self.type_of("RoleName"),
            "MembershipChange" => self.type_of("Change"),
            name => match IMPORTS.iter().find(|(known, _)| *known == name) {
                Some((known, _)) => {
                    self.imported.insert(known);
                    if self.defined.contains(known) { format!("_{known}") } else { name.to_owned() }
                }
                None if self.defined.contains(name) => name.to_owned(),
                None => panic!("what is a {name} in Python?"),
            },
        }
    }

    /// Converts documentation from Rust to Python. Returns the text and the examples.
    fn docs(&self, rust: &str) -> (String, String) {
        let (text, examples) = rust.split_once("```pycon\n").unwrap_or((rust, ""));
        (self.links(text.trim()), examples.trim_end().trim_end_matches("```").trim_end().to_owned())
    }

    /// Converts code and links to the notation of Sphinx.
    fn links(&self, text: &str) -> String {
        let mut pieces = text.split('`');
        let mut out = pieces.next().unwrap_or_default().to_owned();
        while let (Some(code), Some(after)) = (pieces.next(), pieces.next()) {
            if code == "None" {
                let _ = write!(out, "{code}{after}");
                continue;
            }
            let Some(before) = out.strip_suffix('[').map(ToOwned::to_owned) else {
                let _ = write!(out, "``{code}``{after}");
                continue;
            };
            let (family, name) = code.split_once("::").unwrap_or((code, ""));
            // In Python the module identifies a class's protocol, so the Rust name's prefix is dropped.
            let family = family.trim_start_matches("Raft");
            let module = MODULES.iter().find(|module| module[0].name == family);
            out = before;
            let _ = match module {
                Some(module) if name.is_empty() => write!(out, ":mod:`{}`", module[0].module),
                Some(module) if module[0].module == self.module[0].module => write!(out, ":class:`{name}`"),
                Some(module) => {
                    write!(out, "``{}.{name}``", module[0].module.rsplit('.').next().unwrap_or_default())
                }
                None => write!(out, "``{code}``"),
            };
            out += after.strip_prefix(']').unwrap_or(after);
        }
        out
    }
}

fn is_error(family: &PythonModule) -> bool {
    family.classes.iter().any(|class| !class.message.is_empty())
}

/// Returns a `__str__` method that uses Rust's text for the object.
fn str_method(kind: &str) -> String {
    format!("\n    def __str__(self) -> str:\n        return _coterie.raft_line(\"{kind}\", self)\n")
}

/// Returns the message of an error as a template for Python's `str.format`.
fn message_template(class: &PythonClass) -> String {
    let Some(first) = class.fields.first() else { return class.message.to_owned() };
    if class.message.is_empty() {
        return format!("{{0.{}}}", first.name);
    }
    class.message.replace("{0}", &format!("{{{}}}", first.name)).replace('{', "{0.")
}

/// Returns a type as numpydoc writes it.
fn numpydoc_type(of: &str) -> String {
    if let Some(some) = of.strip_suffix(" | None") {
        let words = numpydoc_type(some);
        return if words.contains(' ') { format!("{words}, or None") } else { format!("{words} or None") };
    }
    if of == "RoleName" {
        return r#"{"Follower", "PreCandidate", "Candidate", "Leader"}"#.to_owned();
    }
    let of = of.replace("[_", "[");
    let of = of.trim_start_matches('_');
    match of.strip_prefix("tuple[").and_then(|rest| rest.strip_suffix(']')) {
        Some("int, int") => "tuple of int".to_owned(),
        Some(items) => {
            items.strip_suffix(", ...").map_or("tuple".to_owned(), |item| format!("tuple of {item}"))
        }
        None => of.to_owned(),
    }
}

fn docstring(indent: &str, (text, examples): &(String, String), attributes: &[(String, String)]) -> String {
    let text = wrapped(text, indent, 3);
    let mut out = format!("{indent}\"\"\"{}\n", text.trim_start());
    if !attributes.is_empty() {
        let _ = write!(out, "\n{indent}Attributes\n{indent}----------\n");
        let inner = format!("{indent}    ");
        for (title, text) in attributes {
            let _ = write!(out, "{indent}{title}\n{}\n", wrapped(text, &inner, 0));
        }
    }
    if !examples.is_empty() {
        let _ = write!(out, "\n{indent}Examples\n{indent}--------\n");
        for line in examples.lines() {
            let _ = writeln!(out, "{}", format!("{indent}{line}").trim_end());
        }
    }
    if attributes.is_empty() && examples.is_empty() && !text.contains('\n') {
        return format!("{}\"\"\"\n", out.trim_end());
    }
    out + indent + "\"\"\"\n"
}

/// Wraps paragraphs to the line width. `taken` columns of the first line are occupied already.
fn wrapped(text: &str, indent: &str, taken: usize) -> String {
    let mut lines = Vec::new();
    for paragraph in text.split("\n\n") {
        if !lines.is_empty() {
            lines.push(String::new());
        }
        let mut line = indent.to_owned();
        for word in paragraph.split_whitespace() {
            let used = line.chars().count() + if lines.is_empty() { taken } else { 0 };
            if used + 1 + word.chars().count() > WIDTH && line.len() > indent.len() {
                lines.push(std::mem::replace(&mut line, indent.to_owned()));
            }
            if line.len() > indent.len() {
                line.push(' ');
            }
            line += word;
        }
        lines.push(line);
    }
    lines.join("\n")
}
