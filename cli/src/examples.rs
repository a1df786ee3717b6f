//! Adds an example to the help of every command that does not define its own.

use clap::Command;

/// Each entry is `command|arguments`.
const EXAMPLES: &[&str] = &[
    "init|--advertise 10.0.0.1",
    "join|TOKEN",
    "serve|--config /etc/sdm/sdm.toml --only worker",
    "config check|--config /etc/sdm/sdm.toml",
    "config show|",
    "host prepare|--local-domain /srv/fast",
    "host check|--sanlock",
    "coordinator|--name a --listen 10.0.0.1:7400 --data-dir /var/lib/sdm/member --secret-file /etc/sdm/secret \
        --bootstrap",
    "worker|--name kvm1 --listen 10.0.0.11:7500 --data-dir /var/lib/sdm/worker --coordinators \
        10.0.0.1:7400,10.0.0.2:7400",
    "worker list|--wait 3",
    "worker show|kvm1",
    "worker drain|kvm1 --reason \"memory upgrade\"",
    "worker undrain|kvm1",
    "worker limit|kvm1 200M",
    "worker remove|kvm1",
    "demo|--size 256MiB",
    "status|--check",
    "member list|",
    "member add|d --address 10.0.0.4:7400",
    "member promote|d",
    "member remove|c",
    "member replace|c --with d",
    "member transfer-leader|--to b",
    "settings list|",
    "settings get|retention",
    "settings set|retention 7d",
    "settings reset|retention",
    "cert ca|./ca",
    "cert issue|ann --role operator --dir ./ann",
    "cert list|--all",
    "cert renew|--tls-dir ./ann",
    "cert revoke|operator/ann --reason \"laptop lost\"",
    "cert token create|--role worker --ttl 30m",
    "cert token list|",
    "cert token revoke|3f9c21d07a5e",
    "cert enroll|TOKEN --name kvm4 --host 10.0.0.14 --dir ./kvm4",
    "domain repair|san1",
    "domain reduce|san1 --device /dev/disk/by-id/dm-uuid-mpath-36001405e5f6a7b8",
    "domain accept|san1 --device /dev/disk/by-id/dm-uuid-mpath-36001405c3d4e5f6 --dry-run",
    "domain discard|san1",
    "domain extend|san1 --device /dev/disk/by-id/dm-uuid-mpath-36001405e5f6a7b8",
    "domain set|nfs1 --retention 7d",
    "domain limit|nfs1 100M",
    "domain sanlock enable|nfs1",
    "domain sanlock disable|nfs1",
    "domain activate|nfs1",
    "domain detach|nfs1",
    "domain delete|nfs1",
    "domain forget|nfs1 --reason \"array destroyed\" --confirm nfs1",
    "domain check|nfs1",
    "domain list|",
    "domain show|nfs1",
    "disk detach|web-01 --host kvm1",
    "disk attachments|--host kvm1",
    "disk list|--domain nfs1 --label env=prod",
    "disk show|web-01",
    "replica list|",
    "replica show|web",
    "replica hold|web 2026-12-24-020000",
    "replica unhold|web 2026-12-24-020000",
    "replica verify|web",
    "replica promote|web",
    "replica delete|web",
    "disk tree|web-01",
    "disk xml|web-01 --device vdb",
    "vm list|--host kvm1",
    "vm show|web",
    "vm define|web.xml",
    "vm undefine|web",
    "vm xml|web",
    "vm rename|web shop",
    "vm delete|web --keep web-data",
    "vm acknowledge|web",
    "vm import|web.ova --domain nfs1",
    "vm export|web web.ova --snapshot nightly",
    "vm snapshots|web",
    "vm delete-snapshot|web before-upgrade",
    "vm revert|web before-upgrade --stop",
    "vm move|web --to nfs2",
    "vm migrate|web --to kvm2",
    "vm resume|web",
    "vm reboot|web",
    "vm console|web",
    "vm insert|web debian-iso",
    "vm eject|web --persistent",
    "vm stop|web",
    "vm attach|web web-data",
    "vm detach|web web-data",
    "vm snapshot|web before-upgrade",
    "snapshot list|web-01",
    "snapshot show|web-01 before-upgrade",
    "template list|",
    "template show|debian-12",
    "volume show|6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11",
    "volume set-illegal|VOLUME --reason \"bad blocks on the array\"",
    "volume set-legal|VOLUME --reason \"the data was checked\"",
    "lock list|",
    "lock explain|disk/web-01",
    "lock release|812 --session 41/41",
    "lock break|812 --reason \"hung script\"",
    "lock acquire|backup --wait 5m -- ./backup.sh",
    "txn list|--object web-01 --kind disk-delete --since 2026-11-01",
    "txn log|--object disk/web-01 --since 2h -o jsonl",
    "txn watch|6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11",
    "txn retry|6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11",
    "txn show|6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11",
    "txn abort|6f1c2a0e-8f0b-5c53-9d0e-0d6a2d0f7a11 --reason \"wrong disk\"",
    "job list|",
    "job show|812",
    "job watch|web-01",
    "job pause|812 --reason \"office hours\"",
    "job resume|812",
    "job limit|812 50M",
    "job cancel|812",
    "gc status|",
    "gc list|--domain nfs1",
    "gc show|1-812-0",
    "gc plan|--domain nfs1",
    "gc show-plan|812",
    "gc apply|812",
    "gc run|--dry-run",
    "gc audit|nfs1",
    "gc hold|1-812-0 --reason \"may be needed\"",
    "gc unhold|1-812-0",
    "gc trash list|",
    "gc trash show|1-812-0",
    "gc trash restore|1-812-0 --name web-01",
    "gc trash purge|1-812-0",
    "events|--since 812 --follow",
    "explain|disk/web-01",
    "backup create|/backup/sdm.backup",
    "backup list|",
    "backup verify|/backup/sdm.backup",
    "backup restore|/backup/sdm.backup --data-dir /var/lib/sdm/member --name a --advertise 10.0.0.1:7400",
    "backup reconcile|--dry-run",
    "offline dump|/var/lib/sdm/member --from 800 --to 812",
    "offline verify|/var/lib/sdm/member",
    "offline replay|/var/lib/sdm/member --to 812 --dump disks",
    "offline disks|--device /dev/mapper/san1",
    "offline recover|--device /dev/mapper/san1 --to /mnt/rescue --disk web-01",
    "bench locks|--clients 16 --seconds 5",
    "bench txns|--clients 8 --seconds 5",
    "bench disks|--domain nfs1 --clients 16 --seconds 5",
    "bench fill|--data-dir /tmp/large --volumes 100000",
    "hook|web-01 prepare begin -",
    "mapper|",
    "request-id|",
    "generate man|/usr/local/share/man/man1",
    "generate descriptors|sdm.binpb",
    "version|",
    "exit-codes|",
];

