//! `sdm cert renew`: renews one identity, or the identities of this host's clients. `sdm-renew.timer` runs the latter.

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::views::IdentityView;
use clap::Args;
use sdm_client::Cluster;
use sdm_client::all_pages;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Role;
use sdm_proto::tls::Tls;
use sdm_proto::tls::date_text;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct Renew {
    /// Renew each client identity of this host that has less than a third of its lifetime left: those in the directory
    /// tls beside the configuration file, and the one in --tls-dir. The package runs this every hour
    #[arg(long)]
    all: bool,
}

#[derive(Default, Serialize)]
struct Renewals {
    renewed: Vec<IdentityView>,
}

impl Report for Renewals {
    fn text(&self) -> String {
        if self.renewed.is_empty() {
            return "No identity was renewed.\n".to_owned();
        }
        self.renewed.iter().map(Report::text).collect()
    }
}

impl Renew {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        if self.all {
            return renew_all(context).await;
        }
        let identity = context.cluster.tls().ok_or_else(|| {
            Refusal::new(Class::Invalid, Reason::Usage, "there is no identity to renew")
                .hint("pass its directory with --tls-dir (or SDM_TLS_DIR)")
        })?;
        let certificate = renew(&context.cluster, identity).await?;
        context.printer.print(&IdentityView::new(identity.dir(), &certificate))
    }
}

async fn renew(cluster: &Cluster, identity: &Tls) -> Result<CertificateInfo, Failure> {
    // The cluster records the new certificate, and then no longer reports the expiry of the old one.
    tempfile::tempfile_in(identity.dir()).map_err(|error| {
        let message = format!("cannot write to {}: {error}", identity.dir().display());
        Refusal::new(Class::Precondition, Reason::BadTlsDir, message).hint("check the directory's owner and free space")
    })?;
    let ask = async |link| services::certificates(link).renew_certificate(v1::RenewCertificateRequest::default()).await;
    Ok(identity.replace_certificate(&cluster.call(ask).await?.certificate_pem)?)
}

/// One identity that fails does not keep the others from being renewed.
async fn renew_all(context: &Context) -> Result<ExitCode, Failure> {
    let Some(file) = &context.configuration_file else {
        return Err(Refusal::new(Class::Invalid, Reason::Usage, "--all needs this host's configuration file")
            .hint("name it with --config FILE")
            .into());
    };
    let parent = file.with_file_name("tls");
    let mut directories = identities_in(&parent)?;
    directories.extend(context.cluster.tls().map(|identity| identity.dir().to_owned()));
    let mut renewals = Renewals::default();
    let mut failures = Vec::new();
    for dir in directories {
        match renew_if_due(context, &dir, &parent.join(Role::Member.to_string())).await {
            Ok(renewed) => renewals.renewed.extend(renewed.map(|new| IdentityView::new(&dir, &new))),
            Err(mut failure) => {
                failure.refusal.message = format!("cannot renew {}: {}", dir.display(), failure.refusal.message).into();
                failures.push(failure);
            }
        }
    }
    let Some(last) = failures.pop() else { return context.printer.print(&renewals) };
    for failure in failures {
        context.printer.warn(failure.refusal.message.as_str(), failure.refusal.hint.as_str());
    }
    Err(last)
}

/// A name with a dot, such as `admin.old`, is an identity that was moved away.
fn identities_in(parent: &Path) -> Result<BTreeSet<PathBuf>, Refusal> {
    let unreadable = |error: std::io::Error| {
        Refusal::new(Class::Invalid, Reason::BadTlsDir, format!("cannot read {}: {error}", parent.display()))
            .hint("run this as the owner of the identities, which is root with the package")
    };
    let mut found = BTreeSet::new();
    if !parent.exists() {
        return Ok(found);
    }
    for entry in std::fs::read_dir(parent).map_err(unreadable)? {
        let dir = entry.map_err(unreadable)?.path();
        if dir.extension().is_none() && dir.is_dir() && dir.join("cert.pem").try_exists().map_err(unreadable)? {
            found.insert(dir);
        }
    }
    Ok(found)
}

async fn renew_if_due(context: &Context, dir: &Path, member_dir: &Path) -> Result<Option<CertificateInfo>, Failure> {
    let identity = Tls::open(dir)?;
    let old = identity.certificate();
    // Members and workers renew their own certificates.
    if old.principal.role.is_server() {
        return Ok(None);
    }
    let addresses: Vec<_> = context.cluster.per_endpoint().iter().map(|member| member.address().to_owned()).collect();
    let cluster = Cluster::connect_tls(&addresses, &identity)?;
    let renewed = if old.remaining().is_zero() {
        Some(replace_expired(&addresses, &identity, member_dir).await?)
    } else if old.remaining() <= old.lifetime() / 3 {
        return renew(&cluster, &identity).await.map(Some);
    } else {
        None
    };
    // The cluster learns of a certificate that it has not signed, or has lost in a restore, only when that connects.
    let ask = async |link| services::workers(link).list_workers(v1::ListWorkersRequest::default()).await;
    _ = cluster.try_call(ask).await;
    Ok(renewed)
}

/// The cluster refuses an expired certificate, as after months without power. The host's member has the CA's key, and
/// signs if the cluster confirms that the certificate was not revoked.
async fn replace_expired(addresses: &[String], identity: &Tls, member_dir: &Path) -> Result<CertificateInfo, Failure> {
    let old = identity.certificate();
    let expired = |why: &str| {
        let message =
            format!("the certificate of {} expired at {}, and {why}", old.principal, date_text(old.not_after));
        Refusal::new(Class::Denied, Reason::CertificateExpired, message).hint(format!(
            "move the directory away. If it is still needed, have an admin create a new one: sdm cert issue {} --role {} \
             --dir DIR",
            old.principal.name, old.principal.role
        ))
    };
    let no_key = |_| expired("this host has no member with the CA's key");
    let member = Tls::open(member_dir).map_err(no_key)?;
    let authority = member.authority().map_err(no_key)?;
    let cluster = &Cluster::connect_tls(addresses, &member)?;
    let fetch = |page: v1::PageRequest| async move {
        let request = v1::ListCertificatesRequest { page: Some(page) };
        let ask = async |link| services::certificates(link).list_certificates(request.clone()).await;
        cluster.call(ask).await.map(|response| (response.items, response.page))
    };
    let listed = all_pages(fetch).await?.items;
    if !listed.iter().any(|row| row.serial == old.serial && row.state == "expired") {
        return Err(expired("it was revoked or replaced, or the cluster has never seen it").into());
    }
    Ok(identity.replace_certificate(&authority.renew(&old)?.1)?)
}
