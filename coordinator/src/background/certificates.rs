//! Keeps this member's TLS identity in step with the cluster: passes revocations to it, records the certificates that it
//! sees, and renews its certificate.

use crate::consensus::core::Core;
use crate::services::certificate::facts_of;
use crate::services::certificate::propose;
use sdm_proto::refusal::Class;
use sdm_proto::tls::Tls;
use sdm_state::State;
use sdm_state::feature_level::LEVEL_8;
use sdm_state::tables::certificates::CertificateChange;
use std::time::Duration;

/// Keeps an entry far below the size limit of a command.
const PER_ENTRY: usize = 256;

/// The pause while the cluster has no quorum, or its feature level is too low.
const RETRY: Duration = Duration::from_secs(1);

/// The serial numbers of all revoked certificates.
pub(crate) fn revoked_serials(state: &State) -> Vec<String> {
    state.certificates.iter().filter(|(_, row)| row.revoked.is_some()).map(|(serial, _)| serial.clone()).collect()
}

/// Applies the stored revocations at once, before the member serves any call, and returns the task.
pub(crate) fn start(core: Core, tls: Tls) -> impl Future<Output = ()> {
    tls.revoke(revoked_serials(&core.view().state));
    async move {
        let members = || core.view().state.members.values().map(|member| member.address.clone()).collect();
        tokio::select! {
            () = follow_revocations(&core, &tls) => {}
            () = record_seen(&core, &tls) => {}
            () = tls.clone().keep_renewed(members) => {}
        }
    }
}

async fn follow_revocations(core: &Core, tls: &Tls) {
    let mut applied = core.watch();
    let mut known = None;
    loop {
        applied.mark_unchanged();
        let sum = core.view().state.certificates.sum(false);
        if known.replace(sum) != Some(sum) {
            tls.revoke(revoked_serials(&core.view().state));
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn record_seen(core: &Core, tls: &Tls) {
    while core.view().state.meta.feature_level < LEVEL_8 {
        tokio::time::sleep(RETRY).await;
    }
    loop {
        let mut seen = tls.take_seen().await;
        seen.retain(|certificate| !core.view().state.certificates.contains(&certificate.serial));
        for batch in seen.chunks(PER_ENTRY) {
            let change = CertificateChange::Observe { certificates: batch.iter().map(|seen| facts_of(seen)).collect() };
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
