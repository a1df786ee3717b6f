//! The part of the golden scenario that covers the life cycle of domains, adoption and block domains.

use super::done_by_w1;
use super::words;
use crate::block::handover::attach_luns;
use crate::block::handover::ovirt_disk;
use crate::world;
use crate::world::World;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use crate::world::catalog_in;
use crate::world::name;
use sdm_proto::block::ExtentRange;
use sdm_proto::ids::DomainId;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::OvirtVolume;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Measurement;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::measurement::leaf_to_measure;
use sdm_state::shared_storage::block;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::shared_storage::extents::Suspicion;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::txn::domain_spec::MoreSections;
use sdm_state::tables::work::CatalogSection;
use sdm_state::tables::work::Report;

/// A domain renamed, detached and attached again, attachments of every kind, workers drained, confirmed down and removed.
pub fn maintenance(world: &mut World, worker: SessionRef, domain: DomainId) {
    world.pass(2_000);
    world.work("w1", worker);
    let moving = world.add_domain("w1", worker, "moving");
    world.add_disk("w1", worker, "carried", moving);
    world.begin(Spec::Domain(DomainChange::Rename { domain: moving, name: name("carrier") }));
    world.work("w1", worker);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Delete { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Detach { domain: moving }));
    let order = world.assignments("w1").into_iter().map(|assignment| assignment.order);
    let catalog = order
        .filter_map(|order| {
            if let Order::DetachDomain(DetachDomain { catalog, .. }) = order {
                Some(catalog_in(&catalog))
            } else {
                None
            }
        })
        .next();
    world.work("w1", worker);
    let attach = AttachDomain {
        block: None,
        adoption: None,
        domain: moving,
        name: name("carrier"),
        path: "/srv/moving".into(),
        local: true,
        contents: catalog.map(|catalog| catalog.contents).unwrap_or_default(),
        renamed: true,
        catalog: String::new(),
        more: None,
    };
    world.begin(Spec::Domain(DomainChange::Attach(Box::new(attach))));
    world.work("w1", worker);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Activate { domain: moving }));
    let burnt = world.add_domain("w1", worker, "burnt");
    world.add_disk("w1", worker, "ashes", burnt);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: burnt }));
    world.begin(Spec::Domain(DomainChange::Forget { domain: burnt }));

    let disk = world.add_disk("w1", worker, "attached", domain);
    let other = world.add_disk("w1", worker, "read", domain);
    let written = world.add_disk("w1", worker, "written", domain);
    let open = OpenSession { owner: SessionOwner::Client("vm".into()), ttl_ms: 5_000, nonce: "n-vm".into() };
    let Reply::Session { session, .. } = world.apply(Command::OpenSession(open)) else { panic!() };
    let attach = |disk, access, session| {
        let worker = world::worker_id("w1");
        Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session })
    };
    world.begin(attach(disk, Access::Write, Some(session)));
    world.begin(attach(other, Access::Read, None));
    world.begin(attach(written, Access::Write, None));
    let leaf = leaf_to_measure(&world.state, written).expect("it is attached");
    let grown = Measurement { leaf, virtual_size: 2 << 20, file_size: 2 << 20, allocated_bytes: 4096 };
    world.apply(Command::RecordMeasurements { measurements: vec![grown] });
    world.begin(Spec::Attachment(AttachmentChange::Detach { disk: written, worker: None, stopped: false }));
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    let detach = |stopped| Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped });
    world.begin(detach(false));
    let spare = world.open_worker("w3", "p1");
    let (worker, session) = (world::worker_id("w3"), spare.id);
    world.begin(Spec::Worker(WorkerChange::Drain { worker }));
    world.begin(Spec::Worker(WorkerChange::Undrain { worker }));
    world.apply(Command::ExpireSessions { sessions: vec![spare] });
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker, session }));
    world.begin(Spec::Worker(WorkerChange::Remove { worker }));
}

