//! Runs the Python examples of the API guide against a cluster with mutual TLS.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::program;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::python;
use sdm_test_processes::ready;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::Path;

#[test]
fn the_python_examples_fail_over_create_and_lock_a_disk_and_clone_a_vm() {
    let needs = ["grpc_status", "grpc_tools", "mypy_protobuf"].map(Need::PythonModule);
    if !ready("the_python_examples_fail_over_create_and_lock_a_disk_and_clone_a_vm", &needs) {
        return;
    }
    let cluster = Cluster::prepare(&Topology::three_members());
    let (sdm, ca, admin) = (cluster.sdm(), cluster.path("ca"), cluster.path("tls-ann"));
    sdm.done(&["cert", "ca", text(&ca)]);
    let issue = |name: &str, role: &str| {
        let dir = cluster.path(&format!("tls-{name}"));
        sdm.done(&["cert", "issue", name, "--role", role, "--dir", text(&dir), "--ca-dir", text(&ca)]);
        dir
    };
    let start = |name: &str, role: &str, first: &[&str]| {
        let mut command = program();
        command.args(first).args(["--name", name, "--listen", cluster.address_of(name), "--die-with-parent"]);
        command.arg("--data-dir").arg(cluster.path(name)).arg("--tls-dir").arg(issue(name, role));
        start_process(command, &cluster.path(&format!("logs/{name}.log")))
    };
    let endpoints = sdm.endpoints.join(",");
    let mut first = start("node-a", "member", &["coordinator", "--bootstrap"]);
    let _others = ["node-b", "node-c"].map(|name| start(name, "member", &["coordinator", "--join", &sdm.endpoints[0]]));
    let _worker = start("host-1", "worker", &["worker", "--coordinators", &endpoints]);
    issue("ann", "admin");
    let run = |line: &[&str]| sdm.run(&[&["--tls-dir", text(&admin)], line].concat());
    until("the cluster is healthy", || {
        let status = run(&["status"]).stdout;
        let is_up = status.matches("\"follower\"").count() == 2 && status.contains("\"workers_live\": 1");
        if is_up { Ok(()) } else { Err(status) }
    });
    run(&["domain", "create", "share-1", "--path", text(&cluster.path("share-1")), "--local"]).result();

    let (examples, stubs) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/python"), cluster.path("stubs"));
    assert!(python().arg(examples.join("generate_stubs.py")).arg(&stubs).status().unwrap().success());
    let run_example = |identity: &Path, file: &str, arguments: &[&str]| {
        let mut command = python();
        command.arg("-B").arg(examples.join(file)).env("PYTHONPATH", &stubs).arg("--tls-dir").arg(identity);
        let ended = command.args(arguments).args(["--endpoints", &endpoints]).output();
        let ended = ended.unwrap();
        (ended.status.success(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned())
    };
    let example = |identity: &Path, id: &str| {
        run_example(identity, "create_disk.py", &["web", "--domain", "share-1", "--request-id", id])
    };
    let (operator, id) = (issue("program", "operator"), sdm_client::new_request_id());
    first.kill();
    let created = example(&operator, &id);
    assert!(created.0 && created.1.contains("locked it with token"), "{}", created.1);
    let disk = run(&["disk", "show", "web"]).result();
    assert!(created.1.contains(text_of(&disk, "id")) && disk["created_by"] == id, "{disk}\n{}", created.1);

    let definition = cluster.path("vm.xml");
    std::fs::write(
        &definition,
        "<domain><name>shop</name><devices><disk><source sdm='web'/></disk></devices></domain>",
    )
    .unwrap();
    run(&["vm", "define", text(&definition)]).result();
    let cloned = run_example(&admin, "clone_vm.py", &["shop", "copy"]);
    assert!(cloned.0, "{}", cloned.1);
    assert_eq!(run(&["vm", "show", "copy"]).result()["disks"][0]["disk"], "copy-disk1");

    // The same request id gives the same disk, whose lock is now taken.
    let _holder = sdm.start(&["--tls-dir", text(&admin), "lock", "acquire", "disk/web", "--", "sleep", "3600"]);
    until("the lock is held", || {
        let locks = run(&["lock", "list"]).stdout;
        if locks.contains("disk/web") { Ok(()) } else { Err(locks) }
    });
    let other_id = sdm_client::new_request_id();
    for (identity, id, parts) in [
        (&operator, &id, &[text_of(&disk, "id"), "[LOCK_WAIT_TIMEOUT]", "blocked by lock "][..]),
        (&operator, &other_id, &["[DISK_EXISTS]", "hint: "]),
        (&issue("reader", "viewer"), &other_id, &["viewer", "hint: "]),
    ] {
        let (is_done, output) = example(identity, id);
        assert!(!is_done && parts.iter().all(|part| output.contains(part)), "{parts:?}: {output}");
    }
}
