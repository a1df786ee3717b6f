//! Tests `sdm explain`: it describes every object that has an id or a name, and the commands that it suggests work.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use serde_json::Value;

#[test]
fn every_named_object_can_be_explained() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    cluster.make_domain("share-1");
    let id = request_id(&sdm);
    sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1MiB", "--request-id", &id]);
    let disk = sdm.done(&["disk", "show", "web-01"]);
    let explain = |object: &str| sdm.done(&["explain", object]);
    let of = |object: &str, kind: &str| {
        let explanation = explain(object);
        assert_eq!(text_of(&explanation, "kind"), kind, "{object}: {explanation}");
        assert!(
            !text_of(&explanation, "title").is_empty() && !text_of(&explanation, "state").is_empty(),
            "{object}: {explanation}"
        );
        explanation
    };
    let explanation = of("web-01", "disk");
    assert_eq!(text_of(&explanation, "id"), text_of(&disk, "id"));
    assert!(explanation["events"].as_array().is_some_and(|events| !events.is_empty()), "{explanation}");
    of("share-1", "domain");
    of("worker/host-1", "worker");
    let explanation = of(&id, "transaction");
    assert_eq!(text_of(&explanation, "state"), "committed");
    let event = explanation["events"][0]["index"].as_u64().expect("an event");
    of(&format!("event/{event}"), "event");
    let member = cluster.member_names().remove(0);
    of(&format!("member/{member}"), "member");
    let session = session_in_explanation(&of("host-1", "worker"));
    of(&format!("session/{session}"), "session");
    let placement = text_of(&of("disk/web-01", "disk")["chain"][0], "id").to_owned();
    of(&placement, "placement");
    assert_eq!(text_of(&explain("user/nobody"), "state"), "free");
    let people = sdm.run_for_people(&["explain", "web-01"]);
    assert!(people.stdout.starts_with("disk/web-01  free  ") && people.stdout.contains("lies in"), "{people:?}");
}

/// Runs the first suggested command.
fn follow(sdm: &Sdm, explanation: &Value) {
    let command = text_of(&explanation["ways_out"][0], "command").to_owned();
    let argv: Vec<&str> = command.split(' ').skip(1).collect();
    sdm.done(&argv);
}

#[test]
fn blocker_is_listed_first_with_the_command_that_clears_it() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    cluster.make_domain("share-1");
    sdm.done(&["domain", "set", "share-1", "--retention", "1h"]);
    sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1MiB"]);
    let is = |object: &str, state: &str| {
        let explanation = sdm.done(&["explain", object]);
        assert_eq!(text_of(&explanation, "state"), state, "{object}: {explanation:#}");
        explanation
    };
    sdm.done(&["disk", "attach", "web-01", "--host", "host-1", "--reason", "vm web-01"]);
    let explanation = is("web-01", "attached");
    assert!(text_of(&explanation["chain"][0], "text").contains("(vm web-01)"), "{explanation:#}");
    follow(&sdm, &explanation);
    let id = text_of(&is("web-01", "free"), "id").to_owned();

    sdm.done(&["domain", "maintenance", "share-1", "--reason", "new switch"]);
    let people = sdm.run_for_people(&["explain", "share-1"]).stdout;
    assert!(people.starts_with("domain/share-1  maintenance  ") && people.contains("(new switch)"), "{people}");
    follow(&sdm, &is("share-1", "maintenance"));
    is("share-1", "reachable");

    sdm.done(&["disk", "delete", "web-01"]);
    let trash = text_of(&is("disk/web-01", "trash"), "id").to_owned();
    sdm.done(&["gc", "hold", &trash, "--reason", "the auditors look at it"]);
    let people = sdm.run_for_people(&["explain", &id]).stdout;
    assert!(people.contains("the auditors") && people.contains(&format!("sdm gc unhold {trash}")), "{people}");
    let plan = sdm.done(&["gc", "plan"])["plan"].to_string();
    assert_eq!(text_of(&is(&plan, "open"), "kind"), "gc-plan");
    follow(&sdm, &is(&id, "held"));
    follow(&sdm, &is(&id, "trash"));
    is("web-01", "free");
}

fn session_in_explanation(worker: &Value) -> String {
    let links = worker["chain"].as_array().expect("a chain");
    let session = links.iter().find(|link| text_of(link, "kind") == "session").expect("its lease");
    text_of(session, "id").to_owned()
}

#[test]
fn unknown_or_ambiguous_object_is_refused_with_a_hint() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    cluster.make_domain("same");
    sdm.done(&["disk", "create", "same", "--domain", "same", "--size", "1MiB"]);
    let refused = sdm.refused(&["explain", "same"]);
    refused.says(4, "AMBIGUOUS", &["disk/same", "domain/same"]);
    assert_eq!(refused.blockers().len(), 2);
    let refused = sdm.refused(&["explain", "nothing-like-it"]);
    refused.says(3, "NOTHING_KNOWN", &["nothing-like-it"]);
    assert!(refused.hint().contains("searched these kinds"), "{}", refused.hint());
    let refused = sdm.refused(&["explain", "0f0f0f0f-1111-4222-8333-444444444444"]);
    assert!(refused.hint().contains("kept for at most 24 h"), "{}", refused.hint());
}
