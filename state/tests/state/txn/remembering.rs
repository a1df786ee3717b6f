//! Tests that request results survive snapshots. A repeated request gets the recorded reply and never runs again, and
//! the state records when results were pruned.

use crate::world;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::Begin;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use world::World;
use world::name;
use world::request;

fn create(domain: DomainId, disk: &str) -> Spec {
    Spec::CreateDisk {
        name: name(disk),
        domain,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    }
}

fn again(world: &World, id: TxnId, spec: &Spec, looked_up_ms: u64) -> Entry {
    let begin = Begin {
        id,
        request_hash: *world::blake3_of(spec),
        not_after_ms: world.now_ms + 600_000,
        looked_up_ms,
        unix_ms: 0,
        initiator: "test".into(),
        reason: String::new(),
        lock_wait_ms: 0,
        spec: spec.clone(),
        under: None,
        limit: None,
        labels: Default::default(),
        discards_saves: false,
    };
    Entry { stamp_ms: world.now_ms, unix_ms: 0, entropy: [1; 16], command: Command::Begin(begin) }
}

/// Returns the state of a member that restarted from a snapshot.
fn from_snapshot(state: &State) -> State {
    State::from_rows(state.to_rows()).expect("a snapshot is read")
}

#[test]
fn request_is_deduplicated_after_snapshot() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let (made, refused) = (create(domain, "a"), create(DomainId::derive("none", &[]), "b"));
    world.begin_as(request(101), made.clone(), 0);
    world.work("w1", session);
    world.begin_as(request(102), refused.clone(), 0);
    // The name now belongs to another disk.
    let disk = world.state.disk_named(&name("a")).expect("it was made").id;
    world.begin(Spec::RenameDisk { disk, name: name("c") });
    world.work("w1", session);

    let mut restarted = from_snapshot(&world.state);
    for (id, spec) in [(101, &made), (102, &refused)] {
        let before = restarted.txns.get(&request(id)).cloned();
        let reply = restarted.apply(world.index + 1, &again(&world, request(id), spec, world.now_ms));
        world.index += 1;
        assert_eq!(reply, Reply::Txn(request(id)));
        assert_eq!(restarted.txns.get(&request(id)).cloned(), before, "it was done again");
    }
    assert!(matches!(restarted.txns.get(&request(101)).expect("the first").phase, Phase::Committed(_)));
    assert!(matches!(restarted.txns.get(&request(102)).expect("the second").phase, Phase::Refused(_)));
    assert!(restarted.disk_named(&name("a")).is_none(), "a second disk was made");
}

#[test]
fn result_expiry_survives_snapshot() {
    let mut world = World::founded_with(Settings { finished_txns_max: 3, ..Settings::default() });
    let (session, domain) = world.with_domain("w1", "d1");
    let (made, looked_up) = (create(domain, "a"), world.now_ms);
    world.begin_as(request(101), made.clone(), 0);
    world.work("w1", session);
    world.pass(1_000);
    for round in 0..6_u8 {
        world.begin_as(request(110 + round), create(domain, &format!("x{round}")), 0);
        world.work("w1", session);
    }
    world.pass(1_000);
    assert!(world.state.txns.get(&request(101)).is_none(), "it is still remembered");
    let gone = world.state.disk_named(&name("a")).expect("it was made").id;
    world.begin(Spec::DeleteDisk { disk: gone });

    let mut restarted = from_snapshot(&world.state);
    let reply = restarted.apply(world.index + 1, &again(&world, request(101), &made, looked_up));
    let Reply::Refused(refusal) = reply else { panic!("it was taken: {reply}") };
    assert_eq!(refusal.reason, "REQUEST_TOO_OLD");
    assert!(restarted.disk_named(&name("a")).is_none(), "it was done a second time");
}
