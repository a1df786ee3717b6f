//! The configuration: values from flags, the environment and a TOML file, in that order of precedence. The values become
//! command-line arguments, so the options' own parsers validate them.
//!
//! - `keys`, `value`: the keys, which are derived from the options; a value and its origin.
//! - `file`, `places`: the file's syntax and its default path.
//! - `diagnosis`: names the file, line and key in an error.

mod diagnosis;
mod file;
mod keys;
pub mod places;
mod value;

pub use keys::KEYS;
pub use keys::Key;
pub use keys::Section;
pub use value::Origin;
pub use value::Value;

use crate::output::Failure;
use crate::values::parse_addresses;
use clap::ArgMatches;
use clap::parser::ValueSource;
use sdm_host_io::known_members;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Backport;
use std::ffi::OsString;
use std::path::Path;
use std::path::PathBuf;

/// The value of `--config` that means no file.
pub const NO_FILE: &str = "none";

/// These commands need no cluster or create the file, so a mistake in the file must not stop them.
const WITHOUT_FILE: [&str; 8] = ["completions", "demo", "exit-codes", "generate", "init", "join", "offline", "version"];

// Overrides for the keys of `[member]` and `[worker]`.
#[derive(clap::Args, Debug)]
pub struct Overrides {
    /// Override a key, such as member.listen=10.0.0.1:7400; an empty value unsets it. Variables such as
    /// SDM_MEMBER_LISTEN also override the file
    #[arg(long = "set", value_name = "KEY=VALUE")]
    assignments: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Configuration {
    /// The file that was read.
    pub file: Option<PathBuf>,
    /// A later value overrides an earlier one.
    values: Vec<Value>,
}

impl Configuration {
    /// Reads the file that applies to this command line, and adds the global options that override it.
    pub fn load(matches: &ArgMatches) -> Result<Self, Failure> {
        let Some((command, options)) = matches.subcommand() else { return Ok(Self::default()) };
        let is_process = command == "coordinator" || (command == "worker" && options.subcommand().is_none());
        if is_process && matches.value_source("config") == Some(ValueSource::CommandLine) {
            let message = format!("`sdm {command}` takes only flags, and reads no configuration file");
            let hint = "run `sdm serve --only member` or `sdm serve --only worker` with this --config";
            return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint(hint).into());
        }
        if is_process || WITHOUT_FILE.contains(&command) {
            return Ok(Self::default());
        }
        let named = matches.get_one::<PathBuf>("config");
        let file = match named {
            Some(path) if path == Path::new(NO_FILE) => None,
            Some(path) => Some(std::path::absolute(path).unwrap_or_else(|_| path.clone())),
            None => places::default_file().filter(|path| path.symlink_metadata().is_ok()),
        };
        let is_client = !matches!(command, "serve" | "config");
        if is_client && file.is_none() {
            return Ok(Self::default());
        }
        let mut values = file.as_deref().map_or(Ok(Vec::new()), file::read);
        // The default file describes one cluster. Its identity and options must not apply to another.
        let uses_default_file = is_client && named.is_none();
        if uses_default_file
            && let Some(mut given) = matches.get_many::<String>("endpoints")
            && !given.all(|one| values.as_ref().is_ok_and(|all| lists(all, one)))
        {
            return Ok(Self::default());
        }
        if let Ok(values) = &mut values {
            values.extend(KEYS.iter().filter_map(|key| given_value(key, matches)));
        }
        Ok(Self { file, values: values? })
    }

    /// Adds the environment variables and flags that override `[member]` and `[worker]`.
    pub fn with(mut self, overrides: &Overrides) -> Result<Self, Failure> {
        for key in KEYS.iter().filter(|key| key.section != Section::Global) {
            if let Some(text) = std::env::var_os(key.variable()).filter(|text| !text.is_empty()) {
                self.values.push(Value::new(key, vec![text], Origin::Variable(key.variable()))?);
            }
        }
        overrides.assignments.iter().try_for_each(|assignment| self.assign(assignment))?;
        Ok(self)
    }

