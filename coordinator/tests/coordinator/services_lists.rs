//! Reads the lists of a catalog with the longest names, the deepest chains and more sharers than a row shows. The clients
//! have gRPC's default limit of 4 MiB for a response.

use crate::fixture::Fixture;
use crate::fixture::begun;
use crate::fixture::until;
use crate::fixture::worker::FakeWorker;
use crate::fixture::worker::hello;
use prost::Message;
use sdm_proto::limits::PAGE_BYTES;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::names::LOCK_NAME_BYTES_MAX;
use sdm_proto::names::NAME_BYTES_MAX;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::attachment_service_client::AttachmentServiceClient;
use sdm_proto::wire::v1::replica_service_client::ReplicaServiceClient;
use sdm_proto::wire::v1::snapshot_service_client::SnapshotServiceClient;
use sdm_proto::wire::v1::template_service_client::TemplateServiceClient;
use sdm_proto::wire::v1::vm_service_client::VmServiceClient;

const CHAIN_MAX: usize = 32;
const CLONES: usize = 101;

/// Reads all pages of a list, each of the largest size. Returns the items and the number of pages.
macro_rules! list {
    ($client:expr, $method:ident, $request:ident $(, $field:ident: $value:expr)*) => {{
        let mut items = Vec::new();
        let mut pages = 0;
        let mut page_token = String::new();
        loop {
            let mut request = v1::$request::default();
            request.page = Some(v1::PageRequest { page_size: u32::MAX, page_token });
            $(request.$field = $value;)*
            let response = $client.$method(request).await.unwrap().into_inner();
            let bytes_before_last: usize = response.items.iter().rev().skip(1).map(Message::encoded_len).sum();
            assert!(bytes_before_last < PAGE_BYTES, "{}: {bytes_before_last}", stringify!($method));
            items.extend(response.items);
            pages += 1;
            page_token = response.page.unwrap().next_page_token;
            if page_token.is_empty() {
                break (items, pages);
            }
        }
    }};
}

/// Begins a transaction, and waits until it is committed.
macro_rules! commit {
    ($fixture:expr, $call:expr) => {{
        let txn = begun($call.await, |response| response.transaction).unwrap();
        let outcome = $fixture.outcome(&txn.id).await;
        assert_eq!(outcome.phase, "committed", "{outcome:?}");
    }};
}

fn longest_name(prefix: &str, number: usize) -> String {
    format!("{:x<NAME_BYTES_MAX$}", format!("{prefix}-{number}-"))
}

/// Returns the names of the clones, whose source is the disk `base`.
async fn make_clones_of_the_deepest_chain(fixture: &Fixture) -> Vec<String> {
    fixture.make_disk("base").await;
    let mut snapshots = SnapshotServiceClient::new(fixture.link.clone());
    let description = "d".repeat(200);
    for number in 1..CHAIN_MAX {
        let name = longest_name("snapshot", number);
        let request =
            v1::CreateSnapshotRequest { header: None, disk: "base".into(), name, description: description.clone() };
        commit!(fixture, snapshots.create_snapshot(request));
    }
    let clones: Vec<String> = (0..CLONES).map(|number| longest_name("clone", number)).collect();
    for name in &clones {
        let request = v1::CloneDiskRequest {
            disk: "base".into(),
            name: name.clone(),
            kind: v1::CloneKind::Linked as i32,
            snapshot: longest_name("snapshot", CHAIN_MAX - 1),
            description: description.clone(),
            ..Default::default()
        };
        commit!(fixture, fixture.disks().clone_disk(request));
    }
    clones
}

fn definition(disks: &[String]) -> String {
    let device = |(number, disk): (usize, &String)| {
        let letters = [number / 26, number % 26].map(|letter| char::from(b'a' + letter as u8));
        format!("<disk><source sdm='{disk}'/><target dev='vd{}{}' bus='virtio'/></disk>", letters[0], letters[1])
    };
    let devices: String = disks.iter().enumerate().map(device).collect();
    format!(
        "<domain type='qemu'><name>web</name><memory>65536</memory><os><type>hvm</type></os><devices>{devices}</devices></domain>"
    )
}

