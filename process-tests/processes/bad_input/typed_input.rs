//! Tests input as people type and save it: sizes, durations, letter case, addresses, secret files and paths. User text
//! must stay text in the output.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

#[test]
fn sizes_and_durations_are_accepted_or_explained() {
    let cluster = Shared::cluster();
    cluster.make_domain("typed");
    let sdm = cluster.sdm();
    let create = |name: &str, size: &str| sdm.run(&["disk", "create", name, "--domain", "typed", "--size", size]);
    assert_eq!(create("printed", "10.0 GiB").result()["disk"]["virtual_size"], 10_u64 << 30);
    assert_eq!(sdm.done(&["disk", "resize", "printed", "+1.5 g"])["disk"]["virtual_size"], 23_u64 << 29);
    assert!(create("bare", "10000000").stderr.contains("means 10000000 bytes"));
    create("comma", "1,5G").refusal().says(2, "BAD_SIZE", &["comma"]);
    let decimal = create("decimal", "10GB").refusal();
    decimal.says(2, "BAD_SIZE", &["10 × 10^9", "10 × 2^30"]);
    for (size, bytes) in [("10GiB", 10_u64 << 30), ("10000000000B", 10_000_003_072)] {
        assert!(decimal.hint().contains(size), "{decimal:?}");
        let created = create(size, size);
        assert!(!created.stderr.contains("warning"), "{created:?}");
        assert_eq!(created.result()["disk"]["virtual_size"], bytes);
    }
    for (ended, bytes) in
        [(create("unitless", "40"), 4096), (sdm.run(&split_arguments("disk resize unitless +20")), 8192)]
    {
        assert!(ended.stderr.contains("0 has no unit"), "{ended:?}");
        assert_eq!(ended.result()["disk"]["virtual_size"], bytes);
    }
    for (retention, ms) in [("7 days", 7 * 86_400_000), ("1h30m", 5_400_000), ("0", 0)] {
        assert_eq!(sdm.done(&["domain", "set", "typed", "--retention", retention])["domain"]["retention_ms"], ms);
    }
    for line in ["status --wait 10s", "status --wait=10s", "status --wait --timeout 1min"] {
        sdm.done(&split_arguments(line));
    }
}

#[test]
fn choices_are_accepted_in_any_letter_case() {
    let cluster = Shared::cluster();
    cluster.make_domain("cases");
    let sdm = cluster.sdm();
    let create =
        sdm.run_for_people(&split_arguments("disk create cases --domain cases --size 1M --format QCOW2 -o JSON"));
    assert_eq!(create.result()["disk"]["format"], "qcow2");
    sdm.run_for_people(&split_arguments("disk nonsense -o JSON")).refusal().says(2, "USAGE", &[]);
    for line in [
        "lock acquire cases --mode x -- true",
        "lock acquire Disk/cases:s -- true",
        "gc list --kind ORPHAN --log-format Json",
        "domain set cases --retention DEFAULT",
    ] {
        let ended = sdm.run_for_people(&split_arguments(line));
        assert_eq!(ended.code, 0, "{ended:?}");
    }
    sdm.refused(&split_arguments("gc list --kind orfan")).says(2, "BAD_KIND", &["orfan"]);
}

#[test]
fn endpoints_need_no_port() {
    let cluster = Cluster::start(&Topology::three_members());
    let (a, b) = (cluster.address_of("node-a"), cluster.address_of("node-b"));
    let host = a.strip_suffix(":7400").unwrap();
    for endpoints in [host.to_owned(), format!("http://{a}/"), format!("{host} {b}"), format!("{a}, {b}")] {
        assert_eq!(Sdm { endpoints: vec![endpoints], ..cluster.sdm() }.done(&["status"])["has_quorum"], true);
    }
}

#[test]
fn secret_files_are_accepted_or_explained() {
    let cluster = Cluster::start(&Topology::standard().hosts(&[]).secret());
    let (secret, file) = (std::fs::read(cluster.path("secret")).unwrap(), cluster.path("edited"));
    let status_with = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        Sdm { secret: Some(file.clone()), ..cluster.sdm() }.run(&["status"])
    };
    status_with(&[b"\xef\xbb\xbf", &secret[..], b"\r\n"].concat()).result();
    let utf16: Vec<u8> = [0xff, 0xfe].into_iter().chain(secret.iter().flat_map(|byte| [*byte, 0])).collect();
    let refused = status_with(&utf16);
    assert!(refused.stderr.contains("is UTF-16 text"), "{refused:?}");
    refused.refusal().says(6, "BAD_SECRET", &["differs"]);
    assert!(cluster.read_log("node-a").contains("refused a call: the caller's secret differs"));
    status_with(&vec![b'x'; 50 << 20]).refusal().says(2, "BAD_SECRET_FILE", &["too large"]);
    Sdm { secret: None, ..cluster.sdm() }.refused(&["status"]).says(6, "BAD_SECRET", &["has none"]);
}

#[test]
fn an_argument_that_is_not_utf8_is_a_usage_error() {
    let cluster = Shared::cluster();
    let add = |command: &mut std::process::Command| _ = command.arg(OsStr::from_bytes(b"caf\xe9"));
    let ended = cluster.sdm().start_with(&["-o", "json"], &["disk", "describe", "x"], add).finish();
    ended.refusal().says(2, "USAGE", &["UTF-8"]);
}

