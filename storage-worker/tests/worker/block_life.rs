//! Tests the life cycle of block domains on simulated LUNs, with power cuts, and on plain files.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

use crate::fixture::done;
use crate::fixture::refusal;
use crate::fixture::root;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::lease::format;
use sdm_host_io::order::AdoptDomain;
use sdm_host_io::order::CreateBlockDomain;
use sdm_host_io::order::Done;
use sdm_host_io::order::ExtendDomain;
use sdm_host_io::order::FormatDomain;
use sdm_host_io::order::InitLeases;
use sdm_host_io::order::LeaseFiles;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::RenameDomain;
use sdm_host_io::order::RepairDomain;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::ExtentRange;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::block::Area;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

pub const MIB: u64 = 1 << 20;
pub const LUN_BYTES: u64 = 128 * MIB;
const MARKER: u8 = 0xA5;
const A: &str = "/dev/a";
const B: &str = "/dev/b";

pub fn domain(first: &str, number: u128) -> DomainRoot {
    DomainRoot { location: Location::Block { device: first.to_owned() }, ..root(Path::new(first), number) }
}

fn paths(devices: &[&str]) -> Vec<String> {
    devices.iter().map(|path| (*path).to_owned()).collect()
}

pub fn creation(devices: &[&str], number: u128) -> CreateBlockDomain {
    let options = BlockOptions { devices: paths(devices), extent_bytes: MIB, volumes: Some(4), io_timeout_s: 1 };
    CreateBlockDomain { domain: domain(devices[0], number), description: "san".to_owned(), options }
}

pub fn create(devices: &[&str], number: u128) -> Order {
    Order::CreateBlockDomain(creation(devices, number))
}

pub fn extend(first: &str, devices: &[&str]) -> Order {
    Order::ExtendDomain(ExtendDomain { domain: domain(first, 1), devices: paths(devices) })
}

pub fn delete(first: &str) -> Order {
    let domain = domain(first, 1);
    Order::FormatDomain(FormatDomain {
        domain,
        temporary_name: String::new(),
        unknown_names_too: false,
        emptied: false,
    })
}

pub async fn execute(storage: &impl Storage, order: Order) -> Outcome {
    run_on(storage, order, OrderContext::silent()).await
}

pub async fn layout_after(storage: &impl Storage, order: Order) -> BlockLayout {
    match done(execute(storage, order).await) {
        Done::Layout(result) => result.layout,
        other => panic!("no layout: {other:?}"),
    }
}

/// Returns the hint.
pub async fn assert_refused(storage: &impl Storage, order: Order, code: Reason, words: &[&str]) -> String {
    let refused = refusal(execute(storage, order).await);
    assert_eq!(refused.code, code, "{refused}");
    assert!(words.iter().all(|word| refused.message.contains(word)), "{refused} lacks {words:?}");
    refused.hint
}

async fn open(storage: &impl Storage, first: &str) -> Luns {
    Luns::open(storage, &domain(first, 1)).await.expect("the domain opens")
}

fn empty_luns() -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    for path in [A, B] {
        storage.add_lun(Path::new(path), LUN_BYTES, MARKER).unwrap();
    }
    storage
}

async fn domain_on(devices: &[&str]) -> SimulatedStorage {
    let storage = empty_luns();
    layout_after(&storage, create(devices, 1)).await;
    storage
}

fn records(luns: &Luns, first: u32) -> Vec<Area> {
    luns.records(ExtentRange { first, count: u32::MAX }).into_iter().map(|(_, area)| area).collect()
}

fn is_zero(area: &Area) -> bool {
    area.read().unwrap() == vec![0; area.bytes as usize]
}

fn write_durably(area: &Area, bytes: &[u8]) {
    area.write(bytes).unwrap();
    area.lun.flush().unwrap();
}

