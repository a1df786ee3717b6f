//! The shell recipes of the manual do no harm when one of their commands fails.
//!
//! Each recipe runs with each of its commands failing in turn. After the failure, no destructive command may run, and
//! no command may get an argument that has lost the output of another one. No redirection may truncate a good file.
//!
//! No real program runs. The shell is restricted, so it refuses paths of programs and redirections to files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A command is destructive if it has all words of one entry, and no `--dry-run`.
const DESTRUCTIVE: &[&str] = &[
    "cp",
    "dd",
    "mv",
    "rm",
    "rsync",
    "truncate",
    "iscsiadm --logout",
    "nvme resv-release",
    "pcs maintenance-mode=false",
    "qemu-img commit",
    "qemu-img convert",
    "rclone sync",
    "restic forget",
    "sdm delete",
    "sdm purge",
    "sdm revert",
    "sdm --discard",
    "sdm --overwrite",
    "sdm --release",
    "sdm --replace",
    "sg_persist --clear",
    "virsh undefine",
];

/// The endings of the files that a redirection may truncate. `some.raw` is the tutorial's random data.
const DISPOSABLE: &[&str] = &[".new", "/dev/null", "some.raw"];

/// Replaces each program with a function that logs its call and prints `OUTPUT`. The call `$FAILING` fails instead.
/// Like most filters, a stand-in that reads an empty pipe prints nothing and succeeds. `grep` and `sdm` fail.
const STAND_INS: &str = r#"
exec 3>&1 >/dev/null
command_not_found_handle() {
    local input=none
    if [[ -p /dev/stdin ]]; then read -r -d '' input; fi
    if [[ -z $input && $* == 'xargs --no-run-if-empty '* ]]; then return 0; fi
    builtin printf '%s\n' "$*" >&3
    if [[ $* == "$FAILING" ]]; then return 1; fi
    if [[ -z $input && ( $1 == grep || $1 == sdm ) ]]; then return 1; fi
    if [[ -n $input ]]; then builtin printf 'OUTPUT\n'; fi
}
printf() { command_not_found_handle printf "$@"; }
enable -n cd echo kill
unset HISTFILE
PATH=$PWD/no-programs
set -r
"#;

/// Returns the `sh` blocks of a page, and the commands of its `console` blocks.
fn recipes(page: &str) -> Vec<String> {
    let mut found = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("sh", script)) => found.push(script.to_owned()),
            Some(("console", transcript)) => found.extend(typed_commands(transcript)),
            _ => {}
        }
    }
    found
}

/// Returns one recipe for each series of commands at the same prompt, because another prompt is another shell.
fn typed_commands(transcript: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let mut last_prompt = "";
    let joined = transcript.replace("\\\n", "");
    for line in joined.lines() {
        let Some((prompt, command)) = line.trim_start().split_once(' ') else { continue };
        let is_prompt = prompt == "$" || prompt.ends_with('#');
        if !is_prompt {
            continue;
        }
        if prompt != last_prompt {
            found.push(String::new());
            last_prompt = prompt;
        }
        found.last_mut().unwrap().push_str(&format!("{command}\n"));
    }
    found
}

/// Runs a recipe in which the call `failing` fails, and returns all calls.
fn run(scratch: &Path, recipe: &str, failing: &str) -> Vec<String> {
    // A redirection to a file becomes an argument, so that the log shows it.
    let escaped = recipe.replace('>', r"\>").replace(r"\>&", ">&");
    let script = scratch.join("recipe");
    fs::write(&script, format!("{STAND_INS}{escaped}\n")).unwrap();

    // Pasted text is the worst case: unlike a script, it continues with the next line after `${name:?}` has failed.
    // `setsid` keeps the interactive shell away from the terminal.
    let mut shell = Command::new("setsid");
    shell.args(["--wait", "bash", "--norc", "--noediting", "-i"]);
    shell.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", scratch).env("FAILING", failing);
    let output = shell.current_dir(scratch).stdin(File::open(script).unwrap()).output().unwrap();

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!errors.contains("syntax error"), "{recipe}\n{errors}");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

