//! Finds the job that a request names: by its id, its disk, or its transaction's id or a prefix of that.

use crate::request::resolve;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::State;
use sdm_state::job_control::has_open_job;
use sdm_state::job_control::txn_of_job;
use sdm_state::tables::txn::Txn;

/// The shortest prefix. One of digits only must be longer, so that a mistyped job id does not select another job.
const PREFIX_MIN: usize = 4;
const DIGITS_PREFIX_MIN: usize = 8;

/// The matches that a refusal lists.
const MATCHES_SHOWN: usize = 8;

/// Returns the job's transaction, which may have finished.
pub(crate) fn job<'s>(state: &'s State, text: &str) -> Result<&'s Txn, Refusal> {
    let (noun, bare) = text.trim().split_once('/').unwrap_or(("", text.trim()));
    let may_be = |wanted: &str| noun.is_empty() || noun == wanted;
    if may_be("job")
        && let Some(txn) = bare.parse().ok().and_then(|id| txn_of_job(state, id))
    {
        return Ok(txn);
    }
    let shown = resolve::short(text);
    let missing = |message: String| Refusal::new(Class::NotFound, Reason::JobNotFound, message);
    if let Some(txn) = bare.parse::<TxnId>().ok().and_then(|id| state.txns.get(&id)) {
        let message = format!("transaction {} has no job, because it moves no data: {}", txn.id, txn.summary);
        return txn.job_id().map(|_| txn).ok_or_else(|| missing(message).hint(format!("sdm txn show {}", txn.id)));
    }
    let mut found: Vec<&Txn> = Vec::new();
    if may_be("disk") {
        let disk = format!("disk/{bare}");
        found.extend(state.open_txns_from(0).filter(|txn| txn.objects.contains(&disk) && has_open_job(state, txn)));
    }
    let shortest = if bare.bytes().all(|byte| byte.is_ascii_digit()) { DIGITS_PREFIX_MIN } else { PREFIX_MIN };
    // A disk's name that looks like a prefix must not select another disk's job.
    let is_disk = noun.is_empty() && bare.parse().is_ok_and(|name| state.disk_named(&name).is_some());
    if found.is_empty() && may_be("txn") && bare.len() >= shortest && !is_disk {
        let prefix = bare.to_ascii_lowercase();
        found
            .extend(state.txns_from(0).filter(|txn| txn.job_id().is_some() && txn.id.to_string().starts_with(&prefix)));
    }
    match found[..] {
        [txn] => Ok(txn),
        [] if is_disk => Err(missing(format!("disk {shown} has no unfinished job")).hint("sdm job list")),
        [] => Err(missing(format!("there is no job {shown:?}")).hint("sdm job list")),
        _ => {
            let message = format!("{shown:?} matches {} jobs", found.len());
            let refusal = Refusal::new(Class::Invalid, Reason::Ambiguous, message).hint("name the job by its id");
            Err(found.iter().take(MATCHES_SHOWN).fold(refusal, |refusal, txn| {
                let words = format!("{} ({})", txn.summary, txn.phase_name());
                refusal.blocker("job", txn.job_id().unwrap_or_default().to_string(), words)
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;

    #[test]
    fn a_job_has_several_names_and_keeps_its_ids_after_it_ends() {
        let mut sample = Sample::with_disk();
        let txn = sample.begin_move("web-01", "nfs2");
        let (id, uuid) = (sample.only_job().id, txn.to_string());
        let found = |sample: &Sample, text: &str| job(&sample.state, text).map(|txn| txn.id).map_err(|no| no.reason);
        let ids = [id.to_string(), format!("job/{id}"), format!("txn/{uuid}"), uuid.to_uppercase(), uuid[..35].into()];
        for text in ids.iter().map(String::as_str).chain(["web-01", "disk/web-01"]) {
            assert_eq!(found(&sample, text), Ok(txn), "{text}");
        }
        let created = sample.disk("web-01").created_by.to_string();
        for text in ["", "/", "999999", "job/web-01", &format!("disk/{id}"), &uuid[..3], &created] {
            assert_eq!(found(&sample, text), Err("JOB_NOT_FOUND".to_owned()), "{text}");
        }
        sample.begin_move("web-01", "nfs2");
        assert_eq!(found(&sample, "web-01"), Err("AMBIGUOUS".to_owned()));
        sample.apply(Command::Abort { txn, reason: String::new() });
        for text in &ids {
            assert_eq!(found(&sample, text), Ok(txn), "{text}");
        }
    }
}