/// Cuts the power at each call from the order's first write on, and calls `check` after the cut and after a retry.
pub async fn cut_at_every_call(
    prepare: impl AsyncFn() -> SimulatedStorage,
    order: Order,
    check: impl AsyncFn(&SimulatedStorage, bool),
) {
    let expected = done(execute(&prepare().await, order.clone()).await);
    let storage = prepare().await;
    let before = storage.calls();
    storage.fail("write", 0, libc::EIO);
    assert!(matches!(execute(&storage, order.clone()).await, Outcome::Failed(_)));
    for call in storage.calls() - before.. {
        let storage = prepare().await;
        storage.cut_power_at(call, (call % 3 > 0).then_some(call));
        let outcome = execute(&storage, order.clone()).await;
        if storage.boots() == 0 {
            storage.crash();
            return check(&storage, true).await;
        }
        assert!(matches!(outcome, Outcome::Failed(_)), "call {call}: {outcome:?}");
        check(&storage, false).await;
        assert_eq!(execute(&storage, order.clone()).await, Outcome::Done(expected.clone()), "call {call}");
        storage.crash();
        check(&storage, true).await;
    }
}

#[tokio::test]
async fn areas_do_not_overlap_after_growth() {
    let storage = domain_on(&[A]).await;
    let before = open(&storage, A).await;
    storage.resize_lun(Path::new(A), 400 * MIB).unwrap();
    let layout = layout_after(&storage, extend(A, &[A, B])).await;
    assert_eq!(layout_after(&storage, extend(A, &[B])).await, layout);
    // The growth of 272 MiB needs two extents for its records. The new LUN needs one, and two for LVM.
    assert_eq!(layout.extents, before.layout().extents + 270 + 125);

    let luns = open(&storage, A).await;
    let place = |area: Area| (area.lun.path().to_owned(), area.offset, area.offset + area.bytes);
    let last = before.layout().extents - 1;
    assert_eq!(luns.extent(last).map(place), before.extent(last).map(place));
    let mut areas = records(&luns, 0);
    assert_eq!(areas.iter().map(|area| area.bytes).sum::<u64>(), u64::from(layout.extents) * 4096);
    for kind in [Luns::extent, Luns::metadata, Luns::lease, Luns::mark] {
        areas.extend((0..).map_while(|index| kind(&luns, index)));
    }
    assert_eq!(areas.len() as u32, 3 + layout.extents + 4 + 4 + 8);
    assert!(areas.iter().all(|area| area.offset + area.bytes <= area.lun.bytes()));
    let mut places: Vec<_> = areas.into_iter().map(place).collect();
    places.extend([layout.lockspace_offset, layout.lease_offset(None)].map(|start| (A.to_owned(), start, start + MIB)));
    places.sort();
    assert!(places.windows(2).all(|pair| pair[0].0 != pair[1].0 || pair[0].2 <= pair[1].1), "{places:?}");
}

#[tokio::test]
async fn default_slots_follow_the_size_of_the_first_lun() {
    for (bytes, slots) in [(256 * MIB, 32), (2000 * MIB, 100)] {
        let storage = SimulatedStorage::new();
        storage.add_lun(Path::new(A), bytes, MARKER).unwrap();
        let mut order = creation(&[A], 1);
        order.options.volumes = None;
        let layout = layout_after(&storage, Order::CreateBlockDomain(order)).await;
        assert_eq!((layout.volume_slots, layout.mark_slots), (slots, 2 * slots));
        assert!(layout.extents > 100, "{layout:?}");
    }
}

#[tokio::test]
async fn creation_survives_a_power_cut_at_every_call() {
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let Ok(luns) = Luns::open(storage, &domain(A, 1)).await else { return assert!(!is_done) };
        let slots = [luns.metadata(0), luns.metadata(3), luns.mark(0), luns.mark(7)];
        assert!(records(&luns, 0).iter().chain(slots.iter().flatten()).all(is_zero));
        assert_eq!(luns.name().unwrap(), "san");
        let expected = format::lockspace(luns.geometry(), luns.domain(), 1).data;
        assert!(lockspace(&luns).read().unwrap().starts_with(&expected));
    };
    cut_at_every_call(async || empty_luns(), create(&[A, B], 1), check).await;
}

