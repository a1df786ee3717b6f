//! Tests how a chain that another program gave a VM is recorded, blocks its disk, and is resolved.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::end_run;
use crate::live::fixture::report_chain;
use sdm_proto::reason::Reason;
use sdm_state::Reply;
use sdm_state::runs::foreign_chain;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;

fn assert_refused(fixture: &mut LiveFixture, spec: Spec, reason: Reason) {
    let txn = fixture.world.begin(spec);
    assert_eq!(fixture.world.refusal_of(txn).reason, reason);
}

#[test]
fn an_overlay_blocks_the_stopped_disk_until_it_is_resolved() {
    let mut fixture = LiveFixture::new();
    let root = fixture.root();
    let (disk, discard) = (root.id, Spec::ResolveDisk { disk: root.id, committed: false });
    let overlay = format!("/run/sdm/{}/{disk}/overlay", fixture.domains[0]);
    report_chain(&mut fixture.world, disk, &root.volumes, &[&overlay]);
    let recorded = fixture.root().foreign_chain.unwrap();
    assert!(recorded.overlays[0].ends_with(&format!("/images/{}/overlay", root.placement)), "{recorded:?}");
    report_chain(&mut fixture.world, disk, &root.volumes, &[]);
    assert_eq!(foreign_chain::warnings(&fixture.world.state).count(), 0);

    report_chain(&mut fixture.world, disk, &root.volumes, &[&overlay]);
    assert_refused(&mut fixture, discard.clone(), Reason::Attached);
    end_run(&mut fixture.world, false);
    assert!(matches!(fixture.start("w2"), Reply::Refused(refusal) if refusal.reason == Reason::ForeignChain));
    let export = Spec::ExportChain { disk, snapshot: None, collapse: true, format: None, form: None };
    let detach = Spec::Domain(DomainChange::Detach { domain: fixture.domains[0] });
    for spec in [fixture.move_root(), export, detach, Spec::ResizeDisk { disk, size: 1 << 32 }] {
        assert_refused(&mut fixture, spec, Reason::ForeignChain);
    }
    fixture.world.begin(discard.clone());
    assert_refused(&mut fixture, discard, Reason::NoForeignChain);
    assert!(matches!(fixture.start("w2"), Reply::Run(_)));
}

#[test]
fn a_difference_during_a_live_operation_is_not_recorded() {
    let mut fixture = LiveFixture::new();
    let root = fixture.root();
    fixture.begin(Spec::DeleteSnapshot { disk: root.id, volume: root.volumes[0], in_place: false });
    let reply = report_chain(&mut fixture.world, root.id, &root.volumes[..1], &[]);
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == Reason::Locked));
    assert_eq!(fixture.root().foreign_chain, None);
}

#[test]
fn a_commit_into_a_snapshot_cannot_be_discarded() {
    let mut fixture = LiveFixture::new();
    let root = fixture.root();
    report_chain(&mut fixture.world, root.id, &root.volumes[..1], &[]);
    end_run(&mut fixture.world, false);
    assert_refused(&mut fixture, Spec::ResolveDisk { disk: root.id, committed: false }, Reason::ForeignChain);
    fixture.begin(foreign_chain::resolution(&fixture.world.state, &fixture.root(), true));
    let (resolved, base) = (fixture.root(), fixture.world.state.volumes.get(&root.volumes[0]).unwrap());
    assert_eq!((&resolved.foreign_chain, resolved.volumes[0], &base.snapshot), (&None, base.id, &None));
    assert_ne!(resolved.volumes[1], root.volumes[1]);
}

#[test]
fn a_commit_between_two_snapshots_ends_the_lower_one() {
    let mut fixture = LiveFixture::stopped();
    let name = crate::world::name("second");
    let snapshot =
        fixture.world.begin(Spec::CreateSnapshot { disk: fixture.disks[0], name, description: String::new() });
    fixture.world.step_of(snapshot);
    fixture.collect();
    assert!(matches!(fixture.start("w1"), Reply::Run(_)));
    let root = fixture.root();
    let (base, leaf) = (root.volumes[0], root.volumes[2]);
    report_chain(&mut fixture.world, root.id, &[base, leaf], &[]);
    end_run(&mut fixture.world, false);
    let revert = Spec::RevertSnapshot { disk: root.id, volume: base, discard_newer: true };
    assert_refused(&mut fixture, revert, Reason::ForeignChain);
    fixture.begin(foreign_chain::resolution(&fixture.world.state, &fixture.root(), true));
    assert_eq!(
        (fixture.root().foreign_chain, &fixture.world.state.volumes.get(&base).unwrap().snapshot),
        (None, &None)
    );
}
