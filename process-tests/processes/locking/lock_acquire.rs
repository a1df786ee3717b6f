//! Tests `sdm lock acquire` with real child commands: contention, signals, and members or lock holders that are killed
//! or suspended.

use rustix::process::Signal;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::Stdio;

/// A script that reports its lock token and runs until it is terminated.
const HOLD: &str =
    "echo \"$SDM_LOCK_TOKEN\" > \"$1.new\" && mv \"$1.new\" \"$1\"; while [ ! -e \"$2\" ]; do sleep 0.1; done; exit 7";

/// A command that holds a lock, or waits for it.
struct Holder {
    started: Started,
    token: PathBuf,
    stop: PathBuf,
}

impl Holder {
    fn start(sdm: &Sdm, dir: &Scratch, name: &str, resource: &str, options: &[&str]) -> Self {
        let (token, stop) = (dir.join(&format!("{name}.token")), dir.join(&format!("{name}.stop")));
        let mut line = vec!["lock", "acquire", resource];
        line.extend(options);
        line.extend(["--", "sh", "-c", HOLD, "sh", text(&token), text(&stop)]);
        Self { started: sdm.start(&line), token, stop }
    }

    /// Waits until the command holds the lock, and returns its token.
    #[track_caller]
    fn held(&mut self) -> (u64, u64, u32) {
        until("the lock is held", || {
            if !self.started.is_running() {
                return Err("the command has ended".to_owned());
            }
            let contents = std::fs::read_to_string(&self.token).map_err(|error| error.to_string())?;
            token(&contents).ok_or(contents)
        })
    }

    fn waits(&self) -> bool {
        !self.token.exists()
    }

    #[track_caller]
    fn ends_with(self, code: i32) {
        std::fs::write(&self.stop, "").expect("the directory is writable");
        let finished = self.started.finish();
        assert_eq!(finished.code, code, "{finished:?}");
    }
}

fn token(text: &str) -> Option<(u64, u64, u32)> {
    let mut parts = text.trim().split('-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

/// The lock sets of a resource, as (state, owner, why).
fn locks_of(sdm: &Sdm, resource: &str) -> Vec<(String, String, String)> {
    let names = |lock: &Value| lock["resources"].to_string().contains(&format!("\"{resource}\""));
    let row = |lock: Value| ["state", "owner_id", "why"].map(|key| text_of(&lock, key).to_owned()).into();
    list(sdm, "lock").into_iter().filter(names).map(row).collect()
}

#[track_caller]
fn becomes_free(sdm: &Sdm, resource: &str) {
    until("the lock is free", || match locks_of(sdm, resource) {
        locks if locks.is_empty() => Ok(()),
        locks => Err(format!("{locks:?}")),
    });
}

#[track_caller]
fn waits_in_line(sdm: &Sdm, resource: &str, count: usize) {
    until("requests wait", || {
        let locks = locks_of(sdm, resource);
        let waiting = locks.iter().filter(|(state, ..)| state == "waiting").count();
        if waiting == count { Ok(()) } else { Err(format!("{locks:?}")) }
    });
}

fn is_gone(pid: u32) -> bool {
    !Path::new(&format!("/proc/{pid}")).exists()
}

#[test]
fn command_receives_its_token_and_its_exit_code_is_returned() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    let script = "echo \"$SDM_LOCK_TOKEN $SDM_LOCK_RESOURCE $SDM_LOCK_SESSION\"; exit 42";
    let finished = sdm.run(&["lock", "acquire", "answer", "--", "sh", "-c", script]);
    assert_eq!(finished.code, 42, "{finished:?}");
    let fields: Vec<&str> = finished.stdout.split_whitespace().collect();
    assert!(token(fields[0]).is_some() && fields[1] == "user/answer" && fields[2].parse::<u64>().is_ok(), "{fields:?}");
    let killed = sdm.run(&["lock", "acquire", "answer", "--", "sh", "-c", "kill -USR1 $$"]);
    assert_eq!(killed.code, 128 + 10, "{killed:?}");
    assert_eq!(sdm.run(&["lock", "acquire", "user/answer", "--", "true"]).code, 0);
    becomes_free(&sdm, "user/answer");
}

#[test]
fn unrunnable_command_exits_like_env_and_leaves_no_lock() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    sdm.refused(&["lock", "acquire", "missing", "--", "/no/such/command"]).says(
        127,
        "COMMAND_NOT_FOUND",
        &["/no/such"],
    );
    let plain = files.join("plain");
    std::fs::write(&plain, "echo").unwrap();
    sdm.refused(&["lock", "acquire", "missing", "--", text(&plain)]).says(126, "COMMAND_NOT_RUN", &["plain"]);
    becomes_free(&sdm, "user/missing");
}

