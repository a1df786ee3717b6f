//! Models a spare domain for domain operations, and the trash, so that the agreement check covers both.

use super::Expected;
use super::World;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

/// Number of the spare domain, where a disk's domain is a number.
pub const SPARE: usize = 2;

/// The state of the spare domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpareState {
    Active,
    /// In maintenance: no new operation starts.
    Maintained,
    /// Detached from the cluster, with its disks.
    Detached,
    /// The storage is missing, so its disks are not checked.
    Lost,
}

impl SpareState {
    /// Whether the domain's disks can be checked.
    fn has_disks(self) -> bool {
        matches!(self, Self::Active | Self::Maintained)
    }
}

/// A third domain.
#[derive(Debug)]
pub struct Spare {
    pub name: String,
    pub dir: PathBuf,
    pub stands: SpareState,
    /// Whether trash retention is disabled for the domain.
    keeps_nothing: bool,
    /// The disks that it had when it was detached or lost.
    stash: BTreeMap<String, Expected>,
}

/// A deleted disk that is kept.
#[derive(Debug)]
pub struct InTrash {
    /// The id of its garbage.
    pub id: String,
    /// The name of its directory.
    pub placement: String,
    /// Whether the garbage is held.
    held: bool,
    /// The disk that a restore brings back.
    disk: Expected,
}

/// The path to which a lost domain's directory is moved.
fn away(dir: &Path) -> PathBuf {
    dir.with_extension("away")
}

impl World {
    /// Number, name and directory or LUN of each domain that is both in the catalog and on storage.
    pub fn catalogued(&self) -> Vec<(usize, String, PathBuf)> {
        let usual = self.domains.iter().cloned().enumerate().map(|(number, (name, dir))| (number, name, dir));
        let spare = self.spare.as_ref().filter(|spare| spare.stands.has_disks());
        usual.chain(spare.map(|spare| (SPARE, spare.name.clone(), spare.dir.clone()))).collect()
    }

    /// The spare domain, which must exist.
    #[track_caller]
    pub fn spare(&self) -> &Spare {
        self.spare.as_ref().expect("there is a spare domain")
    }

    /// Brings the spare domain into the wanted state.
    #[track_caller]
    pub fn spare_state(&mut self, disk: &str, wanted: SpareState) {
        let stands = match &self.spare {
            Some(spare) => spare.stands,
            None => self.make_spare(disk),
        };
        match (stands, wanted) {
            (SpareState::Active, SpareState::Maintained) => self.spare_verb("maintenance"),
            (SpareState::Maintained, SpareState::Active) => self.spare_verb("activate"),
            (SpareState::Detached, SpareState::Active | SpareState::Maintained) => {
                self.sdm.done(&["domain", "attach", text(&self.spare().dir), "--local"]);
                self.spare_is_attached();
                self.await_spare();
                self.spare_state(disk, wanted);
            }
            (SpareState::Lost, SpareState::Active | SpareState::Maintained | SpareState::Detached) => {
                let dir = &self.spare().dir;
                std::fs::rename(away(dir), dir).expect("it is there again");
                self.spare_is_attached();
                self.await_spare();
                self.spare_state(disk, wanted);
            }
            (SpareState::Active, SpareState::Lost) => self.lose_spare(),
            (SpareState::Maintained | SpareState::Detached, SpareState::Lost) => {
                self.spare_state(disk, SpareState::Active);
                self.spare_state(disk, wanted);
            }
            (SpareState::Active, SpareState::Detached) => {
                self.spare_state(disk, SpareState::Maintained);
                self.spare_state(disk, wanted);
            }
            (SpareState::Maintained, SpareState::Detached) => {
                self.sdm.done(&["domain", "detach", &self.spare().name, "--yes"]);
                self.spare_is_detached();
            }
            (SpareState::Active, SpareState::Active)
            | (SpareState::Maintained, SpareState::Maintained)
            | (SpareState::Detached, SpareState::Detached)
            | (SpareState::Lost, SpareState::Lost) => {}
        }
        if wanted.has_disks() {
            self.spare_is(wanted);
        }
    }

