//! Certificates and identities, without connections. `tls` describes their use, and exports the public names.
//!
//! - `certificate`, `authority`, `directory`: reading, signing and storing certificates.
//! - `identity`, `revocations`: a loaded identity, which follows its files and knows the revocations.
//! - `verifier`, `handshake`: the check of a peer's certificate, and its result.
//! - `join_token`: the token with which a host obtains its first certificates.

pub(crate) mod authority;
pub(crate) mod certificate;
pub(crate) mod directory;
pub(crate) mod handshake;
pub(crate) mod identity;
pub(crate) mod join_token;
pub(crate) mod revocations;
pub(crate) mod verifier;

pub use authority::Authority;
pub use authority::LIFETIME_DEFAULT;
pub use authority::LIFETIME_MAX;
pub use authority::requested_key;
pub use certificate::CertificateInfo;
pub use certificate::date_text;
pub use certificate::unix_now;
pub use directory::NewIdentity;
pub use handshake::Credential;
pub use handshake::handshake_failure;
pub use identity::Tls;
pub use identity::replacement_steps;
pub use join_token::JoinToken;
