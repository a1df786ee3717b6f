//! Tests `sdm init` and `sdm join`, with each host in its own directory and on its own loopback address.

use crate::membership::serve;
use crate::workers::worker_hosts::await_check;
use sdm_demo_support::Process;
use sdm_proto::tls::Authority;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::unix_now;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::free_network;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

struct Fixture {
    scratch: Scratch,
    network: [u8; 2],
}

impl Fixture {
    fn new() -> Self {
        Self { scratch: Scratch::new("setup"), network: free_network() }
    }

    /// Runs `init` or `join TOKEN` for a host whose name is one letter.
    fn set_up(&self, name: &str, arguments: &[&str]) -> Finished {
        let [second, third] = self.network;
        let (address, dir) =
            (format!("127.{second}.{third}.{}", name.as_bytes()[0] - b'a' + 1), self.scratch.join(name));
        Sdm::default().run(&[arguments, &["--name", name, "--advertise", &address, "--dir", text(&dir)]].concat())
    }

    fn init(&self) -> Vec<String> {
        serde_json::from_value(self.set_up("a", &["init"]).result()["tokens"].take()).unwrap()
    }

    fn file(&self, name: &str) -> String {
        text(&self.scratch.join(name).join("sdm.toml")).to_owned()
    }

    fn certificate(&self, name: &str, role: &str) -> CertificateInfo {
        let file = self.scratch.join(&format!("{name}/tls/{role}/cert.pem"));
        CertificateInfo::from_pem(&std::fs::read_to_string(file).unwrap()).unwrap()
    }

    fn start(&self, name: &str) -> Process {
        serve::start(&self.scratch, name, &["--config", &self.file(name)])
    }

    /// Runs a command with a host's configuration.
    fn on(&self, name: &str, line: &str) -> Finished {
        Sdm::default().run(&line.split(' ').chain(["--config", &self.file(name)]).collect::<Vec<_>>())
    }

