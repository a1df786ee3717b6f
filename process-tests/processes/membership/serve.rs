//! Tests `sdm serve`: without a configuration, and with a file that an operator wrote.

use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::program;
use sdm_test_processes::Scratch;
use sdm_test_processes::free_network;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;

/// Starts `sdm serve` with its data below `scratch`, and an empty log.
pub fn start(scratch: &Scratch, name: &str, arguments: &[&str]) -> Process {
    let log = scratch.join(&format!("{name}.log"));
    _ = std::fs::remove_file(&log);
    let mut command = program();
    command.args(["serve", "--die-with-parent"]).args(arguments).env("XDG_DATA_HOME", scratch.path());
    start_process(command, &log)
}

#[track_caller]
pub fn ready(mut process: Process) -> Process {
    until("the host is ready", || {
        assert!(process.exit_status().is_none(), "{}", process.output());
        Some(process.output()).filter(|log| log.contains("this host is ready")).ok_or_else(|| process.output())
    });
    process
}

#[track_caller]
pub fn stop(mut process: Process) {
    send(process.pid(), Signal::TERM);
    assert_eq!(process.wait_for_exit(TIMEOUT).expect("it exits by itself").code(), Some(0), "{}", process.output());
}

#[track_caller]
pub fn fails(mut process: Process, code: i32, mentions: &[&str]) {
    let (status, log) = (process.wait_for_exit(TIMEOUT).expect("it exits by itself"), process.output());
    assert_eq!(status.code(), Some(code), "{log}");
    assert!(mentions.iter().all(|mention| log.contains(mention)), "{mentions:?} in {log}");
}

/// A loopback address that no other test uses.
pub fn free_host() -> String {
    let [second, third] = free_network();
    format!("127.{second}.{third}.1")
}

#[test]
fn without_a_configuration_a_disk_can_be_created_at_once_and_after_restarts() {
    let (scratch, host) = (Scratch::new("standalone"), free_host());
    let (member, worker) = (format!("member.listen={host}:7400"), format!("worker.listen={host}:7500"));
    let start = || start(&scratch, "serve", &["--set", &member, "--set", &worker]);
    let sdm = Sdm { endpoints: vec![format!("{host}:7400")], ..Sdm::default() };

    let first = ready(start());
    let log = first.output();
    assert!(log.contains("created a single-node cluster"), "{log}");
    let next = log.lines().find_map(|line| line.strip_prefix("next, in another terminal: sdm ")).expect(&log);
    Sdm::default().done(&next.split(' ').collect::<Vec<_>>());
    stop(first);

    let mut second = ready(start());
    assert!(second.output().contains("resumed a single-node cluster"));
    sdm.done(&["disk", "create", "web-02", "--size", "1G"]);
    second.kill();

    let third = ready(start());
    sdm.done(&["disk", "create", "web-03", "--size", "1G"]);
    assert_eq!(names(&list(&sdm, "disk")), ["web-01", "web-02", "web-03"]);
    assert_eq!(names(&list(&sdm, "domain")), ["local"]);
    sdm.done(&["domain", "create", "other", "--local", "--path", text(&scratch.dir("other"))]);
    let ambiguous = sdm.refused(&["disk", "create", "web-04", "--size", "1G"]);
    assert!(ambiguous.says(2, "USAGE", &["--domain"]).hint().contains("other"));
    stop(third);

    std::fs::remove_dir_all(scratch.join("sdm/standalone/member")).unwrap();
    fails(start(), 2, &["NO_MEMBER_HERE"]);
}

#[test]
fn a_written_configuration_bootstraps_only_on_request_and_runs_its_parts_separately() {
    let (scratch, host) = (Scratch::new("serve"), free_host());
    let file = scratch.join("sdm.toml");
    let content = format!(
        "endpoints = '{host}:7400'\n[member]\nname = 'a'\nlisten = '{host}:7400'\ndata_dir = 'member'\n\
         [worker]\nname = 'w'\nlisten = '{host}:7500'\ndata_dir = 'worker'\n"
    );
    std::fs::write(&file, content).unwrap();
    let start = |name, more: &[&str]| start(&scratch, name, &[&["--config", text(&file)], more].concat());

    fails(start("both", &[]), 2, &["NO_MEMBER_HERE", "sdm.toml:5: member.data_dir", "sdm serve --bootstrap"]);
    let member = ready(start("member", &["--only", "member", "--bootstrap"]));
    assert!(!scratch.join("worker").exists());
    let worker = ready(start("worker", &["--only", "worker"]));
    let workers = Sdm::default().done(&["worker", "list", "--wait", "1", "--config", text(&file)]);
    assert_eq!(workers["items"][0]["name"], "w");
    stop(member);

    // The member starts, and stops again because its worker cannot.
    fails(start("both", &[]), 5, &["sdm.toml:9: worker.data_dir", "this process is a member"]);
    drop(worker);
    stop(ready(start("both", &[])));
}