/// Adopts an ISO disk whose alias is not a valid name, and skips an entry.
pub fn adoption(world: &mut World, worker: SessionRef) {
    let domain = DomainId::derive("oVirt domain", &[]);
    let id = world.begin(Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: Some(Default::default()),
        domain,
        name: name("from-ovirt"),
        path: "/srv/from-ovirt".into(),
        local: true,
        contents: DomainContents::default(),
        renamed: false,
        catalog: String::new(),
        more: Some(MoreSections { sections: 0, detached_at: 0, prefix: String::new() }),
    }))));
    let (image, bytes) = (Uuid::from_u128(1), 6144);
    let volume = OvirtVolume {
        id: Uuid::from_u128(2),
        owner: image,
        qcow2: false,
        virtual_size: bytes,
        file_size: bytes,
        allocated_bytes: bytes,
        preallocated: true,
        illegal: false,
        created_unix_s: 1_600_000_000,
    };
    let disk = OvirtImage {
        name: image.to_string(),
        chain: vec![volume],
        disk_type: DiskType::Iso,
        alias: "an installer".into(),
        ..OvirtImage::default()
    };
    let skipped = OvirtImage { name: "notes".into(), problem: Some("a regular file".into()), ..OvirtImage::default() };
    let page = ImagePage { images: vec![disk, skipped], next_after: None, maps: Vec::new() };
    for report in [Report::Done { volumes: Vec::new(), bytes: 0 }, Report::Images(Box::new(page))] {
        let token = world.assignments("w1").into_iter().find(|at| at.txn == id).expect("a step").token;
        world.report(worker, token, report);
    }
    assert!(world.state.disk_named(&name("an-installer")).is_some());
}

/// Aborts an attach after its first section was read, so the domain must be released.
pub fn arriving(world: &mut World, worker: SessionRef) {
    let domain = DomainId::derive("large domain", &[]);
    let id = world.begin(Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: name("large"),
        path: "/srv/large".into(),
        local: true,
        contents: DomainContents::default(),
        renamed: true,
        catalog: String::new(),
        more: Some(MoreSections { sections: 2, detached_at: 7, prefix: "old-".into() }),
    }))));
    let token_of = |world: &World| world.assignments("w1").into_iter().find(|at| at.txn == id).expect("a step").token;
    let token = token_of(world);
    world.report(worker, token, Report::Done { volumes: Vec::new(), bytes: 0 });
    let token = token_of(world);
    let contents = Box::default();
    world.report(worker, token, Report::Catalog(CatalogSection { detached_at: 7, section: 1, contents }));
    world.apply(Command::Abort { txn: id, reason: "another time".into() });
    assert!(world.state.txns.get(&id).is_some_and(sdm_state::tables::txn::Txn::gives_back));
}

/// Adopts a volume group, and fences it by reservations. It leaves a registered key, a revoked one and a failed one.
pub fn adopted_and_fenced(world: &mut World, session: SessionRef) {
    let thin = world.state.domain_named(&name("thin")).expect("a block domain").id;
    let mut layout = sdm_state::shared_storage::block::layout(&world.state, thin).expect("a layout").clone();
    layout.luns[0].path = lun("adopted", layout.extents);
    let domain = DomainId::derive("oVirt volume group", &[]);
    let attach = world.begin(attach_luns(domain, "adopted", layout, DomainContents::default()));
    world.step_of(attach);
    world.end_attempt(attach, Some(Report::Images(Box::new(ovirt_disk(1, ExtentRange::one(2))))));
    world.reach(session, domain, 0);
    let [revoked, failing] = ["revoked", "failing"].map(|worker| world.open_worker(worker, "p1"));
    world.reach(revoked, domain, 0);
    for is_on in [false, true] {
        world.begin(Spec::Domain(DomainChange::SetFencing { domain, is_on }));
    }
    world.work("revoked", revoked);
    world.work("w1", session);
    world.work("revoked", revoked);
    world.work("w1", session);
    world.reach(failing, domain, 0);
    world.report(failing, world.assignments("failing")[0].token, Report::Stopped);
    for worker in ["revoked", "failing"] {
        world.lose(worker);
    }
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: world::worker_id("revoked"), session: revoked.id }));
    world.work("w1", session);
    assert_eq!(world.worker("revoked").keys[&domain].state.as_str(), "revoked");
}

