//! The setup of the tests of thin guests: a small block domain, and hosts that extend volumes as workers do.

use crate::block::array::Array;
use crate::live::fixture::assignment_of;
use crate::live::fixture::refusal;
use crate::live::fixture::result;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::ExtentSet;
use sdm_proto::guests::Extension;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::ReserveReport;
use sdm_proto::guests::SealedVolume;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::order::SealVolume;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_state::Reply;
use sdm_state::plan::shared_storage::block_guests;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;

pub const RESERVE: u32 = 8;

pub fn add_thin_disk(world: &mut World, disk: &str, domain: DomainId) -> DiskId {
    let (size, format, description) = (16 * EXTENT, Format::Qcow2, String::new());
    let txn =
        world.begin(Spec::CreateDisk { name: name(disk), domain, size, format, preallocated: false, description });
    while !world.phase(txn).is_final() {
        world.step_of(txn);
    }
    world.state.disk_named(&name(disk)).expect("the disk").id
}

/// The first domain is a block domain, and has three thin disks of one extent each.
pub struct BlockFixture {
    pub fixture: Fixture,
    pub array: Array,
    /// All extensions that each host has made since it booted.
    reserve_usages: BTreeMap<String, Vec<Extension>>,
    /// The owner records of the volumes that were extended and are not sealed yet.
    records: BTreeMap<Token, Vec<u32>>,
}

impl BlockFixture {
    pub fn new(extents: u32) -> Self {
        let settings = Settings { thin_headroom: 1, thin_reserve: RESERVE, events_max: 4, ..Settings::default() };
        let mut world = World::founded_with(settings);
        let (session, file) = world.with_domain("w1", "nfs");
        let san = world.add_block_domain("w1", "san", extents, 64);
        world.reach(session, san, 0);
        let disks = ["disk0", "disk1", "disk2"].map(|disk| add_thin_disk(&mut world, disk, san));
        let fixture = Fixture { world, domains: [san, file], disks };
        let mut fixture =
            Self { fixture, array: Array::default(), reserve_usages: BTreeMap::new(), records: BTreeMap::new() };
        for host in HOSTS {
            fixture.fixture.connect(host, "boot");
        }
        fixture.settle();
        fixture
    }

    pub fn reboot(&mut self, host: &str) {
        self.reserve_usages.remove(host);
        self.fixture.connect(host, &format!("boot {}", self.fixture.world.index));
    }

    pub fn assigned(&self, host: &str) -> Option<HostVolumes> {
        block_guests::host_volumes(&self.fixture.world.state, worker_id(host)).pop()
    }

    pub fn volumes(&self, host: &str, disk: usize) -> Vec<HostVolume> {
        let volumes = self.assigned(host).into_iter().flat_map(|assigned| assigned.volumes);
        volumes.filter(|volume| volume.disks.contains(&self.fixture.disks[disk].uuid())).collect()
    }

    pub fn reserve(&self, host: &str) -> u32 {
        self.assigned(host).map_or(0, |assigned| assigned.reserve.count())
    }

    pub fn free(&self) -> u64 {
        block::capacity(&self.fixture.world.state, self.fixture.domains[0]).unwrap().free_bytes / EXTENT
    }

    /// The number of extents that the state knows for each volume of the disk, base first.
    pub fn lengths(&self, disk: usize) -> Vec<u32> {
        let state = &self.fixture.world.state;
        let disk = state.disks.get(&self.fixture.disks[disk]).unwrap();
        disk.volumes.iter().map(|id| block::allocation_of(state, disk.placement, *id).unwrap().extent_count()).collect()
    }

    fn unused(&self, assigned: &HostVolumes) -> ExtentSet {
        let mut unused = assigned.reserve.clone();
        for extent in self.records.values().flatten() {
            unused.remove(ExtentRange::one(*extent));
        }
        unused
    }

    /// Extends each volume of the disk that the host may extend, without a report. Returns the extents that it added.
    pub fn extend(&mut self, host: &str, disk: usize, count: u32) -> u32 {
        let mut added = 0;
        for volume in (0..count).flat_map(|_| self.volumes(host, disk)).collect::<Vec<_>>() {
            let MapMode::Thin { grant, .. } = volume.mode else { continue };
            let Some(run) = self.unused(&self.assigned(host).unwrap()).take(1, None) else { break };
            let allocation = volume.allocation.id;
            let records = self.records.entry(allocation).or_insert_with(|| volume.allocation.extents().collect());
            let position = records.len().try_into().unwrap();
            records.push(run.first);
            self.reserve_usages.entry(host.into()).or_default().push(Extension { grant, allocation, position, run });
            added += 1;
        }
        added
    }

    /// It repeats all of the host's extensions, and returns the surplus.
    pub fn next_report(&self, host: &str) -> ReserveReport {
        let (mut returned, mut revision) = (ExtentSet::default(), Token::default());
        if let Some(assigned) = self.assigned(host) {
            let mut unused = self.unused(&assigned);
            returned = unused.runs().iter().flat_map(|run| assigned.closed.within(*run)).collect();
            for _ in 0..assigned.surplus {
                if let Some(run) = unused.take(1, None) {
                    returned.insert(run);
                }
            }
            revision = assigned.revision;
        }
        let extensions = self.reserve_usages.get(host).cloned().unwrap_or_default();
        ReserveReport { domain: self.fixture.domains[0], extensions, returned, revision }
    }

