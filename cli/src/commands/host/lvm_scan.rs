//! The step that keeps udev from activating a LUN's volume group when the LUN appears.
//!
//! udev's 69-lvm.rules runs `pvscan` before the device has its links, so LVM 2.03.16 cannot apply a filter that names the
//! WWID. That rule skips a device whose `ID_FS_TYPE` is not `LVM2_member`. One file clears the property before it, and
//! another restores the property after it, because `lsblk` would otherwise show the LUN as empty.
//!
//! The guests' disks need no rule, because the mapper creates them with a flag that 69-lvm.rules obeys. Debian copies
//! both files into the initramfs when it next builds one.

use super::steps::Steps;
use super::system;
use std::fs;

pub const HIDING_FILE: &str = "/etc/udev/rules.d/68-sdm-lvm.rules";
const RESTORING_FILE: &str = "/etc/udev/rules.d/70-sdm-lvm.rules";

/// udev does not store a property whose name starts with a dot. The link is the one that 69-lvm.rules would create.
const RESTORING_RULES: &str = r#"# Written by `sdm host prepare`. Restores what 68-sdm-lvm.rules hides from LVM's rules.
ENV{.SDM_HIDDEN}=="1", ENV{ID_FS_TYPE}="LVM2_member"
ENV{.SDM_HIDDEN}=="1", ENV{DM_MULTIPATH_DEVICE_PATH}!="1", ENV{ID_FS_UUID_ENC}=="?*", SYMLINK+="disk/by-id/lvm-pv-uuid-$env{ID_FS_UUID_ENC}"
"#;

pub fn prepare(steps: &mut Steps, wwid: &str, path_condition: &str) {
    let current = || fs::read_to_string(HIDING_FILE).unwrap_or_default();
    let wanted = with_lun(&current(), wwid, path_condition);
    let restores = || fs::read_to_string(RESTORING_FILE).is_ok_and(|rules| rules == RESTORING_RULES);
    let requirement = format!("udev activates no volume group on the LUN {wwid} ({HIDING_FILE})");
    steps.ensure(
        "lvm_scan",
        &requirement,
        || restores() && current() == wanted,
        || {
            system::write_file(RESTORING_FILE.as_ref(), RESTORING_RULES, None)?;
            system::write_file(HIDING_FILE.as_ref(), &wanted, None)?;
            system::run("udevadm", &["control", "--reload"]).map(drop)
        },
    );
}

/// Adds the missing rules for the LUN's multipath device and for its paths, which multipath may not have claimed yet.
fn with_lun(rules: &str, wwid: &str, path_condition: &str) -> String {
    const HIDE: &str = r#"ENV{ID_FS_TYPE}=="LVM2_member", ENV{.SDM_HIDDEN}="1", ENV{ID_FS_TYPE}="""#;
    let mut lines: Vec<_> = rules.lines().map(str::to_owned).collect();
    for device in [format!(r#"ENV{{DM_UUID}}=="mpath-{wwid}""#), path_condition.to_owned()] {
        let rule = format!(r#"SUBSYSTEM=="block", ENV{{DEVTYPE}}=="disk", {device}, {HIDE}"#);
        if !lines.contains(&rule) {
            lines.push(rule);
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lun_gets_its_rules_once() {
        let with_lun = |rules: &str, wwid: &str| with_lun(rules, wwid, &format!(r#"ENV{{ID_SERIAL}}=="{wwid}""#));
        let first = with_lun("# local", "3ab");
        let both = with_lun(&first, "3a");
        assert!(both.starts_with(&first) && both.contains("==\"mpath-3a\"") && both.contains("==\"3a\""), "{both}");
        assert_eq!(both.lines().count(), 5);
        assert_eq!(with_lun(&both, "3ab"), both);
    }
}
