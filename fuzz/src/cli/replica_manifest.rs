//! Fuzzes a replica's manifest. Each point that is offered must have only files of the manifest's directory.

use sdm_mirror::directory::read_replica;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_test_support::fuzz::block_on;
use sdm_vm_xml::copy_definition;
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
    let reading = read_replica(directory.path(), manifest.replica.as_str(), "");
    let Ok(points) = block_on(reading).map(|replica| replica.points) else { return false };
    for point in &points {
        let mut files = point.disks.iter().flat_map(|disk| &disk.chains).flat_map(|chain| &chain.files);
        assert!(!point.disks.is_empty() && files.all(|file| file.path.parent() == Some(directory.path())));
    }
    let is_copied =
        manifest.vm.is_none_or(|vm| copy_definition(&vm.xml, "-copy", |disk| Some(disk.to_owned())).is_ok());
    is_copied && !points.is_empty()
}
