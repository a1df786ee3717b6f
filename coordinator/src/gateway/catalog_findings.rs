//! Applies a worker's comparison of a detached domain's catalog with its storage to the rows that are being attached.

use sdm_proto::names::Name;
use sdm_proto::report::Finding;
use sdm_state::remedies::MARKED_BY_ATTACH;
use sdm_state::tables::catalog::IllegalMark;
use sdm_state::tables::txn::domain_spec::DomainContents;

/// Limits the reason, which every member stores.
const REASON_CHARS_MAX: usize = 200;

/// Makes the leaf of every disk with a finding illegal, and returns each such disk with the reason. A writable leaf
/// is always in the same section of the catalog as its disk. A template's volume may have come with a clone in an earlier
/// section, and was then compared through that clone's link.
pub(crate) fn mark_changed_disks_illegal(
    contents: &mut DomainContents,
    findings: &[Finding],
    clock_ms: u64,
) -> Vec<(Name, String)> {
    contents.clear_illegal_marks();
    let mut changed = Vec::new();
    for finding in findings {
        let Some(disk) = contents.disks.iter().find(|disk| disk.placement.uuid() == finding.placement) else {
            continue;
        };
        let Some(leaf) = contents.volumes.iter_mut().find(|row| disk.volumes.last() == Some(&row.id)) else { continue };
        let what: String = finding.words.chars().take(REASON_CHARS_MAX).collect();
        let reason = format!("the disk changed while its domain was detached: {what}");
        changed.push((disk.name.clone(), reason.clone()));
        leaf.legal = false;
        leaf.illegal_mark =
            Some(Box::new(IllegalMark { since_ms: clock_ms, by: MARKED_BY_ATTACH.to_owned(), reason: reason.into() }));
    }
    changed
}
