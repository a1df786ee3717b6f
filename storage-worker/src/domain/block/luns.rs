//! Opens the LUNs of a domain, verifies them against its header, and locates its areas.

use sdm_proto::reason::Reason;
use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use sdm_proto::block::BlockLayout;
use sdm_proto::block::Disposal;
use sdm_proto::block::ExtentRange;
use uuid::Uuid;

use super::Area;
use super::LunError;
use super::header::Header;
use super::header::Owner;
use super::label::Label;
use super::layout::Layout;
use super::layout::MARK_BYTES;
use super::layout::METADATA_BYTES;
use super::layout::MIB;
use super::layout::RECORD_BYTES;
use super::lun_paths::open_first;
use super::lun_paths::open_member;
use super::missing_lun::MissingLun;
use crate::domain::DomainError;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::lease::format::Geometry;
use sdm_proto::location::DomainRoot;

/// How far a header is looked for without a label and without a cluster. The leases of the most volumes end before this.
const HEADER_SEARCH_BYTES: u64 = 64 << 30;

/// The verified LUNs of one domain. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Luns {
    /// In the order of the layout.
    pub(super) all: Arc<[Arc<dyn Lun>]>,
    pub(super) layout: Arc<Layout>,
    owner: Owner,
    geometry: Geometry,
    /// The positions of the LUNs that have lost their labels, and were recognized by their WWIDs.
    pub(super) unlabeled: Vec<usize>,
    /// The positions of the LUNs that a [`MissingLun`] stands in for.
    pub(super) missing: Vec<usize>,
    /// That of the order which opened them.
    pub(super) disposal: Disposal,
}

impl Luns {
    /// Verifies the labels, WWIDs and sizes of the LUNs, and the domain's pool, cluster and epoch.
    pub async fn open<S: Storage>(storage: &S, root: &DomainRoot) -> Result<Self, DomainError> {
        let luns = Self::open_in_pool(storage, root).await?;
        require_owner(root.domain, luns.owner, Owner::of(root))?;
        Ok(luns)
    }

    /// Like `open`, but accepts any cluster of the pool.
    pub async fn open_in_pool<S: Storage>(storage: &S, root: &DomainRoot) -> Result<Self, DomainError> {
        let first = open_first(storage, root).await?;
        let mut unlabeled = Vec::new();
        let label = match Label::read_intact(&first)? {
            Some(label) => Some(label),
            None => {
                unlabeled.push(0);
                derive_label(&first, root.header_offsets.iter().copied())?
            }
        };
        let (layout, owner) = read_in_pool(&first, label, root)?;
        let expected = root.luns.as_deref().cloned().unwrap_or_default();
        let mut all = vec![first];
        let mut missing = Vec::new();
        for (position, known) in layout.summary.luns.iter().enumerate().skip(1) {
            let opened = if expected.missing.contains(&known.wwid) && !expected.finds_missing {
                None
            } else {
                match open_verified(storage, root, known).await {
                    Err(error) if expected.finds_missing && is_absence(&error) && !layout.is_essential(position) => {
                        None
                    }
                    result => Some(result?),
                }
            };
            let Some((lun, label)) = opened else {
                missing.push(position);
                all.push(Arc::new(MissingLun::new(known)));
                continue;
            };
            if label.is_none() {
                unlabeled.push(position);
            }
            all.push(lun);
        }
        let disposal = root.extents.as_ref().map(|extents| extents.disposal).unwrap_or_default();
        Ok(Self { unlabeled, missing, disposal, ..Self::new(all, layout, owner)? })
    }

    /// The LUNs that are not missing, with their positions.
    pub(super) fn present(&self) -> impl Iterator<Item = (usize, &Arc<dyn Lun>)> {
        self.all.iter().enumerate().filter(|(position, _)| !self.missing.contains(position))
    }

    /// The LUNs that were found at other paths than the header records, with their positions.
    pub(super) fn moved(&self) -> impl Iterator<Item = (usize, &Arc<dyn Lun>)> {
        self.present().filter(|(position, lun)| lun.path() != self.layout().luns[*position].path)
    }

    /// Fails if a LUN has lost its label. Another program may take it for its own, so it must get no new data.
    pub(super) fn require_labels(&self) -> Result<(), LunError> {
        let Some(position) = self.unlabeled.first() else { return Ok(()) };
        Err(self.needs_repair(format!("the LUN `{}` has lost its label", self.all[*position].path())))
    }

    pub(super) fn needs_repair(&self, message: String) -> LunError {
        LunError::refused(Reason::LunDamaged, message, self.repair_hint())
    }

    pub(super) fn repair_hint(&self) -> String {
        format!("find out what else writes to the LUN, and then run: sdm domain repair {}", self.domain())
    }

