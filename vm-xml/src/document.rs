//! Parses XML within limits, and reports errors with their position.

use roxmltree::Document;
use roxmltree::Error;
use roxmltree::Node;
use roxmltree::ParsingOptions;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The longest string in libvirt's protocol.
pub const BYTES_MAX: usize = 4 << 20;

/// 256 disks with 16 layers each have about 50,000 nodes.
const NODES_MAX: u32 = 200_000;

/// libvirt's parser has the same limit.
const DEPTH_MAX: usize = 256;

/// The parser compares each attribute of an element with all others. libvirt's elements have fewer than 50.
const ATTRIBUTES_MAX: usize = 512;

const FORMAT_HINT: &str = "correct the XML; https://libvirt.org/formatdomain.html describes the format";

/// Why a VM's XML was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct XmlError {
    pub message: String,
    pub hint: String,
}

impl XmlError {
    fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: FORMAT_HINT.to_owned() }
    }

    pub(crate) fn at(node: Node<'_, '_>, message: &str, hint: &str) -> Self {
        let position = node.document().text_pos_at(node.range().start);
        let message = format!("line {}, column {} of the VM's XML: {message}", position.row, position.col);
        Self { message, hint: hint.to_owned() }
    }
}

impl From<XmlError> for Refusal {
    fn from(error: XmlError) -> Self {
        Self::new(Class::Invalid, Reason::BadVmDefinition, error.message).hint(error.hint)
    }
}

/// Parses a document whose root is `<domain>`. Positions refer to the text after a byte order mark.
pub(crate) fn parse(text: &str) -> Result<Document<'_>, XmlError> {
    if text.len() > BYTES_MAX {
        let message = format!("the VM's XML is larger than {} MiB, the limit of libvirt", BYTES_MAX >> 20);
        return Err(XmlError::new(message));
    }
    let attributes = |tag: &str| tag.matches('=').count().min(tag.matches(['\'', '"']).count() / 2);
    if text.split('<').any(|tag| tag.len() > ATTRIBUTES_MAX && attributes(tag) > ATTRIBUTES_MAX) {
        return Err(XmlError::new(format!("an element of the VM's XML has more than {ATTRIBUTES_MAX} attributes")));
    }
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let options = ParsingOptions { nodes_limit: NODES_MAX, ..ParsingOptions::default() };
    let document = Document::parse_with_options(text, options).map_err(|error| malformed(text, &error))?;
    if let Some(node) = document.descendants().find(|node| node.ancestors().nth(DEPTH_MAX).is_some()) {
        return Err(XmlError::at(node, &format!("elements are nested more than {DEPTH_MAX} deep"), FORMAT_HINT));
    }
    let root = document.root_element();
    if !is(root, "domain") {
        let message = format!("the root element is {}, not <domain>", quoted(root.tag_name().name()));
        return Err(XmlError::at(root, &message, "pass the definition of a whole VM, as `virsh dumpxml` prints it"));
    }
    Ok(document)
}

fn malformed(text: &str, error: &Error) -> XmlError {
    XmlError::new(match error {
        Error::DtdDetected => "the VM's XML has a DOCTYPE declaration, which is not allowed".to_owned(),
        Error::NodesLimitReached => format!("the VM's XML has more than {NODES_MAX} nodes, or is nested too deep"),
        Error::NoRootNode => "the VM's XML has no element".to_owned(),
        Error::UnclosedRootNode | Error::UnexpectedEndOfStream => {
            format!("the VM's XML ends in line {}, before all elements are closed", text.lines().count())
        }
        _ => {
            let position = error.pos();
            let cause = error.to_string().replace(&format!(" at {position}"), "");
            let cause: String = cause.chars().filter(|letter| !letter.is_control()).take(200).collect();
            format!("line {}, column {} of the VM's XML is malformed: {cause}", position.row, position.col)
        }
    })
}

/// A user's text for a message: shortened, and with control characters escaped.
pub(crate) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(200).collect::<String>())
}

/// Whether this is libvirt's element of that name. Its elements have no namespace.
pub(crate) fn is(node: Node<'_, '_>, name: &str) -> bool {
    let has_no_prefix = || node.document().input_text()[node.range()][1..].starts_with(name);
    node.tag_name().name() == name && node.tag_name().namespace().is_none_or(str::is_empty) && has_no_prefix()
}

pub(crate) fn child<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    node.children().find(|node| is(*node, name))
}

pub(crate) fn child_attribute<'a>(node: Node<'a, '_>, name: &str, attribute: &str) -> Option<&'a str> {
    child(node, name)?.attribute(attribute)
}

/// The VM's devices of one kind.
pub(crate) fn devices<'a, 'i>(root: Node<'a, 'i>, kind: &'static str) -> impl Iterator<Item = Node<'a, 'i>> {
    let lists = root.children().filter(|node| is(*node, "devices"));
    lists.flat_map(|list| list.children()).filter(move |node| is(*node, kind))
}