    /// Applies one `--set KEY=VALUE`.
    pub fn assign(&mut self, assignment: &str) -> Result<(), Failure> {
        let example = "use --set member.KEY=VALUE or --set worker.KEY=VALUE; `sdm config show` lists the keys";
        let Some((name, text)) = assignment.split_once('=') else {
            return Err(Origin::Flag.mistake(format!("--set {assignment} has no value"), example));
        };
        let Some(key) = Key::named(name.trim()).filter(|key| key.section != Section::Global) else {
            let hint = match name.split_once('.') {
                Some(("member", name)) => Key::suggestion(Section::Member, name),
                Some(("worker", name)) => Key::suggestion(Section::Worker, name),
                _ => example.to_owned(),
            };
            return Err(Origin::Flag.mistake(format!("--set: unknown key {name}"), hint));
        };
        let texts = if text.is_empty() { Vec::new() } else { vec![text.into()] };
        self.values.push(Value::new(key, texts, Origin::Flag)?);
        Ok(())
    }

    /// Adds a value that every other value overrides.
    pub fn set_default(&mut self, name: &str, text: impl Into<OsString>) {
        if let Some(key) = Key::named(name) {
            self.values.insert(0, Value { key, texts: vec![text.into()], origin: Origin::Default });
        }
    }

    /// The value of a key, unless it is unset.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.values.iter().rfind(|value| value.key.name == name).filter(|value| !value.texts.is_empty())
    }

    /// The value of `worker.qemu_backports`. The worker itself refuses an invalid entry.
    pub fn qemu_backports(&self) -> Vec<Backport> {
        let text = self.get("worker.qemu_backports").map(Value::text).unwrap_or_default();
        text.split(',').filter_map(|entry| entry.parse().ok()).collect()
    }

    /// The members that this host's worker knows, unless a flag or a variable names the endpoints.
    pub fn known_members(&self) -> Vec<String> {
        let is_of_file = self.get("endpoints").is_some_and(|value| matches!(value.origin, Origin::File { .. }));
        let data_dir = self.get("worker.data_dir").filter(|_| is_of_file);
        data_dir.map(|directory| known_members::read(directory.text().as_ref())).unwrap_or_default()
    }

    fn values_of(&self, section: Section) -> impl Iterator<Item = &Value> {
        KEYS.iter().filter(move |key| key.section == section).filter_map(|key| self.get(&key.name))
    }

    /// Whether no value comes from a file, as after a failed copy.
    pub fn is_file_empty(&self) -> bool {
        !self.values.iter().any(|value| matches!(value.origin, Origin::File { .. }))
    }

    /// Whether any key of the section has a value.
    pub fn has(&self, section: Section) -> bool {
        self.values_of(section).next().is_some()
    }

    /// The values that apply to a section's process. Its own key overrides a global one, unless only that is a flag.
    fn effective(&self, section: Section) -> Vec<&Value> {
        let mut values: Vec<&Value> = self.values_of(section).collect();
        for global in self.values_of(Section::Global) {
            match values.iter_mut().find(|own| own.key.short_name() == global.key.name) {
                Some(own) if global.origin == Origin::Flag && own.origin != Origin::Flag => *own = global,
                Some(_) => {}
                None => values.push(global),
            }
        }
        values
    }

    /// The global options that the file adds to a command line.
    pub fn global_arguments(&self) -> Vec<OsString> {
        let of_file = self.values_of(Section::Global).filter(|value| matches!(value.origin, Origin::File { .. }));
        of_file.flat_map(Value::arguments).collect()
    }

    /// The command line of a section's process.
    pub fn command_line(&self, section: Section) -> Vec<OsString> {
        let options = self.effective(section).into_iter().flat_map(Value::arguments);
        ["sdm".into(), section.command().into()].into_iter().chain(options).collect()
    }
}

/// Whether the file's `endpoints` include the addresses in this text.
fn lists(values: &[Value], text: &str) -> bool {
    let parse = |text: String| parse_addresses("--endpoints", &[text]).unwrap_or_default();
    let listed = values.iter().find(|value| value.key.name == "endpoints").map(Value::text).map(parse);
    let given = parse(text.to_owned());
    listed.is_some_and(|listed| !given.is_empty() && given.iter().all(|address| listed.contains(address)))
}

/// The value of a global option that a flag or a variable gave.
fn given_value(key: &'static Key, matches: &ArgMatches) -> Option<Value> {
    let id = (key.section == Section::Global).then(|| key.option.get_id().as_str())?;
    let origin = match matches.value_source(id)? {
        ValueSource::CommandLine => Origin::Flag,
        ValueSource::EnvVariable => Origin::Variable(key.option.get_env()?.to_string_lossy().into_owned()),
        _ => return None,
    };
    Some(Value { key, texts: matches.get_raw(id)?.map(OsString::from).collect(), origin })
}
