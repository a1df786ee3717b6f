//! What the cluster stores of a VM: its definition and its firmware state (docs/adr/0036).

use super::MachineLayout;
use crate::ids::DiskId;
use crate::ids::PoolId;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

/// The limit for a definition's XML, and for its encoded firmware state. Together they fit into one log entry.
pub const STORED_BYTES_MAX: usize = 96 << 10;

/// The names of the firmware's parts: UEFI variables, and the state of a TPM 2.0 or 1.2.
pub const FIRMWARE_PARTS: [&str; 3] = [UEFI_PART, "tpm2", "tpm1.2"];
pub const UEFI_PART: &str = "uefi";

/// The label of a read-only disk that was created with a VM, and is deleted with it. Its value is the VM's UUID.
pub const OWNER_LABEL: &str = "sdm/vm";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    pub id: Uuid,
    /// After a rename, it replaces the name in the XML.
    pub name: String,
    /// libvirt's XML, with an empty `<source sdm=''/>` in the element of each drive. It may contain secrets.
    pub xml: Arc<str>,
    /// These are apart from the XML, so that the state machine changes them without a parser.
    pub drives: Vec<Drive>,
    /// It fills in what the XML leaves to libvirt. Set from level 11 on, once the VM has run.
    #[serde(default, skip_serializing_if = "MachineLayout::is_empty")]
    pub layout: MachineLayout,
}

/// A device that has a disk of the catalog, or an empty CD-ROM drive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Drive {
    pub device: String,
    pub disk: Option<DiskId>,
    pub read_only: bool,
    pub is_cdrom: bool,
    /// The bus of a drive that was added later, and so has no element in the XML.
    pub added_on: Option<String>,
}

impl Definition {
    pub fn disks(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.drives.iter().filter_map(|drive| drive.disk)
    }

    pub fn writable_disks(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.drives.iter().filter(|drive| !drive.read_only).filter_map(|drive| drive.disk)
    }

    #[must_use]
    pub fn drive_of(&self, disk: DiskId) -> Option<&Drive> {
        self.drives.iter().find(|drive| drive.disk == Some(disk))
    }
}

/// The file of each part, compressed with zlib and in Base64. An empty text resets that part at the next start.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Firmware(pub BTreeMap<String, Arc<str>>);

/// A TPM's state has its keys, which must stay out of logs.
impl std::fmt::Debug for Firmware {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.0.keys()).finish()
    }
}

impl Firmware {
    /// # Errors
    /// BAD_VM_DEFINITION, for an unknown part or too many bytes.
    pub fn new(parts: impl IntoIterator<Item = (String, String)>) -> Result<Self, Refusal> {
        let parts: BTreeMap<String, Arc<str>> = parts.into_iter().map(|(part, text)| (part, text.into())).collect();
        let refusal = |message: String| {
            Refusal::new(Class::Invalid, Reason::BadVmDefinition, message)
                .hint("give the VM's <nvram> a path on shared storage instead")
        };
        if parts.keys().any(|part| !FIRMWARE_PARTS.contains(&part.as_str())) {
            return Err(refusal(format!("the firmware state has another part than {}", FIRMWARE_PARTS.join(", "))));
        }
        let bytes: usize = parts.values().map(|text| text.len()).sum();
        if bytes > STORED_BYTES_MAX {
            return Err(refusal(format!(
                "the compressed firmware state is larger than {} KiB",
                STORED_BYTES_MAX >> 10
            )));
        }
        Ok(Self(parts))
    }

    /// The state that resets every part.
    #[must_use]
    pub fn reset() -> Self {
        Self(FIRMWARE_PARTS.into_iter().map(|part| (part.to_owned(), Arc::default())).collect())
    }

    #[must_use]
    pub fn to_wire<T: FromIterator<(String, String)>>(&self) -> T {
        self.0.iter().map(|(part, text)| (part.clone(), text.to_string())).collect()
    }
}

/// A UUID that follows from a text alone.
#[must_use]
pub fn default_id(name: &str) -> Uuid {
    let mut bytes = [0; 16];
    blake3::Hasher::new_derive_key("sdm VM UUID").update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// The UUIDs that a VM without one tries in turn, because a renamed VM keeps its UUID. They are the same on every host,
/// so that the cluster recognizes a second start. Without a pool they are those of release 0.4, in every cluster.
pub fn default_ids(pool: Option<PoolId>, name: &str) -> impl Iterator<Item = Uuid> {
    let name = pool.map_or_else(|| name.to_owned(), |pool| format!("{pool}/{name}"));
    let first = default_id(&name);
    std::iter::once(first).chain((2_u32..).map(move |number| default_id(&format!("{name}/{number}"))))
}
