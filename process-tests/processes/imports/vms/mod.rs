//! Tests `sdm vm import` and `sdm vm export`, without a hypervisor.
//!
//! - `packages`: the files beside it, and their sums.
//! - `exports`: exports, and imports of the exported archives.

mod exports;
mod ovf_text;
mod packages;

use super::Fixture;
use sdm_test_cluster::Finished;
use sdm_test_processes::Need;

const TOOLS: &[Need] = &[Need::Tool("tar"), Need::Tool("gzip"), Need::Tool("qemu-img")];

impl Fixture {
    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.files.join(name), text).unwrap();
    }

    /// `source` is a URL, or a file in the test's directory.
    fn import_vm(&self, source: &str, name: &str, options: &[&str]) -> Finished {
        let line = ["vm", "import", source, "--name", &self.disk(name), "--domain", self.domain];
        let started = self.sdm.start_with(&["-o", "json"], &[&line, options].concat(), |command| {
            command.current_dir(self.files.path()).env("TMPDIR", self.files.dir("tmp"));
            command.env("NO_PROXY", "*").env("no_proxy", "*");
        });
        started.finish()
    }
}
