//! The table of QEMU's known faults that can damage data under sdm's defaults, and which builds have them.

use crate::text::quoted;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use strum::EnumString;
use strum::IntoStaticStr;
use strum::VariantArray;

/// A version of upstream QEMU: major, minor and micro.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QemuRelease(pub u32, pub u32, pub u32);

/// From this micro version on, a build is a snapshot of the next series, and lacks the later fixes of its own.
const DEVELOPMENT_MICRO: u32 = 50;

impl QemuRelease {
    fn series(self) -> (u32, u32) {
        (self.0, self.1)
    }
}

impl fmt::Display for QemuRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

impl FromStr for QemuRelease {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let numbers: Vec<u32> = text.split('.').map(str::parse).collect::<Result<_, _>>().map_err(drop)?;
        let [major, minor, micro] = numbers[..] else { return Err(()) };
        Ok(Self(major, minor, micro))
    }
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, EnumString, IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub enum QemuFault {
    MirrorMissesWrites,
    DiscardCorruptsQcow2,
    IdeResetOverwritesSector,
}

/// One row of the table. docs/operate/qemu.md has the commits and the sources.
struct Facts {
    first_affected: QemuRelease,
    /// The first fixed release of each series that has one, in rising order. All releases after the last are fixed.
    fixed: &'static [QemuRelease],
    /// Follows "QEMU" in a sentence.
    effect: &'static str,
    /// What protects the data without an upgrade.
    workaround: &'static str,
}

impl QemuFault {
    fn facts(self) -> Facts {
        match self {
            Self::MirrorMissesWrites => Facts {
                first_affected: QemuRelease(8, 0, 0),
                fixed: &[QemuRelease(10, 0, 9), QemuRelease(10, 1, 5), QemuRelease(10, 2, 2), QemuRelease(11, 0, 0)],
                effect: "can miss a guest's writes at the start of a block copy or an active commit",
                workaround: "sdm avoids these jobs or pauses the guest for up to 2 s at their start",
            },
            Self::DiscardCorruptsQcow2 => Facts {
                first_affected: QemuRelease(0, 0, 0),
                fixed: &[QemuRelease(10, 0, 11), QemuRelease(10, 2, 4), QemuRelease(11, 0, 2), QemuRelease(11, 1, 0)],
                effect: "can corrupt a qcow2 volume if a guest discards or zeroes a cluster while it writes that cluster",
                workaround: "restart each VM, after removing any discard='unmap' from its definition",
            },
            Self::IdeResetOverwritesSector => Facts {
                first_affected: QemuRelease(0, 0, 0),
                fixed: &[QemuRelease(7, 2, 7), QemuRelease(8, 1, 3), QemuRelease(8, 2, 0)],
                effect: "can overwrite sector 0 of an IDE or SATA disk that is reset during a write",
                workaround: "use virtio or SCSI disks",
            },
        }
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    fn affects(self, release: QemuRelease) -> bool {
        let facts = self.facts();
        let is_after_last_fix = facts.fixed.last().is_some_and(|last| release >= *last);
        if release < facts.first_affected || is_after_last_fix {
            return false;
        }
        if release.2 >= DEVELOPMENT_MICRO {
            return true;
        }
        let fix = facts.fixed.iter().find(|fix| fix.series() == release.series());
        fix.is_none_or(|fix| release < *fix)
    }
}

/// The nearest later release in the table that has none of the faults.
fn needed_after(release: QemuRelease) -> Option<QemuRelease> {
    let is_sound = |later: &QemuRelease| !QemuFault::VARIANTS.iter().any(|fault| fault.affects(*later));
    let fixes = QemuFault::VARIANTS.iter().flat_map(|fault| fault.facts().fixed).copied();
    fixes.filter(|fix| *fix > release).filter(is_sound).min()
}

/// An operator's declaration that one build has the fix of a fault. It names the build, because a VM keeps the QEMU with
/// which it started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backport {
    pub fault: QemuFault,
    pub build: String,
}

