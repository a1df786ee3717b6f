//! Imports that need qemu-img: other formats, and images that refer to other files.

use super::Fixture;
use super::read;
use crate::images::noise;
use crate::images::noise_with_holes;
use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::Signal;
use sdm_test_cluster::dot_names;
use sdm_test_cluster::request_id;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::io::Write;
use std::os::unix::process::CommandExt;

const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("gzip")];

/// Checks that the guest sees the same data in the disk and in the image.
#[track_caller]
fn assert_same(fixture: &Fixture, disk: &str, disk_format: &str, image: &str, format: &str) {
    run("qemu-img", &["compare", "-f", disk_format, "-F", format, text(&fixture.export(disk)), &fixture.path(image)]);
}

#[test]
fn a_sparse_image_becomes_thin() {
    if !ready("a_sparse_image_becomes_thin", &[Need::Tool("qemu-img")]) {
        return;
    }
    let fixture = Fixture::new("thin");
    fixture.shell("echo data > raw; truncate -s 100G raw; qemu-img convert -f raw -O vdi raw vdi");
    fixture.shell("qemu-img convert -f raw -O qcow2 -o preallocation=metadata raw qcow2");
    for name in ["raw", "vdi", "qcow2"] {
        let volume = &fixture.import(&fixture.path(name), name, &["--thin"]).result()["disk"]["volumes"][0];
        assert_eq!((&volume["format"], &volume["virtual_size"]), (&"qcow2".into(), &(100_u64 << 30).into()));
        assert!(fixture.export(name).metadata().unwrap().len() < 1 << 20);
        assert_same(&fixture, name, "qcow2", "raw", "raw");
    }
    fixture.assert_only_disks(3);
}

#[test]
fn other_formats_are_detected_and_converted() {
    if !ready("other_formats_are_detected_and_converted", TOOLS) {
        return;
    }
    let fixture = Fixture::new("foreign");
    noise_with_holes(fixture.files.path(), "raw", 4);
    let forms = [
        ("sparse", "vmdk", "vmdk"),
        ("optimized", "vmdk", "vmdk -o subformat=streamOptimized"),
        ("dynamic", "vhd", "vpc"),
        ("fixed", "vhd", "vpc -o subformat=fixed"),
        ("hyper", "vhdx", "vhdx -o block_size=1M"),
        ("box", "vdi", "vdi"),
    ];
    for (name, format, options) in forms {
        fixture.shell(&format!("qemu-img convert -f raw -O {options} raw {name}; head -c -1500000 {name} > cut"));
        let imported = fixture.import(&fixture.path(name), name, &[]).result();
        assert_eq!((&imported["source_format"], &imported["disk"]["format"]), (&format.into(), &"raw".into()));
        assert_same(&fixture, name, "raw", "raw", "raw");
        let cut = fixture.import(&fixture.path("cut"), "cut", &["--format", format]);
        assert_eq!(cut.refusal().reason(), "CONVERSION_FAILED", "{name}");
    }
    let sum = fixture.shell("gzip -1 < fixed > a.vhd.gz; sha256sum a.vhd.gz");
    assert_eq!(
        fixture.import(&fixture.path("a.vhd.gz"), "packed", &["--checksum", &sum]).result()["source_format"],
        "vhd"
    );
    assert_same(&fixture, "packed", "raw", "raw", "raw");

    let sparse = fixture.path("sparse");
    fixture.import(&sparse, "wrong", &["--checksum", &sum]).refusal().says(8, "CHECKSUM_MISMATCH", &[]);
    fixture.import(&sparse, "large", &["--max-size", "3M"]).refusal().says(2, "SIZE_TOO_LARGE", &[]);
    let with =
        |name, variable, value: &str| fixture.start(&sparse, name, &[], |run| _ = run.env(variable, value)).finish();
    let missing = with("missing", "PATH", &fixture.path("tmp")).refusal();
    assert!(missing.says(5, "QEMU_IMG_MISSING", &["VMDK"]).hint().contains("qemu-utils"));
    with("nowhere", "TMPDIR", &fixture.path("none")).refusal().says(5, "FILE_NOT_WRITABLE", &["none"]);
    // The name is checked before the conversion.
    assert_eq!(with("sparse", "TMPDIR", &fixture.path("none")).refusal().reason(), "DISK_EXISTS");
    let kept = fixture.import(&sparse, "kept", &["--format", "raw"]);
    assert!(kept.stderr.contains("looks like a VMDK file"), "{kept:?}");
    fixture.assert_holds("kept", sparse.as_ref());

    let (reader, mut writer) = std::io::pipe().unwrap();
    let started = fixture.start("-", "stopped", &[], |command| _ = command.stdin(reader));
    writer.write_all(&read(&sparse)).unwrap();
    send(started.pid(), Signal::INT);
    started.finish().refusal().says(130, "INTERRUPTED", &["nothing was started"]);
    fixture.assert_only_disks(8);
}

