//! The formats of lease files: sanlock's lockspaces and resources, and the index of vdsm's `xleases`.
//!
//! A lease area has one alignment's worth of sectors. A lockspace has one record per host id. A resource has its
//! record, a request record, and one ballot per host id; ballots start as zeros, so a resource's file stays sparse.

use super::Resource;
use uuid::Uuid;

/// The resource name of the domain lease.
pub const DOMAIN_LEASE: &str = "SDM";

/// The name in a lease's record.
pub fn resource_name(resource: Resource) -> String {
    match resource {
        Resource::Domain => DOMAIN_LEASE.to_owned(),
        Resource::Volume { volume, .. } => volume.to_string(),
    }
}

/// The I/O timeout in seconds that sanlock and oVirt use unless configured otherwise.
pub const DEFAULT_IO_TIMEOUT_S: u16 = 10;

const MIB: u64 = 1 << 20;

/// The magic number and the version of each kind of record.
const HOST: [u32; 2] = [0x1221_2010, 0x0003_0004];
const RESOURCE: [u32; 2] = [0x0615_2010, 0x0006_0004];
const REQUEST: [u32; 2] = [0x0829_2011, 0x0001_0001];

/// Offsets of the fields of a host's or resource's record. Numbers are little-endian.
mod field {
    pub const VERSION: usize = 4;
    pub const FLAGS: usize = 8;
    pub const SECTOR_BYTES: usize = 12;
    pub const HOSTS: usize = 16;
    pub const HOSTS_MAX: usize = 24;
    pub const OWNER: usize = 32;
    pub const OWNER_GENERATION: usize = 40;
    pub const LOCKSPACE: usize = 56;
    pub const NAME: usize = 104;
    pub const TIMESTAMP: usize = 152;
    pub const CHECKSUM: usize = 168;
    pub const IO_TIMEOUT: usize = 174;
}

const NAME_BYTES: usize = 48;

/// The size of the `xleases` index: a header of 512 bytes, and records of 64 bytes.
const INDEX_BYTES: usize = 62 * 4096;

/// The sector size and the size of a lease area: BLOCK_SIZE and ALIGNMENT in a domain's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    sector_bytes: u32,
    alignment_bytes: u64,
}

impl Geometry {
    /// `None` for a combination that sanlock does not support.
    pub fn new(sector_bytes: u32, alignment_bytes: u64) -> Option<Self> {
        let is_supported = match sector_bytes {
            512 => alignment_bytes == MIB,
            4096 => [MIB, 2 * MIB, 4 * MIB, 8 * MIB].contains(&alignment_bytes),
            _ => false,
        };
        is_supported.then_some(Self { sector_bytes, alignment_bytes })
    }

    pub fn sector_bytes(self) -> u32 {
        self.sector_bytes
    }

    /// The size of a lease area. This is also the offset of the domain lease in `dom_md/leases`.
    pub fn alignment_bytes(self) -> u64 {
        self.alignment_bytes
    }

    /// The highest host id.
    pub fn hosts_max(self) -> u32 {
        // 250 of the 256 sectors of 4 KiB in each MiB, or 2,000 of the 2,048 small sectors.
        (self.alignment_bytes / u64::from(self.sector_bytes) / 256 * 250) as u32
    }

    fn alignment_flag(self) -> u32 {
        0x10 * (self.alignment_bytes / MIB) as u32
    }
}

/// The content of a new lease file: `data` at `offset`, and holes up to `file_bytes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseFile {
    pub offset: u64,
    pub data: Vec<u8>,
    pub file_bytes: u64,
}

/// `dom_md/ids`: a lockspace in which every host id is free.
pub fn lockspace(geometry: Geometry, domain: Uuid, io_timeout_s: u16) -> LeaseFile {
    let mut sector = record(HOST, geometry, domain);
    put(&mut sector, field::HOSTS_MAX, &1_u64.to_le_bytes());
    put(&mut sector, field::IO_TIMEOUT, &io_timeout_s.to_le_bytes());
    put_checksum(&mut sector);
    LeaseFile { offset: 0, data: sector.repeat(geometry.hosts_max() as usize), file_bytes: geometry.alignment_bytes }
}

/// `dom_md/leases`: the free domain lease, in the second lease area.
pub fn domain_lease(geometry: Geometry, domain: Uuid) -> LeaseFile {
    resource(geometry, domain, DOMAIN_LEASE, geometry.alignment_bytes)
}

/// `<volume>.lease`: a volume's free lease.
pub fn volume_lease(geometry: Geometry, domain: Uuid, volume: Uuid) -> LeaseFile {
    resource(geometry, domain, &volume.to_string(), 0)
}

fn resource(geometry: Geometry, domain: Uuid, name: &str, offset: u64) -> LeaseFile {
    let mut data = record(RESOURCE, geometry, domain);
    let hosts = u64::from(geometry.hosts_max()).to_le_bytes();
    put(&mut data, field::HOSTS, &hosts);
    put(&mut data, field::HOSTS_MAX, &hosts);
    put(&mut data, field::NAME, name.as_bytes());
    put_checksum(&mut data);
    data.extend(REQUEST.iter().flat_map(|number| number.to_le_bytes()));
    LeaseFile { offset, data, file_bytes: offset + geometry.alignment_bytes }
}

