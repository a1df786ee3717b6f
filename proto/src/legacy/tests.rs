//! Tests that every order and report survives both encodings, and that malformed old messages are refused.

use crate::ids::TxnId;
use crate::ids::VolumeId;
use crate::location::DomainRoot;
use crate::location::Location;
use crate::location::PoolIdentity;
use crate::order::*;
use crate::ovirt::DiskType;
use crate::ovirt::ImagePage;
use crate::ovirt::OvirtImage;
use crate::ownership::OwnershipRequest;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::report::*;
use crate::vm::StableVolume;
use crate::wire::internal::v1;
use crate::wire::internal::v1::assignment::Order as WireOrder;
use crate::wire::internal::v1::report::Outcome;
use uuid::Uuid;

const TOKEN: &str = "3-7-0";

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn identity() -> PoolIdentity {
    PoolIdentity { epoch: 3, ..PoolIdentity::default() }
}

fn root(number: u128) -> DomainRoot {
    identity().root(id(number), Location::File { path: format!("/srv/{number}"), local: number == 1 })
}

fn chain() -> Vec<CatalogVolume> {
    let recorded = Checksums { blake3: Some(FileHash([7; 32])), digest: Some(FileHash([8; 32])) };
    let sizes = CatalogVolume { virtual_size: 5000, file_bytes: 8192, allocated_bytes: 4096, ..Default::default() };
    vec![
        CatalogVolume { volume: id(10), preallocated: true, recorded, ..sizes },
        CatalogVolume { volume: id(11), format: VolumeFormat::Qcow2, parent: Some(id(10)), illegal: true, ..sizes },
    ]
}

fn placement(volumes: &[CatalogVolume], template: bool, shared: &[Uuid]) -> NewPlacement {
    NewPlacement {
        domain: root(1),
        placement: id(20),
        token: TOKEN.into(),
        transaction: id(30).to_string(),
        disk: Some(id(40)),
        disk_name: "web-01".into(),
        disk_description: "the shop".into(),
        disk_type: DiskType::Iso,
        created_at_s: 0,
        manifest: None,
        volumes: VolumeSpec::chain(volumes.iter().copied(), template, shared),
    }
}

fn source() -> LocalPlacement {
    LocalPlacement { domain: root(2), placement: id(21), token: String::new() }
}

fn build() -> BuildChain {
    BuildChain {
        placement: placement(&chain(), false, &[id(10)]),
        source: Some(SourceChain { at: source(), volumes: chain(), foreign: vec![id(10)] }),
        layers: vec![LayerSource::Link, LayerSource::Fresh],
        rebase: None,
        repair: Some(id(11)),
        under_guest: true,
        skips_empty_leaf: false,
        resume: None,
    }
}

fn resize() -> ResizeVolume {
    let (token, attempt) = ("3-2-0".into(), TOKEN.into());
    let (domain, placement, disk, leaf) = (root(1), id(20), id(40), chain()[1]);
    ResizeVolume { domain, placement, token, disk, leaf, virtual_bytes: 9000, attempt }
}

fn orders_with_streams() -> Vec<(Order, Stream)> {
    let ticket = || vec![5; 16];
    let pull = |foreign| {
        Stream::Pull(PullSource {
            address: "h:1".into(),
            ticket: ticket(),
            placement: id(21),
            volumes: chain(),
            foreign,
        })
    };
    let copy = |placement, source| Order::BuildPlacement(BuildPlacement { placement, source, resume: None });
    let export = |flattened, qcow2| {
        let send = SendPlacement { is_export: true, flattened, qcow2, ..SendPlacement::of(source(), vec![chain()[1]]) };
        (Order::SendPlacement(send), Stream::Download { ticket: ticket() })
    };
    let layers = vec![LayerSource::Bytes { volume: id(10) }, LayerSource::Flatten { volumes: vec![id(10), id(11)] }];
    vec![
        (copy(placement(&chain(), true, &[]), Source::Pull), pull(Vec::new())),
        (copy(placement(&chain()[..1], false, &[]), Source::Import), Stream::Upload { ticket: ticket() }),
        (Order::BuildChain(BuildChain { source: None, layers, ..build() }), pull(vec![id(10)])),
        (Order::SendPlacement(SendPlacement::of(source(), chain())), Stream::Serve { ticket: ticket() }),
        export(Vec::new(), false),
        export(chain(), false),
        export(chain(), true),
    ]
}

