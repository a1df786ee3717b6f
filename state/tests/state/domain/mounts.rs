//! The mounts that workers report: what the state stores, and how they affect the choice of a worker.

use crate::world::Fixture;
use crate::world::worker_id;
use sdm_proto::ids::DomainId;
use sdm_proto::storage::Mount;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::txn::Spec;

fn report_read_only(fixture: &mut Fixture, session: SessionRef, domain: DomainId) {
    let probe = DomainProbe {
        error: None,
        total_bytes: 1 << 40,
        free_bytes: 1 << 39,
        file_system: domain.to_string(),
        sequence: fixture.world.index,
        seen_ms: 0,
        ownership: None,
        mount: Some(Box::new(Mount { read_only: true, ..Mount::default() })),
        lun_faults: Vec::new(),
        missing_luns: Vec::new(),
        lacks_inodes: false,
    };
    fixture.world.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] });
}

#[test]
fn level_7_stores_no_mount() {
    let mut fixture = Fixture::at_level(7);
    let (session, domain) = (fixture.worker, fixture.domain);
    report_read_only(&mut fixture, session, domain);
    assert_eq!(fixture.world.state.workers.get(&worker_id("w1")).expect("a worker").mount(domain), None);
}

#[test]
fn a_move_is_pulled_if_the_worker_of_the_source_cannot_write_the_target() {
    let mut fixture = Fixture::new();
    let session = fixture.worker;
    let to = fixture.world.add_domain("w1", session, "d2");
    let other = fixture.world.open_worker("w2", "p1");
    fixture.world.reach(other, to, 1 << 39);
    report_read_only(&mut fixture, session, to);
    fixture.world.begin(Spec::MoveDisk { disk: fixture.disk, to });
    let attempt =
        fixture.world.state.jobs.values().next().and_then(|job| job.work.attempt.clone()).expect("an attempt");
    assert_eq!((attempt.worker, attempt.source_worker), (worker_id("w2"), Some(worker_id("w1"))));
}
