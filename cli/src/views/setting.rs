//! The printed form of a cluster setting.

use super::Fields;
use super::Row;
use sdm_proto::values::Unit;
use sdm_proto::wire::v1;

/// A unit of a later release counts as a plain number.
pub fn unit_of(setting: &v1::Setting) -> Unit {
    Unit::ALL.into_iter().find(|unit| unit.as_str() == setting.unit).unwrap_or(Unit::Count)
}

impl Row for v1::Setting {
    const HEADINGS: &'static [&'static str] = &["KEY", ">VALUE", "+>DEFAULT", "+ALLOWED", "~MEANING"];

    fn cells(&self) -> Vec<String> {
        self.fields().into_iter().map(|(_, value)| value).collect()
    }
}

impl Fields for v1::Setting {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let text = |value| unit_of(self).text(value);
        let allowed =
            if self.read_only { "read-only".to_owned() } else { format!("{} to {}", text(self.min), text(self.max)) };
        vec![
            ("key", self.key.clone()),
            ("value", text(self.value)),
            ("default", text(self.default_value)),
            ("allowed", allowed),
            ("meaning", self.meaning.clone()),
        ]
    }
}
