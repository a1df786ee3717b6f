//! Tests the sources and formats of `sdm disk import`.
//!
//! - `streams`: compressed files, standard input and block devices.
//! - `downloads`: URLs, with `server` as their origin.
//! - `conversions`: other formats, and images that refer to other files.
//! - `appliances`: OVA files.
//! - `vms`: whole VMs.

mod appliances;
mod conversions;
mod downloads;
mod server;
mod streams;
mod vms;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Started;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::Scratch;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

/// A domain, and a directory for the files of one test. Disk names start with the domain's name.
struct Fixture {
    sdm: Sdm,
    domain: &'static str,
    directory: PathBuf,
    files: Scratch,
    _shared: Option<Shared>,
}

impl Fixture {
    fn new(domain: &'static str) -> Self {
        let shared = Shared::cluster();
        let fixture = Self::of(&shared, domain, shared.make_domain(domain));
        Self { _shared: Some(shared), ..fixture }
    }

    fn of(cluster: &Cluster, domain: &'static str, directory: PathBuf) -> Self {
        Self { sdm: cluster.sdm(), domain, directory, files: Scratch::new(domain), _shared: None }
    }

    fn disk(&self, name: &str) -> String {
        format!("{}-{name}", self.domain)
    }

    fn start(&self, source: &str, name: &str, options: &[&str], prepare: impl FnOnce(&mut Command)) -> Started {
        let line = ["disk", "import", source, "--name", &self.disk(name), "--domain", self.domain];
        self.sdm.start_with(&["-o", "json"], &[&line, options].concat(), |command| {
            for name in ["ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY"] {
                command.env_remove(name).env_remove(name.to_lowercase());
            }
            prepare(command.env("TMPDIR", self.files.dir("tmp")));
        })
    }

    fn import(&self, source: &str, name: &str, options: &[&str]) -> Finished {
        self.start(source, name, options, |_| {}).finish()
    }

    /// Exports a disk, and returns the file.
    fn export(&self, name: &str) -> PathBuf {
        let exported = self.files.join("exported");
        self.sdm.done(&["disk", "export", &self.disk(name), text(&exported), "--overwrite"]);
        exported
    }

    #[track_caller]
    fn assert_holds(&self, name: &str, file: &Path) {
        assert!(read(self.export(name)) == read(file), "{name} differs from {}", file.display());
    }

    /// Checks that the domain has this many disks, and that nothing else remains of any import.
    #[track_caller]
    fn assert_only_disks(&self, count: usize) {
        let disks = list(&self.sdm, "disk");
        assert_eq!(disks.iter().filter(|disk| disk["domain"] == self.domain).count(), count, "{disks:?}");
        let mut open = items(&self.sdm.done(&["txn", "list", "--open"]));
        open.retain(|txn| text_of(txn, "summary").contains(&format!(" {}-", self.domain)));
        assert_eq!(open, Vec::<Value>::new());
        assert_eq!(std::fs::read_dir(self.files.dir("tmp")).unwrap().count(), 0);
        until("the partial data is gone", || {
            let left = dot_names(&self.directory);
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?} {:?}", self.sdm.run(&["gc", "run"]))) }
        });
    }

    /// Runs a script in the test's directory.
    #[track_caller]
    fn shell(&self, script: &str) -> String {
        run("sh", &["-ec", &format!("cd \"$0\"; {script}"), text(self.files.path())])
    }

    fn path(&self, name: &str) -> String {
        text(&self.files.join(name)).to_owned()
    }
}

fn read(file: impl AsRef<Path>) -> Vec<u8> {
    std::fs::read(file).unwrap()
}
