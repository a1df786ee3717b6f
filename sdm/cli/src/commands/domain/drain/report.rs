//! What a drain has moved, and what it has left behind.

use crate::output::Report;
use crate::output::bytes_text;
use crate::output::plural;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Default, Serialize)]
pub(super) struct DrainReport {
    pub domain: String,
    pub to: String,
    /// Empty if the whole domain is drained.
    pub device: String,
    pub dry_run: bool,
    pub moved: Vec<MovedDisk>,
    /// The bytes that were copied. In a dry run, the space of the disks' volumes.
    pub bytes: u64,
    pub left: Vec<Left>,
    /// Whether the LUN has left the domain.
    pub removed: bool,
}

#[derive(Serialize)]
pub(super) struct MovedDisk {
    name: String,
    id: String,
    /// Neither is set in a dry run.
    transaction_id: Option<String>,
    bytes: Option<u64>,
}

impl MovedDisk {
    pub fn new(disk: &v1::Disk, txn: Option<&v1::Transaction>) -> Self {
        Self {
            name: disk.name.clone(),
            id: disk.id.clone(),
            transaction_id: txn.map(|txn| txn.id.clone()),
            bytes: txn.and_then(|txn| txn.outcome.as_ref()).map(|outcome| outcome.bytes),
        }
    }
}

/// An object that is still on the LUN or in the domain.
#[derive(Serialize)]
pub(super) struct Left {
    /// "disk", "replica", "garbage", "placement", "domain" or "worker".
    pub kind: String,
    pub name: String,
    reason: String,
    message: String,
    hint: String,
}

impl Left {
    pub fn new(kind: &str, name: &str, message: &str, hint: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            reason: Reason::DomainInUse.into(),
            message: message.to_owned(),
            hint: hint.to_owned(),
        }
    }

    pub fn disk(disk: &v1::Disk, refusal: &Refusal) -> Self {
        let left = Self::new("disk", &disk.name, refusal.message.as_str(), refusal.hint.as_str());
        Self { reason: refusal.reason.clone(), ..left }
    }
}

impl DrainReport {
    pub fn add_move(&mut self, disk: &v1::Disk, txn: &v1::Transaction) {
        let moved = MovedDisk::new(disk, Some(txn));
        self.bytes = self.bytes.saturating_add(moved.bytes.unwrap_or(0));
        self.moved.push(moved);
    }

    fn moves_text(&self) -> String {
        let disks = plural(self.moved.len() as u64, "disk");
        let bytes = bytes_text(self.bytes);
        let route = match self.device.as_str() {
            "" => format!("from {} to {}", self.domain, self.to),
            device => format!("off {device}"),
        };
        let mut text = if self.dry_run {
            format!("would move {disks} {route}; their volumes take {bytes}\n")
        } else {
            format!("moved {disks} {route}, and copied {bytes}\n")
        };
        for disk in &self.moved {
            let copied = disk.bytes.map(|bytes| format!(": {}", bytes_text(bytes))).unwrap_or_default();
            text.push_str(&format!("  {}{copied}\n", disk.name));
        }
        text
    }

    fn left_text(&self) -> String {
        if self.left.is_empty() {
            return String::new();
        }
        let mut text = if self.dry_run { "would leave behind:\n" } else { "left behind:\n" }.to_owned();
        for Left { kind, name, reason, message, hint } in &self.left {
            text.push_str(&format!("  {kind} {name}: {message}   [{reason}]\n"));
            if !hint.is_empty() {
                text.push_str(&format!("    hint: {hint}\n"));
            }
        }
        text
    }

    fn conclusion(&self) -> String {
        let Self { domain, to, device, .. } = self;
        if self.dry_run {
            "dry run: nothing was changed\n".to_owned()
        } else if self.removed {
            format!("removed {device} from domain {domain}\nnext: sdm domain show {domain}\n")
        } else if !device.is_empty() {
            format!("the LUN is still draining\nto continue: sdm domain drain {domain} --device {device}\n")
        } else if self.left.is_empty() {
            format!("domain {domain} is empty\nnext: sdm domain maintenance {domain}\n")
        } else {
            format!("domain {domain} is not empty\nto continue: sdm domain drain {domain} --to {to}\n")
        }
    }
}

impl Report for DrainReport {
    fn text(&self) -> String {
        [self.moves_text(), self.left_text(), self.conclusion()].concat()
    }
}
