//! Parses the values of `--device`.

use crate::output::Printer;
use crate::values::parse_absolute_path;
use sdm_proto::refusal::Refusal;

/// The names under `/dev` that depend on the order of discovery, or on a host's adapters and multipath bindings.
const UNSTABLE_PREFIXES: [&str; 11] =
    ["sd", "vd", "xvd", "hd", "nvme", "nbd", "loop", "dm-", "block/", "mapper/mpath", "disk/by-path/pci-"];

/// Symbolic links are kept, because a LUN's stable name is one. Warns about names that are not stable.
pub(super) fn parse_devices(printer: Printer, texts: &[String]) -> Result<Vec<String>, Refusal> {
    let paths: Vec<String> =
        texts.iter().map(|text| parse_absolute_path("--device", text)).collect::<Result<_, _>>()?;
    for path in paths.iter().filter(|path| is_unstable(path)) {
        let message = format!(
            "--device: {path} may name another device on another host or after a reboot, and the domain is then \
             unreachable there"
        );
        printer.warn(
            &message,
            "use the LUN's name in /dev/disk/by-id, with multipath the one that starts with dm-uuid-mpath",
        );
    }
    Ok(paths)
}

fn is_unstable(path: &str) -> bool {
    path.strip_prefix("/dev/").is_some_and(|name| UNSTABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn only_names_that_can_change_are_unstable() {
        for path in ["/dev/sdb", "/dev/dm-3", "/dev/nvme1n1", "/dev/mapper/mpatha"] {
            assert!(is_unstable(path), "{path}");
        }
        for path in ["/dev/disk/by-id/wwn-0x6001", "/dev/mapper/36001405a", "/srv/sdb"] {
            assert!(!is_unstable(path), "{path}");
        }
    }

    #[test]
    fn paths_must_be_absolute_and_lose_only_trailing_slashes() {
        let parsed = |text: &str| parse_devices(Printer::new(Format::Table), &[text.to_owned()]);
        assert_eq!(parsed("/dev/disk/by-id/wwn-0x6001/").unwrap(), ["/dev/disk/by-id/wwn-0x6001"]);
        assert_eq!(parsed("sdb").unwrap_err().reason, "BAD_PATH");
    }
}
