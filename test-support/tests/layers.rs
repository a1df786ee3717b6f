//! Checks that imports point down in every crate. The header of each `lib.rs` lists its modules, lowest first, in items
//! of the form "- `a`, `b`: purpose". A module may import only those before it. Inline unit tests may import any module.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::path::PathBuf;

const CRATES: [&str; 10] = [
    "proto",
    "vm-xml",
    "server",
    "client",
    "raft-store/state",
    "raft-store",
    "coordinator",
    "storage-worker",
    "sdm/cli",
    "chaos-tests",
];

/// The keys of the configuration file are derived from the options of the commands, and the commands read that file.
const EXCEPTION: &str = "sdm/cli/src/configuration/keys.rs";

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
    path.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap()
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

/// The lines of `file`, a path relative to `src`, that name a later module than its own.
fn upward_imports(positions: &BTreeMap<&str, usize>, file: &str, text: &str) -> Vec<String> {
    let Some(own) = positions.get(first_name(file)) else {
        return vec!["the crate's root does not list it".to_owned()];
    };
    let is_child_of_root = !file.trim_end_matches("/mod.rs").contains('/');
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut found = Vec::new();
    for line in product.lines().filter(|line| !line.trim_start().starts_with("//")) {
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
