//! Parses and formats LVM's text: nested sections of names with numbers, strings and lists.

use serde_json::Map;
use serde_json::Value;

pub(super) type Section = Map<String, Value>;

/// A segment of a logical volume is at depth 4.
const DEPTH_MAX: usize = 8;

/// `None` if the text is malformed.
pub(super) fn parse(text: &str) -> Option<Section> {
    Parser(text.trim_end_matches('\0')).section(0)
}

/// The rest of the text.
struct Parser<'t>(&'t str);

impl<'t> Parser<'t> {
    fn skip_blanks(&mut self) {
        self.0 = self.0.trim_start();
        while self.0.starts_with('#') {
            self.0 = self.0.split_once('\n').map_or("", |(_, rest)| rest.trim_start());
        }
    }

    /// Consumes `sign` if it comes next, and returns whether it did.
    fn take(&mut self, sign: char) -> bool {
        self.skip_blanks();
        let Some(rest) = self.0.strip_prefix(sign) else { return false };
        self.0 = rest;
        true
    }

    fn word(&mut self) -> Option<&'t str> {
        let end = self.0.find(|c: char| c.is_whitespace() || "={}[],\"#".contains(c)).unwrap_or(self.0.len());
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        if word.is_empty() { None } else { Some(word) }
    }

    fn section(&mut self, depth: usize) -> Option<Section> {
        let mut section = Section::new();
        while !self.take('}') {
            if self.0.is_empty() {
                return (depth == 0).then_some(section);
            }
            let name = self.word()?;
            let value = if self.take('=') {
                if self.take('[') { self.list()? } else { self.scalar()? }
            } else if depth < DEPTH_MAX && self.take('{') {
                Value::from(self.section(depth + 1)?)
            } else {
                return None;
            };
            section.insert(name.to_owned(), value);
        }
        (depth > 0).then_some(section)
    }

    fn list(&mut self) -> Option<Value> {
        let mut items = Vec::new();
        while !self.take(']') {
            items.push(self.scalar()?);
            self.take(',');
        }
        Some(items.into())
    }

    fn scalar(&mut self) -> Option<Value> {
        if !self.take('"') {
            return self.word()?.parse::<i64>().ok().map(Value::from);
        }
        let mut string = String::new();
        let mut chars = self.0.chars();
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => string.push(chars.next()?),
                other => string.push(other),
            }
        }
        self.0 = chars.as_str();
        Some(string.into())
    }
}

pub(super) fn format(section: &Section) -> String {
    let mut entries: Vec<_> = section.iter().collect();
    // LVM refuses a logical volume whose segments are out of order, so `segment10` must follow `segment9`.
    entries.sort_by_key(|(name, _)| stem_and_number(name));
    let mut text = String::new();
    for (name, value) in entries {
        match value {
            Value::Object(section) => text += &format!("{name} {{\n{}}}\n", format(section)),
            value => text += &format!("{name} = {}\n", format_value(value)),
        }
    }
    text
}

/// Splits a name before the digits at its end.
fn stem_and_number(name: &str) -> (&str, Option<u64>) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem, name[stem.len()..].parse().ok())
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(format_value).collect::<Vec<_>>().join(", ")),
        Value::String(string) => format!("\"{}\"", string.replace('\\', "\\\\").replace('"', "\\\"")),
        number => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str =
        "vg { # a comment\n id = \"a \\\"#b\\\\\" pv0 { stripes = [\n\"pv0\", 12 ] flags = [] } }\nversion = 1\n\0";

    #[test]
    fn a_formatted_text_has_the_same_values() {
        let parsed = parse(TEXT).unwrap();
        let expected =
            serde_json::json!({"vg": {"id": "a \"#b\\", "pv0": {"stripes": ["pv0", 12], "flags": []}}, "version": 1});
        assert_eq!(Value::from(parsed.clone()), expected);
        assert_eq!(parse(&format(&parsed)), Some(parsed));
    }

    #[test]
    fn segments_are_written_in_the_order_of_their_numbers() {
        let text: String = (1..=101).map(|number| format!("segment{number} {{\n}}\n")).collect();
        assert_eq!(format(&parse(&text).unwrap()), text);
    }

    #[test]
    fn a_cut_or_too_deep_text_is_malformed() {
        for end in 1..TEXT.rfind('}').unwrap() {
            assert_eq!(parse(&TEXT[..end]), None, "{end}");
        }
        assert_eq!(parse(&("a {".repeat(100_000) + &"}".repeat(100_000))), None);
    }
}
