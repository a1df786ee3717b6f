//! `sdm backup verify` and `sdm backup restore`, which need only the backup file and no cluster.

use sdm_cli::commands::common::data_dir::data_dir_error_class;
use sdm_cli::commands::store::RestoreBackup;
use sdm_cli::commands::store::VerifyBackup;
use sdm_cli::context::Begun;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::output::Report;
use sdm_cli::output::bytes_text;
use sdm_cli::output::plural;
use sdm_cli::output::utc_text;
use sdm_cli::values::parse_address;
use sdm_cli::values::parse_name;
use sdm_proto::human::hex;
use sdm_proto::ids::ClusterId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::tls::Role;
use sdm_raft_store::backup::Backup;
use sdm_raft_store::backup::BackupError;
use sdm_raft_store::backup::BackupHeader;
use sdm_raft_store::backup::RestoreError;
use sdm_raft_store::backup::RestorePlan;
use sdm_raft_store::backup::Unconfirmed;
use sdm_raft_store::backup::check_backup;
use sdm_raft_store::backup::restore_backup;
use sdm_raft_store::offline::table_counts;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

#[derive(Serialize)]
struct VerifiedBackup {
    file: String,
    cluster_id: String,
    pool_id: String,
    epoch: u64,
    /// Index of the last log entry in the backup.
    index: u64,
    feature_level: u32,
    state_hash: String,
    bytes: u64,
    blake3: String,
    created: String,
    member: String,
    sdm_version: String,
    /// The members at the time of the backup.
    members: Vec<String>,
    /// Row count of each table.
    tables: BTreeMap<&'static str, u64>,
    /// Null if a quorum confirmed the backup.
    unconfirmed: Option<Unconfirmed>,
}

impl Report for VerifiedBackup {
    fn text(&self) -> String {
        let tables = self.tables.iter().map(|(table, rows)| format!("  {table:<14}{rows:>10}\n")).collect::<String>();
        format!(
            "{} is valid: {}\ncluster {}  pool {}  epoch {}\nup to entry {}  feature level {}\nwritten {} by member {} \
             (sdm {})\nmembers at that time: {}\nstate {}\nblake3 {}\n{tables}",
            self.file,
            bytes_text(self.bytes),
            self.cluster_id,
            self.pool_id,
            self.epoch,
            self.index,
            self.feature_level,
            self.created,
            self.member,
            self.sdm_version,
            self.members.join(", "),
            self.state_hash,
            self.blake3,
        )
    }
}

#[derive(Serialize)]
struct RestoredCluster {
    data_dir: String,
    name: String,
    address: String,
    cluster_id: String,
    pool_id: String,
    epoch: u64,
    /// Index of the last log entry in the backup.
    index: u64,
    backup_cluster_id: String,
    suspended: bool,
    #[serde(skip)]
    has_tls: bool,
}

impl Report for RestoredCluster {
    fn text(&self) -> String {
        let Self { data_dir, name, address, cluster_id, index, backup_cluster_id, epoch, .. } = self;
        let data_dir = shell_word(data_dir);
        let address = shell_word(address);
        let (member, admin) =
            if self.has_tls { (" --tls-dir MEMBER_IDENTITY_DIR", " --tls-dir ADMIN_IDENTITY_DIR") } else { ("", "") };
        let secret = if self.has_tls { "" } else { "if the cluster has a secret, give each command --secret-file\n" };
        format!(
            "{data_dir} now holds member {name} of the new cluster {cluster_id} (epoch {epoch}), restored from cluster \
             {backup_cluster_id} up to entry {index}. The cluster is suspended.\n\
             next (keep all members and workers of the old cluster stopped; see docs/procedures/cluster-lost.md)\n\
             on hosts with a configuration file, which `sdm init` and `sdm join` write:\n  \
             here, make {data_dir} the data_dir in the section [member]\n  \
             with the Debian package, run: chown -R sdm: {data_dir}\n  \
             on each host, set readmit = \"{cluster_id}\" in the section [worker]\n  \
             on each other member's host, rename the member's old data_dir, and set join = \"{join}\" in [member]\n  \
             start the service here, and then on the other hosts\n\
             or on hosts without one:\n  \
             {start}{member}\n  \
             on each host, start the worker as usual, with --coordinators {address} --readmit {cluster_id}\n\
             then:\n  \
             {reconcile} --dry-run{admin}\n  \
             {reconcile}{admin}\n  \
             {reconcile} --release{admin}\n{secret}",
            join = self.address,
            start = format_args!("sdm coordinator --data-dir {data_dir} --name {name} --listen {address}"),
            reconcile = format_args!("sdm --endpoints {address} backup reconcile"),
        )
    }
}

/// Reads and verifies a whole backup file.
pub(super) async fn checked(file: PathBuf) -> Result<Backup, Failure> {
    let reading = file.clone();
    match tokio::task::spawn_blocking(move || check_backup(&reading)).await {
        Ok(checked) => checked.map_err(|error| unusable(&file, &error)),
        Err(panic) => Err(Failure::new(Class::Internal, Reason::Defect, format!("reading the backup failed: {panic}"))),
    }
}

/// Tells the operator what a backup without a quorum holds and what it may lack.
pub(super) fn warn_if_unconfirmed(context: &Context, header: &BackupHeader) {
    let Some(Unconfirmed { committed_index, entries, term, held_garbage }) = header.unconfirmed else { return };
    let BackupHeader { member, index, .. } = header;
    let mut message = format!(
        "no quorum confirmed this backup: it holds the whole log of member {member}, up to entry {index} (term \
         {term}), and lacks any newer change that only other members received"
    );
    if entries > 0 {
        message += &format!(
            "; the entries after {committed_index} are included because clients may have seen them succeed, but the \
             member does not know whether they were committed"
        );
    }
    if held_garbage > 0 {
        message += &format!(
            "; for that reason it puts a hold on {}, which `sdm gc list` shows",
            plural(held_garbage, "garbage item")
        );
    }
    context.printer.warn(&message, "after the restore, `sdm backup reconcile` finds newer disks on the storage");
}

