//! The `.proto` files tell a program in another language which values a text field has.

use prost_reflect::DescriptorPool;
use prost_reflect::FieldDescriptor;
use sdm_proto::wire::DESCRIPTORS;
use sdm_state::tables::events;
use sdm_state::tables::gc::garbage;
use sdm_state::tables::txn::Spec;

fn comment_of(field: &FieldDescriptor) -> String {
    let file = field.parent_file();
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    locations.find(|location| location.path == field.path()).unwrap().leading_comments().to_owned()
}

#[test]
fn proto_files_document_fixed_values_and_name_their_packages() {
    const FIXED: [&str; 10] =
        ["class", "format", "kind", "mode", "owner_kind", "phase", "role", "severity", "state", "type"];
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    for file in pool.files().filter(|file| file.package_name() == "sdm.v1") {
        let options = file.file_descriptor_proto().options.clone().unwrap_or_default();
        assert_eq!((options.go_package(), options.java_package()), ("sdm/v1;sdmv1", "sdm.v1"), "{}", file.name());
        for field in file.messages().flat_map(|message| message.fields().collect::<Vec<_>>()) {
            if FIXED.contains(&field.name()) && field.kind() == prost_reflect::Kind::String {
                let comment = comment_of(&field);
                let has_values = comment.contains(['"', '`']) || comment.contains("One of");
                assert!(has_values, "{} must list its values, or name a field that does", field.full_name());
            }
        }
    }
    let garbage_kinds = garbage::Kind::ALL.map(|kind| kind.as_str());
    let event_kinds = events::Kind::ALL.map(|kind| kind.as_str());
    let all = [("Transaction", &Spec::KINDS[..]), ("Garbage", &garbage_kinds), ("ClusterEvent", &event_kinds)];
    for (message, kinds) in all {
        let field = pool.get_message_by_name(&format!("sdm.v1.{message}")).unwrap().get_field_by_name("kind");
        let comment = comment_of(&field.unwrap());
        for kind in kinds {
            assert!(comment.split([' ', ',', '.', '"', '\n']).any(|word| word == *kind), "{message}.kind lacks {kind}");
        }
    }
}
