//! The label arguments of commands. Each first checks the feature level, because an older member would ignore them.

use super::feature_level::require_level;
use crate::context::Context;
use crate::output::Failure;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelChange;
use sdm_proto::values::labels::LabelFilter;
use std::collections::HashMap;

// The option of commands that create a disk.
#[derive(clap::Args, Debug, Default)]
pub struct NewLabels {
    /// Label the new disk; repeat the option or separate labels with commas
    #[arg(long = "label", value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Vec<String>,
}

impl NewLabels {
    pub async fn resolve(&self, context: &Context) -> Result<HashMap<String, String>, Failure> {
        if self.labels.is_empty() {
            return Ok(HashMap::new());
        }
        let change = parse_change(&self.labels, false)?;
        require_labels(context).await?;
        Ok(change.set.into_iter().collect())
    }
}

// The option of lists.
#[derive(clap::Args, Debug)]
pub struct LabelConditions {
    /// Filter by label: KEY=VALUE, KEY!=VALUE, KEY or !KEY. Repeat the option or separate conditions with commas; all
    /// must hold
    #[arg(long = "label", short = 'l', value_name = "CONDITION", value_delimiter = ',')]
    conditions: Vec<String>,
}

impl LabelConditions {
    pub async fn resolve(self, context: &Context) -> Result<Vec<String>, Failure> {
        if !self.conditions.is_empty() {
            LabelFilter::parse(&self.conditions)?;
            require_labels(context).await?;
        }
        Ok(self.conditions)
    }
}

pub async fn require_labels(context: &Context) -> Result<(), Failure> {
    require_level(context, "disk labels", LEVEL_8).await
}

/// Parses words of the form `KEY=VALUE`, and `KEY-` if `may_remove` is set.
pub fn parse_change(words: &[String], may_remove: bool) -> Result<LabelChange, Refusal> {
    let hint = if may_remove { "write KEY=VALUE to set a label, or KEY- to remove one" } else { "write KEY=VALUE" };
    let refusal = |message: String| Refusal::new(Class::Invalid, Reason::BadDiskLabel, message);
    let mut change = LabelChange::default();
    for word in words.iter().map(|word| word.trim()) {
        if let Some((key, value)) = word.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            if change.set.insert(key.to_owned(), value.to_owned()).is_some_and(|earlier| earlier != value) {
                return Err(refusal(format!("label {key:?} is given with two values")).hint("give each key one value"));
            }
        } else if may_remove && let Some(key) = word.strip_suffix('-') {
            change.remove.insert(key.to_owned());
        } else {
            return Err(
                refusal(format!("label {word:?} has no value")).hint(format!("{hint}; a comma separates labels"))
            );
        }
    }
    change.check()?;
    Ok(change)
}
