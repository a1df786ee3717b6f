//! Tests the configuration file: mistakes, precedence, the forms in which editors save it, and when it applies.

use sdm_test_cluster::Finished;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use std::collections::BTreeMap;
use std::process::Command;

const VALID: &str = r#"# Hôte numéro 1
endpoints = ["127.0.0.1:1", "127.0.0.1:2"]
timeout = "30s"

[member]
name = "a"
listen = "127.0.0.1:1"
data_dir = "data/member"
learner = true

[worker]
name = "w"
listen = "127.0.0.1:3"
data_dir = "/srv/worker"
reach = ["/mnt", "/srv"]
"#;

/// Runs `sdm config` on a file with this content.
fn config(scratch: &Scratch, content: &[u8], arguments: &[&str], variables: &[(&str, &str)]) -> Finished {
    let file = scratch.join("sdm.toml");
    std::fs::write(&file, content).unwrap();
    let prepare = |command: &mut Command| _ = command.env("SDM_CONFIG", &file).envs(variables.iter().copied());
    Sdm::default().start_with(&["-o", "json", "config"], arguments, prepare).finish()
}

/// Each key's value and origin, without the scratch directory.
fn shown(scratch: &Scratch, finished: Finished) -> BTreeMap<String, String> {
    let entry = |item: &serde_json::Value| {
        let found = format!("{} from {}", item["value"].as_str().unwrap_or("-"), text_of(item, "origin"));
        (text_of(item, "key").to_owned(), found.replace(text(scratch.path()), "DIR"))
    };
    items(&finished.result()).iter().map(entry).collect()
}

#[test]
fn a_mistake_names_the_file_the_line_and_the_key() {
    let scratch = Scratch::new("mistakes");
    assert_eq!(config(&scratch, VALID.as_bytes(), &["check"], &[]).result()["sections"][1], "worker");
    for (right, wrong, message, hint) in [
        ("listen = \"127.0.0.1:1", "lisen = \"127.0.0.1:1", "7: unknown key member.lisen", "mean member.listen?"),
        ("[worker]", "[workers]", "11: unknown section [workers]", "[worker]"),
        ("learner = true", "reach = '/mnt'", "9: unknown key member.reach", "in [worker]"),
        ("learner = true", "timeout = '1s'", "9: unknown key member.timeout", "before the first section"),
        ("learner = true", "learner = 'perhaps'", "9: member.learner", ""),
        ("learner = true", "bootstrap = true", "9: member.bootstrap", "sdm serve --bootstrap"),
        ("learner = true", "data-dir = 'x'", "9: member.data_dir is already set", ""),
        ("learner = true", "name = 'b'", "9: duplicate key: name", ""),
        ("learner = true", "http_listen = '0.0.0.0:1'", "9: member.http_listen", "TLS"),
        ("learner = true", "election_timeout = 'soon'", "9: member.election_timeout", ""),
        ("name = \"a\"", "name = a", "6: ", "quotes"),
        ("name = \"a\"", "name = “a”", "6: ", "straight quotes"),
        ("name = \"a\"", "name\u{a0}= 'a'", "6: ", "no-break space"),
        ("# Hôte", "```toml\n#", "1: ", "Markdown"),
        ("name = \"a\"", "name = 'hôte'", "6: member.name", "letters"),
        ("name = \"a\"", "name = ['a']", "6: member.name: expected a string, found array", ""),
        ("name = \"a\"", "name = 'a b'", "6: member.name", ""),
        ("name = \"a\"", "", "7: [member] lacks a required key: member.name", ""),
        ("\"data/member\"", "''", "8: member.data_dir: the value is empty", ""),
        ("\"127.0.0.1:3\"", "7500", "13: worker.listen: \"7500\" is not HOST:PORT", ""),
        ("\"127.0.0.1:3\"", "'0.0.0.0:3'", "13: worker.listen", ""),
        ("\"127.0.0.1:3\"", "'127.0.0.1:1'", "13: worker.listen: another key", "another port"),
        ("\"/mnt\"", "'mnt'", "15: worker.reach", ""),
        ("\"30s\"", "30", "3: timeout", ""),
        ("\"127.0.0.1:2\"", "'a/b:1'", "2: endpoints", ""),
        ("timeout = \"30s\"", "log_format = 'xml'", "3: log_format", ""),
        ("timeout = \"30s\"", "secret_file = 'missing'", "3: secret_file", ""),
    ] {
        let refused = config(&scratch, VALID.replacen(right, wrong, 1).as_bytes(), &["check"], &[]).refusal();
        let expected = format!("{}:{message}", text(&scratch.join("sdm.toml")));
        assert!(refused.code == 2 && refused.message().starts_with(&expected), "{wrong}: {refused:?}");
        assert!(refused.hint().contains(hint), "{wrong}: {refused:?}");
    }
    let refused = |arguments, variables| config(&scratch, VALID.as_bytes(), arguments, variables).refusal();
    refused(&["check"], &[("SDM_WORKER_LISTEN", "a b")]).says(2, "BAD_ADDRESS", &["SDM_WORKER_LISTEN: worker.listen"]);
    refused(&["check", "--set", "member.nme=b"], &[]).says(2, "BAD_CONFIGURATION", &["member.nme"]);
    refused(&["check", "--config", "/no/such.toml"], &[]).says(2, "BAD_CONFIGURATION", &["/no/such.toml"]);
    refused(&["check", "--config", "/dev/zero"], &[]).says(2, "BAD_CONFIGURATION", &["larger than"]);
    config(&scratch, b"", &["check"], &[]).refusal().says(2, "BAD_CONFIGURATION", &["has no keys"]);
    assert!(!scratch.join("data").exists(), "a check creates nothing");
}