    fn await_hosts(&self, voters: usize, workers: usize) {
        until("all hosts take part", || {
            let count = |noun: &str, is_up: &dyn Fn(&Value) -> bool| {
                let list: Value =
                    serde_json::from_str(&self.on("a", &format!("{noun} list")).stdout).unwrap_or_default();
                list["items"].as_array().into_iter().flatten().filter(|item| is_up(item)).count()
            };
            let is_voter = |member: &Value| {
                member["reachable"] == true && ["leader", "follower"].contains(&text_of(member, "role"))
            };
            let found = (count("member", &is_voter), count("worker", &|worker| worker["state"] == "live"));
            if found == (voters, workers) { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }
}

#[test]
fn init_and_two_joins_make_a_tls_cluster_that_survives_a_restart() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    assert_eq!(tokens.len(), 2);
    let early = fixture.set_up("b", &["join", &tokens[0]]).refusal();
    assert!(early.says(20, "UNREACHABLE", &[]).hint().contains("start the first host"));
    // The first host's name is taken even before its worker has connected.
    let member =
        serve::ready(serve::start(&fixture.scratch, "a", &["--config", &fixture.file("a"), "--only", "member"]));
    let (twin, address) = (fixture.scratch.join("twin"), serve::free_host());
    let same_name = ["join", &tokens[0], "--name", "a", "--advertise", &address, "--dir", text(&twin)];
    Sdm::default().refused(&same_name).says(4, "CERTIFICATE_EXISTS", &["member/a"]);
    serve::stop(member);
    let mut hosts = vec![serve::ready(fixture.start("a"))];
    fixture.set_up("b", &["join", &tokens[0]]).result();
    fixture.set_up("c", &["join", &tokens[0]]).refusal().says(6, "JOIN_TOKEN_USED", &["used by b"]);
    fixture.set_up("c", &["join", &tokens[1]]).result();
    hosts.extend(["b", "c"].map(|name| fixture.start(name)));
    fixture.await_hosts(3, 3);
    fixture.on("a", "cert revoke worker/b").refusal().says(5, "CERTIFICATE_IN_USE", &["stop member b"]);

    fixture.on("a", &format!("domain create d --local --path {}", text(&fixture.scratch.dir("storage")))).result();
    fixture.on("a", "disk create web --size 1G").result();
    assert_eq!(names(&items(&fixture.on("b", "disk list").result())), ["web"]);
    fixture.on("b", "disk describe web text").result();
    assert_eq!(fixture.certificate("b", "admin").principal.to_string(), "admin/b");
    let first = text_of(&fixture.on("c", "status").result()["members"][0], "address").to_owned();
    assert_ne!(Sdm { endpoints: vec![first], ..Sdm::default() }.run(&["status"]).code, 0, "without a certificate");
    for key in ["a/tls/admin/key.pem", "a/tls/member/ca-key.pem", "b/tls/member/key.pem", "c/tls/worker/key.pem"] {
        assert_eq!(fixture.scratch.join(key).metadata().unwrap().permissions().mode() & 0o777, 0o600, "{key}");
    }

    // A worker-only host, whose commands get an identity by the steps that the join prints.
    let token =
        |options| text_of(&fixture.on("a", &format!("cert token create {options}")).result(), "token").to_owned();
    let admin = token("--role admin --name ann");
    fixture.set_up("d", &["join", &admin]).refusal().says(2, "BAD_JOIN_TOKEN", &["admin"]);
    assert_eq!(fixture.set_up("d", &["join", &token("--role worker")]).result()["member"], Value::Null);
    fixture.on("d", &format!("cert enroll {admin} --dir {}", text(&fixture.scratch.join("d/tls/admin")))).result();
    let content = std::fs::read_to_string(fixture.file("d")).unwrap();
    std::fs::write(fixture.file("d"), format!("tls_dir = \"tls/admin\"\n{content}")).unwrap();

    drop(hosts);
    let _hosts = ["a", "b", "c", "d"].map(|name| fixture.start(name)).map(serve::ready);
    fixture.await_hosts(3, 4);
    fixture.on("d", "disk create second --size 1G").result();
    assert_eq!(names(&items(&fixture.on("c", "disk list").result())), ["second", "web"]);
}

#[test]
fn no_host_depends_on_the_first_one_and_a_token_can_decline_the_admin() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let first = serve::ready(fixture.start("a"));
    let token =
        |options| text_of(&fixture.on("a", &format!("cert token create {options}")).result(), "token").to_owned();
    // These tokens list only the first host.
    for (name, token) in [("b", tokens[0].clone()), ("c", token("--no-admin")), ("d", token("--role worker"))] {
        fixture.set_up(name, &["join", &token]).result();
    }
    let _members = ["b", "c"].map(|name| fixture.start(name));
    let worker = fixture.start("d");
    fixture.await_hosts(3, 4);
    fixture.on("c", "settings set retention 1d").refusal().says(6, "ROLE_DENIED", &[]);
    until("the workers know all members", || {
        let known = ["a", "d"].map(|name| std::fs::read_to_string(fixture.scratch.join(name).join("worker/members")));
        let is_complete = known.iter().all(|text| text.as_ref().is_ok_and(|text| text.lines().count() == 3));
        if is_complete { Ok(()) } else { Err(format!("{known:?}")) }
    });

    serve::stop(serve::ready(worker));
    serve::stop(first);
    let _worker = fixture.start("d");
    fixture.await_hosts(2, 3);
    assert_eq!(items(&fixture.on("a", "host list").result()).len(), 4);
}

/// Follows the steps of docs/procedures/cluster-lost.md for hosts with a configuration file.
#[test]
fn configured_hosts_recover_from_a_survivor() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let first = serve::ready(fixture.start("a"));
    fixture.set_up("b", &["join", &tokens[0]]).result();
    let second = serve::ready(fixture.start("b"));
    fixture.await_hosts(2, 2);
    fixture.on("a", &format!("domain create d --local --path {}", text(&fixture.scratch.dir("storage")))).result();
    fixture.on("a", "disk create web --size 1G").result();
    for line in ["domain set d --retention 1d", "disk create old --size 1G", "disk delete old --yes"] {
        fixture.on("a", line).result();
    }
    serve::stop(second);
    serve::stop(first);