    /// Opens a domain of any pool for reading, also from clones of its LUNs. `devices` may be in any order, and must
    /// include the first LUN. The others are also looked for at their recorded paths. A damaged owner is read as nil.
    pub async fn open_unowned<S: Storage>(storage: &S, devices: &[PathBuf]) -> Result<Self, DomainError> {
        Self::open_given(storage, devices, false).await
    }

    /// Like `open_unowned`. With `allow_missing`, a LUN that is not found fails only the reads of its extents.
    pub(super) async fn open_given<S: Storage>(
        storage: &S,
        devices: &[PathBuf],
        allow_missing: bool,
    ) -> Result<Self, DomainError> {
        let mut given = Vec::new();
        for path in devices {
            given.push(open_lun(storage, path, LunAccess::Read).await?);
        }
        let given = with_labels(given)?;
        let Some((first, label)) = given.iter().find(|(_, label)| label.position == 0) else {
            return Err(LunError::BadLayout("none of the devices is the first LUN of a domain".to_owned()).into());
        };
        let (layout, owner) = read_header(first, label)?;
        let mut positioned = BTreeMap::new();
        for (lun, other) in &given {
            // A LUN without a position was removed, or was added after this copy of the first LUN was made.
            let position = if other.position == 0 { Some(0) } else { layout.position_of(&other.wwid) };
            let is_duplicate = position.is_some_and(|position| positioned.insert(position, lun).is_some());
            if !layout.has_id(other.domain) || is_duplicate {
                let why = format!("{} is a LUN of another domain, or a copy of another given LUN", lun.path());
                return Err(LunError::BadLayout(why).into());
            }
        }
        let mut all = Vec::new();
        let mut missing = Vec::new();
        for (position, known) in layout.summary.luns.iter().enumerate() {
            if let Some(lun) = positioned.remove(&position) {
                all.push(Arc::clone(lun));
                continue;
            }
            // A clone of the first LUN must not be mixed with the original of another, which has changed since.
            let is_original = first.wwid() == label.wwid;
            let lun = storage.open_lun(Path::new(&known.path), LunAccess::Read).await.ok();
            let has_no_other_label = |lun: &_| {
                Label::read_intact(lun).is_ok_and(|found| found.is_none_or(|found| found.domain == label.domain))
            };
            all.push(match lun.filter(|lun| is_original && lun.wwid() == known.wwid && has_no_other_label(lun)) {
                Some(lun) => lun,
                None if allow_missing => {
                    missing.push(position);
                    Arc::new(MissingLun::for_recovery(&layout, position))
                }
                None => return Err(LunError::NotGiven { path: known.path.clone(), wwid: known.wwid.clone() }.into()),
            });
        }
        Ok(Self { missing, ..Self::new(all, layout, owner.unwrap_or_default())? })
    }

    pub(super) fn new(all: Vec<Arc<dyn Lun>>, layout: Layout, owner: Owner) -> Result<Self, DomainError> {
        for (lun, known) in all.iter().zip(&layout.summary.luns) {
            require_size(&**lun, known.bytes)?;
        }
        let geometry = geometry_of(&layout)?;
        Ok(Self {
            all: all.into(),
            layout: Arc::new(layout),
            owner,
            geometry,
            unlabeled: Vec::new(),
            missing: Vec::new(),
            disposal: Disposal::default(),
        })
    }

    pub fn domain(&self) -> Uuid {
        self.layout.domain
    }

    /// As it was when the LUNs were opened.
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Reads the domain's name. Empty if it is damaged.
    pub fn name(&self) -> Result<String, StorageError> {
        Ok(self.header()?.name().unwrap_or_default())
    }

    pub fn layout(&self) -> &BlockLayout {
        &self.layout.summary
    }

    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    pub fn io_threads(&self) -> usize {
        self.all[0].io_threads()
    }

    /// Reads the owner again, and fails if it has changed.
    pub fn verify_owner(&self) -> Result<(), DomainError> {
        let owner = self.header()?.owner().ok_or_else(|| LunError::damaged(self.all[0].path(), "header"))?;
        require_owner(self.domain(), owner, self.owner)
    }

    pub fn flush(&self) -> Result<(), StorageError> {
        self.all.iter().try_for_each(|lun| lun.flush())
    }

    /// The data of an extent.
    pub fn extent(&self, extent: u32) -> Option<Area> {
        let mut segments = self.layout.numbered_segments();
        let (first, segment) = segments.find(|(first, segment)| extent - first < segment.extents)?;
        let bytes = self.layout().extent_bytes;
        Some(Area::new(self.all.get(segment.lun)?, segment.data_offset + u64::from(extent - first) * bytes, bytes))
    }

