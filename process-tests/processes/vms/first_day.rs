//! Runs the transcript of "Getting started", and compares each result with the page.

use sdm_test_cluster::Sdm;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;

const PAGE: &str = include_str!("../../../docs/start/getting-started.md");

/// The terms that a first day must not need.
const OTHER_NOUNS: &str = "member worker quorum identity volume leaf template clone definition replica point anchor \
    sync transaction txn task job garbage trash placement digest uuid";

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl";

/// Each command with the lines that follow it.
fn transcript() -> Vec<(&'static str, Vec<&'static str>)> {
    let mut steps: Vec<(&str, Vec<&str>)> = Vec::new();
    for block in PAGE.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => steps.push((command, Vec::new())),
                None => steps.last_mut().unwrap().1.push(line),
            }
        }
    }
    steps
}

/// The words of a line, without those that depend on the time, the guest or its size.
fn constant_words(line: &str) -> Vec<&str> {
    let varies = |word: &&str| {
        word.starts_with(|first: char| first.is_ascii_digit())
            || word.contains("iB")
            || ["-", "ok", "unknown", "UTC;", "Etc/UTC;"].contains(word)
    };
    line.split_whitespace().filter(|word| !varies(word)).collect()
}

#[test]
fn the_transcript_has_only_familiar_nouns() {
    for (command, lines) in transcript() {
        let text = format!("{command} {}", lines.join(" ")).to_lowercase();
        for word in text.split(|letter: char| !letter.is_alphabetic()) {
            let singular = word.trim_end_matches('s');
            assert!(!OTHER_NOUNS.split_whitespace().any(|noun| noun == singular), "{word} in: {text}");
        }
    }
}

/// Prints the lists of the day's objects.
fn assert_tables_fit(sdm: &Sdm) {
    let lists = ["vm list", "disk list --all", "domain list", "host list", "member list", "replica list", "vm backups"];
    for line in
        lists.into_iter().chain(["history", "gc list", "settings", "snapshot list data", "disk attachments data"])
    {
        let finished = sdm.run_for_people(&split_arguments(line));
        assert!(finished.code == 0 && finished.stdout.lines().all(|row| row.chars().count() <= 100), "{finished:?}");
    }
    let id = text_of(&sdm.done(&["disk", "show", "data"]), "id").to_owned();
    assert!(!sdm.run_for_people(&["disk", "list"]).stdout.contains(&id));
    assert!(sdm.run_for_people(&["disk", "list", "--verbose"]).stdout.contains(&id));
}

#[test]
fn each_command_prints_what_the_page_shows() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    let directory = rig.cluster.path("srv");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("id_ed25519.pub"), KEY).unwrap();
    let shell = |line: &str| {
        let endpoints = rig.sdm.endpoints.join(",");
        let line = format!("cd '{}' && export TZ=UTC SDM_ENDPOINTS={endpoints} && {line}", directory.display());
        let finished = host.start_program("sh", &["-c", &line]).finish();
        assert_eq!(finished.code, 0, "{finished:?}");
        finished
    };
    _ = shell("qemu-img create -f qcow2 debian.qcow2 8M");
    // The page begins with the one domain of `sdm host prepare`.
    for line in
        [format!("rename {DOMAIN_1} vms"), format!("maintenance {DOMAIN_2}"), format!("delete {DOMAIN_2} --yes")]
    {
        _ = shell(&format!("sdm domain {line}"));
    }
    let on_this_machine = |text: &str| {
        // This guest has no operating system that could shut down.
        let text = text.replace("vm stop web", "vm stop web --force").replace("shut down", "power off");
        text.replace("/srv", directory.to_str().unwrap()).replace("kvm1", HOST_1)
    };
    for (command, shown) in transcript() {
        let is_creation = command.starts_with("sdm vm create");
        let options = if is_creation { " --virt-type qemu --network none --memory 32" } else { "" };
        let finished = shell(&(on_this_machine(command) + options));
        let shown = on_this_machine(&shown.join("\n"));
        let [printed, shown] = [&finished.stdout, &shown].map(|text| Vec::from_iter(text.lines().map(constant_words)));
        assert_eq!(printed, shown, "{finished:?}");
        if is_creation {
            // The hosts of all tests share the ports of this machine.
            let xml = text_of(&rig.sdm.done(&["vm", "xml", "web"]), "xml").replace("<graphics type='vnc'/>", "");
            std::fs::write(directory.join("web.xml"), xml).unwrap();
            _ = shell("sdm vm define web.xml");
        }
    }
    assert_tables_fit(&rig.sdm);
}