    let (backup, dir) = (fixture.scratch.join("backup"), fixture.scratch.join("a/member"));
    let paths = format!("{} --data-dir {}", text(&backup), text(&dir));
    fixture.on("a", &format!("backup create {paths}")).result();
    for name in ["a", "b"] {
        std::fs::rename(fixture.scratch.join(name).join("member"), fixture.scratch.join(name).join("old")).unwrap();
    }
    let restored = fixture.on("a", &format!("backup restore {paths}")).result();
    let set = |name: &str, section: &str, key: &str, field: &str| {
        let line = format!("{section}\n{key} = {}", restored[field]);
        let content = std::fs::read_to_string(fixture.file(name)).unwrap();
        std::fs::write(fixture.file(name), content.replace(section, &line)).unwrap();
    };
    set("a", "[worker]", "readmit", "cluster_id");
    set("b", "[worker]", "readmit", "cluster_id");
    let _first = serve::ready(fixture.start("a"));
    fixture.await_hosts(1, 1);
    set("b", "[member]", "join", "address");
    let _second = fixture.start("b");
    fixture.await_hosts(2, 2);
    fixture.on("a", "backup reconcile").result();
    fixture.on("a", "backup reconcile --release").result();
    until("the workers reach the domain", || {
        let domain = fixture.on("a", "domain show d").result();
        if domain["state"] == "reachable" { Ok(()) } else { Err(domain.to_string()) }
    });
    let status = fixture.on("a", "status").result();
    let illegal = status["checks"].as_array().unwrap().iter().find(|check| check["code"] == "ILLEGAL_VOLUMES").unwrap();
    assert!(text_of(illegal, "hint").contains("sdm gc trash list"), "{illegal}");
    assert_eq!(items(&fixture.on("a", "gc trash list").result()).len(), 1);
    fixture.on("a", "disk create second --size 1G").result();
    assert_eq!(names(&items(&fixture.on("b", "disk list").result())), ["second", "web"]);
}

#[test]
fn restored_host_and_its_commands_ignore_an_old_member() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let first = serve::ready(fixture.start("a"));
    fixture.set_up("b", &["join", &tokens[0]]).result();
    let second = serve::ready(fixture.start("b"));
    fixture.await_hosts(2, 2);
    let (backup, dir) = (fixture.scratch.join("backup"), fixture.scratch.join("b/member"));
    fixture.on("a", &format!("backup create {}", text(&backup))).result();
    let address = text_of(&fixture.on("b", "member list").result()["items"][1], "address").to_owned();
    serve::stop(second);
    serve::stop(first);
    std::fs::rename(&dir, fixture.scratch.join("b/old")).unwrap();
    let restore = format!("backup restore {} --data-dir {} --name b --advertise {address}", text(&backup), text(&dir));
    let id = fixture.on("b", &restore).result()["cluster_id"].take();
    let content = std::fs::read_to_string(fixture.file("b")).unwrap();
    std::fs::write(fixture.file("b"), content.replace("[worker]", &format!("[worker]\nreadmit = {id}"))).unwrap();
    let await_worker = || fixture.on("b", "worker list --wait 1").result();
    let restored = serve::ready(fixture.start("b"));
    await_worker();
    serve::stop(restored);

    // The old member answers, and the restored one does not.
    let _old = fixture.start("a");
    until("the old member refuses the restored host's commands", || {
        let said = fixture.on("b", "disk list --stale");
        assert_ne!(said.code, 0, "{}", said.stdout);
        let said = said.stdout + &said.stderr;
        if said.contains("WRONG_CLUSTER") { Ok(()) } else { Err(said) }
    });
    let only = |role| serve::start(&fixture.scratch, role, &["--config", &fixture.file("b"), "--only", role]);
    let worker = only("worker");
    until("the worker skips the old member", || {
        let log = worker.output();
        if log.contains("skipping a member of another cluster") { Ok(()) } else { Err(log) }
    });
    let member = serve::ready(only("member"));
    await_worker();
    for code in ["WRONG_CLUSTER", "SECOND_CLUSTER"] {
        await_check(|| fixture.on("b", "status").result(), code);
    }
    assert_eq!(member.output().matches("another cluster expects").count(), 1);
}