impl FromStr for Backport {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, build) = text.split_once('=').unwrap_or((text, ""));
        let Ok(fault) = name.trim().to_ascii_lowercase().replace('_', "-").parse() else {
            let names: Vec<_> = QemuFault::VARIANTS.iter().map(|fault| fault.name()).collect();
            return Err(format!("{} is no known fault; the faults are {}", quoted(name), names.join(", ")));
        };
        let build = build.trim();
        if build.is_empty() {
            return Err("write FAULT=BUILD, with the text in parentheses that QEMU's --version prints".to_owned());
        }
        let build = build.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or(build);
        Ok(Self { fault, build: build.to_owned() })
    }
}

impl fmt::Display for Backport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.fault.name(), self.build)
    }
}

/// One build of QEMU, and the faults that it is assumed to have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuBuild {
    /// `None` if QEMU has not told it.
    pub release: Option<QemuRelease>,
    /// The distribution's name for the build. It may be empty.
    pub package: String,
    pub faults: BTreeSet<QemuFault>,
}

impl QemuBuild {
    #[must_use]
    pub fn new(release: QemuRelease, package: &str, backports: &[Backport]) -> Self {
        let mut qemu = Self { release: Some(release), package: package.trim().to_owned(), faults: BTreeSet::new() };
        let build = qemu.build();
        for &fault in QemuFault::VARIANTS {
            let is_backported = backports.iter().any(|backport| backport.fault == fault && backport.build == build);
            if fault.affects(release) && !is_backported {
                qemu.faults.insert(fault);
            }
        }
        qemu
    }

    /// A build of which nothing is known has every fault.
    #[must_use]
    pub fn unknown() -> Self {
        Self { release: None, package: String::new(), faults: QemuFault::VARIANTS.iter().copied().collect() }
    }

    /// Reads what `qemu-system-x86_64 --version` prints.
    #[must_use]
    pub fn from_version_output(output: &str, backports: &[Backport]) -> Option<Self> {
        let (_, version) = output.lines().next()?.split_once("version ")?;
        let (release, package) = version.split_once('(').unwrap_or((version, ")"));
        Some(Self::new(release.trim().parse().ok()?, package.trim().strip_suffix(')')?, backports))
    }

    #[must_use]
    pub fn has(&self, fault: QemuFault) -> bool {
        self.faults.contains(&fault)
    }

    /// Whether sdm may turn discards on for a disk whose definition does not decide that.
    #[must_use]
    pub fn discards_safely(&self) -> bool {
        !self.has(QemuFault::DiscardCorruptsQcow2)
    }

    /// Whether the VM of this report probably runs without discards. A backport looks the same.
    #[must_use]
    pub fn may_lack_discards(&self) -> bool {
        let fault = QemuFault::DiscardCorruptsQcow2;
        self.release.is_none_or(|release| fault.affects(release)) && !self.has(fault)
    }

    /// Leaves out the faults that cannot damage a VM with these disks.
    #[must_use]
    pub fn for_disks(mut self, disks: &[super::VmDisk]) -> Self {
        self.faults.retain(|fault| {
            let mut writable = disks.iter().filter(|disk| !disk.read_only);
            match fault {
                QemuFault::MirrorMissesWrites => writable.next().is_some(),
                // A raw disk counts too, because a snapshot or a sync gives it a qcow2 leaf.
                QemuFault::DiscardCorruptsQcow2 => writable.any(|disk| disk.discards),
                QemuFault::IdeResetOverwritesSector => {
                    writable.any(|disk| ["ide", "sata"].contains(&disk.bus.as_str()))
                }
            }
        });
        self
    }

    /// What a [`Backport`] names.
    fn build(&self) -> String {
        match self.release {
            Some(release) if self.package.is_empty() => release.to_string(),
            Some(_) | None => self.package.clone(),
        }
    }

    /// A sentence about one of its faults.
    #[must_use]
    pub fn warning(&self, fault: QemuFault) -> String {
        let effect = fault.facts().effect;
        match self.release {
            Some(_) => format!("{self} {effect}"),
            None => format!("the version of QEMU is unknown, and some versions {effect}"),
        }
    }

