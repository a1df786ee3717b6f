//! Finds the VM in a descriptor, with its name and the devices of the chosen deployment profile.

use super::element::Element;
use super::element::parse_flag;
use super::options::Options;
use super::options::check_choice;
use super::options::quoted_list;
use crate::transfer::import::invalid_package;
use crate::values::parse_name;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

// The resource types of CIM.
pub const CPU: u64 = 3;
pub const MEMORY: u64 = 4;
pub const IDE_CONTROLLER: u64 = 5;
pub const SCSI_CONTROLLER: u64 = 6;
pub const INTERFACE: u64 = 10;
pub const CD_DRIVE: u64 = 15;
pub const DVD_DRIVE: u64 = 16;
pub const DISK: u64 = 17;
/// SATA or NVMe. oVirt uses it for a video card.
pub const OTHER_CONTROLLER: u64 = 20;
pub const LOGICAL_DISK: u64 = 31;

/// Leaves room for a suffix within the 100 bytes of a name in a tar header.
const NAME_BYTES_MAX: usize = 80;

/// Bounds the searches among the devices. A VM with 64 disks has about 100.
const ITEMS_MAX: usize = 1_000;

pub struct System<'a> {
    pub element: Element<'a>,
    pub hardware: Element<'a>,
    /// VirtualBox's own description.
    pub virtualbox: Option<Element<'a>>,
    pub items: Vec<Element<'a>>,
    pub name: String,
    pub options: &'a Options,
    profile: Option<&'a str>,
}

impl<'a> System<'a> {
    pub fn find(root: Element<'a>, options: &'a Options, notes: &mut Vec<String>) -> Result<Self, Refusal> {
        let systems: Vec<_> = root.all("VirtualSystem").collect();
        let [element] = systems[..] else {
            let cause = format!("it describes {} VMs instead of one", systems.len());
            return Err(invalid_package(cause).hint("specify the export of a single VM"));
        };
        root.mark_attributes(&["version"]);
        let hardware = element.child("VirtualHardwareSection").unwrap_or(element);
        let own_name = element.field("Name").or_else(|| element.attribute("id")).unwrap_or_default();
        let name = match &options.name {
            Some(name) => name.clone(),
            None if element.child("DefinitionSection").is_some() && parse_name("", own_name).is_ok() => own_name.into(),
            None => plain_name(own_name),
        };
        if options.name.is_none() && name != own_name {
            notes.push(format!("the VM {} is named {name}; --name chooses another name", quoted(own_name)));
        }
        let profile = choose_profile(root, options, notes)?;
        let virtualbox = element.child("Machine");
        let mut system = Self { element, hardware, virtualbox, items: Vec::new(), name, options, profile };
        for item in hardware.children().filter(|child| child.is_item()) {
            if !system.is_in_profile(item) {
                item.mark_whole();
            } else if let Some(bound @ ("min" | "max")) = item.peek("bound") {
                notes.push(format!("the {bound}imum for {} is left out", item.label()));
                item.mark_whole();
            } else {
                system.items.push(item);
            }
        }
        if system.items.len() > ITEMS_MAX {
            return Err(invalid_package(format!("its VM has more than {ITEMS_MAX} devices")));
        }
        system.drop_overridden_items(notes);
        Ok(system)
    }

    /// A profile's item replaces the general one with the same id.
    fn drop_overridden_items(&mut self, notes: &mut Vec<String>) {
        let identity = |item: &Element<'a>| Some((item.peek_field("InstanceID")?, resource_type(*item)));
        let is_general = |item: &Element<'a>| item.peek("configuration").is_none();
        let specific: Vec<_> = self.items.iter().filter(|item| !is_general(item)).filter_map(identity).collect();
        let is_overridden = |item: &mut _| is_general(item) && identity(item).is_some_and(|id| specific.contains(&id));
        for item in self.items.extract_if(.., is_overridden) {
            notes.push(format!("{} is replaced by that of the profile", item.label()));
            item.mark_whole();
        }
    }

    pub fn is_in_profile(&self, element: Element<'_>) -> bool {
        element.peek("configuration").is_none_or(|list| list.split_whitespace().any(|id| Some(id) == self.profile))
    }

    pub fn items_of(&self, types: &[u64]) -> Vec<Element<'a>> {
        self.items.iter().copied().filter(|item| types.contains(&resource_type(*item))).collect()
    }

    pub fn virtualbox_part(&self, name: &'static str) -> Option<Element<'a>> {
        self.virtualbox?.all(name).next()
    }
}

pub fn resource_type(item: Element<'_>) -> u64 {
    item.peek_field("ResourceType").and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Marks what says which kind of device an item is.
pub fn accept(item: Element<'_>) {
    item.mark_attributes(&["configuration", "bound"]);
    item.mark_fields(&["ResourceType", "Type", "Device"]);
}

/// Reduces a name to ASCII letters and digits, with hyphens between its words.
pub fn plain_name(name: &str) -> String {
    let has_ascii = name.contains(|letter: char| letter.is_ascii_alphanumeric());
    let name = if has_ascii { name.to_owned() } else { deunicode::deunicode(name) };
    let words = name.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut plain = words.collect::<Vec<_>>().join("-");
    plain.truncate(NAME_BYTES_MAX);
    if plain.is_empty() { "vm".to_owned() } else { plain }
}

fn choose_profile<'a>(
    root: Element<'a>,
    options: &'a Options,
    notes: &mut Vec<String>,
) -> Result<Option<&'a str>, Refusal> {
    let mut ids = Vec::new();
    let mut default = None;
    for profile in root.all("DeploymentOptionSection").flat_map(|section| section.all("Configuration")) {
        let Some(id) = profile.attribute("id") else { continue };
        ids.push(id);
        if profile.attribute_as("default", parse_flag) == Some(true) {
            default.get_or_insert(id);
        }
    }
    let chosen = options.profile.as_deref().or(default).or(ids.first().copied());
    if let Some(id) = chosen {
        check_choice("--profile", "deployment profile", id, &ids)?;
        notes.push(format!("the deployment profile is {}; --profile chooses from {}", quoted(id), quoted_list(ids)));
    }
    Ok(chosen)
}
