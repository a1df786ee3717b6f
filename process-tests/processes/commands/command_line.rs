//! Tests the command line without a cluster: usage errors, invalid values, local files, unreachable endpoints,
//! interrupts, and listen addresses that require a secret.

use sdm_test_cluster::Sdm;
use sdm_test_cluster::program;
use sdm_test_processes::Scratch;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_support::skip;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;

/// A command runner without endpoints.
fn no_cluster() -> Sdm {
    Sdm::default()
}

/// A command runner for these endpoints.
fn at(address: &str) -> Sdm {
    Sdm { endpoints: vec![address.to_owned()], ..Sdm::default() }
}

#[test]
fn invalid_size_shows_examples_and_exits_with_2() {
    let answer = no_cluster().run_for_people(&["disk", "create", "x", "--domain", "fast1", "--size", "40GG"]);
    assert_eq!(answer.code, 2);
    assert_eq!(answer.stdout, "");
    let lines: Vec<&str> = answer.stderr.lines().collect();
    assert_eq!(lines[0], "error: --size: \"40GG\" is not a size (examples: 40GiB, 40G, 42949672960B)   [BAD_SIZE]");
    assert!(lines[1].starts_with("hint: "), "{answer:?}");
}

#[test]
fn bad_names_ids_durations_and_usage_exit_with_2_in_json_too() {
    let cases: &[(&[&str], &str)] = &[
        (&["disk", "create", "../x", "--domain", "d", "--size", "1G"], "BAD_NAME"),
        (&["disk", "create", "x", "--domain", "d", "--size", "0"], "BAD_SIZE"),
        (&["disk", "create", "0f0f0f0f-1111-4222-8333-444444444444", "--domain", "d", "--size", "1G"], "BAD_NAME"),
        (&["disk", "delete", "x", "--request-id", "7"], "BAD_REQUEST_ID"),
        (&["disk", "delete", "x", "--wait-lock", "5"], "BAD_DURATION"),
        (&["domain", "create", "d", "--path", "relative"], "BAD_PATH"),
        (&["status", "--timeout", "soon"], "BAD_DURATION"),
        (&["status", "--endpoints", "127.0.0.1:port"], "BAD_ADDRESS"),
        (&["txn", "show", "x"], "BAD_TRANSACTION_ID"),
        (&["backup", "reconcile", "--take-from", "x"], "BAD_CLUSTER_ID"),
        (&["no-such-noun"], "USAGE"),
        (&["disk", "move", "x"], "USAGE"),
        (&["disk"], "USAGE"),
        (&["lock", "show", "disks/x"], "BAD_RESOURCE"),
    ];
    for (arguments, reason) in cases {
        let refused = no_cluster().refused(arguments);
        assert_eq!((refused.code, refused.reason()), (2, *reason), "{arguments:?}");
        assert!(*reason != "BAD_ADDRESS" || !refused.hint().is_empty(), "{refused:?}");
    }
    let missing = no_cluster().refused(&["disk", "create"]);
    missing.says(2, "USAGE", &["<NAME>", "--size <SIZE>"]);
    assert!(missing.hint().contains("Usage: sdm disk create"), "{missing:?}");
}

/// The reader closes the pipe before the command writes, as with `| head` or `| true`.
#[test]
fn closed_stdout_does_not_panic() {
    for arguments in
        [["--help"].as_slice(), &["disk", "--help"], &["exit-codes"], &["-o", "json", "exit-codes"], &["version"]]
    {
        let (reader, writer) = std::io::pipe().unwrap();
        let command = program().args(arguments).stdout(writer).stderr(std::process::Stdio::piped()).spawn().unwrap();
        drop(reader);
        let ended = command.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!((ended.status.code(), stderr.as_ref()), (Some(0), ""), "{arguments:?}");
    }
}

/// Whether child processes inherit an ignored SIGINT, as they do in a shell's background job.
fn ignores_interrupts() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("it tells signals");
    u64::from_str_radix(ignored.trim(), 16).expect("a mask") & 0b10 != 0
}

