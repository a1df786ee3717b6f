//! Chooses the messages that `sdm -o json` prints, and gives them serde's attributes. Each field is printed under its own
//! name, unless a table here says otherwise. `src/wire/json.rs` has the functions that the attributes name.

use tonic_prost_build::Builder;

/// The printed messages, each with the fields that are null if they are empty or 0.
const MESSAGES: &[(&str, &[&str])] = &[
    ("AbsentDrive", &[]),
    ("Attachment", &["session_id", "unfenced_since_ms", "stable_path", "vm", "vm_id"]),
    ("Attempt", &["source_worker"]),
    ("AuditFinding", &[]),
    ("AuditSummary", &[]),
    ("BackupPolicy", &[]),
    ("BlockStorage", &[]),
    ("BlockedSpace", &[]),
    ("Blocker", &[]),
    ("Certificate", &["issued_by", "revoked_by", "revocation_reason", "ca"]),
    ("ChangeMembershipResponse", &["leader"]),
    ("ClusterEvent", &["transaction_id", "initiator"]),
    ("CollectionItem", &[]),
    ("CollectionPlan", &["applied_by"]),
    ("Counts", &[]),
    ("Disk", &["ovirt_type", "ovirt_alias", "replica"]),
    ("DiskRecovery", &[]),
    ("DiskReference", &["name"]),
    ("Domain", &["space_age_ms", "limit_bytes_per_second"]),
    ("DomainCheckSummary", &["probe_error"]),
    ("DomainFinding", &[]),
    ("DomainMaintenance", &[]),
    ("DomainReading", &[]),
    ("DomainStorage", &[]),
    ("DryRun", &[]),
    ("Event", &[]),
    ("ExplainedFact", &[]),
    ("ExplainedLink", &[]),
    ("Explanation", &[]),
    ("ForeignChain", &[]),
    ("Garbage", &["worker", "disk_id", "disk", "doomed_worker"]),
    ("GarbageDomain", &["next_audit_ms"]),
    ("GarbageHold", &[]),
    ("GarbageSum", &[]),
    ("GetGarbageStatusResponse", &[]),
    ("GetStatusResponse", &["leader"]),
    ("GetVolumeResponse", &[]),
    ("Health", &["evidence", "checked_unix_ms", "code", "message", "hint"]),
    ("HealthCheck", &[]),
    ("HostMount", &[]),
    ("IssueRequestIdResponse", &[]),
    ("Job", &["worker", "source_worker"]),
    ("JobProgress", &[]),
    ("JoinToken", &["name", "used_by"]),
    ("LastAudit", &["error"]),
    ("Lock", &["token", "session_epoch", "under_transaction_id"]),
    ("LockedResource", &[]),
    ("Lockspace", &[]),
    ("LockspaceHost", &["generation"]),
    ("Lun", &[]),
    ("Member", &[]),
    ("MemberBackups", &["error"]),
    ("Mount", &["nfs_version", "remote_path"]),
    (
        "Outcome",
        &["domain_id", "disk_id", "placement_id", "blake3", "digest", "worker_id", "trash_id", "format", "warning"],
    ),
    ("Ownership", &[]),
    ("PlannedLock", &[]),
    ("PlannedPlacement", &[]),
    ("ReadingItem", &[]),
    ("ReconcileSummary", &[]),
    ("RecoveryCandidate", &[]),
    ("Refusal", &[]),
    ("Replica", &["vm_id", "vm", "directory", "mirrored_point"]),
    ("ReplicaAge", &[]),
    ("ReplicaDisk", &["disk", "disk_id", "source_name"]),
    ("ReplicaFile", &["point", "message"]),
    ("ReplicaOmission", &[]),
    ("ReplicaPoint", &["method_reason"]),
    ("ReplicaSettings", &[]),
    ("ReplicaTask", &["transaction_id"]),
    ("Reserve", &[]),
    ("ScsiFencing", &[]),
    ("ScsiKey", &[]),
    ("RevokeCertificateResponse", &["issued_until_unix"]),
    ("Setting", &[]),
    ("Snapshot", &["anchor_of"]),
    ("Standing", &[]),
    ("StorageLease", &["transaction_id", "lock_id", "fence_at_ms", "fence_in_ms"]),
    ("StorageProbe", &["incomplete"]),
    ("SurveyLunsResponse", &[]),
    ("SurveyedDisk", &["note"]),
    ("SurveyedImage", &["problem", "disk_id", "name", "alias", "disk_type", "format"]),
    ("SurveyedLun", &["path", "wwid", "former_path", "former_wwid"]),
    ("Task", &["step_id", "point"]),
    ("TaskLeftover", &[]),
    ("TaskUpload", &[]),
    ("TaskVm", &["seed"]),
    ("Throttle", &["limit_bytes_per_second", "allowed_bytes_per_second", "limited_by", "ignored_by"]),
    ("Transaction", &["job_id", "under_token", "task_id"]),
    ("Transfer", &[]),
    (
        "Vm",
        &[
            "state_reason",
            "incoming_worker",
            "worker",
            "worker_id",
            "interrupted_on",
            "cpus",
            "memory_bytes",
            "qemu",
            "backup",
            "addresses_note",
        ],
    ),
    ("VmDevice", &[]),
    ("VmDisk", &["device"]),
    ("VmDiskLayer", &[]),
    ("VmSnapshot", &["anchor_of"]),
    ("Volume", &["parent_id", "blake3", "digest", "snapshot", "illegal_because", "pending_merge"]),
    ("VolumeCheck", &["snapshot", "digest", "message"]),
    ("VolumePlace", &[]),
    ("WayOut", &["command"]),
    ("Worker", &["limit_bytes_per_second", "host_id", "max_jobs"]),
    ("WorkerConfirmedDown", &[]),
    ("WorkerDomain", &[]),
    ("WorkerDraining", &[]),
];