fn placement_orders() -> Vec<Order> {
    let ResizeVolume { domain, placement: at, token, disk, attempt, .. } = resize();
    let new = placement(&chain(), false, &[]);
    vec![
        Order::CreateDisk(CreateDisk { placement: new.clone(), seed: None }),
        Order::BuildPlacement(BuildPlacement { placement: new, source: Source::Local(source()), resume: None }),
        Order::BuildChain(build()),
        Order::BuildChain(BuildChain { rebase: Some(id(11)), ..build() }),
        Order::BuildChain(BuildChain { source: None, ..build() }),
        Order::ResizeVolume(resize()),
        Order::HashVolume(HashVolume {
            restored_names: None,
            at: LocalPlacement { token: token.clone(), ..source() },
            volume: chain()[0],
            digest_only: false,
        }),
        Order::MergeInPlace(MergeInPlace {
            frees_merged: false,
            offers_freeing: false,
            domain: domain.clone(),
            placement: at,
            token: token.clone(),
            disk,
            volumes: chain(),
            settle_only: true,
            attempt: attempt.clone(),
        }),
        Order::ProjectPlacement(ProjectPlacement {
            records: Default::default(),
            domain: domain.clone(),
            placement: at,
            token: token.clone(),
            disk,
            disk_name: "web-01".into(),
            disk_description: "the shop".into(),
            volumes: build().placement.volumes,
            attempt,
        }),
        Order::DeletePlacement(DeletePlacement {
            domain,
            temporary_name: ".sdm-made".into(),
            placement: Some(at),
            token,
            deletion_name: ".sdm-deleted".into(),
            volumes: vec![id(10), id(11)],
            live_volumes: vec![id(10)],
            erases_foreign_records: false,
            transaction: None,
        }),
    ]
}

fn domain_orders() -> Vec<Order> {
    let (token, name, catalog) = (|| TOKEN.to_owned(), || "fast".to_owned(), || "{}".to_owned());
    let (ovirt_checksum, from_pool) = (true, Some(id(50)));
    let ownership = OwnershipRequest { user: "vdsm".into(), group: "kvm".into(), mode: 0o660 };
    let files = LeaseFiles::Domain { io_timeout_s: 10, from_pool };
    vec![
        Order::CreateDomain(CreateDomain {
            domain: root(1),
            token: token(),
            ownership,
            description: name(),
            ovirt_checksum,
        }),
        Order::DeleteDomain(DeleteDomain {
            domain: root(2),
            temporary_name: ".sdm-made".into(),
            token: "3-2-0".into(),
            deletion_name: ".sdm-deleted".into(),
        }),
        Order::RenameDomain(RenameDomain { domain: root(1), description: name(), attempt: token(), ovirt_checksum }),
        Order::InitLeases(InitLeases { domain: root(1), files, attempt: token() }),
        Order::DetachDomain(DetachDomain { domain: root(1), catalog: catalog(), attempt: token() }),
        Order::WriteCatalog(WriteCatalog { domain: root(1), section: 2, catalog: catalog(), attempt: token() }),
        Order::ReadCatalog(ReadCatalog { domain: root(1), section: 2, attempt: token() }),
        Order::AttachDomain(AttachDomain {
            domain: root(2),
            token: token(),
            description: name(),
            foreign: true,
            holds_lease: true,
            from_pool,
            catalog_blake3: "ab".into(),
            ovirt_checksum,
        }),
        Order::AdoptImages(AdoptImages {
            domain: root(1),
            after: "a".into(),
            replaced_ids: vec![id(10)],
            include_changed: true,
            transaction: id(30).to_string(),
            attempt: token(),
            is_retry: true,
        }),
        Order::FormatDomain(FormatDomain {
            domain: root(2),
            temporary_name: ".sdm-deleted".into(),
            unknown_names_too: false,
            emptied: true,
        }),
    ]
}