/// `dom_md/xleases`: an empty index of VM leases, in the second lease area.
pub fn external_leases(geometry: Geometry, domain: Uuid) -> LeaseFile {
    // The fields: magic number, version, lockspace, time of the last update, and "no update is in progress".
    let mut data = 0x1215_2016_u32.to_be_bytes().to_vec();
    data.extend(format!("\x000001\0{:\0<NAME_BYTES$}\0{:010}\0-", domain.to_string(), 0).bytes());
    data.resize(511, 0);
    data.push(b'\n');
    let free = format!("{:\0<NAME_BYTES$}\0{:011}\0--\n", "", 0);
    data.extend(free.bytes().cycle().take(INDEX_BYTES - 512));
    let offset = geometry.alignment_bytes;
    LeaseFile { offset, data, file_bytes: offset + INDEX_BYTES as u64 }
}

/// One sector with the fields that hosts and resources have in common.
fn record([magic, version]: [u32; 2], geometry: Geometry, domain: Uuid) -> Vec<u8> {
    let mut sector = vec![0; geometry.sector_bytes as usize];
    put(&mut sector, 0, &magic.to_le_bytes());
    put(&mut sector, field::VERSION, &version.to_le_bytes());
    put(&mut sector, field::FLAGS, &geometry.alignment_flag().to_le_bytes());
    put(&mut sector, field::SECTOR_BYTES, &geometry.sector_bytes.to_le_bytes());
    put(&mut sector, field::LOCKSPACE, domain.to_string().as_bytes());
    sector
}

fn put(sector: &mut [u8], offset: usize, bytes: &[u8]) {
    sector[offset..offset + bytes.len()].copy_from_slice(bytes);
}

fn put_checksum(sector: &mut [u8]) {
    let checksum = checksum(&sector[..field::CHECKSUM]);
    put(sector, field::CHECKSUM, &checksum.to_le_bytes());
}

/// CRC-32C that starts from `!1` and is not inverted at the end. The library inverts at both ends.
fn checksum(bytes: &[u8]) -> u32 {
    !crc32c::crc32c_append(1, bytes)
}

/// What a host last wrote to its record in a lockspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRecord {
    pub host_id: u32,
    /// The name of the host's sanlock daemon, as the host wrote it. Escape it for display.
    pub name: String,
    /// Increases each time a host joins with this id.
    pub generation: u64,
    /// The host's own monotonic clock at its last renewal, or 0 if it has left. Only a change shows that it is alive.
    pub timestamp: u64,
    /// A live host renews its record every two I/O timeouts.
    pub io_timeout_s: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the record of host id {0} is not a valid sanlock record")]
pub struct InvalidHostRecord(pub u32);

/// Decodes `dom_md/ids`, and returns the hosts that have ever joined. An empty file has none.
///
/// # Errors
/// A record is damaged, or was read while its host was writing it.
pub fn hosts(geometry: Geometry, ids: &[u8]) -> Result<Vec<HostRecord>, InvalidHostRecord> {
    let mut hosts = Vec::new();
    for (host_id, sector) in (1..=geometry.hosts_max()).zip(ids.chunks(geometry.sector_bytes as usize)) {
        if sector.iter().any(|byte| *byte != 0) {
            let host = host_record(host_id, sector).ok_or(InvalidHostRecord(host_id))?;
            hosts.extend(Some(host).filter(|host| host.generation > 0 || host.timestamp > 0));
        }
    }
    Ok(hosts)
}

/// The name of the resource whose record is at the start of `area`. `None` if there is no valid record.
pub fn stored_resource_name(area: &[u8]) -> Option<String> {
    name_in(RESOURCE, area)
}

/// The id of the host that holds the resource whose record is at the start of `area`.
pub fn lease_holder(area: &[u8]) -> Option<u64> {
    let number = |offset| get(area, offset).map(u64::from_le_bytes);
    stored_resource_name(area)
        .and(number(field::TIMESTAMP))
        .filter(|timestamp| *timestamp > 0)
        .and(number(field::OWNER))
}

fn get<const N: usize>(sector: &[u8], offset: usize) -> Option<[u8; N]> {
    sector.get(offset..)?.first_chunk().copied()
}

/// `None` if the sector is not a valid record of that kind.
fn name_in([magic, _]: [u32; 2], sector: &[u8]) -> Option<String> {
    let stated = u32::from_le_bytes(get(sector, field::CHECKSUM)?);
    if u32::from_le_bytes(get(sector, 0)?) != magic || stated != checksum(&sector[..field::CHECKSUM]) {
        return None;
    }
    let name = get::<NAME_BYTES>(sector, field::NAME)?;
    Some(String::from_utf8_lossy(name.split(|byte| *byte == 0).next()?).into_owned())
}

fn host_record(host_id: u32, sector: &[u8]) -> Option<HostRecord> {
    Some(HostRecord {
        host_id,
        name: name_in(HOST, sector)?,
        generation: u64::from_le_bytes(get(sector, field::OWNER_GENERATION)?),
        timestamp: u64::from_le_bytes(get(sector, field::TIMESTAMP)?),
        io_timeout_s: u16::from_le_bytes(get(sector, field::IO_TIMEOUT)?),
    })
}
