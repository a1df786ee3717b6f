//! Authorizes each gRPC call by the caller's certificate, and tells the handler who called.

use super::Principal;
use super::Role;
use super::roles::ENROLL;
use super::roles_of;
use crate::certificates::CertificateInfo;
use crate::certificates::Credential;
use crate::certificates::handshake::no_certificate;
use crate::net::Peer;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::status::to_status;
use futures_util::future::Either;
use std::fmt::Display;
use std::future::Ready;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use tokio::task::futures::TaskLocalFuture;
use tonic::body::Body;
use tower::Layer;
use tower::Service;

impl Peer {
    /// Returns the client's principal if it has one of these roles, and `None` for [`Credential::PlainText`]. `action`
    /// completes the sentence "the client may not …".
    pub fn authorize(&self, roles: &[Role], action: &str) -> Result<Option<&Principal>, Refusal> {
        let principal = match &self.credential {
            Credential::PlainText => return Ok(None),
            Credential::Anonymous => return Err(no_certificate()),
            Credential::Refused(refusal) => return Err(Refusal::clone(refusal)),
            Credential::Certificate(certificate) => &certificate.principal,
        };
        if roles.contains(&principal.role) {
            return Ok(Some(principal));
        }
        // A joined host's commands use its member identity, and the host with the admin's may be lost.
        let can_sign = principal.role == Role::Member && roles.contains(&Role::Admin);
        let roles: Vec<String> = roles.iter().map(Role::to_string).collect();
        let hint = if roles.is_empty() {
            "this server does not know the call; it may need an upgrade".to_owned()
        } else if can_sign {
            format!(
                "pass --tls-dir with an identity of the role {}; a member that has the CA's key can sign one: sdm cert \
                 issue root --role admin --dir ./admin --ca-dir MEMBER_IDENTITY_DIR",
                roles.join(" or ")
            )
        } else {
            format!("use an identity with the role {}", roles.join(" or "))
        };
        Err(Refusal::new(Class::Denied, Reason::RoleDenied, format!("{principal} may not {action}")).hint(hint))
    }

    /// The client's verified certificate.
    #[must_use]
    pub fn certificate(&self) -> Option<&Arc<CertificateInfo>> {
        match &self.credential {
            Credential::Certificate(certificate) => Some(certificate),
            _ => None,
        }
    }

    fn authorize_call(&self, path: &str) -> Result<(), Refusal> {
        match self.credential {
            Credential::PlainText => Ok(()),
            Credential::Anonymous if path == ENROLL => Ok(()),
            _ => {
                let method = path.rsplit('/').next().unwrap_or(path);
                self.authorize(roles_of(path), &format!("call {method:.64}")).map(drop)
            }
        }
    }
}

tokio::task_local! {
    static CALLER: Option<Arc<CertificateInfo>>;
}

/// The certificate of the client whose call is being handled. `None` without TLS, in a response stream, and in a task
/// that was spawned without [`with_caller`].
#[must_use]
pub fn caller() -> Option<Arc<CertificateInfo>> {
    CALLER.try_with(Clone::clone).ok().flatten()
}

/// Passes the caller on to a task that a handler spawns.
pub fn with_caller<F: Future>(task: F) -> impl Future<Output = F::Output> {
    CALLER.scope(caller(), task)
}

/// The actor for the audit log: the authenticated principal, followed by what the client says about itself, as in
/// `admin/ann (root@kvm1:4711)`. Without TLS it is only the latter.
#[must_use]
pub fn attributed(claimed: String) -> String {
    match caller() {
        None => claimed,
        Some(caller) if claimed.is_empty() => caller.principal.to_string(),
        Some(caller) => format!("{} ({claimed})", caller.principal),
    }
}

/// Refuses the use of `what` by anyone but an admin and the principal in the recorded `actor`. Without TLS there are no
/// principals, so a plain-text caller may use everything, and what it creates has no owner.
pub fn check_owner(caller: Option<&CertificateInfo>, actor: &str, what: impl Display) -> Result<(), Refusal> {
    let Some(principal) = caller.map(|caller| &caller.principal).filter(|caller| caller.role != Role::Admin) else {
        return Ok(());
    };
    let Some(owner) = Principal::of_actor(actor).filter(|owner| owner != principal) else { return Ok(()) };
    let message = format!("{what} belongs to {owner}, not to {principal}");
    Err(Refusal::new(Class::Denied, Reason::WrongPrincipal, message).hint("use that identity, or an admin's"))
}

/// Wraps all services of a gRPC server.
#[derive(Clone, Copy, Debug)]
pub struct AccessLayer;

impl<S> Layer<S> for AccessLayer {
    type Service = Access<S>;

    fn layer(&self, services: S) -> Access<S> {
        Access(services)
    }
}

#[derive(Clone, Debug)]
pub struct Access<S>(S);

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Service<http::Request<Body>> for Access<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future =
        Either<Ready<Result<S::Response, S::Error>>, TaskLocalFuture<Option<Arc<CertificateInfo>>, S::Future>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let peer = request.extensions().get::<Peer>();
        let allowed = peer.map_or_else(|| Err(no_certificate()), |peer| peer.authorize_call(request.uri().path()));
        if let Err(refusal) = allowed {
            if let Some(peer) = peer.filter(|peer| peer.certificate().is_some()) {
                tracing::info!(peer = peer.address, "refused a call: {}", refusal.message);
            }
            return Either::Left(std::future::ready(Ok(to_status(&refusal).into_http())));
        }
        let caller = peer.and_then(Peer::certificate).cloned();
        Either::Right(CALLER.scope(caller, self.0.call(request)))
    }
}
