//! Groups the commands by task in `sdm --help`. clap has only one heading for all subcommands.

use clap::Command;

pub struct Group {
    /// Ends with "commands", by which process-tests/fixtures/record.sh finds the group in the help.
    pub heading: &'static str,
    pub commands: &'static [&'static str],
}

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

/// Replaces the list of commands in the help of a built tree. The commands stay visible, because errors list them.
pub fn with_grouped_help(root: Command) -> Command {
    let groups = groups_text(&root);
    // Only `{all-args}` prints the options under their headings, and it also prints every visible command.
    let mut options =
        root.clone().mut_subcommands(|command| command.hide(true)).help_template("{all-args}{after-help}");
    root.help_template("{about-with-newline}\n{usage-heading} {usage}{after-help}")
        .after_help(format!("{groups}{}", options.render_help().ansi()))
        .after_long_help(format!("{groups}{}", options.render_long_help().ansi()))
}

fn groups_text(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|group| group.commands).map(|name| name.len()).max().unwrap_or_default();
    let mut text = String::new();
    for Group { heading, commands } in GROUPS {
        text += &format!("{header}{heading}:{header:#}\n");
        for name in *commands {
            let about = root.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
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

    fn printed(arguments: &str) -> String {
        command_line()
            .try_get_matches_from(["sdm"].into_iter().chain(arguments.split_whitespace()))
            .unwrap_err()
            .to_string()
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
    fn each_form_of_the_help_has_the_groups_and_the_options_once() {
        for (arguments, is_long) in [("", false), ("-h", false), ("--help", true), ("help", true)] {
            let help = printed(arguments);
            for part in ["<COMMAND>\n\nSetup commands:\n", "\n  disk ", "\n\nOptions:\n", "\n\nGlobal options:\n"] {
                assert_eq!(help.matches(part).count(), 1, "{part:?} in {help}");
            }
            assert_eq!(help.contains("Exit codes:"), is_long, "{help}");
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