    /// Takes its storage away.
    fn lose_spare(&mut self) {
        // Collect garbage first, because an unreachable domain is not collected.
        self.settle();
        let Spare { name, dir, .. } = self.spare();
        std::fs::rename(dir, away(dir)).expect("it is taken away");
        until("the spare domain is unreachable", || {
            let shown = self.sdm.done(&["domain", "show", name]);
            if shown["state"] == "unreachable" { Ok(()) } else { Err(shown.to_string()) }
        });
        self.spare_takes_its_disks(SpareState::Lost);
    }

    /// The name of the spare domain for the operation on this disk.
    pub fn spare_name(disk: &str) -> String {
        format!("{disk}-spare")
    }

    fn make_spare(&mut self, disk: &str) -> SpareState {
        let name = Self::spare_name(disk);
        let path = self.dir(&name);
        self.sdm.done(&["domain", "create", &name, "--path", text(&path), "--local"]);
        self.spare_is_made(disk);
        SpareState::Active
    }

    /// Adds a new spare domain to the model, and waits until the worker reaches it.
    #[track_caller]
    pub fn spare_is_made(&mut self, disk: &str) {
        let name = Self::spare_name(disk);
        let made = self.sdm.done(&["domain", "show", &name]);
        let dir = self.dir_of(&name).join(text_of(&made, "id"));
        let (stands, stash) = (SpareState::Active, BTreeMap::new());
        self.spare = Some(Spare { name, dir, stands, keeps_nothing: false, stash });
        self.await_spare();
    }

    /// Ensures that there is no spare domain.
    #[track_caller]
    pub fn no_spare(&mut self, disk: &str) {
        if self.spare.is_some() {
            self.empty_spare(disk);
            self.sdm.done(&["domain", "delete", &self.spare().name, "--yes"]);
            self.spare_is_gone();
        }
    }

    #[track_caller]
    fn spare_verb(&self, verb: &str) {
        self.sdm.done(&["domain", verb, &self.spare().name]);
    }

    #[track_caller]
    fn await_spare(&self) {
        self.await_domain(&self.spare().name);
    }

    /// Ensures that the spare domain is empty and in maintenance.
    #[track_caller]
    pub fn empty_spare(&mut self, disk: &str) {
        self.spare_state(disk, SpareState::Active);
        let inside: Vec<String> =
            self.model.iter().filter(|(_, disk)| disk.domain == SPARE).map(|(name, _)| name.clone()).collect();
        for name in inside {
            self.sdm.done(&["disk", "delete", &name]);
            self.model.remove(&name);
        }
        self.settle();
        self.spare_state(disk, SpareState::Maintained);
    }

    /// Updates only the model: sets the state of the spare domain.
    pub fn spare_is(&mut self, stands: SpareState) {
        self.spare.as_mut().expect("there is a spare domain").stands = stands;
    }

    /// Updates only the model: removes the spare domain and its contents.
    pub fn spare_is_gone(&mut self) {
        self.spare = None;
    }

    /// Updates only the model: detaches the spare domain with its disks.
    pub fn spare_is_detached(&mut self) {
        self.spare_takes_its_disks(SpareState::Detached);
    }

    fn spare_takes_its_disks(&mut self, stands: SpareState) {
        let (inside, others) = std::mem::take(&mut self.model).into_iter().partition(|(_, disk)| disk.domain == SPARE);
        self.model = others;
        let spare = self.spare.as_mut().expect("there is a spare domain");
        (spare.stands, spare.stash) = (stands, inside);
    }

    /// Updates only the model: attaches the spare domain with its disks.
    pub fn spare_is_attached(&mut self) {
        let spare = self.spare.as_mut().expect("there is a spare domain");
        spare.stands = SpareState::Active;
        self.model.append(&mut spare.stash);
    }

