//! The keys of the configuration file. They are derived from the command-line options, so a new option is also a key.

use crate::commands::server::args::CoordinatorCommand;
use crate::commands::worker::WorkerCommand;
use crate::options::GlobalOptions;
use crate::values::nearest;
use clap::Arg;
use clap::ArgAction;
use clap::Args;
use clap::Command;
use clap::ValueHint;
use std::sync::LazyLock;

/// A part of the configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Section {
    #[value(skip)]
    Global,
    Member,
    Worker,
}

impl Section {
    /// The name of its table in the file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Global => "",
            Self::Member => "member",
            Self::Worker => "worker",
        }
    }

    /// The subcommand whose options are the section's keys.
    pub fn command(self) -> &'static str {
        if self == Self::Member { "coordinator" } else { self.name() }
    }

    /// Prefixes a key's name with the section.
    pub fn qualify(self, name: &str) -> String {
        if self == Self::Global { name.to_owned() } else { format!("{}.{name}", self.name()) }
    }
}

#[derive(Debug)]
pub struct Key {
    pub section: Section,
    /// Such as `member.data_dir`.
    pub name: String,
    pub option: Arg,
}

/// A member, a worker and the commands each have their own identity, so the sections repeat this global option.
const PER_PROCESS: &str = "tls-dir";

/// Options that must be chosen for each command.
const PER_COMMAND: [&str; 2] = ["config", "stale"];

pub static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let root = GlobalOptions::augment_args(Command::new("sdm"));
    let mut keys = Vec::new();
    for section in [Section::Global, Section::Member, Section::Worker] {
        let own = match section {
            Section::Global => Command::new("sdm"),
            Section::Member => CoordinatorCommand::augment_args(Command::new("coordinator")),
            Section::Worker => WorkerCommand::augment_args(Command::new("worker")),
        };
        let is_wanted = |option: &&Arg| section == Section::Global || option.get_long() == Some(PER_PROCESS);
        for option in own.get_arguments().chain(root.get_arguments().filter(is_wanted)) {
            if let Some(long) = option.get_long().filter(|long| !PER_COMMAND.contains(long) && !option.is_hide_set()) {
                keys.push(Key { section, name: section.qualify(&long.replace('-', "_")), option: option.clone() });
            }
        }
    }
    keys
});

impl Key {
    /// Looks up a key. Dashes count as underscores, so that the spelling of the option also works.
    pub fn named(name: &str) -> Option<&'static Self> {
        let name = name.replace('-', "_");
        KEYS.iter().find(|key| key.name == name)
    }

    /// Says what to write instead of an unknown key.
    pub fn suggestion(section: Section, name: &str) -> String {
        let name = name.replace('-', "_");
        let own = || KEYS.iter().filter(|key| key.section == section).map(Self::short_name);
        let homes: Vec<String> = KEYS
            .iter()
            .filter(|key| key.short_name() == name)
            .map(|key| match key.section {
                Section::Global => "before the first section".to_owned(),
                home => format!("in [{}]", home.name()),
            })
            .collect();
        if !homes.is_empty() {
            return format!("{name} belongs {}", homes.join(" or "));
        }
        match nearest(&name, own()) {
            Some(near) => format!("did you mean {}?", section.qualify(near)),
            None => format!("the keys here are {}", own().collect::<Vec<_>>().join(", ")),
        }
    }

    /// The name without the section.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or_default()
    }

    /// Such as `--data-dir`.
    pub fn flag(&self) -> String {
        format!("--{}", self.option.get_long().unwrap_or_default())
    }

    /// Such as `SDM_MEMBER_DATA_DIR`.
    pub fn variable(&self) -> String {
        format!("SDM_{}", self.name.replace('.', "_").to_ascii_uppercase())
    }

    /// The option's default. Most options state it only in their help, sometimes in words.
    pub fn default_text(&self) -> Option<String> {
        if self.is_switch() {
            return Some("false".to_owned());
        }
        let declared = self.option.get_default_values().first().map(|value| value.to_string_lossy().into_owned());
        let help = self.option.get_long_help().or(self.option.get_help())?.to_string();
        declared.or_else(|| Some(help.rsplit_once("[default: ")?.1.strip_suffix(']')?.to_owned()))
    }

    pub fn is_switch(&self) -> bool {
        !self.option.get_action().takes_values()
    }

    pub fn is_list(&self) -> bool {
        matches!(self.option.get_action(), ArgAction::Append)
    }

    pub fn is_path(&self) -> bool {
        matches!(self.option.get_value_hint(), ValueHint::AnyPath | ValueHint::DirPath | ValueHint::FilePath)
    }
}
