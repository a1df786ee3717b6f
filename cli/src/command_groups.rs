//! Groups the commands by task: the weekly ones in `sdm --help`, and all in `sdm help --all`. clap has only one heading for all subcommands.

use crate::aliases::ALIASES;
use crate::aliases::SYNONYMS;
use clap::Command;
use std::fmt::Display;

pub struct Group {
    /// Ends with "commands", by which process-tests/fixtures/record.sh finds the group in the help.
    pub heading: &'static str,
    pub commands: &'static [&'static str],
}

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}{after-help}";

pub const GROUPS: &[Group] = &[
    Group { heading: "Setup commands", commands: &["demo", "init", "join", "serve", "host", "config"] },
    Group { heading: "VM and disk commands", commands: &["vm", "disk", "snapshot", "template"] },
    Group { heading: "Storage commands", commands: &["domain", "gc", "volume"] },
    Group { heading: "Backup and recovery commands", commands: &["replica", "backup", "offline"] },
    Group { heading: "Monitoring commands", commands: &["status", "explain", "events", "txn", "job", "lock"] },
    Group { heading: "Cluster commands", commands: &["member", "worker", "cert", "settings", "bench"] },
    Group { heading: "Service commands", commands: &["coordinator", "mapper", "hook"] },
    Group {
        heading: "Other commands",
        commands: &["request-id", "exit-codes", "completions", "generate", "version", "help"],
    },
];

/// Each heading with its commands and their descriptions. With the lines around it, this fits a screen of 40 lines.
const OVERVIEW: &[(&str, &[(&str, &str)])] = &[
    (
        "Set up",
        &[
            ("init", "Set up the first host, and print a join command for each other one"),
            ("join", "Set up another host"),
            ("host prepare", "Prepare this host for VMs and start sdm, after init or join"),
            ("domain", "Add and manage storage: a domain is a directory, an NFS export or a SAN"),
        ],
    ),
    (
        "VMs",
        &[
            ("vm create", "Create a VM from a cloud image or an installer"),
            ("vm list", "List the VMs"),
            ("vm start", "Start a VM, here or with --host on another host"),
            ("vm stop", "Shut a VM down"),
            ("vm migrate", "Move a running VM to another host"),
            ("vm move", "Move the disks of a VM to another domain"),
            ("vm backup", "Back up one VM or all, now or each night"),
            ("vm restore", "Restore a VM, a disk or a file"),
            ("vm", "Show, change, clone, import, export and delete VMs"),
            ("snapshot", "Take, list, revert to and delete snapshots of a VM or a disk"),
            ("disk", "Create, import, resize, export and delete disks"),
            ("trash", "List and restore deleted disks"),
        ],
    ),
    (
        "The cluster",
        &[
            ("status", "Show its health, and what to do about each warning"),
            ("host list", "List the hosts"),
            ("job", "Watch, limit, pause and cancel copies"),
            ("history", "List who has changed what"),
            ("explain", "Explain the state of any object"),
            ("cluster backup", "Back up the cluster's own records, which have no data of any VM"),
        ],
    ),
];

const OVERVIEW_END: &str = "Add --help to a command for its options and an example, and -o json for a script.\n\
    `sdm help --all` lists all commands, the global options and the exit codes.";

/// Replaces the help of a built tree's root.
pub fn with_overview(root: Command) -> Command {
    let text = sections_text(&root, OVERVIEW.iter().map(|(heading, lines)| (*heading, lines.to_vec()))) + OVERVIEW_END;
    root.help_template(TEMPLATE).after_help(text.clone()).after_long_help(text)
}

/// Replaces the list of commands in the help of a built tree. The commands stay visible, because errors list them.
pub fn with_grouped_help(root: Command) -> Command {
    let groups = groups_text(&root);
    // Only `{all-args}` prints the options under their headings, and it also prints every visible command.
    let mut options =
        root.clone().mut_subcommands(|command| command.hide(true)).help_template("{all-args}{after-help}");
    root.help_template(TEMPLATE)
        .after_help(format!("{groups}{}", options.render_help().ansi()))
        .after_long_help(format!("{groups}{}", options.render_long_help().ansi()))
}

fn groups_text(root: &Command) -> String {
    let about = |name: &str| root.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
    let line = |name: &&'static str| (*name, about(name).to_string());
    let groups = GROUPS.iter().map(|group| (group.heading, group.commands.iter().map(line).collect()));
    sections_text(root, groups.chain([("Aliases", alias_lines())]))
}

pub fn alias_lines() -> Vec<(&'static str, String)> {
    let aliases = ALIASES.iter().map(|(alias, command)| (*alias, format!("The same as {command}")));
    let synonyms =
        SYNONYMS.iter().map(|(word, names)| (*word, format!("In any group, the same as {}", names.join(" or "))));
    aliases.chain(synonyms).collect()
}

fn sections_text<T: Display>(
    root: &Command,
    sections: impl Iterator<Item = (&'static str, Vec<(&'static str, T)>)>,
) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let sections: Vec<_> = sections.collect();
    let width = sections.iter().flat_map(|(_, lines)| lines).map(|(name, _)| name.len()).max().unwrap_or_default();
    let mut text = String::new();
    for (heading, lines) in sections {
        text += &format!("{header}{heading}:{header:#}\n");
        for (name, about) in lines {
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        text += "\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command_line;

    fn printed(line: &str) -> String {
        let mut arguments = ["sdm"].into_iter().chain(line.split_whitespace()).map(Into::into).collect();
        crate::cli::parse_fully(&mut arguments).unwrap_err().to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = command_line();
        let mut visible: Vec<_> =
            root.get_subcommands().filter(|sub| !sub.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|group| group.commands).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
        assert!(GROUPS.iter().all(|group| group.heading.ends_with(" commands")));
    }

    #[test]
    fn each_form_of_the_help_fits_a_screen_and_names_only_commands_that_exist() {
        for line in ["", "-h", "--help", "help"] {
            let help = printed(line);
            assert!(help.contains("vm backup") && help.lines().count() <= 40, "{help}");
            assert!(help.lines().all(|line| line.len() <= 100), "{help}");
        }
        for (command, _) in OVERVIEW.iter().flat_map(|(_, lines)| *lines) {
            assert!(printed(&format!("{command} --help")).contains("Global options:"), "{command}");
        }
    }

    #[test]
    fn the_full_help_has_the_groups_and_the_options_once() {
        let help = printed("help --all");
        let parts =
            ["<COMMAND>\n\nSetup commands:\n", "\n  disk ", "\n  history ", "\n\nGlobal options:\n", "Exit codes:"];
        for part in parts {
            assert_eq!(help.matches(part).count(), 1, "{part:?} in {help}");
        }
    }

    #[test]
    fn subcommands_keep_their_help_and_are_suggested() {
        assert!(printed("help disk").contains("\nCommands:\n"));
        assert!(printed("dsk").contains("'disk'"));
    }

    #[test]
    fn the_help_begins_as_the_readme_does() {
        let help = printed("-h");
        let (sentence, _) = help.split_once('.').unwrap();
        let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
        assert!(readme.replace('`', "").contains(sentence), "{sentence}");
    }
}
