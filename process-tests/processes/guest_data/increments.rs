//! `disk export --since` and `disk import --onto`, in files and through a pipe to another cluster.

use super::Fixture;
use sdm_test_processes::run;
use sdm_test_processes::spawn;
use sdm_test_processes::text;
use serde_json::Value;
use std::process::Stdio;

impl Fixture {
    /// Creates the disk `web` with the snapshots `mon`, `tue` and `wed`.
    pub(super) fn with_week(&self) {
        self.import("web", "cluster_size=64k");
        self.done("snapshot create web mon");
        self.guest("web", &["write -P 2 8M 128k", "discard 0 64k", "write -P 0 128k 64k"]);
        self.done("snapshot create web tue");
        self.done("disk resize web 128M");
        self.guest("web", &["write -P 3 100M 4k"]);
        self.done("snapshot create web wed");
    }

    pub(super) fn snapshot_path(&self, snapshot: &str) -> String {
        let snapshots = self.done("disk show web")["snapshots"].clone();
        let found = snapshots.as_array().unwrap().iter().find(|found| found["name"] == snapshot).unwrap();
        found["path"].as_str().unwrap().to_owned()
    }

    fn pipe(&self, export: &str, to: &Self, import: &str) -> Value {
        let mut command = self.sdm.command(&["disk", "export", "web", "-"]);
        command.args(export.split(' ')).stdout(Stdio::piped());
        let mut exporter = spawn(command);
        let arguments: Vec<&str> = ["disk", "import", "-"].into_iter().chain(import.split(' ')).collect();
        let input = exporter.stdout.take().unwrap();
        let imported =
            to.sdm.start_with(&["-o", "json"], &arguments, |command| _ = command.stdin(input)).finish().result();
        assert!(exporter.wait().unwrap().success());
        imported
    }
}

#[test]
fn increments_are_plain_overlays_that_apply_only_to_their_unchanged_base() {
    let (Some(fixture), Some(other)) = (Fixture::start(), Fixture::start()) else { return };
    fixture.with_week();
    let file = |name: &str| text(&fixture.cluster.path(&format!("{name}.qcow2"))).to_owned();
    fixture.done(&format!("disk export web {} --snapshot mon --format qcow2", file("mon")));
    for (since, day) in [("mon", "tue"), ("tue", "wed")] {
        let exported = fixture.done(&format!("disk export web {} --snapshot {day} --since {since}", file(day)));
        assert!(exported["bytes"].as_u64().unwrap() <= 8 << 16, "three clusters and the tables: {exported}");
        run("qemu-img", &["check", &file(day)]);
        run("qemu-img", &["compare", "-F", "qcow2", &fixture.snapshot_path(day), &file(day)]);
    }
    let onto_base = format!("disk export web {} --snapshot tue --since mon --overwrite --yes", file("mon"));
    fixture.refused(&onto_base).says(2, "USAGE", &["backing file"]);
    fixture.refused(&format!("disk export web {} --snapshot mon --since tue", file("no"))).says(5, "WRONG_BASE", &[]);

    fixture.pipe("--snapshot mon --format qcow2", &other, "--name web --domain fast");
    let onto = |day: &str| format!("disk import {} --onto web", file(day));
    other.refused(&onto("wed")).says(5, "WRONG_BASE", &["tue"]);
    other.refused(&onto("mon")).says(2, "INCREMENT_INVALID", &[]);
    other.refused(&format!("disk import {} --name new --domain fast", file("tue"))).says(2, "INCREMENT_INVALID", &[]);
    fixture.pipe("--snapshot tue --since mon", &other, "--onto web");
    other.refused(&onto("tue")).says(5, "WRONG_BASE", &[]);
    other.guest("web", &["write -P 9 0 512"]);
    other.refused(&onto("wed")).says(5, "WRITTEN_SINCE_BASE", &[]);
    other.assert_holds("web", "9 0 512");
    other.done("snapshot revert web tue --yes");

    let whole = std::fs::read(file("wed")).unwrap();
    std::fs::write(file("cut"), &whole[..whole.len() - (2 << 16)]).unwrap();
    other.refused(&onto("cut")).says(2, "QCOW2_TRUNCATED", &[]);
    other.done(&onto("wed"));
    for day in ["mon", "tue", "wed"] {
        run("qemu-img", &["compare", &fixture.snapshot_path(day), &other.snapshot_path(day)]);
    }
    other.done("domain check fast --hash");
}

#[test]
fn an_import_with_backing_files_refuses_a_base_that_has_only_the_right_name() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_week();
    let file = |name: &str| text(&fixture.cluster.path(&format!("{name}.qcow2"))).to_owned();
    let export = |to: &str, options: &str| fixture.done(&format!("disk export web {} --overwrite {options}", file(to)));
    let import = format!("disk import {} --with-backing --domain fast --name", file("wed"));
    export("mon", "--snapshot mon --format qcow2");
    export("tue", "--snapshot tue --since mon");
    export("wed", "--snapshot wed --since tue");
    fixture.done(&format!("{import} right"));
    export("mon", "--snapshot wed --format qcow2");
    fixture.refused(&format!("{import} wrong")).says(5, "WRONG_BASE", &["mon.qcow2"]);
    export("tue", "--snapshot wed --since mon");
    fixture.refused(&format!("{import} wrong")).says(5, "WRONG_BASE", &["tue.qcow2"]);
}
