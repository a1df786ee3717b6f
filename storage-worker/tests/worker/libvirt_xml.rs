//! Tests stable paths, and the reading and writing of libvirt's XML.

use crate::fuzz_targets::vm_xml;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_host_io::hypervisor::Mirror;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::hypervisor::paths;
use sdm_host_io::hypervisor::xml;
use sdm_host_io::hypervisor::xml::DiskRef;
use sdm_host_io::hypervisor::xml::FilledDisk;
use sdm_host_io::hypervisor::xml::Template;
use sdm_proto::limits::VM_LEASES_MAX;
use uuid::Uuid;

const VM: Uuid = Uuid::from_u128(0xf00);

fn volume(disk: u128, layer: u128) -> StableVolume {
    let id = Uuid::from_u128;
    StableVolume { block: false, domain: id(0xd), disk: id(disk), volume: id(disk << 16 | layer), qcow2: layer > 0 }
}

fn domain(devices: &str) -> String {
    format!("<domain type='kvm'>\n<name>web</name><uuid>{VM}</uuid>\n<devices>\n{devices}</devices></domain>")
}

fn pick<'a>(random: &mut StdRng, choices: &[&'a str]) -> &'a str {
    choices[random.random_range(0..choices.len())]
}

#[test]
fn paths_are_read_in_every_spelling_that_leads_to_the_file() {
    let leaf = volume(1, 0);
    let path = paths::volume(&leaf);
    assert_eq!(path, format!("/run/sdm/{}/{}/{}", leaf.domain, leaf.disk, leaf.volume));
    for same in [path.clone(), format!("/var{path}"), path.replace('/', "//"), path.replace('/', "/./")] {
        assert_eq!(paths::parse_volume(&same, false), Some(leaf), "{same}");
        assert_eq!((paths::parse_lease(&format!("{same}.lease")), paths::parse_lease(&same)), (Some(leaf), None));
    }
    let (upper, short) = (path.replace("000d/", "000D/"), path.replace('-', ""));
    for other in [&path[1..], &format!("/srv{path}"), &format!("{path}/x"), &format!("{path}/.."), &upper, &short] {
        assert_eq!(paths::parse_volume(other, false), None, "{other}");
    }
}

#[test]
fn written_disks_and_leases_are_read_back() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let disks: Vec<_> = (0..random.random_range(1..5))
            .map(|disk| VmDisk {
                device: format!("{}{disk}", pick(&mut random, &["vd", "'/><x a='", "\"&amp;<", "é"])),
                bus: pick(&mut random, &["", "virtio", "]]>'"]).to_owned(),
                read_only: random.random(),
                chain: (0..random.random_range(1..=64)).map(|layer| volume(disk, layer)).collect(),
                has_foreign_layer: false,
                overlays: Vec::new(),
                mirror: None,
                discards: false,
            })
            .collect();
        let leases: Vec<_> = disks.iter().map(|disk| disk.chain[0]).collect();
        let elements =
            disks.iter().map(|disk| xml::disk_element(disk, true)).chain(leases.iter().map(xml::lease_element));
        let text = domain(&elements.collect::<String>());
        let vm = xml::parse_vm(&text).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!((vm.id, &vm.disks, &vm.leases), (VM, &disks, &leases), "seed {seed}");
        assert_eq!(text.matches("<source ").count(), text.matches("relabel='no'").count());
    }
}

