//! `sdm cert token` and `sdm cert enroll`: create and use join tokens.

use super::INPUT_BYTES_MAX;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::age_text;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::views::IdentityView;
use crate::views::Shown;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::JoinToken;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::io::Read;
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum TokenCommand {
    /// Create a single-use join token
    ///
    /// The token contains a secret, the members' addresses and the fingerprint of the CA. A token for a member also
    /// grants the CA's key, unless it is for a witness, so treat it like an admin's identity.
    Create(Create),
    /// List join tokens, without their secrets
    List,
    /// Make a join token unusable
    Revoke {
        /// The token's id, or the token itself
        id: String,
    },
}

#[derive(Args, Debug)]
pub struct Create {
    /// The role to grant: viewer, operator, admin, fence, member or worker; a host that runs both needs member,worker
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',', default_value = "member,worker")]
    role: Vec<String>,
    /// For a witness: a host with only a member, which prefers not to lead and does not get the CA's key
    #[arg(long, conflicts_with = "role")]
    witness: bool,
    /// Give the commands on the new member's host no admin identity, so that they can only read
    #[arg(long)]
    no_admin: bool,
    /// The only name that may use the token; required for all roles but member and worker
    #[arg(long)]
    name: Option<String>,
    /// How long the token is valid, up to 30d
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    ttl: String,
}

#[derive(Serialize)]
struct NewToken {
    token: String,
    #[serde(flatten)]
    record: v1::JoinToken,
}

impl Report for NewToken {
    fn text(&self) -> String {
        let (v1::JoinToken { id, roles, remaining_ms, .. }, token) = (&self.record, &self.token);
        let is_host = roles.iter().all(|role| role.parse().is_ok_and(Role::is_server));
        let command = if is_host { format!("sdm join {token}") } else { format!("sdm cert enroll {token} --dir DIR") };
        format!(
            "Created join token {id} ({}). It can be used once, within {}. On the new host, run:\n\n  {command}\n",
            if self.record.witness { "witness".to_owned() } else { roles.join(" and ") },
            age_text(remaining_ms.next_multiple_of(1000)),
        )
    }
}

impl TokenCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(Create { role, witness, no_admin, name, ttl }) => {
                let roles = if witness { vec![Role::Member.to_string()] } else { role };
                // The API reads 0 as the default.
                let ttl_ms = milliseconds(parse_duration("--ttl", &ttl)?).max(1);
                let request = v1::CreateJoinTokenRequest { roles, name: name.unwrap_or_default(), ttl_ms, witness };
                let ask = async |link| services::certificates(link).create_join_token(request.clone()).await;
                let v1::CreateJoinTokenResponse { token, record } = context.cluster.call(ask).await?;
                let record = record.unwrap_or_default();
                // An older member ignores the request for a witness, and its token would grant the CA's key.
                if witness && !record.witness {
                    let message = "the member that answered is too old to create a token for a witness";
                    return Err(Refusal::new(Class::Precondition, Reason::FeatureLevel, message)
                        .hint(format!(
                            "upgrade all members; the token is not shown: sdm cert token revoke {}",
                            record.id
                        ))
                        .into());
                }
                let mut token: JoinToken = token.parse()?;
                token.declines_admin = no_admin;
                context.printer.print(&NewToken { token: token.encode(), record })
            }
            Self::List => {
                let list = list_all(context, async |link, page| {
                    services::certificates(link).list_join_tokens(v1::ListJoinTokensRequest { page }).await
                });
                context.printer.print(&list.await?)
            }
            Self::Revoke { id } => {
                let request = v1::RevokeJoinTokenRequest { id };
                let ask = async |link| services::certificates(link).revoke_join_token(request.clone()).await;
                let record = context.cluster.call(ask).await?.record.unwrap_or_default();
                context.printer.print(&Shown(record))
            }
        }
    }
}

#[derive(Args, Debug)]
pub struct Enroll {
    /// The join token, or - to read it from stdin
    token: String,
    /// Directory for the new identity; a token for both roles creates DIR/member and DIR/worker
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the member or worker [default: the name in the token]
    #[arg(long)]
    name: Option<String>,
    /// Comma-separated DNS names and IP addresses of a member or worker, which clients other than sdm verify
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    host: Vec<String>,
}

#[derive(Serialize)]
struct Enrolled {
    identities: Vec<IdentityView>,
    /// The members' addresses, from the token.
    endpoints: Vec<String>,
}

impl Report for Enrolled {
    fn text(&self) -> String {
        let identities: String = self.identities.iter().map(Report::text).collect();
        format!("{identities}The members are at {}.\n", self.endpoints.join(","))
    }
}

impl Enroll {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let token = read_token(self.token).await?;
        let name = self.name.or_else(|| token.name.clone()).ok_or_else(|| {
            Refusal::new(Class::Invalid, Reason::Usage, "this join token does not contain a name")
                .hint("pass the name of the new member or worker with --name")
        })?;
        let dir_of =
            |role: &Role| if token.roles.len() > 1 { self.dir.join(role.to_string()) } else { self.dir.clone() };
        let directories: Vec<_> = token.roles.iter().map(|role| (*role, dir_of(role))).collect();
        let certificates = tls::enroll(&token, &name, &self.host, &directories).await?;
        let identities = directories.iter().zip(&certificates).map(|((_, dir), new)| IdentityView::new(dir, new));
        context.printer.print(&Enrolled { identities: identities.collect(), endpoints: token.endpoints })
    }
}

/// Parses a token, or reads it from stdin for `-`.
pub async fn read_token(argument: String) -> Result<JoinToken, Refusal> {
    let text = if argument == "-" { read_stdin().await } else { argument };
    text.parse()
}

/// Reads on another thread, so that Ctrl-C works. Unreadable input is then refused as a token.
async fn read_stdin() -> String {
    let read = tokio::task::spawn_blocking(|| std::io::read_to_string(std::io::stdin().take(INPUT_BYTES_MAX)));
    read.await.ok().and_then(Result::ok).unwrap_or_default()
}
