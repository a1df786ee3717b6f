//! Renews a member's or worker's certificate once a third of its lifetime is left, or for a new address. The key
//! stays the same, so one atomic rename replaces the identity.

use super::enrollment::ask_members;
use crate::auth::ClusterSecret;
use crate::certificates::CertificateInfo;
use crate::certificates::Tls;
use crate::certificates::authority::failed;
use crate::certificates::date_text;
use crate::certificates::unix_now;
use crate::reason::Reason;
use crate::refusal::Class;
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
        self.renew_when_due(&members).await;
    }

    /// Like `keep_renewed`, and also adds the host of the server's `address` to the certificate.
    pub async fn keep_renewed_at(self, address: String, members: impl Fn() -> Vec<String>) {
        tokio::join!(self.add_host(&address, &members), self.renew_when_due(&members));
    }

    /// Only the cluster signs for a new address. If a revoked member did, it would have a valid certificate again.
    async fn add_host(&self, address: &str, members: &impl Fn() -> Vec<String>) {
        let mut pause = RETRY_MIN;
        while let Some(host) = self.certificate().missing_host(address) {
            let stored = match self.ask_for_renewal(&members(), address).await {
                Err(refusal) if matches!(refusal.class, Class::Unavailable | Class::Timeout) => {
                    tracing::debug!(host, "cannot renew the certificate yet: {refusal}");
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(CHECK_INTERVAL);
                    continue;
                }
                Err(refusal) => Err(refusal),
                Ok(pem) => self.store(pem).await,
            };
            match stored.map(|new| new.missing_host(address)) {
                Ok(None) => tracing::info!(host, "renewed the certificate for the new address"),
                Ok(Some(_)) => tracing::warn!(host, "the member is too old to add this host to the certificate"),
                Err(refusal) => tracing::warn!(host, "cannot add this host to the certificate: {refusal}"),
            }
            return;
        }
    }

    async fn store(&self, pem: String) -> Result<CertificateInfo, Refusal> {
        let tls = self.clone();
        tokio::task::spawn_blocking(move || tls.replace_certificate(&pem)).await.map_err(failed)?
    }

    async fn ask_for_renewal(&self, members: &[String], address: &str) -> Result<String, Refusal> {
        let transport = self.transport(&ClusterSecret::default());
        let renewal = ask_members(&transport, members, |mut client| {
            let request = v1::RenewCertificateRequest { address: address.to_owned() };
            async move { client.renew_certificate(request).await }
        });
        Ok(renewal.await?.certificate_pem)
    }

    async fn renew_when_due(&self, members: &impl Fn() -> Vec<String>) {
        // A certificate that could not be stored, and the serial number that it replaces. The cluster limits renewals.
        let mut unsaved: Option<(String, String)> = None;
        loop {
            let old = self.certificate();
            let due_in = old.remaining().saturating_sub(old.lifetime() / 3);
            if !due_in.is_zero() {
                // The clock may have been set back since the certificate was signed.
                if old.not_before > unix_now() {
                    self.repair_with(self).await;
                }
                tokio::time::sleep(due_in.min(CHECK_INTERVAL)).await;
                continue;
            }
            let renewal = async {
                let pem = match unsaved.take().filter(|(serial, _)| *serial == old.serial) {
                    Some((_, pem)) => pem,
                    None => self.successor(&members()).await?,
                };
                unsaved = Some((old.serial.clone(), pem.clone()));
                self.store(pem).await
            };
            let pause = match renewal.await {
                // Renewing again at once would only use up the principal's share of certificates.
                Ok(new) if new.lifetime() > RETRY_MAX && new.remaining() <= new.lifetime() / 3 => {
                    tracing::warn!("the renewed certificate is already due, so this host's clock is ahead");
                    RETRY_MAX
                }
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

    /// Lets the host's member replace its worker's certificate after the clock was set back, and never returns. An
    /// expired one is left alone, because it may have expired for being revoked.
    pub async fn keep_signed_by(&self, signer: &Self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.certificate().not_before > unix_now() {
                self.repair_with(signer).await;
            }
        }
    }

    async fn repair_with(&self, signer: &Self) {
        let tls = self.clone();
        let signer = signer.clone();
        let repair = tokio::task::spawn_blocking(move || tls.renew_if_invalid(&signer));
        if let Err(refusal) = repair.await.map_err(failed).flatten() {
            tracing::warn!("cannot replace the certificate: {refusal}");
        }
    }

    /// Asks the cluster, which records the renewal and knows the revocations. A member signs its own certificate if
    /// that fails, because a cluster whose certificates have expired could never regain its quorum.
    async fn successor(&self, members: &[String]) -> Result<String, Refusal> {
        let old = self.certificate();
        self.refuse_revoked(&old)?;
        match (self.ask_for_renewal(members, "").await, self.authority()) {
            (Ok(pem), _) => Ok(pem),
            (Err(refusal), Ok(authority)) if refusal.reason != Reason::CertificateRevoked => {
                Ok(authority.renew(&old)?.1)
            }
            (Err(refusal), _) => Err(refusal),
        }
    }
}