#[test]
fn early_interrupt_exits_with_130() {
    if ignores_interrupts() {
        eprintln!("SKIPPED: early_interrupt_exits_with_130: started in a shell's background, where SIGINT is ignored");
        return;
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for pause_ms in [0, 1, 2, 4, 8, 16, 32] {
        for arguments in [["disk", "list"].as_slice(), &["status", "--wait"], &["lock", "acquire", "x", "--", "true"]] {
            let running = at(&address).start(arguments);
            std::thread::sleep(std::time::Duration::from_millis(pause_ms));
            send(running.pid(), rustix::process::Signal::INT);
            let ended = running.finish();
            assert_eq!((ended.code, ended.stdout.as_str()), (130, ""), "{arguments:?} after {pause_ms} ms: {ended:?}");
            assert!(!ended.stderr.contains("panicked"), "{ended:?}");
        }
    }
}

#[test]
fn unusable_files_are_refused_before_any_request() {
    let scratch = Scratch::new("files");
    let (dir, empty, fifo, link) =
        (scratch.dir("a-directory"), scratch.join("empty"), scratch.join("fifo"), scratch.join("dangling"));
    std::fs::write(&empty, "").unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0).unwrap();
    symlink("nowhere", &link).unwrap();
    let missing = scratch.join("missing");
    let cases = [
        (&missing, 3, "FILE_NOT_FOUND"),
        (&link, 3, "FILE_NOT_FOUND"),
        (&dir, 2, "NOT_A_FILE"),
        (&fifo, 2, "NOT_A_FILE"),
        (&std::path::PathBuf::from("/dev/null"), 2, "NOT_A_FILE"),
        (&std::path::PathBuf::from("-"), 2, "NOT_A_FILE"),
        (&empty, 2, "EMPTY_FILE"),
    ];
    for (file, code, reason) in cases {
        for format in ["raw", "qcow2"] {
            let arguments = ["disk", "import", text(file), "--name", "x", "--domain", "d", "--format", format];
            let named = if text(file) == "-" { "standard input" } else { text(file) };
            no_cluster().refused(&arguments).states(code, reason, &[named]);
        }
    }
    let export = |file: &std::path::Path| no_cluster().refused(&["disk", "export", "x", text(file)]);
    export(&empty).says(4, "FILE_EXISTS", &[text(&empty)]);
    export(&scratch.join("no-directory/file")).says(3, "FOLDER_NOT_FOUND", &["no-directory"]);
    for file in [&dir, &fifo] {
        assert!(export(file).says(4, "FILE_EXISTS", &[text(file)]).hint().contains("the name of a file"));
    }
    let onto_dir = no_cluster().refused(&["disk", "export", "x", text(&dir), "--overwrite"]);
    onto_dir.states(2, "NOT_A_FILE", &[text(&dir)]);
}

/// The command opens local files with the caller's permissions. A worker, which may be root, never opens them.
#[test]
fn worker_permissions_do_not_grant_file_access() {
    const NOBODY: u32 = 65_534;
    if !rustix::process::geteuid().is_root() {
        skip::notice("switching users needs root");
        return;
    }
    // Other users may have no access to the build directory.
    let dir = std::env::temp_dir().join(format!("sdm-rights-{}", std::process::id()));
    let (secret, closed, binary) = (dir.join("shadow"), dir.join("cron.d"), dir.join("sdm"));
    std::fs::create_dir_all(&closed).unwrap();
    // Copy in a child process, because children of concurrent tests would inherit a descriptor that is open for
    // writing.
    run("cp", &[program().get_program().to_str().unwrap(), text(&binary)]);
    std::fs::write(&secret, "root").unwrap();
    for (path, mode) in [(&dir, 0o755), (&closed, 0o755), (&binary, 0o755), (&secret, 0o600)] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let refused = |arguments: &[&str]| {
        let mut command = std::process::Command::new(&binary);
        let ended = command.args(["-o", "json"]).args(arguments).uid(NOBODY).gid(NOBODY).output().unwrap();
        let output: serde_json::Value = serde_json::from_slice(&ended.stderr).unwrap();
        (ended.status.code(), output["error"]["reason"].as_str().unwrap().to_owned())
    };
    let import = refused(&["disk", "import", text(&secret), "--name", "x", "--domain", "d", "--format", "raw"]);
    let export = refused(&["disk", "export", "x", text(&closed.join("job"))]);
    let left = std::fs::read_dir(&closed).unwrap().count();
    std::fs::remove_dir_all(&dir).unwrap();
    assert_eq!(import, (Some(6), "FILE_NOT_READABLE".to_owned()));
    assert_eq!((export, left), ((Some(6), "FILE_NOT_WRITABLE".to_owned()), 0));
}

