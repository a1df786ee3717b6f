//! Builds a seed for cloud-init's NoCloud source: a FAT file system with the label CIDATA.
//!
//! The seed is a virtio disk, because the kernels of some cloud images have no driver for a CD-ROM drive.

use sdm_proto::vm::SEED_BYTES;
use sdm_proto::vm::VmSeed;
use std::io;
use std::io::Write;

const EMPTY_USER_DATA: &[u8] = b"#cloud-config\n{}\n";

/// cloud-init binds its default network to the first MAC address, and would keep that in a copy with another one. A match
/// by name works only with netplan, so the network is configured again at each boot.
const DEFAULT_NETWORK_VENDOR_DATA: &[u8] =
    b"#cloud-config\nupdates:\n  network:\n    when: [boot-new-instance, boot]\n";

/// The bytes of the raw image.
///
/// # Errors
/// The files do not fit.
pub fn seed_image(VmSeed { seed, instance }: &VmSeed) -> io::Result<Vec<u8>> {
    // JSON is YAML, and needs no care for quoting.
    let metadata =
        serde_json::json!({"instance-id": instance, "local-hostname": seed.hostname, "public-keys": seed.ssh_keys});
    let metadata = metadata.to_string();
    let user_data = if seed.user_data.is_empty() { EMPTY_USER_DATA } else { &seed.user_data };
    let mut files = vec![("meta-data", metadata.as_bytes()), ("user-data", user_data)];
    if seed.network_config.is_empty() {
        files.push(("vendor-data", DEFAULT_NETWORK_VENDOR_DATA));
    } else {
        files.push(("network-config", seed.network_config.as_bytes()));
    }

    let mut image = vec![0; SEED_BYTES as usize];
    let options = fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     ");
    fatfs::format_volume(io::Cursor::new(&mut image[..]), options)?;
    let file_system = fatfs::FileSystem::new(io::Cursor::new(&mut image[..]), fatfs::FsOptions::new())?;
    for (name, content) in files {
        let mut file = file_system.root_dir().create_file(name)?;
        file.write_all(content)?;
        file.flush()?;
    }
    file_system.unmount()?;
    Ok(image)
}
