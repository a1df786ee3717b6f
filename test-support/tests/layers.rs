//! Checks that imports point down in every crate. The header of each `lib.rs` lists its modules, lowest first, in items
//! of the form "- `a`, `b`: purpose". A module may import only those before it. Inline unit tests may import any module.
//!
//! A method needs no import, so the calls of the methods of `State` are checked by the same rule.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::path::PathBuf;

const CRATES: [&str; 12] = [
    "proto",
    "vm-xml",
    "server",
    "client",
    "mirror",
    "state",
    "raft-store",
    "coordinator",
    "host-io",
    "storage-worker",
    "cli",
    "chaos-tests",
];

/// The keys of the configuration file are derived from the options of the commands, and the commands read that file.
const EXCEPTION: &str = "cli/src/configuration/keys.rs";

/// The position of each listed module, and of each name that the crate's root exports from one.
fn positions(root: &str) -> BTreeMap<&str, usize> {
    let mut positions = BTreeMap::new();
    for item in root.lines().filter_map(|line| line.strip_prefix("//! - `")) {
        let Some((modules, _)) = item.split_once("`: ") else { continue };
        for module in modules.split("`, `") {
            positions.insert(module, positions.len());
        }
    }
    for line in root.lines() {
        let Some((_, path)) = line.strip_prefix("pub").and_then(|rest| rest.split_once(" use ")) else { continue };
        let module = first_name(path.trim_start_matches("crate::"));
        let exported = path.trim_end_matches(';').rsplit([':', ' ']).next().unwrap();
        if let Some(&position) = positions.get(module) {
            positions.entry(exported).or_insert(position);
        }
    }
    positions
}

fn first_name(path: &str) -> &str {
    path.split(|letter| !is_in_name(letter)).next().unwrap()
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// The lines of a file without its comments and inline tests.
fn product_lines(text: &str) -> impl Iterator<Item = &str> {
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product.lines().filter(|line| !line.trim_start().starts_with("//"))
}

/// The lines of `file`, a path relative to `src`, that name a later module than its own.
fn upward_imports(positions: &BTreeMap<&str, usize>, file: &str, text: &str) -> Vec<String> {
    let Some(own) = positions.get(first_name(file)) else {
        return vec!["the crate's root does not list it".to_owned()];
    };
    let is_child_of_root = !file.trim_end_matches("/mod.rs").contains('/');
    let mut found = Vec::new();
    for line in product_lines(text) {
        let line = if is_child_of_root && line.starts_with("use super::") {
            line.replace("super::", "crate::")
        } else {
            line.to_owned()
        };
        let mut imported = line.split("crate::").skip(1).filter_map(|path| positions.get(first_name(path)));
        if imported.any(|position| position > own) {
            found.push(line);
        }
    }
    found
}

/// The code of a file, divided by whether `self` is a `State` in it.
#[derive(Default)]
struct Code {
    in_impl_state: String,
    elsewhere: String,
}

impl Code {
    /// Joins the lines of a chain of calls, so that each call follows its receiver.
    fn of(text: &str) -> Self {
        let mut code = Self::default();
        let mut is_in_impl_state = false;
        for line in product_lines(text) {
            if line == "impl State {" || line == "}" {
                is_in_impl_state = line != "}";
            }
            let part = if is_in_impl_state { &mut code.in_impl_state } else { &mut code.elsewhere };
            let line = line.trim_start();
            if !line.starts_with('.') {
                part.push(' ');
            }
            part.push_str(line);
        }
        code
    }

    fn defined_methods(&self) -> impl Iterator<Item = &str> {
        self.in_impl_state.split(" fn ").skip(1).map(first_name)
    }

    /// Other types have methods of the same names, so a call counts only if its receiver is known to be a `State`.
    fn called_methods(&self) -> BTreeSet<&str> {
        let mut called = BTreeSet::new();
        called.extend(methods_called_on(&self.in_impl_state, "self"));
        called.extend(names_after(&self.in_impl_state, "Self::"));
        for code in [&self.in_impl_state, &self.elsewhere] {
            called.extend(names_after(code, "State::"));
            for name in names_of_states(code) {
                called.extend(methods_called_on(code, name));
                called.extend(methods_called_on(code, &format!("self.{name}")));
            }
        }
        called
    }
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// `state`, and the parameters and fields that are declared as a `State` or a reference to one.
fn names_of_states(code: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::from(["state"]);
    for (at, separator) in code.match_indices(": ") {
        let mut declared = code[at + separator.len()..].trim_start_matches('&');
        if let Some(lifetime) = declared.strip_prefix('\'') {
            declared = lifetime.trim_start_matches(is_in_name).trim_start();
        }
        if first_name(declared.trim_start_matches("mut ")) == "State" {
            names.extend(code[..at].rsplit(|letter| !is_in_name(letter)).next());
        }
    }
    names
}

/// The code after each `prefix` that is neither a field nor the end of a longer name.
fn code_after<'c>(code: &'c str, prefix: &str) -> Vec<&'c str> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices(prefix) {
        let before = &code[..at];
        let is_field = before.ends_with('.') && !before.ends_with("..");
        if !is_field && !before.ends_with(is_in_name) {
            found.push(&code[at + prefix.len()..]);
        }
    }
    found
}

fn names_after<'c>(code: &'c str, prefix: &str) -> Vec<&'c str> {
    code_after(code, prefix).into_iter().map(first_name).collect()
}

fn methods_called_on<'c>(code: &'c str, receiver: &str) -> Vec<&'c str> {
    let mut found = Vec::new();
    for rest in code_after(code, &format!("{receiver}.")) {
        let name = first_name(rest);
        if rest[name.len()..].starts_with(['(', ':']) {
            found.push(name);
        }
    }
    found
}

