//! Keeps this member's TLS identity in step with the cluster: passes revocations to it, records the certificates that it
//! sees, and renews its certificate.

use crate::consensus::core::Core;
use crate::request::certificates::facts_of;
use crate::request::certificates::propose;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::refusal::Class;
use sdm_proto::tls::Tls;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::Revocations;
use sdm_state::State;
use sdm_state::certificates::key_of;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::RevokedPrincipal;
use std::collections::BTreeMap;
use std::time::Duration;

/// Keeps an entry far below the size limit of a command.
const PER_ENTRY: usize = 256;

/// The pause while the cluster has no quorum, or its feature level is too low.
const RETRY: Duration = Duration::from_secs(1);

/// All revoked certificates.
pub(crate) fn revocations(state: &State) -> Revocations {
    let revoked = state.certificates.values().filter(|row| row.revoked.is_some());
    let (serials, ids) = revoked.map(|row| (row.facts.serial.clone(), row.facts.id())).unzip();
    let principal = |(principal, row): (&String, &RevokedPrincipal)| wire::RevokedPrincipal {
        principal: principal.clone(),
        issued_until_unix: row.issued_until_unix,
    };
    Revocations { serials, ids, principals: state.revoked_principals.iter().map(principal).collect() }
}

/// Changes whenever the revocations do. It is cheap to compute after each entry.
pub(crate) fn revocations_version(state: &State) -> [[u64; 4]; 2] {
    [state.certificates.sum(false), state.revoked_principals.sum(false)]
}

/// Applies the stored revocations at once, before the member serves any call, and returns the task.
pub(crate) fn start(core: Core, tls: Tls) -> impl Future<Output = ()> {
    tls.revoke(revocations(&core.view().state));
    async move {
        let members = || core.view().state.members.values().map(|member| member.address.clone()).collect();
        tokio::select! {
            () = follow_revocations(&core, &tls) => {}
            () = record_seen(&core, &tls) => {}
            () = tls.clone().keep_renewed_at(core.inner.local.address.clone(), members) => {}
        }
    }
}

async fn follow_revocations(core: &Core, tls: &Tls) {
    let mut applied = core.watch();
    let mut known = None;
    loop {
        applied.mark_unchanged();
        let sum = revocations_version(&core.view().state);
        if known.replace(sum) != Some(sum) {
            tls.revoke(revocations(&core.view().state));
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn await_level(core: &Core, level: u32) {
    while core.view().state.meta.feature_level < level {
        tokio::time::sleep(RETRY).await;
    }
}

async fn record_seen(core: &Core, tls: &Tls) {
    await_level(core, LEVEL_8).await;
    // Connections outlast an upgrade, so these are recorded again once the state can hold their issuers.
    let mut without_issuer = BTreeMap::new();
    loop {
        let seen = tokio::select! {
            seen = tls.take_seen() => seen,
            () = await_level(core, LEVEL_9), if !without_issuer.is_empty() => {
                std::mem::take(&mut without_issuer).into_values().collect::<Vec<_>>()
            }
        };
        let view = core.view();
        let state = &view.state;
        let level = view.state.meta.feature_level;
        if level < LEVEL_9 {
            without_issuer.extend(seen.iter().map(|certificate| (certificate.id(), certificate.clone())));
        }
        let mut new: Vec<_> = seen.iter().map(|certificate| facts_of(certificate, level)).collect();
        new.retain(|facts| {
            let known = state.certificates.get(&key_of(state, facts)).map(|row| &row.facts);
            known.is_none_or(|known| known.issuer != facts.issuer || known.extends.len() < facts.extends.len())
        });
        drop(view);
        for batch in new.chunks(PER_ENTRY) {
            let change = CertificateChange::Observe { certificates: batch.to_vec() };
            while let Err(refusal) = propose(core, change.clone()).await.map(drop) {
                if !matches!(refusal.class, Class::Unavailable | Class::Timeout) {
                    tracing::warn!("cannot record certificates: {refusal}");
                    break;
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
