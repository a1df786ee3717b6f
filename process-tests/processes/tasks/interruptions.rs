//! After each step of each operation, kills the client, the leader and the worker, or aborts the task.

use super::site::Site;
use super::site::WORKER;
use crate::luns;
use sdm_test_cluster::Topology;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;

const WEB: &str = "data@fast root@fast web(root,data)";

/// The task must commit although all three die after each step. Only a command that sends data is repeated meanwhile.
fn survive_kills(site: &mut Site, line: &str, steps: usize) -> serde_json::Value {
    let id = request_id(&site.cluster.sdm());
    let line = format!("{line} --request-id {id}");
    let sends_data = line.contains("import") || line.contains("--dir");
    for step in 0..steps {
        site.close_gate(step);
    }
    let mut command = Some(site.spawn(&line));
    for step in 0..steps {
        site.await_gate(step);
        let leader = site.cluster.leader();
        if let Some(command) = command.take() {
            command.kill();
        }
        site.cluster.kill(WORKER);
        site.cluster.kill(&leader);
        site.open_gate(step);
        site.cluster.start_node(&leader);
        site.cluster.start_node(WORKER);
        command = sends_data.then(|| site.spawn(&line));
    }
    let txn = site.await_end(&id);
    assert_eq!(txn["phase"], "committed", "{txn}");
    site.cluster.await_members(3);
    site.cluster.await_reach("fast", &[WORKER]);
    command.unwrap_or_else(|| site.spawn(&line)).finish().result()
}

/// Aborts the task after this many steps, and returns what the command then says.
fn abort_after(site: &Site, line: &str, steps: usize) -> String {
    let id = request_id(&site.cluster.sdm());
    site.close_gate(steps);
    let command = site.spawn(&format!("{line} --request-id {id}"));
    site.await_gate(steps);
    site.done(&format!("txn abort {id}"));
    site.open_gate(steps);
    command.finish().refusal().message().to_owned()
}

/// An operation that creates disks must leave nothing after an abort, and everything after kills.
fn interrupt_build(site: &mut Site, line: &str, steps: usize, whole: &str) {
    for step in 0..steps {
        let message = abort_after(site, line, step);
        assert!(message.contains("no new disk or VM stays"), "{message}");
        assert_eq!(site.inventory(), WEB, "after {step} steps");
    }
    survive_kills(site, line, steps);
    assert_eq!(site.inventory(), whole);
    site.verify();
}

fn site() -> Site {
    Site::start(&Topology::three_members())
}

#[test]
fn a_clone_ends_whole_or_taken_back() {
    let whole = format!("a(a-disk1,a-disk2,a-seed) a-disk1@slow a-disk2@slow a-seed@slow {WEB}");
    interrupt_build(&mut site(), "vm clone web a --to slow --cloud-init", 4, &whole);
}

#[test]
fn an_import_ends_whole_or_taken_back() {
    let mut site = site();
    site.done("vm export web web.ova --format qcow2");
    let whole = format!("a(a-disk1,a-disk2) a-disk1@slow a-disk2@slow {WEB}");
    interrupt_build(&mut site, "vm import web.ova --name a --domain slow", 3, &whole);
}

fn with_replica() -> Site {
    let site = site();
    site.done("replica create r --vm web --to slow");
    site.done("replica sync r");
    site
}

#[test]
fn a_replacement_ends_whole_or_taken_back() {
    let whole = "data-replaced@fast data@slow root-replaced@fast root@slow web(root,data)";
    interrupt_build(&mut with_replica(), "replica restore r --replace --yes --to slow", 3, whole);
}

#[test]
fn a_restore_from_a_directory_ends_whole_or_taken_back() {
    if !ready("a restore from a directory", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut site = with_replica();
    let line = format!("replica restore r --dir {} --to fast --suffix 2", text(&site.cluster.path("slow")));
    // Each disk is imported, and then converted to raw.
    interrupt_build(&mut site, &line, 5, "data2@fast data@fast root2@fast root@fast web(root,data) web2(root2,data2)");
}

#[test]
fn a_move_and_a_merge_end_whole_or_say_what_stays() {
    let mut site = site();
    site.done("vm snapshot web one");
    assert!(abort_after(&site, "vm move web --to slow", 1).ends_with("in the target: root; not moved: data"));
    assert!(abort_after(&site, "vm delete-snapshot web one", 1).ends_with("gone from root, and stays on data"));
    assert_eq!(site.inventory(), "data@fast+ root@slow web(root,data)");
    site.done("vm move web --to fast");
    site.done("snapshot create root one");
    for line in ["vm move web --to slow", "vm delete-snapshot web one"] {
        assert_eq!(survive_kills(&mut site, line, 2)["transactions"].as_array().unwrap().len(), 2);
    }
    assert_eq!(site.inventory(), "data@slow root@slow web(root,data)");
    site.verify();
}

#[test]
fn the_drain_of_a_domain_ends_whole() {
    let mut site = site();
    let report = survive_kills(&mut site, "domain drain fast --to slow", 3);
    assert_eq!(names(report["moved"].as_array().unwrap()), ["data", "root"]);
    assert_eq!(site.inventory(), "data@slow root@slow web(root,data)");
    site.verify();
}

#[test]
fn the_drain_of_a_lun_and_an_acceptance_end_whole() {
    let mut site = site();
    // The filler takes the first LUN.
    let second = site.create_san(1, 8);
    site.done("disk create filler --domain san --size 1MiB --format raw");
    site.done("vm move web --to san");
    let third = site.cluster.path("third");
    luns::append(&third, 8);
    site.done(&format!("domain extend san --device {}", text(&third)));
    let line = format!("domain drain san --device {second}");
    assert!(abort_after(&site, &line, 1).ends_with("the LUN is not marked as draining"));
    assert_eq!(site.done("domain show san")["block"]["luns"][1]["state"], "active");
    assert_eq!(survive_kills(&mut site, &line, 4)["removed"], true);

    site.done("domain maintenance san");
    site.close_gate(1);
    let id = text_of(&site.done("domain accept san --no-wait")["transaction"], "id").to_owned();
    site.await_gate(1);
    site.run(&format!("txn abort {id}")).refusal().says(5, "TXN_GOES_FORWARD", &["reads their disks"]);
    site.open_gate(1);
    assert_eq!(site.await_end(&id)["phase"], "committed");
    survive_kills(&mut site, "domain accept san", 2);
    site.done("domain activate san");
    assert_eq!(site.inventory(), "data@san filler@san root@san web(root,data)");
    site.verify();
}

#[test]
fn the_disks_of_an_import_are_collected_if_its_client_does_not_return() {
    let site = Site::start(&Topology::standard());
    site.done("vm export web web.ova --format qcow2");
    site.done("settings set peer_timeout 30s");
    let id = request_id(&site.cluster.sdm());
    site.close_gate(1);
    let command = site.spawn(&format!("vm import web.ova --name a --domain slow --request-id {id}"));
    site.await_gate(1);
    command.kill();
    site.open_gate(1);
    assert_eq!(site.inventory(), format!("a-disk1@slow {WEB}"));
    let repeated = site.run("vm import web.ova --name a --domain slow").refusal();
    assert!(repeated.hint().contains(&format!("--request-id {id}")), "{repeated:?}");
    assert_eq!(site.await_end(&id)["refusal"]["reason"], "SOURCE_GONE");
    assert_eq!(site.inventory(), WEB);
    site.verify();
}
