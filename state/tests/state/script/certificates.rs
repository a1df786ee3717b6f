//! Script commands for certificates and join tokens. Each prints the rows of their tables.

use super::Script;
use super::refusal_words;
use sdm_proto::principal::Principal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::cluster::certificates::CertificateChange as Change;
use sdm_state::tables::cluster::certificates::CertificateFacts;
use sdm_state::tables::cluster::certificates::Grant;
use sdm_state::tables::cluster::certificates::Revocation;
use sdm_state::tables::cluster::certificates::TokenUse;
use sdm_state::tables::cluster::certificates::token_id;
use std::fmt::Write as _;

const HOUR_MS: u64 = 3_600_000;

fn principal(word: &str) -> Principal {
    let (role, name) = word.split_once('/').expect("ROLE/NAME");
    Principal::new(role.parse().expect("a role"), name).expect("a name")
}

/// A certificate that is valid for two hours. `serial` may continue with `@ISSUER`.
fn facts(serial: &str, holder: &str) -> CertificateFacts {
    let (serial, issuer) = serial.split_once('@').unwrap_or((serial, ""));
    let (serial, issuer) = (serial.into(), issuer.into());
    CertificateFacts {
        serial,
        issuer,
        extends: Vec::new(),
        principal: principal(holder),
        expires_unix: 1,
        lifetime_ms: 2 * HOUR_MS,
    }
}

fn hash(word: &str) -> [u8; 32] {
    [word.parse().expect("a number"); 32]
}

/// Parses a command. Tokens and keys are numbers.
pub fn certificate_change(words: &[&str]) -> Option<Change> {
    let (by, revocation) = ("admin/ann".to_owned(), Revocation { by: "admin/ann".into(), reason: "lost".into() });
    Some(match *words {
        ["cert", "observe", serial, holder] => Change::Observe { certificates: vec![facts(serial, holder)] },
        ["cert", "issue", serial, holder] => Change::Issue { certificate: facts(serial, holder), by },
        ["cert", "renew", old, serial, holder] => Change::Renew { old: old.into(), certificate: facts(serial, holder) },
        ["cert", "revoke", serial, holder] => Change::Revoke { certificate: facts(serial, holder), revocation },
        ["cert", "revoke", holder] => {
            Change::RevokePrincipal { principal: principal(holder), revocation, issued_until_unix: None }
        }
        ["cert", "revoke", holder, "until", time] => {
            Change::RevokePrincipal { principal: principal(holder), revocation, issued_until_unix: time.parse().ok() }
        }
        ["token", "create", token, role, ref name @ ..] => {
            let (roles, name) = (vec![role.parse().expect("a role")], name.first().map(ToString::to_string));
            Change::CreateToken {
                grant: Grant { hash: hash(token), roles, name, is_witness: false },
                ttl_ms: HOUR_MS,
                by,
            }
        }
        ["token", "revoke", token] => Change::RevokeToken { id: token_id(&hash(token)), by },
        ["token", "use", token, "key", key, serial, holder] => {
            let enrollment = TokenUse { name: principal(holder).name, keys: hash(key) };
            Change::Enroll { hash: hash(token), enrollment, certificates: vec![facts(serial, holder)] }
        }
        _ => return None,
    })
}

impl Script {
    /// Returns `None` for other commands.
    pub(super) fn change_certificates(&mut self, words: &[&str]) -> Option<String> {
        let change = match *words {
            // An empty change prunes the tables.
            ["cert", "after", hours, "hours"] => {
                self.world.pass(hours.parse::<u64>().expect("a number") * HOUR_MS);
                Change::Observe { certificates: Vec::new() }
            }
            ["cert", "renew", times, "times", holder] => {
                let mut replies = (0..times.parse().expect("a number")).map(|n: u32| {
                    let renewal = Change::Renew { old: String::new(), certificate: facts(&format!("f{n}"), holder) };
                    self.world.apply(Command::Certificates(renewal))
                });
                return Some(format!("  first refused: {:?}\n", replies.position(|reply| reply != Reply::Done)));
            }
            _ => certificate_change(words)?,
        };
        if let Reply::Refused(refusal) = self.world.apply(Command::Certificates(change)) {
            return Some(format!("  refused {}\n", refusal_words(&refusal)));
        }
        let (state, mut out) = (&self.world.state, String::new());
        let mut rows: Vec<_> = state.certificates.values().collect();
        rows.sort_by_key(|row| (row.facts.serial.clone(), row.facts.issuer.clone()));
        for row in rows {
            let live = if row.is_live(state.meta.clock_ms) { "live" } else { "expired" };
            let condition = if row.revoked.is_some() { "revoked" } else { live };
            let issuer = if row.facts.issuer.is_empty() { String::new() } else { format!("@{}", row.facts.issuer) };
            _ = writeln!(out, "  cert {}{issuer} of {}: {condition}", row.facts.serial, row.facts.principal);
        }
        for (principal, row) in state.revoked_principals.iter() {
            _ = writeln!(out, "  {principal}: revoked until {}", row.issued_until_unix);
        }
        for row in state.join_tokens.values() {
            let used = row.used.as_ref().map_or("unused".to_owned(), |used| format!("used by {}", used.name));
            _ = writeln!(out, "  token {}: {used}{}", row.grant.hash[0], if row.revoked { ", revoked" } else { "" });
        }
        Some(out)
    }
}
