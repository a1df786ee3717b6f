//! Silences each observer in turn, in seeded histories, and checks the findings about hosts.

use super::hosts::FIRST_READING_MS;
use super::*;
use crate::test_state::Sample;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_proto::storage::Mount;
use sdm_state::Command;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::cluster::workers::LibvirtReading;
use sdm_state::tables::gc::audits::AuditCounts;
use sdm_state::tables::gc::audits::AuditOutcome;
use sdm_state::tables::replicas::CheckResult;

const HOUR_MS: u64 = 3_600_000;

/// A cluster with one host, one disk and a wall clock.
struct Site {
    sample: Sample,
    now_ms: u64,
}

impl Site {
    fn new() -> Self {
        let mut sample = Sample::with_disk();
        sample.state.meta.settings.clock_step_max_ms = 100 * DAY_MS;
        let now_ms = sample.disk("web-01").created_unix_ms.max(1);
        Self { sample, now_ms }
    }

    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        self.sample.pass(ms);
    }

    fn audit(&mut self) {
        let revision = self.sample.state.applied_index();
        let counts = AuditCounts { revision, unix_ms: self.now_ms, ..Default::default() };
        let domain = self.sample.domain("nfs1").id;
        self.sample.apply(Command::RecordAudit { domain, outcome: AuditOutcome::Completed(counts) });
    }

    fn verify(&mut self, result: CheckResult) {
        let disk = self.sample.disk("web-01");
        let files = vec![(disk.volumes[0], result)];
        self.sample.apply(Command::RecordChecks { placement: disk.placement, unix_ms: self.now_ms, files });
    }

    fn report_libvirt(&mut self, reading: Option<LibvirtReading>) {
        let session = self.sample.session("a");
        self.sample.apply(Command::ReportVmHost { session });
        self.sample.apply(Command::ReportLibvirt { session, reading });
    }

    fn probe(&mut self, change: impl FnOnce(&mut DomainProbe)) {
        let domain = self.sample.domain("nfs1").id;
        let mut probe = self.sample.worker("a").domains[&domain].clone();
        change(&mut probe);
        let items = vec![DomainReport { domain, probe }];
        self.sample.apply(Command::ReportDomains { session: self.sample.session("a"), items });
    }

    fn disk(&self) -> Health {
        volumes::of_disk(&self.sample.state, self.sample.disk("web-01"), self.now_ms)
    }

    fn domain(&self) -> Health {
        domains::of_domain(&self.sample.state, self.sample.domain("nfs1"), self.now_ms)
    }

    fn host(&self, name: &str) -> Health {
        hosts::of_host(&self.sample.state, self.sample.worker(name))
    }
}

fn code(health: Health) -> Option<Reason> {
    health.into_finding().map(|finding| finding.code)
}

/// When each observer has last reported, as the test knows it.
struct Observers {
    has_session: bool,
    has_probes: bool,
    has_libvirt: bool,
    audit_ms: u64,
    verification_ms: Option<u64>,
    is_damaged: bool,
}

impl Observers {
    fn act(&mut self, site: &mut Site, rng: &mut StdRng) {
        match rng.random_range(0..9) {
            0 if self.has_session => {
                site.sample.lose("a");
                (self.has_session, self.has_probes, self.has_libvirt) = (false, false, false);
            }
            0 | 1 if !self.has_session => {
                let session = site.sample.arrive("a");
                site.sample.apply(Command::ReportVmHost { session });
                self.has_session = true;
            }
            1 | 2 if self.has_session => {
                site.sample.see("a", "nfs1", None);
                site.sample.see("a", "nfs2", None);
                self.has_probes = true;
            }
            3 if self.has_session => {
                self.has_libvirt = rng.random_bool(0.7);
                site.report_libvirt(self.has_libvirt.then_some(LibvirtReading::Answers));
            }
            4 => {
                site.audit();
                self.audit_ms = site.now_ms;
            }
            5 if rng.random_bool(0.3) => {
                self.is_damaged = rng.random_bool(0.3);
                site.verify(if self.is_damaged { CheckResult::Damaged("differs".into()) } else { CheckResult::Sound });
                self.verification_ms = Some(site.now_ms);
            }
            _ => site.pass([1_000, HOUR_MS, 20 * HOUR_MS, 12 * DAY_MS][rng.random_range(0..4)]),
        }
    }

