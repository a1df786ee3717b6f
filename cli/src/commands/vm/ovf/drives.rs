//! Translates disks, CD-ROM drives and their controllers.

use super::boot::Device;
use super::boot::DeviceKind;
use super::boot::Fallback;
use super::element::Element;
use super::element::parse_flag;
use super::images::Content;
use super::images::Image;
use super::images::find_resource;
use super::options::Controller;
use super::platform::Platform;
use super::properties::Properties;
use super::system;
use super::system::System;
use super::system::accept;
use super::system::resource_type;
use crate::transfer::import::invalid_package;
use quick_xml::escape::escape;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_vm_xml::free_name;

const IDE_DRIVES_MAX: usize = 4;

/// Every model of SCSI controller takes this many.
const SCSI_DRIVES_MAX: usize = 7;

pub struct Drives<'a> {
    system: &'a System<'a>,
    properties: &'a Properties<'a>,
    platform: Platform,
    device_names: Vec<String>,
    /// Each with the number of its drives.
    scsi_controllers: Vec<(Controller, usize)>,
    pub devices: Vec<Device<'a>>,
    pub images: Vec<Image>,
    pub notes: Vec<String>,
}

impl<'a> Drives<'a> {
    pub fn read(system: &'a System<'a>, properties: &'a Properties<'a>, platform: Platform) -> Result<Self, Refusal> {
        let mut drives = Self {
            system,
            properties,
            platform,
            device_names: Vec::new(),
            scsi_controllers: Vec::new(),
            devices: Vec::new(),
            images: Vec::new(),
            notes: Vec::new(),
        };
        let mut disks = drives.by_position(&[system::DISK, system::LOGICAL_DISK]);
        disks.retain(|item| resource_type(*item) == system::DISK || item.peek_field("HostResource").is_some());
        let cdroms = drives.by_position(&[system::CD_DRIVE, system::DVD_DRIVE]);
        let mut environment = properties.environment(system, &mut drives.notes)?.map(|text| Image {
            name: format!("{}-env", system.name),
            content: Content::Environment(text),
            capacity: None,
            is_raw: true,
            is_medium: true,
        });
        if disks.len() + cdroms.len() + environment.iter().len() > RUN_DISKS_MAX {
            return Err(invalid_package(format!("its VM has more than {RUN_DISKS_MAX} disks and CD-ROM drives")));
        }
        for (number, item) in (1..).zip(disks) {
            drives.add_disk(item, number)?;
        }
        for (number, item) in (1..).zip(cdroms) {
            let medium = drives.medium(item, number)?.or_else(|| environment.take());
            drives.add_cdrom(Some(item), medium);
        }
        if environment.is_some() {
            drives.add_cdrom(None, environment);
        }
        if drives.devices.iter().all(|device| device.fallback == Fallback::Never) {
            return Err(invalid_package("its VM has no disk that is connected"));
        }
        Ok(drives)
    }

    pub fn controller_elements(&self) -> Vec<String> {
        let element =
            |(index, (model, _)): (usize, &_)| format!("<controller type='scsi' index='{index}' model='{model}'/>");
        self.scsi_controllers.iter().enumerate().map(element).collect()
    }

    fn parent(&self, item: Element<'a>) -> Option<Element<'a>> {
        let with_id = |id| self.system.items.iter().copied().find(|other| other.peek_field("InstanceID") == Some(id));
        let controller = item.field_as("Parent", with_id)?;
        accept(controller);
        Some(controller)
    }

    /// Sorts drives by their controller's address and their own. Kinds of controllers keep the order of their first drives.
    fn by_position(&self, types: &[u64]) -> Vec<Element<'a>> {
        let items = self.system.items_of(types);
        let kinds: Vec<_> = items.iter().map(|item| self.parent(*item).map(resource_type)).collect();
        let mut positioned = Vec::new();
        for item in items {
            accept(item);
            let parent = self.parent(item);
            let kind = kinds.iter().position(|kind| *kind == parent.map(resource_type));
            let address = parent.and_then(|parent| parent.number("Address").or(parent.number("BusNumber")));
            let id = parent.and_then(|parent| parent.number("InstanceID"));
            positioned.push(((kind, address, id, item.number("AddressOnParent")), item));
        }
        positioned.sort_by_key(|(position, _)| *position);
        positioned.into_iter().map(|(_, item)| item).collect()
    }

