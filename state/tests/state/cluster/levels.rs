//! Tests for feature levels and state hashes: what a cluster at an older level accepts, when the level rises, and when
//! members compare hashes.

use crate::world;
use crate::world::catalog_in;
use sdm_proto::order::Order;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::AddMember;
use sdm_state::tables::catalog::Snapshot;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::state_hashes::HASHES_KEPT;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use world::Fixture;
use world::World;
use world::member;
use world::name;
use world::request;

fn report(world: &World, member: u64, hash: [u8; 32]) -> Command {
    let index = world.state.last_hash_point().map_or(0, |point| point.index);
    Command::ReportStateHash { member, index, hash }
}

/// Upgrades the only member and raises the cluster to level 8.
pub fn raise(world: &mut World) {
    world.apply(Command::ReportMember { id: 1, version: "8".into(), feature_level_max: 8 });
    assert_eq!(world.apply(Command::RaiseFeatureLevel { level: 8 }), Reply::Done);
}

#[test]
fn a_newer_command_is_refused_and_the_older_members_are_named() {
    let mut world = World::founded_at(7);
    world.apply(Command::AddMember(member("m2")));
    let accept = Spec::AcceptVolume { disk: Default::default(), volume: Default::default() };
    let Reply::Refused(refusal) = world.begin_as(request(7), accept, 0) else { panic!("level 7 has no accept") };
    assert_eq!(refusal.reason, "FEATURE_LEVEL");
    let blockers: Vec<&str> = refusal.blockers.iter().map(|blocker| blocker.id.as_str()).collect();
    assert_eq!(blockers, ["m1"], "m2 supports the level");
    assert!(world.state.txns.is_empty(), "the request id can be used again");
}

#[test]
fn the_level_rises_only_when_all_members_support_it() {
    let mut world = World::founded_at(7);
    assert_eq!(world.state.meta.feature_level, 7);
    assert_eq!(world.refused(Command::RaiseFeatureLevel { level: 8 }).reason, "FEATURE_LEVEL");
    raise(&mut world);
    assert_eq!(world.apply(Command::RaiseFeatureLevel { level: 7 }), Reply::Done);
    assert_eq!(world.state.meta.feature_level, 8, "the level never falls");
    let older = Command::AddMember(AddMember { feature_level_max: 7, ..member("old") });
    assert_eq!(world.refused(older).reason, "FEATURE_LEVEL");
}

#[test]
fn the_snapshots_of_a_clones_base_do_not_block_its_revert() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    for snapshot in ["one", "two"] {
        world.begin(Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() });
        world.work("w1", session);
    }
    let volumes = world.state.disks.get(&disk).expect("it was made").volumes.clone();
    world.begin(Spec::CloneLinked { disk, snapshot: Some(volumes[1]), name: name("b"), description: String::new() });
    world.work("w1", session);
    let clone = world.state.disk_named(&name("b")).expect("the clone").id;
    let back = Spec::RevertSnapshot { disk: clone, volume: volumes[0], discard_newer: false };
    world.begin(back);
    world.work("w1", session);
    let chain = world.state.disks.get(&clone).expect("the clone").volumes.clone();
    assert_eq!((chain.len(), chain[0]), (2, volumes[0]));
    let own = Spec::RevertSnapshot { disk, volume: volumes[0], discard_newer: false };
    let refused = world.begin(own);
    assert_eq!(world.refusal_of(refused).reason, "NEWER_SNAPSHOTS", "its own are still asked about");
}

#[test]
fn state_is_hashed_each_interval_and_recent_hashes_are_kept() {
    let mut world = World::founded_with(Settings { state_hash_every: 4, ..Settings::default() });
    for _ in 0..5 {
        world.apply(Command::Tick);
    }
    assert_eq!(world.state.last_hash_point().map(|point| point.index), Some(4));
    // Entries without a command have indexes, too.
    world.index = 12;
    world.apply(Command::Tick);
    assert_eq!(world.state.last_hash_point().map(|point| point.index), Some(13));
    for _ in 0..100 {
        world.apply(Command::Tick);
    }
    assert_eq!(world.state.hashes.len(), HASHES_KEPT);
}

#[test]
fn level_7_pauses_hashing_until_the_level_is_raised() {
    let mut world = World::founded_at(7);
    world.index = 100_000;
    world.apply(Command::Tick);
    assert!(world.state.hashes.is_empty());
    let snapshot = State::from_rows(world.state.to_rows()).expect("its own rows");
    assert!(snapshot.meta.settings.state_hash_every >= 1 << 63, "a released member that installs it stops hashing");
    raise(&mut world);
    assert_eq!(world.state.meta.settings, Settings::default());
    world.index = 200_000;
    world.apply(Command::Tick);
    assert_eq!(world.state.hashes.len(), 1);
}

