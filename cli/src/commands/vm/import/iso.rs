//! Writes the ISO 9660 image in which a guest finds its OVF environment. The layout is that of ECMA-119, with a second
//! directory for Joliet, which keeps the file's name as it is.

const SECTOR_BYTES: usize = 2048;
const LABEL: &str = "OVF ENV";

const PRIMARY_SECTOR: u32 = 16;
const JOLIET_SECTOR: u32 = 17;
const TERMINATOR_SECTOR: u32 = 18;
/// Each volume has two path tables and a directory.
const PRIMARY_TABLES_SECTOR: u32 = 19;
const JOLIET_TABLES_SECTOR: u32 = 22;
const FILE_SECTOR: u32 = 25;

/// Drives read ahead, so mkisofs pads an image too.
const IMAGE_UNIT_BYTES: usize = 1 << 20;

const DIRECTORY_FLAG: u8 = 2;

pub fn environment_image(content: &[u8]) -> Vec<u8> {
    let length = (FILE_SECTOR as usize * SECTOR_BYTES + content.len()).next_multiple_of(IMAGE_UNIT_BYTES);
    let mut image = Image(vec![0; length]);
    let file = |name: &[u8]| record(name, FILE_SECTOR, content.len() as u32, 0);
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>();

    image.put(PRIMARY_SECTOR, 0, b"\x01CD001\x01");
    image.put_volume(PRIMARY_SECTOR, PRIMARY_TABLES_SECTOR, format!("{LABEL:32}").as_bytes(), &file(b"OVF_ENV.XML;1"));
    image.put(JOLIET_SECTOR, 0, b"\x02CD001\x01");
    // The escape sequence of UCS-2.
    image.put(JOLIET_SECTOR, 88, b"%/E");
    image.put_volume(JOLIET_SECTOR, JOLIET_TABLES_SECTOR, &utf16(&format!("{LABEL:16}")), &file(&utf16("ovf-env.xml")));
    image.put(TERMINATOR_SECTOR, 0, b"\xffCD001\x01");
    image.put(FILE_SECTOR, 0, content);
    image.0
}

struct Image(Vec<u8>);

impl Image {
    fn put(&mut self, sector: u32, offset: usize, bytes: &[u8]) {
        self.0[sector as usize * SECTOR_BYTES + offset..][..bytes.len()].copy_from_slice(bytes);
    }

    /// Fills in a volume descriptor, its path tables and its root directory.
    fn put_volume(&mut self, descriptor: u32, little_table: u32, label: &[u8], file: &[u8]) {
        const PATH_TABLE_BYTES: u32 = 10;
        let big_table = little_table + 1;
        let directory = little_table + 2;
        let root = |name| record(&[name], directory, SECTOR_BYTES as u32, DIRECTORY_FLAG);
        self.put(descriptor, 40, label);
        self.put(descriptor, 80, &both_u32((self.0.len() / SECTOR_BYTES) as u32));
        // Volume 1 of 1, and the size of a block.
        self.put(descriptor, 120, &[both_u16(1), both_u16(1), both_u16(SECTOR_BYTES as u16)].concat());
        self.put(descriptor, 132, &both_u32(PATH_TABLE_BYTES));
        self.put(descriptor, 140, &little_table.to_le_bytes());
        self.put(descriptor, 148, &big_table.to_be_bytes());
        self.put(descriptor, 156, &root(0));
        // Four unspecified dates, and the version of the file structure.
        self.put(descriptor, 813, &b"0000000000000000\0".repeat(4));
        self.put(descriptor, 881, &[1]);
        // The root has a name of one byte, and is its own parent.
        self.put(little_table, 0, &[&[1, 0][..], &directory.to_le_bytes(), &1_u16.to_le_bytes()].concat());
        self.put(big_table, 0, &[&[1, 0][..], &directory.to_be_bytes(), &1_u16.to_be_bytes()].concat());
        self.put(directory, 0, &[&root(0), &root(1), file].concat());
    }
}

/// An entry of a directory. The date is fixed, so that a repeated request sends the same bytes.
fn record(name: &[u8], sector: u32, bytes: u32, flags: u8) -> Vec<u8> {
    const JANUARY_1970: [u8; 7] = [70, 1, 1, 0, 0, 0, 0];
    let mut record = vec![0, 0];
    record.extend(both_u32(sector));
    record.extend(both_u32(bytes));
    record.extend(JANUARY_1970);
    record.extend([flags, 0, 0]);
    record.extend(both_u16(1));
    record.push(name.len() as u8);
    record.extend(name);
    record.resize(record.len().next_multiple_of(2), 0);
    record[0] = record.len() as u8;
    record
}

fn both_u16(number: u16) -> Vec<u8> {
    [number.to_le_bytes(), number.to_be_bytes()].concat()
}

fn both_u32(number: u32) -> Vec<u8> {
    [number.to_le_bytes(), number.to_be_bytes()].concat()
}
