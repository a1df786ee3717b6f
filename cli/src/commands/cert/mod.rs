//! `sdm cert`: creates the CA, and issues, lists and revokes certificates. `renew` renews them, and `token` has the
//! join tokens.

mod renew;
mod token;

pub use token::read_token;

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::plural;
use crate::values::parse_duration;
use crate::values::warn_of_minutes;
use crate::views::IdentityView;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::NewIdentity;
use sdm_proto::tls::Principal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// Far more than a chain of certificates or a join token needs.
const INPUT_BYTES_MAX: u64 = 64 << 10;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum CertCommand {
    /// Create a certificate authority (CA), without a cluster
    Ca {
        /// Directory for ca.pem and ca-key.pem; created if missing
        dir: PathBuf,
    },
    /// Create an identity: a directory with a new key, its certificate and the CA's certificate
    ///
    /// The cluster signs the certificate for an admin. With --ca-dir, the command signs it without a cluster, which
    /// also restores access when no admin identity is left. A member's identity includes the CA's key.
    Issue(Issue),
    /// List certificates
    ///
    /// A certificate that was signed outside the cluster is listed once it has connected to a member.
    List {
        /// Include revoked and recently expired certificates
        #[arg(long)]
        all: bool,
    },
    /// Renew the certificate in --tls-dir, keeping its key; members and workers do this automatically
    Renew(renew::Renew),
    /// Permanently revoke certificates and close their connections
    Revoke(Revoke),
    /// Manage join tokens, with which new hosts and users obtain their certificates
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Create an identity with a join token
    ///
    /// If the command is interrupted, repeat it with the same token and directory.
    Enroll(token::Enroll),
}

#[derive(Args, Debug)]
pub struct Issue {
    /// Name of the user or program; for a member or worker, its --name
    name: String,
    /// One of viewer, operator, admin, fence, member and worker
    #[arg(long)]
    role: String,
    /// Directory for the new identity; created if missing
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Comma-separated DNS names and IP addresses of a member or worker, which clients other than sdm verify
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    host: Vec<String>,
    /// How long the certificate is valid
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    lifetime: String,
    /// Sign with the CA in this directory, which is one from `sdm cert ca` or a member's identity
    #[arg(long, value_name = "DIR")]
    ca_dir: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct Revoke {
    /// A serial number, or NAME or ROLE/NAME for all certificates that this principal has been issued so far
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    target: Option<String>,
    /// Revoke the certificate in this file, even if the cluster has never seen it
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Reason to record in the events
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Revoke even the certificate that a member uses, which disconnects that member
    #[arg(long)]
    force: bool,
}

impl CertCommand {
    /// Whether the command creates an identity without using one. `--tls-dir` may then name a missing directory.
    pub fn needs_no_identity(&self) -> bool {
        matches!(self, Self::Ca { .. } | Self::Enroll(_) | Self::Issue(Issue { ca_dir: Some(_), .. }))
    }

    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Ca { dir } => {
                Authority::create(&dir)?;
                context.printer.print(&NewCa { dir: dir.display().to_string() })
            }
            Self::Issue(issue) => issue.run(context).await,
            Self::List { all } => list(context, all).await,
            Self::Renew(renew) => renew.run(context).await,
            Self::Revoke(revoke) => revoke.run(context).await,
            Self::Token(command) => command.run(context).await,
            Self::Enroll(enroll) => enroll.run(context).await,
        }
    }
}

#[derive(Serialize)]
struct NewCa {
    dir: String,
}

impl Report for NewCa {
    fn text(&self) -> String {
        format!(
            "Created a CA in {}. Keep ca-key.pem secret: it can sign a certificate for any role.\n\
             Next, create an identity for each member, worker and user; see `sdm cert issue --help`.\n",
            self.dir
        )
    }
}

