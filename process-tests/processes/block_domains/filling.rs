//! Drains a file domain to a block domain, on which a raw disk has no holes.

use super::Fixture;
use sdm_test_cluster::items;

#[test]
fn drain_makes_sparse_disks_thin_and_keeps_the_trash() {
    let fixture = Fixture::start(12);
    fixture.cluster.make_domain("files");
    fixture.done("domain set files --retention 2d");
    fixture.done(&fixture.import_line("sparse", 2).replace("--domain san", "--domain files"));
    fixture.done("disk resize sparse 1GiB");
    std::fs::File::options().write(true).open(fixture.cluster.path("sparse")).unwrap().set_len(1 << 30).unwrap();
    let refused = fixture.refused("domain drain files --to san");
    assert!(refused.reason() == "NO_SPACE" && refused.hint().contains("--thin"), "{refused:?}");

    let planned = fixture.done("domain drain files --to san --thin --dry-run");
    let drained = fixture.done("domain drain files --to san --thin");
    assert!(planned["bytes"].as_u64().unwrap() >= (12 - fixture.free_extents()) << 20, "{planned}");
    assert!(drained["notes"].to_string().contains("retention"), "{drained}");
    fixture.assert_holds("sparse", "sparse");
    fixture.done("disk delete sparse");
    assert_eq!(items(&fixture.done("gc trash list")).len(), 1);
}
