//! Rewrites errors about options as errors about the keys that gave them, with the file and line.

use super::Configuration;
use super::KEYS;
use super::Origin;
use super::Section;
use super::Value;
use super::lists;
use super::places;
use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;

impl Configuration {
    /// Refuses a section that lacks a required key.
    pub fn require_keys(&self, section: Section) -> Result<(), Failure> {
        let required = KEYS.iter().filter(|key| key.section == section && key.option.is_required_set());
        let missing: Vec<&str> = required.filter(|key| self.get(&key.name).is_none()).map(|key| &*key.name).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let place = match self.values_of(section).find(|value| matches!(value.origin, Origin::File { .. })) {
            Some(first) => format!("{}: ", first.origin),
            None => self.file.as_ref().map(|path| format!("{}: ", path.display())).unwrap_or_default(),
        };
        let message = format!("{place}[{}] lacks a required key: {}", section.name(), missing.join(", "));
        let hint = format!("`sdm {} --help` describes the keys as options", section.command());
        Err(Refusal::new(Class::Invalid, Reason::BadConfiguration, message).hint(hint).into())
    }

    /// Reports an argument that the command-line parser rejected.
    pub fn rejected(&self, section: Section, error: &clap::Error) -> Failure {
        let text = error.render().to_string();
        let lines: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        let message = lines.join(" ").replacen("error: ", "", 1);
        self.locate(section, Failure::new(Class::Invalid, Reason::BadConfiguration, message))
    }

    /// If the file's endpoints do not respond, says how to use other members. `--endpoints` alone would not work,
    /// because the default file's identity applies only to the members that it lists.
    pub fn with_endpoints_hint(&self, mut failure: Failure) -> Failure {
        let refusal = &mut failure.refusal;
        let is_unconfigured = self.file.is_none() && self.get("endpoints").is_none();
        if is_unconfigured
            && refusal.reason == Reason::Unreachable
            && let Some(file) = places::skipped_system_file()
        {
            let advice =
                format!("for this host's cluster, use sudo, because only root's commands read {}", file.display());
            refusal.hint = format!("{advice}; otherwise {}", refusal.hint).into();
        }
        let is_listed = refusal.blockers.iter().any(|one| one.kind == "endpoint" && lists(&self.values, &one.id));
        if !is_listed {
            return failure;
        }
        let origin = self.values.iter().find(|value| value.key.name == "endpoints").map(|value| &value.origin);
        let Some(origin @ Origin::File { path, .. }) = origin else { return failure };
        let advice = format!(
            "start a listed member, add the other members to `endpoints` at {origin}, or pass --config {} --endpoints ADDR",
            shell_word(&path.to_string_lossy())
        );
        match refusal.reason.parse() {
            Ok(Reason::Unreachable) => refusal.hint = advice.into(),
            Ok(Reason::TimedOut) => refusal.hint = format!("{advice}; then {}", refusal.hint).into(),
            _ => {}
        }
        failure
    }

    /// Adds the origin of the value that an error is about, and names keys instead of options.
    pub fn locate(&self, section: Section, mut failure: Failure) -> Failure {
        let mut message = failure.refusal.message.to_string();
        let values = self.effective(section);
        // Errors name the option, or else repeat its path or address.
        let by_flag = values.iter().filter_map(|value| Some((find_word(&message, &value.key.flag())?, *value)));
        let is_distinct = |value: &&Value| value.text().contains(['/', ':']);
        let by_text = values.iter().copied().filter(is_distinct).filter(|value| message.contains(&value.text()));
        let culprit = match by_flag.min_by_key(|(at, _)| *at) {
            Some((_, value)) => Some(value),
            None => by_text.max_by_key(|value| (value.text().len(), value.key.section == section)),
        };
        let is_news = |value: &&Value| match value.origin {
            Origin::File { .. } => true,
            Origin::Variable(_) | Origin::Flag => value.key.section != Section::Global,
            Origin::Default => false,
        };
        if let Some(Value { key, origin, .. }) = culprit.filter(is_news) {
            let rest = message.strip_prefix(&key.flag()).map_or(&*message, |rest| rest.trim_start_matches([':', ' ']));
            message = format!("{origin}: {}: {rest}", key.name);
        }
        if section != Section::Global {
            message = with_keys(section, &message);
            failure.refusal.hint = with_keys(section, failure.refusal.hint.as_str()).into();
        }
        failure.refusal.message = message.into();
        failure
    }
}

/// Finds an option's name, but not as the start of a longer one.
fn find_word(text: &str, flag: &str) -> Option<usize> {
    let continues = |at: usize| text[at + flag.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '-');
    text.match_indices(flag).map(|(at, _)| at).find(|at| !continues(*at))
}

/// Replaces the section's options by its keys, except in commands.
fn with_keys(section: Section, text: &str) -> String {
    let replace = |part: &str| {
        let mut part = part.to_owned();
        let is_command = part.starts_with("sdm ") || part.contains(": sdm ");
        for key in KEYS.iter().filter(|key| key.section == section && key.name != "member.bootstrap" && !is_command) {
            while let Some(at) = find_word(&part, &key.flag()) {
                part.replace_range(at..at + key.flag().len(), &key.name);
            }
        }
        part.replace(&format!("pass {}.", section.name()), &format!("set {}.", section.name()))
    };
    text.split('`').map(replace).collect::<Vec<_>>().join("`")
}
