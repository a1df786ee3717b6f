//! Commands that delete data permanently ask at a terminal, and only there. `script` provides a real pseudo-terminal.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::spawn;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::io::Write;
use std::process::Command;
use std::process::Stdio;

/// What a command did at a terminal.
#[derive(Debug)]
pub struct Session {
    pub requested: bool,
    pub code: i32,
    pub screen: String,
}

/// Runs a shell line of `sdm` arguments at a terminal, and types `answer` if a question appears.
pub fn at_terminal(sdm: &Sdm, line: &str, answer: &str) -> Session {
    at_terminal_after(sdm, line, answer, || {})
}

/// Like `at_terminal`, but runs `meanwhile` between the question and the answer.
fn at_terminal_after(sdm: &Sdm, line: &str, answer: &str, meanwhile: impl Fn()) -> Session {
    let scratch = Scratch::new("terminal");
    let (log, base) = (scratch.join("screen"), sdm.command(&[]));
    let quoted =
        std::iter::once(base.get_program()).chain(base.get_args()).map(|word| format!("'{}' ", word.display()));
    let line = format!("exec {}{line}", quoted.collect::<String>());
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    terminal.stdin(Stdio::piped()).stdout(std::fs::File::create(&log).unwrap());
    let (mut child, mut requested) = (spawn(terminal), false);
    let screen = || std::fs::read_to_string(&log).unwrap();
    let status = until(&line, || {
        if !requested && ["[y/N] ", "to confirm: "].iter().any(|prompt| screen().ends_with(prompt)) {
            requested = true;
            meanwhile();
            child.stdin.as_mut().unwrap().write_all(answer.as_bytes()).unwrap();
        }
        child.try_wait().unwrap().ok_or_else(screen)
    });
    Session { requested, code: status.code().unwrap(), screen: screen() }
}

#[track_caller]
fn done(sdm: &Sdm, line: &str) -> Value {
    sdm.done(&line.split(' ').collect::<Vec<_>>())
}

/// Checks that the command asks about `mention`, starts no transaction after "n", and succeeds after "y".
#[track_caller]
fn asks(sdm: &Sdm, line: &str, mention: &str) {
    let transactions = list(sdm, "txn").len();
    let declined = at_terminal(sdm, line, "n\n");
    let question = declined.screen.split("[y/N]").next().unwrap();
    assert!(declined.requested && declined.code == 2 && question.contains(mention), "{line}: {declined:?}");
    assert_eq!(list(sdm, "txn").len(), transactions, "{line}");
    let accepted = at_terminal(sdm, line, "Y\n");
    assert!(accepted.requested && accepted.code == 0, "{line}: {accepted:?}");
}

#[track_caller]
fn does_not_ask(sdm: &Sdm, line: &str, code: i32) {
    let session = at_terminal(sdm, line, "n\n");
    assert!(!session.requested && session.code == code, "{line}: {session:?}");
}

fn start(disks: &[&str]) -> Option<Cluster> {
    ready("confirmations", &[Need::Tool("script")]).then(|| {
        let cluster = Cluster::start(&Topology::standard());
        cluster.make_domain("d");
        for disk in disks {
            done(&cluster.sdm(), &format!("disk create {disk} --domain d --size 1M"));
        }
        cluster
    })
}