#[tokio::test]
async fn growth_survives_a_power_cut_at_every_call() {
    let old = open(&domain_on(&[A]).await, A).await.layout().extents;
    let prepare = async || {
        let storage = domain_on(&[A]).await;
        write_durably(&records(&open(&storage, A).await, 0)[0], b"record");
        storage.resize_lun(Path::new(A), LUN_BYTES + 10 * MIB).unwrap();
        storage
    };
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let luns = open(storage, A).await;
        let added = luns.layout().extents - old;
        assert!(added == 9 + 125 || (added == 0 && !is_done), "{added} extents were added");
        assert!(records(&luns, 0)[0].read().unwrap().starts_with(b"record") && records(&luns, old).iter().all(is_zero));
    };
    cut_at_every_call(prepare, extend(A, &[B]), check).await;
}

#[tokio::test]
async fn repair_survives_a_power_cut_at_every_call() {
    let header_offsets = open(&domain_on(&[A, B]).await, A).await.layout().header_offsets().to_vec();
    let root = DomainRoot { header_offsets, ..domain(A, 1) };
    let prepare = async || {
        let storage = domain_on(&[A, B]).await;
        write_durably(&records(&open(&storage, A).await, 0)[0], b"record");
        for path in [A, B] {
            storage.erase_lun_start(Path::new(path), 20 << 10).unwrap();
        }
        storage
    };
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let luns = Luns::open(storage, &root).await.expect("the domain stays usable");
        assert!(records(&luns, 0)[0].read().unwrap().starts_with(b"record"));
        let probed = done(execute(storage, Order::ProbeDomain(root.clone())).await);
        let is_reported = matches!(probed, Done::DomainProbed(report) if !report.lun_faults.is_empty());
        assert!(!(is_done && is_reported));
        if !is_reported {
            // This needs both labels and LVM's text.
            layout_after(storage, extend(A, &[])).await;
        }
    };
    let repair = RepairDomain { domain: root.clone(), description: "san".to_owned(), keeps_leases: false };
    cut_at_every_call(prepare, Order::RepairDomain(repair), check).await;
}

#[tokio::test]
async fn deletion_survives_power_cuts_and_leaves_usable_luns() {
    // Each cut is later than the one before, so every retry meets what an earlier one left.
    let storage = domain_on(&[A, B]).await;
    let luns = open(&storage, A).await;
    for extent in (0..luns.layout().extents).step_by(3) {
        luns.extent(extent).unwrap().write(b"old data").unwrap();
    }
    luns.flush().unwrap();
    for call in (1..).map(|cut: u64| cut + cut * cut / 8) {
        let boots = storage.boots();
        storage.cut_power_at(call, Some(call));
        let outcome = execute(&storage, delete(A)).await;
        if storage.boots() == boots {
            done(outcome);
            break;
        }
    }
    storage.crash();
    layout_after(&storage, create(&[B, A], 2)).await;
    // A repeated deletion leaves the next domain alone.
    storage.fail("write", 0, libc::EIO);
    done(execute(&storage, delete(A)).await);
}

#[tokio::test]
async fn repeated_creation_keeps_the_records() {
    let storage = domain_on(&[A]).await;
    let luns = open(&storage, A).await;
    write_durably(&records(&luns, 0)[0], b"record");
    assert_eq!(&layout_after(&storage, create(&[A], 1)).await, luns.layout());
    assert!(!is_zero(&records(&luns, 0)[0]));
}

#[tokio::test]
async fn deletion_refuses_unknown_disks() {
    let storage = domain_on(&[A, B]).await;
    let luns = open(&storage, A).await;
    for area in [luns.mark(7).unwrap(), records(&luns, luns.layout().extents - 1).remove(0)] {
        write_durably(&area, b"used");
        storage.fail("write", 0, libc::EIO);
        assert_refused(&storage, delete(A), Reason::UnexpectedEntry, &[area.lun.path()]).await;
        storage.heal();
        area.zero().unwrap();
    }
    done(execute(&storage, delete(A)).await);
}

fn lockspace(luns: &Luns) -> Area {
    Area::new(&luns.mark(0).unwrap().lun, luns.layout().lockspace_offset, MIB)
}

