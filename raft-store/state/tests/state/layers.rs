//! Checks that imports point down through the layers that `lib.rs` lists.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

#[test]
fn no_module_imports_a_higher_layer() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src");
    let root = fs::read_to_string(source.join("lib.rs")).unwrap();
    let mut layers = BTreeMap::new();
    for (layer, item) in root.lines().filter_map(|line| line.strip_prefix("//! - ")).enumerate() {
        let (modules, _) = item.split_once(": ").unwrap();
        layers.extend(modules.split(", ").map(|module| (module.trim_matches('`'), layer)));
    }
    // A child can have another layer than its parent.
    let layer_of = |path: &str| {
        let names: Vec<&str> = path.split([':', ';', '/', '.', ' ']).filter(|name| !name.is_empty()).take(2).collect();
        layers.get(names.join("::").as_str()).or(layers.get(names[0])).copied()
    };
    let mut paths = vec![source.clone()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("lib.rs") {
            let file = path.strip_prefix(&source).unwrap().to_str().unwrap();
            let own = layer_of(file).unwrap_or_else(|| panic!("lib.rs gives {file} no layer"));
            for import in fs::read_to_string(&path).unwrap().split("use crate::").skip(1) {
                // Macros are imported from the root, and have no layer.
                let is_allowed = layer_of(import).is_none_or(|layer| layer <= own);
                assert!(is_allowed, "{file} imports {}", import.lines().next().unwrap());
            }
        }
    }
}
