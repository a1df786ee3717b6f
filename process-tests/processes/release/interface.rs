//! The protobuf API and the reason codes of the release still exist.

use super::fixture::file;
use prost_reflect::DescriptorPool;
use sdm_proto::reason::Reason;
use std::collections::BTreeSet;
use std::path::Path;

/// Released codes that this build never returns. They stay, because clients may match them.
const RETIRED: [Reason; 1] = [Reason::InPlaceUnsupported];

/// libvirt's hook is a shell script, and returns some codes itself.
const HOOK: &str = include_str!("../../../packaging/libvirt/sdm");

/// Directories of the repository that hold no code of the product.
const NOT_PRODUCT: [&str; 6] = ["chaos-tests", "fuzz", "process-tests", "target", "test-support", "tests"];

/// Describes each RPC, message, field and enum value of a descriptor set in one line.
fn declarations(descriptor_set: &[u8]) -> BTreeSet<String> {
    let pool = DescriptorPool::decode(descriptor_set).expect("the descriptor set is valid");
    let mut lines = BTreeSet::new();
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let (input, output) = (method.input(), method.output());
        let streaming = (method.is_client_streaming(), method.is_server_streaming());
        lines.insert(format!("rpc {} {} {} {streaming:?}", method.full_name(), input.full_name(), output.full_name()));
    }
    for message in pool.all_messages() {
        lines.insert(format!("message {}", message.full_name()));
        for field in message.fields() {
            let proto = field.field_descriptor_proto();
            let oneof = field.containing_oneof().map(|oneof| oneof.name().to_owned());
            let signature = (proto.label(), proto.r#type(), proto.type_name(), oneof);
            lines.insert(format!("field {} = {} {signature:?}", field.full_name(), field.number()));
        }
    }
    for kind in pool.all_enums() {
        lines.extend(
            kind.values().map(|value| format!("enum {} {} = {}", kind.full_name(), value.name(), value.number())),
        );
    }
    lines
}

fn every_rpc_message_field_and_enum_value_still_exists(release: &str) {
    let recorded = declarations(&std::fs::read(file(release, "descriptors.binpb")).expect("the fixture exists"));
    let current = declarations(sdm_proto::wire::DESCRIPTORS);
    let missing: Vec<_> = recorded.difference(&current).collect();
    assert!(!recorded.is_empty() && missing.is_empty(), "removed or changed: {missing:#?}");
}

/// The identifiers that follow `Reason::` in the product's source below a directory, without its tests.
fn reasons_in_source(dir: &Path, is_source: bool, found: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).expect("the directory is readable") {
        let path = entry.expect("the directory is readable").path();
        let name = path.file_name().expect("an entry has a name").to_string_lossy();
        if name.starts_with('.') || name.ends_with("tests.rs") || NOT_PRODUCT.contains(&name.as_ref()) {
            continue;
        }
        if path.is_dir() {
            reasons_in_source(&path, is_source || name == "src", found);
        } else if is_source && name.ends_with(".rs") {
            let source = std::fs::read_to_string(&path).expect("the file is readable");
            let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let identifier = |rest: &str| rest.chars().take_while(char::is_ascii_alphanumeric).collect();
            found.extend(product.split("Reason::").skip(1).map(identifier));
        }
    }
}

/// A variant alone would not show that a client can still get the code, so the product must also use it.
fn every_reason_code_is_still_used(release: &str) {
    let recorded = std::fs::read_to_string(file(release, "reason_codes.txt")).expect("the fixture exists");
    let mut used = BTreeSet::new();
    reasons_in_source(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), false, &mut used);
    let is_used = |reason: Reason| used.contains(&format!("{reason:?}")) || HOOK.contains(&format!("sdm: {reason}:"));
    let is_kept = |reason: Reason| is_used(reason) != RETIRED.contains(&reason);
    let wrong: Vec<_> = recorded.lines().filter(|code| !code.parse().is_ok_and(is_kept)).collect();
    assert!(!recorded.is_empty() && wrong.is_empty(), "removed, unused, or retired but used: {wrong:?}");
}

for_each_release!(every_rpc_message_field_and_enum_value_still_exists, every_reason_code_is_still_used);
