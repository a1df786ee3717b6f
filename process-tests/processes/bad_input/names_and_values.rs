//! Tests invalid, unknown and conflicting names, sizes and request ids. Each refusal names the value and changes
//! nothing.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::txn_history;
use sdm_test_processes::text;

/// A user-generated id.
const PLAIN: &str = "0f0f0f0f-1111-4222-8333-555555555555";

/// An id that matches no object.
const UNKNOWN_ID: &str = "0f0f0f0f-1111-4222-8333-444444444444";

fn create(sdm: &Sdm, name: &str, domain: &str) {
    sdm.done(&["disk", "create", name, "--domain", domain, "--size", "64K"]);
}

#[test]
fn not_found_error_includes_the_name_or_id() {
    let cluster = Shared::cluster();
    cluster.make_domain("known");
    let sdm = cluster.sdm();
    create(&sdm, "known-disk", "known");
    let file = cluster.path("known-file");
    std::fs::write(&file, "bytes").unwrap();
    let never = cluster.path("never-written");
    for unknown in ["unknown", UNKNOWN_ID] {
        let disk: [&[&str]; 5] = [
            &["disk", "show", unknown],
            &["disk", "delete", unknown],
            &["disk", "move", unknown, "--to", "known"],
            &["disk", "export", unknown, text(&never)],
            &["disk", "export", unknown, text(&file), "--overwrite"],
        ];
        for arguments in disk {
            sdm.refused(arguments).says(3, "DISK_NOT_FOUND", &[unknown]);
        }
        let domain: [&[&str]; 5] = [
            &["domain", "show", unknown],
            &["disk", "list", "--domain", unknown],
            &["disk", "create", "x", "--domain", unknown, "--size", "1M"],
            &["disk", "move", "known-disk", "--to", unknown],
            &["disk", "import", text(&file), "--name", "x", "--domain", unknown, "--format", "raw"],
        ];
        for arguments in domain {
            sdm.refused(arguments).says(3, "DOMAIN_NOT_FOUND", &[unknown]);
        }
    }
    sdm.refused(&["txn", "show", UNKNOWN_ID]).says(3, "TXN_NOT_FOUND", &[UNKNOWN_ID]);
    assert_eq!(std::fs::read(&file).unwrap(), b"bytes", "an export of nothing wrote");
    assert!(!never.exists());
    assert!(!names(&list(&sdm, "disk")).contains(&"x".to_owned()));
}

#[test]
fn names_are_unique() {
    let cluster = Shared::cluster();
    cluster.make_domain("taken");
    cluster.make_domain("taken-2");
    let sdm = cluster.sdm();
    create(&sdm, "taken-disk", "taken");
    let before = list(&sdm, "disk").into_iter().find(|disk| disk["name"] == "taken-disk");
    let file = cluster.path("taken-file");
    std::fs::write(&file, "bytes").unwrap();
    // Disk names are unique across all domains of the pool.
    for domain in ["taken", "taken-2"] {
        let again = sdm.refused(&["disk", "create", "taken-disk", "--domain", domain, "--size", "1M"]);
        again.says(4, "DISK_EXISTS", &["taken-disk"]);
        let import = ["disk", "import", text(&file), "--name", "taken-disk", "--domain", domain, "--format", "raw"];
        sdm.refused(&import).says(4, "DISK_EXISTS", &["taken-disk"]);
    }
    let path = cluster.scratch().dir("taken-elsewhere");
    let again = sdm.refused(&["domain", "create", "taken", "--path", text(&path), "--local"]);
    again.says(4, "DOMAIN_EXISTS", &["taken"]);
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0, "a refused domain left something");
    let after = list(&sdm, "disk").into_iter().find(|disk| disk["name"] == "taken-disk");
    assert_eq!(before, after);
}

#[test]
fn invalid_name_is_refused_in_every_position() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let long = "x".repeat(129);
    for bad in ["", "../x", "a b", "-x", ".x", "ä", "x/y", "x\n", UNKNOWN_ID, &long] {
        let name = ["disk", "create", "--domain", "d", "--size", "1M", "--", bad];
        sdm.refused(&name).says(2, "BAD_NAME", &[]);
        let domain = ["domain", "create", "--path", "/nowhere", "--", bad];
        sdm.refused(&domain).says(2, "BAD_NAME", &[]);
        if bad != UNKNOWN_ID {
            sdm.refused(&["disk", "show", "--", bad]).says(2, "BAD_NAME", &[]);
        }
    }
}

