//! Prepares a data directory so that its first start bootstraps or joins without a flag. The instruction is in the
//! directory itself, so a directory that is later empty or unmounted never creates a second cluster.

use crate::error::MemberError;
use crate::lifecycle::bootstrap::random_uuid;
use crate::lifecycle::run::wait_released;
use crate::lifecycle::setup_marker::SetupMarker;
use crate::lifecycle::setup_marker::SetupStep;
use crate::request::certificates::facts_of;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::tls::CertificateInfo;
use sdm_raft_store::IdentityFile;
use sdm_raft_store::MemberDisk;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::Grant;
use std::path::Path;

/// Leaves a working day to install the other hosts.
const FIRST_TOKENS_TTL_MS: u64 = 24 * 3_600_000;

/// What the first start of a data directory does.
#[derive(Debug)]
pub enum FirstStart {
    /// Creates a cluster that accepts these join tokens. It records the certificates first, so that no token can
    /// obtain a second one for their names.
    Bootstrap { certificates: Vec<CertificateInfo>, join_tokens: Vec<Grant> },
    /// Joins the cluster of the member at `via`.
    Join { via: String, stay_learner: bool },
}

impl FirstStart {
    /// Replaces an earlier instruction. Does nothing if the directory already holds a member.
    pub async fn prepare(self, data_dir: &Path) -> Result<(), MemberError> {
        let disk = MemberDisk::open(data_dir).await?;
        if IdentityFile::of(&disk).read().await?.is_none() {
            IdentityFile::of(&disk).refuse_leftover_data().await?;
            let step = match self {
                Self::Bootstrap { certificates, join_tokens } => {
                    let by = || "sdm init".to_owned();
                    // The cluster's level is not known yet, so the facts have only the fields that every level stores.
                    let issue = |info: &CertificateInfo| CertificateChange::Issue {
                        certificate: facts_of(info, LEVEL_8),
                        by: by(),
                    };
                    let create =
                        |grant: Grant| CertificateChange::CreateToken { grant, ttl_ms: FIRST_TOKENS_TTL_MS, by: by() };
                    let changes = certificates.iter().map(issue).chain(join_tokens.into_iter().map(create)).collect();
                    SetupStep::FoundingWith { changes }
                }
                Self::Join { via, stay_learner } => {
                    SetupStep::Joining { via, stay_learner, incarnation: random_uuid() }
                }
            };
            SetupMarker::of(&disk).write(step).await?;
        }
        // The member that starts next needs the lock of the directory.
        let release = disk.closed();
        drop(disk);
        wait_released(release).await;
        Ok(())
    }
}
