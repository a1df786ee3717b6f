//! The text forms of a storage domain.

use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::views::catalog::block::blocked_fields;
use crate::views::catalog::block::layout_fields;
use crate::views::catalog::sanlock::lockspace_fields;
use crate::views::catalog::storage::storage_fields;
use crate::views::cells::health_fields;
use crate::views::cells::health_word;
use crate::views::cells::limit_text;
use crate::views::list::Fields;
use crate::views::list::Row;
use sdm_proto::wire::v1;

// A size of 0 means that no worker has reported it.
fn total_text(domain: &v1::Domain) -> String {
    if domain.total_bytes == 0 { "-".to_owned() } else { bytes_text(domain.total_bytes) }
}

fn retention_text(domain: &v1::Domain) -> String {
    let kept = if domain.retention_ms == 0 { "none".to_owned() } else { age_text(domain.retention_ms) };
    format!("{kept}{}", if domain.retention_is_own { "" } else { "   (cluster default)" })
}

fn why(domain: &v1::Domain) -> String {
    match &domain.maintenance {
        Some(at) => format!("by {} {} {}", or_dash(&at.by), at.reason, domain.state_reason).trim_end().to_owned(),
        None => domain.state_reason.clone(),
    }
}

/// The age of the space figures. Changes below 64 MiB or 1 % are not reported, and larger ones take seconds.
fn space_age_text(domain: &v1::Domain) -> String {
    match domain.space_age_ms {
        0 => String::new(),
        age => format!("   (reported {} ago; accurate to 64 MiB)", age_text(age)),
    }
}

fn free_text(domain: &v1::Domain) -> String {
    domain.known_free_bytes().map_or_else(|| "-".to_owned(), bytes_text)
}

fn free_field(domain: &v1::Domain) -> (&'static str, String) {
    let note = match &domain.block {
        Some(block) if !block.mapped => {
            "   (the extent maps have not been read since the restore: sdm backup reconcile)".to_owned()
        }
        _ => space_age_text(domain),
    };
    ("free", format!("{} of {}{note}", free_text(domain), total_text(domain)))
}

fn sanlock_fields(domain: &v1::Domain) -> Vec<(&'static str, String)> {
    domain.sanlock.as_ref().map_or_else(|| vec![("sanlock", "off".to_owned())], lockspace_fields)
}

/// What `sdm domain create` prints about the storage.
pub fn new_domain_fields(domain: &v1::Domain) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    if let Some(block) = &domain.block {
        fields.extend(layout_fields(block));
        fields.push(free_field(domain));
        fields.extend(sanlock_fields(domain));
    }
    if let Some(storage) = &domain.storage {
        fields.extend(storage_fields(storage, &domain.name));
    }
    fields
}

impl Row for v1::Domain {
    const HEADINGS: &'static [&'static str] = &[
        "NAME",
        "TYPE",
        "STATE",
        "HEALTH",
        "+>PROVISIONED",
        ">ALLOCATED",
        ">FREE",
        ">TOTAL",
        ">DISKS",
        "+WORKERS",
        "~PATH",
        "!LIMIT",
        "!DETAILS",
    ];
    const EMPTY_TEXT: &'static str = "No storage domains found. Create one with: sdm domain create NAME --path PATH";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.r#type.clone(),
            self.state.clone(),
            health_word(self.health.as_ref()),
            bytes_text(self.provisioned_bytes),
            bytes_text(self.allocated_bytes),
            free_text(self),
            total_text(self),
            self.disks.to_string(),
            or_dash(&self.workers.join(",")),
            match self.block.as_ref().map_or(0, |block| block.luns.len().saturating_sub(1)) {
                0 => self.path.clone(),
                more => format!("{} (+{more})", self.path),
            },
            limit_text(self.limit_bytes_per_second),
            why(self),
        ]
    }
}

impl Fields for v1::Domain {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![("name", self.name.clone()), ("id", self.id.clone()), ("type", self.r#type.clone())];
        let state = ("state", format!("{}   {}", self.state, why(self)));
        match &self.block {
            Some(block) => {
                fields.push(state);
                fields.extend(layout_fields(block));
            }
            None => fields.extend([
                ("path", format!("{}{}", self.path, if self.local { "   (local: no mount point needed)" } else { "" })),
                state,
                ("owner", or_dash(&self.ownership.map(|files| files.uid.to_string()).unwrap_or_default())),
                ("group", or_dash(&self.ownership.map(|files| files.gid.to_string()).unwrap_or_default())),
                ("mode", or_dash(&self.ownership.map(|files| format!("{:04o}", files.mode)).unwrap_or_default())),
            ]),
        }
        fields.extend(health_fields(self.health.as_ref()));
        fields.extend([
            ("provisioned", bytes_text(self.provisioned_bytes)),
            ("allocated", bytes_text(self.allocated_bytes)),
            free_field(self),
        ]);
        let available = self.known_free_bytes().map(|free| free.saturating_sub(self.reserved_bytes));
        if let Some(excess) =
            available.and_then(|free| self.unallocated_bytes.checked_sub(free)).filter(|bytes| *bytes > 0)
        {
            fields.push(("overcommitted", format!("guests can write {} more than is free", bytes_text(excess))));
        }
        match self.block.as_ref().map(|block| &block.blocked_space[..]) {
            Some([]) => fields.push(("blocked", "none".to_owned())),
            Some(blocked) => fields.extend(blocked.iter().flat_map(blocked_fields)),
            None => fields.push(("reserved", bytes_text(self.reserved_bytes))),
        }
        fields.extend([
            ("disks", self.disks.to_string()),
            ("workers", or_dash(&self.workers.join(", "))),
            ("retention", retention_text(self)),
            ("rate limit", limit_text(self.limit_bytes_per_second)),
            ("created by", format!("txn {}", self.created_by)),
        ]);
        fields.extend(sanlock_fields(self));
        if let Some(storage) = &self.storage {
            fields.extend(storage_fields(storage, &self.name));
        }
        fields
    }
}
