//! Tests how a chain that another program gave a VM is recorded, blocks its disk, and is resolved.

use crate::live_scene::LiveScene;
use crate::live_scene::end_run;
use crate::live_scene::report_chain;
use sdm_proto::reason::Reason;
use sdm_state::Reply;
use sdm_state::runs::foreign_chain;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;

fn assert_refused(scene: &mut LiveScene, spec: Spec, reason: Reason) {
    let txn = scene.world.begin(spec);
    assert_eq!(scene.world.refusal_of(txn).reason, reason);
}

#[test]
fn an_overlay_blocks_the_stopped_disk_until_it_is_resolved() {
    let mut scene = LiveScene::new();
    let root = scene.root();
    let (disk, discard) = (root.id, Spec::ResolveDisk { disk: root.id, committed: false });
    let overlay = format!("/run/sdm/{}/{disk}/overlay", scene.domains[0]);
    report_chain(&mut scene.world, disk, &root.volumes, &[&overlay]);
    let recorded = scene.root().foreign_chain.unwrap();
    assert!(recorded.overlays[0].ends_with(&format!("/images/{}/overlay", root.placement)), "{recorded:?}");
    report_chain(&mut scene.world, disk, &root.volumes, &[]);
    assert_eq!(foreign_chain::warnings(&scene.world.state).count(), 0);

    report_chain(&mut scene.world, disk, &root.volumes, &[&overlay]);
    assert_refused(&mut scene, discard.clone(), Reason::Attached);
    end_run(&mut scene.world, false);
    assert!(matches!(scene.start("w2"), Reply::Refused(refusal) if refusal.reason == Reason::ForeignChain));
    let export = Spec::ExportChain { disk, snapshot: None, collapse: true, format: None, form: None };
    let detach = Spec::Domain(DomainChange::Detach { domain: scene.domains[0] });
    for spec in [scene.move_root(), export, detach, Spec::ResizeDisk { disk, size: 1 << 32 }] {
        assert_refused(&mut scene, spec, Reason::ForeignChain);
    }
    scene.world.begin(discard.clone());
    assert_refused(&mut scene, discard, Reason::NoForeignChain);
    assert!(matches!(scene.start("w2"), Reply::Run(_)));
}

#[test]
fn a_difference_during_a_live_operation_is_not_recorded() {
    let mut scene = LiveScene::new();
    let root = scene.root();
    scene.begin(Spec::DeleteSnapshot { disk: root.id, volume: root.volumes[0], in_place: false });
    let reply = report_chain(&mut scene.world, root.id, &root.volumes[..1], &[]);
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == Reason::Locked));
    assert_eq!(scene.root().foreign_chain, None);
}

#[test]
fn a_commit_into_a_snapshot_cannot_be_discarded() {
    let mut scene = LiveScene::new();
    let root = scene.root();
    report_chain(&mut scene.world, root.id, &root.volumes[..1], &[]);
    end_run(&mut scene.world, false);
    assert_refused(&mut scene, Spec::ResolveDisk { disk: root.id, committed: false }, Reason::ForeignChain);
    scene.begin(foreign_chain::resolution(&scene.world.state, &scene.root(), true));
    let (resolved, base) = (scene.root(), scene.world.state.volumes.get(&root.volumes[0]).unwrap());
    assert_eq!((&resolved.foreign_chain, resolved.volumes[0], &base.snapshot), (&None, base.id, &None));
    assert_ne!(resolved.volumes[1], root.volumes[1]);
}

#[test]
fn a_commit_between_two_snapshots_ends_the_lower_one() {
    let mut scene = LiveScene::stopped();
    let name = crate::world::name("second");
    let snapshot = scene.world.begin(Spec::CreateSnapshot { disk: scene.disks[0], name, description: String::new() });
    scene.world.step_of(snapshot);
    scene.collect();
    assert!(matches!(scene.start("w1"), Reply::Run(_)));
    let root = scene.root();
    let (base, leaf) = (root.volumes[0], root.volumes[2]);
    report_chain(&mut scene.world, root.id, &[base, leaf], &[]);
    end_run(&mut scene.world, false);
    let revert = Spec::RevertSnapshot { disk: root.id, volume: base, discard_newer: true };
    assert_refused(&mut scene, revert, Reason::ForeignChain);
    scene.begin(foreign_chain::resolution(&scene.world.state, &scene.root(), true));
    assert_eq!((scene.root().foreign_chain, &scene.world.state.volumes.get(&base).unwrap().snapshot), (None, &None));
}
