//! Status warnings: certificates that expire soon, and processes that still accept plain text.

use super::addresses_of;
use crate::consensus::core::Core;
use crate::consensus::reachability::Ping;
use crate::services::cluster::status_checks::push_warnings;
use sdm_proto::reason::Reason;
use sdm_proto::tls;
use sdm_proto::tls::Principal;
use sdm_proto::wire::internal::v1::TlsStatus;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::plan::certificates::last_certificates;
use sdm_state::tables::cluster::certificates::CertificateFacts;
use std::sync::PoisonError;

const DAY_S: u64 = 86_400;

/// A certificate is reported for this long, but for at most a quarter of its lifetime. Renewal starts earlier.
const CERTIFICATE_WARNING_S: u64 = 30 * DAY_S;

/// Replacing the CA involves every host and user.
const CA_WARNING_S: u64 = 180 * DAY_S;

/// What this member reports in a ping. `None` without TLS.
pub(crate) fn tls_status(core: &Core, state: &State) -> Option<TlsStatus> {
    core.transport().tls()?;
    let mut workers = core.inner.plain_text_workers.lock().unwrap_or_else(PoisonError::into_inner);
    workers.retain(|id, session| state.workers.get(id).is_some_and(|worker| worker.session == Some(*session)));
    let names = workers.keys().filter_map(|id| state.workers.get(id)).map(|worker| worker.identity.name.to_string());
    Some(TlsStatus { accepts_plain_text: core.secret().is_set(), plain_text_workers: names.collect() })
}

pub(crate) fn tls_checks(core: &Core, state: &State, pings: &[Ping], checks: &mut Vec<v1::HealthCheck>) {
    let answers = pings.iter().filter_map(|ping| ping.answer.as_ref().ok());
    let mut members: Vec<_> = answers.map(|answer| (answer.name.clone(), answer.tls.clone())).collect();
    members.push((core.member_name().to_string(), tls_status(core, state)));
    if members.iter().any(|(_, status)| status.is_some()) {
        push_warnings(checks, Reason::PlainTextAccepted, plain_text(members));
    }
    let Some(own) = core.transport().tls() else { return };
    let now = tls::unix_now();
    let (expired, expiring): (Vec<_>, Vec<_>) = due(state, now).partition(|facts| facts.expires_unix <= now);
    for (reason, due) in [(Reason::CertificateExpired, expired), (Reason::CertificateExpiring, expiring)] {
        push_warnings(checks, reason, due.into_iter().map(|facts| warning(state, facts, now)).collect());
    }
    let ca_expires = own.ca_not_after();
    if ca_expires < now + CA_WARNING_S {
        let message = format!("the CA's certificate is valid only until {}", tls::date_text(ca_expires));
        let hint =
            "create a new CA with `sdm cert ca DIR`, and follow \"Replacing the CA\" in docs/operate/security.md";
        push_warnings(checks, Reason::CaExpiring, vec![(message, hint.to_owned())]);
    }
}

fn plain_text(members: Vec<(String, Option<TlsStatus>)>) -> Vec<(String, String)> {
    let mut processes = Vec::new();
    for (name, status) in members {
        if status.as_ref().is_none_or(|status| status.accepts_plain_text) {
            processes.push(format!("member {name}"));
        }
        processes
            .extend(status.iter().flat_map(|status| &status.plain_text_workers).map(|name| format!("worker {name}")));
    }
    processes.sort();
    processes.dedup();
    let hint = "restart every member and worker with --tls-dir, and then once more without --secret-file";
    let message = |process| format!("the move to TLS is unfinished: {process} still accepts plain text");
    processes.into_iter().map(|process| (message(process), hint.to_owned())).collect()
}

/// The last certificate of each principal, if it has expired or expires soon.
fn due(state: &State, now: u64) -> impl Iterator<Item = &CertificateFacts> {
    let last = last_certificates(state).into_iter().map(|row| &row.facts);
    last.filter(move |facts| facts.expires_unix <= now + CERTIFICATE_WARNING_S.min(facts.lifetime_ms / 4000))
}

fn warning(state: &State, facts: &CertificateFacts, now: u64) -> (String, String) {
    let (principal @ Principal { role, name }, date) = (&facts.principal, tls::date_text(facts.expires_unix));
    if facts.expires_unix <= now && !role.is_server() {
        let hint = format!(
            "if it is in /etc/sdm/tls on a host with the CA's key, run `sdm cert renew --all` there; otherwise \
             create a new identity with `sdm cert issue {name} --role {role} --dir NEW_DIR`, and put that directory in \
             place of the old one; if it is unused: sdm cert revoke {principal}"
        );
        return (format!("the certificate of {principal} expired at {date}"), hint);
    }
    if facts.expires_unix <= now {
        let addresses = addresses_of(state, principal);
        let host = addresses.first().and_then(|address| address.rsplit_once(':')).map_or("HOST", |(host, _)| host);
        let steps = tls::replacement_steps(principal, host.trim_matches(['[', ']']), "DIR");
        let hint = format!(
            "a host with a member renews it when it starts. Otherwise, with the {role}'s identity in DIR, {steps}"
        );
        return (format!("the certificate of {principal} expired at {date}"), hint);
    }
    let hint = if role.is_server() {
        format!("automatic renewal has not succeeded; check that {role} {name} is running, and read its log")
    } else {
        format!(
            "run `sdm cert renew` with that identity; if it is in /etc/sdm/tls, read `journalctl -u sdm-renew` on its \
             host; if it is unused: sdm cert revoke {principal}"
        )
    };
    (format!("the certificate of {principal} expires at {date}"), hint)
}
