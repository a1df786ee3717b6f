//! The printed forms of certificates, identities and join tokens.

use super::Fields;
use super::Row;
use crate::output::Report;
use crate::output::age_text;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::date_text;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::Path;

impl Row for v1::Certificate {
    const HEADINGS: &'static [&'static str] = &["NAME", "ROLE", "STATE", "EXPIRES", "SERIAL", "+ISSUED BY", "CA"];
    const EMPTY_TEXT: &'static str = "No certificates found.";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.role.clone(),
            self.state.clone(),
            date_text(self.expires_unix),
            self.serial.clone(),
            or_dash(&self.issued_by),
            or_dash(&self.ca),
        ]
    }
}

/// An identity that was just created or renewed.
#[derive(Serialize)]
pub struct IdentityView {
    dir: String,
    serial: String,
    name: String,
    role: String,
    hosts: Vec<String>,
    expires_unix: u64,
}

impl IdentityView {
    pub fn new(dir: &Path, certificate: &CertificateInfo) -> Self {
        Self {
            dir: dir.display().to_string(),
            serial: certificate.serial.clone(),
            name: certificate.principal.name.clone(),
            role: certificate.principal.role.to_string(),
            hosts: certificate.hosts.clone(),
            expires_unix: certificate.not_after,
        }
    }
}

impl Report for IdentityView {
    fn text(&self) -> String {
        let Self { role, name, serial, .. } = self;
        let dir = one_line(&self.dir);
        let expires = date_text(self.expires_unix);
        format!("Saved the identity of {role}/{name} in {dir} (serial {serial}, valid until {expires}).\n")
    }
}

impl Row for v1::JoinToken {
    const HEADINGS: &'static [&'static str] = &["ID", "ROLES", "NAME", "STATE", "EXPIRES IN", "~CREATED BY"];
    const EMPTY_TEXT: &'static str = "No join tokens found.";

    fn cells(&self) -> Vec<String> {
        let left = if self.state == "unused" { age_text(self.remaining_ms) } else { or_dash("") };
        let name = or_dash(if self.used_by.is_empty() { &self.name } else { &self.used_by });
        vec![self.id.clone(), self.roles.join(","), name, self.state.clone(), left, self.created_by.clone()]
    }
}

impl Fields for v1::JoinToken {
    fn fields(&self) -> Vec<(&'static str, String)> {
        ["id", "roles", "name", "state", "expires in", "created by"].into_iter().zip(self.cells()).collect()
    }
}
