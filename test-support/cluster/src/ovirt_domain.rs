//! Builds a domain as oVirt leaves it, with qemu-img and plain text. It uses no code of sdm.

use sdm_test_processes::run;
use sdm_test_processes::text;
use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

pub const NO_PARENT: &str = "00000000-0000-0000-0000-000000000000";

/// The default virtual size of a volume.
pub const SIZE: u64 = 4 << 20;

/// An id that differs from others in its first digits, as random ones do.
pub fn id(number: u32) -> String {
    format!("{:08x}-1111-4222-8333-{number:012x}", number.wrapping_mul(0x9e37_79b1))
}

pub fn alias(name: &str) -> String {
    format!(r#"{{"DiskAlias":"{name}","DiskDescription":""}}"#)
}

pub fn keys_of(file: &Path) -> BTreeMap<String, String> {
    let lines = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    lines.lines().filter_map(|line| line.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect()
}

pub fn lines_of(keys: &BTreeMap<String, String>) -> Vec<String> {
    keys.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Changes keys of a volume's `.meta` file.
pub fn set_meta(volume: &Path, changes: &[(&str, &str)]) {
    let file = volume.with_extension("meta");
    let mut keys = if file.exists() { keys_of(&file) } else { BTreeMap::new() };
    keys.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    std::fs::write(file, lines_of(&keys).join("\n") + "\nEOF\n").expect("written");
}

pub fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).expect("a name")
}

pub fn format_of(volume: &Path) -> &'static str {
    if keys_of(&volume.with_extension("meta"))["FORMAT"] == "RAW" { "raw" } else { "qcow2" }
}

/// Fills the 64 KiB block with this number with that byte, as a guest would.
pub fn write_block(volume: &Path, block: u8) {
    run(
        "qemu-io",
        &["-f", format_of(volume), "-c", &format!("write -P {block} {}k 64k", u32::from(block) * 64), text(volume)],
    );
}

/// Checks that a guest sees the blocks of `write_block`.
#[track_caller]
pub fn assert_blocks(volume: &Path, blocks: &[u8]) {
    let reads: Vec<_> = blocks.iter().map(|block| format!("read -P {block} {}k 64k", u32::from(*block) * 64)).collect();
    let mut arguments = vec!["-r", "-f", format_of(volume), text(volume)];
    arguments.extend(reads.iter().flat_map(|read| ["-c", read]));
    run("qemu-io", &arguments);
}

pub struct OvirtDomain {
    /// The domain's own directory.
    pub root: PathBuf,
    /// The virtual size of new volumes.
    pub size: u64,
    version: u32,
}

impl OvirtDomain {
    /// An empty NFS domain in no pool.
    pub fn new(mount: &Path, number: u32, name: &str, version: u32) -> Self {
        let domain = Self { root: mount.join(id(number)), size: SIZE, version };
        for directory in ["dom_md", "images"] {
            std::fs::create_dir_all(domain.root.join(directory)).expect("created");
        }
        for file in ["ids", "leases", "inbox", "outbox", "metadata"] {
            std::fs::write(domain.root.join("dom_md").join(file), "").expect("written");
        }
        domain.set(&[
            ("CLASS", "Data"),
            ("DESCRIPTION", name),
            ("IOOPTIMEOUTSEC", "10"),
            ("LEASERETRIES", "3"),
            ("LEASETIMESEC", "60"),
            ("LOCKPOLICY", ""),
            ("LOCKRENEWALINTERVALSEC", "5"),
            ("POOL_UUID", ""),
            ("REMOTE_PATH", "filer.example:/exports/data"),
            ("ROLE", "Regular"),
            ("SDUUID", &id(number)),
            ("TYPE", "NFS"),
            ("VERSION", &version.to_string()),
        ]);
        if version >= 5 {
            domain.set(&[("ALIGNMENT", "1048576"), ("BLOCK_SIZE", "512")]);
        }
        domain
    }

    /// A domain that exists already.
    pub fn at(root: &Path) -> Self {
        Self { root: root.to_owned(), size: SIZE, version: 5 }
    }

    pub fn metadata(&self) -> PathBuf {
        self.root.join("dom_md/metadata")
    }

    /// Changes keys of the domain's metadata, and its checksum. The values must be ASCII.
    pub fn set(&self, changes: &[(&str, &str)]) {
        let (file, mut keys) = (self.metadata(), keys_of(&self.metadata()));
        keys.remove("_SHA_CKSUM");
        keys.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        std::fs::write(&file, lines_of(&keys).concat()).expect("written");
        let checksum = run("sha1sum", &[text(&file)]);
        std::fs::write(&file, format!("{}\n_SHA_CKSUM={checksum:.40}\n", lines_of(&keys).join("\n"))).expect("written");
    }

    pub fn image(&self, number: u32) -> PathBuf {
        self.root.join("images").join(id(number))
    }

