//! The words that operators know from other tools. An alias runs its command. A guess would need other arguments, or
//! could destroy something else than its author means, so its error only names the command.

use clap::Command;
use clap::error::ContextKind;
use clap::error::ContextValue;
use clap::error::ErrorKind;
use std::ffi::OsString;

/// The first words of a command line, and those that replace them.
pub const ALIASES: &[(&str, &str)] = &[
    ("host list", "worker list"),
    ("host ls", "worker list"),
    ("host show", "worker show"),
    ("host drain", "worker drain"),
    ("host undrain", "worker undrain"),
    ("history", "txn list"),
    ("trash", "gc trash"),
    ("cluster backup", "backup"),
    ("cluster status", "status"),
    ("vm shutdown", "vm stop"),
    ("vm config", "vm show"),
];

/// A word, and the subcommands for which it stands in any group that lacks the word itself.
pub const SYNONYMS: &[(&str, &[&str])] =
    &[("ls", &["list"]), ("rm", &["delete", "remove"]), ("info", &["show"]), ("status", &["show"])];

/// From virsh, qm, linstor and restic. Each entry has the first words of several command lines, and the right command.
const GUESSES: &[(&[&str], &str)] = &[
    (&["dominfo", "domstate", "domifaddr", "domblklist"], "sdm vm show VM"),
    (&["shutdown"], "sdm vm stop VM"),
    (&["destroy", "vm reset", "vm poweroff", "vm kill"], "sdm vm stop VM --force"),
    (&["vm destroy"], "sdm vm stop VM --force, or for good: sdm vm delete VM"),
    (&["dumpxml", "vm dumpxml"], "sdm vm xml VM"),
    (&["domrename"], "sdm vm rename VM NAME"),
    (&["setmem", "setvcpus"], "sdm vm set VM --memory 4G --vcpus 2"),
    (&["autostart", "vm autostart"], "systemctl enable sdm-vm@VM"),
    (&["attach-disk"], "sdm vm attach VM DISK --persistent"),
    (&["detach-disk"], "sdm vm detach VM DISK --persistent"),
    (&["snapshot-create", "snapshot-create-as"], "sdm vm snapshot VM NAME"),
    (&["snapshot-list", "vm listsnapshot"], "sdm vm snapshots VM"),
    (&["snapshot-revert", "vm rollback", "snapshot rollback", "snapshot restore"], "sdm vm revert VM SNAPSHOT"),
    (&["snapshot-delete", "vm delsnapshot"], "sdm vm delete-snapshot VM SNAPSHOT"),
    (&["vm terminal"], "sdm vm console VM"),
    (&["vm resize", "blockresize", "vol-resize"], "sdm disk resize DISK SIZE"),
    (&["vm move-disk", "blockcopy"], "sdm vm move VM --to DOMAIN"),
    (&["vm importovf"], "sdm vm import FILE"),
    (&["vm template"], "sdm template make DISK NAME"),
    (&["pool-list", "pool", "storage", "storage-pool"], "sdm domain list"),
    (&["vol-list", "resource", "volume list"], "sdm disk list"),
    (&["nodeinfo", "node", "nodes", "hosts"], "sdm host list"),
    (&["host add", "host join"], "sdm cert token create, and on the new host: sdm join TOKEN"),
    (&["domain add"], "sdm domain create NAME --path PATH"),
    (&["cluster"], "sdm status, or sdm cluster backup create FILE"),
    (&["log", "error-reports"], "sdm history, or sdm events"),
    (&["snapshots", "stats"], "sdm vm backups VM, or sdm vm snapshots VM"),
    (&["forget", "prune"], "sdm vm backup VM --keep 3,7d,4w"),
    (&["check"], "sdm replica verify BACKUP, or sdm status --check"),
    (&["dump", "mount"], "sdm vm restore VM --file PATH"),
];

/// The positions of the arguments that may name a command: those before the first option that is not global.
fn word_positions(tree: &Command, arguments: &[OsString]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut rest = arguments.iter().map(|argument| argument.to_string_lossy()).enumerate().skip(1);
    while let Some((position, text)) = rest.next() {
        if !text.starts_with('-') {
            positions.push(position);
            continue;
        }
        let long = text.strip_prefix("--").map(|name| name.split('=').next().unwrap_or(name));
        let mut global = tree.get_arguments().filter(|option| option.is_global_set());
        let is_named = |option: &&clap::Arg| match (long, option.get_short()) {
            (Some(_), _) => option.get_long() == long,
            (None, Some(short)) => text.chars().nth(1) == Some(short),
            (None, None) => false,
        };
        let Some(option) = global.find(is_named) else { break };
        let has_value = if long.is_some() { text.contains('=') } else { text.len() > "-o".len() };
        if option.get_action().takes_values() && !has_value {
            rest.next();
        }
    }
    // The help of an alias is that of its command.
    if positions.first().is_some_and(|first| arguments[*first] == "help") {
        positions.remove(0);
    }
    positions
}

fn starts_with(arguments: &[OsString], positions: &[usize], phrase: &str) -> bool {
    let mut words = positions.iter().map(|position| &arguments[*position]);
    phrase.split(' ').all(|wanted| words.next().is_some_and(|word| word == wanted))
}

