//! Applies a worker's comparison of a detached domain's catalog with its storage to the rows that are about to be attached.

use sdm_proto::wire::internal::v1::PlacementFinding;
use sdm_state::catalog::Barred;
use sdm_state::domain_change::DomainContents;

/// Limits the reason, which every member stores.
const REASON_CHARS_MAX: usize = 200;

/// Makes the leaf of every disk with a finding illegal, and returns one warning for each such disk. The leaf belongs
/// to that disk alone and is always in the same piece of the catalog.
pub(crate) fn bar_differing_disks(
    contents: &mut DomainContents,
    findings: &[PlacementFinding],
    clock_ms: u64,
) -> Vec<String> {
    contents.forget_who_barred();
    let mut warnings = Vec::new();
    for finding in findings {
        let Some(disk) = contents.disks.iter().find(|disk| disk.placement.to_string() == finding.placement_id) else {
            continue;
        };
        let Some(leaf) = contents.volumes.iter_mut().find(|row| disk.volumes.last() == Some(&row.id)) else { continue };
        let what: String = finding.words.chars().take(REASON_CHARS_MAX).collect();
        let reason = format!("the disk changed while its domain was detached: {what}");
        warnings.push(format!("disk {} would be illegal: {reason}", disk.name));
        leaf.legal = false;
        leaf.barred = Some(Box::new(Barred { since_ms: clock_ms, by: "sdm domain attach".to_owned(), reason }));
    }
    warnings
}