impl Issue {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let principal = Principal::new(self.role.parse()?, &self.name)?;
        let lifetime = parse_duration("--lifetime", &self.lifetime)?;
        warn_of_minutes(context.printer, "--lifetime", &self.lifetime);
        if lifetime.as_secs() == 0 {
            return Err(Failure::new(Class::Invalid, Reason::BadDuration, "--lifetime must be at least one second"));
        }
        if !self.host.is_empty() && !principal.role.is_server() {
            return Err(Failure::new(Class::Invalid, Reason::Usage, "--host applies only to members and workers"));
        }
        if let Some(ca_dir) = &self.ca_dir {
            let certificate = Authority::open(ca_dir)?.issue(&self.dir, &principal, &self.host, lifetime)?;
            return context.printer.print(&IdentityView::new(&self.dir, &certificate));
        }
        let new = NewIdentity::begin(&self.dir)?;
        let request = v1::IssueCertificateRequest {
            name: principal.name,
            role: principal.role.to_string(),
            request_pem: new.request.clone(),
            hosts: self.host,
            lifetime_seconds: lifetime.as_secs(),
        };
        let ask = async |link| services::certificates(link).issue_certificate(request.clone()).await;
        let signed = context.cluster.call(ask).await?.identity.unwrap_or_default();
        context.printer.print(&IdentityView::new(&self.dir, &new.install(&signed)?))
    }
}

async fn list(context: &Context, all: bool) -> Result<ExitCode, Failure> {
    let list = list_all(context, async |link, page| {
        services::certificates(link).list_certificates(v1::ListCertificatesRequest { page }).await
    });
    let mut list = list.await?;
    list.items.retain(|item| all || item.state == "valid");
    list.items.sort_by_key(|item| (item.name.clone(), item.role.clone(), item.expires_unix));
    context.printer.print(&list)
}

impl Report for v1::RevokeCertificateResponse {
    fn text(&self) -> String {
        let principal = |item: &v1::Certificate| format!("{}/{}", item.role, item.name);
        let line = |item: &v1::Certificate| format!("Revoked certificate {} of {}.\n", item.serial, principal(item));
        let mut text: String = self.revoked.iter().map(line).collect();
        if self.issued_until_unix > 0 {
            let until = tls::date_text(self.issued_until_unix);
            text += &format!("Every certificate of {} that was issued until {until} is refused.\n", self.principal);
            text += "Unused join tokens that it created, or that name it, are revoked.\n";
        }
        if !self.host_clients.is_empty() {
            let clients = self.host_clients.join(", ");
            text += &format!("These identities stay valid. If that host has one of them, revoke it too: {clients}\n");
        }
        if let Some(principal) = self.remaining.first().map(principal) {
            let left = plural(self.remaining.len() as u64, "valid certificate");
            text += &format!("{principal} still has {left}. To revoke all: sdm cert revoke {principal}\n");
        }
        text
    }
}

impl Revoke {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let request = v1::RevokeCertificateRequest {
            target: self.target.unwrap_or_default(),
            certificate_pem: self.file.as_deref().map(read_certificate).transpose()?.unwrap_or_default(),
            reason: self.reason.unwrap_or_default(),
            force: self.force,
        };
        let ask = async |link| services::certificates(link).revoke_certificate(request.clone()).await;
        let response = context.cluster.call(ask).await?;
        // Certificates state whole seconds, and one that this host signs next must be later. The member cannot wait
        // instead, because clients repeat a slow request at another member, which would revoke until a later time.
        if response.issued_until_unix >= tls::unix_now() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if response.revoked.is_empty() {
            let message = format!("the cluster has seen no certificate of {}", response.principal);
            context.printer.warn(&message, "check the spelling with `sdm cert list`");
        }
        context.printer.print(&response)
    }
}

/// Checks the file here, so that a private key that was named by mistake is not sent.
fn read_certificate(path: &Path) -> Result<String, Refusal> {
    let text = std::fs::File::open(path).and_then(|file| std::io::read_to_string(file.take(INPUT_BYTES_MAX)));
    let text = text.map_err(|error| {
        Refusal::new(Class::Invalid, Reason::BadCertificate, format!("cannot read {}: {error}", path.display()))
    })?;
    tls::CertificateInfo::from_pem(&text)?;
    Ok(text)
}
