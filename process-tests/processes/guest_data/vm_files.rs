//! `sdm vm restore --file`, with the real libguestfs.

use super::Fixture;
use rustix::process::Signal;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// A system on ext4 within LVM, whose volume group spans two disks. One name in it would be a command of guestfish.
const GUEST: &str = r#"run
part-disk /dev/sda mbr
pvcreate /dev/sda1
pvcreate /dev/sdb
vgcreate vg "/dev/sda1 /dev/sdb"
lvcreate root vg 40
mkfs ext4 /dev/vg/root
mount /dev/vg/root /
mkdir /bin
mkdir-p /etc/ssh
write /etc/fstab "/dev/vg/root / ext4 defaults 0 1\n"
write /etc/debian_version 12
write /etc/ssh/key secret
chmod 04600 /etc/ssh/key
chmod 0710 /etc/ssh
fill-pattern abc 3000000 /etc/ssh/large
ln-s /tmp /etc/ssh/outside
write "/etc/a\n!false" odd
ln-s "/etc/a\n!false" /etc/link
"#;

#[test]
fn without_libguestfs_the_error_names_the_package() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    let arguments = ["vm", "restore", "web", "--file", "/etc/fstab"];
    let started = fixture.sdm.start_with(&["-o", "json"], &arguments, |command| _ = command.env("PATH", "/nowhere"));
    assert!(started.finish().refusal().says(5, "FILE_RESTORE_FAILED", &["libguestfs"]).hint().contains("package"));
}

#[test]
fn libguestfs_ends_with_the_command() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.define_vm("web", 1);
    fixture.done("vm backup web --to bulk");
    // The real program cannot be made to hang.
    let programs = fixture.cluster.path("programs");
    fs::create_dir(&programs).unwrap();
    fs::write(programs.join("guestfish"), "#!/bin/sh\necho $$ >\"$0.pid\"\nexec /bin/sleep 600\n").unwrap();
    fs::set_permissions(programs.join("guestfish"), fs::Permissions::from_mode(0o755)).unwrap();
    let arguments = ["vm", "restore", "web", "--file", "/etc/fstab", "--into", text(&programs)];
    let started = fixture.sdm.start_with(&["-o", "json"], &arguments, |command| _ = command.env("PATH", &programs));
    let pid: u32 = until("guestfish runs", || {
        fs::read_to_string(programs.join("guestfish.pid")).unwrap_or_default().trim().parse().map_err(|_| String::new())
    });
    send(started.pid(), Signal::INT);
    started.finish().refusal().says(130, "INTERRUPTED", &["no file was restored"]);
    until("guestfish has ended", || match fs::read_to_string(format!("/proc/{pid}/stat")) {
        Ok(status) if !status.contains(") Z ") => Err(status),
        Ok(_) | Err(_) => Ok(()),
    });
}

#[test]
#[ignore = "boots libguestfs several times; `.ci/long guestfs` runs it"]
fn files_and_directories_are_restored_from_ext4_within_lvm() {
    if !ready("the restore of files", &[Need::Tool("guestfish")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    // The wrapper of `.ci/long` shares only this directory with libguestfs.
    let images = tempfile::tempdir_in("/tmp").unwrap();
    let [first, second, script] = ["first", "second", "script"].map(|name| images.path().join(name));
    for image in [&first, &second] {
        fs::File::create(image).unwrap().set_len(32 << 20).unwrap();
    }
    fs::write(&script, GUEST).unwrap();
    run("guestfish", &["--format=raw", "-a", text(&first), "-a", text(&second), "-f", text(&script)]);
    for (image, name) in [(&first, "first"), (&second, "second")] {
        fixture.done(&format!("disk import {} --name {name} --domain fast --format raw", text(image)));
    }
    fixture.define_with_disks("web", &["first", "second"]);
    fixture.done("vm backup web --to bulk");
    fixture.done("vm delete web --yes");

    let output = fixture.cluster.path("output");
    let line = |path: &str| format!("vm restore web --file {path} --into {}", text(&output));
    fixture.done(&line("/etc/link"));
    assert_eq!(fs::read_to_string(output.join("link")).unwrap(), "odd");
    fixture.refused(&line("/etc/link")).says(4, "FILE_EXISTS", &["link"]);
    fixture.done(&line("/etc/ssh --mount /dev/vg/root"));
    assert_eq!(fs::read_to_string(output.join("ssh/large")).unwrap(), "abc".repeat(1_000_000));
    let mode = |path| output.join(path).metadata().unwrap().permissions().mode() & 0o7777;
    assert_eq!(["", "ssh", "ssh/key"].map(mode), [0o700, 0o710, 0o600]);
    assert!(output.join("ssh/outside").is_symlink());
    fixture.refused(&line("/etc/absent")).says(8, "FILE_RESTORE_FAILED", &["No such file"]);
    assert_eq!(fs::read_dir(&output).unwrap().count(), 2);
    assert_eq!(fixture.done("txn list --open")["items"], serde_json::json!([]));
}
