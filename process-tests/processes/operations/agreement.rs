//! Checks that the catalog and the storage match the model: every disk is as expected, the stored metadata matches the
//! catalog, qemu reads the expected content from each layer, and the domains contain no other files or records.

use super::World;
use super::replica::MANIFEST;
use super::replica::check_manifest;
use crate::luns;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use sdm_test_cluster::list;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The lists of all domains and all disks of the cluster.
pub struct Catalog {
    domains: Vec<Value>,
    disks: Vec<Value>,
}

impl Catalog {
    #[track_caller]
    fn domain(&self, name: &str) -> &Value {
        self.domains.iter().find(|domain| domain["name"] == name).unwrap_or_else(|| panic!("no domain {name}"))
    }

    fn disks_in(&self, domain: &str) -> Vec<&Value> {
        self.disks.iter().filter(|disk| disk["domain"] == domain).collect()
    }
}

impl World {
    #[track_caller]
    pub(super) fn collect_garbage(&self) {
        until("no garbage is left", || {
            if list(&self.sdm, "gc").is_empty() {
                return Ok(());
            }
            let run = self.sdm.run(&["gc", "run", "--timeout", "20s"]);
            let kept = |row: &Value| self.trash.values().any(|kept| row["id"] == kept.id.as_str());
            let ours: Vec<String> = self.catalogued().into_iter().map(|(_, name, _)| name).collect();
            let mut left = list(&self.sdm, "gc");
            // Other tests of the same cluster keep trash as well.
            left.retain(|row| {
                let stays = row["state"] == "trash" || row["state"] == "held";
                !kept(row) && (!stays || ours.iter().any(|name| row["domain"] == name.as_str()))
            });
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?} {}", run.stderr)) }
        });
    }

    /// Collects garbage and waits until the metadata on storage is up to date. Returns the catalog at that time.
    #[track_caller]
    pub fn settle(&self) -> Catalog {
        self.collect_garbage();
        until("every projection is confirmed", || {
            let catalog = Catalog { domains: list(&self.sdm, "domain"), disks: list(&self.sdm, "disk") };
            // Other tests of the same cluster have domains as well.
            let mut ours = Vec::new();
            for (_, name, _) in self.catalogued() {
                ours.push(catalog.domain(&name));
                ours.extend(catalog.disks_in(&name));
            }
            ours.retain(|row| row["projection_pending"] == true);
            if ours.is_empty() { Ok(catalog) } else { Err(format!("{ours:?}")) }
        })
    }

    /// Asserts that the catalog and the storage match the model.
    #[track_caller]
    pub fn check(&self) {
        let catalog = self.settle();
        self.check_spare(&catalog.domains);
        self.check_block_spare(&catalog.domains, &catalog.disks);
        self.check_trash();
        self.check_replica();
        self.check_vm();
        let mut listed = BTreeMap::new();
        for (number, domain, _) in self.catalogued() {
            listed.extend(catalog.disks_in(&domain).into_iter().map(|disk| (text_of(disk, "name"), number)));
        }
        let expected: BTreeMap<_, _> = self.model.iter().map(|(name, disk)| (name.as_str(), disk.domain)).collect();
        assert_eq!(listed, expected, "disks with their domains in the catalog, and those expected");
        for (number, domain, path) in &self.catalogued() {
            let disks = catalog.disks_in(domain);
            let has_manifests = self.model.values().any(|disk| disk.domain == *number && disk.has_manifest);
            // Only the first domain has trash.
            let mut trash = Vec::new();
            if *number == 0 {
                trash.extend(self.trash.values().map(|kept| kept.placement.as_str()));
            }
            match self.kind(*number) {
                Kind::File if has_manifests => self.check_directory_with_manifests(path, &disks),
                Kind::File => self.check_directory(path, &disks, &trash),
                Kind::Block => self.check_lun(catalog.domain(domain), path, &disks, &trash),
            }
        }
    }

    /// Checks a domain without the oVirt reader, which accepts no manifest in an image's directory.
    #[track_caller]
    fn check_directory_with_manifests(&self, dir: &Path, disks: &[&Value]) {
        ovirt::nothing_is_left_over(dir);
        let placements: BTreeSet<String> = disks.iter().map(|disk| text_of(disk, "placement_id").to_owned()).collect();
        assert_eq!(visible_names(&dir.join("images")), placements, "directories, and placements in the catalog");
        for disk in disks {
            let image = dir.join("images").join(text_of(disk, "placement_id"));
            let mut files = BTreeSet::new();
            for volume in disk["volumes"].as_array().expect("a disk has volumes") {
                let id = text_of(volume, "id");
                files.extend([id.to_owned(), format!("{id}.meta")]);
            }
            if self.model[text_of(disk, "name")].has_manifest {
                files.insert(MANIFEST.to_owned());
                check_manifest(&image, disk);
            }
            assert_eq!(visible_names(&image), files, "files in {}, and those expected", image.display());
            self.check_expected(disk);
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
            let shown = with_roles_among(disk, disks);
            ovirt::check_image(text_of(disk, "name"), &shown, image.expect("it was just compared"));
            self.check_expected(disk);
        }
    }

    #[track_caller]
    fn check_lun(&self, domain: &Value, lun: &Path, disks: &[&Value], trash: &[&str]) {
        let found = FoundDomain::read(lun);
        luns::check_domain(&found, domain, disks, trash);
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
        let requested = (path.to_owned(), files.map(unchanged_since).collect());
        // Most disks are as they were at the last check, and comparing all of them each time takes minutes.
        if self.compared.borrow().contains(&requested) {
            return;
        }
        let compared = try_run("qemu-img", &["compare", "-f", format, "-F", "raw", path, text(content)]);
        let output =
            String::from_utf8_lossy(&compared.stdout).into_owned() + &String::from_utf8_lossy(&compared.stderr);
        assert!(compared.status.success(), "{what} is not what was written: {output}");
        self.compared.borrow_mut().insert(requested);
    }
}

/// The names in a directory, without sdm's marks.
fn visible_names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).expect("the directory is there");
    let names = entries.map(|entry| entry.expect("it is read").file_name().to_string_lossy().into_owned());
    names.filter(|name| !name.starts_with('.')).collect()
}

/// A file's identity and change time, which cannot be set back.
pub type Unchanged = (u64, i64, i64);

fn unchanged_since(path: &Path) -> Unchanged {
    let file = path.metadata().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    (file.ino(), file.ctime(), file.ctime_nsec())
}

/// The disk with the roles that its domain records. Users in other domains do not make a volume shared there.
fn with_roles_among(disk: &Value, disks: &[&Value]) -> Value {
    let mut shown = disk.clone();
    for volume in shown["volumes"].as_array_mut().expect("a disk has volumes") {
        if disk["template"] == false && volume["users_count"] != 1 && luns::count_users(volume, disks) == 1 {
            volume["role"] = "internal".into();
        }
    }
    shown
}