#[test]
fn permanent_deletions_reverts_and_overwrites_ask() {
    let Some(cluster) = start(&["a", "b", "c", "held"]) else { return };
    let (sdm, file) = (cluster.sdm(), cluster.path("file"));
    for line in ["snapshot create a one", "snapshot create a two", "template make b base"] {
        done(&sdm, line);
    }
    asks(&sdm, "snapshot revert a one --discard-newer", "two will be discarded");
    asks(&sdm, "snapshot delete a one", "one");
    asks(&sdm, "template delete base", "permanently");
    does_not_ask(&sdm, &format!("disk export a {} --overwrite --collapse", text(&file)), 0);
    asks(&sdm, &format!("disk export a {} --overwrite --collapse", text(&file)), text(&file));
    asks(&sdm, &format!("backup create {} --force", text(&file)), text(&file));
    asks(&sdm, "disk delete a", "disk a");
    asks(&sdm, "gc audit d --apply --grace 1ms", "orphans");

    done(&sdm, "domain set d --retention 1h");
    does_not_ask(&sdm, "disk delete b", 0);
    asks(&sdm, "gc trash purge --all", "disk b (trash");
    done(&sdm, "disk delete c");
    let plan = done(&sdm, "gc plan --trash")["plan"].clone();
    asks(&sdm, &format!("gc apply {plan} --skip-changed"), "1 disk from the trash");

    done(&sdm, "domain set d --retention 3s");
    let id = text_of(&done(&sdm, "disk delete held")["transaction"]["outcome"], "trash_id").to_owned();
    done(&sdm, &format!("gc hold {id} --reason test"));
    until("the retention has ended", || {
        // Each log entry advances the cluster's clock.
        done(&sdm, "domain set d --retention 3s");
        let due_ms = done(&sdm, &format!("gc show {id}"))["due_ms"].as_u64();
        let is_due = done(&sdm, "gc status")["clock_ms"].as_u64() >= due_ms;
        if is_due { Ok(()) } else { Err("not due".to_owned()) }
    });
    asks(&sdm, &format!("gc unhold {id}"), "will be deleted");
    assert!(items(&done(&sdm, "disk list")).is_empty());
}

#[test]
fn only_an_explicit_yes_confirms_and_scripts_are_not_asked() {
    let Some(cluster) = start(&["a", "b", "c", "kept"]) else { return };
    let sdm = cluster.sdm();
    // Enter, another word, Ctrl-D and Ctrl-C.
    for (answer, code) in [("\n", 2), ("yep\n", 2), ("\x04", 2), ("\x03", 130)] {
        let session = at_terminal(&sdm, "disk delete kept", answer);
        assert!(session.requested && session.code == code, "{answer:?}: {session:?}");
    }
    assert_eq!(at_terminal(&sdm, "domain delete d", "\x03").code, 130);
    does_not_ask(&sdm, "disk delete kept --dry-run", 0);
    does_not_ask(&sdm, "disk delete missing", 3);
    let repeatable = format!("disk delete a --request-id {}", request_id(&sdm));
    does_not_ask(&sdm, &format!("{repeatable} --yes"), 0);
    does_not_ask(&sdm, &repeatable, 0);
    does_not_ask(&sdm, "disk delete b </dev/null", 0);
    does_not_ask(&sdm, "disk delete c 2>/dev/null", 0);
    assert_eq!(names(&list(&sdm, "disk")), ["kept"]);
}

#[test]
fn a_disk_that_reaches_the_trash_during_the_question_is_not_purged_unasked() {
    let Some(cluster) = start(&["shown", "late"]) else { return };
    let sdm = cluster.sdm();
    done(&sdm, "domain set d --retention 1h");
    done(&sdm, "disk delete shown");
    let session = at_terminal_after(&sdm, "gc trash purge --all", "y\nn\n", || _ = done(&sdm, "disk delete late"));
    assert!(session.code == 2 && session.screen.contains("disk late (trash"), "{session:?}");
    assert_eq!(items(&done(&sdm, "gc trash list")).len(), 2);
}

#[test]
fn the_deletion_of_several_vms_asks_again_if_one_gets_a_disk() {
    let Some(cluster) = start(&["a", "b", "late"]) else { return };
    let (sdm, file) = (cluster.sdm(), cluster.path("vm.xml"));
    for disk in ["a", "b"] {
        let devices = format!("<devices><disk><source sdm='{disk}'/><target dev='vda'/></disk></devices>");
        let xml = format!("<domain type='kvm'><name>vm-{disk}</name><os><type>hvm</type></os>{devices}</domain>");
        std::fs::write(&file, xml).unwrap();
        done(&sdm, &format!("vm define {}", text(&file)));
    }
    let attach = || _ = done(&sdm, "vm attach vm-b late --persistent");
    let session = at_terminal_after(&sdm, "vm delete vm-a vm-b", "y\nn\n", attach);
    assert!(session.code == 2 && session.screen.contains("late"), "{session:?}");
    assert_eq!(list(&sdm, "disk").len(), 3);
}
