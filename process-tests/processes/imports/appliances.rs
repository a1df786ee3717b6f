//! Imports from OVA files.

use super::Fixture;
use super::read;
use super::server::chunked;
use super::server::serve;
use crate::images::noise;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use std::io::Write;

const TOOLS: &[Need] = &[Need::Tool("tar"), Need::Tool("gzip"), Need::Tool("qemu-img")];

/// Writes `app.ovf`, which names these disks and an ISO image.
fn write_descriptor(fixture: &Fixture, disks: &[&str]) {
    let each = |form: &str| disks.iter().map(|disk| form.replace('@', disk)).collect::<String>();
    let (files, disks) = (each("<File ovf:id='id-@' ovf:href='@'/>"), each("<Disk ovf:fileRef='id-@'/>"));
    let descriptor = format!(
        "<Envelope xmlns='urn:ovf' xmlns:ovf='urn:ovf'><References><File ovf:id='cd' ovf:href='cd.iso'/>{files}\
         </References><DiskSection>{disks}</DiskSection></Envelope>"
    );
    std::fs::write(fixture.files.join("app.ovf"), descriptor).unwrap();
}

#[test]
fn only_disk_is_imported_from_a_file_a_url_and_a_pipe() {
    if !ready("only_disk_is_imported_from_a_file_a_url_and_a_pipe", TOOLS) {
        return;
    }
    let fixture = Fixture::new("appliance");
    let raw = noise(fixture.files.path(), "raw", 1);
    write_descriptor(&fixture, &["a.vmdk"]);
    let sum = fixture.shell(
        "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized raw a.vmdk; echo 1 > cd.iso; echo 2 > app.mf
         tar --format=ustar -cf vmware.ova app.ovf cd.iso a.vmdk app.mf; sha256sum vmware.ova",
    );
    let imported = fixture.import(&fixture.path("vmware.ova"), "file", &["--checksum", &sum]).result();
    assert_eq!(imported["source_format"], "vmdk");
    fixture.assert_holds("file", &raw);

    let long = "d".repeat(120);
    write_descriptor(&fixture, &[&long]);
    fixture
        .shell(&format!("qemu-img convert -f raw -O qcow2 raw {long}; tar --format=pax -cf ovirt.ova app.ovf {long}"));
    let bytes = read(fixture.path("ovirt.ova"));
    let server = serve(None, move |_, out| _ = out.write_all(&chunked(&bytes)));
    fixture.import(&format!("http://{server}/a"), "url", &[]).result();
    fixture.assert_holds("url", &fixture.files.join(&long));
    fixture.import(&fixture.path("ovirt.ova"), "wrong", &["--checksum", &sum]).refusal().says(
        8,
        "CHECKSUM_MISMATCH",
        &[],
    );

    write_descriptor(&fixture, &["raw.gz"]);
    fixture.shell("gzip -k raw; tar -czf packed.ova ./app.ovf ./raw.gz");
    let (reader, mut writer) = std::io::pipe().unwrap();
    let started = fixture.start("-", "pipe", &[], |command| _ = command.stdin(reader));
    writer.write_all(&read(fixture.path("packed.ova"))).unwrap();
    drop(writer);
    started.finish().result();
    fixture.assert_holds("pipe", &raw);
    fixture.assert_only_disks(3);
}

#[test]
fn archive_without_exactly_one_whole_disk_is_refused() {
    if !ready("archive_without_exactly_one_whole_disk_is_refused", TOOLS) {
        return;
    }
    let fixture = Fixture::new("archived");
    noise(fixture.files.path(), "a", 1);
    noise(fixture.files.path(), "b", 1);
    let import = |disks: &[&str], script: &str| {
        write_descriptor(&fixture, disks);
        fixture.shell(&format!("({script}) > app.ova"));
        fixture.import(&fixture.path("app.ova"), "a", &[]).refusal()
    };
    let several = import(&["a", "b"], "tar -c app.ovf a b");
    assert!(several.says(2, "IMAGE_UNSUPPORTED", &["2 disks", "\"b\""]).hint().contains("tar -xOf"));
    import(&[], "tar -c app.ovf").says(2, "IMAGE_UNSUPPORTED", &["no disk"]);
    import(&["a"], "tar -c a app.ovf").says(2, "IMAGE_UNSUPPORTED", &["not with an OVF descriptor"]);
    import(&["c"], "ln -s a c; tar -c app.ovf c").says(2, "IMAGE_UNSUPPORTED", &["link"]);
    import(&["a"], "tar -c app.ovf b").says(8, "DECOMPRESSION_FAILED", &["lacks the disk"]);
    // Within the descriptor, the disk's header, the disk, and the file after it.
    for length in [600, 1100, 500_000, 1_500_000] {
        let script = format!("tar -cf whole app.ovf a b; head -c {length} whole");
        import(&["a"], &script).says(8, "DECOMPRESSION_FAILED", &["truncated"]);
    }
    fixture.assert_only_disks(0);
}
