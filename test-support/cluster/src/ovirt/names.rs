//! Lists directory entries and validates their names.

use std::path::Path;

/// The names that a glob matches.
pub fn visible_names(dir: &Path) -> Vec<String> {
    all_names(dir).into_iter().filter(|name| !name.starts_with('.')).collect()
}

/// All names, sorted.
pub fn all_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut names: Vec<String> = entries
        .map(|entry| entry.expect("a directory can be listed").file_name().into_string().expect("names are text"))
        .collect();
    names.sort();
    names
}

/// Whether vdsm accepts the name as an id.
pub fn is_uuid(name: &str) -> bool {
    let shape = |(at, c): (usize, char)| match at {
        8 | 13 | 18 | 23 => c == '-',
        _ => c.is_ascii_digit() || ('a'..='f').contains(&c),
    };
    name.len() == 36 && name.chars().enumerate().all(shape)
}
