//! Tests the status page, in a browser and over plain HTTP.

mod browser;
mod vms;

use crate::images::noise;
use browser::Browser;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::http_get;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;
use std::collections::BTreeSet;

const HOSTILE: &str = "<img src=x onerror=alert(1)></td>\"'&amp;\u{202e}gnp";
const HOSTILE_SHOWN: &str = "<img src=x onerror=alert(1)></td>\"'&amp;<U+202E>gnp";

/// Checks that the page loaded its files from its member alone, and that the console is empty.
#[track_caller]
fn assert_clean(browser: &Browser) {
    let origins = "return [...new Set(performance.getEntriesByType('resource').map(e => new URL(e.name).origin))]";
    assert_eq!(browser.run(origins), browser.run("return [location.origin]"));
    assert_eq!(browser.run("return document.querySelectorAll('main img').length"), 0);
    assert_eq!(browser.console(), json!([]));
}

#[test]
fn the_page_follows_the_cluster_without_a_reload() {
    if !ready("the_page_follows_the_cluster_without_a_reload", browser::TOOLS) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::three_members().http());
    let (sdm, browser) = (cluster.sdm(), Browser::start());
    browser.open(&cluster.url("node-a", "/"));
    browser.await_text("#health", "Healthy");
    // From here on the page may warn that this machine's disk is low on space.
    cluster.make_domain("nfs1");
    browser.await_text("#domains", "nfs1");
    browser.await_text("#live", "Live");
    browser.run(
        "window.marker = 1; document.querySelector('#domains a').focus(); scrollTo(0, 40);
         getSelection().selectAllChildren(document.querySelector('#members small'))",
    );
    let reader = "return [window.marker, document.activeElement.text, String(getSelection()), scrollY]";
    let before = browser.run(reader);
    assert!(before[2].as_str().is_some_and(|selected| selected.contains(cluster.address_of("node-a"))), "{before}");

    // The import takes hours at its first limit. At the higher one, it still outlasts the wait for the graph.
    let (file, id) = (noise(cluster.scratch().path(), "image", 48), request_id(&sdm));
    let import = ["disk", "import", text(&file), "--name", "web-01", "--domain", "nfs1", "--limit", "1KiB/s"];
    let importing = sdm.start(&[&import[..], &["--reason", HOSTILE, "--request-id", &id]].concat());
    browser.await_text("#jobs", "limited to 1.0 KiB/s");
    sdm.done(&["job", "limit", &id, "512KiB/s"]);
    until("the graph shows a rate", || {
        let label = browser.run("return document.querySelector('.graph').ariaLabel").to_string();
        if label.contains("now 0 B/s") { Err(label) } else { Ok(()) }
    });
    sdm.done(&["job", "limit", &id, "1KiB/s"]);
    let waiting = sdm.start(&["disk", "create", "web-01", "--domain", "nfs1", "--size", "1MiB"]);
    // The request must be queued while the domain still has a worker that takes work.
    browser.await_text("#locks", "waits for lock/");
    sdm.done(&["worker", "drain", "host-1", "--reason", HOSTILE]);
    browser.await_text("#health", HOSTILE_SHOWN);
    browser.await_text("#transactions", HOSTILE_SHOWN);
    until("the page has the hint of `sdm status`", || {
        let status = sdm.done(&["status"]);
        let mut checks = status["checks"].as_array().into_iter().flatten();
        let drained =
            checks.find(|check| text_of(check, "message").contains("host-1")).expect("a check names the worker");
        let hints = browser.run("return [...document.querySelectorAll('#health code')].map(code => code.textContent)");
        let is_shown = hints.as_array().is_some_and(|hints| hints.contains(&drained["hint"]));
        if is_shown { Ok(()) } else { Err(format!("{drained} {hints}")) }
    });
    assert_eq!(browser.run(reader), before);
    assert_clean(&browser);
    waiting.kill();
    importing.kill();

    cluster.kill("node-b");
    cluster.kill("node-c");
    browser.await_text("#no-quorum", "last state known to member node-a");
    browser.await_text("#domains", "nfs1");
    assert!(cluster.get("node-a", "/object?name=nfs1").contains("a storage domain at"));
    cluster.kill("node-a");
    browser.await_text("#offline", "Member node-a does not answer");
    browser.await_text("#live", "Stale");
    cluster.start_node("node-a");
    cluster.start_node("node-b");
    browser.await_text("#live", "Live");
    assert_eq!((browser.text("#offline"), browser.run("return window.marker")), (String::new(), json!(1)));
}