fn live_orders() -> impl Iterator<Item = Order> {
    use LiveAction::*;
    let chain_in = |domain| {
        let layers = vec![StableVolume { block: false, domain: id(domain), disk: id(40), volume: id(10), qcow2: true }];
        LiveChain { domain: root(domain), placement: id(20), layers }
    };
    let (old, new) = (chain_in(1), Some(chain_in(2)));
    let order = LiveOrder {
        vm: id(60),
        vm_name: "web".into(),
        disks: vec![LiveDisk { disk: id(40), old, new, read_only: false, preallocated: true, leased: true }],
        cancel: true,
        volume: Some(id(10)),
        recorded: vec![(id(10), chain()[0].recorded)],
        foreign_volume: true,
        size: 9000,
        require_freeze: true,
        freeze_timeout_ms: 2000,
        device: "vdb".into(),
        bus: "virtio".into(),
        attempt: TOKEN.into(),
        ..LiveOrder::default()
    };
    let actions = [Snapshot, Grow, Mirror, Pull, Commit, Switch, Relink, Plug, Unplug, Stop];
    actions.into_iter().map(move |action| Order::Live(LiveOrder { action, ..order.clone() }))
}

fn assigned(mut order: Order, stream: Option<Stream>) -> Assignment {
    order.set_digest_only(true);
    let lockspace = Lockspace { domain: id(1), path: "/srv/1".into(), host_id: 4, offset: None };
    Assignment {
        token: TOKEN.parse().unwrap(),
        stop: true,
        speed_limit: SpeedLimit { paused: true, bytes_per_second: 9 },
        txn: TxnId::from_uuid(id(30)),
        attempt: 2,
        order,
        stream,
        lease: Some(Lease {
            offset: None,
            lockspace,
            generation: 5,
            resource: Resource::Volume { placement: id(20), volume: id(11) },
        }),
        owner: "operator/ann".into(),
        resume_point: vec![1, 2],
        keeps_checkpoints: true,
        extent_bytes: None,
    }
}

#[test]
fn every_order_survives_both_encodings() {
    let plain = placement_orders().into_iter().chain(domain_orders()).chain(live_orders()).chain([Order::Noop]);
    let streamed = orders_with_streams().into_iter().map(|(order, stream)| assigned(order, Some(stream)));
    let mut encodings = blake3::Hasher::new();
    for assignment in plain.map(|order| assigned(order, None)).chain(streamed) {
        encodings.update(&wire::assignment(&assignment, None).encoded);
        assert_eq!(wire::read_assignment(&wire::assignment(&assignment, None)).as_ref(), Ok(&assignment));
        assert_eq!(super::read_assignment(&super::assignment(&assignment, true), identity()), Ok(assignment));
    }
    let rule = "builds are mixed during an upgrade, so fields may be added with defaults, but never renamed or removed";
    assert_eq!(&encodings.finalize().to_hex()[..16], "f5d2534af236d3de", "the encoding changed: {rule}");
}

#[test]
fn an_order_without_an_old_form_is_left_out() {
    let message = super::assignment(&assigned(Order::ProbeDomain(root(1)), None), true);
    assert_eq!((message.token.as_str(), &message.order), (TOKEN, &None));
    assert!(super::read_assignment(&message, identity()).is_err());
}

#[test]
fn only_a_changed_order_is_encoded_again() {
    let first = assigned(Order::ResizeVolume(resize()), None);
    let limited = wire::assignment(
        &Assignment { speed_limit: SpeedLimit::default(), stop: false, ..first.clone() },
        Some(&first),
    );
    assert!(limited.same_order && limited.encoded.is_empty() && !limited.paused);
    let changed = wire::assignment(&assigned(Order::Noop, None), Some(&first));
    assert!(!changed.same_order && !changed.encoded.is_empty());
}

#[test]
fn the_last_volume_is_the_leaf_and_raw_sizes_are_rounded() {
    let volumes = placement(&chain(), false, &[]).volumes;
    let facts: Vec<_> = volumes.iter().map(|v| (v.role, v.sequence, v.virtual_bytes, v.unrounded_bytes)).collect();
    assert_eq!(facts, [(VolumeRole::Internal, 1, Some(8192), Some(5000)), (VolumeRole::Leaf, 2, Some(5000), None)]);
}