fn unusable(file: &Path, error: &BackupError) -> Failure {
    let message = format!("{}: {error}", file.display());
    let (class, reason, hint) = match error {
        BackupError::Foreign => (Class::Invalid, Reason::NotABackup, "pass a file written by `sdm backup create`"),
        BackupError::Newer(_) => {
            (Class::Unsupported, Reason::BackupNewer, "use the version of sdm that wrote the backup, or a newer one")
        }
        BackupError::Truncated(_) | BackupError::Damaged(_) => (
            Class::Aborted,
            Reason::BackupDamaged,
            "nothing was changed; use another copy of this backup, or an earlier backup",
        ),
        BackupError::Io(source) => match source.kind() {
            io::ErrorKind::NotFound => (Class::NotFound, Reason::FileNotFound, "check the path"),
            io::ErrorKind::PermissionDenied => {
                (Class::Denied, Reason::FileNotReadable, "check the file's owner and permissions")
            }
            _ => (Class::Precondition, Reason::FileNotReadable, "check the file and its disk"),
        },
    };
    Refusal::new(class, reason, message).hint(hint).into()
}

pub(super) async fn verify(command: VerifyBackup, context: &Context) -> Result<ExitCode, Failure> {
    let backup = checked(command.file.clone()).await?;
    let header = backup.header;
    warn_if_unconfirmed(context, &header);
    context.printer.print(&VerifiedBackup {
        file: command.file.display().to_string(),
        cluster_id: header.cluster_id.to_string(),
        pool_id: header.pool_id.to_string(),
        epoch: header.epoch,
        index: header.index,
        feature_level: header.feature_level,
        state_hash: header.state_hash,
        bytes: backup.bytes,
        blake3: hex(&backup.blake3),
        created: utc_text(header.created_unix_ms),
        member: header.member,
        sdm_version: header.sdm_version,
        members: backup.members,
        tables: table_counts(&backup.state),
        unconfirmed: header.unconfirmed,
    })
}

pub(super) async fn restore(command: RestoreBackup, context: &Context) -> Result<ExitCode, Failure> {
    let named = command.name.as_deref().map(|name| parse_name("--name", name)).transpose()?;
    let advertised = command.advertise.as_deref().map(|address| reachable("--advertise", address)).transpose()?;
    let backup = checked(command.file.clone()).await?;
    let writer = backup.state.members.values().find(|member| member.name.as_str() == backup.header.member);
    let name = named.or_else(|| writer.map(|writer| writer.name.clone())).ok_or_else(|| unknown_writer("--name"))?;
    let address = match advertised {
        Some(address) => address,
        None => writer.map(|writer| writer.address.clone()).ok_or_else(|| unknown_writer("--advertise"))?,
    };
    warn_if_unconfirmed(context, &backup.header);
    let backup_cluster_id = backup.header.cluster_id.to_string();
    let has_tls = backup.state.certificates.values().any(|row| row.facts.principal.role == Role::Member);
    let plan = RestorePlan {
        cluster_id: ClusterId::from_uuid(random_uuid()),
        incarnation: random_uuid(),
        name: name.clone(),
        address: address.clone(),
        sdm_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    context.in_flight.set(Begun::Directory(command.data_dir.display().to_string()));
    let restored = restore_backup(backup, &command.data_dir, plan).await.map_err(|error| not_restored(&error))?;
    context.printer.print(&RestoredCluster {
        data_dir: command.data_dir.display().to_string(),
        name: name.to_string(),
        address,
        cluster_id: restored.identity.cluster_id.to_string(),
        pool_id: restored.identity.pool_id.to_string(),
        epoch: restored.identity.epoch,
        index: restored.index,
        backup_cluster_id,
        suspended: true,
        has_tls,
    })
}

/// The member that wrote the backup had been removed, so the backup does not list it.
fn unknown_writer(option: &str) -> Refusal {
    let message = format!("{option} is required: the backup does not list the member that wrote it");
    Refusal::new(Class::Invalid, Reason::Usage, message)
        .hint("pass --name NAME and --advertise HOST:PORT for the new member")
}

pub(super) fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}

/// Parses an address that other hosts can connect to.
fn reachable(option: &str, text: &str) -> Result<String, Failure> {
    let address = parse_address(option, text)?;
    let (host, port) = address.rsplit_once(':').unwrap_or((&address, ""));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let anywhere = host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if anywhere || port == "0" {
        let message = format!("{option}: other hosts cannot connect to {address}");
        return Err(Refusal::new(Class::Invalid, Reason::BadAddress, message)
            .hint("pass the HOST:PORT at which other hosts reach this member")
            .into());
    }
    Ok(address)
}

fn not_restored(error: &RestoreError) -> Failure {
    let (class, reason, hint) = match error {
        RestoreError::NotEmpty { .. } => (
            Class::Precondition,
            Reason::FolderNotEmpty,
            "pass a new or empty directory; an existing data directory is never overwritten",
        ),
        RestoreError::List { .. } | RestoreError::Folder(_) => {
            (data_dir_error_class(error), Reason::FolderUnusable, "check the path")
        }
        RestoreError::Seed(_) => (data_dir_error_class(error), Reason::NotRestored, "remove the directory and retry"),
    };
    Refusal::new(class, reason, error.to_string()).hint(hint).into()
}