#[test]
fn mirrors_foreign_layers_and_the_agent_are_found() {
    let [first, second, target] = [volume(1, 0), volume(2, 0), volume(1, 1)].map(|volume| paths::volume(&volume));
    let vm = xml::parse_vm(&domain(&format!(
        "<disk><source file='{first}'/><target dev='vda'/>
           <mirror job='copy' ready='yes'><format type='qcow2'/><source file='{target}'/></mirror></disk>
         <disk><driver type='qcow2'/><source file='{second}.snap'/><target dev='vdb'/>
           <backingStore><format type='raw'/><source file='{second}'/><backingStore/></backingStore></disk>
         <disk><source file='/srv/own'/><target dev='vdc'/></disk>
         <lease><lockspace>other</lockspace><key>other</key><target path='{first}.lease'/></lease>
         <channel><target type='virtio' name='org.qemu.guest_agent.0'/></channel>"
    )));
    let vm = vm.unwrap();
    assert_eq!(vm.disks[0].mirror, Some(Mirror { target: Some(volume(1, 1)), ready: true }));
    assert_eq!((vm.disks[0].has_foreign_layer, vm.disks[1].has_foreign_layer), (false, true));
    assert_eq!((&vm.other_devices[..], vm.leases.len(), vm.has_agent), (&["vdc".to_owned()][..], 0, true));
    assert_eq!([xml::free_device(&vm, "virtio"), xml::free_device(&vm, "scsi")], ["vdd", "sda"]);
}

#[test]
fn only_a_source_under_the_stable_paths_counts_as_an_sdm_disk() {
    let path = paths::volume(&volume(1, 0));
    let odd = [b"\xff<<", &vec![b'x'; xml::BYTES_MAX][..]].concat();
    assert!(xml::mentions_sdm_disk([&odd, format!("<source file=\"/var/{path}\"").as_bytes()].concat()));
    assert!(!xml::mentions_sdm_disk(odd));
    assert!(!xml::mentions_sdm_disk(domain(&format!("<title>{path}</title><source file='/srv{path}' a='{path}'/>"))));
}

