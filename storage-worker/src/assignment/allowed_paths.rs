//! Restricts the worker to paths under its `--reach` prefixes. Paths are compared by component and never resolved,
//! because a lookup could hang.

use std::path::Component;
use std::path::Path;
use std::path::PathBuf;

/// The prefixes; none given means every path.
#[derive(Debug, Clone, Default)]
pub(crate) struct AllowedPaths(Vec<PathBuf>);

impl AllowedPaths {
    pub(crate) fn new(prefixes: Vec<PathBuf>) -> Self {
        Self(prefixes)
    }

    pub(crate) fn covers(&self, path: &Path) -> bool {
        let plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
        plain && (self.0.is_empty() || self.0.iter().any(|prefix| path.starts_with(prefix)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_matches_whole_path_components_only() {
        let reach = AllowedPaths::new(vec!["/srv/nfs1".into()]);
        let covered = |path: &str| reach.covers(Path::new(path));
        assert!(covered("/srv/nfs1") && covered("/srv/nfs1/a"));
        assert!(!covered("/srv/nfs10") && !covered("/srv") && !covered("/srv/nfs1/../nfs2") && !covered("srv/nfs1"));
        assert!(AllowedPaths::default().covers(Path::new("/anywhere")));
    }
}
