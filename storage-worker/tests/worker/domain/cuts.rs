//! Simulates a power failure at every call while a domain changes owner. The next attempt must finish and leave nothing
//! of the earlier one.

use std::path::Path;

use crate::fixture::POOL;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::refusal;
use crate::fixture::root;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::AdoptDomain;
use sdm_host_io::order::AttachDomain;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::Done;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::file::DomainIdentity;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

const CATALOG: &str = r#"{"version":1}"#;

async fn execute(storage: &SimulatedStorage, order: Order) -> Outcome {
    run_on(storage, order, OrderContext::silent()).await
}

fn domain() -> DomainRoot {
    root(Path::new("/srv"), 1)
}

/// The same domain, as seen by a cluster that was restored from the first cluster's backup.
fn restored() -> DomainRoot {
    DomainRoot { cluster: Uuid::from_u128(0x78), epoch: 2, ..domain() }
}

fn detach(attempt: u64) -> Order {
    Order::DetachDomain(DetachDomain {
        domain: domain(),
        catalog: CATALOG.to_owned(),
        attempt: format!("1-{attempt}-0"),
    })
}

fn attach(attempt: u64) -> Order {
    Order::AttachDomain(AttachDomain {
        domain: domain(),
        token: format!("1-{attempt}-0"),
        description: "again".to_owned(),
        foreign: false,
        holds_lease: false,
        from_pool: None,
        catalog_blake3: blake3::hash(CATALOG.as_bytes()).to_hex().to_string(),
        ovirt_checksum: true,
    })
}

fn adopt(attempt: u64) -> Order {
    Order::AdoptDomain(AdoptDomain {
        domain: restored(),
        from: vec![domain().cluster],
        attempt: format!("2-{attempt}-0"),
    })
}

/// A change of a domain's owner.
struct Change {
    order: fn(u64) -> Order,
    /// Whether the domain is detached first.
    detached: bool,
    /// The domain as its new owner sees it.
    to: DomainRoot,
    state: DomainState,
}

async fn stage(change: &Change) -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    storage.mount(domain().path()).expect("a mount");
    done(execute(&storage, Order::CreateDomain(create_domain(domain()))).await);
    if change.detached {
        done(execute(&storage, detach(7)).await);
    }
    storage
}

/// The names of the domain's metadata files.
async fn names(storage: &SimulatedStorage) -> Vec<String> {
    let driver = storage.open_root(domain().path()).await.expect("the path");
    let directory = EntryPath::parse(&format!("{}/dom_md", domain().domain)).expect("a path");
    driver.list(&directory).await.expect("a list").into_iter().map(|entry| entry.name).collect()
}

async fn require_changed(storage: &SimulatedStorage, change: &Change, at: &str) {
    let order = InspectDomain {
        domain: change.to.clone(),
        after: String::new(),
        free_too: true,
        volumes: false,
        compare_catalog: false,
        requires_mount: false,
        survey: false,
        include_changed: false,
        from_pool: None,
    };
    let Done::Inspected(page) = done(execute(storage, Order::InspectDomain(order)).await) else {
        panic!("{at}: no inspection")
    };
    assert_eq!((page.state, page.cluster, page.epoch), (change.state, change.to.cluster, change.to.epoch), "{at}");
    assert_eq!(change.to.pool, POOL);
}

#[tokio::test]
async fn detach_without_space_is_refused_only_while_the_domain_is_ours() {
    let change = |state| Change { order: detach, detached: false, to: domain(), state };
    let (mut refusals, mut failures) = (0, 0);
    for (operation, after) in ["write", "fsync"].into_iter().flat_map(|name| (0..8).map(move |after| (name, after))) {
        let (storage, at) = (stage(&change(DomainState::Ours)).await, format!("{operation} {after}"));
        storage.fail(operation, after, rustix::io::Errno::NOSPC.raw_os_error());
        let outcome = execute(&storage, detach(8)).await;
        storage.heal();
        if matches!(outcome, Outcome::Refused(_)) {
            require_changed(&storage, &change(DomainState::Ours), &at).await;
            refusals += 1;
        }
        failures += usize::from(matches!(outcome, Outcome::Failed(_)));
        done(execute(&storage, detach(9)).await);
        require_changed(&storage, &change(DomainState::Released), &at).await;
    }
    assert!(refusals > 0 && failures > 0, "{refusals} refusals, {failures} failures");
}