    fn describe(&self, volume: &Path, format: &str, parent: &str, description: &str) {
        let (bytes, sectors) = (self.size.to_string(), (self.size / 512).to_string());
        let mut keys = vec![
            ("CTIME", "1600000000"),
            ("DESCRIPTION", description),
            ("DISKTYPE", if self.version < 5 { "2" } else { "DATA" }),
            ("DOMAIN", name_of(&self.root)),
            ("FORMAT", format),
            ("IMAGE", name_of(volume.parent().expect("a directory"))),
            ("LEGALITY", "LEGAL"),
            ("PUUID", parent),
            ("TYPE", "SPARSE"),
            ("VOLTYPE", "LEAF"),
        ];
        match self.version {
            ..5 => keys.extend([("MTIME", "0"), ("SIZE", &sectors)]),
            _ => keys.extend([("CAP", bytes.as_str()), ("GEN", "0"), ("SEQ", "0")]),
        }
        set_meta(volume, &keys);
    }

    /// Creates the image `number` with one raw volume, whose id has the next number.
    pub fn raw(&self, number: u32, description: &str) -> PathBuf {
        std::fs::create_dir(self.image(number)).expect("created");
        let volume = self.image(number).join(id(number + 1));
        std::fs::File::create(&volume).and_then(|file| file.set_len(self.size)).expect("created");
        self.describe(&volume, "RAW", NO_PARENT, description);
        volume
    }

    /// Like `raw`, for a qcow2 volume with these options.
    pub fn qcow2(&self, number: u32, description: &str, options: &str) -> PathBuf {
        let volume = self.raw(number, description);
        run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", options, text(&volume), &self.size.to_string()]);
        set_meta(&volume, &[("FORMAT", "COW")]);
        volume
    }

    /// Adds a leaf over a volume. With `old_name`, its backing file name is `../IMAGE/VOLUME`.
    pub fn snapshot(&self, parent: &Path, number: u32, options: &str, old_name: bool) -> PathBuf {
        let (leaf, image) = (parent.with_file_name(id(number)), name_of(parent.parent().expect("a directory")));
        let backing = if old_name { format!("../{image}/{}", name_of(parent)) } else { name_of(parent).to_owned() };
        let format = format_of(parent);
        run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", options, "-F", format, "-b", &backing, text(&leaf)]);
        self.describe(&leaf, "COW", name_of(parent), "");
        if keys_of(&parent.with_extension("meta"))["VOLTYPE"] == "LEAF" {
            set_meta(parent, &[("VOLTYPE", "INTERNAL")]);
        }
        leaf
    }

    /// Creates the image `number` with the links of a template, and returns the link of its volume.
    pub fn link(&self, template: &Path, number: u32) -> PathBuf {
        set_meta(template, &[("VOLTYPE", "SHARED")]);
        std::fs::create_dir(self.image(number)).expect("created");
        let link = self.image(number).join(name_of(template));
        for extension in ["", "meta"] {
            std::fs::hard_link(template.with_extension(extension), link.with_extension(extension)).expect("linked");
        }
        link
    }

    /// Creates the image `number` as a clone, and returns its leaf.
    pub fn clone_of(&self, template: &Path, number: u32, name: &str) -> PathBuf {
        let leaf = self.snapshot(&self.link(template, number), number + 1, "compat=1.1", false);
        set_meta(&leaf, &[("DESCRIPTION", &alias(name))]);
        leaf
    }

    /// Adds disks with chains of `layers` volumes. Only one layer comes from qemu-img; the others are copies of it with
    /// another backing file name.
    pub fn fill(&self, disks: u32, layers: u32) {
        let (sample, placeholder) = (self.root.with_extension("qcow2"), id(0));
        let options = format!("cluster_size=4k,size={},backing_file={placeholder},backing_fmt=raw", self.size);
        run("qemu-img", &["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&sample)]);
        let over_raw = std::fs::read(&sample).expect("read");
        run("qemu-img", &["rebase", "-u", "-F", "qcow2", "-b", &placeholder, text(&sample)]);
        let over_qcow2 = std::fs::read(&sample).expect("read");
        std::fs::remove_file(sample).expect("removed");
        for number in (0..disks).map(|disk| 100_000 + disk * (layers + 1)) {
            let mut parent = self.raw(number, &alias("vm_Disk1"));
            for layer in 1..layers {
                let mut bytes = if layer == 1 { over_raw.clone() } else { over_qcow2.clone() };
                let at = bytes.windows(36).position(|name| name == placeholder.as_bytes()).expect("a backing file");
                bytes[at..at + 36].copy_from_slice(name_of(&parent).as_bytes());
                let leaf = parent.with_file_name(id(number + 1 + layer));
                std::fs::write(&leaf, bytes).expect("written");
                self.describe(&leaf, "COW", name_of(&parent), "");
                set_meta(&parent, &[("VOLTYPE", "INTERNAL")]);
                parent = leaf;
            }
        }
    }

    /// The hash of every file under the domain's directory.
    pub fn hashes(&self) -> BTreeMap<PathBuf, String> {
        let listed = run("find", &[text(&self.root), "-type", "f", "-exec", "sha1sum", "{}", "+"]);
        listed.lines().filter_map(|line| line.split_once("  ")).map(|(hash, path)| (path.into(), hash.into())).collect()
    }
}
