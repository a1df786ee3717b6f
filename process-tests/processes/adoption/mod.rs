//! Tests that `sdm domain attach` adopts oVirt's domains in place.
//!
//! - `disks`: what becomes of each kind of image, and the operations on adopted disks.
//! - `changes`: disks of sdm that oVirt changed while the domain was detached.
//! - `refusals`: domains that must not be attached.
//! - `interruptions`: kills and aborts.
//! - `block`: the same for volume groups, and their return.

mod block;
mod changes;
mod disks;
mod interruptions;
mod refusals;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::program;
use sdm_test_cluster::request_id;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// A cluster with the worker `host-1`.
struct Fixture {
    cluster: Cluster,
    sdm: Sdm,
}

fn attach_line(domain: &OvirtDomain, options: &str) -> String {
    format!("domain attach {} --local {options}", text(&domain.root))
}

/// Each entry of a dry run as `NAME STATE PROBLEM`.
fn fates(plan: &Value) -> Vec<String> {
    let fate = |image: &Value| {
        let name = image["name"].as_str().unwrap_or(text_of(image, "entry"));
        format!("{name} {} {}", text_of(image, "state"), image["problem"].as_str().unwrap_or_default())
    };
    plan["images"].as_array().expect("images").iter().map(fate).collect()
}

impl Fixture {
    /// None if QEMU's tools are missing.
    fn start(topology: &Topology) -> Option<Self> {
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        ready(&test, &[Need::Tool("qemu-img"), Need::Tool("qemu-io")]).then(|| {
            let cluster = Cluster::start(topology);
            Self { sdm: cluster.sdm(), cluster }
        })
    }

    fn ovirt_domain(&self, number: u32, name: &str, version: u32) -> OvirtDomain {
        OvirtDomain::new(&self.cluster.scratch().dir(name), number, name, version)
    }

    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.sdm.done(&split_arguments(line))
    }

    #[track_caller]
    fn refused(&self, line: &str) -> Refused {
        self.sdm.refused(&split_arguments(line))
    }

    #[track_caller]
    fn leaf(&self, disk: &str) -> PathBuf {
        let shown = self.done(&format!("disk show {disk}"));
        PathBuf::from(text_of(shown["volumes"].as_array().and_then(|chain| chain.last()).expect("a leaf"), "path"))
    }

    /// Waits for `.meta` files that are being rewritten.
    #[track_caller]
    fn assert_consistent(&self, domain: &str) {
        until("the check finds nothing", || {
            let checked = self.sdm.run(&["domain", "check", domain, "--hash"]);
            if checked.code == 0 { Ok(()) } else { Err(format!("{checked:?}")) }
        });
    }

    #[track_caller]
    fn detach(&self, domain: &str) {
        self.done("gc run");
        self.done(&format!("domain maintenance {domain}"));
        until("no .meta file is being written", || {
            let detached = self.sdm.run(&["domain", "detach", domain, "--yes"]);
            if detached.code == 0 { Ok(()) } else { Err(format!("{detached:?}")) }
        });
    }

    fn restart_worker(&mut self, failpoints: &str) {
        self.cluster.kill("host-1");
        let [plan, wrapper] = ["failpoints", "sdm-with-failpoints"].map(|name| self.cluster.path(name));
        std::fs::write(&plan, failpoints).expect("written");
        if !wrapper.exists() {
            let binary = program().get_program().to_string_lossy().into_owned();
            let script = format!("#!/bin/sh\nexport SDM_FAILPOINTS=$(cat '{}')\nexec '{binary}' \"$@\"\n", text(&plan));
            std::fs::write(&wrapper, script).expect("written");
            std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).expect("executable");
        }
        self.cluster.use_binary(Some(wrapper));
        self.cluster.start_node("host-1");
    }

    /// Starts a command whose I/O process dies at this fsync. Returns its transaction, and whether it got that far.
    fn crash_at_sync(&mut self, call: u32, line: &str) -> (String, bool) {
        self.restart_worker(&format!("storage.fsync=abort@{call}"));
        let txn = request_id(&self.sdm);
        until("the transaction begins", || {
            let begun = self.sdm.run(&split_arguments(&format!("{line} --no-wait --request-id {txn}")));
            if begun.code == 0 { Ok(()) } else { Err(format!("{begun:?}")) }
        });
        let has_crashed = until("the I/O process dies", || match self.done(&format!("txn show {txn}")) {
            shown if shown.to_string().contains("PROCESS_DIED") => Ok(true),
            shown if text_of(&shown, "phase") == "committed" => Ok(false),
            shown => Err(shown.to_string()),
        });
        eprintln!("---- fsync {call}: crashed: {has_crashed}");
        (txn, has_crashed)
    }

    /// Exit code 5 means that the abort is only recorded, or came after the commit.
    fn abort(&self, txn: &str) {
        let aborted = self.sdm.run(&["txn", "abort", txn]);
        assert!(matches!(aborted.code, 0 | 5), "{aborted:?}");
    }

    /// Waits until the transaction has ended, and returns whether it committed.
    fn is_committed(&self, txn: &str) -> bool {
        until("the transaction ends", || {
            let shown = self.sdm.run(&["txn", "show", txn]);
            let phase = serde_json::from_str::<Value>(&shown.stdout).map(|txn| txn["phase"].clone());
            match phase.as_ref().ok().and_then(|phase| phase.as_str()) {
                Some(phase @ ("committed" | "aborted")) => Ok(phase == "committed"),
                _ => Err(format!("{shown:?}")),
            }
        })
    }
}