/// Registers a VM with these disks, on a new host.
async fn start_vm(fixture: &Fixture, disks: &[&v1::Disk]) -> FakeWorker {
    let mut host = FakeWorker::connect(fixture, wire::Hello { runs_vms: true, ..hello("b") }).await.unwrap();
    let set = host.set_where(|_| true).await;
    host.reach_all(&set).await;
    until("the host reaches the domain", async || (fixture.domain("nfs1").await.workers.len() == 2).then_some(()))
        .await;
    let run_disk = |disk: &&v1::Disk| wire::RunDisk {
        domain_id: disk.domain_id.clone(),
        disk_id: disk.id.clone(),
        chain: vec![wire::ChainLayer { volume_id: disk.volumes[CHAIN_MAX - 1].id.clone(), qcow2: true }],
        ..Default::default()
    };
    let begin = wire::BeginRun {
        vm_id: uuid::Uuid::from_u128(7).to_string(),
        vm_name: "db".into(),
        disks: disks.iter().map(run_disk).collect(),
        ..Default::default()
    };
    let request = Some(wire::run_request::Request::Begin(begin));
    host.send(wire::worker_message::Message::Run(wire::RunRequest { sequence: 1, request })).await;
    loop {
        if let wire::gateway_message::Message::Run(reply) = host.next().await.unwrap().unwrap() {
            assert_eq!(reply.refused, None);
            return host;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_list_of_the_catalog_is_complete_and_its_pages_end_by_bytes() {
    let (fixture, jobs_end) = Fixture::with_domains(None).await;
    let link = || fixture.link.clone();
    let clones = make_clones_of_the_deepest_chain(&fixture).await;

    let (disks, pages) = list!(fixture.disks(), list_disks, ListDisksRequest);
    assert_eq!(disks.len(), CLONES + 1);
    assert!(pages > 1 && disks.iter().all(|disk| disk.volumes.len() == CHAIN_MAX && disk.shares_with.len() == 100));
    let (brief, _) = list!(fixture.disks(), list_disks, ListDisksRequest, omit_sharers: true);
    assert_eq!(brief.len(), disks.len());
    for disk in brief {
        assert_eq!((disk.shares_with.len(), disk.shares_with_count), (0, CLONES as u64));
        assert!(disk.volumes.iter().all(|volume| volume.users.is_empty()));
    }
    assert_eq!(fixture.disk(&clones[0]).await.unwrap().shares_with_count, CLONES as u64);
    let (snapshots, _) =
        list!(SnapshotServiceClient::new(link()), list_snapshots, ListSnapshotsRequest, disk: "base".into());
    assert_eq!(snapshots.len(), CHAIN_MAX - 1);

    let request =
        v1::MakeTemplateRequest { disk: "base".into(), name: longest_name("template", 0), ..Default::default() };
    commit!(fixture, TemplateServiceClient::new(link()).make_template(request));
    assert_eq!(list!(TemplateServiceClient::new(link()), list_templates, ListTemplatesRequest).0.len(), 1);

    let (of_vm, others) = clones.split_at(RUN_DISKS_MAX);
    let request = v1::DefineVmRequest { xml: definition(of_vm), ..Default::default() };
    commit!(fixture, VmServiceClient::new(link()).define_vm(request));
    let (vms, _) = list!(VmServiceClient::new(link()), list_vms, ListVmsRequest, include_stopped: true);
    assert_eq!(vms.iter().map(|vm| vm.disks.len()).collect::<Vec<_>>(), [RUN_DISKS_MAX]);

    let retention = Some(v1::set_domain_request::Retention::RetentionMs(3_600_000));
    commit!(
        fixture,
        fixture.domains().set_domain(v1::SetDomainRequest { domain: "nfs1".into(), retention, ..Default::default() })
    );
    commit!(fixture, fixture.disks().delete_disk(v1::DeleteDiskRequest { header: None, disk: others[0].clone() }));
    assert_eq!(list!(fixture.garbage(), list_garbage, ListGarbageRequest, trash: true).0.len(), 1);
    assert_eq!(list!(fixture.domains(), list_domains, ListDomainsRequest).0.len(), 2);

    jobs_end.send_replace(false);
    let moved = fixture.make_disk(&longest_name("moved", 0)).await;
    fixture.move_disk(&moved.name, "nfs2", None).await.unwrap();
    assert_eq!(list!(fixture.jobs(), list_jobs, ListJobsRequest).0.len(), 1);
    fixture.make_disk("small").await;
    let name = "r".repeat(32);
    let request = v1::CreateReplicaRequest {
        name,
        disks: vec!["base".into(), "small".into()],
        to_domain: "nfs2".into(),
        ..Default::default()
    };
    commit!(fixture, ReplicaServiceClient::new(link()).create_replica(request));
    let (replicas, _) = list!(ReplicaServiceClient::new(link()), list_replicas, ListReplicasRequest);
    assert_eq!(replicas.iter().map(|replica| replica.disks.len()).collect::<Vec<_>>(), [2]);

    for with_history in [false, true] {
        let (txns, _) = list!(fixture.transactions(), list_transactions, ListTransactionsRequest, with_history: with_history, kind: "disk-clone".into());
        assert_eq!(txns.len(), CLONES);
    }

    let running: Vec<&v1::Disk> = disks.iter().filter(|disk| others[1..].contains(&disk.name)).collect();
    let _host = start_vm(&fixture, &running).await;
    assert_eq!(
        list!(AttachmentServiceClient::new(link()), list_attachments, ListAttachmentsRequest).0.len(),
        running.len()
    );
    let (workers, _) = list!(fixture.workers(), list_workers, ListWorkersRequest);
    assert_eq!(workers.iter().map(|worker| worker.attachments.len()).sum::<usize>(), running.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_lock_sets_are_listed_in_several_pages() {
    const SETS: u64 = 48;
    let fixture = Fixture::open().await;
    let request = v1::OpenSessionRequest { label: "lists".into(), ttl_ms: 600_000, nonce: "lists".into() };
    let session = fixture.locks().open_session(request).await.unwrap().into_inner().session;
    for sequence in 1..=SETS {
        let resource = |number| v1::LockedResource {
            resource: format!("user/{:x<LOCK_NAME_BYTES_MAX$}", format!("{sequence}-{number}-")),
            mode: "X".into(),
        };
        let resources = (0..64).map(resource).collect();
        let request = v1::AcquireRequest { session, sequence, resources, ..Default::default() };
        fixture.locks().acquire(request).await.unwrap();
    }
    let (locks, pages) = list!(fixture.locks(), list_locks, ListLocksRequest);
    assert_eq!((locks.len() as u64, pages), (SETS, 2));
}
