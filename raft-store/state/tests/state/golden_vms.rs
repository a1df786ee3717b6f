//! The part of the golden scenario that has a running VM.

use crate::live_scene::VM;
use crate::live_scene::answer;
use crate::live_scene::begin_run;
use crate::live_scene::build;
use crate::live_scene::end_run;
use crate::live_scene::failure;
use crate::live_scene::refusal;
use crate::live_scene::report_chain;
use crate::live_scene::report_guest;
use crate::live_scene::snapshot_vm;
use crate::live_scene::snapshot_vm_with;
use crate::world::World;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::FreezeOptions;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;

fn operate(world: &mut World, spec: Spec, outcomes: &[LiveOutcome], phase: &str) {
    let txn = world.begin(spec);
    build(world, txn);
    outcomes.iter().for_each(|outcome| answer(world, txn, outcome.clone()));
    assert_eq!(world.phase(txn).as_str(), phase, "{:?}", world.state.txns.get(&txn));
}

/// Covers each live operation and outcome, and saved memory. It leaves a move whose chain is unknown.
pub fn scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let to = world.add_domain("w1", session, "vm-target");
    let [disk, extra] = ["vm-root", "vm-extra"].map(|disk| world.add_disk("w1", session, disk, domain));
    let start = |world: &mut World, kind| assert!(matches!(begin_run(world, "w1", &[disk], kind), Reply::Run(_)));
    start(world, BeginKind::Start);
    let plug = VmChange::Plug { vm: VM, disk: extra, read_only: false, device: "vdb".into(), bus: "virtio".into() };
    operate(world, Spec::Vm(plug), &[Applied], "committed");
    operate(world, snapshot_vm("live"), &[LiveOutcome::Unchanged(refusal(Reason::LibvirtRefused)), Applied], "aborted");
    let options = FreezeOptions { required: true, timeout_ms: 5_000 };
    operate(world, snapshot_vm_with("live", options), &[Applied], "committed");
    for halt in [Some(Halt::NoSpace), None, Some(Halt::Frozen), None] {
        assert_eq!(report_guest(world, halt), Reply::Done);
    }
    operate(world, Spec::Vm(VmChange::Unplug { vm: VM, disk: extra }), &[Applied], "committed");
    operate(world, Spec::ResizeDisk { disk, size: 2 << 20 }, &[Applied], "committed");
    operate(world, Spec::MoveDisk { disk, to }, &[Ready, Applied], "committed");
    let volume = world.state.disks.get(&disk).expect("the disk").volumes[0];
    operate(world, Spec::DeleteSnapshot { disk, volume, in_place: false }, &[Ready, Applied, Applied], "committed");
    operate(world, Spec::Vm(VmChange::Stop { vm: VM, force: false }), &[Applied], "running");
    end_run(world, true);
    start(world, BeginKind::Restore);
    assert_eq!(report_chain(world, disk, &[volume], &["/backup/overlay"]), Reply::Done);
    end_run(world, false);
    operate(world, Spec::ResolveDisk { disk, committed: true }, &[], "committed");
    start(world, BeginKind::Start);
    let txn = world.begin(Spec::MoveDisk { disk, to: domain });
    build(world, txn);
    world.end_attempt(txn, Some(failure(Reason::LibvirtUnavailable)));
    world.pass(2_000);
    answer(world, txn, LiveOutcome::Unknown(refusal(Reason::ChainUnknown)));
}
