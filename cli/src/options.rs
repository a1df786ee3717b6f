//! The global options, and the help text that lists the exit codes.

use crate::configuration::Configuration;
use crate::configuration::Section;
use crate::context::Context;
use crate::output::EXIT_CODES;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::output::Printer;
use crate::shutdown::Shutdown;
use crate::values::parse_addresses;
use crate::values::parse_cluster_id;
use crate::values::parse_duration;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::TcpTransport;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::tls::Tls;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// The permission bits for group and others.
const GROUP_AND_OTHERS: u32 = 0o077;

/// The help lists groups of options in the order of their first option, and a deferred command has the global ones first.
pub(crate) trait HelpOrder {
    fn global_options_last(self) -> Self;
}

impl HelpOrder for clap::Command {
    fn global_options_last(mut self) -> Self {
        let global = self.get_arguments().filter(|argument| argument.is_global_set());
        let ids: Vec<clap::Id> = global.map(|argument| argument.get_id().clone()).collect();
        for id in ids {
            // This moves the option to the end.
            self = self.mut_arg(id, |argument| argument);
        }
        self
    }
}

/// Options that are accepted before or after the subcommand.
#[derive(clap::Args, Debug, Clone)]
pub struct GlobalOptions {
    /// Configuration file, or none [default: /etc/sdm/sdm.toml for root, otherwise ~/.config/sdm/sdm.toml]
    #[arg(long, global = true, env = "SDM_CONFIG", value_name = "FILE", help_heading = "Global options")]
    pub config: Option<PathBuf>,
    /// What `--config` or the default file contains. The other fields already include its values.
    #[arg(skip)]
    pub configuration: Configuration,
    /// Comma-separated HOST[:PORT] addresses of one or more cluster members [default: 127.0.0.1:7400]
    #[arg(
        long,
        global = true,
        env = "SDM_ENDPOINTS",
        value_delimiter = ',',
        value_name = "ADDR,...",
        help_heading = "Global options"
    )]
    pub endpoints: Vec<String>,
    /// Use only endpoints of the cluster with this id [default: worker.readmit of the configuration file]
    #[arg(long, global = true, env = "SDM_CLUSTER_ID", value_name = "ID", help_heading = "Global options")]
    pub cluster_id: Option<String>,
    /// Output format: table, json (one object with all fields) or jsonl (one line per item)
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        ignore_case = true,
        hide_possible_values = true,
        default_value = "table",
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: Format,
    /// Also print ids, digests, all columns of tables, and each step
    #[arg(short, long, global = true, help_heading = "Global options")]
    pub verbose: bool,
    /// Directory with the TLS identity to use: ca.pem, cert.pem and key.pem
    #[arg(long, global = true, env = "SDM_TLS_DIR", value_name = "DIR", help_heading = "Global options")]
    pub tls_dir: Option<PathBuf>,
    /// File that contains the cluster secret
    #[arg(long, global = true, env = "SDM_SECRET_FILE", value_name = "FILE", help_heading = "Global options")]
    pub secret_file: Option<PathBuf>,
    /// Stop waiting after this time, such as 30s or 5m; an operation that has started continues
    #[arg(long, global = true, value_name = "DURATION", help_heading = "Global options")]
    pub timeout: Option<String>,
    /// Answer a read-only command from one member's own state, which needs no quorum and may be out of date
    #[arg(long, global = true, help_heading = "Global options")]
    pub stale: bool,
    /// Format of log lines on stderr: text or json; RUST_LOG sets the level
    #[arg(
        long,
        global = true,
        value_enum,
        ignore_case = true,
        hide_possible_values = true,
        default_value = "text",
        env = crate::logging::FORMAT_VARIABLE,
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub log_format: crate::logging::LogFormat,
}

impl GlobalOptions {
    /// Reads the cluster secret, if a file was given.
    pub fn secret(&self) -> Result<ClusterSecret, Failure> {
        let Some(path) = &self.secret_file else { return Ok(ClusterSecret::default()) };
        ClusterSecret::from_file(path).map_err(|error| {
            Refusal::new(Class::Invalid, Reason::BadSecretFile, error.to_string())
                .hint(
                    "a secret file needs at least 16 random bytes; create one with: head -c 32 /dev/urandom | \
                    base64 > FILE",
                )
                .into()
        })
    }

