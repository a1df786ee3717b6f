//! Opens the domains that an order names. This is the only place that chooses a kind of domain.

use sdm_host_io::driver::Overlap;
use sdm_proto::location::Location;
use uuid::Uuid;

use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::DomainKind;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_proto::location::DomainRoot;

#[derive(Clone, Copy)]
pub(super) struct Domains<'s> {
    files: &'s dyn DomainKind,
    blocks: &'s dyn DomainKind,
    file_overlap: Overlap,
}

impl<'s> Domains<'s> {
    pub fn new(files: &'s dyn DomainKind, blocks: &'s dyn DomainKind, file_overlap: Overlap) -> Self {
        Self { files, blocks, file_overlap }
    }

    /// How independent calls to these domains run. The block domains of an order share their state.
    pub fn overlap<'r>(self, roots: impl IntoIterator<Item = &'r DomainRoot>) -> Overlap {
        if roots.into_iter().any(|root| root.location.is_block()) { Overlap::InTurn } else { self.file_overlap }
    }

    fn kind_of(self, root: &DomainRoot) -> &'s dyn DomainKind {
        match root.location {
            Location::File { .. } => self.files,
            Location::Block { .. } => self.blocks,
        }
    }

    pub async fn open(self, root: &DomainRoot) -> Result<Box<dyn Domain>, DomainError> {
        self.kind_of(root).open(root).await
    }

    /// Opens a domain that an order may name.
    pub async fn open_any(self, root: Option<&DomainRoot>) -> Result<Option<Box<dyn Domain>>, DomainError> {
        match root {
            Some(root) => self.open(root).await.map(Some),
            None => Ok(None),
        }
    }

    pub async fn list(self, order: &InspectDomain) -> Result<InspectionPage, DomainError> {
        self.kind_of(&order.domain).list(order).await
    }

    /// Opens a domain, and verifies a placement in it as [`Domain::require_placement`] does.
    pub async fn open_with(
        self,
        root: &DomainRoot,
        placement: Uuid,
        token: &str,
    ) -> Result<Box<dyn Domain>, DomainError> {
        let domain = self.open(root).await?;
        domain.require_placement(placement, token).await?;
        Ok(domain)
    }
}