#[test]
fn a_search_shows_a_disk_with_its_chain() {
    if !ready("a_search_shows_a_disk_with_its_chain", browser::TOOLS) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().http());
    cluster.make_domain("nfs1");
    let (sdm, browser) = (cluster.sdm(), Browser::start());
    sdm.done(&["disk", "create", "web-01", "--domain", "nfs1", "--size", "1GiB", "--description", HOSTILE]);
    sdm.done(&["snapshot", "create", "web-01", "monday"]);
    browser.open(&cluster.url("node-a", "/"));
    browser.submit("[type=search]", "web");
    browser.await_text("#disks", HOSTILE_SHOWN);
    browser.click("#disks a");
    browser.await_text("#facts", HOSTILE_SHOWN);
    sdm.done(&["snapshot", "create", "web-01", "tuesday"]);
    browser.await_text("#chain", "tuesday");
    let layers = browser.run("return [...document.querySelectorAll('.chain .name')].map(e => e.innerText)");
    assert_eq!(layers, json!(["leaf", "snapshot tuesday", "snapshot monday"]));
    assert_clean(&browser);

    sdm.done(&["disk", "create", "web-02", "--domain", "nfs1", "--size", "2GiB", "--label", "env=prod"]);
    let listed = || browser.run("return [...document.querySelectorAll('#disks .main > a')].map(e => e.innerText)");
    browser.open(&cluster.url("node-a", "/disks?sort=size"));
    assert_eq!(listed(), json!(["web-02", "web-01"]));
    browser.submit("[name=label]", "env=prod");
    browser.await_text("#disks", "1 of 2");
    assert_eq!(listed(), json!(["web-02"]));
    sdm.done(&["disk", "delete", "web-02", "--reason", HOSTILE]);
    browser.open(&cluster.url("node-a", "/history?kind=disk-delete"));
    browser.submit("#history [name=name]", "web-02");
    browser.await_text("#history", HOSTILE_SHOWN);
    assert!(cluster.get("node-a", "/history?until=2001-01-01").contains("No transaction matches"));
    assert!(cluster.get("node-a", "/events").contains("snapshot monday created"));

    // The events also name placements that no longer exist. The collector can remove one between two requests.
    until("each link of the events leads to an object", || {
        attributes(&cluster.get("node-a", "/events"), "href=\"object").iter().try_for_each(|link| {
            let (code, _) = http_get(&cluster.url("node-a", &format!("/object{link}")))?;
            if code == 200 { Ok(()) } else { Err(format!("{link}: {code}")) }
        })
    });

    for (scheme, is_dark) in [("dark", true), ("light", false)] {
        browser.emulate("setEmulatedMedia", json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}));
        let red = "return Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0])";
        assert_eq!(browser.run(red).as_u64().map(|red| red < 128), Some(is_dark), "{scheme}");
    }
    let phone = json!({"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": false});
    browser.emulate("setDeviceMetricsOverride", phone);
    for path in ["/", "/disks", "/history", "/cluster", "/hosts", "/vms", "/object?name=web-01"] {
        browser.open(&cluster.url("node-a", path));
        assert_eq!(browser.run("return document.documentElement.scrollWidth <= innerWidth"), true, "{path}");
    }

    browser.emulate("setScriptExecutionDisabled", json!({"value": true}));
    browser.open(&cluster.url("node-a", "/"));
    browser.submit("[type=search]", " monday ");
    browser.await_text("#chain [aria-current]", "snapshot monday");
    assert_eq!(browser.text("#live"), "");
    assert_eq!(browser.run("return document.querySelectorAll('meta[http-equiv=refresh]').length"), 1);
    assert_clean(&browser);
}