    /// Returns TLS if an identity was given, and otherwise plain TCP.
    pub fn transport(&self) -> Result<Arc<dyn Transport>, Failure> {
        let Some(dir) = &self.tls_dir else { return Ok(Arc::new(TcpTransport)) };
        Ok(Tls::open(dir)?.transport(&self.secret()?))
    }

    /// Returns the warnings about the secret file, each with a hint.
    fn secret_warnings(&self) -> Vec<(String, String)> {
        let Some(path) = &self.secret_file else { return Vec::new() };
        let Ok(metadata) = std::fs::metadata(path) else { return Vec::new() };
        let mut warnings = Vec::new();
        let file = shell_word(&path.to_string_lossy());
        if metadata.permissions().mode() & GROUP_AND_OTHERS != 0 {
            let warning = format!("secret file {file} is accessible to its group or to all users");
            warnings.push((warning, format!("restrict it: chmod 600 {file}")));
        }
        // A pipe cannot be read twice.
        if metadata.is_file() && self.secret().is_ok_and(|secret| secret.is_utf16()) {
            let warning = format!("secret file {file} is UTF-16 text, so it differs from the same secret in UTF-8");
            warnings.push((
                warning,
                format!("if the cluster refuses it, convert it: iconv -f UTF-16 -t UTF-8 {file} > NEW_FILE"),
            ));
        }
        warnings
    }

    /// Prints those warnings, for client commands.
    pub fn warn_of_secret(&self, printer: &Printer) {
        for (warning, hint) in self.secret_warnings() {
            printer.warn(&warning, &hint);
        }
    }

    /// Logs those warnings, for members and workers.
    pub fn log_secret_warning(&self) {
        for (warning, hint) in self.secret_warnings() {
            tracing::warn!("{warning}; {hint}");
        }
    }

    /// Parses `--timeout`.
    pub fn timeout(&self) -> Result<Option<Duration>, Failure> {
        let timeout = self.timeout.as_deref().map(|text| parse_duration("--timeout", text)).transpose();
        timeout.map_err(|refusal| self.configuration.locate(Section::Global, refusal.into()))
    }

    fn addresses(&self) -> Result<Vec<String>, Failure> {
        // An empty value is refused below. It is probably an unset shell variable, and falling back to the default
        // could reach the wrong cluster.
        if self.endpoints.is_empty() {
            return Ok(vec![DEFAULT_ENDPOINT.to_owned()]);
        }
        let mut addresses = parse_addresses("--endpoints", &self.endpoints)?;
        // TLS keeps out another cluster that has got an old address. After a restore, `worker.readmit` does.
        for known in self.configuration.known_members().into_iter().filter(|_| self.tls_dir.is_some()) {
            if !addresses.contains(&known) && parse_addresses("--endpoints", std::slice::from_ref(&known)).is_ok() {
                addresses.push(known);
            }
        }
        Ok(addresses)
    }

    /// Builds the context of a client command.
    pub fn context(&self, shutdown: Shutdown) -> Result<Context, Failure> {
        self.new_context(shutdown).map_err(|failure| self.configuration.locate(Section::Global, failure))
    }

    fn new_context(&self, shutdown: Shutdown) -> Result<Context, Failure> {
        let printer = Printer::new(self.output);
        let mut context = Context::new(&self.addresses()?, self.secret()?, self.transport()?, printer, shutdown)?;
        context.qemu_backports = self.configuration.qemu_backports();
        context.own_worker = self.configuration.get("worker.name").map(|name| name.text());
        context.configuration_file.clone_from(&self.configuration.file);
        // After a restore, the file may still list members of the old cluster.
        let readmitted = || Some(("worker.readmit", self.configuration.get("worker.readmit")?.text()));
        if let Some((option, id)) = self.cluster_id.clone().map(|id| ("--cluster-id", id)).or_else(readmitted) {
            context.cluster.pin_cluster_id(&parse_cluster_id(option, &id)?.to_string());
        }
        Ok(if self.stale { context.with_stale_reads() } else { context })
    }
}

/// The exit codes as shown in the help and by `sdm exit-codes`.
pub fn exit_codes_text() -> String {
    let line = |(_, number, meaning): &(ExitCode, u8, &str)| format!("  {number:>3}  {meaning}\n");
    format!(
        "Exit codes:\n{}\nA refused or aborted operation exits with the code that matches its cause.",
        EXIT_CODES.iter().map(line).collect::<String>()
    )
}
