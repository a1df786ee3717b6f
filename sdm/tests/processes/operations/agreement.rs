//! Checks that the catalog and the storage match the model: every disk is as expected, the stored metadata matches the
//! catalog, qemu reads the expected content from each layer, and the domains contain no other files or records.

use super::World;
use crate::cluster::items;
use crate::cluster::text_of;
use crate::host::text;
use crate::host::until;
use crate::luns;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use crate::ovirt;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

impl World {
    #[track_caller]
    pub(super) fn collect_garbage(&self) {
        until("no garbage is left", || {
            let run = self.sdm.run(&["gc", "run", "--timeout", "20s"]);
            let kept = |row: &Value| self.trash.values().any(|kept| row["id"] == kept.id.as_str());
            let ours: Vec<String> = self.catalogued().into_iter().map(|(_, name, _)| name).collect();
            let mut left = items(&self.sdm.done(&["gc", "list"]));
            // Other tests of the same cluster keep trash as well.
            left.retain(|row| {
                let stays = row["state"] == "trash" || row["state"] == "held";
                !kept(row) && (!stays || ours.iter().any(|name| row["domain"] == name.as_str()))
            });
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?} {}", run.stderr)) }
        });
    }

    /// Collects garbage and waits until the metadata on storage is up to date.
    #[track_caller]
    pub fn settle(&self) {
        self.collect_garbage();
        until("every projection is confirmed", || {
            let domains = self.catalogued().into_iter().map(|(_, name, _)| self.sdm.done(&["domain", "show", &name]));
            let all = self.disks().into_values().chain(domains);
            let pending: Vec<_> = all.filter(|row| row["projection_pending"] == true).collect();
            if pending.is_empty() { Ok(()) } else { Err(format!("{pending:?}")) }
        });
    }

    /// All disks of all domains, as the catalog has them.
    #[track_caller]
    pub fn disks(&self) -> BTreeMap<String, Value> {
        let list = |(_, domain, _): (_, String, _)| items(&self.sdm.done(&["disk", "list", "--domain", &domain]));
        let all = self.catalogued().into_iter().flat_map(list);
        all.map(|disk| (text_of(&disk, "name").to_owned(), disk)).collect()
    }

    /// Asserts that the catalog and the storage match the model.
    #[track_caller]
    pub fn check(&self) {
        self.settle();
        let disks = self.disks();
        let (there, expected): (Vec<_>, Vec<_>) = (disks.keys().collect(), self.model.keys().collect());
        assert_eq!(there, expected, "disks in the catalog, and those expected");
        self.check_spare();
        self.check_trash();
        for (number, domain, path) in &self.catalogued() {
            let here = disks.iter().filter(|(name, _)| self.model[*name].domain == *number);
            let here: Vec<_> = here.map(|(_, disk)| disk).collect();
            // Only the first domain has trash.
            let trash: Vec<_> = self.trash.values().filter(|_| *number == 0).map(|kept| &*kept.placement).collect();
            match self.kind(*number) {
                Kind::File => self.check_directory(path, &here, &trash),
                Kind::Block => self.check_lun(domain, path, &here, &trash),
            }
        }
    }

    #[track_caller]
    fn check_directory(&self, dir: &Path, disks: &[&Value], trash: &[&str]) {
        let mut images = ovirt::read_images(dir);
        images.retain(|image| !trash.contains(&image.name.as_str()));
        ovirt::nothing_is_left_over(dir);
        let placements: BTreeSet<&str> = disks.iter().map(|disk| text_of(disk, "placement_id")).collect();
        let found: BTreeSet<&str> = images.iter().map(|image| image.name.as_str()).collect();
        assert_eq!(found, placements, "directories in {}, and placements in the catalog", dir.display());
        for disk in disks {
            let image = images.iter().find(|image| image.name == text_of(disk, "placement_id"));
            ovirt::check_image(text_of(disk, "name"), disk, image.expect("it was just compared"));
            self.check_expected(disk);
        }
    }

    #[track_caller]
    fn check_lun(&self, domain: &str, lun: &Path, disks: &[&Value], trash: &[&str]) {
        let found = FoundDomain::read(lun);
        luns::check_domain(&found, &self.sdm.done(&["domain", "show", domain]), disks, trash);
        for disk in disks {
            self.check_expected(&luns::extract_disk(&found, disk, &self.dir(text_of(disk, "placement_id"))));
        }
    }

    /// The catalog, and what a guest sees, are as expected.
    #[track_caller]
    fn check_expected(&self, disk: &Value) {
        let name = text_of(disk, "name");
        let expected = &self.model[name];
        let volumes = disk["volumes"].as_array().expect("a disk has volumes");
        assert_eq!(disk["format"], expected.format, "format of {name}");
        assert_eq!(disk["virtual_size"], expected.size, "size of {name}");
        assert_eq!(disk["template"], expected.template, "{name} is a template");
        assert_eq!(disk["description"], expected.description.as_str(), "description of {name}");
        assert_eq!(volumes.len(), expected.layers, "layers of {name}: {volumes:?}");
        let leaf = volumes.last().expect("a chain is never empty");
        assert_eq!(leaf["preallocated"], expected.preallocated, "preallocation of {name}");
        let legal = volumes.iter().all(|volume| volume["legal"] == true);
        assert_eq!(legal, expected.legal, "legality of {name}");
        let hosts = disk["attachments"].as_array().expect("a disk has a list of attachments");
        assert_eq!(!hosts.is_empty(), expected.attached, "attachments of {name}: {hosts:?}");
        let snapshots = disk["snapshots"].as_array().expect("a disk has a list of snapshots");
        let names: Vec<&str> = snapshots.iter().map(|snapshot| text_of(snapshot, "name")).collect();
        let wanted: Vec<&str> = expected.snapshots.iter().map(|frozen| frozen.name.as_str()).collect();
        assert_eq!(names, wanted, "snapshots of {name}");
        self.same_content(volumes, leaf, &expected.content, name);
        for (snapshot, frozen) in snapshots.iter().zip(&expected.snapshots) {
            self.same_content(volumes, snapshot, &frozen.content, &format!("snapshot {} of {name}", frozen.name));
        }
    }

    /// Checks that a guest reads `content` from `layer` and its backing chain.
    #[track_caller]
    fn same_content(&self, volumes: &[Value], layer: &Value, content: &Path, what: &str) {
        let (path, format) = (text_of(layer, "path"), text_of(layer, "format"));
        let files = volumes.iter().map(|volume| Path::new(text_of(volume, "path"))).chain([content]);
        let asked = (path.to_owned(), files.map(unchanged_since).collect());
        // Most disks are as they were at the last check, and comparing all of them each time takes minutes.
        if self.compared.borrow().contains(&asked) {
            return;
        }
        let compared = crate::host::try_run("qemu-img", &["compare", "-f", format, "-F", "raw", path, text(content)]);
        let output =
            String::from_utf8_lossy(&compared.stdout).into_owned() + &String::from_utf8_lossy(&compared.stderr);
        assert!(compared.status.success(), "{what} is not what was written: {output}");
        self.compared.borrow_mut().insert(asked);
    }
}

/// A file's identity and change time, which cannot be set back.
pub type Unchanged = (u64, i64, i64);

fn unchanged_since(path: &Path) -> Unchanged {
    let file = path.metadata().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    (file.ino(), file.ctime(), file.ctime_nsec())
}