    fn disk_word(&self, now_ms: u64) -> &'static str {
        let is_verified = self.verification_ms.is_some_and(|at_ms| now_ms < at_ms + 30 * DAY_MS);
        let is_audited = now_ms < self.audit_ms + 2 * DAY_MS;
        if self.is_damaged {
            "bad"
        } else if self.has_probes && (is_verified || is_audited) {
            "ok"
        } else {
            "unknown"
        }
    }
}

#[test]
fn an_object_is_unknown_once_its_observer_is_silent_and_damage_never_expires() {
    let mut words = std::collections::BTreeSet::new();
    for seed in 0..60 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut site = Site::new();
        site.audit();
        site.report_libvirt(None);
        let mut observers = Observers {
            has_session: true,
            has_probes: true,
            has_libvirt: false,
            audit_ms: site.now_ms,
            verification_ms: None,
            is_damaged: false,
        };
        for step in 0..80 {
            observers.act(&mut site, rng);
            let word = |is_good| if is_good { "ok" } else { "unknown" };
            let is_audit_late = site.now_ms > observers.audit_ms + 2 * DAY_MS + 1_000;
            assert_eq!(site.disk().word(), observers.disk_word(site.now_ms), "seed {seed}, step {step}");
            assert_eq!(site.host("a").word(), word(observers.has_probes && observers.has_libvirt), "seed {seed}");
            if !observers.has_probes || is_audit_late {
                assert_eq!(site.domain().word(), "unknown", "seed {seed}, step {step}");
            }
            words.extend([
                ("disk", site.disk().word()),
                ("host", site.host("a").word()),
                ("domain", site.domain().word()),
            ]);
        }
    }
    assert_eq!(words.len(), 7, "{words:?}");
}

#[test]
fn a_missing_reading_becomes_a_finding_after_its_grace_period() {
    let mut site = Site::new();
    site.sample.lose("a");
    site.sample.arrive("a");
    assert_eq!(site.host("a"), Health::Unknown);
    site.pass(FIRST_READING_MS);
    assert_eq!(code(site.host("a")), Some(Reason::ReadingOverdue));
    site.sample.see("a", "nfs1", None);
    site.sample.see("a", "nfs2", None);
    assert_eq!([site.host("a").word(), site.domain().word()], ["ok"; 2]);

    site.pass(2 * DAY_MS);
    assert_eq!(code(site.domain()), Some(Reason::ReadingOverdue));
    site.audit();
    assert_eq!(site.domain().word(), "ok");
}

#[test]
fn a_host_misses_only_the_domains_that_it_had_also_after_a_restart() {
    let mut site = Site::new();
    site.sample.arrive("b");
    site.sample.see("b", "nfs1", Some("not mounted"));
    assert_eq!([site.host("b").word(), site.domain().word()], ["ok"; 2]);
    site.sample.see("b", "nfs1", None);
    site.sample.lose("b");
    site.sample.arrive("b");
    site.sample.see("b", "nfs1", Some("not mounted"));
    assert_eq!([code(site.host("b")), code(site.domain())], [Some(Reason::DomainLostOnHost); 2]);
    assert_eq!(code(site.disk()), None, "that host does not use the disk");
    site.sample.see("b", "nfs1", None);
    assert_eq!([site.host("b").word(), site.domain().word()], ["ok"; 2]);
}

#[test]
fn a_mount_that_turns_read_only_is_a_finding_until_the_worker_restarts() {
    let mount = Mount { file_system: "ext4".into(), options: Vec::new(), read_only: true, remote_path: None };
    let mut site = Site::new();
    site.probe(|probe| probe.mount = Some(Box::new(mount.clone())));
    assert_eq!(code(site.host("a")), Some(Reason::MountReadOnly));

    let probes = site.sample.worker("a").domains.clone();
    site.sample.lose("a");
    let session = site.sample.arrive("a");
    let items = probes.into_iter().map(|(domain, probe)| DomainReport { domain, probe }).collect();
    site.sample.apply(Command::ReportDomains { session, items });
    assert_eq!(site.host("a").word(), "ok");
}
