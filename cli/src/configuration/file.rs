//! Reads a TOML configuration file into values, each with its line.

use super::Key;
use super::Origin;
use super::Section;
use super::Value;
use crate::output::Failure;
use crate::values::nearest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::ffi::OsString;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;
use toml::de::DeTable;
use toml::de::DeValue;

/// A larger file is something else, such as a disk image.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// An error quotes at most this many characters of a line.
const QUOTE_MAX: usize = 80;

pub fn read(path: &Path) -> Result<Vec<Value>, Failure> {
    let text = read_text(path).map_err(|error| {
        let class = if error.kind() == io::ErrorKind::PermissionDenied { Class::Denied } else { Class::Invalid };
        let message = format!("cannot read the configuration file {}: {error}", path.display());
        Refusal::new(class, Reason::BadConfiguration, message)
            .hint("--config or SDM_CONFIG names the file, and --config none runs without one; `sdm init` creates one")
    })?;
    Document { path, text: &text }.values()
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Invalid bytes are replaced, because they do no harm in a comment.
fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("it is larger than 1 MiB"));
    }
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let text = match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => String::from_utf8_lossy(rest).into_owned(),
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

struct Document<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Document<'_> {
    fn values(&self) -> Result<Vec<Value>, Failure> {
        let table = DeTable::parse(self.text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            let line = self.text.lines().nth(self.line_at(offset) - 1).unwrap_or_default();
            let quoted: String = line.trim().chars().take(QUOTE_MAX).collect();
            let hint = match line {
                _ if line.contains('\u{a0}') => "the line has a no-break space, as in text from a web page; retype it",
                _ if line.starts_with("```") => "remove the Markdown code fence",
                _ => "the file is TOML: write each key once, as key = \"value\", with straight quotes",
            };
            self.origin(offset).mistake(format!("{}: {quoted}", error.message()), hint)
        })?;
        let mut values = Vec::new();
        self.read_section(Section::Global, table.get_ref(), &mut values)?;
        Ok(values)
    }

    fn line_at(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
    }

    fn origin(&self, offset: usize) -> Origin {
        Origin::File { path: self.path.to_owned(), line: self.line_at(offset) }
    }

    fn read_section(&self, section: Section, table: &DeTable<'_>, values: &mut Vec<Value>) -> Result<(), Failure> {
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        for (name, value) in entries {
            let origin = self.origin(name.span().start);
            let (name, value): (&str, _) = (name.get_ref(), value.get_ref());
            if let (Section::Global, DeValue::Table(table)) = (section, value) {
                self.read_section(section_named(name, &origin)?, table, values)?;
                continue;
            }
            let qualified = section.qualify(name);
            let key = Key::named(&qualified)
                .ok_or_else(|| origin.mistake(format!("unknown key {qualified}"), Key::suggestion(section, name)))?;
            if let Some(first) = values.iter().find(|value| value.key.name == key.name) {
                return Err(origin.mistake(format!("{} is already set at {}", key.name, first.origin), "remove one"));
            }
            let items = match value {
                DeValue::Array(items) if key.is_list() => items.iter().map(|item| item.get_ref()).collect(),
                single => vec![single],
            };
            let texts: Result<Vec<_>, _> = items.into_iter().map(|item| self.text_of(key, item)).collect();
            let texts = texts.map_err(|problem| origin.mistake(format!("{}: {problem}", key.name), key_help(key)))?;
            values.push(Value::new(key, texts, origin)?);
        }
        Ok(())
    }

    fn text_of(&self, key: &Key, value: &DeValue<'_>) -> Result<OsString, String> {
        let text = match value {
            DeValue::String(text) => text.trim(),
            DeValue::Integer(number) if number.radix() == 10 => number.as_str(),
            DeValue::Float(number) => number.as_str(),
            DeValue::Boolean(is_on) if key.is_switch() => return Ok(is_on.to_string().into()),
            other => {
                let expected = if key.is_switch() { "true or false" } else { "a string" };
                return Err(format!("expected {expected}, found {}", other.type_str()));
            }
        };
        if text.is_empty() {
            return Err("the value is empty".to_owned());
        }
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err("the value is not UTF-8; save the file as UTF-8".to_owned());
        }
        Ok(if key.is_path() { self.resolve(text).into() } else { text.into() })
    }

    /// Paths are relative to the file, so that they do not depend on the working directory.
    fn resolve(&self, text: &str) -> PathBuf {
        match (text.strip_prefix("~/"), std::env::home_dir()) {
            (Some(rest), Some(home)) => home.join(rest),
            _ => self.path.parent().unwrap_or(self.path).join(text),
        }
    }
}

fn section_named(name: &str, origin: &Origin) -> Result<Section, Failure> {
    let sections = [Section::Member, Section::Worker];
    sections.into_iter().find(|section| section.name() == name).ok_or_else(|| {
        let hint = match nearest(name, sections.map(Section::name)) {
            Some(near) => format!("did you mean [{near}]?"),
            None => "the sections are [member] and [worker]".to_owned(),
        };
        origin.mistake(format!("unknown section [{name}]"), hint)
    })
}

fn key_help(key: &Key) -> String {
    key.option.get_help().map(|help| format!("{}: {help}", key.short_name())).unwrap_or_default()
}