    /// The upgrade that ends a fault, or the declaration of its backport.
    #[must_use]
    pub fn upgrade_hint(&self, fault: QemuFault) -> String {
        let Some(release) = self.release else {
            return "let the worker's user send commands to QEMU's monitor through libvirt, and restart the worker"
                .to_owned();
        };
        let needed = needed_after(release).map_or_else(|| "a later release".to_owned(), |needed| needed.to_string());
        let backport = Backport { fault, build: self.build() }.to_string();
        format!(
            "upgrade QEMU to {needed} or another release without known faults, and then restart or migrate its VMs; if this build \
             has the fix, add {} to worker.qemu_backports and restart the worker",
            quoted(&backport)
        )
    }

    /// The remedies for one of its faults.
    #[must_use]
    pub fn hint(&self, fault: QemuFault) -> String {
        format!("{}; until then, {}", self.upgrade_hint(fault), fault.facts().workaround)
    }
}

impl fmt::Display for QemuBuild {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.release {
            None => write!(f, "QEMU of an unknown version"),
            Some(release) if self.package.is_empty() => write!(f, "QEMU {release}"),
            Some(release) => write!(f, "QEMU {release} ({})", self.package),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::QemuFault::*;
    use super::*;

    const DEBIAN: &str = "Debian 1:10.0.2+ds-2+deb13u1~bpo12+1";

    fn faults_of(release: &str) -> Vec<QemuFault> {
        QemuBuild::new(release.parse().unwrap(), "", &[]).faults.into_iter().collect()
    }

    #[test]
    fn a_fix_counts_only_in_its_own_series() {
        let both = [MirrorMissesWrites, DiscardCorruptsQcow2];
        for release in ["8.2.2", "9.2.4", "10.0.2", "10.0.8", "10.1.0", "10.1.4", "10.2.1", "10.0.50", "10.2.91"] {
            assert_eq!(faults_of(release), both, "{release}");
        }
        for release in ["7.2.22", "10.0.9", "10.0.10", "10.1.5", "10.2.3", "11.0.1"] {
            assert_eq!(faults_of(release), [DiscardCorruptsQcow2], "{release}");
        }
        for release in ["10.0.11", "10.0.13", "10.2.4", "11.0.2", "11.1.0", "12.0.0"] {
            assert_eq!(faults_of(release), [], "{release}");
        }
        assert_eq!(faults_of("7.2.6"), [DiscardCorruptsQcow2, IdeResetOverwritesSector]);
        assert_eq!(faults_of("8.0.5"), QemuFault::VARIANTS);
    }

    #[test]
    fn the_hint_names_a_release_without_faults() {
        for (major, minor, micro) in [(7, 2, 0), (8, 2, 2), (10, 0, 2), (10, 0, 50), (10, 1, 5), (10, 2, 0), (11, 0, 1)]
        {
            let release = QemuRelease(major, minor, micro);
            assert_eq!(faults_of(&needed_after(release).unwrap().to_string()), [], "{release}");
        }
        assert!(QemuBuild::new(QemuRelease(10, 1, 5), "", &[]).hint(DiscardCorruptsQcow2).contains("to 10.2.4"));
    }

    #[test]
    fn a_backport_applies_to_one_fault_of_one_build() {
        let backports = [format!(" Mirror_Misses_Writes = ({DEBIAN}) ").parse::<Backport>().unwrap()];
        let output = format!("QEMU emulator version 10.0.2 ({DEBIAN})\nCopyright (c) 2003-2025");
        let declared = QemuBuild::from_version_output(&output, &backports).unwrap();
        assert_eq!(Vec::from_iter(declared.faults), [DiscardCorruptsQcow2]);
        assert!(QemuBuild::new(QemuRelease(10, 0, 2), "Debian 1:10.0.2+ds-2", &backports).has(MirrorMissesWrites));

        let own = ["mirror-misses-writes=9.1.0".parse().unwrap()];
        assert!(
            !QemuBuild::from_version_output("QEMU emulator version 9.1.0\n", &own).unwrap().has(MirrorMissesWrites)
        );
        assert!("mirror-misses-writes".parse::<Backport>().unwrap_err().contains("FAULT=BUILD"));
        assert!("mirror=9.1.0".parse::<Backport>().unwrap_err().contains("mirror-misses-writes"));
    }
}
