//! Any member starts an operation, the death of the leader loses nothing, and a follower collects the garbage.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use std::path::PathBuf;

#[test]
fn a_disk_moves_while_the_leader_is_killed_and_its_old_copy_is_collected() {
    let mut site = Site::start(&Topology::three_members().tls());
    site.import("web");
    let old_copy = PathBuf::from(text_of(&site.done("disk show web"), "path"));
    assert!(old_copy.exists());

    // At this rate the copy takes a quarter of an hour, so it still runs when the leader dies.
    let begun = site.done("disk move web --to slow --limit 1K --no-wait");
    let txn = text_of(&begun["transaction"], "id");
    let old_leader = site.cluster.leader();
    site.cluster.kill(&old_leader);
    let leader = site.cluster.leader_other_than(&old_leader);
    let members = site.cluster.member_names();
    let follower = members.iter().find(|name| **name != old_leader && **name != leader).expect("a third member");
    let sdm = site.cluster.sdm_at(&[follower]);
    sdm.done(&["job", "limit", txn, "none"]);
    sdm.done(&["txn", "watch", txn]);
    assert_eq!(sdm.done(&["disk", "show", "web"])["domain"], "slow");

    sdm.done(&["gc", "run"]);
    assert!(list(&sdm, "gc").is_empty() && !old_copy.exists());
    site.assert_holds_image("web");
}