/// Adds the entries of `EXAMPLES` to the command tree.
#[must_use]
pub fn with_examples(tree: Command) -> Command {
    let tree = EXAMPLES.iter().fold(tree, |tree, example| {
        let (path, arguments) = example.split_once('|').unwrap_or((example, ""));
        let words: Vec<&str> = path.split(' ').collect();
        let line = format!("Example: sdm {path} {arguments}");
        add_example(tree, &words, line.trim_end())
    });
    with_help_last(tree)
}

/// `mut_subcommand` moves a subcommand to the end of the list that an error prints.
fn with_help_last(command: Command) -> Command {
    let command = command.mut_subcommands(with_help_last);
    match command.find_subcommand("help") {
        Some(_) => command.mut_subcommand("help", |help| help),
        None => command,
    }
}

fn add_example(command: Command, words: &[&str], line: &str) -> Command {
    match words {
        [first, rest @ ..] if command.find_subcommand(first).is_some() => {
            command.mut_subcommand(first, |command| add_example(command, rest, line))
        }
        // Unknown commands are skipped; a test checks that there are none.
        [_, ..] => command,
        [] => {
            let text = match command.get_after_help() {
                Some(own) if own.to_string().contains("Example") => return command,
                Some(own) => format!("{own}\n\n{line}"),
                None => line.to_owned(),
            };
            command.after_help(text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use crate::cli::command_line;
    use clap::Parser;

    /// Parses a command line, treating double quotes as a shell does.
    fn parses(line: &str) -> Result<(), clap::Error> {
        let (mut words, mut quoted) = (vec![String::new()], false);
        for character in line.chars() {
            match character {
                '"' => quoted = !quoted,
                ' ' if !quoted => words.push(String::new()),
                other => words.last_mut().unwrap().push(other),
            }
        }
        words.retain(|word| !word.is_empty());
        Cli::try_parse_from(words).map(drop)
    }

    #[test]
    fn every_example_parses() {
        for example in EXAMPLES {
            let line = format!("sdm {}", example.replacen('|', " ", 1));
            if let Err(error) = parses(line.trim_end()) {
                panic!("{line}: {error}");
            }
        }
    }

    fn find_missing_examples(command: &Command, path: &str, found: &mut Vec<String>) {
        let visible = || command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
        let path = format!("{path} {}", command.get_name());
        let is_leaf = visible().next().is_none();
        let example = command.get_after_help().is_some_and(|text| text.to_string().contains("Example"));
        if is_leaf && !example {
            found.push(path.clone());
        }
        for sub in visible() {
            find_missing_examples(sub, &path, found);
        }
    }

    #[test]
    fn every_command_has_an_example_in_its_help() {
        let mut found = Vec::new();
        find_missing_examples(&command_line(), "", &mut found);
        assert!(found.is_empty(), "without an example: {found:?}");
    }
}
