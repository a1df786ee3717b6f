//! Marks the definition of an incoming migration, so that libvirt's hook can tell it from a start.

use crate::document;
use crate::document::XmlError;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;

const NAMESPACE: &str = "urn:sdm:migration";

/// Puts the token into the VM's metadata, in place of that of an earlier migration.
pub fn with_migration_token(xml: &str, token: &str) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    let element = format!("<sdm:migration xmlns:sdm='{NAMESPACE}'>{token}</sdm:migration>");
    let Some(metadata) = document::child(root, "metadata") else {
        return Ok(apply(document.input_text(), vec![append(root, &format!("<metadata>{element}</metadata>"))]));
    };
    let earlier = metadata.children().filter(|child| child.tag_name().namespace() == Some(NAMESPACE));
    let edits = earlier.map(removal).chain([append(metadata, &element)]).collect();
    Ok(apply(document.input_text(), edits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_replaces_the_earlier_one_and_keeps_other_metadata() {
        for metadata in ["", "<metadata/>", "<metadata><a:b xmlns:a='urn:a'/></metadata>"] {
            let first = with_migration_token(&format!("<domain>{metadata}</domain>"), "first").unwrap();
            let second = with_migration_token(&first, "second").unwrap();
            assert!(first.contains("first") && !second.contains("first") && second.contains("second"), "{second}");
            assert_eq!(
                (second.matches("<metadata>").count(), second.contains("urn:a")),
                (1, metadata.contains("urn:a"))
            );
        }
    }
}
