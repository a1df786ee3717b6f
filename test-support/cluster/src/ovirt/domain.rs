//! Reads and verifies the metadata and the `images/` directory of a domain.

use super::image::FoundImage;
use super::image::read_image;
use super::names::all_names;
use super::names::is_uuid;
use super::names::visible_names;
use super::volume::FoundVolume;
use super::volume::keys_of;
use sdm_test_processes::text;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::process::Stdio;

const MIB: u64 = 1 << 20;

/// Keys that a domain of version 5 has.
const DOMAIN_KEYS: [&str; 16] = [
    "ALIGNMENT",
    "BLOCK_SIZE",
    "CLASS",
    "DESCRIPTION",
    "IOOPTIMEOUTSEC",
    "LEASERETRIES",
    "LEASETIMESEC",
    "LOCKPOLICY",
    "LOCKRENEWALINTERVALSEC",
    "POOL_UUID",
    "REMOTE_PATH",
    "ROLE",
    "SDUUID",
    "TYPE",
    "VERSION",
    "_SHA_CKSUM",
];

/// Reads a domain, asserts everything that oVirt relies on, and returns its volumes.
#[track_caller]
pub fn read_domain(dir: &Path) -> Vec<FoundVolume> {
    read_images(dir).into_iter().flat_map(|image| image.chain).collect()
}

/// Like `read_domain`, but returns the images.
#[track_caller]
pub fn read_images(dir: &Path) -> Vec<FoundImage> {
    let pool = &domain_keys(dir)["POOL_UUID"];
    assert!(is_uuid(pool), "POOL_UUID is {pool:?}");
    read(dir)
}

/// Reads a domain that oVirt is to attach.
#[track_caller]
pub fn read_detached(dir: &Path) -> Vec<FoundImage> {
    assert_eq!(domain_keys(dir)["POOL_UUID"], "");
    has_no_file_of_sdm(dir);
    let images = read(dir);
    for volume in images.iter().flat_map(|image| &image.chain) {
        let own = dir.join("images").join(&volume.keys["IMAGE"]).join(&volume.name).with_extension("meta");
        assert_eq!(inode(&volume.file.with_extension("meta")), inode(&own), "{} is not linked", own.display());
    }
    images
}

/// vdsm deletes the three files of each volume and then expects the image's directory to be empty.
#[track_caller]
pub fn has_no_file_of_sdm(dir: &Path) {
    for image in all_names(&dir.join("images")) {
        assert!(is_uuid(&image), "{image} is left in images/");
        for name in all_names(&dir.join("images").join(&image)) {
            let volume = name.strip_suffix(".meta").or(name.strip_suffix(".lease")).unwrap_or(&name);
            assert!(is_uuid(volume), "{name} is left in image {image}");
        }
    }
}

#[track_caller]
fn read(dir: &Path) -> Vec<FoundImage> {
    let id = dir.file_name().and_then(|name| name.to_str()).expect("the directory has a name");
    assert!(is_uuid(id), "{id} is no name of a domain");
    let keys = domain_keys(dir);
    let expect = |key: &str, value: &str| assert_eq!(keys[key], value, "{key} of {id}");
    expect("SDUUID", id);
    expect("VERSION", "5");
    expect("CLASS", "Data");
    expect("ROLE", "Regular");
    let is_nfs = keys["TYPE"] == "NFS";
    if is_nfs {
        assert!(keys["REMOTE_PATH"].contains(":/"), "REMOTE_PATH is {:?}", keys["REMOTE_PATH"]);
    } else {
        expect("TYPE", "LOCALFS");
        expect("REMOTE_PATH", text(dir.parent().expect("it has a parent directory")));
    }
    // A local domain has leases only after SANLock was turned on.
    let area = if is_nfs || dir.join("dom_md/xleases").exists() { MIB } else { 0 };
    for (file, bytes) in [("inbox", 16 * MIB), ("outbox", 16 * MIB), ("ids", area), ("leases", 2 * area)] {
        let length = std::fs::metadata(dir.join("dom_md").join(file)).expect("vdsm wants it").len();
        assert_eq!(length, bytes, "length of {file}");
    }
    let visible = visible_names(&dir.join("images"));
    let images: Vec<_> = visible.iter().map(|image| read_image(&dir.join("images").join(image), id)).collect();
    check_sharing(&images);
    if is_nfs {
        check_leases(dir, id, &images);
    }
    images
}