#[test]
fn huge_values_are_cut_short() {
    let cluster = Shared::cluster();
    let (sdm, huge) = (cluster.sdm(), "x".repeat(120_000));
    for line in [
        "disk create x --domain d --size @",
        "disk create x --domain d --size 1G --format @",
        "disk move x --to d --limit @",
        "disk list --@",
        "domain create x --path @",
        "lock acquire @ -- true",
        "lock acquire disk/@ -- true",
        "member promote @",
        "status --timeout @",
        "txn show @",
        "@",
    ] {
        let line = line.replace('@', &huge);
        for ended in [sdm.run(&split_arguments(&line)), sdm.run_for_people(&split_arguments(&line))] {
            let (code, length) = (ended.code, ended.stderr.len());
            assert!(matches!(code, 2 | 3) && length < 2000, "{line:.50}: exit {code}, {length} bytes");
        }
    }
}

#[test]
fn user_text_is_escaped_wherever_it_is_shown() {
    const TEXT: &str = "a\nFORGED\u{1b}[31m\u{9b}\u{202e}";
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    let check = |arguments: &[&str], is_shown: bool| {
        let ended = sdm.run_for_people(arguments);
        let all = format!("{}{}", ended.stdout, ended.stderr);
        assert!(!all.contains(['\u{1b}', '\u{9b}', '\u{202e}']) && !all.contains("\nFORGED"), "{ended:?}");
        assert!(!is_shown || all.contains(r"\u{202e}"), "{ended:?}");
        ended
    };
    let change = |line: &str| {
        let ended = check(&[&split_arguments(line)[..], &["--reason", TEXT]].concat(), false);
        assert_eq!(ended.code, 0, "{ended:?}");
    };
    change("disk create web --domain share-1 --size 1M --description left\u{202e}right");
    change("snapshot create web first --description left\u{202e}right");
    change("disk attach web --host host-1 --durable");
    change("domain set share-1 --retention 1d");
    change("disk create old --domain share-1 --size 1M");
    change("disk delete old");
    let garbage = text_of(&sdm.done(&split_arguments("gc trash list"))["items"][0], "id").to_owned();
    let volume = text_of(&sdm.done(&split_arguments("disk show web"))["volumes"][0], "id").to_owned();
    change(&format!("gc hold {garbage}"));
    change("domain maintenance share-1");
    change("worker drain host-1");
    let drain = text_of(list(&sdm, "txn").iter().find(|txn| txn["kind"] == "worker-drain").unwrap(), "id").to_owned();
    let shown = format!(
        "status,disk show web,snapshot show web first,worker show host-1,domain list,domain show share-1,\
         gc show {garbage},txn show {drain},explain {drain},explain host-1,explain {garbage},disk delete web"
    );
    let others = format!(
        "disk list,disk tree web,disk attachments,snapshot list web,volume show {volume},worker list,gc list,gc status,\
         gc trash list,gc plan,txn list,txn log,events,explain web,explain share-1,domain detach share-1 --dry-run"
    );
    for (lines, is_shown) in [(shown, true), (others, false)] {
        for line in lines.split(',') {
            let finished = check(&split_arguments(line), is_shown);
            let is_refused = ["disk delete", "domain detach"].iter().any(|verb| line.starts_with(verb));
            assert_eq!(finished.code != 0, is_refused, "{finished:?}");
        }
    }
    assert_eq!(check(&["disk", "list", "-o", "\u{1b}[31m\u{202e}"], true).code, 2);
    check(&split_arguments("worker show host-1 -o json"), false).result();
    assert_eq!(sdm.done(&split_arguments("worker show host-1"))["draining"]["reason"], TEXT);
    assert!(!cluster.read_log("node-a").contains(['\u{1b}', '\u{202e}']));
}

#[test]
fn lists_show_rate_limits() {
    let cluster = Shared::cluster();
    cluster.make_domain("limited");
    let sdm = cluster.sdm();
    for (noun, name) in [("domain", "limited"), ("worker", "host-1")] {
        sdm.done(&[noun, "limit", name, "1.5 GiB/s"]);
        let listed = sdm.run_for_people(&[noun, "list"]).stdout;
        let below = listed.lines().skip_while(|line| !line.starts_with(name)).nth(1);
        assert_eq!(below, Some("  limit: 1.5 GiB/s"), "{listed}");
    }
}

#[test]
fn a_domain_path_may_be_beneath_a_mount_point() {
    let needs = [Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
    if !ready("a_domain_path_may_be_beneath_a_mount_point", &needs) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let path = cluster.scratch().dir("mount").join("images");
    let create = ["domain", "create", "beneath", "--path", text(&path)];
    // The directory also exists while the mount is missing.
    std::fs::create_dir(&path).unwrap();
    cluster.sdm().refused(&create).says(5, "NOT_A_MOUNT_POINT", &[text(&path)]);
    let _mount = Mount::small_ext4(&cluster.path("mount"), 64 << 20);
    std::fs::create_dir(&path).unwrap();
    assert_eq!(cluster.sdm().done(&create)["domain"]["local"], false);
}
