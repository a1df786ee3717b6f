//! Creates, lists and revokes join tokens, and exchanges them for certificates.

use super::actor;
use super::api::needs_tls;
use super::authority;
use super::issue_time;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::certificates::facts_of;
use crate::request::certificates::propose;
use crate::request::page::Page;
use sdm_proto::net::Peer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::Credential;
use sdm_proto::tls::JoinToken;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::certificates::usable_token;
use sdm_state::tables::cluster::certificates;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::Grant;
use sdm_state::tables::cluster::certificates::TokenUse;
use sdm_state::tables::cluster::certificates::token_id;
use tonic::Request;

const TTL_DEFAULT_MS: u64 = 3_600_000;

/// Tokens end up in shell histories and tickets, so they must not stay valid for long.
const TTL_MAX_MS: u64 = 30 * 24 * 3_600_000;

pub(crate) async fn create_join_token(
    core: &Core,
    request: v1::CreateJoinTokenRequest,
) -> Result<v1::CreateJoinTokenResponse, Refusal> {
    let roles = roles_of(request.roles.iter())?;
    let is_witness = request.witness;
    if is_witness && roles != [Role::Member] {
        return Err(Refusal::new(Class::Invalid, Reason::BadRole, "a token for a witness has only the role member"));
    }
    let name = Some(request.name).filter(|name| !name.is_empty());
    for role in &roles {
        match &name {
            Some(name) => _ = Principal::new(*role, name)?,
            None if role.is_server() => {}
            None => {
                let message = format!("a token for the role {role} needs a name, because the audit log records it");
                return Err(Refusal::new(Class::Invalid, Reason::BadName, message).hint("pass --name NAME"));
            }
        }
    }
    let ttl_ms = if request.ttl_ms == 0 { TTL_DEFAULT_MS } else { request.ttl_ms };
    if ttl_ms > TTL_MAX_MS {
        return Err(Refusal::new(Class::Invalid, Reason::BadDuration, "a join token can be valid for at most 30 days"));
    }
    let fingerprint = authority(core)?.fingerprint();
    // The response contains the token, which can grant the CA's key.
    tls::caller().ok_or_else(|| needs_tls("creating a join token"))?;
    let view = Call::begin(core).read().await?;
    let mut members: Vec<_> = view.state.members.values().collect();
    // This member is known to be up.
    members.sort_by_key(|member| member.id != core.node_id());
    let endpoints = members.into_iter().map(|member| member.address.clone()).collect();
    let mut token = JoinToken::new(fingerprint, endpoints, roles.clone(), name.clone())?;
    token.is_witness = is_witness;
    let grant = Grant { hash: token.hash(), roles, name, is_witness };
    let view = propose(core, CertificateChange::CreateToken { grant, ttl_ms, by: actor() }).await?;
    Ok(v1::CreateJoinTokenResponse {
        token: token.encode(),
        record: record(core, &view.state, &token_id(&token.hash())),
    })
}

/// Parses one role, or the two of a host.
fn roles_of<'a>(words: impl Iterator<Item = &'a String>) -> Result<Vec<Role>, Refusal> {
    let roles = words.map(|word| word.parse()).collect::<Result<Vec<Role>, _>>()?;
    match roles[..] {
        [_] | [Role::Member, Role::Worker] | [Role::Worker, Role::Member] => Ok(roles),
        _ => Err(Refusal::new(Class::Invalid, Reason::BadRole, "a join token has one role, or both member and worker")),
    }
}

pub(crate) async fn list_join_tokens(
    core: &Core,
    request: v1::ListJoinTokensRequest,
) -> Result<v1::ListJoinTokensResponse, Refusal> {
    let page = Page::<String>::parse("tokens", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let clock_ms = core.display_clock_ms(&view.state);
    let rows = view.state.join_tokens.from_key(&page.first_key());
    let rows = rows.map(|(id, row)| (id.clone(), row));
    let (items, page) = page.take(rows, view.state.applied_index(), |row| present(row, clock_ms));
    Ok(v1::ListJoinTokensResponse { items, page: Some(page) })
}

pub(crate) async fn revoke_join_token(
    core: &Core,
    request: v1::RevokeJoinTokenRequest,
) -> Result<v1::RevokeJoinTokenResponse, Refusal> {
    let id = match request.id.parse::<JoinToken>() {
        Ok(token) => token_id(&token.hash()),
        Err(_) => request.id.trim().trim_start_matches("token/").to_ascii_lowercase(),
    };
    let view = propose(core, CertificateChange::RevokeToken { id: id.clone(), by: actor() }).await?;
    Ok(v1::RevokeJoinTokenResponse { record: record(core, &view.state, &id) })
}

pub(crate) async fn enroll(core: &Core, request: Request<v1::EnrollRequest>) -> Result<v1::EnrollResponse, Refusal> {
    if request.extensions().get::<Peer>().is_none_or(|peer| matches!(peer.credential, Credential::PlainText)) {
        return Err(needs_tls("enrollment"));
    }
    let request = request.into_inner();
    let hash = request.token.parse::<JoinToken>()?.hash();
    // The caller is anonymous, so nothing is signed before its token is known.
    let view = Call::begin(core).read().await?;
    let is_witness = usable_token(&view.state, &hash)?.grant.is_witness;
    let authority = authority(core)?;
    let roles = roles_of(request.requests.iter().map(|signing| &signing.role))?;
    let mut keys = blake3::Hasher::new();
    let mut certificates = Vec::new();
    let mut identities = Vec::new();
    for (role, signing) in roles.into_iter().zip(&request.requests) {
        let principal = Principal::new(role, &request.name)?;
        let key = tls::requested_key(&signing.request_pem)?;
        keys.update(role.to_string().as_bytes()).update(&key);
        let now_unix = issue_time(&view.state, &principal)?;
        let (certificate, mut identity) =
            authority.sign_at(now_unix, &key, &principal, &request.hosts, tls::LIFETIME_DEFAULT)?;
        if is_witness {
            identity.ca_key_pem.clear();
        }
        certificates.push(facts_of(&certificate, view.state.meta.feature_level));
        identities.push(identity);
    }
    let enrollment = TokenUse { name: request.name, keys: *keys.finalize().as_bytes() };
    propose(core, CertificateChange::Enroll { hash, enrollment, certificates }).await?;
    Ok(v1::EnrollResponse { identities })
}

fn record(core: &Core, state: &State, id: &String) -> Option<v1::JoinToken> {
    state.join_tokens.get(id).map(|row| present(row, core.display_clock_ms(state)))
}

fn present(row: &certificates::JoinToken, clock_ms: u64) -> v1::JoinToken {
    let remaining_ms = row.expires_ms.saturating_sub(clock_ms);
    let state = match &row.used {
        _ if row.revoked => "revoked",
        Some(_) => "used",
        None if remaining_ms == 0 => "expired",
        None => "unused",
    };
    v1::JoinToken {
        id: token_id(&row.grant.hash),
        roles: row.grant.roles.iter().map(Role::to_string).collect(),
        name: row.grant.name.clone().unwrap_or_default(),
        state: state.to_owned(),
        remaining_ms,
        witness: row.grant.is_witness,
        created_by: row.created_by.clone(),
        used_by: row.used.as_ref().map(|used| used.name.clone()).unwrap_or_default(),
    }
}