    pub fn send(&mut self, host: &str, report: ReserveReport) {
        assert_eq!(self.fixture.request(host, RunRequest::ReportReserve(report)), Reply::Done);
    }

    pub fn report(&mut self, host: &str) {
        self.send(host, self.next_report(host));
    }

    pub fn seal_of(&self, host: &str) -> Option<(Assignment, SealVolume)> {
        self.fixture.world.assignments(host).into_iter().find_map(|assignment| match assignment.order.clone() {
            Order::SealVolume(order) => Some((assignment, order)),
            _ => None,
        })
    }

    /// The guest has not written the last extent of an extended volume.
    fn seal(&mut self, host: &str, token: Token, order: &SealVolume) {
        let id = order.allocation.id;
        let extended = self.records.remove(&id);
        let spare = usize::from(extended.is_some() && !order.is_in_use);
        let mut kept = extended.unwrap_or_else(|| order.allocation.extents().collect());
        kept.truncate(kept.len() - spare);
        let added: Vec<ExtentRange> =
            kept.iter().copied().skip(order.allocation.extents().count()).map(ExtentRange::one).collect();
        assert!(added.iter().all(|run| order.reserve.contains(*run)), "{order:?} lacks {added:?}");
        let bytes = (!order.is_in_use).then_some(kept.len() as u64 * EXTENT);
        let world = &mut self.fixture.world;
        assert_eq!(
            world.report(world.session_of(host), token, Report::Sealed(SealedVolume { added, bytes })),
            Reply::Done
        );
        assert!(world.state.allocations.get(&id).unwrap().allocation.extents().collect::<Vec<_>>().starts_with(&kept));
    }

    /// Answers one assignment with success.
    pub fn answer(&mut self, host: &str, assignment: &Assignment) {
        let world = &self.fixture.world;
        let mut report = match &assignment.order {
            Order::SealVolume(order) => return self.seal(host, assignment.token, order),
            Order::ChangeKeys(order) => self.array.execute(host, order),
            Order::Live(order) if order.action == LiveAction::Mirror && !order.run_ended => {
                result(&world.state, order, LiveOutcome::Ready)
            }
            Order::Live(order) if order.action == LiveAction::Mirror => {
                result(&world.state, order, LiveOutcome::Unchanged(refusal(Reason::VmNotRunning)))
            }
            Order::Live(order) => result(&world.state, order, LiveOutcome::Applied),
            _ => world.answer(assignment).expect("a report"),
        };
        if let Report::Live(result) = &mut report {
            for volume in &mut result.volumes {
                volume.file_size = EXTENT;
            }
        }
        self.fixture.world.report(self.fixture.world.session_of(host), assignment.token, report);
    }

    /// Runs a transaction to its commit, and answers nothing else.
    pub fn commit(&mut self, spec: Spec) {
        let txn = self.fixture.world.begin(spec);
        while let Some((host, assignment)) = assignment_of(&self.fixture.world, txn) {
            self.answer(&host, &assignment);
        }
        self.assert_committed(txn);
    }

    #[track_caller]
    pub fn assert_committed(&self, txn: TxnId) {
        assert_eq!(
            self.fixture.world.phase(txn).as_str(),
            "committed",
            "{:?}",
            self.fixture.world.state.txns.get(&txn)
        );
    }

    /// Answers the assignments of all live hosts until none is left.
    pub fn settle(&mut self) {
        for _ in 0..500 {
            let world = &self.fixture.world;
            let mut live = HOSTS.into_iter().filter(|host| world.worker(host).is_live());
            let Some((host, next)) = live.find_map(|host| Some((host, world.assignments(host).pop()?))) else { return };
            self.answer(host, &next);
        }
        panic!("the work does not end: {:?}", HOSTS.map(|host| self.fixture.world.assignments(host)));
    }

    /// Reboots all hosts, and panics unless all work then ends and no space stays blocked.
    pub fn heal(&mut self) {
        for host in HOSTS {
            self.reboot(host);
        }
        for _ in 0..4 {
            self.settle();
            self.fixture.world.pass(60_000);
        }
        self.check();
        let state = &self.fixture.world.state;
        assert!(
            self.fixture.disks.iter().all(|disk| block_guests::unsealed(state, *disk).is_none()),
            "{:?}",
            state.workers
        );
        assert!(state.open_txns_from(0).next().is_none(), "{:?}", state.open_txns_from(0).next());
        assert!(state.reserves.is_empty() && block::blocked_space(state, self.fixture.domains[0]).is_empty());
    }

    /// Panics unless each recorded extent is at its position, or in a reserve while its volume has a growth.
    pub fn check(&self) {
        let state = &self.fixture.world.state;
        self.array.check(state, self.fixture.domains[0]);
        for (id, records) in &self.records {
            let known: Vec<u32> = state.allocations.get(id).expect("an extended volume").allocation.extents().collect();
            let unreported = records.strip_prefix(known.as_slice()).expect("the state's extents are the recorded ones");
            let grant =
                state.grants.values().find_map(|grant| grant.growth().filter(|growth| growth.allocation == *id));
            let reserve = state.reserves.get(&(self.fixture.domains[0], grant.expect("a growth").host)).unwrap();
            assert!(
                unreported.iter().all(|extent| reserve.extents.contains(ExtentRange::one(*extent))),
                "{id}: {unreported:?}"
            );
        }
    }
}