/// Follows the steps of docs/operate/members.md.
#[test]
fn reinstalled_host_replaces_its_member_and_worker() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let _first = serve::ready(fixture.start("a"));
    let [second, _third] = [("b", &tokens[0]), ("c", &tokens[1])].map(|(name, token)| {
        fixture.set_up(name, &["join", token]).result();
        serve::ready(fixture.start(name))
    });
    fixture.await_hosts(3, 3);
    let old = fixture.on("a", "worker show b").result();
    let (old_id, session) = (text_of(&old, "id"), text_of(&old, "session_id"));
    serve::stop(second);
    std::fs::remove_dir_all(fixture.scratch.join("b")).unwrap();
    for line in ["member remove b", "cert revoke member/b", "cert revoke worker/b"] {
        fixture.on("a", line).result();
    }
    let token = fixture.on("a", "cert token create --name b").result();
    fixture.set_up("b", &["join", text_of(&token, "token")]).result();
    let second = serve::ready(fixture.start("b"));
    fixture.await_hosts(3, 3);

    // The operator has skipped the removal of the old worker.
    let check = await_check(|| fixture.on("a", "status").result(), "WORKER_LOST");
    assert!(text_of(&check, "hint").contains(&format!("sdm worker remove {old_id}")), "{check}");
    let table = Sdm::default().run_for_people(&["worker", "list", "--config", &fixture.file("a")]).stdout;
    assert!(table.contains(old_id), "{table}");
    let confirmed =
        fixture.on("a", &format!("worker confirm-down b --session {session} --reason reinstalled")).result();
    assert_eq!((text_of(&confirmed["worker"], "id"), text_of(&confirmed["worker"], "state")), (old_id, "lost"));
    serve::stop(second);
    until("both workers are lost", || {
        let shown = fixture.on("a", "worker show b").result();
        if shown["state"] == "lost" { Ok(()) } else { Err(shown.to_string()) }
    });
    fixture.on("a", "worker remove b --yes").refusal().says(2, "HOST_AMBIGUOUS", &["2 workers"]);
    fixture.on("a", &format!("worker remove {old_id} --yes")).result();
}

#[test]
fn a_setup_is_never_overwritten_and_bootstraps_only_once() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    fixture.on("a", "config check").result();
    let wrong = fixture.on("a", "config check --set worker.tls_dir=").refusal();
    wrong.says(2, "WRONG_ROLE", &["admin"]);
    let host = serve::ready(fixture.start("a"));
    fixture.set_up("a", &["init"]).refusal().says(4, "ALREADY_SET_UP", &["sdm.toml"]);
    fixture.set_up("a", &["join", &tokens[0]]).refusal().says(4, "ALREADY_SET_UP", &["sdm.toml"]);
    fixture.set_up("b", &["join", &tokens[0][..40]]).refusal().says(2, "BAD_JOIN_TOKEN", &[]);
    fixture.set_up("b", &["join", &tokens[0], "--worker-port", "7400"]).refusal().says(5, "CANNOT_LISTEN", &["worker"]);
    serve::stop(host);

    let (file, data, away) = (fixture.file("a"), fixture.scratch.join("a/member"), fixture.scratch.join("away"));
    std::fs::rename(&file, &away).unwrap();
    fixture.set_up("a", &["init"]).refusal().says(4, "ALREADY_SET_UP", &["identity.json"]);
    std::fs::rename(&away, &file).unwrap();
    std::fs::rename(&data, &away).unwrap();
    serve::fails(fixture.start("a"), 2, &["NO_MEMBER_HERE", "mounted"]);
}

