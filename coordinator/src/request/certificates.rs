//! Records certificates in the state, and changes to them.

use crate::consensus::core::Core;
use crate::request::call::Call;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::CertificateInfo;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::certificates::check;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::CertificateFacts;
use std::sync::Arc;

pub(crate) fn facts_of(certificate: &CertificateInfo, feature_level: u32) -> CertificateFacts {
    // More than its lifetime remains if it is not valid yet.
    let seconds = certificate.lifetime().max(certificate.remaining()).as_secs();
    CertificateFacts {
        serial: certificate.serial.clone(),
        principal: certificate.principal.clone(),
        expires_unix: certificate.not_after,
        lifetime_ms: seconds.saturating_mul(1000),
        issuer: if feature_level >= LEVEL_9 { certificate.issuer.clone() } else { String::new() },
        extends: if feature_level >= LEVEL_12 { certificate.extends_serials.clone() } else { Vec::new() },
    }
}

/// Proposes a change that the current state allows, and returns a view that contains it.
pub(crate) async fn propose(core: &Core, change: CertificateChange) -> Result<Arc<StateView>, Refusal> {
    let call = Call::begin(core);
    let view = call.read().await?;
    check(&view.state, &change)?;
    let command = Command::Certificates(change);
    // A leader of an older release could not decode the command, and would not name the members to upgrade.
    view.state.check_feature_level(&command)?;
    Ok(call.propose(command).await?.view)
}
