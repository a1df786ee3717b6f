//! The properties of an appliance, and the OVF environment in which the guest reads them. Values can be passwords, so no
//! message has one.

use super::element::Element;
use super::element::parse_flag;
use super::options::check_choice;
use super::options::quoted_list;
use super::system::System;
use crate::transfer::import::invalid_package;
use quick_xml::escape::escape;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::collections::BTreeMap;

const NAMESPACE: &str = "http://schemas.dmtf.org/ovf/environment/1";

/// References can repeat a long value many times.
const ENVIRONMENT_BYTES_MAX: usize = 4 << 20;

pub struct Properties<'a> {
    /// By the full key, `CLASS.KEY.INSTANCE`.
    values: BTreeMap<String, &'a str>,
    configurable: BTreeMap<String, Element<'a>>,
}

impl<'a> Properties<'a> {
    pub fn read(system: &System<'a>, notes: &mut Vec<String>) -> Result<Self, Refusal> {
        let mut properties = Self { values: BTreeMap::new(), configurable: BTreeMap::new() };
        for section in system.element.root().all("ProductSection") {
            for property in section.children().filter(|child| child.name() == "Property") {
                properties.add(system, section, property);
            }
        }
        let keys: Vec<&str> = properties.configurable.keys().map(String::as_str).collect();
        for (key, value) in &system.options.property {
            check_choice("--property", "configurable property", key, &keys)?;
            let property = properties.configurable[key];
            let kind = property.peek("type").unwrap_or("string");
            if !has_type(value, kind) {
                let message = format!("--property: the value of {} is not of the type {}", quoted(key), quoted(kind));
                return Err(Refusal::new(Class::Invalid, Reason::Usage, message));
            }
            if let Some(rule) = property.peek("qualifiers") {
                notes.push(format!("the value of {} is not checked against {}", quoted(key), quoted(rule)));
            }
            properties.values.insert(key.clone(), value);
        }
        Ok(properties)
    }

    fn add(&mut self, system: &System<'a>, section: Element<'a>, property: Element<'a>) {
        let Some(key) = property.attribute("key") else { return };
        let parts = [section.attribute("class"), Some(key), section.attribute("instance")];
        let key = parts.into_iter().flatten().collect::<Vec<_>>().join(".");
        // These are for the dialog that asks for a value.
        property.mark_attributes(&["type", "qualifiers", "password", "configuration"]);
        let mut value = property.attribute("value");
        for alternative in property.all("Value") {
            alternative.mark_whole();
            if system.is_in_profile(alternative) {
                value = alternative.peek("value");
            }
        }
        if property.attribute_as("userConfigurable", parse_flag) == Some(true) {
            self.configurable.insert(key.clone(), property);
        }
        // A VM can pass on the property of its collection under the same key.
        let value = value.unwrap_or_default();
        if reference(value) != Some(&key) {
            self.values.insert(key, value);
        }
    }

    /// The value of `${KEY}`, or else the text itself.
    pub fn resolve(&self, text: &'a str) -> &'a str {
        reference(text).and_then(|key| self.values.get(key)).copied().unwrap_or(text)
    }

    /// The text of `ovf-env.xml`, if the guest is to get one.
    pub fn environment(&self, system: &System<'_>, notes: &mut Vec<String>) -> Result<Option<String>, Refusal> {
        if self.values.is_empty() {
            return Ok(None);
        }
        if !self.configurable.is_empty() {
            notes.push(format!("--property can set {}", quoted_list(self.configurable.keys().map(String::as_str))));
        }
        let transports = system.hardware.attribute("transport").unwrap_or_default();
        if !transports.split([' ', ',']).any(|transport| transport == "iso") {
            let cause = "the appliance does not say that it reads them from a CD-ROM";
            if system.options.property.is_empty() {
                notes.push(format!("the properties are not passed to the guest, because {cause}"));
                return Ok(None);
            }
            notes.push(format!("the guest may ignore the properties, because {cause}"));
        }
        let mut lines = String::new();
        for (key, value) in &self.values {
            let value = self.resolve(value);
            if reference(value).is_some() {
                notes.push(format!("the property {} is an expression that sdm does not evaluate", quoted(key)));
            }
            lines += &format!("    <Property oe:key=\"{}\" oe:value=\"{}\"/>\n", escaped(key), escaped(value));
            if lines.len() > ENVIRONMENT_BYTES_MAX {
                return Err(invalid_package(format!("its properties exceed {} MiB", ENVIRONMENT_BYTES_MAX >> 20)));
            }
        }
        let id = escaped(system.element.peek("id").unwrap_or_default());
        Ok(Some(format!(
            r#"<?xml version="1.0" encoding="UTF-8"?>
<Environment xmlns="{NAMESPACE}" xmlns:oe="{NAMESPACE}" oe:id="{id}">
  <PlatformSection><Kind>KVM</Kind></PlatformSection>
  <PropertySection>
{lines}  </PropertySection>
</Environment>
"#
        )))
    }
}

fn reference(text: &str) -> Option<&str> {
    text.strip_prefix("${")?.strip_suffix('}')
}

/// A parser would turn the line breaks and tabs in an attribute into spaces.
fn escaped(text: &str) -> String {
    escape(text).replace('\n', "&#10;").replace('\r', "&#13;").replace('\t', "&#9;")
}

fn has_type(value: &str, kind: &str) -> bool {
    match kind {
        "boolean" => parse_flag(value).is_some(),
        "uint8" => value.parse::<u8>().is_ok(),
        "uint16" => value.parse::<u16>().is_ok(),
        "uint32" => value.parse::<u32>().is_ok(),
        "uint64" => value.parse::<u64>().is_ok(),
        "sint8" => value.parse::<i8>().is_ok(),
        "sint16" => value.parse::<i16>().is_ok(),
        "sint32" => value.parse::<i32>().is_ok(),
        "sint64" | "int" => value.parse::<i64>().is_ok(),
        "real32" | "real64" | "real" => value.parse::<f64>().is_ok(),
        _ => !value.contains(|letter: char| letter.is_ascii_control() && !matches!(letter, '\n' | '\r' | '\t')),
    }
}
