//! How the catalog follows the sizes of leaves that guests write, and the sums of sizes per domain.

use crate::world;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Measurement;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::measurement::is_worth_recording;
use sdm_state::measurement::leaf_to_measure;
use sdm_state::measurement::leaves_to_measure;
use sdm_state::space::DiskTotals;
use sdm_state::space::domain_totals;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::txn::Spec;
use world::Fixture;
use world::name;
use world::worker_id;

const MIB: u64 = 1 << 20;

impl Fixture {
    fn attached() -> Self {
        let mut fixture = Self::new();
        fixture.attach(Access::Write, None);
        fixture
    }

    fn attach(&mut self, access: Access, session: Option<SessionRef>) {
        let (disk, worker) = (self.disk, worker_id("w1"));
        self.world.begin(Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session }));
    }

    fn detach(&mut self) {
        self.world.begin(Spec::Attachment(AttachmentChange::Detach { disk: self.disk, worker: None, stopped: false }));
    }

    fn measure(&self, virtual_size: u64, allocated_bytes: u64) -> Measurement {
        let leaf = leaf_to_measure(&self.world.state, self.disk).expect("the leaf needs measuring");
        Measurement { leaf, virtual_size, file_size: virtual_size, allocated_bytes }
    }

    /// Returns the leaf's virtual size and allocation afterwards.
    fn record(&mut self, measurement: Measurement) -> (u64, u64) {
        assert_eq!(self.world.apply(Command::RecordMeasurements { measurements: vec![measurement] }), Reply::Done);
        let row = self.world.state.volumes.get(&measurement.leaf.volume).unwrap();
        (row.virtual_size, row.allocated_bytes)
    }

    fn is_due(&self) -> bool {
        !leaves_to_measure(&self.world.state).is_empty()
    }
}

#[test]
fn a_leaf_is_measured_during_a_write_attachment_and_once_afterwards() {
    let mut fixture = Fixture::new();
    fixture.attach(Access::Read, None);
    assert!(!fixture.is_due());
    fixture.detach();
    assert!(!fixture.is_due());

    fixture.attach(Access::Write, None);
    let events = fixture.world.state.events.len();
    assert_eq!(fixture.record(fixture.measure(MIB, 8192)), (MIB, 8192));
    fixture.detach();
    let events = fixture.world.state.events.values().skip(events);
    assert_eq!(events.filter(|event| event.kind == sdm_state::tables::events::Kind::DiskChanged).count(), 0);
    assert_eq!(fixture.record(fixture.measure(MIB, 4096)), (MIB, 4096));
    assert!(!fixture.is_due() && fixture.world.state.projections.is_empty());
}

#[test]
fn a_leaf_is_measured_after_its_host_was_fenced() {
    let mut fixture = Fixture::new();
    let open = OpenSession { owner: SessionOwner::Client("vm".into()), ttl_ms: 5_000, nonce: "n".into() };
    let Reply::Session { session, .. } = fixture.world.apply(Command::OpenSession(open)) else { panic!("no session") };
    fixture.attach(Access::Write, Some(session));
    fixture.world.apply(Command::ExpireSessions { sessions: vec![session, fixture.worker] });
    fixture
        .world
        .begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id("w1"), session: fixture.worker.id }));
    assert!(fixture.world.state.attachments.is_empty() && fixture.is_due());
}

#[test]
fn a_leaf_grows_within_the_limit_and_never_shrinks() {
    let mut fixture = Fixture::attached();
    let too_large = fixture.world.state.meta.settings.disk_bytes_max + 4096;
    for size in [0, 4096, MIB + 512, too_large, u64::MAX] {
        assert_eq!(fixture.record(fixture.measure(size, 0)), (MIB, 0), "{size}");
    }
    assert_eq!(fixture.record(fixture.measure(2 * MIB, 0)), (2 * MIB, 0));
    assert_eq!(fixture.world.state.projections.len(), 1, "the .meta file gets the new size");
}

#[test]
fn small_changes_are_recorded_only_when_the_attachment_ends() {
    let mut fixture = Fixture::attached();
    let is_worth = |fixture: &Fixture, size, allocated| {
        is_worth_recording(&fixture.world.state, &fixture.measure(size, allocated))
    };
    assert!(!is_worth(&fixture, MIB, 16 * MIB) && !is_worth(&fixture, 4096, MIB));
    assert!(is_worth(&fixture, MIB, 17 * MIB) && is_worth(&fixture, 2 * MIB, MIB));
    fixture.detach();
    assert!(is_worth(&fixture, MIB, MIB / 2));
}

#[test]
fn a_late_measurement_is_void() {
    let unchanged = (MIB, MIB / 2);
    let mut fixture = Fixture::attached();
    let during = fixture.measure(2 * MIB, 0);
    fixture.detach();
    assert_eq!(fixture.record(during), unchanged, "the guest may have written since");

    let between = fixture.measure(2 * MIB, 0);
    fixture.attach(Access::Write, None);
    fixture.detach();
    assert_eq!(fixture.record(between), unchanged, "another guest may have written since");

    let before = fixture.measure(2 * MIB, 0);
    fixture.world.begin(Spec::ResizeDisk { disk: fixture.disk, size: 4 * MIB });
    assert_eq!(fixture.record(before), unchanged, "a transaction works with the recorded sizes");
    fixture.world.work("w1", fixture.worker);
    assert_eq!(fixture.record(before), (4 * MIB, MIB / 2));

    let before = fixture.measure(8 * MIB, 0);
    fixture.commit(Spec::CreateSnapshot { disk: fixture.disk, name: name("s1"), description: String::new() });
    assert_eq!(fixture.record(before), (4 * MIB, MIB / 2), "the volume is frozen");
    assert!(fixture.is_due());
}

#[test]
fn level_7_neither_marks_nor_measures_a_disk() {
    let late = Fixture::attached().measure(MIB, 0);
    let mut fixture = Fixture::at_level(7);
    let row = fixture.world.state.disks.get(&fixture.disk).cloned();
    fixture.attach(Access::Write, None);
    assert!(!fixture.is_due());
    assert_eq!(fixture.world.refused(Command::RecordMeasurements { measurements: vec![late] }).reason, "FEATURE_LEVEL");
    fixture.detach();
    assert_eq!(fixture.world.state.disks.get(&fixture.disk).cloned(), row);

    fixture.attach(Access::Write, None);
    crate::cluster::levels::raise(&mut fixture.world);
    assert!(fixture.is_due(), "an attachment from before the upgrade is measured");
}

#[test]
fn a_shared_volume_counts_once_and_a_template_cannot_fill_up() {
    let mut fixture = Fixture::new();
    fixture.commit(Spec::CopyDisk {
        disk: fixture.disk,
        snapshot: None,
        name: name("gold"),
        description: String::new(),
        to: fixture.domain,
        format: None,
        preallocated: false,
        collapse: true,
        template: true,
    });
    let disk = fixture.world.state.disk_named(&name("gold")).unwrap().id;
    for clone in ["one", "two"] {
        fixture.commit(Spec::CloneLinked { disk, snapshot: None, name: name(clone), description: String::new() });
    }
    let expected = DiskTotals {
        provisioned_bytes: 4 * MIB,
        allocated_bytes: MIB / 2 + MIB / 2 + 2 * 4096,
        unallocated_bytes: MIB / 2 + 2 * (MIB - 4096),
    };
    assert_eq!(domain_totals(&fixture.world.state)[&fixture.domain], expected);
}
