//! The owner, group and mode of a domain's files, with workers that run as different users.

use sdm_demo_support::Process;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Topology;
use sdm_test_cluster::program;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

/// Options of `setpriv` for each kind of worker.
const ROOT: &[&str] = &[];
/// Like root on an export with `root_squash`, it has no rights to the files of others.
const SQUASHED_ROOT: &[&str] = &["--inh-caps=-all", "--bounding-set=-chown,-dac_override,-dac_read_search,-fowner"];
const OWNER: &[&str] = &["--reuid=36", "--regid=36", "--clear-groups"];
const MEMBER: &[&str] = &["--reuid=7361", "--regid=7361", "--groups=36"];
const NOBODY: &[&str] = &["--reuid=65534", "--regid=65534", "--clear-groups"];

/// A member, and one worker at a time.
struct Fixture {
    worker: Option<(String, Process)>,
    started: usize,
    cluster: Cluster,
    /// Other users may be unable to reach the build directory.
    directory: tempfile::TempDir,
}

impl Fixture {
    fn start(test: &str, user: &[&str]) -> Option<Self> {
        if !ready(test, &[Need::Root, Need::Tool("setpriv")]) {
            return None;
        }
        let directory = tempfile::tempdir().expect("a temporary directory");
        run("chmod", &["1777", text(directory.path())]);
        let cluster = Cluster::start(&Topology::standard().hosts(&[]));
        let mut fixture = Self { worker: None, started: 0, cluster, directory };
        fixture.switch_worker(user);
        Some(fixture)
    }

    /// Replaces the worker with one that runs as `user`, with a umask that must have no effect.
    fn switch_worker(&mut self, user: &[&str]) {
        if let Some((name, process)) = self.worker.take() {
            send(process.pid(), rustix::process::Signal::TERM);
            self.cluster.await_worker_state(&name, "lost");
        }
        self.started += 1;
        let name = format!("host-{}", self.started);
        self.cluster.add_worker(&name, &[]);
        let arguments = self.cluster.arguments_mut(&name);
        let at = arguments.iter().position(|argument| argument == "--data-dir").expect("a data directory");
        text(&self.directory.path().join(&name)).clone_into(&mut arguments[at + 1]);
        let binary = Path::new(program().get_program()).canonicalize().expect("the binary");
        let mut command = Command::new("sh");
        command.args(["-c", "umask 077; exec setpriv \"$@\"", "sh"]).args(user);
        command.arg(Path::new(".").join(binary.file_name().expect("a name"))).args(arguments.iter());
        command.current_dir(binary.parent().expect("a directory")).env("SDM_CONFIG", "none");
        let process = start_process(command, &self.cluster.path(&format!("logs/{name}.log")));
        self.cluster.await_worker(&name);
        self.worker = Some((name, process));
    }

    fn host(&self) -> &str {
        &self.worker.as_ref().expect("a worker").0
    }

    fn path(&self, name: &str, owner: &str, mode: &str) -> String {
        let path = self.directory.path().join(name);
        run("mkdir", &[text(&path)]);
        run("chown", &[owner, text(&path)]);
        run("chmod", &[mode, text(&path)]);
        text(&path).to_owned()
    }