/// Leaves a domain that has accepted LUNs and is outdated again, with a removed LUN and one that drains and is missing.
fn changed_luns(world: &mut World, session: SessionRef) {
    let domain = world.add_block_domain("w1", "changed", 4, 8);
    world.unreach(session, domain);
    let accept = world.acceptance(domain);
    done_by_w1(world, session, accept);
    let acceptance = block::acceptance(&world.state, domain).expect("an acceptance").token;
    for step in [Reconcile::Forget { domain }, Reconcile::Mapped { domain }] {
        world.apply(Command::ReconcileAccepted { domain, acceptance, step });
    }
    world.reach(session, domain, 0);
    done_by_w1(world, session, Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("removed", 2)] }));
    let removed = world.last_lun(domain);
    done_by_w1(world, session, Spec::Domain(DomainChange::Reduce { domain, lun: removed, is_lost: false }));
    done_by_w1(world, session, Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("missing", 2)] }));
    let lun = world.last_lun(domain);
    world.miss_lun("w1", domain, &lun);
    world.begin(Spec::Domain(DomainChange::Drain { domain, lun, is_on: true }));
    world.apply(Command::ReportOutdated {
        domain,
        acceptance: Some(acceptance),
        evidence: words().into(),
        suspicion: Suspicion::Overwritten,
    });
}

/// Covers creation, growth and a discard that meets a full array. It leaves a retired map, and a leased grant with a
/// shortage whose release has failed.
pub fn block_domain(world: &mut World, session: SessionRef) {
    changed_luns(world, session);
    let domain = world.add_block_domain("w1", "san", 4, 8);
    done_by_w1(world, session, Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("second", 4)] }));
    done_by_w1(world, session, Spec::Domain(DomainChange::Repair { domain, trusts_catalog: false }));
    world.reach_with_faults(session, domain, 0, &[sdm_proto::block::LunFaultKind::LabelLost]);
    let [disk, read] = ["on-lun", "read-on-lun"].map(|disk| world.add_disk("w1", session, disk, domain));
    world.with_sanlock(domain, &["w1"]);
    let reader = world.open_worker("reader", "p1");
    world.reach(reader, domain, 0);
    world.unreach(session, domain);
    let export = world.begin(Spec::ExportDisk { disk: read });
    world.apply(Command::Abort { txn: export, reason: words() });
    world.lose("reader");
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: world::worker_id("reader"), session: reader.id }));
    world.reach(session, domain, 0);
    world.begin(Spec::DeleteDisk { disk: read });
    world.apply(Command::Collect { garbage: world.state.garbage_in(domain).map(|row| row.id).collect() });
    world.work("w1", session);
    world.begin(Spec::Domain(DomainChange::SetDisposal { domain, discards: None, erases: Some(true) }));
    let discard = world.begin(Spec::Domain(DomainChange::Discard { domain }));
    world.step_of(discard);
    world.end_attempt(discard, Some(Report::Refused(Refusal::new(Class::Exhausted, Reason::NoSpace, "full"))));
    world.work("w1", session);
    let resize = world.begin(Spec::ResizeDisk { disk, size: 2 << 20 });
    let step = world.assignments("w1").into_iter().find(|at| at.txn == resize).expect("a step");
    for bytes in [2 << 20, 1 << 30] {
        world.report(session, step.token, wanted(maps(&step.order)[0].volumes[0].allocation.id, bytes));
    }
    world.step_of(resize);
    let release = world.assignments("w1").pop().expect("a release");
    world.report(session, release.token, Report::Stopped);
}