/// Replaces an alias and any synonyms. `tree` must be built.
pub fn expand(tree: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let positions = word_positions(tree, &arguments);
    if let Some((alias, command)) = ALIASES.iter().find(|(alias, _)| starts_with(&arguments, &positions, alias)) {
        for position in positions[..alias.split(' ').count()].iter().rev() {
            arguments.remove(*position);
        }
        arguments.splice(positions[0]..positions[0], command.split(' ').map(OsString::from));
    }
    let mut group = tree;
    for position in word_positions(tree, &arguments) {
        let word = &arguments[position];
        let mut meanings = SYNONYMS.iter().filter(|(synonym, _)| word == synonym).flat_map(|(_, names)| *names);
        let found = group.find_subcommand(word).or_else(|| meanings.find_map(|name| group.find_subcommand(name)));
        let Some(command) = found else { break };
        arguments[position] = command.get_name().into();
        group = command;
    }
    arguments
}

fn guessed_command(tree: &Command, arguments: &[OsString]) -> Option<String> {
    let positions = word_positions(tree, arguments);
    let is_typed = |phrase: &&str| starts_with(arguments, &positions, phrase);
    if let Some((_, command)) = GUESSES.iter().find(|(phrases, _)| phrases.iter().any(is_typed)) {
        return Some((*command).to_owned());
    }
    let first = &arguments[*positions.first()?];
    if first == "backup" {
        return Some("sdm vm backup VM; for the cluster's own records: sdm backup --help".to_owned());
    }
    if tree.find_subcommand(first).is_some() {
        return None;
    }
    tree.find_subcommand("vm")?.find_subcommand(first)?.get_bin_name().map(str::to_owned)
}

/// Makes the error about an unknown command name the one that was probably meant.
pub fn with_guess(tree: &Command, arguments: &[OsString], mut error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(command) = guessed_command(tree, arguments)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![format!("use {command}").into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command_line;

    /// The command line that runs, or the error.
    fn outcome(tree: &mut Command, line: &str) -> String {
        let arguments = expand(tree, format!("sdm {line}").split(' ').map(OsString::from).collect());
        match tree.try_get_matches_from_mut(&arguments) {
            Ok(_) => format!("runs {}", arguments.join(" ".as_ref()).display()),
            Err(error) => with_guess(tree, &arguments, error).to_string(),
        }
    }

    #[test]
    fn an_alias_runs_its_command_beside_any_global_option() {
        let mut tree = command_line();
        for (line, command) in [
            ("host list", "worker list"),
            ("-o json host --timeout 5s ls", "-o json worker list --timeout 5s"),
            ("-ojson --stale --timeout=5s history --open", "-ojson --stale --timeout=5s txn list --open"),
            ("--config history trash ls", "--config history gc trash list"),
            ("cluster backup create trash", "backup create trash"),
            ("vm status ls", "vm show ls"),
            ("vm info web", "vm show web"),
            ("vm shutdown web", "vm stop web"),
            ("disk rm rm", "disk delete rm"),
            ("member rm c", "member remove c"),
            ("gc status", "gc status"),
        ] {
            assert_eq!(outcome(&mut tree, line), format!("runs sdm {command}"));
        }
        assert!(outcome(&mut tree, "help trash").contains("Usage: sdm gc trash"));
        assert!(outcome(&mut tree, "host lst").contains("unrecognized subcommand 'lst'"));
    }

    #[test]
    fn each_guess_from_the_manuals_of_other_tools_works_or_names_the_command() {
        let virsh = [
            ("list --all", "sdm vm list"),
            ("start web", "sdm vm start"),
            ("shutdown web", "sdm vm stop"),
            ("destroy web", "sdm vm stop VM --force"),
            ("reboot web", "sdm vm reboot"),
            ("dominfo web", "sdm vm show"),
            ("dumpxml web", "sdm vm xml"),
            ("edit web", "sdm vm edit"),
            ("console web", "sdm vm console"),
            ("migrate --live web", "sdm vm migrate"),
            ("setmem web 4G", "sdm vm set"),
            ("autostart web", "systemctl enable sdm-vm@"),
            ("attach-disk web data vdb", "sdm vm attach"),
            ("snapshot-create-as web s", "sdm vm snapshot VM"),
            ("snapshot-revert web s", "sdm vm revert"),
            ("pool-list", "sdm domain list"),
            ("vol-list default", "sdm disk list"),
        ];
        let qm = [
            ("vm status web", "sdm vm show"),
            ("vm shutdown web", "sdm vm stop"),
            ("vm config web", "sdm vm show"),
            ("vm destroy web", "sdm vm delete"),
            ("vm listsnapshot web", "sdm vm snapshots"),
            ("vm rollback web s", "sdm vm revert"),
            ("vm delsnapshot web s", "sdm vm delete-snapshot"),
            ("vm resize web scsi0 +5G", "sdm disk resize"),
            ("vm move-disk web scsi0 nas", "sdm vm move"),
            ("vm terminal web", "sdm vm console"),
            ("vm importovf 100 web.ovf nas", "sdm vm import"),
        ];
        let linstor = [
            ("node list", "sdm host list"),
            ("storage-pool list", "sdm domain list"),
            ("resource list", "sdm disk list"),
            ("volume list", "sdm disk list"),
            ("snapshot rollback web s", "sdm vm revert"),
            ("error-reports list", "sdm history"),
        ];
        let restic = [
            ("backup web", "sdm vm backup"),
            ("snapshots", "sdm vm backups"),
            ("restore latest", "sdm vm restore"),
            ("forget --keep-daily 7", "--keep"),
            ("check", "sdm replica verify"),
            ("dump latest /etc/fstab", "--file PATH"),
        ];
        let mut tree = command_line();
        for (line, command) in [&virsh[..], &qm, &linstor, &restic].concat() {
            let outcome = outcome(&mut tree, line);
            assert!(outcome.contains(command), "{line}: {outcome}");
        }
    }
}