#[test]
fn invalid_and_unsupported_sizes_are_refused() {
    let cluster = Shared::cluster();
    cluster.make_domain("sizes");
    let sdm = cluster.sdm();
    let create = |size: &str| {
        let size = format!("--size={size}");
        sdm.refused(&["disk", "create", "of-no-size", "--domain", "sizes", &size])
    };
    for bad in ["40GG", "", "G", "1,5G", "-1", "0", "0x10", "10iB", "99999999999999999999"] {
        create(bad).says(2, "BAD_SIZE", &["--size"]);
    }
    for large in ["9223372036854775807", "7P"] {
        create(large).states(2, "SIZE_TOO_LARGE", &["17592186044416"]);
    }
    assert!(!names(&list(&sdm, "disk")).contains(&"of-no-size".to_owned()));
    // Sizes are rounded up to the storage block size.
    let made = sdm.done(&["disk", "create", "odd-size", "--domain", "sizes", "--size", "5001"]);
    assert_eq!(made["disk"]["virtual_size"], 8192, "{made}");
    for format in ["raw", "qcow2"] {
        let name = format!("large-{format}");
        let made = sdm.done(&["disk", "create", &name, "--domain", "sizes", "--size", "1T", "--format", format]);
        assert_eq!(made["disk"]["virtual_size"], 1_u64 << 40, "{made}");
    }
}

#[test]
fn move_to_the_current_domain_is_refused() {
    let cluster = Shared::cluster();
    let dir = cluster.make_domain("here");
    let sdm = cluster.sdm();
    create(&sdm, "stays", "here");
    let before = sdm.done(&["disk", "show", "stays"]);
    sdm.refused(&["disk", "move", "stays", "--to", "here"]).says(5, "ALREADY_THERE", &["stays", "here"]);
    assert_eq!(sdm.done(&["disk", "show", "stays"]), before);
    assert_eq!(dot_names(&dir).len(), 0);
}

#[test]
fn request_id_is_deduplicated_across_members() {
    let cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("repeated");
    let members = cluster.member_names();
    let at = |number: usize| cluster.sdm_at(&[&members[number]]);
    let id = request_id(&at(0));
    let line = ["disk", "create", "once", "--domain", "repeated", "--size", "1M", "--request-id", &id];
    let first = at(0).done(&line);
    for number in [1, 2, 0] {
        let again = at(number).done(&line);
        assert_eq!(again["disk"], first["disk"], "made twice at {}", members[number]);
        assert_eq!(again["transaction"], first["transaction"]);
    }
    let other = ["disk", "create", "once", "--domain", "repeated", "--size", "2M", "--request-id", &id];
    at(1).refused(&other).says(4, "REQUEST_ID_REUSED", &[&id]);
    let moved = ["disk", "delete", "once", "--request-id", &id];
    at(2).refused(&moved).says(4, "REQUEST_ID_REUSED", &[&id]);

    let deleting = request_id(&at(1));
    let delete = ["disk", "delete", "once", "--request-id", &deleting];
    at(1).done(&delete);
    // The name no longer resolves, but the request id still does.
    assert_eq!(at(2).done(&delete)["transaction"]["phase"], "committed");

    // A refusal is remembered too, whatever has changed meanwhile.
    create(&at(0), "in-the-way", "repeated");
    let refused = request_id(&at(2));
    let line = ["disk", "create", "in-the-way", "--domain", "repeated", "--size", "1M", "--request-id", &refused];
    at(2).refused(&line).says(4, "DISK_EXISTS", &["in-the-way"]);
    at(0).done(&["disk", "delete", "in-the-way"]);
    let again = at(1).refused(&line);
    again.says(4, "DISK_EXISTS", &["in-the-way"]);
    assert!(again.hint().contains("request-id"), "{again:?}");
    assert_eq!(txn_history(&at(0), &refused).0["phase"], "refused");
}

#[test]
fn id_from_another_cluster_is_refused_and_plain_id_is_accepted() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    sdm.refused(&["disk", "delete", "x", "--request-id", "not-a-uuid"]).says(2, "BAD_REQUEST_ID", &["not-a-uuid"]);
    cluster.make_domain("plain-ids");
    // An id from a clock that is a year ahead. An expired id needs a day of cluster time, so the service tests cover it
    // with a simulated clock.
    let foreign = sdm_proto::request_id::issue(365 * 24 * 3_600_000, [3; 16]).to_string();
    let line = ["disk", "create", "foreign-id", "--domain", "plain-ids", "--size", "1M", "--request-id", &foreign];
    sdm.refused(&line).says(2, "REQUEST_ID_FOREIGN", &[&foreign]);
    assert!(!names(&list(&sdm, "disk")).contains(&"foreign-id".to_owned()));
    // A plain UUID serves as well.
    let line = ["disk", "create", "plain-id", "--domain", "plain-ids", "--size", "1M", "--request-id", PLAIN];
    let first = sdm.done(&line);
    assert_eq!(first["transaction"]["id"], PLAIN);
    assert_eq!(sdm.done(&line)["disk"], first["disk"]);
    let ids: Vec<String> = (0..3).map(|_| request_id(&sdm)).collect();
    assert!(ids.iter().all(|id| ids.iter().filter(|other| *other == id).count() == 1), "{ids:?}");
}
