//! The text forms of a cluster member.

use super::list::Row;
use crate::output::or_dash;
use sdm_proto::wire::v1;

impl Row for v1::Member {
    const HEADINGS: &'static [&'static str] =
        &["NAME", ">ID", "ADDRESS", "ROLE", "STATE", "+>APPLIED", ">LAG", "VERSION", ">LEVEL", "!ERROR"];

    fn cells(&self) -> Vec<String> {
        let number = |value: u64| if self.reachable { value.to_string() } else { "-".to_owned() };
        vec![
            self.name.clone(),
            self.id.to_string(),
            self.address.clone(),
            if self.witness { format!("{} (witness)", self.role) } else { self.role.clone() },
            or_dash(self.state_text()),
            number(self.applied_index),
            number(self.lag),
            or_dash(&self.version),
            if self.feature_level_max == 0 { "-".to_owned() } else { self.feature_level_max.to_string() },
            self.error.clone(),
        ]
    }
}
