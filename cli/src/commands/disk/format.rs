//! The values of `--format`.

use clap::ValueEnum;
use sdm_proto::wire::v1;
use strum::IntoStaticStr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum DiskFormat {
    /// Raw image
    Raw,
    /// QEMU copy-on-write image
    Qcow2,
}

impl DiskFormat {
    /// The name in the API's text fields and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl From<DiskFormat> for v1::DiskFormat {
    fn from(format: DiskFormat) -> Self {
        match format {
            DiskFormat::Raw => Self::Raw,
            DiskFormat::Qcow2 => Self::Qcow2,
        }
    }
}

/// Converts to the API value; `None` keeps the existing format.
#[must_use]
pub fn format_on_the_wire(format: Option<DiskFormat>) -> i32 {
    format.map_or(v1::DiskFormat::Unspecified, v1::DiskFormat::from).into()
}
