//! The startup settings of a member.

use sdm_proto::auth::ClusterSecret;
use sdm_proto::names::Name;
use sdm_proto::net::TcpTransport;
use sdm_proto::net::Transport;
use sdm_proto::runtime::BootClock;
use sdm_proto::runtime::Clock;
use sdm_proto::values::RaftTiming;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::archive::ArchiveSettings;
use sdm_raft_store::raft::LogCut;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The version that this build reports to the cluster.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How a member starts. If the data directory already holds a member, all three mean `Resume`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Creates a new cluster.
    Bootstrap,
    /// Joins the cluster that the member at this `host:port` belongs to.
    Join(String),
    /// Resumes the member in the data directory.
    Resume,
}

/// Where and how often a member backs up the cluster's state.
#[derive(Clone, Debug)]
pub struct BackupSchedule {
    pub directory: PathBuf,
    pub interval: Duration,
    /// The number of backups to keep.
    pub keep: usize,
}

/// The startup settings of a member.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// The member's name, unique in the cluster.
    pub name: Name,
    /// The `host:port` of the gRPC port.
    pub listen: String,
    /// The `host:port` of the HTTP listener, if there is one.
    pub http_listen: Option<String>,
    /// The `host:port` that peers connect to. Defaults to the bound address.
    pub advertise: Option<String>,
    pub data_dir: PathBuf,
    pub start: Start,
    /// Stays a learner: it never votes.
    pub stay_learner: bool,
    /// Votes, but hands the leadership to another member when it can.
    pub is_witness: bool,
    /// The cluster secret. Without one, the member listens only on loopback.
    pub secret: ClusterSecret,
    /// How connections are made.
    pub transport: Arc<dyn Transport>,
    /// The clock for leases and deadlines.
    pub clock: Arc<dyn Clock>,
    pub timing: RaftTiming,
    /// Without an archive, the member knows only the history that the state keeps.
    pub archive: Option<ArchiveSettings>,
    /// Scheduled backups use real files and the wall clock, so they are off unless this is set.
    pub backups: Option<BackupSchedule>,
    /// When to snapshot and purge the log. Only tests change the default.
    pub log_cut: LogCut,
    /// The highest feature level to report. Tests lower it to simulate an older build.
    pub feature_level_max: u32,
    /// Takes the place of `data_dir`, for simulations.
    pub disk: Option<MemberDisk>,
}

impl MemberConfig {
    /// Creates the settings of a voter that uses the real clock, network and disk, and no secret.
    #[must_use]
    pub fn new(name: Name, listen: impl Into<String>, data_dir: impl Into<PathBuf>, start: Start) -> Self {
        Self {
            name,
            listen: listen.into(),
            http_listen: None,
            advertise: None,
            data_dir: data_dir.into(),
            start,
            stay_learner: false,
            is_witness: false,
            secret: ClusterSecret::default(),
            transport: Arc::new(TcpTransport),
            clock: Arc::new(BootClock),
            timing: RaftTiming::default(),
            backups: None,
            archive: None,
            log_cut: LogCut::default(),
            feature_level_max: FEATURE_LEVEL_MAX,
            disk: None,
        }
    }
}