    /// The owner records of a run, split where the table changes. Extents that the domain lacks are left out.
    pub fn records(&self, run: ExtentRange) -> Vec<(ExtentRange, Area)> {
        let parts = self.layout.numbered_segments().filter_map(|(first, segment)| {
            let start = run.first.max(first);
            let count = run.end().min(first + segment.extents).checked_sub(start).filter(|count| *count > 0)?;
            let offset = segment.records_offset + u64::from(start - first) * RECORD_BYTES;
            let bytes = u64::from(count) * RECORD_BYTES;
            let area = match self.all.get(segment.records_lun()) {
                Some(lun) => Area::new(lun, offset, bytes),
                None => Area { lun: Arc::new(MissingLun::removed(offset..offset + bytes)), offset, bytes },
            };
            Some((ExtentRange { first: start, count }, area))
        });
        parts.collect()
    }

    /// A volume's slot in `metadata`. The slots are adjacent.
    pub fn metadata(&self, slot: u32) -> Option<Area> {
        let offset = self.layout.metadata_offset + MIB + u64::from(slot) * METADATA_BYTES;
        (slot < self.layout().volume_slots).then(|| self.on_first(offset, METADATA_BYTES))
    }

    /// A volume's slot in `leases`.
    pub fn lease(&self, slot: u32) -> Option<Area> {
        (slot < self.layout().volume_slots).then(|| self.on_first(self.layout().lease_offset(Some(slot)), MIB))
    }

    /// A placement's slot in `sdm_state`. The slots are adjacent.
    pub fn mark(&self, slot: u32) -> Option<Area> {
        let offset = self.layout.marks_offset + u64::from(slot) * MARK_BYTES;
        (slot < self.layout().mark_slots).then(|| Area::new(&self.all[self.layout.marks_lun], offset, MARK_BYTES))
    }

    pub(super) fn on_first(&self, offset: u64, bytes: u64) -> Area {
        Area::new(&self.all[0], offset, bytes)
    }

    pub(super) fn header(&self) -> Result<Header, StorageError> {
        Header::read(Header::area(&self.all[0], self.layout.header_offset))
    }
}

/// Opens a LUN, with a specific error for each common problem.
pub(super) async fn open_lun<S: Storage>(
    storage: &S,
    path: &Path,
    access: LunAccess,
) -> Result<Arc<dyn Lun>, DomainError> {
    storage.open_lun(path, access).await.map_err(|error| {
        let path = path.display().to_string();
        match error.kind {
            StorageErrorKind::NotFound | StorageErrorKind::NotADirectory => LunError::PathMissing { path }.into(),
            StorageErrorKind::UnexpectedEntry(_) => LunError::NotALun { path }.into(),
            StorageErrorKind::ReadOnly => LunError::ReadOnly { path }.into(),
            _ => error.into(),
        }
    })
}

/// Opens a LUN after the first one. It may have lost its label.
async fn open_verified<S: Storage>(
    storage: &S,
    root: &DomainRoot,
    known: &sdm_proto::block::Lun,
) -> Result<(Arc<dyn Lun>, Option<Label>), DomainError> {
    let lun = open_member(storage, root, &known.path, &known.wwid).await?;
    let label = Label::read_intact(&lun)?;
    let is_member = match &label {
        Some(label) => label.domain == root.domain && label.wwid == known.wwid && !label.is_deleted,
        None => lun.wwid() == known.wwid,
    };
    if !is_member {
        return Err(LunError::Replaced { path: known.path.clone(), wwid: known.wwid.clone() }.into());
    }
    require_original(&*lun, &known.wwid)?;
    Ok((lun, label))
}

/// A multipath device outlasts its LUN, and then fails each read.
fn is_absence(error: &DomainError) -> bool {
    if let DomainError::Storage(error) = error {
        return error.source.kind() != std::io::ErrorKind::PermissionDenied;
    }
    matches!(error, DomainError::Lun(LunError::Missing { .. } | LunError::Replaced { .. }))
}

/// The label that a first LUN had, if its header is at one of these offsets.
fn derive_label(first: &Arc<dyn Lun>, offsets: impl Iterator<Item = u64>) -> Result<Option<Label>, StorageError> {
    Ok(Header::find(first, offsets)?.map(|layout| Label::of(&layout, 0)))
}

type LabeledLun = (Arc<dyn Lun>, Label);