#[test]
fn unreachable_endpoints_are_listed_with_causes() {
    // Bound and dropped: nothing listens there now.
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    for arguments in [["status", "--check"].as_slice(), &["disk", "list"], &["disk", "delete", "x"]] {
        let refused = at(&address).refused(arguments);
        assert_eq!((refused.code, refused.reason()), (20, "UNREACHABLE"), "{arguments:?}");
        let blocker = &refused.error["blockers"][0];
        assert_eq!(blocker["id"], *address);
        let description = blocker["description"].as_str().unwrap();
        assert!(description.contains("refused"), "the cause is missing: {description}");
    }
}

#[test]
fn foreign_server_is_skipped_as_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            use std::io::Write;
            // The client may already have disconnected.
            _ = stream.write_all(b"220 mail.example ESMTP\r\n");
        }
    });
    let refused = at(&address).refused(&["disk", "list"]);
    assert_eq!((refused.code, refused.reason()), (20, "UNREACHABLE"), "{refused:?}");
}

#[test]
fn silent_endpoint_fails_after_the_given_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let refused = at(&address).refused(&["--timeout", "300ms", "disk", "delete", "x"]);
    assert_eq!((refused.code, refused.reason()), (9, "TIMED_OUT"));
    assert!(refused.hint().starts_with("check: sdm txn show "), "{refused:?}");
    drop(listener);
}

#[test]
fn ctrl_c_exits_with_130_and_a_hint() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let running = at(&address).start(&["disk", "delete", "x"]);
    // The command is now connected, and waits for a response that never comes.
    let connection = listener.accept().unwrap();
    send(running.pid(), rustix::process::Signal::INT);
    let refused = running.finish().refusal();
    refused.says(130, "INTERRUPTED", &["it is unknown whether"]);
    assert!(refused.hint().starts_with("check: sdm txn show "), "{refused:?}");
    drop(connection);
    // A read-only command has not started any operation.
    let running = at(&address).start(&["disk", "list"]);
    let connection = listener.accept().unwrap();
    send(running.pid(), rustix::process::Signal::INT);
    running.finish().refusal().says(130, "INTERRUPTED", &["nothing was started"]);
    drop(connection);
}

#[test]
fn non_loopback_listening_requires_a_secret() {
    let scratch = Scratch::new("listen");
    let data = scratch.join("data");
    for noun in ["coordinator", "worker"] {
        for listen in ["0.0.0.0:0", "[::]:0"] {
            let mut arguments = vec![noun, "--name", "x", "--listen", listen, "--data-dir", text(&data)];
            if noun == "worker" {
                arguments.extend(["--coordinators", "127.0.0.1:1"]);
            }
            let refused = no_cluster().refused(&arguments);
            assert_eq!((refused.code, refused.reason()), (2, "SECRET_REQUIRED"), "{noun} {listen}");
        }
    }
    assert!(!data.exists(), "a refused member leaves no directory");
}

#[test]
fn help_names_the_exit_codes_and_version_is_a_result() {
    let help = no_cluster().run_for_people(&["help", "--all"]);
    assert!(help.code == 0 && help.stdout.contains("130") && help.stdout.contains("Exit codes"), "{help:?}");
    let version = no_cluster().run_for_people(&["--version"]);
    assert!(version.stdout.starts_with("sdm "), "{version:?}");
    let version = no_cluster().done(&["version"]);
    let commit = version["commit"].as_str().unwrap();
    let is_hash = commit.len() >= 40 && commit.chars().all(|c| c.is_ascii_hexdigit());
    assert!(version["version"].is_string() && (is_hash || commit == "unknown"), "{version}");
    assert!(no_cluster().run_for_people(&["version"]).stdout.contains(&format!("(commit {commit:.12})")));
}