/// How a field is printed.
enum Form {
    Omitted,
    Renamed(&'static str),
    /// The function writes the value.
    Value(&'static str),
    /// The function writes keys and values in the field's place.
    Entries(&'static str),
}

const FIELDS: &[(&str, Form)] = &[
    ("Attachment.access", Form::Value("access")),
    ("Attachment.token", Form::Value("token_or_empty")),
    ("AuditFinding.bytes", Form::Omitted),
    ("ClusterEvent.unix_ms", Form::Entries("event_time")),
    ("CollectionItem.garbage", Form::Entries("or_default")),
    ("CollectionPlan.id", Form::Renamed("plan")),
    ("Disk.created_unix_ms", Form::Entries("creation_time")),
    ("Disk.labels", Form::Value("sorted")),
    ("Disk.volumes", Form::Entries("legality_and_volumes")),
    ("DiskRecovery.disk_id", Form::Renamed("id")),
    ("DomainCheckSummary.findings", Form::Omitted),
    ("DomainCheckSummary.garbage", Form::Omitted),
    ("DomainCheckSummary.owner_mismatch", Form::Omitted),
    ("DomainReading.domain_id", Form::Renamed("id")),
    ("Garbage.labels", Form::Value("sorted")),
    ("GetGarbageStatusResponse.total", Form::Entries("count_and_bytes")),
    ("GetStatusResponse.backups", Form::Omitted),
    ("GetStatusResponse.counts", Form::Value("or_default")),
    ("MemberBackups.files", Form::Value("count")),
    ("Ownership.mode", Form::Value("octal")),
    ("ReconcileSummary.adopted", Form::Omitted),
    ("ReconcileSummary.domains", Form::Omitted),
    ("ReconcileSummary.failed", Form::Omitted),
    ("ReplicaPoint.created_unix_ms", Form::Entries("creation_time")),
    ("Snapshot.created_unix_ms", Form::Entries("creation_time")),
    ("VmSnapshot.created_unix_ms", Form::Entries("creation_time")),
    ("StorageProbe.mount", Form::Value("or_default")),
    ("SurveyedImage.alias", Form::Renamed("ovirt_alias")),
    ("SurveyedImage.disk_type", Form::Renamed("ovirt_type")),
    ("Task.moves", Form::Omitted),
    ("Transaction.began_unix_ms", Form::Entries("start_time")),
    ("Transfer.ticket", Form::Value("hex")),
    ("VolumeCheck.status", Form::Value("check_status")),
    ("WorkerConfirmedDown.at_ms", Form::Renamed("since_ms")),
    ("WorkerConfirmedDown.session_id", Form::Omitted),
];

impl Form {
    fn attribute(&self) -> String {
        match self {
            Self::Omitted => "#[serde(skip)]".to_owned(),
            Self::Renamed(key) => format!(r#"#[serde(rename = "{key}")]"#),
            Self::Value(function) => format!(r#"#[serde(serialize_with = "crate::wire::json::{function}")]"#),
            Self::Entries(function) => {
                format!(r#"#[serde(flatten, serialize_with = "crate::wire::json::{function}")]"#)
            }
        }
    }
}

/// Derives `Serialize` for the printed messages.
pub fn with_serialize(mut builder: Builder) -> Builder {
    for (message, nullable) in MESSAGES {
        builder = builder.message_attribute(format!(".sdm.v1.{message}"), "#[derive(serde::Serialize)]");
        for field in *nullable {
            builder = builder.field_attribute(format!(".sdm.v1.{message}.{field}"), Form::Value("or_null").attribute());
        }
    }
    for (field, form) in FIELDS {
        builder = builder.field_attribute(format!(".sdm.v1.{field}"), form.attribute());
    }
    // This derives an inherent function, which the implementation in `src/wire/json.rs` calls.
    builder.message_attribute(".sdm.v1.Snapshot", r#"#[serde(remote = "Self")]"#)
}
