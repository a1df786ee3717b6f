//! The placement mark `.sdm`, which records the token that created a placement and the reports of its volumes.
//!
//! It is written just before the placement is published, so a published placement always has one. A repeated order
//! answers from it without reading the volumes.

use super::DomainError;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PlacementId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::VolumeReport;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementMark {
    pub pool: Uuid,
    /// The cluster whose log assigned the token.
    pub cluster: Uuid,
    pub epoch: u64,
    /// The domain in which it was made.
    pub domain: Uuid,
    /// The directory's published name.
    pub placement: Uuid,
    /// The token of the attempt or step that made it.
    pub token: String,
    pub transaction: String,
    /// The disk that the placement was created for. Older marks lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Uuid>,
    /// The volumes, base first, as they were when it was published.
    pub volumes: Vec<VolumeReport>,
    /// Its leaf was published empty, and is complete only if the switch mark says so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mirror_target: bool,
}

impl PlacementMark {
    pub(crate) fn new(order: &NewPlacement, volumes: &[VolumeReport]) -> Self {
        Self {
            pool: order.domain.pool,
            cluster: order.domain.cluster,
            epoch: order.domain.epoch,
            domain: order.domain.domain,
            placement: order.placement,
            token: order.token.clone(),
            transaction: order.transaction.clone(),
            disk: order.disk,
            volumes: volumes.to_vec(),
            mirror_target: false,
        }
    }

    /// Whether the token belongs to a directory with this name.
    pub(crate) fn matches(&self, name: Uuid) -> bool {
        let cluster = ClusterId::from_uuid(self.cluster);
        let name = PlacementId::from_uuid(name);
        self.token.parse::<Token>().is_ok_and(|token| token.matches(cluster, name))
    }

    /// Verifies that an attempt of this transaction has made the placement. Its token does not prove that, because a log
    /// that was rolled back issues its tokens again.
    pub(crate) fn require_transaction(&self, transaction: &str) -> Result<(), DomainError> {
        if self.transaction == transaction {
            return Ok(());
        }
        let transaction = self.transaction.clone();
        Err(DomainError::OldCopy { placement: self.placement, action: "created", transaction })
    }

    /// Whether oVirt created the directory.
    pub(crate) fn is_adopted(&self) -> bool {
        self.token == adopted_token(self.placement)
    }
}

/// The token in the mark of a directory that oVirt created.
pub(crate) fn adopted_token(placement: Uuid) -> String {
    Token::adopted(PlacementId::from_uuid(placement)).to_string()
}
