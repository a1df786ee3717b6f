//! Mutual TLS with roles. An identity is a directory with `ca.pem`, `cert.pem` and `key.pem`. A member's directory also
//! has `ca-key.pem`, unless the operator runs the CA. A certificate names a [`Principal`]: a role and a name.
//!
//! ```no_run
//! use sdm_proto::auth::ClusterSecret;
//! use sdm_proto::tls::{self, Authority, JoinToken, Principal, Role, Tls};
//! use std::path::Path;
//!
//! # async fn example(pasted: &str) -> Result<(), sdm_proto::refusal::Refusal> {
//! // Create a CA and issue identities from it, without a cluster. A member's identity includes the CA's key.
//! // A member's or worker's certificate must have the name that the process has in the cluster.
//! let hosts = ["10.0.0.1".to_owned()];
//! let authority = Authority::create(Path::new("tls/member"))?;
//! authority.issue(Path::new("tls/member"), &Principal::new(Role::Member, "a")?, &hosts, tls::LIFETIME_DEFAULT)?;
//! authority.issue(Path::new("tls/admin"), &Principal::new(Role::Admin, "ann")?, &[], tls::LIFETIME_DEFAULT)?;
//!
//! // Or enroll with a token from `CertificateService.CreateJoinToken`. The token lists its endpoints and roles.
//! let token: JoinToken = pasted.parse()?;
//! let directories = [(Role::Member, "tls/member".into()), (Role::Worker, "tls/worker".into())];
//! tls::enroll(&token, "b", &hosts, &directories).await?;
//!
//! // Use an identity: give this transport to a client, a member or a worker. Members and workers then check their
//! // own certificate, renew it and follow revocations. If the secret is set, plain text works too.
//! let transport = Tls::open(Path::new("tls/admin"))?.transport(&ClusterSecret::default());
//! let expires = transport.tls().map(|tls| (tls.certificate().not_after, tls.ca_not_after()));
//! # Ok(())
//! # }
//! ```
//!
//! Every gRPC server with the [`AccessLayer`] authorizes each call by the table in `roles`, and its
//! handlers get the principal from [`caller`]. Other servers call [`Peer::authorize`](crate::net::Peer::authorize) on
//! [`Connection::peer`](crate::net::Connection::peer), for example with [`VIEWERS`]. A connection is closed when the
//! peer's certificate expires or is revoked.
//!
//! - `transport`, `expiring`: the handshake, and the connections that result.
//! - `roles`, `access`: which role may call which RPC, and the check of each call.
//! - `enrollment`, `renewal`: obtaining certificates from a cluster.

mod access;
mod enrollment;
mod expiring;
mod renewal;
mod roles;
mod transport;

pub use crate::certificates::Authority;
pub use crate::certificates::CertificateInfo;
pub use crate::certificates::Credential;
pub use crate::certificates::JoinToken;
pub use crate::certificates::LIFETIME_DEFAULT;
pub use crate::certificates::LIFETIME_MAX;
pub use crate::certificates::NewIdentity;
pub use crate::certificates::Tls;
pub use crate::certificates::date_text;
pub use crate::certificates::handshake_failure;
pub use crate::certificates::replacement_steps;
pub use crate::certificates::requested_key;
pub use crate::certificates::unix_now;
pub use crate::principal::Principal;
pub use crate::principal::Role;
pub use access::AccessLayer;
pub use access::attributed;
pub use access::caller;
pub use access::check_owner;
pub use access::with_caller;
pub use enrollment::enroll;
pub use roles::VIEWERS;
pub use roles::roles_of;