#[test]
fn an_interval_of_zero_disables_hashing() {
    let mut world = World::founded_with(Settings { state_hash_every: 0, ..Settings::default() });
    world.index = 100_000;
    world.apply(Command::Tick);
    assert!(world.state.hashes.is_empty());
}

#[test]
fn divergence_persists_in_later_hashes() {
    let mut a = World::founded_with(Settings { state_hash_every: 4, ..Settings::default() });
    let mut b = World::founded_with(Settings { state_hash_every: 4, ..Settings::default() });
    b.apply(Command::AddMember(member("only-here")));
    a.apply(Command::Tick);
    for _ in 0..4 {
        a.apply(Command::Tick);
        b.apply(Command::Tick);
    }
    // The difference is removed, but the hash that recorded it remains.
    for world in [&mut a, &mut b] {
        world.apply(Command::RemoveMember { id: 2 });
        for _ in 0..40 {
            world.apply(Command::Tick);
        }
    }
    assert_eq!(b.state.members.len(), 1);
    assert_ne!(a.state.last_hash_point().map(|point| point.own), b.state.last_hash_point().map(|point| point.own));
}

#[test]
fn hash_reports_are_kept_per_member_for_known_points() {
    let mut world = World::founded_with(Settings { state_hash_every: 16, ..Settings::default() });
    for _ in 0..16 {
        world.apply(Command::Tick);
    }
    for hash in [[1; 32], [2; 32]] {
        let command = report(&world, 1, hash);
        world.apply(command);
    }
    let point = world.state.last_hash_point().cloned().expect("a point");
    assert_eq!(point.reports.into_iter().collect::<Vec<_>>(), [(1, [2; 32])], "the last word counts");
    let stranger = report(&world, 9, [1; 32]);
    assert_eq!(world.refused(stranger).reason, "MEMBER_NOT_FOUND");
    let hash = world.state.hashes.sum(false);
    let unknown = Command::ReportStateHash { member: 1, index: 3, hash: [9; 32] };
    assert_eq!(world.apply(unknown), Reply::Done);
    assert_eq!(world.state.hashes.sum(false), hash, "nothing to compare with");
}

#[test]
fn equal_entries_give_equal_hashes_across_snapshot() {
    let mut a = World::founded_with(Settings { state_hash_every: 4, ..Settings::default() });
    let mut b = World::founded_with(Settings { state_hash_every: 4, ..Settings::default() });
    for round in 0..20 {
        if round == 7 {
            b.state = State::from_rows(b.state.to_rows()).expect("its own rows");
        }
        a.apply(Command::Tick);
        b.apply(Command::Tick);
    }
    assert_eq!(a.state.last_hash_point(), b.state.last_hash_point());
}

/// A domain that a level-8 cluster detached has fields that a released member drops when it stores the request.
#[test]
fn level_7_stores_an_attach_without_the_fields_of_level_8() {
    for level in [7, 8] {
        let mut fixture = Fixture::at_level(level);
        let domain = fixture.domain;
        fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
        let detach = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain }));
        let Order::DetachDomain(order) = fixture.step(detach).order else { panic!("not a detach") };
        let mut catalog = catalog_in(&order.catalog);
        fixture.succeed(detach);
        // A snapshot on the leaf makes the plan refuse the attach. A refused request is stored too.
        let (name, description) = (name("one"), String::new());
        let snapshot = Snapshot {
            id: None,
            name,
            description,
            created_ms: 0,
            txn: detach,
            created_unix_ms: 0,
            frozen: None,
            origin: None,
            exports: Vec::new(),
        };
        catalog.contents.volumes[0].snapshot = Some(snapshot);
        let attach = |contents| {
            let (name, path, catalog) = (catalog.name.clone(), "/srv/d1".into(), String::new());
            let attach = AttachDomain {
                block: None,
                adoption: None,
                domain,
                name,
                path,
                local: true,
                contents,
                renamed: false,
                catalog,
                more: None,
            };
            Spec::Domain(DomainChange::Attach(Box::new(attach)))
        };
        let mut newer = catalog.contents.clone();
        newer.disks[0].created_unix_ms = 1;
        newer.disks[0].labels.insert("env".to_owned(), "prod".to_owned());
        newer.volumes[0].digest = Some([1; 32]);
        newer.volumes[0].snapshot.as_mut().unwrap().created_unix_ms = 1;
        let txn = fixture.world.begin(attach(newer.clone()));
        let expected = if level == 7 { catalog.contents.clone() } else { newer };
        assert_eq!(fixture.world.state.txns.get(&txn).unwrap().spec, attach(expected));
    }
}
