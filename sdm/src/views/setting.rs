//! The printed form of a cluster setting.

use super::Fields;
use super::Row;
use sdm_proto::wire::v1;
use sdm_state::tables::setting_keys::Unit;
use serde::Serialize;

#[derive(Serialize)]
pub struct SettingView {
    pub key: String,
    unit: String,
    value: u64,
    default_value: u64,
    read_only: bool,
    min: u64,
    max: u64,
    meaning: String,
}

impl From<v1::Setting> for SettingView {
    fn from(setting: v1::Setting) -> Self {
        let v1::Setting { key, unit, value, default_value, read_only, min, max, meaning } = setting;
        Self { key, unit, value, default_value, read_only, min, max, meaning }
    }
}

impl SettingView {
    /// A unit of a later release counts as a plain number.
    pub fn unit(&self) -> Unit {
        Unit::ALL.into_iter().find(|unit| unit.as_str() == self.unit).unwrap_or(Unit::Count)
    }
}

impl Row for SettingView {
    const HEADINGS: &'static [&'static str] = &["KEY", ">VALUE", ">DEFAULT", "ALLOWED", "MEANING"];

    fn cells(&self) -> Vec<String> {
        self.fields().into_iter().map(|(_, value)| value).collect()
    }
}

impl Fields for SettingView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let text = |value| self.unit().text(value);
        let allowed = match self.read_only {
            true => "read-only".to_owned(),
            false => format!("{} to {}", text(self.min), text(self.max)),
        };
        vec![
            ("key", self.key.clone()),
            ("value", text(self.value)),
            ("default", text(self.default_value)),
            ("allowed", allowed),
            ("meaning", self.meaning.clone()),
        ]
    }
}
