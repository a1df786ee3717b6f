//! Fuzzes a replica's manifest. Each point that is offered must have all disks, in files of the manifest's directory.

use sdm_cli::commands::replica::directory::read_points;
use sdm_cli::output::Format;
use sdm_cli::output::Printer;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::vm::xml::copy_definition;
use sdm_test_support::fuzz::block_on;
use serde_json::json;
use uuid::Uuid;

pub fn seeds() -> Vec<Vec<u8>> {
    let [base, top] = [1, 2].map(Uuid::from_u128);
    let xml = "<domain><name>web</name><devices><disk><source sdm='a'/></disk></devices></domain>";
    let manifest = json!({
        "version": 1, "replica": "web", "replica_id": base, "disks": ["a"], "disk": "a", "format": "raw",
        "points": [{"name": "mon", "created_unix_ms": 1, "file": base}, {"name": "tue", "created_unix_ms": 2, "file": top}],
        "files": [{"file": base, "digest": "ab".repeat(32)}, {"file": top, "digest": null}],
        "vm": {"xml": xml, "firmware": {"uefi": ""}},
    });
    vec![manifest.to_string().into()]
}

pub fn run(input: &[u8]) -> bool {
    let Ok(manifest) = serde_json::from_slice::<Manifest>(input) else { return false };
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join(MANIFEST_FILE), input).expect("the manifest is written");
    let reading = read_points(directory.path(), manifest.replica.as_str(), Printer::new(Format::Json));
    let Ok(points) = block_on(reading) else { return false };
    for point in &points {
        assert!(!point.disks.is_empty() && point.disks.iter().map(|disk| &disk.source).eq(&manifest.disks));
        assert!(point.disks.iter().all(|disk| disk.top.parent() == Some(directory.path())));
    }
    let is_copied =
        manifest.vm.is_none_or(|vm| copy_definition(&vm.xml, "-copy", |disk| Some(disk.to_owned())).is_ok());
    is_copied && !points.is_empty()
}