#[tokio::test]
async fn ownership_change_can_finish_after_a_power_cut_at_any_call() {
    let given_up = Change { order: detach, detached: false, to: domain(), state: DomainState::Released };
    let taken_in = Change { order: attach, detached: true, to: domain(), state: DomainState::Ours };
    let taken_over = Change { order: adopt, detached: false, to: restored(), state: DomainState::Ours };
    for change in [given_up, taken_in, taken_over] {
        let storage = stage(&change).await;
        let before = storage.calls();
        done(execute(&storage, (change.order)(8)).await);
        let calls = storage.calls() - before;
        assert!(calls > 10, "{calls}");
        require_changed(&storage, &change, "without a cut").await;
        let whole = names(&storage).await;
        for call in 1..=calls + 1 {
            for torn in [None, Some(call * 7919)] {
                let at = format!("{:?}, cut at call {call} of {calls}, torn {torn:?}", (change.order)(8));
                let storage = stage(&change).await;
                storage.cut_power_at(call, torn);
                let outcome = execute(&storage, (change.order)(8)).await;
                assert_eq!(storage.boots() == 0, call > calls, "{at}: {outcome:?}");
                storage.crash();
                if matches!(outcome, Outcome::Done(_)) {
                    require_changed(&storage, &change, &at).await;
                }
                let again = execute(&storage, (change.order)(9)).await;
                assert!(matches!(again, Outcome::Done(_)), "{at}: {again:?}");
                storage.crash();
                require_changed(&storage, &change, &at).await;
                assert_eq!(names(&storage).await, whole, "{at}");
            }
        }
    }
}

/// Leaves the claim of a cluster that died before it noticed that another cluster had won.
async fn leave_claim(storage: &SimulatedStorage, of: &DomainRoot) {
    let claim = DomainIdentity {
        pool: of.pool,
        cluster: of.cluster,
        epoch: of.epoch,
        domain: of.domain,
        token: "2-8-0".to_owned(),
        released: false,
        former_pools: Vec::new(),
        catalog_blake3: String::new(),
    };
    let driver = storage.open_root(of.path()).await.expect("the path");
    let path = EntryPath::parse(&format!("{}/dom_md/.sdm.next", of.domain)).expect("a path");
    let file = driver.open(&path, OpenHow::create(0o660)).await.expect("made");
    file.write_at(&serde_json::to_vec(&claim).expect("text"), 0).expect("written");
}

#[tokio::test]
async fn crashed_second_claimant_withdraws_only_its_own_claim() {
    let Order::AttachDomain(attach) = attach(9) else { unreachable!() };
    let attach = Order::AttachDomain(AttachDomain { domain: restored(), ..attach });
    let adopt = Order::AdoptDomain(AdoptDomain { domain: restored(), from: Vec::new(), attempt: "2-9-0".to_owned() });
    let third = DomainRoot { cluster: Uuid::from_u128(0x79), ..restored() };
    for again in [attach, adopt] {
        for claimant in [restored(), third.clone()] {
            let storage =
                stage(&Change { order: detach, detached: false, to: domain(), state: DomainState::Released }).await;
            leave_claim(&storage, &claimant).await;
            refusal(execute(&storage, detach(10)).await);
            refusal(execute(&storage, again.clone()).await);
            let detached = execute(&storage, detach(11)).await;
            assert_eq!(matches!(detached, Outcome::Done(_)), claimant == restored(), "{again:?}: {detached:?}");
        }
    }
}