#[test]
fn files_in_the_own_directory_are_read_only_with_permission() {
    if !ready("files_in_the_own_directory_are_read_only_with_permission", TOOLS) {
        return;
    }
    let fixture = Fixture::new("chained");
    noise(fixture.files.path(), "raw", 2);
    fixture.shell(
        "qemu-img create -f qcow2 -F raw -b raw middle; qemu-io -f qcow2 -c 'write -P 1 4k 8k' middle
         qemu-img create -f qcow2 -F qcow2 -b \"$PWD/middle\" top 3M; qemu-io -f qcow2 -c 'write -P 2 8k 8k' top
         qemu-img convert -f raw -O qcow2 -o data_file=data raw split
         qemu-img convert -f raw -O vmdk -o subformat=monolithicFlat raw flat.vmdk
         qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse -F vmdk -b flat.vmdk delta.vmdk
         qemu-io -f vmdk -c 'write -P 3 64k 4k' delta.vmdk
         qemu-img create -f vmdk -F vmdk -b delta.vmdk child.vmdk; qemu-io -f vmdk -c 'write -P 4 1M 4k' child.vmdk",
    );
    let images = [
        ("top", "qcow2", "QCOW2_BACKING_FILE"),
        ("flat.vmdk", "vmdk", "EXTERNAL_REFERENCE"),
        ("child.vmdk", "vmdk", "EXTERNAL_REFERENCE"),
        ("split", "qcow2", "QCOW2_DATA_FILE"),
    ];
    for (image, format, reason) in images {
        let refused = fixture.import(&fixture.path(image), image, &[]).refusal();
        assert!(refused.says(2, reason, &[]).hint().contains("--with-backing"), "{refused:?}");
        fixture.import(&fixture.path(image), image, &["--with-backing"]).result();
        // QEMU would look for the data file in its working directory.
        let (expected, expected_format) = if image == "split" { ("raw", "raw") } else { (image, format) };
        assert_same(&fixture, image, if format == "qcow2" { format } else { "raw" }, expected, expected_format);
    }
    let top = std::fs::File::open(fixture.path("top")).unwrap();
    let piped = fixture.start("-", "piped", &["--with-backing"], |command| _ = command.stdin(top)).finish();
    piped.refusal().says(2, "EXTERNAL_REFERENCE", &["no directory"]);
    fixture.assert_only_disks(4);
}

#[test]
fn vhd_keeps_the_size_that_its_creator_means() {
    if !ready("vhd_keeps_the_size_that_its_creator_means", TOOLS) {
        return;
    }
    let fixture = Fixture::new("azure");
    noise(fixture.files.path(), "raw", 1);
    fixture.shell("qemu-img convert -f raw -O vpc -o subformat=fixed,force_size=on raw vhd");
    let mut image = read(fixture.path("vhd"));
    for (name, creator, bytes) in [("azure", b"wa\0\0", 1 << 20), ("pc", b"vpc ", 30 * 4 * 17 * 512)] {
        let footer = &mut image[1 << 20..];
        footer[28..32].copy_from_slice(creator);
        // Cylinders, heads and sectors.
        footer[56..60].copy_from_slice(&[0, 30, 4, 17]);
        footer[64..68].fill(0);
        let checksum = !footer.iter().map(|byte| u32::from(*byte)).sum::<u32>();
        footer[64..68].copy_from_slice(&checksum.to_be_bytes());
        std::fs::write(fixture.path("vhd"), &image).unwrap();
        assert_eq!(fixture.import(&fixture.path("vhd"), name, &[]).result()["file_bytes"], bytes);
        assert!(read(fixture.export(name)) == image[..bytes], "{name}");
    }
}