    fn add_disk(&mut self, item: Element<'a>, number: usize) -> Result<(), Refusal> {
        let missing = |reference| invalid_package(format!("it lacks the disk {}", quoted(reference)));
        let disk = match item.field("HostResource") {
            Some(reference) => find_resource(item.root(), reference).ok_or_else(|| missing(reference))?,
            None => item,
        };
        let image = Image::read(format!("{}-disk{number}", self.system.name), disk, false, self.properties)?;
        if item.flag("IsPlugged") == Some(false) {
            self.add_unattached(image, "sdm vm attach");
            return Ok(());
        }
        let interface = disk.attribute("disk-interface");
        let model = interface.or_else(|| self.controller_model(item));
        let (target, place) = self.place(self.disk_controller(model.unwrap_or_default()));
        let mut xml = format!("<disk><source sdm='{}'/>{target}", escape(&image.name));
        // oVirt's guests see the disk's id as its serial number.
        if let Some(id) = interface.and(disk.peek("diskId")).and_then(|id| uuid::Uuid::try_parse(id).ok()) {
            xml += &format!("<serial>{id}</serial>");
        }
        let mut note = format!("{} is {place}{}", image.label(), self.original_place(item, model));
        let read_only = [
            item.flag("IsReadOnly"),
            disk.attribute_as("read-only", parse_flag),
            item.setting("guestReadOnly", parse_flag),
        ];
        if read_only.contains(&Some(true)) {
            if target.contains("bus='ide'") || target.contains("bus='sata'") {
                note += "; it was read-only, which this controller does not support";
            } else {
                xml += "<readonly/>";
            }
        }
        let is_bootable = disk.attribute_as("boot", parse_flag) != Some(false);
        let fallback = if is_bootable { Fallback::First } else { Fallback::Last };
        self.devices.push(Device { kind: DeviceKind::Disk, item: Some(item), fallback, xml });
        self.notes.push(note);
        self.images.push(image);
        Ok(())
    }

    fn add_unattached(&mut self, image: Image, command: &str) {
        let command = format!("{command} {} {}", self.system.name, image.name);
        self.notes.push(format!("{} was not active, so the VM lacks it; to add it: {command}", image.label()));
        self.images.push(image);
    }