    /// Updates only the model: disables trash retention for the spare domain.
    pub fn spare_keeps_nothing(&mut self) {
        self.spare.as_mut().expect("there is a spare domain").keeps_nothing = true;
    }

    /// Updates only the model: renames the spare domain.
    pub fn spare_is_called(&mut self, name: &str) {
        name.clone_into(&mut self.spare.as_mut().expect("there is a spare domain").name);
    }

    /// Checks the spare domain, if there is one, against the cluster's list of domains.
    #[track_caller]
    pub fn check_spare(&self, domains: &[Value]) {
        let Some(spare) = &self.spare else { return };
        let shown = domains.iter().find(|domain| domain["name"] == spare.name.as_str());
        if spare.stands == SpareState::Detached {
            assert_eq!(shown, None, "a detached domain is unknown");
            assert!(spare.dir.join("images").is_dir(), "its disks stay where they are");
            return;
        }
        let shown = shown.expect("the spare domain is in the catalog");
        if spare.stands == SpareState::Lost {
            assert_eq!(shown["state"], "unreachable", "{shown}");
            return;
        }
        assert_eq!(shown["maintenance"].is_object(), spare.stands == SpareState::Maintained, "{shown}");
        assert_eq!(shown["retention_is_own"], spare.keeps_nothing, "{shown}");
        let metadata = std::fs::read_to_string(spare.dir.join("dom_md/metadata")).expect("it has metadata");
        let described = format!("DESCRIPTION={}", spare.name);
        assert!(metadata.lines().any(|line| line == described), "no {described} in {metadata}");
    }

    /// Deletes a disk of the first domain into the trash.
    #[track_caller]
    pub fn trash(&mut self, disk: &str) {
        let placement = text_of(&self.sdm.done(&["disk", "show", disk]), "placement_id").to_owned();
        let domain = self.domain(0).to_owned();
        self.sdm.done(&["domain", "set", &domain, "--retention", "1h"]);
        self.sdm.done(&["disk", "delete", disk]);
        self.sdm.done(&["domain", "set", &domain, "--retention", "default"]);
        let rows = items(&self.sdm.done(&["gc", "trash", "list", "--domain", &domain]));
        let row = rows.iter().find(|row| row["disk"] == disk).expect("it is in the trash");
        let expected = self.model.remove(disk).expect("it was made");
        let id = text_of(row, "id").to_owned();
        self.trash.insert(disk.to_owned(), InTrash { id, placement, held: false, disk: expected });
    }

    /// Updates only the model: holds or releases a deleted disk.
    pub fn is_held(&mut self, disk: &str, held: bool) {
        self.trash.get_mut(disk).expect("it is in the trash").held = held;
    }

    /// Checks that the trash and its holds match the model.
    #[track_caller]
    pub fn check_trash(&self) {
        let rows = if self.trash.is_empty() { Vec::new() } else { items(&self.sdm.done(&["gc", "list"])) };
        for (disk, kept) in &self.trash {
            let row = rows.iter().find(|row| row["id"] == kept.id.as_str());
            let row = row.unwrap_or_else(|| panic!("{disk} is not in the trash: {rows:?}"));
            assert_eq!(row["hold"].is_object(), kept.held, "{disk} is held: {row}");
        }
    }

    /// Updates only the model: restores a deleted disk.
    pub fn is_restored(&mut self, disk: &str) {
        let back = self.trash.remove(disk).expect("it was in the trash");
        self.model.insert(disk.to_owned(), back.disk);
    }

    /// Creates a garbage collection plan for the first domain, including the trash.
    #[track_caller]
    pub fn plan_collection(&mut self) {
        let plan = self.sdm.done(&["gc", "plan", "--trash", "--domain", self.domain(0)]);
        self.plan = plan["plan"].to_string();
    }
}
