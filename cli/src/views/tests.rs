//! Checks that each view's JSON has every field of its API message, even if zero or empty, and checks the status text.

use super::*;
use crate::output::Report;
use prost::Message;
use sdm_proto::wire::DESCRIPTORS;
use sdm_proto::wire::v1;
use serde::Serialize;
use serde_json::Value;

fn field_names(message: &str) -> Vec<String> {
    let set = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap();
    let mut messages = set.file.iter().filter(|file| file.package() == "sdm.v1").flat_map(|file| &file.message_type);
    let descriptor = messages.find(|of| of.name() == message).unwrap_or_else(|| panic!("no message {message}"));
    descriptor.field.iter().map(|field| field.name().to_owned()).collect()
}

fn json(view: &impl Serialize) -> Value {
    serde_json::to_value(view).unwrap()
}

fn holds_every_field(message: &str, value: &Value) {
    let object = value.as_object().unwrap_or_else(|| panic!("{message} is {value}"));
    for name in field_names(message) {
        assert!(object.contains_key(&name), "{message}.{name} is left out of {value}");
    }
}

#[test]
fn status_from_an_old_member_does_not_claim_that_backups_are_off() {
    let backup_line = |feature_level_max| {
        let members = vec![v1::Member { name: "a".into(), feature_level_max, ..Default::default() }];
        let status = v1::GetStatusResponse { answered_by: "a".into(), members, ..Default::default() };
        StatusView::from(status).text().lines().find(|line| line.starts_with("backup")).unwrap().to_owned()
    };
    assert!(backup_line(7).contains("unknown"));
    assert!(backup_line(8).contains("not scheduled"));
}

#[test]
fn empty_messages_keep_all_their_keys() {
    holds_every_field("Member", &json(&v1::Member::default()));
    holds_every_field("Domain", &json(&v1::Domain::default()));
    holds_every_field("BlockStorage", &json(&v1::BlockStorage::default()));
    holds_every_field("BlockedSpace", &json(&v1::BlockedSpace::default()));
    holds_every_field("Disk", &json(&v1::Disk::default()));
    holds_every_field("Snapshot", &json(&v1::Snapshot::default()));
    holds_every_field("Setting", &json(&v1::Setting::default()));
    holds_every_field("DryRun", &json(&DryRunView::from(v1::DryRun::default())));
    holds_every_field("Lockspace", &json(&v1::Lockspace::default()));
    holds_every_field("LockspaceHost", &json(&v1::LockspaceHost::default()));
    holds_every_field("StorageLease", &json(&v1::StorageLease::default()));
    holds_every_field("Vm", &json(&v1::Vm::default()));
    holds_every_field("VmDisk", &json(&v1::VmDisk::default()));
    holds_every_field("Lock", &json(&v1::Lock::default()));
    holds_every_field("Job", &json(&v1::Job::default()));
    holds_every_field("Worker", &json(&WorkerView::from(v1::Worker::default())));
    holds_every_field("Garbage", &json(&v1::Garbage::default()));
    holds_every_field("Transaction", &json(&v1::Transaction::default()));
    holds_every_field("GetStatusResponse", &json(&StatusView::from(v1::GetStatusResponse::default())));
    holds_every_field("Counts", &json(&StatusView::from(v1::GetStatusResponse::default()))["counts"]);
}

#[test]
fn nested_messages_keep_all_their_keys() {
    let refusal = v1::Refusal { blockers: vec![v1::Blocker::default()], ..Default::default() };
    let txn = json(&v1::Transaction {
        attempt: Some(v1::Attempt::default()),
        refusal: Some(refusal),
        outcome: Some(v1::Outcome::default()),
        transfer: Some(v1::Transfer::default()),
        history: vec![v1::Event::default()],
        ..Default::default()
    });
    for (message, key) in
        [("Attempt", "attempt"), ("Refusal", "refusal"), ("Outcome", "outcome"), ("Transfer", "transfer")]
    {
        holds_every_field(message, &txn[key]);
    }
    holds_every_field("Event", &txn["history"][0]);
    holds_every_field("Blocker", &txn["refusal"]["blockers"][0]);

    let disk = v1::Disk { volumes: vec![v1::Volume::default()], ..Default::default() };
    holds_every_field("Volume", &json(&disk)["volumes"][0]);
    let job = v1::Job { progress: Some(v1::JobProgress::default()), ..Default::default() };
    holds_every_field("JobProgress", &json(&job)["progress"]);
    let job = v1::Job { throttle: Some(v1::Throttle::default()), ..Default::default() };
    holds_every_field("Throttle", &json(&job)["throttle"]);
    let lock = v1::Lock { resources: vec![v1::LockedResource::default()], ..Default::default() };
    holds_every_field("LockedResource", &json(&lock)["resources"][0]);
    let worker = v1::Worker { domains: vec![v1::WorkerDomain::default()], ..Default::default() };
    holds_every_field("WorkerDomain", &json(&WorkerView::from(worker))["domains"][0]);
    let check = v1::GetStatusResponse { checks: vec![v1::HealthCheck::default()], ..Default::default() };
    holds_every_field("HealthCheck", &json(&StatusView::from(check))["checks"][0]);
}

