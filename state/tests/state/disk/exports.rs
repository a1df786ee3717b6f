//! The formats of exports, and the digests that checks record.

use crate::world;
use sdm_proto::order::Order;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::VerifiedVolume;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use world::World;
use world::name;

#[test]
fn an_export_converts_only_if_it_must_and_records_its_format() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "raw", domain);
    let export = |world: &mut World, format| {
        let id = world.begin(Spec::ExportChain { disk, snapshot: None, collapse: true, format, form: None });
        let sent = world.assignments("w1").into_iter().find_map(|at| match at.order {
            Order::SendPlacement(order) => Some((order.flattened.len(), order.qcow2)),
            _ => None,
        });
        world.work("w1", session);
        let Phase::Committed(outcome) = world.phase(id) else { panic!("{:?}", world.phase(id)) };
        (sent.unwrap(), outcome.format.unwrap())
    };
    assert_eq!(export(&mut world, None), ((0, false), Format::Raw));
    assert_eq!(export(&mut world, Some(Format::Raw)), ((0, false), Format::Raw));
    assert_eq!(export(&mut world, Some(Format::Qcow2)), ((1, true), Format::Qcow2));
    world.begin(Spec::CreateSnapshot { disk, name: name("one"), description: String::new() });
    world.work("w1", session);
    assert_eq!(export(&mut world, None), ((2, false), Format::Raw));
    assert_eq!(export(&mut world, Some(Format::Qcow2)), ((2, true), Format::Qcow2));
}

#[test]
fn level_7_neither_takes_nor_records_a_format_or_a_digest() {
    let mut world = World::founded_at(7);
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "raw", domain);
    let spec = Spec::ExportChain { disk, snapshot: None, collapse: true, format: Some(Format::Qcow2), form: None };
    let reply = world.begin_as(world::request(200), spec, 0);
    assert!(matches!(&reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"), "{reply:?}");
    assert_eq!(world.refused(Command::RecordDigests { disk, volumes: Vec::new() }).reason, "FEATURE_LEVEL");
    let id = world.begin(Spec::ExportDisk { disk });
    world.work("w1", session);
    assert!(matches!(world.phase(id), Phase::Committed(outcome) if outcome.format.is_none()));
}

#[test]
fn a_digest_is_recorded_only_for_the_verified_blake3_of_an_idle_disk() {
    let mut world = World::founded_at(FEATURE_LEVEL_MAX);
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "raw", domain);
    let volume = world.state.disks.get(&disk).unwrap().volumes[0];
    let record = |world: &mut World, blake3, digest| {
        let volumes = vec![VerifiedVolume { volume, blake3: [blake3; 32], digest: [digest; 32] }];
        assert_eq!(world.apply(Command::RecordDigests { disk, volumes }), Reply::Done);
        world.state.volumes.get(&volume).unwrap().digest
    };
    assert_eq!(record(&mut world, 6, 1), None, "the BLAKE3 is of other bytes");
    world.begin(Spec::ExportDisk { disk });
    assert_eq!(record(&mut world, 7, 1), None, "a transaction holds the disk");
    world.work("w1", session);
    assert_eq!(record(&mut world, 7, 1), Some([1; 32]));
    assert_eq!(record(&mut world, 7, 2), Some([1; 32]), "a digest is never replaced");
}
