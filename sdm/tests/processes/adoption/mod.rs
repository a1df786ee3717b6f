//! Tests that `sdm domain attach` adopts oVirt's domains in place.
//!
//! - `ovirt_domain`: builds such domains.
//! - `disks`: what becomes of each kind of image, and the operations on adopted disks.
//! - `changes`: disks of sdm that oVirt changed while the domain was detached.
//! - `refusals`: domains that must not be attached.
//! - `interruptions`: kills and aborts.

mod changes;
mod disks;
mod interruptions;
mod ovirt_domain;
mod refusals;

use crate::cluster::Cluster;
use crate::cluster::Refused;
use crate::cluster::Sdm;
use crate::cluster::Topology;
use crate::cluster::split_arguments;
use crate::cluster::text_of;
use crate::host::Need;
use crate::host::ready;
use crate::host::text;
use crate::host::until;
use ovirt_domain::OvirtDomain;
use serde_json::Value;
use std::path::PathBuf;

/// A cluster with the worker `host-1`.
struct Site {
    cluster: Cluster,
    sdm: Sdm,
}

fn attach_line(domain: &OvirtDomain, options: &str) -> String {
    format!("domain attach {} --local {options}", text(&domain.root))
}

impl Site {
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
}