#[test]
fn refusal_without_wait_names_the_holder_and_grant_time() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut holder = Holder::start(&sdm, &files, "first", "busy", &["--reason", "nightly backup"]);
    holder.held();
    let refused = sdm.refused(&["lock", "acquire", "busy", "--", "true"]);
    refused.says(5, "LOCKED", &["user/busy", "nightly backup"]);
    let blockers = refused.blockers();
    assert!(blockers[0].contains("nightly backup") && blockers[0].contains("held for"), "{blockers:?}");
    assert!(refused.hint().contains("--wait"), "{refused:?}");
    let late = sdm.refused(&["lock", "acquire", "busy", "--wait", "1s", "--", "true"]);
    late.says(5, "LOCK_WAIT_TIMEOUT", &["waited 1 s", "nightly backup"]);
    holder.ends_with(7);
    becomes_free(&sdm, "user/busy");
}

#[test]
fn waiters_acquire_in_order_with_increasing_tokens() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut first = Holder::start(&sdm, &files, "first", "queue", &[]);
    let token = first.held();
    let mut second = Holder::start(&sdm, &files, "second", "queue", &["--wait", "2m"]);
    waits_in_line(&sdm, "user/queue", 1);
    let mut third = Holder::start(&sdm, &files, "third", "queue", &["--wait", "2m"]);
    waits_in_line(&sdm, "user/queue", 2);
    assert!(second.waits() && third.waits());
    first.ends_with(7);
    let next = second.held();
    assert!(next > token && third.waits());
    second.ends_with(7);
    assert!(third.held() > next);
    third.ends_with(7);
}

#[test]
fn contenders_never_run_together() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    // `mkdir` fails if the directory exists, which detects concurrent holders.
    let script = "mkdir \"$1\" || exit 99; sleep 0.1; rmdir \"$1\"; echo x >> \"$2\"";
    let (inside, done) = (files.join("inside"), files.join("done"));
    let start = || {
        let command = ["--", "sh", "-c", script, "sh", text(&inside), text(&done)];
        sdm.start(&[&["lock", "acquire", "contended", "--wait", "2m"][..], &command].concat())
    };
    let contenders: Vec<Started> = (0..5).map(|_| start()).collect();
    for contender in contenders {
        let finished = contender.finish();
        assert_eq!(finished.code, 0, "{finished:?}");
    }
    assert_eq!(std::fs::read_to_string(&done).unwrap().lines().count(), 5);
}

#[test]
fn shared_holders_coexist_and_exclusive_waits_for_all() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut readers = ["a", "b"].map(|name| Holder::start(&sdm, &files, name, "shared", &["--mode", "S"]));
    for reader in &mut readers {
        _ = reader.held();
    }
    let mut writer = Holder::start(&sdm, &files, "writer", "shared", &["--wait", "2m"]);
    waits_in_line(&sdm, "user/shared", 1);
    let [a, b] = readers;
    a.ends_with(7);
    assert!(writer.waits());
    b.ends_with(7);
    writer.held();
    writer.ends_with(7);
}

#[test]
fn signal_ends_the_command_and_descendants_and_releases_the_lock() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    for (name, signal) in [("term", Signal::TERM), ("int", Signal::INT)] {
        let pids = files.join(name);
        let script = "sleep 1000 & echo \"$$ $!\" > \"$1.new\"; mv \"$1.new\" \"$1\"; wait";
        let started = sdm.start(&["lock", "acquire", name, "--", "sh", "-c", script, "sh", text(&pids)]);
        let pids: Vec<u32> = until("the command runs", || {
            let contents = std::fs::read_to_string(&pids).map_err(|error| error.to_string())?;
            Ok(contents.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
        });
        assert_eq!(pids.len(), 2);
        send(started.pid(), signal);
        let finished = started.finish();
        assert_eq!(finished.code, 128 + 15, "{finished:?}");
        assert!(pids.iter().all(|pid| is_gone(*pid)), "of {pids:?} some are left");
        becomes_free(&sdm, &format!("user/{name}"));
    }
}

