//! Shows, pauses, limits and repeats a task with the commands for transactions and jobs.

use super::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;

#[test]
fn a_task_is_one_job_with_the_progress_of_all_its_steps() {
    let site = Site::start(&Topology::standard().http());
    site.close_gate(1);
    let started = site.done("vm move web --to slow --no-wait --limit 100M");
    let id = text_of(&started, "task_id");
    site.await_gate(1);
    site.done(&format!("job pause {id}"));
    site.open_gate(1);

    let task = &site.done(&format!("txn show {id}"))["task"];
    assert_eq!([&task["steps_done"], &task["steps_total"]], [1, 2], "{task}");
    assert_eq!(task["done_bytes"].as_u64().unwrap() * 2, task["total_bytes"].as_u64().unwrap(), "{task}");
    let shown = site.cluster.sdm().run_for_people(&["job", "show", id]).stdout;
    let page = site.cluster.get("node-a", "/jobs");
    for text in [&shown, &page] {
        assert!(text.contains("move VM web to slow") && text.contains("50 %"), "{text}");
    }

    // An operator whose terminal was closed repeats the command, and gets the open task.
    let repeated = site.run("vm move web --to slow --no-wait");
    assert!(repeated.stderr.contains("already does this"), "{}", repeated.stderr);
    assert_eq!(repeated.result()["task_id"], id);
    site.done(&format!("job limit {id} 90M"));
    assert_eq!(site.inventory(), "data@fast root@slow web(root,data)");
    site.done(&format!("job resume {id}"));
    site.done(&format!("txn watch {id}"));
    let steps = items(&site.done(&format!("txn log --object txn/{id} --kind disk-move")));
    assert!(steps.len() == 2 && steps.iter().all(|step| step["task_id"] == id), "{steps:?}");
    site.verify();
}

#[test]
fn a_seed_that_is_too_large_for_the_log_is_uploaded() {
    let site = Site::start(&Topology::standard());
    let script = format!("#!/bin/sh\n{}", "# a long script\n".repeat(30_000));
    std::fs::write(site.directory.join("script"), &script).unwrap();
    site.done("vm clone web a b --user-data script");
    site.done("disk export b-seed seed --format raw");
    let seed = String::from_utf8_lossy(&std::fs::read(site.directory.join("seed")).unwrap()).into_owned();
    assert!(seed.contains(&script) && seed.contains(r#""local-hostname":"b""#));

    site.close_gate(4);
    let command = site.spawn("vm clone web c d --user-data script");
    site.await_gate(4);
    run("kill", &["-INT", &command.pid().to_string()]);
    let interrupted = command.finish().refusal();
    site.open_gate(4);
    assert!(interrupted.message().ends_with("complete and stay: c"), "{interrupted:?}");
    site.verify();
}
