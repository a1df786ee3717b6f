//! Manual pages and the descriptor set. `packaging/check` also renders the pages and loads the completions in each shell.

use sdm_test_cluster::Sdm;
use sdm_test_processes::Scratch;
use sdm_test_processes::text;

#[test]
fn the_descriptor_set_is_complete_and_has_only_the_public_api() {
    let scratch = Scratch::new("descriptors");
    let file = scratch.join("sdm.binpb");
    assert_eq!(Sdm::default().run(&["generate", "descriptors", text(&file)]).code, 0);
    let pool = prost_reflect::DescriptorPool::decode(std::fs::read(file).unwrap().as_slice()).unwrap();
    assert!(pool.get_service_by_name("sdm.v1.DiskService").is_some());
    assert!(pool.services().all(|service| service.package_name() == "sdm.v1"));
    let missing = scratch.join("missing/sdm.binpb");
    Sdm::default().refused(&["generate", "descriptors", text(&missing)]).states(5, "OUTPUT_FAILED", &["missing"]);
}

#[test]
fn visible_commands_have_manual_pages_with_examples() {
    let scratch = Scratch::new("man");
    let dir = scratch.join("man1");
    let generate = Sdm::default().start_with(&[], &["generate", "man", text(&dir)], |command| {
        command.env("SOURCE_DATE_EPOCH", "86400");
    });
    assert_eq!(generate.finish().code, 0);
    let page = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let purge = page("sdm-gc-trash-purge.1");
    assert!(purge.contains("1970-01-02") && purge.contains(".SH EXAMPLES\n.nf\nsdm gc trash purge"), "{purge}");
    assert!(page("sdm.1").contains("EXIT STATUS"));
    assert!(!dir.join("sdm-lock-become.1").exists());
}
