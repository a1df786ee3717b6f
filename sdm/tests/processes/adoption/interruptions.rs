//! An adoption that is killed or aborted continues or can be repeated, and changes no guest data.

use super::Site;
use super::attach_line;
use super::ovirt_domain::OvirtDomain;
use super::ovirt_domain::alias;
use super::ovirt_domain::assert_blocks;
use super::ovirt_domain::id;
use super::ovirt_domain::write_block;
use crate::cluster::Topology;
use crate::cluster::items;
use crate::cluster::nothing_is_open;
use crate::cluster::request_id;
use crate::cluster::split_arguments;
use crate::host::run;
use crate::host::text;
use crate::host::until;
use std::collections::BTreeSet;

fn marks(domain: &OvirtDomain) -> usize {
    let images = std::fs::read_dir(domain.root.join("images")).expect("a domain");
    images.flatten().filter(|image| image.path().join(".sdm").exists()).count()
}

#[test]
fn adoption_of_several_pages_survives_kills_and_an_abort() {
    const DISKS: usize = 280;
    let Some(mut site) = Site::start(&Topology::three_members()) else { return };
    let domain = site.ovirt_domain(1, "data", 5);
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

    let txn = request_id(&site.sdm);
    site.done(&attach_line(&domain, &format!("--no-wait --request-id {txn}")));
    await_marks(1);
    site.cluster.kill("host-1");
    site.abort(&txn);
    site.cluster.start_node("host-1");
    if site.is_committed(&txn) {
        // The adoption was faster than the kill.
        site.detach("data");
    }
    assert_eq!((marks(&domain), items(&site.done("domain list")).len()), (0, 0));

    let txn = request_id(&site.sdm);
    let leader = site.cluster.leader();
    let client = site.sdm.start(&split_arguments(&attach_line(&domain, &format!("--request-id {txn}"))));
    await_marks(1);
    client.kill();
    site.cluster.kill(&leader);
    await_marks(DISKS / 2);
    site.cluster.kill("host-1");
    site.cluster.start_node("host-1");
    assert!(site.is_committed(&txn));
    assert_eq!(items(&site.done("disk list")).len(), DISKS);
    assert_eq!(stamps().symmetric_difference(&before).next(), None);
    site.cluster.start_node(&leader);
    site.assert_consistent("data");
    nothing_is_open(&site.sdm);
}

/// The I/O process dies at its Nth fsync, while it claims the domain, replaces ids or changes backing file names. Every
/// other attach is then aborted and repeated. `SDM_KILLS=all` tries each N.
#[test]
fn crash_at_any_sync_loses_no_guest_data() {
    let Some(mut site) = Site::start(&Topology::standard()) else { return };
    let with_clone = |site: &Site, number: u32| {
        let domain = site.ovirt_domain(number, &format!("d{number}"), 5);
        let template = domain.qcow2(20, &alias("base"), "compat=1.1");
        write_block(&template, 1);
        let middle = domain.clone_of(&template, number + 1, "vm");
        write_block(&middle, 2);
        write_block(&domain.snapshot(&middle, number + 3, "compat=1.1", true), 3);
        (domain.image(number + 1).join(id(number + 3)), domain)
    };
    site.done(&attach_line(&with_clone(&site, 100).1, ""));

    let step = if std::env::var("SDM_KILLS").is_ok_and(|mode| mode == "all") { 1 } else { 9 };
    for (round, call) in (2..60).step_by(step).enumerate() {
        let number = 1000 + 10 * call;
        let (leaf, domain) = with_clone(&site, number);
        let (txn, has_crashed) = site.crash_at_sync(call, &attach_line(&domain, ""));
        assert_blocks(&leaf, &[1, 2, 3]);
        if round % 2 == 1 {
            site.abort(&txn);
        }
        site.restart_worker("");
        if !site.is_committed(&txn) {
            site.done(&attach_line(&domain, ""));
        }
        let disks = items(&site.done(&format!("disk list --domain d{number}")));
        assert!(disks.len() == 2 && disks.iter().all(|disk| disk["shares_with_count"] == 1), "{disks:#?}");
        assert_blocks(&site.leaf(&id(number + 1)), &[1, 2, 3]);
        site.assert_consistent(&format!("d{number}"));
        if !has_crashed {
            break;
        }
    }
}
