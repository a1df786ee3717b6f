//! Tests the import of qcow2 files that are corrupt or refer to other files. The import is refused before a disk
//! becomes visible, and its temporary files are collected.

use crate::images::Spoilt;
use crate::images::differing_bytes;
use crate::images::spoilt_images;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt;
use sdm_test_cluster::request_id;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

#[test]
fn broken_image_or_external_reference_is_never_imported() {
    if !ready("broken_image_or_external_reference_is_never_imported", &[Need::Tool("qemu-img")]) {
        return;
    }
    let scratch = Scratch::new("spoilt");
    let spoilt = spoilt_images(scratch.path());
    let cluster = Cluster::start(&Topology::standard());
    let dir = cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    for Spoilt { name, file, reasons, mentions } in &spoilt {
        let id = request_id(&sdm);
        let import = [
            "disk",
            "import",
            text(file),
            "--name",
            name,
            "--domain",
            "share-1",
            "--format",
            "qcow2",
            "--request-id",
            &id,
        ];
        let refused = sdm.refused(&import);
        assert!(reasons.contains(&refused.reason()), "{name}: {refused:?}");
        refused.says(refused.code, refused.reason(), &[mentions]);
        assert!([5, 8, 2, 21].contains(&refused.code), "{name}: {refused:?}");
        let (txn, history_lines) = txn_history(&sdm, &id);
        assert_eq!(txn["phase"], "aborted", "{name}: {txn}");
        assert!(history_lines.iter().any(|line| line.contains(refused.reason())), "{name}: {history_lines:#?}");
        // A retry returns the recorded refusal without reading the file.
        assert_eq!(sdm.refused(&import).reason(), refused.reason(), "{name}");
    }
    assert_eq!(list(&sdm, "disk"), Vec::<Value>::new());
    assert_eq!(ovirt::read_domain(&dir).len(), 0, "something of a refused image is visible");
    sdm.done(&["gc", "run"]);
    until("what was written aside is gone", || {
        let (left, listed) = (dot_names(&dir), list(&sdm, "gc"));
        if left.is_empty() && listed.is_empty() { Ok(()) } else { Err(format!("{left:?} {listed:?}")) }
    });
    ovirt::nothing_is_left_over(&dir);
    nothing_is_open(&sdm);
    assert!(!cluster.read_log("host-1").contains("PROCESS_DIED"), "an I/O process died of a broken image");

    // The names are free again, and a raw import does not interpret the bytes.
    let absolute = &spoilt[0];
    let import = ["disk", "import", text(&absolute.file), "--name", &absolute.name, "--domain", "share-1"];
    sdm.done(&[&import[..], &["--format", "raw"]].concat());
    let exported = scratch.join("exported");
    sdm.done(&["disk", "export", &absolute.name, text(&exported)]);
    let original = std::fs::metadata(&absolute.file).expect("it is there").len();
    let bytes = std::fs::read(&exported).expect("it is there");
    std::fs::write(&exported, &bytes[..usize::try_from(original).expect("a small file")]).expect("it is written");
    assert_eq!(differing_bytes(&absolute.file, &exported), None);
}