/// The calls of methods of `State` that a later module than the caller's defines. The keys are paths relative to `src`.
fn upward_calls(positions: &BTreeMap<&str, usize>, files: &BTreeMap<String, Code>) -> Vec<String> {
    let mut definitions = BTreeMap::new();
    for (file, code) in files {
        for method in code.defined_methods() {
            definitions.insert(method, file);
        }
    }
    let mut found = Vec::new();
    for (file, code) in files {
        for method in code.called_methods() {
            let Some(definition) = definitions.get(method) else { continue };
            if positions[first_name(definition)] > positions[first_name(file)] {
                found.push(format!("{file} calls `{method}` of {definition}"));
            }
        }
    }
    found
}

#[test]
fn no_module_imports_a_later_one() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut faults = Vec::new();
    for name in CRATES {
        let source = repository.join(name).join("src");
        let root =
            fs::read_to_string(source.join("lib.rs")).or_else(|_| fs::read_to_string(source.join("main.rs"))).unwrap();
        let positions = positions(&root);
        for path in rust_files(&source) {
            let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
            if file == "lib.rs" || file == "main.rs" || path.ends_with(EXCEPTION) {
                continue;
            }
            for fault in upward_imports(&positions, file, &fs::read_to_string(&path).unwrap()) {
                faults.push(format!("{name}/src/{file}: {fault}"));
            }
        }
    }
    assert!(faults.is_empty(), "imports that point up:\n{}", faults.join("\n"));
}

#[test]
fn an_upward_import_is_found_in_each_form() {
    let positions = positions("//! - `low`, `middle`: values.\n//! - `high`: logic.\npub use high::Thing;\n");
    for line in ["use crate::high::Thing;", "use crate::Thing;", "use super::high;", "let thing = crate::high::new();"]
    {
        assert_eq!(upward_imports(&positions, "middle/mod.rs", line).len(), 1, "{line}");
    }
    assert_eq!(upward_imports(&positions, "low.rs", "use crate::middle;").len(), 1);
    assert_eq!(upward_imports(&positions, "unlisted.rs", "").len(), 1);
    assert!(upward_imports(&positions, "middle/child.rs", "use crate::low;\nuse super::high;").is_empty());
}

#[test]
fn no_module_calls_a_method_of_the_state_that_a_later_one_defines() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../state/src");
    let root = fs::read_to_string(source.join("lib.rs")).unwrap();
    let mut files = BTreeMap::new();
    for path in rust_files(&source) {
        let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
        if file != "lib.rs" {
            files.insert(file.to_owned(), Code::of(&fs::read_to_string(&path).unwrap()));
        }
    }
    assert!(files["apply/mod.rs"].defined_methods().any(|method| method == "apply"), "no methods were read");
    let faults = upward_calls(&positions(&root), &files);
    assert!(faults.is_empty(), "calls that point up:\n{}", faults.join("\n"));
}

#[test]
fn an_upward_call_is_found_in_each_form() {
    let positions = positions("//! - `low`, `middle`, `high`: logic.\n");
    let count = |caller: &str, text: &str| {
        let definition = Code::of("impl State {\n    pub fn query(&self) {}\n}\n");
        let files = BTreeMap::from([("middle/mod.rs".to_owned(), definition), (caller.to_owned(), Code::of(text))]);
        upward_calls(&positions, &files).len()
    };
    let calls = [
        "state.query()",
        "state\n    .query()",
        "self.state.query()",
        "Row { ..state.query() }",
        "rows.map(State::query)",
        "fn compare(before: &'s State) { before.query() }",
        "fn change(other: &mut State) { other.query() }",
        "impl State {\n    fn other(&self) { self.query() }\n}",
        "impl State {\n    fn other() { Self::query() }\n}",
    ];
    for text in calls {
        assert_eq!(count("low.rs", text), 1, "{text}");
        assert_eq!(count("middle/child.rs", text), 0, "{text}");
        assert_eq!(count("high.rs", text), 0, "{text}");
    }
    let others = ["state.query", "domain.state.query()", "KeyState::query()", "impl Row {\n    self.query()\n}"];
    for text in others {
        assert_eq!(count("low.rs", text), 0, "{text}");
    }
}

/// The files of the state that may name the unreleased level. Each comparison of levels must stay for the replay of old
/// logs, so new behaviour goes into a few owners of rules instead of their callers.
const FILES_WITH_NEW_LEVEL: [&str; 19] = [
    "apply/cluster/later_changes.rs",
    "apply/disk/projections.rs",
    "apply/replicas/requests.rs",
    "apply/retirement.rs",
    "apply/room.rs",
    "apply/stamps.rs",
    "apply/work/reports.rs",
    "assignments/stamps.rs",
    "command.rs",
    "plan/certificates.rs",
    "plan/conditions/mod.rs",
    "plan/replicas/shared_anchors.rs",
    "runs/host.rs",
    "runs/missing_disks.rs",
    "state/damage.rs",
    "state/hosts.rs",
    "state/runs.rs",
    "tables/backups.rs",
    "tables/cluster/workers.rs",
];

#[test]
fn only_the_listed_files_of_the_state_name_the_unreleased_level() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../state/src");
    let level = format!("LEVEL_{}", sdm_proto::feature_level::FEATURE_LEVEL_MAX);
    let mut found = Vec::new();
    for path in rust_files(&source) {
        if fs::read_to_string(&path).unwrap().contains(&level) {
            found.push(path.strip_prefix(&source).unwrap().to_str().unwrap().to_owned());
        }
    }
    found.sort();
    assert_eq!(found, FILES_WITH_NEW_LEVEL, "these files name {level}");
}
