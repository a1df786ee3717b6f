//! The protobuf API and the reason codes of the release still exist.

use super::fixture::file;
use prost_reflect::DescriptorPool;
use sdm_proto::reason::Reason;
use std::collections::BTreeSet;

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
            let shape = (proto.label(), proto.r#type(), proto.type_name(), oneof);
            lines.insert(format!("field {} = {} {shape:?}", field.full_name(), field.number()));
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

fn every_reason_code_still_exists(release: &str) {
    let recorded = std::fs::read_to_string(file(release, "reason_codes.txt")).expect("the fixture exists");
    let missing: Vec<_> = recorded.lines().filter(|code| code.parse::<Reason>().is_err()).collect();
    assert!(!recorded.is_empty() && missing.is_empty(), "removed or renamed: {missing:?}");
}

for_each_release!(every_rpc_message_field_and_enum_value_still_exists, every_reason_code_still_exists);