#[test]
fn vmdk_extents_are_imported_only_through_their_descriptor() {
    if !ready("vmdk_extents_are_imported_only_through_their_descriptor", TOOLS) {
        return;
    }
    let fixture = Fixture::new("extents");
    let raw = noise(fixture.files.path(), "raw", 1);
    fixture.shell(
        r#"qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse raw split.vmdk
           cp split-s001.vmdk bare; dd if=/dev/zero of=bare bs=1 seek=28 count=16 conv=notrunc
           printf COWD > delta; printf '\276\272\376\312' > sesparse; truncate -s 1M delta sesparse
           echo '# Disk DescriptorFile' > many
           for at in $(seq 0 16 2047); do echo "RW 16 FLAT \"raw\" $at"; done >> many"#,
    );
    for extent in ["split-s001.vmdk", "bare", "delta", "sesparse"] {
        let refused = fixture.import(&fixture.path(extent), "lone", &["--with-backing"]).refusal();
        assert!(refused.says(2, "EXTERNAL_REFERENCE", &[extent]).hint().contains("its descriptor"), "{refused:?}");
    }
    let limit = Rlimit { current: Some(64), ..rustix::process::getrlimit(Resource::Nofile) };
    for descriptor in ["split.vmdk", "many"] {
        let started = fixture.start(&fixture.path(descriptor), descriptor, &["--with-backing"], |command| {
            // SAFETY: the closure makes one system call and does not allocate.
            unsafe { command.pre_exec(move || Ok(rustix::process::setrlimit(Resource::Nofile, limit)?)) };
        });
        started.finish().result();
        fixture.assert_holds(descriptor, &raw);
    }
}

#[test]
fn dry_run_and_ended_request_do_not_convert() {
    if !ready("dry_run_and_ended_request_do_not_convert", TOOLS) {
        return;
    }
    let fixture = Fixture::new("planned");
    noise(fixture.files.path(), "raw", 1);
    fixture.shell(
        "truncate -s 64M raw; qemu-img convert -f raw -O vmdk raw whole; qemu-img create -f qcow2 -F raw -b raw top
         qemu-img create -f vmdk -F vmdk -b whole child; gzip -k child",
    );
    let with = |image: &str, options: &[&str], variable: &str| {
        fixture
            .start(&fixture.path(image), "a", options, |command| _ = command.env(variable, fixture.path("none")))
            .finish()
    };
    // A request that reserves space has a length, so it works at feature level 7.
    for image in ["whole", "top"] {
        let plan = with(image, &["--dry-run", "--with-backing"], "TMPDIR").result();
        assert!((1 << 20..32 << 20).contains(&plan["reserved_bytes"].as_u64().unwrap()), "{plan}");
    }
    with("whole", &["--dry-run"], "PATH").refusal().says(5, "QEMU_IMG_MISSING", &[]);
    for image in ["child", "child.gz"] {
        fixture.import(&fixture.path(image), "a", &["--dry-run"]).refusal().says(2, "EXTERNAL_REFERENCE", &["whole"]);
    }

    let id = request_id(&fixture.sdm);
    let options = ["--request-id", &id];
    let (reader, mut writer) = std::io::pipe().unwrap();
    let started = fixture.start("-", "a", &options, |command| _ = command.stdin(reader));
    writer.write_all(&[1; 2 << 20]).unwrap();
    until("the worker writes", || dot_names(&fixture.directory).pop_first().ok_or_else(String::new));
    send(started.pid(), Signal::INT);
    started.finish().refusal().says(130, "INTERRUPTED", &["was aborted"]);
    assert_eq!(with("whole", &options, "TMPDIR").refusal().reason(), "ABORTED");
    fixture.assert_only_disks(0);
}