#[tokio::test(start_paused = true)]
async fn deletion_refuses_while_a_host_writes_to_the_lockspace() {
    let storage = domain_on(&[A]).await;
    let lockspace = lockspace(&open(&storage, A).await);
    write_durably(&lockspace, b"one");
    let renewal = async {
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        write_durably(&lockspace, b"two");
    };
    tokio::join!(assert_refused(&storage, delete(A), Reason::DomainHasLiveHosts, &["lockspace"]), renewal);
    done(execute(&storage, delete(A)).await);
}

#[tokio::test]
async fn only_an_empty_lockspace_is_initialized_again() {
    let storage = domain_on(&[A]).await;
    let lockspace = lockspace(&open(&storage, A).await);
    let files = LeaseFiles::Domain { io_timeout_s: 1, from_pool: None };
    let order = Order::InitLeases(InitLeases { domain: domain(A, 1), files, attempt: String::new() });
    let initial = lockspace.read().unwrap();
    write_durably(&lockspace, b"a host");
    done(execute(&storage, order.clone()).await);
    assert!(lockspace.read().unwrap().starts_with(b"a host"));
    lockspace.zero().unwrap();
    done(execute(&storage, order).await);
    assert!(lockspace.read().unwrap() == initial);
}

#[tokio::test]
async fn rename_and_takeover_leave_the_old_or_the_new_value() {
    let rename = RenameDomain {
        domain: domain(A, 1),
        description: "fast".to_owned(),
        attempt: String::new(),
        ovirt_checksum: true,
    };
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let name = open(storage, A).await.name().unwrap();
        assert!(name == "fast" || (name == "san" && !is_done), "{name}");
    };
    cut_at_every_call(async || domain_on(&[A]).await, Order::RenameDomain(rename.clone()), check).await;

    let adopt = |cluster| {
        let restored = DomainRoot { cluster: Uuid::from_u128(cluster), epoch: 2, ..domain(A, 1) };
        Order::AdoptDomain(AdoptDomain { domain: restored, from: vec![domain(A, 1).cluster], attempt: String::new() })
    };
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let epoch = Luns::open_in_pool(storage, &domain(A, 1)).await.unwrap().owner().epoch;
        assert!(epoch == 2 || !is_done);
        if epoch == 2 {
            for order in [adopt(8), Order::RenameDomain(rename.clone()), extend(A, &[B]), delete(A)] {
                assert_refused(storage, order, Reason::OtherClustersDomain, &["epoch 2"]).await;
            }
        }
    };
    cut_at_every_call(async || domain_on(&[A]).await, adopt(7), check).await;
}

#[tokio::test]
async fn one_damaged_copy_of_the_header_is_tolerated() {
    let storage = domain_on(&[A]).await;
    let first = storage.open_lun(Path::new(A), LunAccess::Write).await.unwrap();
    let header = open(&storage, A).await.mark(0).unwrap().offset - MIB;
    let damage = |kib: u64| first.write_at(&[1; 4096], header + (kib << 10)).unwrap();
    let probe = Order::ProbeStorage(domain(A, 1));
    for kib in [0, 8, 16] {
        damage(kib);
    }
    assert_eq!(open(&storage, A).await.name().unwrap(), "san");
    damage(4);
    assert_refused(&storage, probe.clone(), Reason::DomainCorrupt, &["header", A]).await;
    Luns::open_unowned(&storage, &[A.into()]).await.expect("recovery needs no owner");
    damage(40);
    assert_refused(&storage, delete(A), Reason::DomainCorrupt, &["header"]).await;
    first.zero(0..4096).unwrap();
    assert_refused(&storage, probe, Reason::DomainMissing, &[A]).await;
}

pub fn sparse_file(directory: &Path, name: &str, bytes: u64) -> (String, File) {
    let path = directory.join(name);
    let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
    file.set_len(bytes).unwrap();
    (text(&path).to_owned(), file)
}

pub fn hash_of(path: &str) -> blake3::Hash {
    blake3::Hasher::new().update_reader(File::open(path).unwrap()).unwrap().finalize()
}