/// On shared storage, each volume has a lease that names the domain and the volume, and its links share that file.
fn check_leases(dir: &Path, domain: &str, images: &[FoundImage]) {
    let names = |file: &Path, offset: u64, names: [&str; 2]| {
        let mut record = [0; 152];
        std::fs::File::open(file).and_then(|file| file.read_exact_at(&mut record, offset)).expect("it is initialized");
        let record = String::from_utf8_lossy(&record);
        assert!(names.iter().all(|name| record.contains(name)), "{} does not name {names:?}", file.display());
    };
    names(&dir.join("dom_md/leases"), MIB, [domain, "SDM"]);
    names(&dir.join("dom_md/xleases"), MIB, [domain, "0001"]);
    let mut inodes = BTreeMap::new();
    for volume in images.iter().flat_map(|image| &image.chain) {
        let lease = volume.file.with_extension("lease");
        names(&lease, 0, [domain, &volume.name]);
        let found = lease.metadata().expect("it was just read");
        assert!(found.len() == MIB && found.blocks() * 512 < MIB / 8, "{} is not a sparse MiB", lease.display());
        assert_eq!(*inodes.entry(&volume.name).or_insert(found.ino()), found.ino(), "{}", lease.display());
    }
}

fn inode(file: &Path) -> u64 {
    std::fs::metadata(file).unwrap_or_else(|error| panic!("{}: {error}", file.display())).ino()
}

/// A volume in several images belongs to a template. It must be SHARED and the same file in all of them. vdsm takes the
/// image with only that volume for the template, and finds it through IMAGE. Any other volume names its own image.
fn check_sharing(images: &[FoundImage]) {
    let mut places: BTreeMap<&str, Vec<&FoundVolume>> = BTreeMap::new();
    for volume in images.iter().flat_map(|image| &image.chain) {
        places.entry(&volume.name).or_default().push(volume);
    }
    let templates = images.iter().filter(|image| image.chain.len() == 1 && image.chain[0].keys["VOLTYPE"] == "SHARED");
    let templates: BTreeMap<_, _> = templates.map(|image| (&image.chain[0].name, &image.name)).collect();
    for volume in places.values().flatten() {
        let owner = templates.get(&volume.name).copied().unwrap_or(&volume.image);
        assert_eq!(&volume.keys["IMAGE"], owner, "IMAGE of {} in {}", volume.name, volume.image);
    }
    for (name, places) in places.iter().filter(|(_, places)| places.len() > 1) {
        for volume in places {
            assert_eq!(volume.keys["VOLTYPE"], "SHARED", "{name} lies in several images, and {} ...", volume.image);
            for key in ["CAP", "FORMAT", "PUUID", "LEGALITY", "TYPE"] {
                assert_eq!(volume.keys[key], places[0].keys[key], "{key} of {name} in {}", volume.image);
            }
        }
        let first = inode(&places[0].file);
        assert!(places.iter().all(|volume| inode(&volume.file) == first), "{name} is not one file in all images");
    }
}

/// Asserts that a fully collected domain has no images without volumes, and no temporary names except sdm's marks.
#[track_caller]
pub fn nothing_is_left_over(dir: &Path) {
    let hidden: Vec<_> = all_names(&dir.join("images")).into_iter().filter(|name| name.starts_with('.')).collect();
    assert!(hidden.is_empty(), "left over in {}: {hidden:?}", dir.display());
    for name in all_names(dir.parent().expect("it has a parent directory")) {
        assert!(!name.starts_with(".sdm"), "left over beside the domain: {name}");
    }
}

fn domain_keys(dir: &Path) -> BTreeMap<String, String> {
    let content = std::fs::read_to_string(dir.join("dom_md/metadata")).expect("metadata is text");
    let lines: Vec<&str> = content.lines().collect();
    let (sum, others): (Vec<&str>, Vec<&str>) = lines.iter().partition(|line| line.starts_with("_SHA_CKSUM="));
    // vdsm hashes each character beyond ASCII as a decimal XML reference.
    let spelled = |c: char| if c.is_ascii() { c.to_string() } else { format!("&#{};", u32::from(c)) };
    let hashed: String = others.concat().chars().map(spelled).collect();
    assert_eq!(sum, [format!("_SHA_CKSUM={}", sha1(&hashed))], "checksum of {content}");
    assert!(others.is_sorted(), "vdsm sorts the lines: {content}");
    let keys = keys_of(&lines);
    assert_eq!(keys.keys().map(String::as_str).collect::<Vec<_>>(), DOMAIN_KEYS, "keys of {content}");
    assert!(keys["DESCRIPTION"].len() <= 50, "DESCRIPTION of {content}");
    keys
}

pub fn sha1(text: &str) -> String {
    let mut command = Command::new("sha1sum");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("sha1sum is part of every system");
    child.stdin.take().expect("it has a pipe").write_all(text.as_bytes()).expect("it reads");
    let output = child.wait_with_output().expect("it ends");
    String::from_utf8_lossy(&output.stdout).split(' ').next().unwrap_or_default().to_owned()
}
