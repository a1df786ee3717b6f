//! What libvirt has chosen for a VM: its versioned machine type, its firmware and its PCI addresses (docs/adr/0036).

use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// A q35 machine has at most 255 ports, each with one device.
const DEVICES_MAX: usize = 512;

/// Longer than libvirt's names of machines, models and devices.
const TEXT_BYTES_MAX: usize = 80;

const PATH_BYTES_MAX: usize = 1024;

/// libvirt has two.
const FEATURES_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineLayout {
    /// Such as `pc-q35-10.0`.
    pub machine: String,
    /// By a name that the device keeps through edits, such as `disk vda` or `controller usb 0`.
    pub devices: BTreeMap<String, PlacedDevice>,
    /// Stored from feature level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loader: Option<Box<Loader>>,
}

/// The UEFI firmware for which a VM's variables were made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loader {
    pub path: String,
    /// The file from which new variables are made.
    pub template: String,
    pub is_qcow2: bool,
    /// It needs SMM.
    pub is_secure: bool,
    /// Such as `enrolled-keys`. libvirt before 9.2 reports none, and accepts no path beside `firmware='efi'`.
    pub features: BTreeMap<String, bool>,
}

impl Loader {
    fn is_within_limits(&self) -> bool {
        let mut texts = self.features.keys().chain([&self.path, &self.template]);
        self.features.len() <= FEATURES_MAX && texts.all(|text| text.len() <= PATH_BYTES_MAX)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedDevice {
    pub address: PciAddress,
    /// Empty for a kind of device that has no models.
    pub model: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PciAddress {
    pub bus: u8,
    pub slot: u8,
    pub function: u8,
}

impl MachineLayout {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.machine.is_empty()
    }

    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let texts = self.devices.iter().flat_map(|(name, device)| [name, &device.model]).chain([&self.machine]);
        self.devices.len() <= DEVICES_MAX
            && texts.map(String::len).all(|length| length <= TEXT_BYTES_MAX)
            && self.loader.as_deref().is_none_or(Loader::is_within_limits)
    }

    /// Whether the addresses are valid on this machine type. An empty one leaves the choice to libvirt.
    #[must_use]
    pub fn suits(&self, machine: &str) -> bool {
        machine.is_empty() || chipset(machine) == chipset(&self.machine)
    }

    /// Takes over the layout of a running VM. An unplugged device keeps its address until another device has it.
    pub fn update(&mut self, running: &Self) {
        if running.is_empty() {
            return;
        }
        if !self.suits(&running.machine) || self.devices.len() + running.devices.len() > DEVICES_MAX {
            self.devices.clear();
        }
        let taken: BTreeSet<PciAddress> = running.devices.values().map(|device| device.address).collect();
        self.devices.retain(|_, device| !taken.contains(&device.address));
        self.devices.extend(running.devices.clone());
        self.machine.clone_from(&running.machine);
        // An older worker reports no firmware. An older libvirt accepts only the form that it has reported.
        let is_stored = |new: &Loader| {
            self.loader.as_ref().is_some_and(|old| (&old.path, &old.template) == (&new.path, &new.template))
        };
        if running.loader.as_deref().is_some_and(|new| !is_stored(new)) {
            self.loader.clone_from(&running.loader);
        }
    }
}

fn chipset(machine: &str) -> &str {
    match machine.split('-').next().unwrap_or_default() {
        _ if machine.contains("q35") => "q35",
        "pc" | "ubuntu" => "i440fx",
        other => other,
    }
}