fn is_destructive(call: &str) -> bool {
    let words: Vec<&str> = call.split_whitespace().collect();
    let is_listed = DESTRUCTIVE.iter().any(|entry| entry.split(' ').all(|word| words.contains(&word)));
    is_listed && !words.contains(&"--dry-run")
}

/// Whether the call redirects to a file that may hold good data. That includes a redirection in an argument of `ssh`.
fn truncates_file(call: &str) -> bool {
    let without_appends = call.replace('\\', "").replace(">>", "");
    for after in without_appends.split('>').skip(1) {
        let file = after.split_whitespace().next().unwrap_or_default();
        if !DISPOSABLE.iter().any(|ending| file.ends_with(ending)) {
            return true;
        }
    }
    false
}

/// Whether the call is one of the normal calls, except that some `OUTPUT` is missing.
fn has_empty_value(call: &str, normal_calls: &[String]) -> bool {
    if normal_calls.iter().any(|normal| normal == call) {
        return false;
    }
    let fixed_text = |call: &str| call.replace("OUTPUT", "").replace(' ', "");
    normal_calls.iter().any(|normal| fixed_text(normal) == fixed_text(call))
}

/// Describes each harmful call that the failure of one command leads to.
fn faults(scratch: &Path, recipe: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let normal_calls = run(scratch, recipe, "");
    for failing in &normal_calls {
        if truncates_file(failing) {
            found.insert(format!("if `{failing}` fails, it has truncated its file"));
        }
        if normal_calls.last() == Some(failing) {
            continue;
        }
        let calls = run(scratch, recipe, failing);
        for call in calls.iter().skip_while(|call| *call != failing).skip(1) {
            if has_empty_value(call, &normal_calls) {
                found.insert(format!("if `{failing}` fails, `{call}` runs with an empty value"));
            } else if is_destructive(call) || truncates_file(call) {
                found.insert(format!("if `{failing}` fails, `{call}` still runs"));
            }
        }
    }
    found
}

fn pages_in(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_in(&path));
        } else if path.extension() == Some("md".as_ref()) {
            pages.push(path);
        }
    }
    pages
}

fn scratch_directory(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&directory).unwrap();
    directory
}

#[test]
fn no_recipe_does_harm_after_a_failure() {
    let scratch = scratch_directory("manual-recipes");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut pages = pages_in(&root.join("docs"));
    pages.push(root.join("README.md"));

    let mut count = 0;
    let mut report = String::new();
    for page in pages {
        let name = page.strip_prefix(root).unwrap().display();
        for recipe in recipes(&fs::read_to_string(&page).unwrap()) {
            let is_one_command = recipe.trim().lines().count() == 1 && !recipe.contains(['|', '&', ';', '>', '$']);
            if is_one_command {
                continue;
            }
            count += 1;
            for fault in faults(&scratch, &recipe) {
                report.push_str(&format!("{name}: {fault}\n"));
            }
        }
    }
    assert!(count > 100, "only {count} recipes were found");
    assert!(report.is_empty(), "join dependent commands with &&, and give alternatives separate blocks:\n{report}");
}

#[test]
fn harmful_recipes_are_told_from_safe_ones() {
    let scratch = scratch_directory("sample-recipes");
    for harmful in [
        "from=$(sdm replica show web | jq .directory) && restic backup \"$from/\"",
        "from=$(sdm replica show web)\n: \"${from:?}\"\nrsync \"$from/\" mirror",
        "cd mirror\nrm -r web",
        "sdm vm xml web >web.xml",
        "sdm disk export web - | ssh backup 'cat >web.raw'",
    ] {
        assert!(!faults(&scratch, harmful).is_empty(), "{harmful}");
    }
    for safe in [
        "from=$(sdm replica show web | jq .directory)\nrsync \"${from:?}/\" mirror",
        "cd mirror && rm -r web",
        "sdm vm xml web >web.new && mv web.new web.xml",
    ] {
        assert_eq!(faults(&scratch, safe), BTreeSet::new(), "{safe}");
    }
}