/// The values of an attribute in a page.
fn attributes(page: &str, start: &str) -> Vec<String> {
    let values = page.split(start).skip(1).filter_map(|rest| rest.split_once('"'));
    values.map(|(value, _)| value.replace("&amp;", "&")).collect()
}

/// Waits until a page has the text, and returns it. A member reuses a page for a second.
#[track_caller]
fn await_page(cluster: &Cluster, path: &str, wanted: &str) -> String {
    until(&format!("{path} has {wanted}"), || {
        let page = cluster.get("node-a", path);
        if page.contains(wanted) { Ok(page) } else { Err(page) }
    })
}

#[test]
fn the_overview_starts_with_the_totals_and_omits_empty_lists_and_routine_events() {
    let cluster = Cluster::start(&Topology::standard().http());
    cluster.make_domain("nfs1");
    assert!(!await_page(&cluster, "/domains", "nfs1").contains("overcommitted"));
    cluster.sdm().done(&["disk", "create", "thin", "--domain", "nfs1", "--size", "16TiB", "--format", "qcow2"]);
    let overview = await_page(&cluster, "/", "% of its size");
    assert_eq!(overview.contains("overcommitted"), overview.contains("low space"), "{overview}");
    let sections: Vec<_> =
        overview.split("<section").skip(1).map(|rest| attributes(rest, " id=\"").remove(0)).collect();
    assert_eq!(sections, ["figures", "health", "workers", "transactions", "domains", "members", "events"]);
    assert!(overview.contains("worker-live") && overview.contains("domain-made"), "{overview}");
    for kind in ["txn-begun", "attempt-assigned", "placement-made", "disk-made"] {
        assert!(!overview.contains(kind), "{kind}");
        await_page(&cluster, "/events", kind);
    }
}

#[test]
fn every_row_of_a_long_list_can_be_reached() {
    let mut cluster = Cluster::prepare(&Topology::standard().hosts(&[]).http());
    let (dir, address) = (cluster.path("node-a"), cluster.address_of("node-a").to_owned());
    let fill = ["bench", "fill", "--data-dir", text(&dir), "--listen", &address, "--name", "node-a"];
    cluster.sdm().done(&[&fill[..], &["--volumes", "250", "--disks", "250", "--waiting", "120"]].concat());
    cluster.start_node("node-a");
    cluster.await_members(1);

    let overview = cluster.get("node-a", "/");
    assert!(overview.contains("<a rel=\"next\" href=\"locks?page=1\">and 115 more</a>"), "{overview}");
    for (first, rows) in [("disks", 250), ("locks", 121)] {
        let (mut keys, mut next) = (Vec::new(), Some(first.to_owned()));
        while let Some(path) = next {
            let page = cluster.get("node-a", &format!("/{path}"));
            let found = attributes(&page, "data-key=\"");
            assert!(found.len() <= 100, "{path}");
            keys.extend(found);
            next = attributes(&page, "rel=\"next\" href=\"").pop();
        }
        assert_eq!((keys.len(), keys.iter().collect::<BTreeSet<_>>().len()), (rows, rows), "{first}");
    }
    for link in attributes(&overview, "href=\"").iter().filter(|link| !link.starts_with(['#', '.'])) {
        cluster.get("node-a", &format!("/{link}"));
    }

    let answer = |path: &str| http_get(&cluster.url("node-a", path)).expect("an answer");
    let (code, page) = answer("/object?name=%22%3E%3Cb%3E%1B");
    assert!(code == 404 && page.contains("value=\"&quot;&gt;&lt;b&gt;&lt;U+001B&gt;\""), "{page}");
    for (path, code) in
        [("/object", 404), ("/disks?domain=x", 404), ("/jobs?page=x", 400), ("/locks?page=4294967295", 200)]
    {
        assert_eq!(answer(path).0, code, "{path}");
    }
    let response = ureq::Agent::config_builder().proxy(None).build().new_agent().get(cluster.url("node-a", "/")).call();
    let policy = response.expect("the page").headers()["content-security-policy"].clone();
    assert!(policy.to_str().is_ok_and(|policy| policy.starts_with("default-src 'none'") && !policy.contains("unsafe")));
}
