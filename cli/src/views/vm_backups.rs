//! The backups of a VM, or those of all VMs.

use super::catalog::replica::interval_and_next_text;
use super::catalog::replica::schedule_text;
use super::cells::time_text;
use super::list::omitted_text;
use crate::output::Report;
use crate::output::Table;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct VmBackups {
    /// Null for all VMs.
    pub vm: Option<String>,
    /// Null if the cluster has no policy for all VMs.
    pub policy: Option<v1::BackupPolicy>,
    pub replicas: Vec<v1::Replica>,
    /// Those of deleted VMs that had this name.
    pub earlier_replicas: Vec<v1::Replica>,
    #[serde(skip)]
    pub shows_expired: bool,
}

pub fn policy_text(policy: Option<&v1::BackupPolicy>) -> String {
    let Some(policy) = policy else {
        return "no policy backs up all VMs; to set one: sdm vm backup --all --to DOMAIN --at 02:00\n".to_owned();
    };
    let settings = policy.settings.clone().unwrap_or_default();
    let schedule = interval_and_next_text(&settings, policy.next_sync_in_ms);
    let mut text = format!("all VMs: to {}, keep {}, {schedule}\n", policy.domain, settings.keep());
    if !policy.excluded_vms.is_empty() {
        text += &format!("opted out: {}\n", one_line(&policy.excluded_vms.join(", ")));
    }
    text
}

pub fn settings_text(replica: &v1::Replica) -> String {
    let keep = replica.settings.as_ref().map_or("", v1::ReplicaSettings::keep);
    let mut text = format!("keep {keep}; schedule: {}\n", schedule_text(replica));
    if !replica.excluded.is_empty() {
        let disks = one_line(&replica.excluded.join(",")).to_string();
        let include = format!("sdm replica set {} --include {}", replica.name, shell_word(&disks));
        text += &format!("left out: {disks}; to change that: {include}\n");
    }
    text
}

fn point_state(point: &v1::ReplicaPoint) -> String {
    let mut words = Vec::new();
    for (applies, word) in [(point.damaged, "damaged"), (point.held, "held"), (point.expired, "expired")] {
        if applies {
            words.push(word.to_owned());
        }
    }
    if !point.damaged_sources.is_empty() {
        words.push(format!("copied from damaged {}", point.damaged_sources.join(",")));
    }
    if !point.missing.is_empty() {
        words.push(format!("lacks {}", point.missing.join(",")));
    }
    if words.is_empty() { "ok".to_owned() } else { words.join("; ") }
}

impl VmBackups {
    fn points_text(&self, replica: &v1::Replica) -> String {
        let v1::Replica { name, domain, state, .. } = replica;
        let mut text = if replica.vm.is_empty() {
            format!("backup {name} in {domain}, of a deleted VM: {state}\n")
        } else {
            format!("backup {name} in {domain}: {state}\n{}", settings_text(replica))
        };
        if let Some(health) = replica.health.as_ref().filter(|health| !health.message.is_empty()) {
            text += &format!("{}\nhint: {}\n", one_line(&health.message), one_line(&health.hint));
        }
        let shown: Vec<_> = replica.points.iter().filter(|point| self.shows_expired || !point.expired).collect();
        if shown.is_empty() {
            return text + "it has no point yet\n";
        }
        let mut table = Table::new(&["POINT", "TIME", ">SIZE", "STATE"]);
        for point in &shown {
            let size = bytes_text(point.allocated_bytes);
            table.row([point.name.clone(), time_text(point.created_unix_ms), size, point_state(point)]);
        }
        text + &table.render() + &omitted_text(replica.points.len() - shown.len(), "expired point")
    }

    fn overview(&self) -> String {
        let mut table = Table::new(&["VM", "BACKUP", "STATE", "DOMAIN", "SCHEDULE", ">POINTS", ">AGE", ">SIZE"]);
        for replica in &self.replicas {
            let schedule = match (replica.next_sync_in_ms, replica.follows_policy) {
                (None, _) => "none",
                (Some(_), true) => "all VMs",
                (Some(_), false) => "own",
            };
            table.row([
                or_dash(if replica.vm.is_empty() { &replica.last_vm } else { &replica.vm }),
                replica.name.clone(),
                replica.state.clone(),
                replica.domain.clone(),
                schedule.to_owned(),
                replica.points.iter().filter(|point| self.shows_expired || !point.expired).count().to_string(),
                or_dash(&replica.age_ms.map(age_text).unwrap_or_default()),
                bytes_text(replica.allocated_bytes),
            ]);
        }
        let rows = if self.replicas.is_empty() { String::new() } else { table.render() };
        policy_text(self.policy.as_ref()) + &rows
    }
}

impl Report for VmBackups {
    fn text(&self) -> String {
        let Some(vm) = &self.vm else { return self.overview() };
        let all = self.replicas.iter().chain(&self.earlier_replicas);
        let parts: Vec<String> = all.map(|replica| self.points_text(replica)).collect();
        if parts.is_empty() {
            return format!("VM {} has no backup\n{}", one_line(vm), policy_text(self.policy.as_ref()));
        }
        parts.join("\n")
    }
}
