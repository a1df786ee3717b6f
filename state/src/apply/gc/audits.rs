//! Records the result of an audit. It only reports: no row becomes garbage here.

use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::events::Kind;
use crate::tables::gc::audits::AuditCounts;
use crate::tables::gc::audits::AuditOutcome;
use crate::tables::gc::audits::LastAudit;
use crate::tables::reply::Reply;
use sdm_proto::ids::DomainId;
use sdm_proto::refusal::Refusal;

pub(in crate::apply) fn record_audit(
    state: &mut State,
    id: DomainId,
    outcome: &AuditOutcome,
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let domain = state.known_domain(id)?.clone();
    let earlier = domain.last_audit.as_ref().map(|last| last.counts);
    let (counts, error, text) = match outcome {
        // A repeated or late proposal must not replace newer findings.
        AuditOutcome::Completed(counts) if earlier.is_some_and(|earlier| counts.revision <= earlier.revision) => {
            return Ok(Reply::Done);
        }
        AuditOutcome::Completed(counts @ AuditCounts { orphans, lost, unknown, .. }) => {
            (*counts, None, format!("orphans: {orphans}, lost: {lost}, unknown: {unknown}"))
        }
        AuditOutcome::Failed(error) => (earlier.unwrap_or_default(), Some(error.clone()), format!("failed: {error}")),
    };
    state.emit_event(Kind::DomainAudited, format!("domain/{}", domain.name), None, text);
    let last_audit = Some(Box::new(LastAudit { at_ms: state.meta.clock_ms, counts, error }));
    state.put_domain(Domain { last_audit, ..domain });
    Ok(Reply::Done)
}
