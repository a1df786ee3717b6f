//! The table of operations, each with its setup, its command and its effect on the model. Tests that cover every
//! operation iterate over this table, so a new operation needs only a new entry. A row is a command whose request id
//! names one transaction.
//!
//! `SDM_OPERATIONS=replica,vm` restricts those tests to the rows whose names start with one of these prefixes.

mod backups;
mod cluster;
mod disks;
mod setups;

use super::World;
use std::sync::LazyLock;

#[derive(Clone, Copy)]
pub struct Operation {
    /// For messages.
    pub name: &'static str,
    /// Creates what the operation needs. `disk` is a unique name, and the prefix of any other names.
    pub prepare: fn(&mut World, disk: &str),
    /// The command, without options that every change has.
    pub line: fn(&World, disk: &str) -> Vec<String>,
    /// Applies the committed operation to the model.
    pub done: fn(&mut World, disk: &str),
    /// Whether a worker step runs between begin and commit, so that pausing the worker pauses the operation.
    pub waits: bool,
    /// Whether the operation writes to existing files, so that an abort waits for its worker.
    pub in_place: bool,
}

impl Operation {
    /// Whether `SDM_OPERATIONS` selects the row.
    pub fn is_selected(&self) -> bool {
        let prefixes = std::env::var("SDM_OPERATIONS").unwrap_or_default();
        for prefix in prefixes.split(',') {
            let is_known = OPERATIONS.iter().any(|operation| operation.name.starts_with(prefix));
            assert!(is_known, "SDM_OPERATIONS: no operation's name starts with {prefix:?}");
        }
        prefixes.split(',').any(|prefix| self.name.starts_with(prefix))
    }

    /// Whether `done` reverts the operation with another command, whose entries must not be counted.
    pub fn is_taken_back(&self) -> bool {
        ["worker drain", "trash hold"].contains(&self.name)
    }

    /// Whether the operation changes only the catalog, so that its plan has no step.
    pub fn is_of_the_catalog(&self) -> bool {
        let domains = ["domain maintenance", "domain activate", "domain set"];
        let others = ["attach to", "detach from", "trash", "gc", "worker"];
        domains.iter().chain(&others).any(|kind| self.name.starts_with(kind))
    }

    pub fn is_of_stopped_disks(&self) -> bool {
        !["attach to", "detach from", "worker", "domain", "setting"].iter().any(|kind| self.name.starts_with(kind))
    }

    /// Whether the operation writes to the second domain.
    pub fn is_between_domains(&self) -> bool {
        self.name.starts_with("move") || self.name.ends_with("elsewhere")
    }
}

pub fn operation(name: &str) -> &'static Operation {
    OPERATIONS.iter().find(|operation| operation.name == name).unwrap_or_else(|| panic!("no operation {name}"))
}

pub static OPERATIONS: LazyLock<Vec<Operation>> =
    LazyLock::new(|| [disks::ROWS, cluster::ROWS, backups::ROWS].concat());