    /// The descriptor's word for a drive's controller.
    fn controller_model(&self, item: Element<'a>) -> Option<&'a str> {
        let parent = self.parent(item)?;
        let subtype = parent.field("ResourceSubType");
        match resource_type(parent) {
            system::IDE_CONTROLLER => Some("IDE"),
            system::SCSI_CONTROLLER if subtype.is_some_and(|name| name.contains("virtio")) => Some("virtio-scsi"),
            system::SCSI_CONTROLLER => subtype.or(Some("SCSI")),
            _ => subtype,
        }
    }

    fn original_place(&self, item: Element<'a>, model: Option<&str>) -> String {
        let Some(model) = model else { return String::new() };
        let bus = self.parent(item).and_then(|parent| parent.number("Address")).unwrap_or(0);
        let address = item.number("AddressOnParent").map(|unit| format!(" at {bus}:{unit}")).unwrap_or_default();
        format!("; it was on {}{address}", quoted(model))
    }

    fn disk_controller(&self, model: &str) -> Controller {
        if let Some(chosen) = self.system.options.disk_controller {
            return chosen;
        }
        // Builds of OVMF often lack the drivers for VMware's controllers.
        let can_boot_from = |device| !self.platform.is_uefi && self.system.options.can_emulate(device);
        match model.to_ascii_lowercase().replace(['-', '_'], "").as_str() {
            "virtio" => Controller::Virtio,
            "virtioscsi" => Controller::VirtioScsi,
            "sata" | "ahci" | "vmware.sata.ahci" => Controller::Sata,
            "virtualscsi" if can_boot_from("pvscsi") => Controller::Vmpvscsi,
            "lsilogicsas" if can_boot_from("mptsas1068") => Controller::Lsisas1068,
            // QEMU's lsilogic is another chip than VMware's, and few guests have its driver.
            _ => self.platform.built_in_controller(),
        }
    }

    /// Takes the next free place on a controller. Returns its elements, and its description for a note.
    fn place(&mut self, mut controller: Controller) -> (String, String) {
        let ide_drives = self.device_names.iter().filter(|name| name.starts_with("hd")).count();
        let has_free_ide = self.platform.is_i440fx && ide_drives < IDE_DRIVES_MAX;
        if controller == Controller::Ide && !has_free_ide {
            controller = Controller::Sata;
        }
        let (bus, address) = match controller {
            Controller::Virtio => ("virtio", String::new()),
            Controller::Sata => ("sata", String::new()),
            Controller::Ide => ("ide", String::new()),
            Controller::VirtioScsi | Controller::Lsilogic => ("scsi", self.scsi_address(controller, "unit")),
            // These have one LUN on each target.
            Controller::Lsisas1068 | Controller::Vmpvscsi => ("scsi", self.scsi_address(controller, "target")),
        };
        let device = free_name(bus, |name| self.device_names.iter().any(|used| used == name));
        self.device_names.push(device.clone());
        (format!("<target dev='{device}' bus='{bus}'/>{address}"), format!("{device} on {controller}"))
    }

    fn scsi_address(&mut self, model: Controller, attribute: &str) -> String {
        let controllers = &mut self.scsi_controllers;
        let with_room = controllers.iter().position(|(other, drives)| *other == model && *drives < SCSI_DRIVES_MAX);
        let index = with_room.unwrap_or(controllers.len());
        if with_room.is_none() {
            controllers.push((model, 0));
        }
        let (_, drives) = &mut controllers[index];
        let address = format!("<address type='drive' controller='{index}' {attribute}='{drives}'/>");
        *drives += 1;
        address
    }

    /// The image that is in a drive when the VM starts.
    fn medium(&mut self, item: Element<'a>, number: usize) -> Result<Option<Image>, Refusal> {
        let is_connected = item.flag("AutomaticAllocation").or(item.flag("IsPlugged")) != Some(false);
        item.mark_fields(&["ResourceSubType", "IsReadOnly"]);
        let Some(reference) = item.field("HostResource") else { return Ok(None) };
        let is_absent = |file: &Element<'a>| {
            let absent = &self.system.options.absent_files;
            file.peek("size") == Some("0") || absent.iter().any(|href| file.peek("href") == Some(href.as_str()))
        };
        let Some(resource) = find_resource(item.root(), reference).filter(|file| !is_absent(file)) else {
            self.notes.push(format!("the medium {} is left out, because the export lacks it", quoted(reference)));
            return Ok(None);
        };
        let image = Image::read(format!("{}-cd{number}", self.system.name), resource, true, self.properties)?;
        if is_connected {
            return Ok(Some(image));
        }
        self.add_unattached(image, "sdm vm insert");
        Ok(None)
    }

    fn add_cdrom(&mut self, item: Option<Element<'a>>, medium: Option<Image>) {
        let (target, place) = self.place(self.platform.built_in_controller());
        let label = medium.as_ref().map_or_else(|| "an empty drive".to_owned(), Image::label);
        let original = item.map(|item| self.original_place(item, self.controller_model(item))).unwrap_or_default();
        self.notes.push(format!("{label} is the CD-ROM {place}{original}"));
        let source =
            medium.as_ref().map(|image| format!("<source sdm='{}'/>", escape(&image.name))).unwrap_or_default();
        let may_boot = matches!(medium, Some(Image { content: Content::File(_), .. }));
        let fallback = if may_boot { Fallback::Last } else { Fallback::Never };
        let xml = format!("<disk device='cdrom'>{source}{target}");
        self.devices.push(Device { kind: DeviceKind::Cdrom, item, fallback, xml });
        self.images.extend(medium);
    }
}
