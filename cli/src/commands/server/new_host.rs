//! The options and steps that `sdm init` and `sdm join` share.

use super::address;
use super::layout::Layout;
use crate::commands::server::standalone;
use crate::configuration::places;
use crate::options::GlobalOptions;
use crate::output::Failure;
use crate::output::Printer;
use crate::values::parse_name;
use crate::views::fields_text;
use clap::Args;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::Role;
use serde::Serialize;
use std::fmt::Write;
use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::net::Ipv6Addr;
use std::net::SocketAddr;
use std::net::TcpListener;
use std::path::Path;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct HostOptions {
    /// Name of this host's member and worker [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// IP address or DNS name at which other hosts reach this one [default: detected]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Port of the member
    #[arg(long, default_value = "7400", value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Port of the worker
    #[arg(long, value_name = "PORT", default_value = "7500", value_parser = clap::value_parser!(u16).range(1..))]
    worker_port: u16,
    /// Put the configuration, the identities and the data into this directory, instead of the standard places
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Directory on a local disk for the member's and the worker's data [default: /var/lib/sdm for root, otherwise
    /// ~/.local/share/sdm]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// A host that is being set up.
pub struct NewHost {
    pub name: Name,
    /// An IP address without brackets, or a DNS name.
    pub host: String,
    pub layout: Layout,
    /// The member, the worker or both.
    pub roles: Vec<Role>,
    listen: IpAddr,
    port: u16,
    worker_port: u16,
}

/// The result of a setup.
#[derive(Serialize)]
pub struct HostView {
    name: String,
    member: Option<String>,
    worker: Option<String>,
    config: PathBuf,
    data: PathBuf,
    /// The command that starts this host.
    pub start: String,
    /// Whether `sdm host prepare` can set the host up for VMs.
    #[serde(skip)]
    can_prepare: bool,
    /// What other commands need in order to find the file.
    #[serde(skip)]
    pub options: String,
}

impl HostOptions {
    /// Validates the options, and checks that the host has no setup yet. `name` and `detect` give the defaults.
    pub fn resolve(
        self,
        global: &GlobalOptions,
        roles: Vec<Role>,
        name: Option<String>,
        detect: impl FnOnce() -> Option<IpAddr>,
    ) -> Result<NewHost, Failure> {
        let layout = Layout::new(self.dir.as_deref(), global.config.as_deref(), self.data_dir.as_deref())?;
        layout.refuse_existing(&[])?;
        let name = parse_name("--name", &self.name.or(name).unwrap_or_else(address::host_name))?;
        let host = match &self.advertise {
            Some(text) => parse_host(text)?,
            None => detect().map(|address| address.to_string()).ok_or_else(|| {
                Refusal::new(Class::Invalid, Reason::AdvertiseRequired, "cannot detect this host's address")
                    .hint("pass --advertise HOST with the address or name at which the other hosts reach this one")
            })?,
        };
        // A name or a translated address says nothing about the interface.
        let listen = match host.parse::<IpAddr>() {
            Ok(address) if TcpListener::bind((address, 0)).is_ok() => address,
            Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        };
        let new = NewHost { name, host, layout, roles, listen, port: self.port, worker_port: self.worker_port };
        // Keep the first listener open, so that one port cannot serve both roles.
        let _listeners: Vec<_> = new.roles.iter().map(|role| new.try_port(*role)).collect::<Result<_, _>>()?;
        Ok(new)
    }
}

fn parse_host(text: &str) -> Result<String, Refusal> {
    let host = text.trim().trim_start_matches('[').trim_end_matches([']', '.']).to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => Ok(address.to_string()),
        Err(_) if host == "localhost" => Ok(Ipv4Addr::LOCALHOST.to_string()),
        Err(_) if rustls::pki_types::DnsName::try_from(host.as_str()).is_ok() => Ok(host),
        _ => Err(Refusal::new(Class::Invalid, Reason::BadAddress, format!("--advertise: {text:?} is not a host"))
            .hint("give one IP address or DNS name, without a port; --port and --worker-port choose the ports")),
    }
}

/// Quotes a path for a shell, if it needs that.
pub fn shell_word(path: &Path) -> String {
    sdm_proto::text::shell_word(&path.to_string_lossy())
}

impl NewHost {
    fn listen_address(&self, role: Role) -> SocketAddr {
        (self.listen, if role == Role::Member { self.port } else { self.worker_port }).into()
    }

    /// The address at which other hosts reach the member or the worker.
    pub fn address(&self, role: Role) -> String {
        let port = self.listen_address(role).port();
        if self.host.contains(':') { format!("[{}]:{port}", self.host) } else { format!("{}:{port}", self.host) }
    }

    fn try_port(&self, role: Role) -> Result<TcpListener, Refusal> {
        let address = self.listen_address(role);
        TcpListener::bind(address).map_err(|error| {
            Refusal::new(Class::Precondition, Reason::CannotListen, format!("the {role} cannot use {address}: {error}"))
                .hint("stop any sdm that already runs on this host, or choose ports with --port and --worker-port")
        })
    }

    /// Writes the configuration. Commands use `identity`, and contact this host's member and then `members`.
    /// `member_flags` are the keys of the member's section that are true.
    pub fn complete(
        &self,
        identity: Option<Role>,
        members: &[String],
        member_flags: &[&str],
    ) -> Result<HostView, Failure> {
        let layout = &self.layout;
        let address = |role| self.roles.contains(&role).then(|| self.address(role));
        let endpoints =
            toml::Value::from(address(Role::Member).into_iter().chain(members.to_vec()).collect::<Vec<_>>());
        let mut text = format!(
            "# After a change, run `sdm config check` and restart sdm. `sdm config show` lists all keys.\n\n\
             # Commands contact these members in this order, and then those that the worker has learned of.\nendpoints = {endpoints}\n"
        );
        if let Some(role) = identity {
            let comment = if role == Role::Admin { "" } else { " A member's identity can only read." };
            let directory = layout.quoted(&layout.identity(role));
            _ = writeln!(text, "# The identity of commands.{comment}\ntls_dir = {directory}");
        }
        for &role in &self.roles {
            let name = &self.name;
            let listen = self.listen_address(role);
            _ = writeln!(text, "\n[{role}]\nname = \"{name}\"\nlisten = \"{listen}\"");
            if self.listen.is_unspecified() {
                _ = writeln!(text, "advertise = \"{}\"", self.address(role));
            }
            let [data_dir, tls_dir] = [layout.data_dir(role), layout.identity(role)].map(|path| layout.quoted(&path));
            _ = writeln!(text, "data_dir = {data_dir}\ntls_dir = {tls_dir}");
            if role == Role::Worker {
                _ = writeln!(text, "coordinators = {endpoints}");
                text += "# Restricts the worker to these paths.\n# reach = [\"/mnt\", \"/srv\"]\n";
                text += "# The copies to run at once. Each takes up to 128 MiB of memory.\n";
                _ = writeln!(text, "# max_jobs = {}", sdm_proto::limits::JOB_SLOTS_DEFAULT);
            } else {
                text.extend(member_flags.iter().map(|flag| format!("{flag} = true\n")));
                text += "# Serves the status page and the metrics.\n# http_listen = \"127.0.0.1:7480\"\n";
            }
        }
        layout.complete(&self.roles, &text)?;
        let is_default = Some(&layout.file) == places::default_file().as_ref();
        let options = if is_default { String::new() } else { format!(" --config {}", shell_word(&layout.file)) };
        let start = match layout.service {
            // The service may still be running the single-node cluster.
            Some(_) if layout.data.join(standalone::DIRECTORY_NAME).exists() => {
                "systemctl enable sdm && systemctl restart sdm".to_owned()
            }
            Some(_) => "systemctl enable --now sdm".to_owned(),
            None => format!("sdm serve{options}"),
        };
        let member = address(Role::Member);
        let worker = address(Role::Worker);
        let config = layout.file.clone();
        let data = layout.data.clone();
        let can_prepare = layout.service.is_some() && worker.is_some();
        Ok(HostView { name: self.name.to_string(), member, worker, config, data, start, can_prepare, options })
    }

    /// From now on, `sdm serve` and all commands use the new configuration.
    pub fn warn_of_standalone(&self, printer: Printer) {
        let candidates = [Some(self.layout.data.join(standalone::DIRECTORY_NAME)), standalone::directory()];
        let is_replaced = Some(&self.layout.file) == places::default_file().as_ref();
        let Some(found) = candidates.into_iter().flatten().find(|path| is_replaced && path.exists()) else { return };
        let home = shell_word(found.ancestors().nth(2).unwrap_or(&found));
        printer.warn(
            &format!(
                "the single-node cluster in {} is kept, but its disks are not in the new cluster",
                found.display()
            ),
            &format!(
                "to export them, run `XDG_DATA_HOME={home} sdm serve --config none` as the owner of that directory, \
                 and pass --config none to commands"
            ),
        );
    }
}

impl HostView {
    /// The indented command that starts this host.
    pub fn start_text(&self) -> String {
        if self.can_prepare {
            return format!("  sdm host prepare\n\nA host without VMs needs only: {}", self.start);
        }
        format!("  {}", self.start)
    }

    pub fn text(&self) -> String {
        let fields = [
            ("name", Some(self.name.clone())),
            ("member", self.member.clone()),
            ("worker", self.worker.clone()),
            ("configuration", Some(self.config.display().to_string())),
            ("data", Some(self.data.display().to_string())),
        ];
        let fields: Vec<_> = fields.into_iter().filter_map(|(label, value)| Some((label, value?))).collect();
        fields_text(&fields).lines().map(|line| format!("  {line}\n")).collect()
    }
}