#[test]
fn a_host_that_was_down_at_expiry_renews_its_workers_certificate() {
    let fixture = Fixture::new();
    fixture.init();
    let (member, file) = (fixture.scratch.join("a/tls/member"), fixture.scratch.join("a/tls/worker/cert.pem"));
    let read = || CertificateInfo::from_pem(&std::fs::read_to_string(&file).unwrap()).unwrap();
    let (old, authority) = (read(), Authority::open(&member).unwrap());
    let (issued, lifetime) = (unix_now() - 7200, Duration::from_secs(3600));
    let (brief, signed) = authority.sign_at(issued, &old.public_key, &old.principal, &old.hosts, lifetime).unwrap();
    std::fs::write(&file, signed.certificate_pem).unwrap();
    let checked = fixture.on("a", "config check");
    assert!(checked.code == 0 && checked.stderr.contains("is valid only from"), "{checked:?}");
    assert_eq!(read(), brief, "a check changes nothing");
    let _host = serve::ready(fixture.start("a"));
    assert!(!read().remaining().is_zero());
}

#[test]
fn a_host_starts_again_after_a_start_with_a_clock_that_was_ahead() {
    let fixture = Fixture::new();
    fixture.init();
    let member = fixture.scratch.join("a/tls/member");
    let authority = Authority::open(&member).unwrap();
    let in_400_days = unix_now() + 400 * 86_400;
    for role in ["member", "worker"] {
        let old = fixture.certificate("a", role);
        let signed = authority.sign_at(in_400_days, &old.public_key, &old.principal, &old.hosts, old.lifetime());
        let file = fixture.scratch.join(&format!("a/tls/{role}/cert.pem"));
        std::fs::write(file, signed.unwrap().1.certificate_pem).unwrap();
    }
    let _host = serve::ready(fixture.start("a"));
    fixture.await_hosts(1, 1);
}

/// Follows the steps of docs/operate/members.md.
#[test]
fn all_hosts_get_new_addresses_at_once() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let mut hosts = vec![serve::ready(fixture.start("a"))];
    for (name, token) in ["b", "c"].into_iter().zip(&tokens) {
        fixture.set_up(name, &["join", token]).result();
        hosts.push(fixture.start(name));
    }
    fixture.await_hosts(3, 3);
    drop(hosts);

    let [old, new] = [fixture.network, free_network()].map(|[second, third]| format!("127.{second}.{third}."));
    for name in ["a", "b", "c"] {
        let content = std::fs::read_to_string(fixture.file(name)).unwrap().replace(&old, &new);
        let join = if name == "a" { String::new() } else { format!("\njoin = \"{new}1:7400\"") };
        std::fs::write(fixture.file(name), content.replace("[member]", &format!("[member]{join}"))).unwrap();
    }
    let checked = fixture.on("b", "config check");
    assert!(checked.code == 0 && checked.stderr.contains(&format!("does not name {new}2")), "{checked:?}");
    let _hosts = ["a", "b", "c"].map(|name| fixture.start(name));
    fixture.await_hosts(3, 3);
    for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
        for role in ["member", "worker"] {
            until("the certificate names the new address", || {
                let hosts = fixture.certificate(name, role).hosts;
                if hosts.contains(&format!("{new}{number}")) {
                    Ok(())
                } else {
                    Err(format!("{role} {name}: {hosts:?}"))
                }
            });
        }
    }
    assert_eq!(items(&fixture.on("a", "events --kind member-changed").result()).len(), 3);
}

#[test]
fn the_hint_for_members_that_cannot_find_each_other_works() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let mut hosts = vec![serve::ready(fixture.start("a"))];
    for (name, token) in ["b", "c"].into_iter().zip(&tokens) {
        fixture.set_up(name, &["join", token]).result();
        hosts.push(fixture.start(name));
    }
    fixture.await_hosts(3, 3);
    drop(hosts);
    let edit = |name: &str, old: &str, new: &str| {
        let content = std::fs::read_to_string(fixture.file(name)).unwrap();
        std::fs::write(fixture.file(name), content.replace(old, new)).unwrap();
    };
    let [old, new] = [fixture.network, free_network()].map(|[second, third]| format!("127.{second}.{third}."));
    for name in ["a", "b", "c"] {
        edit(name, &old, &new);
    }
    let _first = fixture.start("a");
    let others = ["b", "c"].map(|name| fixture.start(name));

    let address = format!("{new}1:7400");
    let remedy = format!("set member.join (or --join) to {address} on each other member");
    until("status names the remedy before a restore", || {
        let status = fixture.on("a", &format!("status --endpoints {address}")).stdout;
        let before_restore = status.split("restore").next().unwrap_or_default();
        if before_restore.contains(&remedy) { Ok(()) } else { Err(status) }
    });
    drop(others);
    for name in ["b", "c"] {
        edit(name, "[member]", &format!("[member]\njoin = \"{address}\""));
    }
    let _others = ["b", "c"].map(|name| fixture.start(name));
    fixture.await_hosts(3, 3);
}

