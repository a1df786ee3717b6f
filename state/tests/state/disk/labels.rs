//! Disk labels: syntax, limits, filters, and clusters at feature level 7.

use crate::world::Fixture;
use crate::world::catalog_in;
use crate::world::name;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Order;
use sdm_proto::values::labels::LABELS_MAX;
use sdm_proto::values::labels::LabelChange;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::values::labels::Labels;
use sdm_proto::values::labels::check_labels;
use sdm_state::Reply;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn label(fixture: &Fixture, set: Labels, remove: &[&str]) -> Spec {
    let remove = remove.iter().map(|key| (*key).to_owned()).collect();
    Spec::LabelDisk { disk: fixture.disk, change: LabelChange { set, remove } }
}

fn create(domain: DomainId) -> Spec {
    let (size, format, description) = (1 << 20, Format::Raw, String::new());
    Spec::CreateDisk { name: name("new"), domain, size, format, preallocated: false, description }
}

#[test]
fn keys_and_values_are_validated() {
    let (longest, too_long) = ("x".repeat(63), "x".repeat(64));
    let (longest, too_long) = (longest.as_str(), too_long.as_str());
    for good in [("a", ""), ("example.com/Owner_1", "ann@example.com"), (longest, longest), ("k", "Zoë's VM -")] {
        assert_eq!(check_labels(&labels(&[good])), Ok(()), "{good:?}");
    }
    let keys = ["", "a-", "-a", "a b", "a!", "a=b", "ä", too_long].map(|key| (key, "v"));
    let values = ["a,b", "a=b", " a", "a\n", "\x1b[2J", too_long].map(|value| ("k", value));
    for bad in keys.into_iter().chain(values) {
        assert_eq!(check_labels(&labels(&[bad])).unwrap_err().reason, "BAD_DISK_LABEL", "{bad:?}");
    }
}

#[test]
fn a_filter_requires_all_its_conditions() {
    let disk = labels(&[("env", "prod"), ("empty", "")]);
    let filter = |text: &str| LabelFilter::parse(&text.split(',').map(str::to_owned).collect::<Vec<_>>());
    for text in ["env", "env=prod", "env==prod", " env = prod ", "env!=test", "team!=x", "!team", "empty=", "env,!x"] {
        assert!(filter(text).unwrap().matches(&disk), "{text}");
    }
    for text in ["team", "env=test", "env=", "env=Prod", "env!=prod", "!env", "team=", "env,team"] {
        assert!(!filter(text).unwrap().matches(&disk), "{text}");
    }
    for text in ["", "env,", "=prod", "!env=prod", "env in (prod)", "env!==prod"] {
        assert_eq!(filter(text).unwrap_err().reason, "BAD_DISK_LABEL", "{text}");
    }
    assert_eq!(filter(&["a"; 17].join(",")).unwrap_err().reason, "TOO_MANY_LABELS");
}

#[test]
fn the_limit_applies_to_the_result_of_a_change() {
    let mut fixture = Fixture::new();
    fixture.commit(label(&fixture, (0..LABELS_MAX).map(|n| (format!("k{n}"), String::new())).collect(), &[]));
    let refused = fixture.world.begin(label(&fixture, labels(&[("more", "1")]), &[]));
    assert_eq!(fixture.world.refusal_of(refused).reason, "TOO_MANY_LABELS");
    fixture.commit(label(&fixture, labels(&[("more", "1"), ("k1", "new")]), &["k0", "absent"]));
    let found = &fixture.world.state.disks.get(&fixture.disk).unwrap().labels;
    assert_eq!((found.len(), found.get("k0"), found["k1"].as_str()), (LABELS_MAX, None, "new"));
    assert!(fixture.world.assignments("w1").is_empty(), "labels need no work on the storage");

    let (refused, _) = fixture.world.begin_labelled(create(fixture.domain), labels(&[("bad key", "")]));
    assert_eq!(fixture.world.refusal_of(refused).reason, "BAD_DISK_LABEL");
}

#[test]
fn level_7_refuses_labels() {
    let mut fixture = Fixture::at_level(7);
    let set = labels(&[("env", "prod")]);
    for (spec, new) in [(label(&fixture, set.clone(), &[]), Labels::new()), (create(fixture.domain), set)] {
        let (_, reply) = fixture.world.begin_labelled(spec, new);
        assert!(matches!(&reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"), "{reply:?}");
    }
}

/// Detaches the domain, writes `stored` into its catalog, and attaches it. Returns the disk's labels if it arrives.
fn attached_labels(level: u32, stored: Labels) -> Option<Labels> {
    let mut fixture = Fixture::at_level(level);
    let domain = fixture.domain;
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
    let detach = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain }));
    let Order::DetachDomain(order) = fixture.step(detach).order else { panic!("not a detach") };
    let mut catalog = catalog_in(&order.catalog);
    fixture.succeed(detach);
    catalog.contents.disks[0].labels = stored;
    fixture.world.begin(Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: catalog.name,
        path: "/srv/d1".into(),
        local: true,
        contents: catalog.contents,
        renamed: false,
        catalog: String::new(),
        more: None,
    }))));
    fixture.world.work("w1", fixture.worker);
    fixture.world.state.disks.get(&fixture.disk).map(|disk| disk.labels.clone())
}

#[test]
fn an_attach_validates_labels_at_level_8_and_drops_them_at_level_7() {
    let (good, bad) = (labels(&[("env", "prod")]), labels(&[("env", "a\nb")]));
    assert_eq!(attached_labels(8, good.clone()), Some(good.clone()));
    assert_eq!(attached_labels(8, bad.clone()), None);
    assert_eq!(attached_labels(7, good), Some(Labels::new()));
    assert_eq!(attached_labels(7, bad), Some(Labels::new()));
}