#[test]
fn bad_definitions_are_refused_with_their_cause() {
    let disk = "<disk><source sdm='a'/></disk>\n";
    let many: String = (0..300).map(|number| format!("<disk><source sdm='{number}'/></disk>")).collect();
    let attributes: String = (0..100_000).map(|number| format!(" a{number}=''")).collect();
    for (text, cause) in [
        (String::new(), "has no element"),
        ("<domain>\n<name>web</name>".to_owned(), "ends in line 2"),
        ("<domain>\r\n  <name>web</nam></domain>".to_owned(), "line 2, column 12"),
        ("<!DOCTYPE d [<!ENTITY a SYSTEM 'b'>]><domain>&a;</domain>".to_owned(), "DOCTYPE"),
        ("<disk/>".to_owned(), "not <domain>"),
        ("<domain/>".to_owned(), "no <name>"),
        ("<domain><name>a</name><uuid>\u{85}b</uuid></domain>".to_owned(), r#""\u{85}b" is not a UUID"#),
        (domain(&" ".repeat(xml::BYTES_MAX)), "larger than 4 MiB"),
        (domain(&"<a/>".repeat(300_000)), "nodes"),
        (domain(&("<a>".repeat(100_000) + &"</a>".repeat(100_000))), "nested"),
        (domain(&format!("<a{attributes}/>")), "attributes"),
        (domain(&disk.repeat(2)), "line 5, column 1 of the VM's XML: the disk \"a\" is named twice"),
        (domain(&many), "more than 256 disks"),
        (domain("<disk><source sdm=' '/></disk>"), "names no disk"),
        (domain("<disk><source file='/run/sdm/top'/></disk>"), "not the path of a volume"),
    ] {
        let error = Template::parse(&text).expect_err(cause);
        assert!(error.message.contains(cause) && !error.hint.is_empty(), "{cause}: {error}");
    }
}

#[test]
fn a_filled_template_keeps_the_rest_of_the_text() {
    let kept = [
        "<?xml version=\"1.0\"?>\r\n<!-- mine -->\r\n<domain type='kvm' xmlns:q=\"urn:q\">\r\n<name>a &amp; <![CDATA[<b>]]></name>",
        "discard=\"unmap\" error_policy='report'><iothreads/></driver>",
        "<seclabel model='selinux' relabel='no'/>",
        "<boot order='1'/><address type='pci' slot='0x09'/></disk>",
        "<disk><source file='/srv/own'/><target dev='vda'/></disk><lease><target path='/srv/lease'/></lease>",
        "</devices><q:disk><q:source sdm='c'/></q:disk></domain>\r\n",
    ];
    let [head, driver, label, rest, own, tail] = kept;
    let text = format!(
        "\u{feff}{head}<devices><disk><driver cache='unsafe' {driver}<source sdm=' a '>{label}</source>{rest}\
         <disk device='cdrom'><source sdm='b'/></disk>{own}{tail}"
    );
    let template = Template::parse(&text).unwrap();
    let named = |disk: &str, read_only| DiskRef { disk: disk.to_owned(), read_only };
    assert_eq!((template.name(), template.id()), ("a & <b>", None));
    assert_eq!(template.disks(), [named("a", false), named("b", true)]);
    let filled = template
        .fill(&[1, 2].map(|disk| FilledDisk { chain: vec![volume(disk, 0)], leased: true, discards: false }), VM);
    assert!(kept.iter().all(|part| filled.contains(part)) && !filled.contains("unsafe"), "{filled}");
    let vm = xml::parse_vm(&filled).unwrap();
    let targets: Vec<_> = vm.disks.iter().map(|disk| (disk.device.as_str(), disk.bus.as_str())).collect();
    assert_eq!((vm.id, targets, vm.leases), (VM, vec![("vdb", "virtio"), ("sda", "sata")], vec![volume(1, 0)]));
}

#[test]
fn filling_again_replaces_stale_chains_and_leases() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let count: u128 = random.random_range(0..30);
        let element = |disk| {
            let driver = pick(&mut random, &["", "<driver/>", "\n <driver name = 'x' type=\"vmdk\"></driver >"]);
            let end = pick(&mut random, &["/>", " index='2' />", "></source>", "><seclabel model='dac'/>\n</source>"]);
            let more = pick(&mut random, &["", "<target/>", "<target bus='scsi'/>", "<backingStore/><mirror/>"]);
            format!("<disk{}>{driver}<source sdm='{disk}'{end}{more}</disk>", pick(&mut random, &["", " type='block'"]))
        };
        let mut text = domain(&(0..count).map(element).collect::<String>());
        for _ in 0..3 {
            let disk = |disk| {
                let root: u128 = random.random_range(0..4);
                let chain = (root..root + random.random_range(1..4)).map(|layer| volume(disk, layer)).collect();
                FilledDisk { chain, leased: random.random(), discards: random.random() }
            };
            let disks: Vec<_> = (0..count).map(disk).collect();
            text = Template::parse(&text).unwrap().fill(&disks, Uuid::nil());
            let vm = xml::parse_vm(&text).unwrap_or_else(|error| panic!("seed {seed}: {error}\n{text}"));
            assert!(vm.disks.iter().map(|disk| &disk.chain).eq(disks.iter().map(|disk| &disk.chain)), "{seed}: {text}");
            let leaves = disks.iter().filter(|disk| disk.leased).filter_map(|disk| disk.chain.last());
            let leased = leaves.take(VM_LEASES_MAX).map(|leaf| leaf.volume);
            assert!(vm.leases.iter().map(|lease| lease.volume).eq(leased), "seed {seed}: {text}");
            let devices: std::collections::BTreeSet<_> = vm.disks.iter().map(|disk| &disk.device).collect();
            assert_eq!((vm.id, devices.len()), (VM, disks.len()), "seed {seed}: {text}");
            assert_eq!(text.matches("<source ").count(), text.matches("model='dac'").count(), "seed {seed}: {text}");
        }
    }
}

#[test]
fn damaged_templates_are_refused_or_filled_correctly() {
    let (seeds, mut accepted) = (vm_xml::seeds(), 0);
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut input = seeds[random.random_range(0..seeds.len())].clone();
        let cuts: Vec<_> = (0..input.len()).filter(|at| b"< ".contains(&input[*at])).collect();
        let [from, to, at] = [(); 3].map(|()| random.random_range(0..cuts.len() - 4));
        let chunk = input[cuts[from]..cuts[from + to % 4]].to_vec();
        input.splice(cuts[at]..cuts[at + random.random_range(0..2)], chunk);
        accepted += usize::from(vm_xml::run(&input));
    }
    assert!(accepted > 200, "only {accepted} inputs reached the end");
}