#[test]
fn the_hints_for_a_worker_without_a_usable_identity_work() {
    let fixture = Fixture::new();
    fixture.init();
    let _first = serve::ready(fixture.start("a"));
    let token = |line: &str| text_of(&fixture.on("a", line).result(), "token").to_owned();
    fixture.set_up("b", &["join", &token("cert token create --role worker")]).result();
    let follow = |hint: &str, dir: &str| {
        let commands: Vec<_> = hint.split('`').filter_map(|part| part.strip_prefix("sdm ")).collect();
        let enroll = commands[1].replace("HOST", "b.example").replace("DIR", dir).replace("TOKEN", &token(commands[0]));
        fixture.on("b", &enroll).result();
    };
    let viewer = fixture.scratch.join("viewer");
    follow(fixture.on("b", "status").refusal().says(6, "TLS_REQUIRED", &[]).hint(), text(&viewer));
    fixture.on("b", &format!("status --tls-dir {}", text(&viewer))).result();

    let (worker, other_ca) = (fixture.scratch.join("b/tls/worker"), fixture.scratch.join("other-ca"));
    Authority::create(&other_ca).unwrap();
    std::fs::copy(other_ca.join("ca.pem"), worker.join("ca.pem")).unwrap();
    let refused = fixture.on("b", "config check").refusal();
    std::fs::rename(&worker, fixture.scratch.join("away")).unwrap();
    follow(refused.says(6, "UNKNOWN_CA", &[text(&worker)]).hint(), text(&worker));
    let _second = fixture.start("b");
    fixture.await_hosts(1, 2);
}

#[test]
fn the_hints_for_a_new_member_and_for_a_stopped_one_work() {
    let fixture = Fixture::new();
    fixture.init();
    let first = serve::ready(fixture.start("a"));
    let address = format!("{}:7411", serve::free_host());
    let added = fixture.on("a", &format!("member add b --address {address}")).result();
    let commands: Vec<_> = text_of(&added, "hint").split(';').filter_map(|step| step.split_once(": sdm ")).collect();
    let token = fixture.on("a", commands[0].1).result();
    let (join, dir) = (commands[1].1.replace("TOKEN", text_of(&token, "token")), fixture.scratch.join("b"));
    Sdm::default().done(&join.split(' ').chain(["--dir", text(&dir)]).collect::<Vec<_>>());
    let _second = serve::ready(fixture.start("b"));

    drop(first);
    // As on a host without a worker.
    _ = std::fs::remove_file(fixture.scratch.join("a/worker/members"));
    for line in ["status", "status --wait=60s --timeout 2s"] {
        let refused = fixture.on("a", line).refusal();
        assert!(refused.hint().contains(&format!("to `endpoints` at {}:4", fixture.file("a"))), "{}", refused.hint());
    }
    let other = fixture.on("a", &format!("member list --endpoints {address}")).result();
    assert_eq!(names(&items(&other)), ["a", "b"]);
}

