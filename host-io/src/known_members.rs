//! The file in a worker's data directory that has the members' addresses, one in each line. The worker follows the
//! cluster's changes in it, and the commands on its host read it.

use std::fs;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;

const FILE: &str = "members";
const NEW_FILE: &str = "members.new";

/// More than the addresses of any cluster take.
const BYTES_MAX: u64 = 16 << 10;

/// Empty if the file cannot be read, because the configured addresses are enough to start with. Blocks.
#[must_use]
pub fn read(data_dir: &Path) -> Vec<String> {
    let text = File::open(data_dir.join(FILE)).and_then(|file| io::read_to_string(file.take(BYTES_MAX)));
    text.unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

/// Blocks. A power cut leaves the old or the new addresses.
pub fn write(data_dir: &Path, addresses: &[String]) -> io::Result<()> {
    if read(data_dir) == addresses {
        return Ok(());
    }
    let mut file = File::create(data_dir.join(NEW_FILE))?;
    file.write_all((addresses.join("\n") + "\n").as_bytes())?;
    file.sync_all()?;
    fs::rename(data_dir.join(NEW_FILE), data_dir.join(FILE))?;
    File::open(data_dir)?.sync_all()
}
