//! Checks that the cost of an entry that detaches, attaches or forgets a domain, or handles its garbage, does not grow
//! with the number of disks.
//!
//! The CPU time of each entry is compared between a small and a large catalog, where a full scan would take far longer.
//! Only the number of disks detached with a domain is limited.

use crate::cpu_time::cpu_time;
use crate::world;
use crate::world::catalog_in;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::order::ReadCatalog;
use sdm_proto::order::WriteCatalog;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::command::Begin;
use sdm_state::command::Found;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::fill::Fill;
use sdm_state::fill::disk_name;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::DomainProbe;
use sdm_state::tables::cluster::workers::DomainReport;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::MoreSections;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::work::CatalogSection;
use sdm_state::tables::work::Report;
use std::time::Duration;
use world::done;
use world::identity;
use world::member;
use world::worker_id;

const SMALL: u64 = 300;
const LARGE: u64 = 10_000;

/// The maximum ratio between the slowest entries of the large and the small world.
const TIMES: u32 = 20;

/// How often the large world is measured before a test fails.
const RUNS_MAX: u32 = 5;

struct Filled {
    state: sdm_state::State,
    session: SessionRef,
    domain: DomainId,
    requests: u32,
    /// The slowest entry since the last reset, and the number of entries.
    dearest: Duration,
    entries: u32,
}

impl Filled {
    fn with(disks: u64) -> Self {
        let found = Found {
            cluster_id: ClusterId::derive("cost test", &[]),
            pool_id: PoolId::derive("cost test", &[]),
            epoch: 1,
            member: member("m1"),
            // Pruning of finished transactions is not measured here.
            settings: Settings { finished_txns_max: u64::MAX, ..Settings::default() },
        };
        let fill = Fill { volumes: disks, disks, domains: 1, waiting: 0 };
        let mut state = fill.state(found).expect("a state");
        let domain = state.domains.values().next().expect("its domain").id;
        let index = state.applied_index() + 1;
        let (owner, nonce) = (SessionOwner::Worker(identity("w1", "p1")), "w1".to_owned());
        let open = Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce });
        let Reply::Session { session, .. } =
            state.apply(index, &Entry { stamp_ms: 0, unix_ms: 0, entropy: [0; 16], command: open })
        else {
            panic!("no session")
        };
        let mut filled = Self { state, session, domain, requests: 0, dearest: Duration::ZERO, entries: 0 };
        filled.reach();
        filled
    }

    fn reach(&mut self) {
        let probe = DomainProbe {
            error: None,
            total_bytes: 1 << 50,
            free_bytes: 1 << 50,
            file_system: "fs".into(),
            sequence: self.state.applied_index(),
            seen_ms: 0,
            ownership: None,
            mount: None,
            lun_faults: Vec::new(),
            missing_luns: Vec::new(),
            lacks_inodes: false,
        };
        let (session, domain) = (self.session, self.domain);
        self.apply(Command::ReportDomains { session, items: vec![DomainReport { domain, probe }] });
    }

    fn apply(&mut self, command: Command) -> Reply {
        let index = self.state.applied_index() + 1;
        let entry = Entry { stamp_ms: 0, unix_ms: 0, entropy: [7; 16], command };
        let (reply, took) = cpu_time(|| self.state.apply(index, &entry));
        self.dearest = self.dearest.max(took);
        self.entries += 1;
        reply
    }

    fn begin(&mut self, spec: Spec) -> TxnId {
        self.requests += 1;
        let id = TxnId::derive("cost", &[&self.requests.to_be_bytes()]);
        let begin = Begin {
            id,
            request_hash: [1; 32],
            not_after_ms: 600_000,
            looked_up_ms: 0,
            unix_ms: 0,
            initiator: "test".into(),
            reason: "a measurement".into(),
            lock_wait_ms: 0,
            spec,
            under: None,
            limit: None,
            labels: Default::default(),
            discards_saves: false,
        };
        assert_eq!(self.apply(Command::Begin(begin)), Reply::Txn(id));
        id
    }

    fn change(&mut self, change: DomainChange) -> TxnId {
        self.begin(Spec::Domain(change))
    }

    fn phase(&self, id: TxnId) -> &Phase {
        &self.state.txns.get(&id).expect("the transaction").phase
    }

    /// Completes the worker's orders, and ticks while there are none, until the transaction commits.
    fn finish(&mut self, id: TxnId, mut report: impl FnMut(&Order) -> Report) {
        while self.phase(id) == &Phase::Running {
            match self.state.assignments(worker_id("w1"), 1).pop() {
                Some(at) => {
                    let report = report(&at.order);
                    self.apply(Command::ReportAttempt { session: self.session, token: at.token, report });
                }
                None => _ = self.apply(Command::Tick),
            }
        }
        assert!(matches!(self.phase(id), Phase::Committed(_)), "{:?}", self.phase(id));
    }

    /// Returns the time of the slowest entry that `what` applies.
    fn timed(&mut self, what: impl FnOnce(&mut Self)) -> Duration {
        (self.dearest, self.entries) = (Duration::ZERO, 0);
        what(self);
        self.dearest
    }
}

/// Compares the cost beside few and many disks. Interrupts and cold caches only add time, so the best run counts.
fn compare(what: &str, cost: impl Fn(u64) -> Duration) {
    let small = cost(SMALL).min(cost(SMALL));
    for _ in 0..RUNS_MAX {
        let large = cost(LARGE);
        println!("{what}: {small:?} beside {SMALL}, {large:?} beside {LARGE}");
        if large < small * TIMES {
            return;
        }
    }
    panic!("{what}: each run beside {LARGE} took at least {TIMES} times the {small:?} beside {SMALL}");
}

