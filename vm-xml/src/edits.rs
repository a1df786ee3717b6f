//! Changes parts of an XML text, and keeps the rest as its author wrote it.

use quick_xml::escape::escape;
use roxmltree::Node;
use std::ops::Range;

/// Text that replaces a range of the document.
pub(crate) type Edit = (Range<usize>, String);

/// Replaces an attribute, or adds it after the element's name.
pub(crate) fn set(element: Node<'_, '_>, name: &str, value: &str) -> Edit {
    let attribute = format!("{name}='{}'", escape(value));
    match attribute_range(element, name) {
        Some(old) => (old, attribute),
        None => {
            let end = element.range().start + "<".len() + element.tag_name().name().len();
            (end..end, format!(" {attribute}"))
        }
    }
}

pub(crate) fn unset(element: Node<'_, '_>, name: &str) -> Option<Edit> {
    attribute_range(element, name).map(|old| (with_leading_space(element, old), String::new()))
}

fn attribute_range(element: Node<'_, '_>, name: &str) -> Option<Range<usize>> {
    element.attributes().find(|old| old.name() == name && old.namespace().is_none()).map(|old| old.range())
}

pub(crate) fn removal(element: Node<'_, '_>) -> Edit {
    (with_leading_space(element, element.range()), String::new())
}

fn with_leading_space(node: Node<'_, '_>, range: Range<usize>) -> Range<usize> {
    node.document().input_text()[..range.start].trim_ascii_end().len()..range.end
}

/// Adds a last child to an element.
pub(crate) fn append(element: Node<'_, '_>, content: &str) -> Edit {
    let Range { start, end } = element.range();
    let text = &element.document().input_text()[start..end];
    if text.ends_with("/>") {
        return (end - "/>".len()..end, format!(">{content}</{}>", element.tag_name().name()));
    }
    let end_tag = start + text.rfind("</").unwrap_or_default();
    (end_tag..end_tag, content.to_owned())
}

/// Adds lines after an element, with its indentation.
pub(crate) fn after(element: Node<'_, '_>, lines: &[String]) -> Edit {
    let Range { start, end } = element.range();
    let before = &element.document().input_text()[..start];
    let indentation = &before[before.trim_end_matches([' ', '\t']).len()..];
    // The limit keeps a long run of spaces from being repeated for every line.
    let indentation = &indentation[..indentation.len().min(32)];
    (end..end, lines.iter().flat_map(|line| ["\n", indentation, line]).collect())
}

/// The edits must not overlap. Insertions at one position keep their order.
pub(crate) fn apply(text: &str, mut edits: Vec<Edit>) -> String {
    edits.sort_by_key(|(range, _)| (range.start, range.end));
    let mut result = String::new();
    let mut copied = 0;
    for (range, replacement) in edits {
        result.push_str(&text[copied..range.start]);
        result.push_str(&replacement);
        copied = range.end;
    }
    result + &text[copied..]
}
