//! The elements of a descriptor. Reading an element or an attribute marks it, so that `leftovers` can name all the rest.
//! Names are compared without their namespaces, in which writers differ.

use roxmltree::Node;
use roxmltree::NodeId;
use sdm_proto::text::quoted;
use std::cell::RefCell;
use std::collections::HashSet;

/// The parts that have been carried over, or that have a note of their own.
#[derive(Default)]
pub struct Marks {
    elements: RefCell<HashSet<NodeId>>,
    /// Elements with all their content.
    subtrees: RefCell<HashSet<NodeId>>,
    attributes: RefCell<HashSet<(NodeId, String)>>,
}

#[derive(Clone, Copy)]
pub struct Element<'a> {
    node: Node<'a, 'a>,
    marks: &'a Marks,
}

pub fn parse_flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

/// Units are such as `byte * 2^20`, `byte * 10^6` or `MegaBytes`.
pub fn parse_bytes(quantity: &str, units: &str) -> Option<u64> {
    let units = units.to_ascii_lowercase();
    let mut factors = units.split('*').map(str::trim);
    let unit: u64 = match factors.next()?.trim_end_matches('s') {
        "byte" => 1,
        "kilobyte" | "kb" => 1 << 10,
        "megabyte" | "mb" => 1 << 20,
        "gigabyte" | "gb" => 1 << 30,
        _ => return None,
    };
    let mut bytes = unit.checked_mul(quantity.parse().ok()?)?;
    for factor in factors {
        let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
        bytes = bytes.checked_mul(base.trim().parse::<u64>().ok()?.checked_pow(exponent.trim().parse().ok()?)?)?;
    }
    Some(bytes)
}

/// These methods mark nothing.
impl<'a> Element<'a> {
    pub fn new(node: Node<'a, 'a>, marks: &'a Marks) -> Self {
        Self { node, marks }
    }

    /// OVF 0.9 and oVirt write `<Section xsi:type='ovf:DiskSection_Type'>` for `<DiskSection>`.
    pub fn name(self) -> &'a str {
        match (self.node.tag_name().name(), self.peek("type")) {
            ("Section" | "Content", Some(kind)) => kind.rsplit(':').next().unwrap_or(kind).trim_end_matches("_Type"),
            ("Content", None) => "VirtualSystem",
            (name, _) => name,
        }
    }

    pub fn is_item(self) -> bool {
        matches!(self.name(), "Item" | "StorageItem" | "EthernetPortItem")
    }

    /// The element's name for a note.
    pub fn label(self) -> String {
        if self.is_item() {
            let names = ["ElementName", "Caption", "Device", "Type", "Description", "ResourceType"];
            let name = names.iter().find_map(|name| self.peek_field(name));
            return format!("the device {}", quoted(name.unwrap_or_default()));
        }
        match (self.name(), ["key", "href", "diskId", "name"].iter().find_map(|name| self.peek(name))) {
            ("Config" | "ExtraConfig", Some(key)) => key.to_owned(),
            (name, Some(id)) => format!("{name} {}", quoted(id)),
            (name, None) => name.to_owned(),
        }
    }

    pub fn root(self) -> Self {
        Self { node: self.node.document().root_element(), ..self }
    }

    pub fn children(self) -> impl Iterator<Item = Self> {
        self.node.children().filter(Node::is_element).map(move |node| Self { node, ..self })
    }

    pub fn child(self, name: &str) -> Option<Self> {
        self.children().find(|child| child.name().eq_ignore_ascii_case(name))
    }

    /// The descendants of this name.
    pub fn all(self, name: &'static str) -> impl Iterator<Item = Self> {
        self.node.descendants().map(move |node| Self { node, ..self }).filter(move |element| element.name() == name)
    }

    pub fn peek(self, attribute: &str) -> Option<&'a str> {
        self.node.attributes().find(|found| found.name() == attribute).map(|found| found.value())
    }

    pub fn peek_text(self) -> Option<&'a str> {
        let texts = self.node.children().filter(Node::is_text).filter_map(|node| node.text());
        texts.map(str::trim).find(|text| !text.is_empty())
    }

    pub fn peek_field(self, name: &str) -> Option<&'a str> {
        self.child(name)?.peek_text()
    }

    pub fn is_marked(self) -> bool {
        self.marks.elements.borrow().contains(&self.node.id())
    }

    pub fn is_marked_whole(self) -> bool {
        self.marks.subtrees.borrow().contains(&self.node.id())
    }

    pub fn unmarked_attributes(self) -> Vec<&'a str> {
        let marked = self.marks.attributes.borrow();
        let attributes = self.node.attributes().filter(|attribute| !attribute.value().is_empty());
        let attributes = attributes.filter(|attribute| !attribute.namespace().is_some_and(is_xml_namespace));
        let names = attributes.map(|attribute| attribute.name());
        names.filter(|name| !marked.contains(&(self.node.id(), (*name).to_owned()))).collect()
    }
}

/// For `xml:lang`, `xsi:type` and the like.
fn is_xml_namespace(namespace: &str) -> bool {
    namespace.starts_with("http://www.w3.org/")
}

/// These methods mark what they return. A value that cannot be parsed stays unmarked.
impl<'a> Element<'a> {
    pub fn mark(self) {
        self.marks.elements.borrow_mut().extend(self.node.ancestors().map(|node| node.id()));
    }

    pub fn mark_whole(self) {
        self.mark();
        self.marks.subtrees.borrow_mut().insert(self.node.id());
    }

    pub fn mark_attributes(self, names: &[&str]) {
        self.mark();
        self.marks.attributes.borrow_mut().extend(names.iter().map(|name| (self.node.id(), (*name).to_owned())));
    }

    pub fn mark_fields(self, names: &[&str]) {
        for child in names.iter().filter_map(|name| self.child(name)) {
            child.mark();
        }
    }

    pub fn attribute_as<T>(self, name: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let value = parse(self.peek(name).filter(|text| !text.is_empty())?)?;
        self.mark_attributes(&[name]);
        Some(value)
    }

    pub fn attribute(self, name: &str) -> Option<&'a str> {
        self.attribute_as(name, Some)
    }

    /// The text of a child.
    pub fn field_as<T>(self, name: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let value = parse(self.peek_field(name)?)?;
        self.mark_fields(&[name]);
        Some(value)
    }

    pub fn field(self, name: &str) -> Option<&'a str> {
        self.field_as(name, Some)
    }

    pub fn number(self, name: &str) -> Option<u64> {
        self.field_as(name, |text| text.parse().ok())
    }

    pub fn flag(self, name: &str) -> Option<bool> {
        self.field_as(name, parse_flag)
    }

    /// One of VMware's settings.
    pub fn setting<T>(self, key: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let setting = self.all("Config").chain(self.all("ExtraConfig")).find(|found| found.peek("key") == Some(key))?;
        let value = setting.attribute_as("value", parse)?;
        setting.mark_whole();
        Some(value)
    }
}