#[tokio::test]
async fn refusal_of_any_lun_changes_none() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name, bytes| sparse_file(directory.path(), name, bytes);
    let ((first, _), (small, _), (other, _)) =
        (file("first", LUN_BYTES), file("small", 3 * MIB), file("other", LUN_BYTES));
    layout_after(&FileStorage, create(&[&other], 2)).await;
    let (data, written) = file("a disk", 32 * MIB);
    written.write_all_at(b"guest", 17 * MIB + 300_000).unwrap();
    let (locked, holder) = file("locked", 32 * MIB);
    // The byte that QEMU locks while it reads an image.
    let lock = libc::flock { l_type: libc::F_RDLCK as _, l_whence: 0, l_start: 100, l_len: 1, l_pid: 0 };
    // SAFETY: the descriptor is open, and the command reads one `flock`.
    assert_eq!(unsafe { libc::fcntl(holder.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) }, 0);
    let (alias, missing) = (format!("{first}-alias"), format!("{first}-missing"));
    std::os::unix::fs::symlink(&first, &alias).unwrap();

    let hashes = || [&first, &small, &other, &data, &locked].map(|path| hash_of(path));
    let before = hashes();
    for (second, code, cause) in [
        (missing.as_str(), Reason::PathMissing, "does not exist"),
        (text(directory.path()), Reason::LunUnsuitable, "neither a block device nor"),
        (&small, Reason::LunUnsuitable, "too small"),
        (&alias, Reason::BadLayout, "the same LUN"),
        (&locked, Reason::LunInUse, "in use"),
        (&other, Reason::LunNotEmpty, "the block domain"),
    ] {
        assert_refused(&FileStorage, create(&[&first, second], 1), code, &[second, cause]).await;
    }
    let order = create(&[&first, &data], 1);
    let hint = assert_refused(&FileStorage, order.clone(), Reason::LunNotEmpty, &[&data, "without a known"]).await;
    assert_eq!(hashes(), before);
    follow(&hint);
    layout_after(&FileStorage, order).await;
}

/// Runs the command at the end of a hint.
pub fn follow(hint: &str) {
    tool("sh", &["-c", hint.rsplit_once(": ").expect("a command").1]);
}

#[tokio::test]
async fn cloned_missing_and_shrunken_luns_are_told_apart() {
    let directory = tempfile::tempdir().unwrap();
    let ((first, _), (second, file)) =
        (sparse_file(directory.path(), "first", LUN_BYTES), sparse_file(directory.path(), "second", 32 * MIB));
    layout_after(&FileStorage, create(&[&first, &second], 1)).await;
    let probe = |path: &str| Order::ProbeStorage(domain(path, 1));
    done(execute(&FileStorage, probe(&first)).await);

    let [first_clone, second_clone] = [&first, &second].map(|path| {
        let clone = format!("{path}-clone");
        tool("cp", &["--sparse=always", path, &clone]);
        clone
    });
    for order in [probe(&first_clone), delete(&first_clone)] {
        assert_refused(&FileStorage, order, Reason::LunCloned, &[&first_clone]).await;
    }
    assert_refused(&FileStorage, extend(&first, &[&second_clone]), Reason::LunNotEmpty, &["a clone"]).await;
    let clones = [&second_clone, &first_clone].map(PathBuf::from);
    Luns::open_unowned(&FileStorage, &clones).await.expect("recovery reads clones");
    Luns::open_unowned(&FileStorage, &clones[1..]).await.expect_err("a clone is not mixed with an original");

    let last = open(&FileStorage, &first).await;
    let last = last.extent(last.layout().extents - 1).unwrap();
    file.set_len(16 * MIB).unwrap();
    assert!(last.write(b"data").is_err() && last.read().is_err() && file.metadata().unwrap().len() == 16 * MIB);
    assert_refused(&FileStorage, probe(&first), Reason::LunShrunk, &[&second]).await;
    std::fs::remove_file(&second).unwrap();
    assert_refused(&FileStorage, probe(&first), Reason::LunMissing, &[&second]).await;
    std::fs::rename(&second_clone, &second).unwrap();
    assert_refused(&FileStorage, probe(&first), Reason::LunCloned, &[&second]).await;
}