#[test]
fn a_block_domain_shows_luns_and_blocked_space_instead_of_ownership() {
    let (cause, hint) = ("worker b is lost".into(), "start it".into());
    let blocked =
        v1::BlockedSpace { domain: "san1".into(), items: 1, bytes: 4 << 20, cause, hint, ..Default::default() };
    let block = v1::BlockStorage {
        luns: vec![v1::Lun {
            path: "/dev/mapper/a".into(),
            wwid: "naa.6001".into(),
            bytes: 1 << 30,
            ..Default::default()
        }],
        volume_slots: 20,
        free_volume_slots: 17,
        mapped: true,
        blocked_space: vec![blocked],
        ..Default::default()
    };
    let mount = v1::Mount { file_system: "block".into(), options: vec!["sector=512".into()], ..Default::default() };
    let probe = Some(v1::StorageProbe { mount: Some(mount), ..Default::default() });
    let storage = Some(v1::DomainStorage { probe, ..Default::default() });
    let text = Shown(v1::Domain { block: Some(block), storage, ..Default::default() }).text();
    assert!(text.contains("block devices, sectors of 512 bytes") && !text.contains("hard links"), "{text}");
    for part in
        ["/dev/mapper/a   1.0 GiB   WWID naa.6001", "3 of 20 used", "4.0 MiB in 1 garbage item of san1", "-> start it"]
    {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    assert!(!text.contains("owner") && !text.contains("reserved"), "{text}");
}

#[test]
fn large_numbers_are_numbers_and_bytes_are_hex() {
    let disk = json(&v1::Disk { virtual_size: u64::MAX, ..Default::default() });
    assert_eq!(disk["virtual_size"], serde_json::json!(u64::MAX));
    let transfer = v1::Transfer { ticket: vec![0, 0xab].into(), ..Default::default() };
    let txn = json(&v1::Transaction { transfer: Some(transfer), ..Default::default() });
    assert_eq!(txn["transfer"]["ticket"], "00ab");
}

#[test]
fn empty_values_are_null_and_derived_keys_are_present() {
    let snapshots = vec![v1::Snapshot { id: "s".into(), created_unix_ms: 1000, ..Default::default() }];
    let attachments = vec![v1::Attachment { access: v1::AttachmentAccess::Write.into(), ..Default::default() }];
    let disk = json(&v1::Disk { snapshots, attachments, volumes: vec![v1::Volume::default()], ..Default::default() });
    assert_eq!((disk.get("ovirt_type"), disk.get("created_at")), (Some(&Value::Null), Some(&Value::Null)));
    assert_eq!(disk["legal"], false);
    assert_eq!(disk["snapshots"][0]["volume_id"], "s");
    assert_eq!(disk["snapshots"][0]["created_at"], "1970-01-01T00:00:01Z");
    assert_eq!(disk["attachments"][0]["access"], "write");
}

#[test]
fn a_list_is_an_object_with_items_and_revision() {
    let list = List { items: vec![v1::Member::default()], revision: 7 };
    let value = json(&list);
    assert_eq!(value["revision"], 7);
    assert_eq!(value["items"].as_array().map(Vec::len), Some(1));
}

#[test]
fn status_health_follows_worst_check_and_quorum() {
    let status = |has_quorum, severities: &[&str]| {
        let check = |severity: &&str| v1::HealthCheck { severity: (*severity).to_owned(), ..Default::default() };
        let checks = severities.iter().map(check).collect();
        StatusView::from(v1::GetStatusResponse { has_quorum, checks, ..Default::default() }).check().number()
    };
    assert_eq!(status(true, &[]), 0);
    assert_eq!(status(true, &["warn", "warn"]), 10);
    assert_eq!(status(true, &["warn", "error"]), 11);
    assert_eq!(status(false, &[]), 11);
}

#[test]
fn a_notice_is_shown_and_leaves_the_status_healthy() {
    let notice = v1::HealthCheck { code: "DOMAIN_OVERCOMMITTED".into(), severity: "info".into(), ..Default::default() };
    let status =
        StatusView::from(v1::GetStatusResponse { has_quorum: true, notices: vec![notice], ..Default::default() });
    assert_eq!((status.health, status.check().number()), ("ok", 0));
    assert!(status.text().contains("info   DOMAIN_OVERCOMMITTED"), "{}", status.text());
}

#[test]
fn unreachable_member_is_listed_as_a_normal_row() {
    let member = |name: &str, reachable| v1::Member {
        name: name.to_owned(),
        role: "follower".to_owned(),
        reachable,
        error: if reachable { String::new() } else { "connection refused".to_owned() },
        ..Default::default()
    };
    let status = v1::GetStatusResponse { members: vec![member("a", true), member("b", false)], ..Default::default() };
    let text = StatusView::from(status).text();
    assert!(text.starts_with("NO QUORUM"), "{text}");
    assert!(text.lines().any(|line| line.contains("b") && line.contains("unreachable")), "{text}");
    assert!(text.contains("  error: connection refused\n"), "{text}");
}

#[test]
fn fault_tolerance_counts_only_responding_voters() {
    let text = |roles: &[(&str, bool)]| {
        let member = |(role, reachable): &(&str, bool)| v1::Member {
            role: (*role).to_owned(),
            reachable: *reachable,
            ..Default::default()
        };
        let members = roles.iter().map(member).collect();
        let status = StatusView::from(v1::GetStatusResponse { has_quorum: true, members, ..Default::default() }).text();
        let line = status.lines().find(|line| line.starts_with("members")).map(str::to_owned);
        line.and_then(|line| line.rsplit_once("; ").map(|(_, last)| last.to_owned())).unwrap_or_default()
    };
    let (leader, follower, dead) = (("leader", true), ("follower", true), ("follower", false));
    assert_eq!(text(&[leader, follower, follower]), "tolerates 1 failure");
    assert_eq!(text(&[leader, follower, dead]), "tolerates 0 failures");
    assert_eq!(text(&[leader, dead, dead]), "no quorum");
    assert_eq!(text(&[leader, ("learner", true)]), "tolerates 0 failures");
}