#[test]
fn a_flag_overrides_the_environment_which_overrides_the_file() {
    let scratch = Scratch::new("precedence");
    let variables = [("SDM_MEMBER_NAME", "env"), ("SDM_WORKER_NAME", "env"), ("SDM_ENDPOINTS", "127.0.0.1:9")];
    let arguments = ["show", "--set", "worker.name=flag", "--set", "worker.reach=", "--timeout", "1s"];
    let found = shown(&scratch, config(&scratch, VALID.as_bytes(), &arguments, &variables));
    for (key, expected) in [
        ("worker.name", "flag from command line"),
        ("timeout", "1s from command line"),
        ("member.name", "env from SDM_MEMBER_NAME"),
        ("endpoints", "127.0.0.1:9 from SDM_ENDPOINTS"),
        ("member.data_dir", "DIR/data/member from DIR/sdm.toml:8"),
        ("member.learner", "true from DIR/sdm.toml:9"),
        ("worker.coordinators", "127.0.0.1:1 from default"),
        ("worker.reach", "all paths from default"),
        ("log_format", "text from default"),
    ] {
        assert_eq!(found[key], expected);
    }
}

#[test]
fn the_file_is_read_as_editors_save_it() {
    let scratch = Scratch::new("editors");
    let show = |content: &[u8]| shown(&scratch, config(&scratch, content, &["show"], &[]));
    let marked = format!("\u{feff}{VALID}");
    let forms: [Vec<u8>; 8] = [
        VALID.replace('\n', "\r\n").into(),
        VALID.replace('\n', "\r").into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into(),
        VALID.chars().map(|latin1| latin1 as u8).collect(),
        VALID.replace("data_dir", "data-dir").replace("true", "'yes'").into(),
        VALID.replace("[\"/mnt\", \"/srv\"]", "' /mnt,/srv '").into(),
    ];
    let expected = show(VALID.as_bytes());
    for form in forms {
        assert_eq!(show(&form), expected, "{}", String::from_utf8_lossy(&form));
    }
}

#[test]
fn the_default_file_does_not_apply_to_another_cluster_or_to_a_process_with_flags() {
    if !ready("the default configuration file", &[Need::Tool("unshare")]) {
        return;
    }
    let (scratch, binary) = (Scratch::new("default-file"), program().get_program().to_owned());
    std::fs::write(scratch.dir("sdm").join("sdm.toml"), "endpoints = '127.0.0.1:1'\nsecret_file = 'missing'").unwrap();
    let errors = |line: &str| {
        // Root's default file is the real /etc/sdm/sdm.toml, so root runs this as another user.
        let user: &[&str] = if rustix::process::geteuid().is_root() { &["--map-user=54321"] } else { &[] };
        let mut command = Command::new("unshare");
        command.args(user).arg(&binary).args(line.split(' ')).env_clear().env("XDG_CONFIG_HOME", scratch.path());
        String::from_utf8_lossy(&command.output().unwrap().stderr).into_owned()
    };
    for line in ["status", "status --endpoints 127.0.0.1:1"] {
        assert!(errors(line).contains("sdm.toml:2: secret_file"), "{line}: {}", errors(line));
    }
    for (line, reason) in [
        ("status --endpoints a/b:1", "BAD_ADDRESS"),
        ("coordinator --name a --listen a/b:1 --data-dir /dev/null", "BAD_ADDRESS"),
        ("worker --name a --listen a/b:1 --data-dir /dev/null --coordinators 127.0.0.1:1", "BAD_ADDRESS"),
        ("coordinator --name a --listen a/b:1 --data-dir /dev/null --config x.toml", "sdm serve --only"),
        ("version", ""),
    ] {
        let errors = errors(line);
        assert!(errors.contains(reason) && !errors.contains("sdm.toml"), "{line}: {errors}");
    }
}