/// A script that cleans up after Ctrl-C before it exits.
const TIDY: &str = "trap 'sleep 0.5; echo tidied > \"$1\"; exit 3' INT; echo > \"$2\"; while true; do sleep 0.05; done";

/// Runs `sdm lock acquire` with the shell arguments `rest` on its own terminal. The child's stdin is the terminal's
/// input.
fn at_a_terminal(sdm: &Sdm, rest: &str) -> Child {
    let secret = sdm.secret.as_ref().map(|file| format!("--secret-file '{}'", text(file))).unwrap_or_default();
    let (program, endpoints) = (program().get_program().to_owned(), sdm.endpoints.join(","));
    // Use `exec`, because a shell that stays running (dash) also receives Ctrl-C and reports its own exit status.
    let line = format!("exec '{}' --endpoints {endpoints} {secret} lock acquire {rest}", text(Path::new(&program)));
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--return", "--command", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::null());
    terminal.spawn().unwrap()
}

/// A script that starts two programs, the second in a new session, and records all three pids.
const STARTS: &str =
    "sleep 1000 & one=$!; setsid sleep 1000 & echo \"$$ $one $!\" > \"$1.new\"; mv \"$1.new\" \"$1\"; wait";

#[test]
fn without_a_terminal_descendants_in_any_group_are_ended() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (pids, script) = (files.join("pids"), files.join("start.sh"));
    std::fs::write(&script, STARTS).unwrap();
    let holder = sdm.start(&["lock", "acquire", "started-apart", "--", "sh", text(&script), text(&pids)]);
    let pids: Vec<u32> = until("the command runs", || {
        let contents = std::fs::read_to_string(&pids).map_err(|error| error.to_string())?;
        Ok(contents.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
    });
    send(holder.pid(), Signal::TERM);
    assert_eq!(holder.finish().code, 128 + 15);
    assert!(pids.len() == 3 && pids.iter().all(|pid| is_gone(*pid)), "of {pids:?} some are left");
    becomes_free(&sdm, "user/started-apart");
}

#[test]
fn orphaned_descendants_are_gone_after_the_command_exits() {
    let cluster = Shared::cluster();
    let script = "job=$(sleep 1000 >/dev/null 2>&1 & echo $!); kill -9 $job; while kill -0 $job; do sleep 0.02; done";
    let finished = cluster.sdm().run(&["lock", "acquire", "reaped", "--", "sh", "-c", script]);
    assert_eq!(finished.code, 0, "{finished:?}");
}

#[test]
fn at_a_terminal_descendants_end_with_the_command() {
    if !ready("at_a_terminal_what_the_command_started", &[Need::Tool("script")]) {
        return;
    }
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (pids, script) = (files.join("pids"), files.join("start.sh"));
    std::fs::write(&script, STARTS).unwrap();
    let mut terminal = at_a_terminal(&sdm, &format!("started -- sh '{}' '{}'", text(&script), text(&pids)));
    let pids: Vec<u32> = until("the command runs", || {
        let contents = std::fs::read_to_string(&pids).map_err(|error| error.to_string())?;
        Ok(contents.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
    });
    let _keyboard = terminal.stdin.take();
    let [holder] = children_of(terminal.id())[..] else { panic!("one holder") };
    send(holder, Signal::TERM);
    assert_eq!(terminal.wait().unwrap().code(), Some(128 + 15));
    assert!(pids.len() == 3 && pids.iter().all(|pid| is_gone(*pid)), "of {pids:?} some are left");
    becomes_free(&sdm, "user/started");
}

#[test]
fn ctrl_c_at_a_terminal_lets_the_command_clean_up() {
    if !ready("ctrl_c_at_a_terminal", &[Need::Tool("script")]) {
        return;
    }
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (tidied, runs, script) = (files.join("tidied"), files.join("runs"), files.join("tidy.sh"));
    std::fs::write(&script, TIDY).unwrap();
    let mut terminal =
        at_a_terminal(&sdm, &format!("typed -- sh '{}' '{}' '{}'", text(&script), text(&tidied), text(&runs)));
    until("the command runs", || if runs.exists() { Ok(()) } else { Err("not yet".to_owned()) });
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"\x03").unwrap();
    assert_eq!(terminal.wait().unwrap().code(), Some(3));
    assert_eq!(std::fs::read_to_string(&tidied).unwrap(), "tidied\n");
    becomes_free(&sdm, "user/typed");
}