#[test]
fn reference_out_of_the_directory_is_refused() {
    if !ready("reference_out_of_the_directory_is_refused", TOOLS) {
        return;
    }
    let fixture = Fixture::new("confined");
    let outside = noise(fixture.files.path(), "outside", 1);
    fixture.shell("mkdir own; ln -s ../outside own/link; mkfifo own/fifo");
    let refused = |image: &str, mention: &str| {
        let finished = fixture.import(&fixture.path(&format!("own/{image}")), "image", &["--with-backing"]);
        finished.refusal().says(2, "EXTERNAL_REFERENCE", &[mention]);
    };
    let protocol = format!("file:{}", text(&outside));
    for name in ["../outside", text(&outside), "link", "fifo", "missing", &protocol] {
        fixture.shell(&format!(
            "cd own; qemu-img create -f qcow2 -u -F raw -b '{name}' middle 1M
             qemu-img create -f qcow2 -u -F qcow2 -b middle top 1M
             printf '# Disk DescriptorFile\\ncreateType=\"vmfs\"\\nRW 2048 FLAT \"{name}\" 0\\n' > flat"
        ));
        refused("top", name);
        refused("flat", name);
    }
    fixture.shell(
        "cd own; qemu-img create -f qcow2 -u -F qcow2 -b top middle 1M
         qemu-img create -f qcow2 -o data_file=../data split 1M
         qemu-img create -f vmdk ../parent 1M; qemu-img create -f vmdk -F vmdk -b ../parent child
         qemu-img create -f vpc differencing 1M; printf '\\4' | dd of=differencing bs=1 seek=63 conv=notrunc
         # A sparse header without a capacity makes QEMU read the extents of the embedded descriptor.
         qemu-img create -f vmdk embedded 1M; dd if=/dev/zero of=embedded bs=1 seek=12 count=8 conv=notrunc
         sed 's|\".*\" 0|\"../outside\" 0|' flat | dd of=embedded bs=512 seek=1 conv=notrunc,sync",
    );
    refused("top", "loop");
    refused("split", "../data");
    refused("child", "../parent");
    refused("differencing", "differencing VHD");
    refused("embedded", "../outside");
    fixture.assert_only_disks(0);
}

#[test]
fn a_vmdk_that_lacks_a_part_of_its_last_grain_is_refused() {
    if !ready("a_vmdk_that_lacks_a_part_of_its_last_grain_is_refused", TOOLS) {
        return;
    }
    let fixture = Fixture::new("cut");
    noise(fixture.files.path(), "raw", 1);
    fixture.shell("qemu-img convert -O vmdk raw cut; cp cut padded; truncate -s -30000 cut; truncate -s +512 padded");
    fixture.import(&fixture.path("cut"), "cut", &[]).refusal().says(2, "CONVERSION_FAILED", &["truncated"]);
    fixture.import(&fixture.path("padded"), "padded", &[]).result();
}

#[test]
fn an_image_is_refused_if_any_of_its_files_ends_within_its_data() {
    if !ready("an_image_is_refused_if_any_of_its_files_ends_within_its_data", TOOLS) {
        return;
    }
    let fixture = Fixture::new("cut-parts");
    let raw = noise(fixture.files.path(), "raw", 1);
    fixture.shell(
        "qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse raw split.vmdk
         qemu-img convert -O qcow2 raw base; qemu-img create -f qcow2 -F qcow2 -b base overlay
         qemu-img convert -O qcow2 -o data_file=data raw external
         qemu-img create -f qcow2 -o extended_l2=on -F raw -b raw partial; qemu-io -c 'write 0 4k' partial",
    );
    fixture.import(&fixture.path("partial"), "partial", &["--with-backing"]).result();
    for (image, part) in [("split.vmdk", "split-s001.vmdk"), ("overlay", "base"), ("external", "data")] {
        fixture.import(&fixture.path(image), image, &["--with-backing"]).result();
        fixture.shell(&format!("truncate -s -30000 {part}"));
        let refused = fixture.import(&fixture.path(image), "cut", &["--with-backing"]).refusal();
        refused.says(2, "CONVERSION_FAILED", &["truncated"]);
    }
    fixture.assert_holds("split.vmdk", &raw);
    fixture.shell("truncate -s -30000 raw");
    let short = fixture.import(&fixture.path("partial"), "short", &["--with-backing"]);
    assert!(short.code == 0 && short.stderr.contains("shorter than the image"), "{short:?}");
}
