//! Finds the parts of a foreign libvirt definition that may reach the host: its files, devices, sockets and programs.
//! Whatever is not listed here counts as such a part.

use roxmltree::Node;

/// For each element, the children that concern only the guest.
const CHILDREN: &[(&str, &str)] = &[
    (
        "domain",
        "name uuid genid title description metadata memory currentMemory maxMemory vcpu vcpus iothreads cpu os sysinfo \
         features clock pm on_poweroff on_reboot on_crash devices",
    ),
    ("os", "type boot bootmenu bios smbios firmware loader nvram"),
    ("firmware", "feature"),
    ("sysinfo", "bios system baseBoard chassis oemStrings"),
    ("bios system baseBoard chassis oemStrings", "entry"),
    (
        "devices",
        "emulator disk controller interface serial console channel input graphics video sound audio redirdev hub rng \
         tpm memballoon watchdog panic iommu",
    ),
    ("disk", "source readonly serial wwn vendor product geometry blockio iotune"),
    ("interface", "source mac link mtu rom bandwidth filterref"),
    ("controller", "master"),
    ("graphics", "listen image"),
    ("model", "resolution"),
    ("sound", "codec audio"),
    ("rng tpm", "backend rate"),
    ("backend", "active_pcr_banks"),
    ("memballoon", "stats"),
];

/// Any device can have these.
const DEVICE_CHILDREN: &str = "address alias boot driver model target";

/// These have only numbers and switches, or nothing that libvirt reads.
const INERT: &str = "metadata cpu vcpus features clock pm iotune bandwidth filterref active_pcr_banks";

const HOST_ATTRIBUTES: &str = "file path dir socket rendernode evdev sgio rawio trustGuestRxFilters";

const EMULATORS: &str = "/usr/bin/qemu-system-x86_64 /usr/bin/qemu-system-aarch64 /usr/bin/kvm /usr/libexec/qemu-kvm";

const FIRMWARE_DIRECTORIES: [&str; 4] =
    ["/usr/share/OVMF/", "/usr/share/AAVMF/", "/usr/share/edk2/", "/usr/share/qemu/"];

/// Limits an element in a note.
const LABEL_CHARS_MAX: usize = 300;

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}

/// The outermost elements below `parent` that may reach the host.
pub fn host_parts<'a>(parent: Node<'a, 'a>) -> Vec<Node<'a, 'a>> {
    let mut parts = Vec::new();
    for element in parent.children().filter(Node::is_element) {
        if !is_listed(parent, element) || !has_guest_values(parent, element) {
            parts.push(element);
        } else if !is_among(element.tag_name().name(), INERT) {
            parts.extend(host_parts(element));
        }
    }
    parts
}

fn is_listed(parent: Node<'_, '_>, element: Node<'_, '_>) -> bool {
    let name = element.tag_name().name();
    let is_child =
        |(parents, children): &(&str, &str)| is_among(parent.tag_name().name(), parents) && is_among(name, children);
    let is_in_device = parent.ancestors().skip(1).any(|ancestor| ancestor.has_tag_name("devices"));
    // libvirt ignores the namespace of an attribute in some places.
    let has_plain_attributes =
        element.attributes().all(|found| found.namespace().is_none() && !is_among(found.name(), HOST_ATTRIBUTES));
    let is_known = CHILDREN.iter().any(is_child) || (is_in_device && is_among(name, DEVICE_CHILDREN));
    is_known && has_plain_attributes && element.tag_name().namespace().is_none()
}

fn has_guest_values(parent: Node<'_, '_>, element: Node<'_, '_>) -> bool {
    let allows = |attribute, values| element.attribute(attribute).is_none_or(|value| is_among(value, values));
    let children = |name| element.children().filter(move |child| child.has_tag_name(name));
    let text = text_of(element);
    match element.tag_name().name() {
        "emulator" => is_among(&text, EMULATORS),
        "loader" => text.is_empty() || (is_firmware_image(&text) && element.attribute("readonly") == Some("yes")),
        // The import removes the path of the variables.
        "nvram" => allows("type", "file") && element.attribute("template").is_none_or(is_firmware_image),
        "smbios" => allows("mode", "emulate sysinfo"),
        "sysinfo" => allows("type", "smbios"),
        "disk" => allows("device", "disk cdrom floppy") && children("source").all(is_catalog_source),
        "interface" => allows("type", "network bridge") && children("source").count() == 1,
        "target" => !parent.has_tag_name("interface"),
        "driver" => allows("name", "qemu vhost"),
        "serial" | "console" | "redirdev" => allows("type", "pty null vc spicevmc"),
        "channel" => allows("type", "pty null unix spicevmc qemu-vdagent") && children("target").all(is_guest_port),
        "input" => allows("type", "mouse tablet keyboard"),
        "audio" => allows("type", "none spice"),
        "graphics" => allows("type", "vnc spice") && allows("listen", "127.0.0.1 ::1"),
        "listen" => allows("type", "address none socket") && allows("address", "127.0.0.1 ::1"),
        "tpm" => children("backend").all(|backend| backend.attribute("type") == Some("emulator")),
        "rng" => children("backend").all(is_random_source),
        _ => true,
    }
}

/// A comment can split a text.
fn text_of(element: Node<'_, '_>) -> String {
    let text: String = element.children().filter(Node::is_text).filter_map(|node| node.text()).collect();
    text.trim().to_owned()
}

fn is_firmware_image(path: &str) -> bool {
    FIRMWARE_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) && !path.contains("..")
}

fn is_catalog_source(source: Node<'_, '_>) -> bool {
    source.attributes().all(|attribute| attribute.name() == "sdm")
}

/// libvirt names a socket after the port.
fn is_guest_port(target: Node<'_, '_>) -> bool {
    target.attribute("type") == Some("virtio") && !target.attribute("name").unwrap_or_default().contains('/')
}

fn is_random_source(backend: Node<'_, '_>) -> bool {
    let is_local = matches!(backend.attribute("model"), Some("random" | "builtin"));
    is_local && matches!(text_of(backend).as_str(), "" | "/dev/urandom" | "/dev/random")
}

/// An element on one line, without its password.
pub fn part_label(element: Node<'_, '_>) -> String {
    let text = element.document().input_text();
    let mut label = text[element.range()].to_owned();
    if let Some(password) = element.attribute_node("passwd") {
        label = label.replace(&text[password.range()], "");
    }
    label.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(LABEL_CHARS_MAX).collect()
}
