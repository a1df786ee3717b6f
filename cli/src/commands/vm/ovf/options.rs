//! The options of `sdm vm import` that shape the definition.

use clap::Args;
use clap::ValueEnum;
use quick_xml::escape::escape;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::collections::BTreeSet;
use std::fmt;
use strum::Display;

#[derive(Args, Clone, Debug, Default)]
pub struct Options {
    /// Name of the VM; its disks are named NAME-disk1 and so on [default: the name in the file]
    #[arg(long)]
    pub name: Option<String>,
    /// The libvirt network for all interfaces that --map-network does not cover [default: default, or what an export of
    /// sdm has]
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// A bridge of the hosts, instead of that network
    #[arg(long, value_name = "NAME", conflicts_with = "network")]
    bridge: Option<String>,
    /// Connect a network of the file to a libvirt network, or to bridge:NAME; can be repeated
    #[arg(long, value_name = "SOURCE=TARGET", value_parser = parse_mapping)]
    map_network: Vec<(String, Network)>,
    /// The id of a deployment profile [default: the file's default]
    #[arg(long, value_name = "ID")]
    pub(super) profile: Option<String>,
    /// Set a property of the appliance; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_property)]
    pub(super) property: Vec<(String, String)>,
    /// The controller for all disks [default: the closest to the original]
    #[arg(long, value_enum, ignore_case = true, value_name = "MODEL")]
    pub(super) disk_controller: Option<Controller>,
    /// Give the VM a new UUID and new MAC addresses
    #[arg(long)]
    pub(super) new_identity: bool,
    /// Import the VM even if its descriptor requires an extension that sdm does not support
    #[arg(long)]
    pub(super) ignore_required: bool,
    /// Also keep the parts of an export of sdm that give the guest files or devices of its host
    #[arg(long)]
    pub(super) trust_definition: bool,
    /// Another VM has the descriptor's UUID.
    #[arg(skip)]
    pub is_uuid_taken: bool,
    /// The references to files that the archive lacks. A VM can do without a medium.
    #[arg(skip)]
    pub absent_files: Vec<String>,
    /// The devices of this host's QEMU, if it has one. That of Enterprise Linux lacks VMware's.
    #[arg(skip)]
    pub qemu_devices: Option<BTreeSet<String>>,
}

/// The names are libvirt's, of a bus or of a SCSI controller's model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Controller {
    Virtio,
    VirtioScsi,
    Sata,
    Ide,
    Lsilogic,
    Lsisas1068,
    Vmpvscsi,
}

/// What an interface is connected to.
#[derive(Clone, Debug)]
pub struct Network {
    /// libvirt's type of the interface: `network` or `bridge`.
    pub kind: &'static str,
    pub name: String,
}

impl Network {
    pub fn new(kind: &'static str, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }

    pub fn source_element(&self) -> String {
        format!("<source {}='{}'/>", self.kind, escape(&self.name))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the {} {}", self.kind, quoted(&self.name))
    }
}

fn parse_mapping(text: &str) -> Result<(String, Network), &'static str> {
    const EXPECTED: &str = "expected SOURCE=NETWORK or SOURCE=bridge:NAME";
    let (source, target) = text.rsplit_once('=').ok_or(EXPECTED)?;
    let network = match target.trim().split_once(':') {
        Some(("bridge", name)) => Network::new("bridge", name),
        Some(("network", name)) => Network::new("network", name),
        Some(_) => return Err(EXPECTED),
        None => Network::new("network", target.trim()),
    };
    if network.name.is_empty() { Err(EXPECTED) } else { Ok((source.trim().to_owned(), network)) }
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub fn quoted_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    BTreeSet::from_iter(names).into_iter().map(quoted).collect::<Vec<_>>().join(", ")
}

/// Refuses an option's value that is not among the descriptor's choices.
pub fn check_choice(option: &str, what: &str, value: &str, choices: &[&str]) -> Result<(), Refusal> {
    if choices.contains(&value) {
        return Ok(());
    }
    let hint = match choices {
        [] => format!("omit {option}"),
        _ => format!("choose from {}", quoted_list(choices.iter().copied())),
    };
    let message = format!("{option}: the VM has no {what} {}", quoted(value));
    Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint(hint))
}

impl Options {
    /// `device` is QEMU's name.
    pub(super) fn can_emulate(&self, device: &str) -> bool {
        self.qemu_devices.as_ref().is_none_or(|devices| devices.contains(device))
    }

    pub(super) fn keeps_uuid(&self) -> bool {
        !self.new_identity && !self.is_uuid_taken
    }

    /// What the user has chosen for a network of the descriptor.
    pub(super) fn network_for(&self, source: &str) -> Option<Network> {
        if let Some((_, target)) = self.map_network.iter().rfind(|(name, _)| name == source) {
            return Some(target.clone());
        }
        let bridge = self.bridge.as_deref().map(|name| Network::new("bridge", name));
        bridge.or_else(|| self.network.as_deref().map(|name| Network::new("network", name)))
    }

    pub(super) fn check_mappings(&self, sources: &[&str]) -> Result<(), Refusal> {
        for (source, _) in &self.map_network {
            check_choice("--map-network", "interface on", source, sources)?;
        }
        Ok(())
    }
}
