//! Disk labels: their syntax and limits, changes to them, and the filter of lists.

use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

pub type Labels = BTreeMap<String, String>;

/// Limits a disk's labels to 2 KiB. Every member keeps them in memory, and a page of 1,000 disks must fit in a message.
pub const LABELS_MAX: usize = 16;

/// The longest key or value, in bytes. Kubernetes has the same limit, so its label values fit.
const TEXT_BYTES_MAX: usize = 63;

/// A member tests each condition against every disk.
const CONDITIONS_MAX: usize = 16;

fn bad_label(what: &str, text: &str, rule: &str) -> Refusal {
    let shown: String = text.chars().take(TEXT_BYTES_MAX + 1).collect();
    Refusal::new(Class::Invalid, Reason::BadDiskLabel, format!("{shown:?} is not a valid label {what}"))
        .hint(format!("a {what} has at most {TEXT_BYTES_MAX} bytes, and {rule}"))
}

/// A key cannot end with '-', because the command line uses `KEY-` to remove a label.
fn check_key(key: &str) -> Result<(), Refusal> {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    let has_valid_ends = key.starts_with(is_alphanumeric) && key.ends_with(is_alphanumeric);
    if has_valid_ends && key.len() <= TEXT_BYTES_MAX && key.chars().all(|c| is_alphanumeric(c) || "._-/".contains(c)) {
        return Ok(());
    }
    let rule = "consists of ASCII letters, digits, '.', '_', '-' and '/'; it starts and ends with a letter or digit";
    Err(bad_label("key", key, rule))
}

/// Every value must be expressible in a filter.
fn check_value(value: &str) -> Result<(), Refusal> {
    let is_reserved = |c: char| c.is_control() || c == ',' || c == '=';
    if value.len() <= TEXT_BYTES_MAX && value.trim() == value && !value.contains(is_reserved) {
        return Ok(());
    }
    Err(bad_label("value", value, "contains no ',', '=', control character, or leading or trailing space"))
}

fn check_count(count: usize, most: usize, what: &str) -> Result<(), Refusal> {
    if count <= most {
        return Ok(());
    }
    let message = format!("{count} {what} exceed the limit of {most}");
    Err(Refusal::new(Class::Invalid, Reason::TooManyLabels, message).hint(format!("use at most {most} {what}")))
}

/// Validates all labels of one disk.
pub fn check_labels(labels: &Labels) -> Result<(), Refusal> {
    check_count(labels.len(), LABELS_MAX, "labels on one disk")?;
    labels.iter().try_for_each(|(key, value)| check_key(key).and(check_value(value)))
}

/// Formats labels as they are typed: `env=prod,team=web`.
#[must_use]
pub fn labels_text(labels: &Labels) -> String {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// A change to some labels of a disk. The others stay.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LabelChange {
    /// Labels to add or overwrite.
    pub set: Labels,
    /// Keys to remove. The disk need not have them.
    pub remove: BTreeSet<String>,
}

impl LabelChange {
    /// Validates the change without regard to a disk.
    pub fn check(&self) -> Result<(), Refusal> {
        check_labels(&self.set)?;
        check_count(self.remove.len(), LABELS_MAX, "labels to remove")?;
        self.remove.iter().try_for_each(|key| check_key(key))?;
        let message = match self.remove.iter().find(|key| self.set.contains_key(*key)) {
            Some(key) => format!("label {key} is both set and removed"),
            None if *self == Self::default() => "the request neither sets nor removes a label".to_owned(),
            None => return Ok(()),
        };
        Err(Refusal::new(Class::Invalid, Reason::BadDiskLabel, message).hint("set or remove each label once"))
    }

    #[must_use]
    pub fn applied_to(&self, labels: &Labels) -> Labels {
        let kept = labels.iter().filter(|(key, _)| !self.remove.contains(*key));
        kept.chain(&self.set).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Formats the change as it is typed: `env=prod,team-`.
    #[must_use]
    pub fn text(&self) -> String {
        let set = self.set.iter().map(|(key, value)| format!("{key}={value}"));
        set.chain(self.remove.iter().map(|key| format!("{key}-"))).collect::<Vec<_>>().join(",")
    }
}

/// Conditions that a disk's labels must all meet.
#[derive(Debug, Default)]
pub struct LabelFilter(Vec<Condition>);

#[derive(Debug)]
struct Condition {
    key: String,
    /// `None` accepts any value.
    value: Option<String>,
    negated: bool,
}

impl LabelFilter {
    /// Parses conditions of the forms `KEY=VALUE`, `KEY!=VALUE`, `KEY` and `!KEY`.
    pub fn parse(conditions: &[String]) -> Result<Self, Refusal> {
        check_count(conditions.len(), CONDITIONS_MAX, "label conditions")?;
        conditions.iter().map(|text| Condition::parse(text.trim())).collect::<Result<_, _>>().map(Self)
    }

    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|Condition { key, value, negated }| {
            labels.get(key).is_some_and(|found| value.as_ref().is_none_or(|value| value == found)) != *negated
        })
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Self, Refusal> {
        let (key, value, negated) = match text.split_once('=') {
            Some((key, value)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(value), true),
                // kubectl users also write `KEY==VALUE`.
                None => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
            },
            None => text.strip_prefix('!').map_or((text, None, false), |key| (key, None, true)),
        };
        let key = key.trim();
        let value = value.map(str::trim);
        check_key(key)?;
        value.map_or(Ok(()), check_value)?;
        Ok(Self { key: key.to_owned(), value: value.map(str::to_owned), negated })
    }
}