fn same_cost(what: &str, scenario: fn(&mut Filled)) {
    compare(what, |disks| {
        let mut filled = Filled::with(disks);
        let dearest = filled.timed(scenario);
        println!("{what}: {} entries beside {disks}", filled.entries);
        dearest
    });
}

fn detach_and_attach(filled: &mut Filled) {
    let (domain, disks) = (filled.domain, filled.state.disks.len());
    filled.change(DomainChange::Maintenance { domain });
    let id = filled.change(DomainChange::Detach { domain });
    let mut written: Vec<DomainCatalog> = Vec::new();
    filled.finish(id, |order| {
        match order {
            Order::WriteCatalog(WriteCatalog { catalog, .. }) => written.push(catalog_in(catalog)),
            Order::DetachDomain(DetachDomain { catalog, .. }) => written.insert(0, catalog_in(catalog)),
            other => panic!("{other:?}"),
        }
        done(order).expect("a report")
    });
    assert!(filled.state.disks.is_empty() && filled.state.domains.is_empty());
    let head = &written[0];
    let more = MoreSections { sections: head.sections, detached_at: head.detached_at, prefix: String::new() };
    let attach = AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: head.name.clone(),
        path: "/srv/again".to_owned(),
        local: true,
        contents: head.contents.clone(),
        renamed: false,
        catalog: String::new(),
        more: (head.sections > 0).then_some(more),
    };
    let id = filled.change(DomainChange::Attach(Box::new(attach)));
    filled.finish(id, |order| match order {
        Order::ReadCatalog(ReadCatalog { section, .. }) => {
            let catalog = &written[*section as usize];
            let contents = Box::new(catalog.contents.clone());
            Report::Catalog(CatalogSection { detached_at: catalog.detached_at, section: *section, contents })
        }
        other => done(other).expect("a report"),
    });
    assert_eq!(filled.state.disks.len(), disks);
}

#[test]
fn large_domain_detach_and_attach_change_few_rows_per_entry() {
    same_cost("detach and attach", detach_and_attach);
}

#[test]
fn domain_with_too_many_disks_is_not_detached() {
    const MOST: u64 = 100_000;
    let mut filled = Filled::with(MOST + 1);
    let domain = filled.domain;
    filled.change(DomainChange::Maintenance { domain });
    let refused = filled.change(DomainChange::Detach { domain });
    let Phase::Refused(refusal) = filled.phase(refused) else { panic!("{:?}", filled.phase(refused)) };
    assert_eq!(refusal.reason, "DOMAIN_TOO_LARGE");
    assert!(
        refusal.message.as_str().contains("100001 disks") && refusal.hint.as_str().contains("sdm disk move"),
        "{refusal}"
    );
}

#[test]
fn large_domain_forget_changes_few_rows_per_entry() {
    same_cost("forget", |filled| {
        let domain = filled.domain;
        filled.change(DomainChange::Maintenance { domain });
        let id = filled.change(DomainChange::Forget { domain });
        filled.finish(id, |order| panic!("{order:?}"));
        assert!(filled.state.disks.is_empty());
    });
}

/// All disks of the domain in the trash, or due.
fn deleted(filled: &mut Filled, retention_ms: u64) {
    let domain = filled.domain;
    filled.begin(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(retention_ms) }));
    for number in 0..filled.state.disks.len() as u64 {
        let disk = filled.state.disk_named(&disk_name(number).parse().expect("a name")).expect("the disk").id;
        filled.begin(Spec::DeleteDisk { disk });
    }
}

#[test]
fn garbage_commands_do_not_scan_all_garbage() {
    for retention_ms in [0, 86_400_000] {
        let cost = |disks| {
            let mut filled = Filled::with(disks);
            deleted(&mut filled, retention_ms);
            let domain = filled.domain;
            filled.timed(|filled| {
                let orphans: Vec<Orphan> = (0..200)
                    .map(|ordinal| Orphan {
                        token: Token { epoch: 1, index: 1, ordinal: 1_000 + ordinal },
                        txn: None,
                        evidence: "seen".into(),
                        records: None,
                        bytes: 0,
                    })
                    .collect();
                filled.begin(Spec::Garbage(GarbageOrder::AdoptOrphans { domain, orphans }));
                filled.change(DomainChange::Maintenance { domain });
                let refused = filled.change(DomainChange::Detach { domain });
                assert!(matches!(filled.phase(refused), Phase::Refused(_)));
            })
        };
        compare(&format!("orders about garbage, retention {retention_ms}"), cost);
    }
}

/// Planning examines at most a small multiple of the rows that a plan can hold.
#[test]
fn gc_plan_scan_is_bounded() {
    let cost = |disks| {
        let mut filled = Filled::with(disks);
        deleted(&mut filled, 0);
        filled.state.meta.settings.gc_plan_items_max = 50;
        filled.timed(|filled| {
            let id =
                filled.begin(Spec::Garbage(GarbageOrder::PlanCollection { domain: None, kind: None, trash: false }));
            let plan = filled.state.gc_plans.values().find(|plan| plan.txn == id).expect("the plan");
            assert_eq!(plan.items.len(), 50);
            assert!(plan.left_out > 0);
        })
    };
    compare("a plan", cost);
}