#[test]
fn second_signal_kills_an_unresponsive_command() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let deaf = files.join("deaf");
    let script = "trap 'echo > \"$1.heard\"' TERM; echo > \"$1\"; while true; do sleep 0.05; done";
    let started = sdm.start(&["lock", "acquire", "deaf", "--", "sh", "-c", script, "sh", text(&deaf)]);
    until("the command runs", || if deaf.exists() { Ok(()) } else { Err("not yet".to_owned()) });
    send(started.pid(), Signal::TERM);
    let heard = files.join("deaf.heard");
    until("the command was asked", || if heard.exists() { Ok(()) } else { Err("not yet".to_owned()) });
    send(started.pid(), Signal::TERM);
    let finished = started.finish();
    assert_eq!(finished.code, 128 + 9, "{finished:?}");
    becomes_free(&sdm, "user/deaf");
}

#[test]
fn interrupted_waiter_leaves_the_queue() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut holder = Holder::start(&sdm, &files, "holder", "line", &[]);
    holder.held();
    let waiting = Holder::start(&sdm, &files, "waiting", "line", &["--wait", "5m"]);
    waits_in_line(&sdm, "user/line", 1);
    send(waiting.started.pid(), Signal::INT);
    waiting.started.finish().refusal().says(130, "INTERRUPTED", &[]);
    waits_in_line(&sdm, "user/line", 0);
    let timed = ["--timeout", "300ms", "lock", "acquire", "line", "--wait", "5m", "--", "true"];
    sdm.refused(&timed).says(9, "TIMED_OUT", &["timed out after 0.3s"]);
    waits_in_line(&sdm, "user/line", 0);
    holder.ends_with(7);
}

#[test]
fn killed_holder_ends_its_command_and_lease_expiry_releases_the_lock() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut holder = Holder::start(&sdm, &files, "holder", "killed", &["--ttl", "3s"]);
    holder.held();
    let [command] = children_of(holder.started.pid())[..] else { panic!("one command") };
    holder.started.kill();
    until("the command is gone", || if is_gone(command) { Ok(()) } else { Err(format!("{command} lives")) });
    let mut next = Holder::start(&sdm, &files, "next", "killed", &["--wait", "1m"]);
    next.held();
    next.ends_with(7);
}

#[test]
fn holder_paused_past_its_lease_ends_its_command_and_reports_it() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let mut holder = Holder::start(&sdm, &files, "holder", "frozen", &["--ttl", "3s"]);
    let token = holder.held();
    let [command] = children_of(holder.started.pid())[..] else { panic!("one command") };
    let frozen = Stopped::new(vec![holder.started.pid()]);
    let mut next = Holder::start(&sdm, &files, "next", "frozen", &["--wait", "1m"]);
    assert!(next.held() > token);
    assert!(!is_gone(command), "the command still runs, which is why the token is needed");
    frozen.resume();
    let refused = holder.started.finish().refusal();
    refused.says(12, "SESSION_LOST", &["the command was terminated"]);
    assert!(refused.hint().contains("SDM_LOCK_TOKEN"), "{refused:?}");
    assert!(is_gone(command));
    next.ends_with(7);
}

