//! Fuzzes a VM's XML: a template that is accepted can be filled, and the result names exactly the catalog's chains.
//! A definition that is stored can be defined again, and its firmware files are in libvirt's directory.

use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::xml;
use sdm_host_io::hypervisor::xml::FilledDisk;
use sdm_host_io::hypervisor::xml::Template;
use sdm_proto::ids::DiskId;
use uuid::Uuid;

fn filled(disk: usize) -> FilledDisk {
    let id = |number: usize| Uuid::from_u128(number as u128);
    let layer = |layer| StableVolume {
        block: false,
        domain: id(7),
        disk: id(disk),
        volume: id(100 * disk + layer),
        qcow2: layer > 0,
    };
    FilledDisk { chain: (0..=disk % 3).map(layer).collect(), leased: true, discards: true }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let text = "<?xml version='1.0'?>\n<domain type='kvm' xmlns:q='urn:q'>\n <name>w&#233;b</name>\n <devices>\n  \
                <disk><source sdm='a'/></disk>\n  <disk device='cdrom'><driver cache='unsafe'/><source sdm=\"b\">\
                <seclabel model='dac'/></source><target bus='scsi'/><!-- c --></disk>\n  \
                <disk><source file='/srv/c'/><target dev='vda'/></disk>\n </devices>\n <q:x/>\n</domain>\n";
    let again = Template::parse(text).expect("a template").fill(&[filled(1), filled(2)], Uuid::nil());
    let firmware = "<os firmware='efi'><nvram>/var/lib/libvirt/qemu/nvram/a</nvram></os><devices><tpm><backend \
                    type='emulator'/></tpm><interface/>";
    vec![text.into(), again.into(), text.replace("<devices>", firmware).replace("unsafe", "none").into()]
}

pub fn run(input: &[u8]) -> bool {
    xml::mentions_sdm_disk(input);
    let Ok(text) = std::str::from_utf8(input) else { return false };
    _ = xml::parse_vm(text);
    xml::hardware(text);
    xml::cpus_and_memory(text);
    xml::fragments(text);
    if let Ok(template) = xml::Template::parse(text) {
        let disks = template.disks().into_iter().map(|used| (used.disk.clone(), used.disk + "-clone")).collect();
        let clone = xml::clone_definition(text, "clone", &disks, Some("seed"), &[]).expect("a template can be cloned");
        xml::differences(text, &clone);
    }
    for path in xml::firmware_files(text).into_iter().filter_map(|file| file.path) {
        assert!(path.starts_with("/var/lib/libvirt") && !path.to_string_lossy().contains("/../"), "{path:?}");
    }
    let define =
        |text: &str| xml::parse_definition(text, Uuid::nil(), |name| Ok(DiskId::derive("disk", &[name.as_bytes()])));
    if let Ok(stored) = define(text) {
        let text = xml::render(&stored, |disk| disk.to_string());
        let again = define(&text).unwrap_or_else(|error| panic!("{error:?}: {text}"));
        assert_eq!(again.drives.len(), stored.drives.len(), "{text}");
    }
    let Ok(template) = Template::parse(text) else { return false };
    let disks: Vec<_> = (0..template.disks().len()).map(filled).collect();
    let text = template.fill(&disks, Uuid::nil());
    let again = Template::parse(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    assert_eq!((again.name(), again.disks().len()), (template.name(), disks.len()), "{text}");
    assert!(disks.is_empty() || xml::mentions_sdm_disk(&text), "{text}");
    // The user's own disks may still be refused, or be overlays of a stable path.
    let Ok(vm) = xml::parse_vm(&text) else { return false };
    let chains = vm.disks.iter().filter(|disk| !disk.has_foreign_layer).map(|disk| &disk.chain);
    assert!(chains.eq(disks.iter().map(|disk| &disk.chain)), "{text}");
    true
}
