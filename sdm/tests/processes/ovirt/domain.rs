//! Reads and verifies the metadata and the `images/` directory of a domain.

use super::image::FoundImage;
use super::image::read_image;
use super::names::all_names;
use super::names::is_uuid;
use super::names::visible_names;
use super::volume::FoundVolume;
use super::volume::keys_of;
use crate::host::text;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::process::Stdio;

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
    let id = dir.file_name().and_then(|name| name.to_str()).expect("the directory has a name");
    assert!(is_uuid(id), "{id} is no name of a domain");
    let keys = domain_keys(dir);
    let expect = |key: &str, value: &str| assert_eq!(keys[key], value, "{key} of {id}");
    expect("SDUUID", id);
    expect("VERSION", "5");
    expect("TYPE", "LOCALFS");
    expect("CLASS", "Data");
    expect("ROLE", "Regular");
    expect("REMOTE_PATH", text(dir.parent().expect("it has a parent directory")));
    assert!(is_uuid(&keys["POOL_UUID"]), "POOL_UUID is {:?}", keys["POOL_UUID"]);
    for (file, bytes) in [("inbox", 16 << 20), ("outbox", 16 << 20), ("ids", 0), ("leases", 0)] {
        let length = std::fs::metadata(dir.join("dom_md").join(file)).expect("vdsm wants it").len();
        assert_eq!(length, bytes, "length of {file}");
    }
    let visible = visible_names(&dir.join("images"));
    let images: Vec<_> = visible.iter().map(|image| read_image(&dir.join("images").join(image), id)).collect();
    check_sharing(&images);
    images
}

/// A volume in several images belongs to a template. It must be SHARED and the same file in all of them.
fn check_sharing(images: &[FoundImage]) {
    let mut places: BTreeMap<&str, Vec<&FoundVolume>> = BTreeMap::new();
    for volume in images.iter().flat_map(|image| &image.chain) {
        places.entry(&volume.name).or_default().push(volume);
    }
    for (name, places) in places.iter().filter(|(_, places)| places.len() > 1) {
        for volume in places {
            assert_eq!(volume.keys["VOLTYPE"], "SHARED", "{name} lies in several images, and {} ...", volume.image);
            for key in ["CAP", "FORMAT", "PUUID", "LEGALITY", "TYPE"] {
                assert_eq!(volume.keys[key], places[0].keys[key], "{key} of {name} in {}", volume.image);
            }
        }
        let inode = |volume: &FoundVolume| std::fs::metadata(&volume.file).expect("it was just read").ino();
        let first = inode(places[0]);
        assert!(places.iter().all(|volume| inode(volume) == first), "{name} is not one file in all images");
    }
}

/// Asserts that a fully collected domain has no images without volumes, and no dot names except sdm's marks.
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
    assert_eq!(sum, [format!("_SHA_CKSUM={}", sha1(&others.concat()))], "checksum of {content}");
    assert!(others.is_sorted(), "vdsm sorts the lines: {content}");
    let keys = keys_of(&lines);
    assert_eq!(keys.keys().map(String::as_str).collect::<Vec<_>>(), DOMAIN_KEYS, "keys of {content}");
    assert!(keys["DESCRIPTION"].len() <= 50, "DESCRIPTION of {content}");
    keys
}

fn sha1(text: &str) -> String {
    let mut command = Command::new("sha1sum");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("sha1sum is part of every system");
    child.stdin.take().expect("it has a pipe").write_all(text.as_bytes()).expect("it reads");
    let output = child.wait_with_output().expect("it ends");
    String::from_utf8_lossy(&output.stdout).split(' ').next().unwrap_or_default().to_owned()
}
