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

fn unless_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn cell(text: Option<&String>) -> String {
    or_dash(text.map_or("", String::as_str))
}

#[derive(Serialize)]
pub struct CertificateView {
    pub serial: String,
    pub name: String,
    pub role: String,
    /// Seconds since 1970.
    pub expires_unix: u64,
    pub state: String,
    /// Null if it was signed outside the cluster.
    pub issued_by: Option<String>,
    pub revoked_by: Option<String>,
    pub revocation_reason: Option<String>,
    /// The CA that signed it. Null if that is not recorded.
    pub ca: Option<String>,
}

impl From<v1::Certificate> for CertificateView {
    fn from(row: v1::Certificate) -> Self {
        Self {
            serial: row.serial,
            name: row.name,
            role: row.role,
            expires_unix: row.expires_unix,
            state: row.state,
            issued_by: unless_empty(row.issued_by),
            revoked_by: unless_empty(row.revoked_by),
            revocation_reason: unless_empty(row.revocation_reason),
            ca: unless_empty(row.ca),
        }
    }
}

impl CertificateView {
    pub fn principal(&self) -> String {
        format!("{}/{}", self.role, self.name)
    }
}

impl Row for CertificateView {
    const HEADINGS: &'static [&'static str] = &["NAME", "ROLE", "STATE", "EXPIRES", "SERIAL", "ISSUED BY", "CA"];
    const EMPTY_TEXT: &'static str = "No certificates found.";

    fn cells(&self) -> Vec<String> {
        let (expires, by) = (date_text(self.expires_unix), cell(self.issued_by.as_ref()));
        vec![
            self.name.clone(),
            self.role.clone(),
            self.state.clone(),
            expires,
            self.serial.clone(),
            by,
            cell(self.ca.as_ref()),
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
        let (dir, expires) = (one_line(&self.dir), date_text(self.expires_unix));
        format!("Saved the identity of {role}/{name} in {dir} (serial {serial}, valid until {expires}).\n")
    }
}

#[derive(Serialize)]
pub struct JoinTokenView {
    pub id: String,
    pub roles: Vec<String>,
    /// Null if the token's holder chooses the name.
    pub name: Option<String>,
    pub state: String,
    pub remaining_ms: u64,
    pub created_by: String,
    pub used_by: Option<String>,
}

impl From<v1::JoinToken> for JoinTokenView {
    fn from(row: v1::JoinToken) -> Self {
        let v1::JoinToken { id, roles, name, state, remaining_ms, created_by, used_by } = row;
        Self { id, roles, name: unless_empty(name), state, remaining_ms, created_by, used_by: unless_empty(used_by) }
    }
}

impl Row for JoinTokenView {
    const HEADINGS: &'static [&'static str] = &["ID", "ROLES", "NAME", "STATE", "EXPIRES IN", "CREATED BY"];
    const EMPTY_TEXT: &'static str = "No join tokens found.";

    fn cells(&self) -> Vec<String> {
        let left = if self.state == "unused" { age_text(self.remaining_ms) } else { or_dash("") };
        let name = cell(self.used_by.as_ref().or(self.name.as_ref()));
        vec![self.id.clone(), self.roles.join(","), name, self.state.clone(), left, self.created_by.clone()]
    }
}

impl Fields for JoinTokenView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        ["id", "roles", "name", "state", "expires in", "created by"].into_iter().zip(self.cells()).collect()
    }
}
