//! The part of the golden scenario that has a running VM.

use crate::block::fixture::add_thin_disk;
use crate::live::fixture::FAULTY_QEMU;
use crate::live::fixture::VM;
use crate::live::fixture::answer;
use crate::live::fixture::begin_run;
use crate::live::fixture::build;
use crate::live::fixture::end_run;
use crate::live::fixture::failure;
use crate::live::fixture::refusal;
use crate::live::fixture::report_chain;
use crate::live::fixture::report_guest;
use crate::live::fixture::report_missing_disk;
use crate::live::fixture::report_qemu;
use crate::live::fixture::snapshot_vm;
use crate::live::fixture::snapshot_vm_with;
use crate::live::fixture::too_slow;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::block::ExtentSet;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::guests::Extension;
use sdm_proto::guests::ReserveReport;
use sdm_proto::guests::SealedVolume;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_state::live;
use sdm_state::plan::shared_storage::block_guests::host_volumes;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::cluster::workers::LibvirtReading;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::EndRun;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::runs::RunDisk;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::FreezeOptions;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::work::Report;

fn operate(world: &mut World, spec: Spec, outcomes: &[LiveOutcome], phase: &str) {
    let txn = world.begin(spec);
    build(world, txn);
    for outcome in outcomes {
        answer(world, txn, outcome.clone());
    }
    assert_eq!(world.phase(txn).as_str(), phase, "{:?}", world.state.txns.get(&txn));
}

/// Covers each live operation and outcome, and saved memory. It leaves a move whose chain is unknown.
pub fn scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let to = world.add_domain("w1", session, "vm-target");
    let [disk, extra] = ["vm-root", "vm-extra"].map(|disk| world.add_disk("w1", session, disk, domain));
    let start = |world: &mut World, kind| assert!(matches!(begin_run(world, "w1", &[disk], kind), Reply::Run(_)));
    start(world, BeginKind::Start);
    let plug = VmChange::Plug {
        vm: VM,
        disk: extra,
        read_only: false,
        device: "vdb".into(),
        bus: "virtio".into(),
        cdrom: false,
        persistent: false,
    };
    operate(world, Spec::Vm(plug), &[Applied], "committed");
    operate(world, Spec::Vm(VmChange::Reboot { vm: VM }), &[Applied], "committed");
    operate(world, snapshot_vm("live"), &[LiveOutcome::Unchanged(refusal(Reason::LibvirtRefused)), Applied], "aborted");
    let options = FreezeOptions { required: true, timeout_ms: 5_000 };
    operate(world, snapshot_vm_with("live", options), &[Applied], "committed");
    for halt in [Some(Halt::NoSpace), None, Some(Halt::Frozen), Some(Halt::NeedsRestart), None] {
        assert_eq!(report_guest(world, halt), Reply::Done);
    }
    if world.state.meta.feature_level >= LEVEL_12 {
        let reading = Some(LibvirtReading::Fails("connection refused".into()));
        assert_eq!(world.apply(Command::ReportLibvirt { session: world.session_of("w1"), reading }), Reply::Done);
        assert_eq!(report_missing_disk(world, extra), Reply::Done);
        let unplug = live::txn_of_disk(&world.state, extra).expect("an unplug").id;
        answer(world, unplug, LiveOutcome::Unchanged(refusal(Reason::VmDiskMissing)));
    }
    operate(world, Spec::Vm(VmChange::Unplug { vm: VM, disk: extra, persistent: false }), &[Applied], "committed");
    operate(world, Spec::ResizeDisk { disk, size: 2 << 20 }, &[Applied], "committed");
    operate(world, Spec::MoveDisk { disk, to }, &[Ready, Applied], "committed");
    let volume = world.state.disks.get(&disk).expect("the disk").volumes[0];
    operate(world, Spec::DeleteSnapshot { disk, volume, in_place: false }, &[Ready, Applied, Applied], "committed");
    // Only a sync can begin this one.
    let renewal = Spec::RenewAnchors {
        origins: vec![Default::default()],
        replica: name("none"),
        disks: vec![disk],
        name: name("new"),
        description: String::new(),
    };
    operate(world, renewal, &[], "refused");
    operate(world, Spec::Vm(VmChange::Stop { vm: VM, force: false }), &[Applied], "running");
    end_run(world, true);
    start(world, BeginKind::Restore);
    assert_eq!(report_chain(world, disk, &[volume], &["/backup/overlay"]), Reply::Done);
    end_run(world, false);
    operate(world, Spec::ResolveDisk { disk, committed: true }, &[], "committed");
    start(world, BeginKind::Start);
    assert_eq!(report_qemu(world, FAULTY_QEMU), Reply::Done);
    let txn = world.begin(Spec::MoveDisk { disk, to: domain });
    for outcome in [too_slow(), Applied] {
        build(world, txn);
        answer(world, txn, outcome);
    }
    build(world, txn);
    world.end_attempt(txn, Some(failure(Reason::LibvirtUnavailable)));
    world.pass(2_000);
    answer(world, txn, LiveOutcome::Unknown(refusal(Reason::ChainUnknown)));
}

/// Covers an extension and a seal in a block domain. It leaves an open growth with its reserve.
pub fn thin_guest(world: &mut World, session: SessionRef) {
    let domain = world.add_block_domain("w1", "thin", 16, 4);
    world.begin(Spec::ChangeSetting { key: "thin_headroom".into(), value: 1 });
    world.begin(Spec::ChangeSetting { key: "thin_reserve".into(), value: 4 });
    let disk = add_thin_disk(world, "thin", domain);
    let request = |world: &mut World, request| world.apply(Command::Run { session, sequence: world.index, request });
    let chain = world.state.chain(disk).map(|row| (row.id, row.format)).collect();
    let disks = vec![RunDisk { domain, disk, chain, access: Access::Write, leased: false }];
    let begin = RunRequest::Begin(BeginRun {
        devices: [].into(),
        vm: vm(1),
        name: "thin".into(),
        kind: BeginKind::Start,
        disks,
    });
    let Reply::Run(token) = request(world, begin.clone()) else { panic!("no run") };
    let mut assigned = host_volumes(&world.state, worker_id("w1")).remove(0);
    let [run, unreported, spare] = [(); 3].map(|()| assigned.reserve.take(1, None).expect("a reserve"));
    let extension =
        Extension { grant: assigned.growths[0], allocation: assigned.volumes[0].allocation.id, position: 1, run };
    let mut returned = ExtentSet::default();
    returned.insert(spare);
    let report = ReserveReport { domain, extensions: vec![extension], returned, revision: assigned.revision };
    request(world, RunRequest::ReportReserve(report));
    request(world, RunRequest::End(EndRun { token, locks_free: true, saved: false }));
    let seal = world.assignments("w1").into_iter().find(|at| matches!(at.order, Order::SealVolume(_))).expect("a seal");
    world.report(session, seal.token, Report::Sealed(SealedVolume { added: vec![unreported], bytes: Some(3 << 20) }));
    world.work("w1", session);
    assert!(matches!(request(world, begin), Reply::Run(_)));
}
