//! `sdm init`: sets up the first host of a new cluster, and prints join tokens for the others.

use crate::commands::coordinator::prepare_first_start;
use sdm_cli::commands::server::address;
use sdm_cli::commands::server::args::InitCommand;
use sdm_cli::commands::server::new_host::HostView;
use sdm_cli::commands::server::new_host::NewHost;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Printer;
use sdm_cli::output::Report;
use sdm_coordinator::FirstStart;
use sdm_proto::tls::Authority;
use sdm_proto::tls::JoinToken;
use sdm_proto::tls::LIFETIME_DEFAULT;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_state::tables::cluster::certificates::Grant;
use serde::Serialize;
use std::path::PathBuf;

const IDENTITIES: [Role; 3] = [Role::Member, Role::Worker, Role::Admin];

#[derive(Serialize)]
struct Initialized {
    #[serde(flatten)]
    host: HostView,
    admin_identity: PathBuf,
    tokens: Vec<String>,
}

impl Report for Initialized {
    fn text(&self) -> String {
        let HostView { options, .. } = &self.host;
        let start = self.host.start_text();
        let mut text = format!(
            "Created a CA, an admin identity and the first host of a new cluster.\n{}\nStart this host first:\n\n{start}\n\n",
            self.host.text()
        );
        if !self.tokens.is_empty() {
            text += "Then run one of these lines on each other host. A token works once, for a day from that start.\n\
                     Keep the tokens secret: each grants full control of the cluster.\n\n";
            text.extend(self.tokens.iter().map(|token| format!("  sdm join {token}\n\n")));
        }
        let status = "sdm status";
        let create = "sdm cert token create";
        text + &format!("Check the cluster:  {status}{options}\nCreate more tokens: {create}{options}\n")
    }
}

pub async fn run(command: InitCommand, global: &GlobalOptions) -> Result<ExitCode, Failure> {
    let host = command.host.resolve(global, vec![Role::Member, Role::Worker], None, address::primary)?;
    let identities = IDENTITIES.map(|role| host.layout.identity(role));
    // A key alone is the remainder of a failed join.
    let files = identities.iter().flat_map(|dir| ["ca.pem", "ca-key.pem", "cert.pem"].map(|file| dir.join(file)));
    let files: Vec<PathBuf> = files.collect();
    host.layout.refuse_existing(&files)?;
    // No other host knows the CA yet, and it would block the next try.
    let remove_files = |_: &Failure| {
        for file in &files {
            _ = std::fs::remove_file(file);
        }
    };
    let initialized = create(&host, command.tokens, command.no_admin_tokens).await.inspect_err(remove_files)?;
    let printer = Printer::new(global.output);
    host.warn_of_standalone(printer);
    printer.print(&initialized)
}

async fn create(host: &NewHost, tokens: u8, declines_admin: bool) -> Result<Initialized, Failure> {
    let layout = &host.layout;
    layout.create_directories(&host.roles)?;
    let authority = Authority::create(&layout.identity(Role::Member))?;
    let hosts = std::slice::from_ref(&host.host);
    let mut certificates = Vec::new();
    for role in IDENTITIES {
        let principal = Principal::new(role, if role == Role::Admin { "admin" } else { host.name.as_str() })?;
        certificates.push(authority.issue(&layout.identity(role), &principal, hosts, LIFETIME_DEFAULT)?);
    }
    let token = |_| JoinToken::new(authority.fingerprint(), vec![host.address(Role::Member)], host.roles.clone(), None);
    let mut tokens = (0..tokens).map(token).collect::<Result<Vec<_>, _>>()?;
    for token in &mut tokens {
        token.declines_admin = declines_admin;
    }
    let grant =
        |token: &JoinToken| Grant { hash: token.hash(), roles: token.roles.clone(), name: None, is_witness: false };
    let join_tokens = tokens.iter().map(grant).collect();
    prepare_first_start(&layout.data_dir(Role::Member), FirstStart::Bootstrap { certificates, join_tokens }).await?;
    Ok(Initialized {
        host: host.complete(Some(Role::Admin), &[], &[])?,
        admin_identity: layout.identity(Role::Admin),
        tokens: tokens.iter().map(JoinToken::encode).collect(),
    })
}