#[test]
fn command_is_killed_before_lease_expiry_when_members_are_gone() {
    let cluster = Cluster::start(&Topology::three_members());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    // The script ignores SIGTERM, so only SIGKILL ends it.
    let script = "trap '' TERM; : > \"$1\"; while :; do sleep 0.05; done";
    let start = |name: &str| {
        let ready = files.join(name);
        let holder = sdm.start(&["lock", "acquire", name, "--ttl", "6s", "--", "sh", "-c", script, "sh", text(&ready)]);
        until("the command runs", || if ready.exists() { Ok(()) } else { Err("not yet".to_owned()) });
        let [command] = children_of(holder.pid())[..] else { panic!("one command") };
        (holder, command)
    };
    let holders = [start("left-alone"), start("being-ended")];
    let members = Stopped::new(cluster.member_names().iter().map(|name| cluster.pid(name)).collect());
    let begun = std::time::Instant::now();
    // A command that was already terminating gets more time, but not beyond its lease.
    send(holders[1].0.pid(), Signal::TERM);
    for (_, command) in &holders {
        until("the command is gone", || if is_gone(*command) { Ok(()) } else { Err(format!("{command} lives")) });
    }
    // The 6 s leases were last renewed before the members stopped. The rest is slack for a slow machine.
    assert!(begun.elapsed() < std::time::Duration::from_secs(8), "they outlived their lease: {:?}", begun.elapsed());
    members.resume();
    for (holder, _) in holders {
        holder.finish().refusal().says(12, "SESSION_LOST", &["the command was terminated"]);
    }
}

#[test]
fn other_resources_and_bad_options_are_refused_before_anything_runs() {
    let cluster = Shared::cluster();
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let ran = files.join("ran");
    let refused =
        |options: &[&str]| sdm.refused(&[&["lock", "acquire"][..], options, &["--", "touch", text(&ran)]].concat());
    refused(&["disk/web-01"]).says(3, "DISK_NOT_FOUND", &["web-01"]);
    refused(&["a b"]).says(2, "BAD_RESOURCE", &[]);
    for (slip, spelling) in [("user/z:r", "X, S, IX, IS"), ("foo/z", "user/foo/z"), ("disks/a:X", "disk/NAME")] {
        let refusal = refused(&[slip]);
        refusal.says(2, "BAD_RESOURCE", &[slip]);
        assert!(refusal.hint().contains(spelling), "{refusal:?}");
    }
    refused(&["name/worker/a"]).says(2, "BAD_RESOURCE", &["name/worker/a"]);
    refused(&["name/path//srv"]).says(2, "BAD_RESOURCE", &["name/path//srv"]);
    refused(&["a", "--wait", "5"]).says(2, "BAD_DURATION", &["--wait"]);
    refused(&["a", "--wait", "2d"]).says(2, "BAD_LOCK_WAIT", &[]);
    refused(&["a", "--mode", "SIX"]).says(2, "USAGE", &[]);
    refused(&["a", "--reason", "two\nlines"]).says(2, "BAD_REASON", &[]);
    assert!(!ran.exists());
}

#[test]
fn locks_and_waits_survive_leader_failure() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let leader = cluster.leader();
    // Both talk to the leader first.
    let mut order = vec![cluster.address_of(&leader).to_owned()];
    order.extend(sdm.endpoints.iter().filter(|address| **address != order[0]).cloned().collect::<Vec<_>>());
    let at_leader = Sdm { endpoints: order, ..sdm.clone() };
    let mut holder = Holder::start(&at_leader, &files, "holder", "steady", &[]);
    let token = holder.held();
    let mut waiting = Holder::start(&at_leader, &files, "waiting", "steady", &["--wait", "2m"]);
    waits_in_line(&sdm, "user/steady", 1);
    cluster.kill(&leader);
    // Wait, by the cluster's clock, for longer than an unrenewed lease would last.
    let session = locks_of(&sdm, "user/steady")[0].1.clone();
    let clock_ms = || sdm.done(&["status"])["clock_ms"].as_u64().unwrap_or_default();
    let over_ms = clock_ms() + 2 * u64::try_from(sdm_proto::limits::SESSION_TTL.as_millis()).unwrap();
    until("two leases' time is over", || {
        let locks = locks_of(&sdm, "user/steady");
        assert_eq!((locks.len(), &locks[0].1), (2, &session), "{locks:?}");
        assert!(waiting.waits() && holder.started.is_running());
        let now_ms = clock_ms();
        if now_ms >= over_ms { Ok(()) } else { Err(format!("{now_ms} of {over_ms} ms")) }
    });
    holder.ends_with(7);
    assert!(waiting.held() > token);
    waiting.ends_with(7);
    becomes_free(&sdm, "user/steady");
}