#[test]
fn malformed_old_orders_are_refused_with_the_cause() {
    let message = super::assignment(&assigned(Order::BuildChain(build()), None), true);
    let Some(WireOrder::Build(good)) = message.order.clone() else { panic!("{message:?}") };
    let refused = |order: WireOrder, part: &str| {
        let error = super::read_assignment(&v1::Assignment { order: Some(order), ..message.clone() }, identity());
        assert!(error.as_ref().is_err_and(|error| error.0.contains(part)), "{error:?} does not name {part}");
    };
    let refused_layer = |part, spoil: fn(&mut v1::Layer)| {
        let mut order = good.clone();
        spoil(&mut order.layers[0]);
        refused(WireOrder::Build(order), part);
    };
    refused_layer("role 7", |layer| layer.role = 7);
    refused_layer("the source of a layer", |layer| layer.from = None);
    refused_layer("the volume", |layer| layer.volume = None);
    refused_layer("etc", |layer| layer.volume.as_mut().unwrap().volume_id = "../etc".into());
    refused_layer("vmdk", |layer| layer.volume.as_mut().unwrap().format = "vmdk".into());
    refused_layer("32 bytes", |layer| layer.volume.as_mut().unwrap().blake3 = vec![1; 31].into());
    refused(WireOrder::Build(v1::BuildOrder { target: None, ..good.clone() }), "the target");
    refused(WireOrder::BuildRebased(v1::BuildRebasedOrder { build: Some(good), volume_id: String::new() }), "volume");
    refused(WireOrder::BuildRebased(Default::default()), "the build order");
    refused(WireOrder::Copy(Default::default()), "the source");
    refused(WireOrder::Resize(Default::default()), "the domain");
}

#[test]
fn every_report_survives_both_encodings() {
    let volume = |blake3: Option<[u8; 32]>| VolumeResult {
        volume: VolumeId::from_uuid(id(10)),
        virtual_size: 5000,
        file_size: 8192,
        allocated_bytes: 4096,
        blake3,
        digest: blake3.map(|_| [8; 32]),
    };
    let volumes = vec![volume(None), volume(Some([3; 32]))];
    let refusal =
        Refusal::new(Class::Exhausted, Reason::NoSpace, "no space").hint("free some").blocker("domain", "a", "is full");
    let live = |outcome| {
        let (volumes, note) = (volumes.clone(), "a note".into());
        Report::Live(Box::new(LiveResult {
            outcome,
            device: None,
            untouched: true,
            switched: None,
            volumes,
            bytes: 5,
            frozen: false,
            note,
        }))
    };
    let finding = |reason| Finding { placement: id(20), volume: Some(id(10)), reason, words: "differs".into() };
    let findings =
        [FindingReason::MetadataWrong, FindingReason::UnknownName, FindingReason::UnknownVolume].map(finding);
    let images = vec![OvirtImage { name: "a".into(), ..Default::default() }];
    for report in [
        Report::Checkpoint {
            durable_bytes: 1 << 40,
            resume_point: vec![1, 2, 3],
            allocated_bytes: Some(5),
            wanted: Vec::new(),
        },
        Report::Checkpoint { durable_bytes: 0, resume_point: Vec::new(), allocated_bytes: None, wanted: Vec::new() },
        Report::Peer { connected: true },
        Report::Done { volumes: volumes.clone(), bytes: 5 },
        Report::Done { volumes: Vec::new(), bytes: 0 },
        Report::Catalog(CatalogText { json: "{}".into(), findings: findings.into() }),
        Report::Images(Box::new(ImagePage { images, next_after: Some("a".into()), maps: Vec::new() })),
        live(LiveOutcome::Applied),
        live(LiveOutcome::Ready),
        live(LiveOutcome::Unchanged(refusal.clone())),
        live(LiveOutcome::Unknown(refusal.clone())),
        Report::Refused(refusal),
        Report::Failed { reason: "EIO".into(), message: "read failed".into(), hint: "look at dmesg".into() },
        Report::Stopped,
    ] {
        // All texts compare as equal, but their debug forms do not.
        for read in [wire::read_report(&wire::report(&report)), super::read_report(Some(super::report(&report)))] {
            assert_eq!(format!("{:?}", read.unwrap()), format!("{report:?}"));
        }
    }
}

#[test]
fn malformed_old_reports_are_refused_with_the_cause() {
    assert!(super::read_report(None).is_err());
    let cause = |volume| {
        let done = v1::Done { volumes: vec![volume], ..Default::default() };
        super::read_report(Some(Outcome::Done(done))).unwrap_err().0
    };
    assert!(cause(v1::VolumeResult::default()).contains("UUID"));
    assert!(cause(v1::VolumeResult { blake3: vec![1; 31].into(), ..Default::default() }).contains("32 bytes"));
}