/// Gives each LUN its label. A lost one is derived from the header, which may have to be searched for.
fn with_labels(luns: Vec<Arc<dyn Lun>>) -> Result<Vec<LabeledLun>, DomainError> {
    let mut labeled = Vec::new();
    let mut unlabeled = Vec::new();
    for lun in luns {
        match Label::read_intact(&lun)? {
            Some(label) => labeled.push((lun, label)),
            None => unlabeled.push(lun),
        }
    }
    let is_first = |(_, label): &&LabeledLun| label.position == 0;
    let mut others = Vec::new();
    for lun in unlabeled {
        let has_first = labeled.iter().any(|known| is_first(&known));
        if has_first {
            others.push(lun);
            continue;
        }
        let label = match labeled.first() {
            Some((_, other)) => derive_label(&lun, std::iter::once(other.header_offset))?,
            None => derive_label(&lun, (0..HEADER_SEARCH_BYTES).step_by(MIB as usize))?,
        };
        match label {
            Some(label) => labeled.push((lun, label)),
            None => others.push(lun),
        }
    }
    for lun in others {
        let no_label = || LunError::NoLabel { path: lun.path().to_owned() };
        let (first, label) = labeled.iter().find(is_first).ok_or_else(no_label)?;
        let (layout, _) = read_header(first, label)?;
        let position = layout.summary.luns.iter().position(|known| known.wwid == lun.wwid()).ok_or_else(no_label)?;
        labeled.push((lun, Label::of(&layout, position)));
    }
    Ok(labeled)
}

/// Verifies the first LUN, which has this label, and the domain's pool.
pub(super) fn read_in_pool(
    first: &Arc<dyn Lun>,
    label: Option<Label>,
    root: &DomainRoot,
) -> Result<(Layout, Owner), DomainError> {
    let path = first.path().to_owned();
    let domain = root.domain;
    let label = label.filter(|label| label.domain == domain && label.position == 0 && !label.is_deleted);
    let label = label.ok_or(LunError::DomainMissing { path, domain })?;
    require_original(&**first, &label.wwid)?;
    if let Some(wwid) = root.luns.as_ref().and_then(|expected| expected.first_wwid.as_ref()) {
        require_original(&**first, wwid)?;
    }
    let (layout, owner) = read_header(first, &label)?;
    let owner = owner.ok_or_else(|| LunError::damaged(first.path(), "header"))?;
    if owner.pool != root.pool {
        return Err(DomainError::OtherPool { path: root.path().into(), domain: domain.to_string(), pool: owner.pool });
    }
    if layout.pending.is_some() {
        let message = format!("`sdm domain accept` has not finished rewriting the LUNs of domain {domain}");
        return Err(LunError::refused(Reason::DomainUnmapped, message, "repeat that command").into());
    }
    Ok((layout, owner))
}

fn read_header(first: &Arc<dyn Lun>, label: &Label) -> Result<(Layout, Option<Owner>), DomainError> {
    let area = Header::area(first, label.header_offset);
    require_size(&**first, area.offset.saturating_add(area.bytes))?;
    let header = Header::read(area)?;
    let is_consistent = |layout: &Layout| {
        let luns = layout.summary.luns.len();
        layout.has_id(label.domain)
            && layout.marks_lun < luns
            && layout
                .segments
                .iter()
                .all(|segment| segment.is_removed() || segment.lun.max(segment.records_lun()) < luns)
    };
    let layout = header.layout().filter(is_consistent).ok_or_else(|| LunError::damaged(first.path(), "header"))?;
    Ok((layout, header.owner()))
}

pub(super) fn geometry_of(layout: &Layout) -> Result<Geometry, LunError> {
    let unsupported = || LunError::unsuitable(&layout.summary.luns[0].path, "its sector size is not 512 or 4096");
    Geometry::new(layout.sector_bytes, MIB).ok_or_else(unsupported)
}

pub(super) fn require_owner(domain: Uuid, found: Owner, expected: Owner) -> Result<(), DomainError> {
    if found == expected {
        return Ok(());
    }
    if found.is_released {
        let hint = format!("finish it: sdm domain maintenance {domain}, then sdm domain detach {domain}");
        return Err(
            LunError::refused(Reason::DomainReleased, format!("a detach of domain {domain} has begun"), hint).into()
        );
    }
    Err(DomainError::OtherCluster { domain, cluster: found.cluster, epoch: found.epoch })
}

pub(super) fn require_original(lun: &dyn Lun, wwid: &str) -> Result<(), LunError> {
    if lun.wwid() == wwid {
        return Ok(());
    }
    Err(LunError::Cloned { path: lun.path().to_owned(), found: lun.wwid().to_owned(), expected: wwid.to_owned() })
}

pub(super) fn require_size(lun: &dyn Lun, needed: u64) -> Result<(), LunError> {
    if lun.bytes() >= needed {
        return Ok(());
    }
    Err(LunError::Shrunk { path: lun.path().to_owned(), bytes: lun.bytes(), needed })
}