/// Runs in a mount namespace with its own /etc and /var/lib. `$1` is the binary and `$2` the address.
const AS_PACKAGED: &str = r#"
set -eu
mount -t tmpfs none /var/lib
cp -a /etc/ld.so.cache "$1" /var/lib/
mount -t tmpfs -o mode=755 none /etc
cp /var/lib/ld.so.cache /etc/
echo 'sdm:x:736:736::/var/lib/sdm:/bin/false' > /etc/passwd
mkdir /var/lib/bin; mv "/var/lib/$(basename "$1")" /var/lib/bin/sdm; PATH=/var/lib/bin:$PATH
mkdir -p /var/lib/sdm/standalone; chown -R 736:736 /var/lib/sdm
(umask 077; sdm init --advertise "$2")
stat -c '%u %n' /etc/sdm/tls/*/key.pem
sdm serve || true
sdm serve --set worker.vms=true || true
setpriv --reuid 736 --regid 736 --clear-groups sdm serve --die-with-parent &
sdm status --wait=60s
sdm worker list --wait 1
(umask 077; sdm cert renew --tls-dir /etc/sdm/tls/worker)
stat -c '%a %n' /etc/sdm/tls/worker/cert.pem
kill $!; wait $!
rm /etc/sdm/sdm.toml
XDG_DATA_HOME=/var/lib timeout 60 sdm serve --set "member.listen=$2:7400" --set "worker.listen=$2:7500" || true
"#;

#[test]
fn root_sets_up_the_system_places_for_the_service_user() {
    if !ready("setup as root", &[Need::Root, Need::Tool("unshare"), Need::Tool("setpriv")]) {
        return;
    }
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", AS_PACKAGED, "sh"]).arg(program().get_program()).arg(serve::free_host());
    let output = command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}");
    for expected in [
        "systemctl enable sdm",
        "the single-node cluster in /var/lib/sdm/standalone is kept",
        "0 /etc/sdm/tls/admin/key.pem\n736 /etc/sdm/tls/member/key.pem\n736 /etc/sdm/tls/worker/key.pem",
        "belongs to user 736",
        "run `sdm host prepare`, which starts the service",
        "/etc/sdm/sdm.toml is missing, but this host belongs to a cluster",
        "644 /etc/sdm/tls/worker/cert.pem",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
}

#[test]
fn two_hosts_and_a_witness_survive_the_loss_of_a_host() {
    let fixture = Fixture::new();
    let tokens = fixture.init();
    let first = serve::ready(fixture.start("a"));
    fixture.set_up("b", &["join", &tokens[0]]).result();
    let token = fixture.on("a", "cert token create --witness").result();
    fixture.set_up("w", &["join", text_of(&token, "token")]).result();
    assert!(
        !fixture.scratch.join("w/tls/member/ca-key.pem").exists() && !fixture.scratch.join("w/tls/worker").exists()
    );
    let hosts = ["b", "w"].map(|name| fixture.start(name));
    fixture.await_hosts(3, 2);
    let await_status = |wanted: &dyn Fn(&Value) -> bool| {
        until("the status is as expected", || {
            let status: Value = serde_json::from_str(&fixture.on("w", "status").stdout).unwrap_or_default();
            if wanted(&status) { Ok(status) } else { Err(status.to_string()) }
        })
    };
    let status = await_status(&|status| status["tolerated_failures"] == 1);
    assert_eq!(status["members"][2]["witness"], true, "{status}");
    until("the leader knows the witness", || {
        let transfer = fixture.on("a", "member transfer-leader --to w");
        if transfer.stderr.contains("MEMBER_IS_WITNESS") { Ok(()) } else { Err(format!("{transfer:?}")) }
    });

    // The witness passes a request for a certificate on to a member that has the CA's key.
    let [second, witness] = [1, 2].map(|at| text_of(&status["members"][at], "address").to_owned());
    let admin = fixture.scratch.join("a/tls/admin");
    let through_witness = format!("--tls-dir {} --endpoints {witness},{second}", text(&admin));
    drop(first);
    await_status(&|status| status["has_quorum"] == true && status["leader"] == "b");
    let ann = fixture.scratch.join("ann");
    fixture.on("w", &format!("cert issue ann --role viewer --dir {} {through_witness}", text(&ann))).result();
    fixture.on("w", &format!("cert renew --endpoints {second}")).result();

    // The witness has no admin's identity, so the manual backs up its data directory.
    drop(hosts);
    let [backup, data] = ["sdm.backup", "w/member"].map(|name| fixture.scratch.join(name));
    fixture.on("w", &format!("backup create {} --data-dir {}", text(&backup), text(&data))).result();
    fixture.on("w", &format!("backup verify {}", text(&backup))).result();

    let authority = Authority::open(&fixture.scratch.join("a/tls/member")).unwrap();
    let (_, expired) = authority.renew_at(unix_now() - 400 * 86_400, &fixture.certificate("w", "member")).unwrap();
    std::fs::write(fixture.scratch.join("w/tls/member/cert.pem"), expired).unwrap();
    let refused = fixture.on("w", "serve");
    assert!(refused.stderr.contains("`sdm cert token create --witness --name w`"), "{refused:?}");
    assert!(refused.stderr.contains("--ca-dir"), "a way that needs no quorum: {refused:?}");
}

#[test]
fn an_expired_identity_is_reported_until_the_host_renews_it_or_it_is_revoked() {
    let fixture = Fixture::new();
    fixture.init();
    let _host = serve::ready(fixture.start("a"));
    let expired = || {
        let checks = fixture.on("a", "status").result()["checks"].as_array().cloned().unwrap_or_default();
        let expired = checks.iter().filter(|check| check["code"] == "CERTIFICATE_EXPIRED");
        expired.map(|check| text_of(check, "message").to_owned()).collect::<Vec<_>>()
    };
    let await_expired = |count: usize| {
        until(
            "status reports the expiry",
            || if expired().len() == count { Ok(()) } else { Err(expired().join("; ")) },
        );
    };
    let issue = |name: &str, dir: &str, lifetime: &str| {
        let dir = fixture.scratch.join("a/tls").join(dir);
        fixture.on("a", &format!("cert issue {name} --role fence --dir {} --lifetime {lifetime}", text(&dir))).result();
    };
    issue("pacemaker-a", "fence", "1s");
    issue("leaked", "leaked", "1s");
    issue("moved", "fence.old", "1s");
    await_expired(3);
    fixture.on("a", "cert revoke fence/leaked").result();
    await_expired(2);

    let before = ["admin", "fence", "leaked", "fence.old"].map(|dir| fixture.certificate("a", dir));
    fixture.on("a", "cert renew --all").refusal().says(6, "CERTIFICATE_EXPIRED", &["fence/leaked", "revoked"]);
    let after = ["admin", "fence", "leaked", "fence.old"].map(|dir| fixture.certificate("a", dir));
    assert_eq!([0, 1, 2, 3].map(|at| before[at] != after[at]), [false, true, false, false]);

    // An identity that is due, but has not expired: it was issued 300 days ago.
    for dir in ["fence", "leaked"] {
        std::fs::remove_dir_all(fixture.scratch.join("a/tls").join(dir)).unwrap();
    }
    let (admin, day) = (&before[0], 86_400);
    let authority = Authority::open(&fixture.scratch.join("a/tls/member")).unwrap();
    let (_, aged) = authority.renew_at(unix_now() - 300 * day, admin).unwrap();
    std::fs::write(fixture.scratch.join("a/tls/admin/cert.pem"), aged).unwrap();
    assert_eq!(fixture.on("a", "cert renew --all").result()["renewed"][0]["name"], "admin");
    assert!(fixture.certificate("a", "admin").remaining() > Duration::from_secs(364 * day));
}

#[test]
fn config_check_refuses_the_data_directory_of_another_member() {
    let fixture = Fixture::new();
    fixture.init();
    serve::stop(serve::ready(fixture.start("a")));
    let other = fixture.scratch.join("other");
    let ca = fixture.scratch.join("a/tls/member");
    fixture.on("a", &format!("cert issue z --role member --dir {} --ca-dir {}", text(&other), text(&ca))).result();
    let renamed = format!("config check --set member.name=z --set member.tls_dir={}", text(&other));
    fixture.on("a", &renamed).refusal().says(4, "ANOTHER_NAME", &[]);
}
