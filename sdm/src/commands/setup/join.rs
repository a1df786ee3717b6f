//! `sdm join`: exchanges a join token for this host's identities, and configures the host.

use crate::commands::coordinator::prepare_first_start;
use sdm_cli::commands::cert::read_token;
use sdm_cli::commands::server::address;
use sdm_cli::commands::server::args::JoinCommand;
use sdm_cli::commands::server::new_host::HostView;
use sdm_cli::commands::server::new_host::NewHost;
use sdm_cli::commands::server::new_host::shell_word;
use sdm_cli::context::InFlight;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Printer;
use sdm_cli::output::Report;
use sdm_cli::shutdown::Shutdown;
use sdm_coordinator::FirstStart;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Serialize)]
struct Joined {
    #[serde(flatten)]
    host: HostView,
    /// The members that the token lists.
    endpoints: Vec<String>,
    /// Null if the host has none.
    admin_identity: Option<PathBuf>,
    #[serde(skip)]
    can_read: bool,
    #[serde(skip)]
    admin_directory: PathBuf,
}

impl Report for Joined {
    fn text(&self) -> String {
        let HostView { options, .. } = &self.host;
        let start = self.host.start_text();
        let text = format!(
            "This host has its certificates and its configuration.\n{}\nStart it to complete the join:\n\n{start}\n",
            self.host.text()
        );
        if self.admin_identity.is_some() {
            return text;
        }
        let access = if self.can_read {
            format!("Here, `sdm status{options}` and other commands that only read will work. To make changes too")
        } else {
            "Commands on this host have no identity. To give them one".to_owned()
        };
        format!(
            "{text}\n{access}:\n  \
             1. On a host with an admin identity, run: sdm cert token create --role admin --name NAME\n  \
             2. Here, run: sdm cert enroll TOKEN --dir {}\n  \
             3. In the configuration, before the first section, set: tls_dir = \"tls/admin\"\n",
            shell_word(&self.admin_directory)
        )
    }
}

pub async fn run(command: JoinCommand, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
    tokio::select! {
        result = join(command, global) => result,
        () = shutdown.requested() => Err(InFlight::default().interrupted()),
    }
}

async fn join(command: JoinCommand, global: &GlobalOptions) -> Result<ExitCode, Failure> {
    let token = read_token(command.token).await?;
    if let Some(role) = token.roles.iter().find(|role| !role.is_server()) {
        let message = format!("this token is for a user with the role {role}, not for a host");
        let hint = "use it with `sdm cert enroll TOKEN --dir DIR`";
        return Err(Refusal::new(Class::Invalid, Reason::BadJoinToken, message).hint(hint).into());
    }
    let detect = || address::facing(&token.endpoints);
    let host = command.host.resolve(global, token.roles.clone(), token.name.clone(), detect)?;
    let layout = &host.layout;
    let has_member = host.roles.contains(&Role::Member);
    // Do the local steps first, so that a failure does not use up the token. They can all be repeated.
    layout.create_directories(&host.roles)?;
    if has_member && let Some(via) = token.endpoints.first() {
        let first_start = FirstStart::Join { via: via.clone(), stay_learner: command.learner };
        prepare_first_start(&layout.data_dir(Role::Member), first_start).await?;
    }
    let identities: Vec<_> = host.roles.iter().map(|role| (*role, layout.identity(*role))).collect();
    let hosts = std::slice::from_ref(&host.host);
    tls::enroll(&token, host.name.as_str(), hosts, &identities).await.map_err(with_start_hint)?;
    let mut member_flags = Vec::new();
    member_flags.extend(command.learner.then_some("learner"));
    member_flags.extend(token.is_witness.then_some("witness"));
    // The keys are kept, and with the same keys the token can be used again.
    let admin_directory = layout.identity(Role::Admin);
    // An identity that is there already may be of another cluster.
    let is_free = !admin_directory.join("cert.pem").exists();
    let gets_admin = has_member && !token.is_witness && !token.declines_admin && is_free;
    let identity = if gets_admin { Some(Role::Admin) } else { has_member.then_some(Role::Member) };
    let issued = if gets_admin { issue_admin(&host) } else { Ok(()) };
    let completed = issued.and_then(|()| host.complete(identity, &token.endpoints, &member_flags));
    let undo = |_: &Failure| {
        for dir in identities.iter().map(|(_, dir)| dir).chain(gets_admin.then_some(&admin_directory)) {
            _ = std::fs::remove_file(dir.join("cert.pem"));
        }
    };
    let view = completed.inspect_err(undo)?;
    let printer = Printer::new(global.output);
    let admin_identity = gets_admin.then(|| admin_directory.clone());
    host.warn_of_standalone(printer);
    printer.print(&Joined {
        host: view,
        endpoints: token.endpoints,
        admin_identity,
        can_read: has_member,
        admin_directory,
    })
}

/// A member has the CA's key, so it needs no further token. The cluster records the certificate at its first use.
fn issue_admin(host: &NewHost) -> Result<(), Failure> {
    let authority = Authority::open(&host.layout.identity(Role::Member))?;
    let principal = Principal::new(Role::Admin, host.name.as_str())?;
    authority.issue(&host.layout.identity(Role::Admin), &principal, &[], tls::LIFETIME_DEFAULT)?;
    Ok(())
}

fn with_start_hint(refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::Unreachable {
        return refusal;
    }
    refusal.hint(
        "start the first host with the command that `sdm init` printed, check its firewall, and repeat this command",
    )
}
