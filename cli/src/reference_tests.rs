//! Generates cli.md from the clap tree and errors.md from the exit and reason codes, and checks that the pages in
//! docs/reference are current. Run with `SDM_BLESS=1` to rewrite them.

use crate::cli::command_line;
use crate::command_groups::GROUPS;
use crate::command_groups::alias_lines;
use crate::output::EXIT_CODES;
use clap::Arg;
use clap::Command;
use sdm_proto::reason::Reason;
use std::collections::BTreeMap;
use std::path::Path;
use strum::EnumMessage;
use strum::IntoEnumIterator;

const BLESS: &str = "SDM_BLESS=1 cargo test --workspace --lib reference_tests";

/// An option that at least this many commands share is described only once.
const SHARED_MIN: usize = 20;

/// Escapes each `<` outside code, where Markdown would take it for the start of an HTML tag.
fn escape_tags(markdown: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in markdown.chars() {
        // A fence has three backticks, so it switches as a single one does.
        if character == '`' {
            is_code = !is_code;
        } else if character == '<' && !is_code {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

fn check_page(name: &str, body: &str) {
    let page = format!("<!-- Generated; do not edit. To update: {BLESS} -->\n{}", escape_tags(body));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
    if std::env::var_os("SDM_BLESS").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(&path).is_ok_and(|found| found == page), "{name} is stale; run {BLESS}");
}

/// Returns all visible subcommands, depth first.
fn descendants(command: &Command) -> Vec<&Command> {
    let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    visible.flat_map(|sub| std::iter::once(sub).chain(descendants(sub))).collect()
}

fn own_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_global_set() && arg.get_id() != "help")
}

fn argument_line(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut line = format!("- `{short}{arg}`: {}", help.replace("\n\n", " "));
    let mut note = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            line += &format!(" [{label}: {}]", values.join(", "));
        }
    };
    if arg.get_action().takes_values() && !arg.is_hide_possible_values_set() {
        note("values", arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect());
    }
    if arg.get_action().takes_values() && !arg.is_hide_default_value_set() {
        note("default", arg.get_default_values().iter().map(|value| value.display().to_string()).collect());
    }
    note("alias", arg.get_visible_aliases().into_iter().flatten().map(|alias| format!("--{alias}")).collect());
    note("env", arg.get_env().iter().map(|name| name.display().to_string()).collect());
    line + "\n"
}

fn command_section(command: &Command, shared: &BTreeMap<String, usize>) -> String {
    let name = command.get_bin_name().unwrap();
    let level = if name.split(' ').count() == 2 { "##" } else { "###" };
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let mut text = format!("\n{level} {name}\n\n{about}\n");
    if command.is_subcommand_required_set() {
        return text;
    }
    // The help of `exit-codes` repeats errors.md.
    let after = if command.get_name() == "exit-codes" { None } else { command.get_after_help() };
    let after = after.map(ToString::to_string).unwrap_or_default();
    let (notes, examples) = after.split_at(after.find("Example").unwrap_or(after.len()));
    if !notes.is_empty() {
        text += &format!("\n{}\n", notes.trim_end());
    }
    text += &format!("\n```text\n{}\n```\n", format!("{}\n{examples}", command.clone().render_usage()).trim_end());
    let (common, own): (Vec<_>, Vec<_>) =
        own_arguments(command).partition(|arg| shared.contains_key(&argument_line(arg)));
    let mut list: String = own.into_iter().map(argument_line).collect();
    if !common.is_empty() {
        let names: Vec<_> = common.iter().map(|arg| format!("`--{}`", arg.get_long().unwrap())).collect();
        list += &format!("- [Shared options](#shared-options): {}\n", names.join(", "));
    }
    if list.is_empty() { text } else { text + "\n" + &list }
}

#[test]
fn the_cli_reference_is_current() {
    let root = command_line();
    let commands = descendants(&root);
    let mut shared = BTreeMap::new();
    for arg in commands.iter().flat_map(|command| own_arguments(command)).filter(|arg| !arg.is_positional()) {
        *shared.entry(argument_line(arg)).or_default() += 1;
    }
    shared.retain(|_, count| *count >= SHARED_MIN);

    let mut page = "# Command reference\n\n".to_owned();
    for group in GROUPS {
        let names = group.commands.iter().filter(|name| **name != "help");
        let links: Vec<_> = names.map(|name| format!("[{name}](#sdm-{name})")).collect();
        page += &format!("- **{}:** {}\n", group.heading, links.join(", "));
    }
    page += "\nThe [error reference](errors.md) lists the exit codes and reason codes.\n";
    page += "\n## Aliases\n\n";
    page.extend(alias_lines().into_iter().map(|(alias, meaning)| format!("- `{alias}`: {meaning}\n")));
    page += "\n## Global options\n\nEvery command accepts these options, before or after its name.\n\n";
    page.extend(root.get_arguments().filter(|arg| arg.is_global_set()).map(argument_line));
    page += "\n## Shared options\n\nMost commands that change something accept these options.\n\n";
    page.extend(shared.keys().cloned());
    page.extend(commands.iter().map(|command| command_section(command, &shared)));
    check_page("cli.md", &page);
}

#[test]
fn the_error_reference_is_current() {
    let mut page =
        "# Error reference\n\nA failed command prints a message and a reason code, and exits with one of the \
                    codes below. Scripts should match the exit code or the reason code; messages may change in any \
                    release.\n\n## Exit codes\n\n| Code | Meaning |\n|---|---|\n"
            .to_owned();
    page.extend(EXIT_CODES.iter().map(|(_, number, meaning)| format!("| {number} | {meaning} |\n")));
    page += "\n## Reason codes\n\nA reason has no fixed exit code. For example, `FILE_NOT_READABLE` exits with 6 if \
             access is denied, and with 5 after an I/O error.\n\n| Reason | Meaning |\n|---|---|\n";
    let mut reasons: Vec<_> = Reason::iter().collect();
    reasons.sort_by_key(ToString::to_string);
    for reason in reasons {
        let meaning = reason.get_documentation().unwrap_or_else(|| panic!("{reason} has no doc comment"));
        let meaning = meaning.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
        page += &format!("| `{reason}` | {meaning} |\n");
    }
    check_page("errors.md", &page);
}

#[test]
fn tags_are_escaped_only_outside_code() {
    assert_eq!(escape_tags("`<A>` <b>\n```text\n<C>\n```\n<d>"), "`<A>` \\<b>\n```text\n<C>\n```\n\\<d>");
}
