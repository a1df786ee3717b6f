//! Renews a member's or worker's certificate once a third of its lifetime is left. The key stays the same, so one
//! atomic rename replaces the identity.

use super::Tls;
use super::authority::failed;
use super::date_text;
use super::enrollment::ask_members;
use crate::auth::ClusterSecret;
use crate::reason::Reason;
use crate::refusal::Refusal;
use crate::wire::v1;
use std::time::Duration;

/// How often the files and the wall clock are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A failed renewal is repeated after a tenth of the remaining time, within these limits.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(3600);

impl Tls {
    /// Keeps the certificate valid, and never returns. `members` gives the current addresses of the members.
    pub async fn keep_renewed(self, members: impl Fn() -> Vec<String>) {
        // A certificate that could not be stored, and the serial number that it replaces. The cluster limits renewals.
        let mut unsaved: Option<(String, String)> = None;
        loop {
            let old = self.certificate();
            let due_in = old.remaining().saturating_sub(old.lifetime() / 3);
            if !due_in.is_zero() {
                tokio::time::sleep(due_in.min(CHECK_INTERVAL)).await;
                continue;
            }
            let renewal = async {
                let pem = match unsaved.take().filter(|(serial, _)| *serial == old.serial) {
                    Some((_, pem)) => pem,
                    None => self.successor(&members()).await?,
                };
                unsaved = Some((old.serial.clone(), pem.clone()));
                let tls = self.clone();
                tokio::task::spawn_blocking(move || tls.replace_certificate(&pem)).await.map_err(failed)?
            };
            let pause = match renewal.await {
                Ok(new) => {
                    tracing::info!(serial = new.serial, expires = date_text(new.not_after), "renewed the certificate");
                    RETRY_MIN
                }
                Err(refusal) => {
                    tracing::warn!(expires = date_text(old.not_after), "cannot renew the certificate: {refusal}");
                    if old.remaining().is_zero() { CHECK_INTERVAL } else { old.remaining() / 10 }
                }
            };
            tokio::time::sleep(pause.clamp(RETRY_MIN, RETRY_MAX)).await;
        }
    }

    /// Asks the cluster, which records the renewal and knows the revocations. A member signs its own certificate if
    /// that fails, because a cluster whose certificates have expired could never regain its quorum.
    async fn successor(&self, members: &[String]) -> Result<String, Refusal> {
        let old = self.certificate();
        self.refuse_revoked(&old)?;
        let transport = self.transport(&ClusterSecret::default());
        let renewal = ask_members(&transport, members, |mut client| async move {
            client.renew_certificate(v1::RenewCertificateRequest {}).await
        });
        match (renewal.await, self.authority()) {
            (Ok(renewed), _) => Ok(renewed.certificate_pem),
            (Err(refusal), Ok(authority)) if refusal.reason != Reason::CertificateRevoked => {
                Ok(authority.renew(&old)?.1)
            }
            (Err(refusal), _) => Err(refusal),
        }
    }
}
