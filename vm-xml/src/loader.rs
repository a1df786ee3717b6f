//! Reads the UEFI firmware that libvirt has chosen, and writes it into a definition that leaves that choice to libvirt.

use crate::document::child;
use crate::document::is;
use crate::edits::Edit;
use crate::edits::append;
use crate::edits::removal;
use crate::edits::set;
use crate::edits::unset;
use quick_xml::escape::escape;
use roxmltree::Node;
use sdm_proto::vm::Loader;
use std::collections::BTreeMap;

pub(crate) fn read(root: Node<'_, '_>) -> Option<Loader> {
    let os = child(root, "os")?;
    let loader = child(os, "loader").filter(|loader| loader.attribute("type") == Some("pflash"))?;
    let path = Some(path(loader).to_owned()).filter(|path| !path.is_empty())?;
    Some(Loader {
        path,
        template: child(os, "nvram")?.attribute("template")?.to_owned(),
        is_qcow2: loader.attribute("format") == Some("qcow2"),
        is_secure: loader.attribute("secure") == Some("yes"),
        features: features(os),
    })
}

fn path<'a>(loader: Node<'a, '_>) -> &'a str {
    loader.text().unwrap_or_default().trim()
}

fn features(os: Node<'_, '_>) -> BTreeMap<String, bool> {
    let all = child(os, "firmware").into_iter().flat_map(|list| list.children()).filter(|node| is(*node, "feature"));
    let pair = |node: Node<'_, '_>| Some((node.attribute("name")?.to_owned(), node.attribute("enabled")? == "yes"));
    all.filter_map(pair).collect()
}

/// Whether the definition leaves the firmware to libvirt, and asks for nothing that this one lacks.
fn allows(os: Node<'_, '_>, stored: &Loader) -> bool {
    let has_feature = |(name, wanted): (&String, &bool)| match stored.features.get(name) {
        Some(own) => own == wanted,
        // Keys are enrolled only in new variables, for which no firmware is stored.
        None => name != "secure-boot" || *wanted == stored.is_secure,
    };
    let is_open = |loader: Node<'_, '_>| {
        let has_same_security = loader.attribute("secure").is_none_or(|word| (word == "yes") == stored.is_secure);
        path(loader).is_empty() && has_same_security && !loader.has_attribute("stateless")
    };
    os.attribute("firmware") == Some("efi")
        && features(os).iter().all(has_feature)
        && child(os, "loader").is_none_or(is_open)
        && child(os, "nvram").is_none_or(|nvram| !nvram.has_attribute("template"))
}

/// Without these edits, libvirt chooses again at each start, and a package's update can change its choice.
pub(crate) fn edits(root: Node<'_, '_>, stored: &Loader) -> Vec<Edit> {
    let Some(os) = child(root, "os").filter(|os| allows(*os, stored)) else { return Vec::new() };
    let mut edits = Vec::from_iter(child(os, "loader").map(removal));
    if stored.features.is_empty() {
        edits.extend(unset(os, "firmware"));
        edits.extend(child(os, "firmware").map(removal));
        edits.extend(stored.is_secure.then(|| with_smm(root)).flatten());
    }
    let format = if stored.is_qcow2 { " format='qcow2'" } else { "" };
    let secure = if stored.is_secure { " secure='yes'" } else { "" };
    let mut added = format!("<loader readonly='yes'{secure} type='pflash'{format}>{}</loader>", escape(&stored.path));
    match child(os, "nvram") {
        Some(nvram) => {
            edits.push(set(nvram, "template", &stored.template));
            edits.extend(stored.is_qcow2.then(|| set(nvram, "format", "qcow2")));
        }
        None => added += &format!("<nvram template='{}'{format}/>", escape(&stored.template)),
    }
    edits.push(append(os, &added));
    edits
}

/// libvirt adds SMM only for a firmware that it chooses.
fn with_smm(root: Node<'_, '_>) -> Option<Edit> {
    match child(root, "features") {
        Some(list) => child(list, "smm").is_none().then(|| append(list, "<smm state='on'/>")),
        None => Some(append(root, "<features><smm state='on'/></features>")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document;
    use crate::edits::apply;

    const FILES: &str =
        "<loader readonly='yes' secure='yes' type='pflash'>/a&amp;b/CODE.fd</loader><nvram template='/VARS.fd'/>";

    fn request(keys: &str) -> String {
        format!("<os firmware='efi'><firmware><feature name='enrolled-keys' enabled='{keys}'/></firmware>")
    }

    fn pinned(running: &str, defined: &str) -> String {
        let [running, defined] = [running, defined].map(|os| format!("<domain>{os}</os></domain>"));
        let stored = read(document::parse(&running).unwrap().root_element()).unwrap();
        let text = apply(&defined, edits(document::parse(&defined).unwrap().root_element(), &stored));
        text.replace("<domain>", "").replace("</domain>", "").replace("</os>", "")
    }

    #[test]
    fn a_definition_gets_the_firmware_in_the_form_that_its_libvirt_reported() {
        let current = request("no") + FILES;
        assert_eq!(pinned(&current, &request("no")), current);
        let old = format!("<os>{FILES}");
        assert_eq!(pinned(&old, &request("no")), old + "<features><smm state='on'/></features>");
    }

    #[test]
    fn a_definition_that_asks_for_another_firmware_keeps_its_request() {
        let without_secure_boot = request("no").replace("enrolled-keys", "secure-boot");
        assert_eq!(pinned(&format!("<os>{FILES}"), &without_secure_boot), without_secure_boot);
        let own = request("no") + "<loader type='pflash'>/OWN.fd</loader>";
        for defined in ["<os>".to_owned(), request("yes"), request("no") + "<loader secure='no'/>", own] {
            assert_eq!(pinned(&(request("no") + FILES), &defined), defined);
        }
    }
}
