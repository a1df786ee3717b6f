//! What a drain has moved, and what it has left behind.

use crate::output::Report;
use crate::output::bytes_text;
use crate::output::detail;
use crate::output::plural;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Default, Serialize)]
pub(super) struct DrainReport {
    /// Null after a dry run.
    pub task_id: Option<String>,
    pub domain: String,
    pub to: String,
    /// Empty if the whole domain is drained.
    pub device: String,
    /// The LUN as the operator has named it. Its recorded path may lead to another LUN by now.
    #[serde(skip)]
    pub named_device: String,
    pub dry_run: bool,
    pub moved: Vec<MovedDisk>,
    /// The length of the moved files. In a dry run, the most space that the drain takes in its target.
    pub bytes: u64,
    pub left: Vec<Left>,
    /// Whether the LUN has left the domain.
    pub removed: bool,
    /// Whether the LUN is still marked, and gets no new data.
    pub draining: bool,
    pub notes: Vec<String>,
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
    fn of(step: &v1::Transaction) -> Self {
        let name = step.objects.iter().find_map(|object| object.strip_prefix("disk/")).unwrap_or_default();
        let outcome = step.outcome.clone().unwrap_or_default();
        Self {
            name: name.to_owned(),
            id: outcome.disk_id,
            transaction_id: Some(step.id.clone()),
            bytes: Some(outcome.bytes),
        }
    }
}

/// An object that is still on the LUN or in the domain.
#[derive(Serialize)]
pub(super) struct Left {
    /// As in `v1::TaskLeftover`.
    kind: String,
    name: String,
    reason: String,
    message: String,
    hint: String,
}

impl From<v1::TaskLeftover> for Left {
    fn from(v1::TaskLeftover { kind, name, cause }: v1::TaskLeftover) -> Self {
        let v1::Refusal { reason, message, hint, .. } = cause.unwrap_or_default();
        Self { kind, name, reason, message, hint }
    }
}

impl DrainReport {
    pub fn add_preview(&mut self, preview: v1::Task) {
        let planned =
            |v1::TaskMove { disk_id, disk }| MovedDisk { name: disk, id: disk_id, transaction_id: None, bytes: None };
        self.dry_run = true;
        self.moved = preview.moves.into_iter().map(planned).collect();
        self.bytes = preview.total_bytes;
        self.notes = preview.notes;
        self.left = preview.left.into_iter().map(Left::from).collect();
    }

    /// `domain` is the drained domain after the task.
    pub fn add_outcome(&mut self, task: v1::Transaction, moves: &[v1::Transaction], domain: &v1::Domain) {
        let mut luns = domain.block.iter().flat_map(|block| &block.luns);
        self.draining = luns.any(|lun| lun.path == self.device && lun.state == "draining");
        self.removed = !self.device.is_empty() && task.phase == "committed";
        self.moved = moves.iter().map(MovedDisk::of).collect();
        self.bytes = self.moved.iter().filter_map(|disk| disk.bytes).fold(0, u64::saturating_add);
        let v1::Task { left, notes, .. } = task.task.unwrap_or_default();
        self.left = left.into_iter().map(Left::from).collect();
        self.notes = notes;
        self.task_id = Some(task.id);
    }

    fn moves_text(&self) -> String {
        let disks = plural(self.moved.len() as u64, "disk");
        let bytes = bytes_text(self.bytes);
        let route = match self.named_device.as_str() {
            "" => format!("from {} to {}", self.domain, self.to),
            device => format!("off {device}"),
        };
        let mut text = if self.dry_run {
            format!("would move {disks} {route}; they need {bytes} of free space\n")
        } else {
            format!("moved {disks} {route}, whose files have {bytes}\n")
        };
        for disk in &self.moved {
            let copied = disk.bytes.map(|bytes| format!(": {}", bytes_text(bytes))).unwrap_or_default();
            let line = format!("  {}{copied}\n", disk.name);
            text.push_str(&if self.dry_run { line } else { detail(line) });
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
        let Self { domain, to, named_device: device, .. } = self;
        if self.dry_run {
            "dry run: nothing was changed\n".to_owned()
        } else if self.removed {
            format!("removed {device} from domain {domain}\nnext: sdm domain show {domain}\n")
        } else if !device.is_empty() {
            let mark = if self.draining {
                "is still draining"
            } else {
                "gets new data again, because the other LUNs are full"
            };
            format!("the LUN {mark}\nto continue: sdm domain drain {domain} --device {device}\n")
        } else if self.left.is_empty() {
            format!("domain {domain} is empty\nnext: sdm domain maintenance {domain}\n")
        } else {
            format!("domain {domain} is not empty\nto continue: sdm domain drain {domain} --to {to}\n")
        }
    }
}

impl Report for DrainReport {
    fn text(&self) -> String {
        let notes = self.notes.iter().map(|note| format!("note: {note}\n")).collect();
        [self.moves_text(), self.left_text(), notes, self.conclusion()].concat()
    }
}
