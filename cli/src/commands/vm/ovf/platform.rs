//! The VM's chipset and firmware.

use super::element::Element;
use super::element::parse_flag;
use super::options::Controller;
use super::system::DISK;
use super::system::IDE_CONTROLLER;
use super::system::System;

/// Parts of the names of guests that have no driver for SATA. VMware's `windows9` is Windows 10.
const OLD_GUESTS: [&str; 14] = [
    "winxp",
    "winnet",
    "win2000",
    "winnt",
    "win95",
    "win98",
    "dosguest",
    "windowsxp",
    "windows2000",
    "windows2003",
    "server2003",
    "windowsnt",
    "windows95",
    "windows98",
];

#[derive(Clone, Copy)]
pub struct Platform {
    pub is_i440fx: bool,
    pub is_uefi: bool,
    pub has_secure_boot: bool,
    pub is_windows: bool,
}

impl Platform {
    pub fn read(system: &System<'_>) -> Self {
        let is_efi = |text: &str| Some(text.to_ascii_lowercase().starts_with("efi"));
        // oVirt numbers i440fx, and then q35 with BIOS, UEFI and Secure Boot.
        let bios_type = system.element.field_as("BiosType", |text| text.parse::<u8>().ok().filter(|kind| *kind <= 3));
        let virtualbox = system.virtualbox_part("Firmware").and_then(|firmware| firmware.attribute_as("type", is_efi));
        let is_uefi =
            system.element.setting("firmware", is_efi).or(virtualbox).unwrap_or(matches!(bios_type, Some(2 | 3)));
        let mut has_secure_boot = bios_type == Some(3);
        for key in ["bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled"] {
            let possible = |text| parse_flag(text).filter(|is_on| is_uefi || !is_on);
            has_secure_boot |= system.element.setting(key, possible) == Some(true);
        }
        let guest = guest_name(system);
        let needs_ide = match system.options.disk_controller {
            Some(controller) => controller == Controller::Ide,
            None => has_ide_disk(system),
        };
        let is_old = OLD_GUESTS.iter().any(|name| guest.contains(name));
        let is_i440fx = !is_uefi && (needs_ide || bios_type.map_or(is_old, |kind| kind == 0));
        Self { is_i440fx, is_uefi, has_secure_boot, is_windows: guest.starts_with("win") || guest.contains("windows") }
    }

    /// The controller for which a guest needs no further driver.
    pub fn built_in_controller(self) -> Controller {
        if self.is_i440fx { Controller::Ide } else { Controller::Sata }
    }

    pub fn os_element(self) -> String {
        let chipset = if self.is_i440fx { "pc" } else { "q35" };
        let machine = format!("<type arch='x86_64' machine='{chipset}'>hvm</type>");
        if !self.is_uefi {
            return format!("<os>{machine}</os>");
        }
        let keys = if self.has_secure_boot { "yes" } else { "no" };
        format!(
            "<os firmware='efi'><firmware><feature name='enrolled-keys' enabled='{keys}'/></firmware>{machine}</os>"
        )
    }
}

/// All names of the guest's system, in lower case and without separators.
fn guest_name(system: &System<'_>) -> String {
    let Some(section) = system.element.child("OperatingSystemSection") else { return String::new() };
    section.mark_attributes(&["version"]);
    let names = [section.attribute("osType"), section.field("OSType"), section.field("Description")];
    names.into_iter().flatten().collect::<String>().to_ascii_lowercase().replace([' ', '_'], "")
}

fn has_ide_disk(system: &System<'_>) -> bool {
    let ids: Vec<_> =
        system.items_of(&[IDE_CONTROLLER]).iter().filter_map(|item| item.peek_field("InstanceID")).collect();
    let is_on_ide = |disk: Element<'_>| disk.peek_field("Parent").is_some_and(|parent| ids.contains(&parent));
    system.items_of(&[DISK]).into_iter().any(is_on_ide)
}
