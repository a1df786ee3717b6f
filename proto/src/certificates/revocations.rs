//! The revocations that a process has learned. None is ever undone, so those of a member that is behind do no harm.

use super::certificate::CertificateInfo;
use crate::principal::certificate_id;
use crate::wire::internal::v1::Revocations;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(crate) struct Revoked {
    ids: BTreeSet<String>,
    /// By `ROLE/NAME`, the latest time of issue that is refused.
    principals: BTreeMap<String, u64>,
}

impl Revoked {
    /// Returns whether any of them is new.
    pub(crate) fn add(&mut self, revocations: Revocations) -> bool {
        let Revocations { serials, ids, principals } = revocations;
        let mut is_new = false;
        // A member of release 0.2 sends only serial numbers.
        for id in if ids.is_empty() { serials } else { ids } {
            is_new |= self.ids.insert(id);
        }
        for revoked in principals {
            let until = self.principals.entry(revoked.principal).or_default();
            is_new |= revoked.issued_until_unix > *until;
            *until = revoked.issued_until_unix.max(*until);
        }
        is_new
    }

    /// A revocation without an issuer applies to the serial number of every CA.
    pub(crate) fn contains(&self, certificate: &CertificateInfo) -> bool {
        let until = self.principals.get(&certificate.principal.to_string());
        let is_earlier = until.is_some_and(|until| certificate.issued_unix() <= *until);
        let is_revoked = |serial: &String| {
            self.ids.contains(serial) || self.ids.contains(&certificate_id(serial, &certificate.issuer))
        };
        is_earlier || is_revoked(&certificate.serial) || certificate.extends_serials.iter().any(is_revoked)
    }
}
