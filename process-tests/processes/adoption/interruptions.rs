//! An adoption that is killed or aborted continues or can be repeated, and changes no guest data.

use super::Fixture;
use super::attach_line;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::assert_blocks;
use sdm_test_cluster::ovirt_domain::id;
use sdm_test_cluster::ovirt_domain::write_block;
use sdm_test_cluster::request_id;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::collections::BTreeSet;

fn marks(domain: &OvirtDomain) -> usize {
    let images = std::fs::read_dir(domain.root.join("images")).expect("a domain");
    images.flatten().filter(|image| image.path().join(".sdm").exists()).count()
}

#[test]
fn adoption_of_several_pages_survives_kills_and_an_abort() {
    const DISKS: usize = 280;
    let Some(mut fixture) = Fixture::start(&Topology::three_members()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    domain.fill(DISKS as u32, 2);
    // A detach may add lease files.
    let stamps = || {
        let images = domain.root.join("images");
        let found = run("find", &[text(&images), "-type", "f", "-printf", "%T@ %p\n"]);
        let kept = found.lines().filter(|line| !line.ends_with(".sdm") && !line.ends_with(".lease"));
        kept.map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let before = stamps();
    let await_marks = |least: usize| {
        until("the adoption proceeds", || if marks(&domain) >= least { Ok(()) } else { Err("few marks".to_owned()) });
    };

    let txn = request_id(&fixture.sdm);
    fixture.done(&attach_line(&domain, &format!("--no-wait --request-id {txn}")));
    await_marks(1);
    fixture.cluster.kill("host-1");
    fixture.abort(&txn);
    fixture.cluster.start_node("host-1");
    if fixture.is_committed(&txn) {
        // The adoption was faster than the kill.
        fixture.detach("data");
    }
    assert_eq!((marks(&domain), items(&fixture.done("domain list")).len()), (0, 0));

    let txn = request_id(&fixture.sdm);
    let leader = fixture.cluster.leader();
    let client = fixture.sdm.start(&split_arguments(&attach_line(&domain, &format!("--request-id {txn}"))));
    await_marks(1);
    client.kill();
    fixture.cluster.kill(&leader);
    await_marks(DISKS / 2);
    fixture.cluster.kill("host-1");
    fixture.cluster.start_node("host-1");
    assert!(fixture.is_committed(&txn));
    assert_eq!(items(&fixture.done("disk list")).len(), DISKS);
    assert_eq!(stamps().symmetric_difference(&before).next(), None);
    fixture.cluster.start_node(&leader);
    fixture.assert_consistent("data");
    nothing_is_open(&fixture.sdm);
}

/// The I/O process dies at its Nth fsync, while it claims the domain, replaces ids or changes backing file names. Every
/// other attach is then aborted and repeated. `SDM_KILLS=all` tries each N.
#[test]
fn crash_at_any_sync_loses_no_guest_data() {
    let Some(mut fixture) = Fixture::start(&Topology::standard()) else { return };
    let with_clone = |fixture: &Fixture, number: u32| {
        let domain = fixture.ovirt_domain(number, &format!("d{number}"), 5);
        let template = domain.qcow2(20, &alias("base"), "compat=1.1");
        write_block(&template, 1);
        let middle = domain.clone_of(&template, number + 1, "vm");
        write_block(&middle, 2);
        write_block(&domain.snapshot(&middle, number + 3, "compat=1.1", true), 3);
        (domain.image(number + 1).join(id(number + 3)), domain)
    };
    fixture.done(&attach_line(&with_clone(&fixture, 100).1, ""));

    let step = if std::env::var("SDM_KILLS").is_ok_and(|mode| mode == "all") { 1 } else { 9 };
    for (round, call) in (2..60).step_by(step).enumerate() {
        let number = 1000 + 10 * call;
        let (leaf, domain) = with_clone(&fixture, number);
        let (txn, has_crashed) = fixture.crash_at_sync(call, &attach_line(&domain, ""));
        assert_blocks(&leaf, &[1, 2, 3]);
        if round % 2 == 1 {
            fixture.abort(&txn);
        }
        fixture.restart_worker("");
        if !fixture.is_committed(&txn) {
            fixture.done(&attach_line(&domain, ""));
        }
        let disks = items(&fixture.done(&format!("disk list --domain d{number}")));
        assert!(disks.len() == 2 && disks.iter().all(|disk| disk["shares_with_count"] == 1), "{disks:#?}");
        assert_blocks(&fixture.leaf(&id(number + 1)), &[1, 2, 3]);
        fixture.assert_consistent(&format!("d{number}"));
        if !has_crashed {
            break;
        }
    }
}