    fn run(&self, line: &str) -> Finished {
        self.cluster.sdm().run(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.run(line).result()
    }

    #[track_caller]
    fn refused(&self, line: &str) -> Refused {
        self.run(line).refusal()
    }

    /// Returns the domain's directory.
    #[track_caller]
    fn create(&self, name: &str, path: &str, options: &str) -> PathBuf {
        let made = self.done(format!("domain create {name} --path {path} --local {options}").trim_end());
        Path::new(path).join(made["domain"]["id"].as_str().expect("an id"))
    }

    #[track_caller]
    fn await_shown(&self, domain: &str, owner: u32, group: u32, mode: &str) {
        until("the domain's ownership is shown", || {
            let shown = self.done(&format!("domain show {domain}"));
            if shown["ownership"] == json!({"uid": owner, "gid": group, "mode": mode}) {
                Ok(())
            } else {
                Err(shown.to_string())
            }
        });
    }

    fn leaf(&self, disk: &str) -> PathBuf {
        let shown = self.done(&format!("disk show {disk}"));
        let leaf = shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a volume");
        PathBuf::from(leaf["path"].as_str().expect("a path"))
    }

    /// The findings of a check that must have some.
    #[track_caller]
    fn findings(&self, domain: &str) -> Vec<Value> {
        let checked = self.run(&format!("domain check {domain}"));
        assert_eq!(checked.code, 8, "{checked:?}");
        let result: Value = serde_json::from_str(&checked.stdout).expect("JSON");
        result["findings"].as_array().expect("findings").clone()
    }

    /// Waits until all entries have one of these types, owners and modes. A new file has them only after its creation.
    #[track_caller]
    fn await_entries(&self, directory: &Path, expected: &[&str]) {
        until("all entries have the domain's ownership", || {
            let found = try_run("find", &[text(directory), "-printf", "%y %U:%G %m\n"]);
            let found = String::from_utf8_lossy(&found.stdout).into_owned();
            let kinds: BTreeSet<&str> = found.lines().collect();
            if kinds.iter().eq(expected) { Ok(()) } else { Err(format!("{kinds:?}")) }
        });
    }
}

/// Runs the command at the end of a hint.
#[track_caller]
fn follow(hint: &str) {
    run("sh", &["-c", hint.split_once(": ").expect("a command").1]);
}

#[test]
fn a_root_worker_gives_every_entry_the_ownership_of_its_domain() {
    for user in [ROOT, SQUASHED_ROOT] {
        let Some(fixture) = Fixture::start("a_root_worker_gives_every_entry_the_ownership_of_its_domain", user) else {
            return;
        };
        fixture.path("export", "36:36", "750");
        let first = fixture.create("first", &fixture.path("export/first", "36:36", "770"), "");
        let second = fixture.create("second", &fixture.path("second", "0:0", "1777"), "--owner 107:108 --mode 640");
        fixture.await_shown("first", 36, 36, "0660");
        fixture.await_shown("second", 107, 108, "0640");
        let image = fixture.cluster.path("image");
        std::fs::write(&image, vec![7; 9 << 20]).expect("an image");
        fixture.done(&format!("disk import {} --name a --domain first", text(&image)));
        for line in ["disk copy a b --to second", "snapshot create a s", "disk rename b c", "domain rename first one"] {
            fixture.done(line);
        }
        fixture.await_entries(&first, &["d 36:36 775", "f 36:36 660"]);
        fixture.await_entries(&second, &["d 107:108 755", "f 107:108 640"]);
        fixture.done("domain check one --hash");
        fixture.done("domain check second --hash");

        let third = fixture.create("third", &fixture.path("third", "0:0", "1777"), "--owner 36:36");
        fixture.done("domain maintenance third");
        fixture.done("domain delete third --yes");
        until("the domain is deleted", || {
            fixture.done("gc run");
            let left = third.parent().expect("a path").read_dir().expect("a directory").count();
            if left == 0 { Ok(()) } else { Err(format!("{left} entries")) }
        });
    }
}

#[test]
fn owner_and_mode_are_resolved_or_refused() {
    let Some(mut fixture) = Fixture::start("owner_and_mode_are_resolved_or_refused", ROOT) else { return };
    let path = fixture.path("named", "0:0", "755");
    for (options, mention) in [("--owner no-such-user", "no-such-user"), ("--mode 770", "0770"), ("--mode rw", "rw")] {
        fixture.refused(&format!("domain create named --path {path} --local {options}")).says(
            2,
            "BAD_OWNERSHIP",
            &[mention],
        );
    }
    let named = fixture.create("named", &path, "--owner nobody:root --mode 0666");
    fixture.await_entries(&named, &["d 65534:0 777", "f 65534:0 666"]);

    // A set-group-ID directory passes its group on.
    fixture.create("inherited", &fixture.path("inherited", "0:36", "2775"), "");
    fixture.done("disk create a --domain inherited --size 1MiB");
    assert_eq!(run("stat", &["-c", "%g %a", text(&fixture.leaf("a"))]), "36 660\n");

    fixture.switch_worker(SQUASHED_ROOT);
    let path = fixture.path("closed", "36:36", "755");
    fixture.refused(&format!("domain create closed --path {path} --local --owner 107:107")).says(
        6,
        "NOT_WRITABLE",
        &["root_squash", "36:36"],
    );
}

#[test]
fn workers_of_the_group_share_a_domain_with_its_owner() {
    let Some(mut fixture) = Fixture::start("workers_of_the_group_share_a_domain_with_its_owner", OWNER) else { return };
    let shared = fixture.create("shared", &fixture.path("shared", "36:36", "755"), "");
    fixture.done("disk create a --domain shared --size 1MiB --format qcow2");

    fixture.switch_worker(MEMBER);
    fixture.cluster.await_reach("shared", &[fixture.host()]);
    fixture.done("snapshot create a s");
    let leaf = fixture.leaf("a");
    assert_eq!(run("stat", &["-c", "%u:%g %a", text(&leaf)]), "7361:36 660\n");
    // QEMU's user is in the group too.
    run("setpriv", &["--reuid=107", "--regid=107", "--groups=36", "test", "-w", text(&leaf)]);
    fixture.done("domain check shared");

    // The directories of oVirt and of the first release are closed to the group.
    run("find", &[text(&shared), "-maxdepth", "1", "-type", "d", "-exec", "chmod", "755", "{}", "+"]);
    let refused = fixture.refused("disk create b --domain shared --size 1MiB");
    follow(refused.says(6, "STORAGE_ACCESS_DENIED", &["uid 7361", "0755"]).hint());
    fixture.done("disk create b --domain shared --size 1MiB");

    fixture.switch_worker(OWNER);
    fixture.cluster.await_reach("shared", &[fixture.host()]);
    fixture.done("disk resize a 2MiB");
    fixture.done("snapshot create a t");
    fixture.await_shown("shared", 36, 36, "0660");
}

#[test]
fn a_worker_outside_the_group_is_refused_and_leaves_nothing() {
    let Some(fixture) = Fixture::start("a_worker_outside_the_group_is_refused_and_leaves_nothing", NOBODY) else {
        return;
    };
    for (mode, options) in [("775", "--local"), ("777", "--local --owner 36:36")] {
        let path = fixture.path(mode, "36:36", mode);
        let refused = fixture.refused(&format!("domain create d --path {path} {options}"));
        refused.says(6, "NOT_WRITABLE", &["nobody", "36:36"]);
        assert!(refused.hint().ends_with("usermod -aG 36 nobody"), "{refused:?}");
        assert_eq!(Path::new(&path).read_dir().expect("a directory").count(), 0);
    }
    // Root needs no access, so its directories give the domain to the worker.
    fixture.create("open", &fixture.path("open", "0:0", "777"), "");
    fixture.await_shown("open", 65534, 65534, "0660");
    let line = format!("domain create d --path {} --local", fixture.path("roots", "0:0", "755"));
    // The owner of the path is not the only obstacle, so the hint names both.
    let refused = fixture.refused(&format!("{line} --owner 0:36"));
    let hint = refused.says(6, "NOT_WRITABLE", &["nobody"]).hint();
    assert!(hint.contains("usermod -aG 36 nobody") && hint.contains("chown 65534:65534"), "{hint}");
    follow(fixture.refused(&line).says(6, "NOT_WRITABLE", &["nobody", "0:0"]).hint());
    fixture.done(&line);
}

#[test]
fn a_writable_path_of_another_user_or_group_gives_the_domain_to_the_worker() {
    let test = "a_writable_path_of_another_user_or_group_gives_the_domain_to_the_worker";
    let Some(fixture) = Fixture::start(test, NOBODY) else { return };
    for (name, owner, mode) in [("open", "36:36", "777"), ("sticky", "36:0", "1777"), ("own", "65534:36", "755")] {
        let domain = fixture.create(name, &fixture.path(name, owner, mode), "");
        fixture.await_shown(name, 65534, 65534, "0660");
        fixture.done(&format!("disk create {name} --domain {name} --size 1MiB"));
        fixture.await_entries(&domain, &["d 65534:65534 775", "f 65534:65534 660"]);
        fixture.done(&format!("domain check {name}"));
    }
    for (name, owner, warns) in [("foreign", "36:36", true), ("same", "65534:65534", false), ("roots", "0:0", false)] {
        let created = fixture.run(&format!("domain create {name} --local --path {}", fixture.path(name, owner, "777")));
        assert_eq!((created.code, created.stderr.contains("belongs to 65534:65534")), (0, warns), "{created:?}");
    }
}

#[test]
fn a_check_gives_the_command_that_repairs_ownership() {
    let Some(fixture) = Fixture::start("a_check_gives_the_command_that_repairs_ownership", ROOT) else { return };
    let domain = fixture.create("d", &fixture.path("it's", "36:36", "755"), "");
    fixture.done("disk create a --domain d --size 1MiB");
    // What a root worker of the first release leaves.
    run("chown", &["-R", "0:0", text(fixture.leaf("a").parent().expect("a directory"))]);
    run("chown", &["0:0", text(&domain.join("dom_md/metadata"))]);
    let findings = fixture.findings("d");
    let found: Vec<_> = findings.iter().map(|finding| json!([finding["reason"], finding["disk"]])).collect();
    assert_eq!(found, [json!(["OWNERSHIP_WRONG", ""]), json!(["OWNERSHIP_WRONG", "a"])]);
    // A root worker can still use those files.
    fixture.done("disk copy a b --to d");
    for finding in findings.iter().rev() {
        follow(finding["hint"].as_str().expect("a hint"));
    }
    fixture.done("domain check d");
    fixture.await_entries(&domain, &["d 36:36 775", "f 36:36 660"]);
}

#[test]
fn an_unreadable_disk_is_never_called_missing_damaged_or_illegal() {
    let Some(fixture) = Fixture::start("an_unreadable_disk_is_never_called_missing_damaged_or_illegal", OWNER) else {
        return;
    };
    let domain = fixture.create("d", &fixture.path("d", "36:36", "755"), "");
    fixture.done("disk create a --domain d --size 1MiB --format qcow2");
    let leaf = fixture.leaf("a");
    let attach = format!("disk attach a --host {}", fixture.host());
    for closed in [leaf.as_path(), leaf.parent().expect("a directory")] {
        run("chmod", &["000", text(closed)]);
        let refused = fixture.refused(&attach);
        refused.says(5, "UNREADABLE", &["uid 36", "mode 0000"]);
        assert!(!refused.hint().contains("delete") && !refused.hint().contains("backup"), "{refused:?}");
        let verified: Value = serde_json::from_str(&fixture.run("disk verify a").stdout).expect("JSON");
        assert_eq!(json!([verified["status"], verified["volumes"][0]["status"]]), json!(["unverified", "skipped"]));
        fixture.refused("disk copy a b --to d").says(6, "STORAGE_ACCESS_DENIED", &["mode 0000"]);
        if closed.is_dir() {
            fixture.refused("gc audit d").says(6, "STORAGE_ACCESS_DENIED", &["mode 0000"]);
        }
        let findings = fixture.findings("d");
        let reasons: Vec<_> = findings.iter().map(|finding| &finding["reason"]).collect();
        assert_eq!(reasons, ["UNREADABLE", "OWNERSHIP_WRONG"]);
        follow(findings[1]["hint"].as_str().expect("a hint"));
    }

    fixture.done("gc run");
    fixture.done("domain maintenance d");
    fixture.done("domain detach d --yes");
    run("chmod", &["000", text(&leaf)]);
    let attach_domain = format!("domain attach {} --local", text(&domain));
    follow(fixture.refused(&attach_domain).says(6, "STORAGE_ACCESS_DENIED", &["mode 0000"]).hint());
    fixture.done(&attach_domain);
    fixture.done("domain activate d");
    fixture.done(&attach);
}

/// oVirt writes `.meta` files that its group may only read.
#[test]
fn group_member_detaches_a_domain_with_a_read_only_template_meta() {
    let Some(mut fixture) = Fixture::start("group_member_detaches_a_domain_with_a_read_only_template_meta", OWNER)
    else {
        return;
    };
    fixture.create("data", &fixture.path("data", "36:36", "0770"), "");
    for line in ["disk create own --size 4MiB", "template make own golden", "disk clone golden web", "gc run"] {
        fixture.done(line);
    }
    let golden = fixture.done("disk show golden");
    let meta = Path::new(golden["volumes"][0]["path"].as_str().expect("a path")).with_extension("meta");
    run("chmod", &["0644", text(&meta)]);
    fixture.switch_worker(MEMBER);
    fixture.done("domain maintenance data");
    until("the domain is detached", || {
        let detached = fixture.run("domain detach data --yes");
        if detached.code == 0 { Ok(()) } else { Err(format!("{detached:?}")) }
    });
}
