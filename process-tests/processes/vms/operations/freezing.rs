//! Tests the freeze around a live snapshot.
//!
//! The writing guest has no operating system, so no real agent can run in it. The test plays the agent on the channel's
//! socket, and the real libvirt talks to it.

use sdm_test_cluster::items;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::txn_history;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::io::BufRead;
use std::io::BufReader;
use std::io::Write;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;

#[derive(Debug, Default)]
struct AgentState {
    is_frozen: bool,
    /// Refuses the commands whose names end with this text.
    refuses: Option<&'static str>,
    /// Delays its answer to a freeze.
    is_slow: bool,
    /// The freezes and thaws that it has received.
    calls: Vec<String>,
}

#[derive(Debug, Clone, Default)]
struct Agent(Arc<Mutex<AgentState>>);

impl Agent {
    fn state(&self) -> MutexGuard<'_, AgentState> {
        self.0.lock().expect("no holder has panicked")
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.state().calls)
    }

    fn serve(&self, mut stream: &UnixStream) {
        for line in BufReader::new(stream).split(b'\n').map_while(Result::ok) {
            let start = line.iter().position(|byte| *byte == b'{').unwrap_or(0);
            let Ok(request) = serde_json::from_slice::<Value>(&line[start..]) else { continue };
            let answer = self.answer(&request);
            while request["execute"] == "guest-fsfreeze-freeze" && self.state().is_slow {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            _ = stream.write_all(format!("{answer}\n").as_bytes());
        }
    }

    /// Like the real agent, it refuses almost everything but a thaw while it is frozen.
    fn answer(&self, request: &Value) -> Value {
        let (command, mut state) = (request["execute"].as_str().unwrap_or_default(), self.state());
        state.calls.extend(command.strip_prefix("guest-fsfreeze-").map(str::to_owned));
        let error = |description: &str| json!({"error": {"class": "GenericError", "desc": description}});
        match command {
            "guest-sync" => return json!({"return": request["arguments"]["id"]}),
            _ if state.refuses.is_some_and(|end| command.ends_with(end)) => return error("a file system is busy"),
            "guest-fsfreeze-thaw" => state.is_frozen = false,
            _ if state.is_frozen => return error("the command has been disabled"),
            "guest-fsfreeze-freeze" => state.is_frozen = true,
            _ => {}
        }
        json!({"return": 1})
    }
}

/// Starts a VM with two disks whose agent is played by the test.
fn running_vm_with_agent(rig: &Rig) -> (Vm, Agent) {
    let (vm, agent) = (rig.create_vm("web", &["root", "data"]), Agent::default());
    let socket = rig.cluster.path("agent");
    // Both QEMU and libvirt connect. A console port counts as open without a driver in the guest.
    let (listener, served) = (UnixListener::bind(&socket).expect("it listens"), agent.clone());
    std::thread::spawn(move || {
        for stream in listener.incoming().take(2).map_while(Result::ok) {
            let agent = served.clone();
            std::thread::spawn(move || agent.serve(&stream));
        }
    });
    let channel = format!(
        "<channel type='unix'><source mode='connect' path='{}'/><target type='virtio' name='org.qemu.guest_agent.0'/>
           <alias name='ua-agent'/></channel></devices>
         <qemu:override><qemu:device alias='ua-agent'><qemu:frontend>
           <qemu:property name='driver' type='string' value='virtconsole'/></qemu:frontend></qemu:device></qemu:override>",
        text(&socket)
    );
    let root = "<domain xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0' ";
    let xml = vm.xml().replace("<domain ", root).replace("</devices>", &channel);
    rig.sdm.done(&["vm", "start", &vm.write_file("agent.xml", &xml)]);
    vm.await_writes(3);
    (vm, agent)
}

/// Takes a snapshot of the whole VM, and returns the transaction's history.
#[track_caller]
fn snapshot(rig: &Rig, name: &str) -> String {
    let id = request_id(&rig.sdm);
    rig.sdm.done(&["vm", "snapshot", "web", name, "--request-id", &id]);
    txn_history(&rig.sdm, &id).1.join("\n")
}

#[track_caller]
fn assert_says(history: &str, expected: &str) {
    assert!(history.contains(expected), "no {expected:?} in:\n{history}");
}

#[test]
fn a_sync_renews_its_anchor_while_the_guest_is_frozen() {
    let Some(rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let (vm, agent) = running_vm_with_agent(&rig);
    rig.sdm.done(&["replica", "create", "r", "--vm", "web", "--to", sdm_test_cluster::rig::DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    agent.take_calls();
    let gate = rig.host(HOST_1).gate("live.leaves.snapshot");
    let sync = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    assert!(agent.state().is_frozen);
    gate.open();
    assert_eq!(sync.finish().code, 0);
    assert_eq!(agent.take_calls(), ["freeze", "thaw"]);
    assert_eq!(rig.sdm.done(&["disk", "show", "r.root"])["snapshots"][1]["frozen"], true);
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_snapshot_is_taken_whether_or_not_the_guest_can_be_frozen() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let ((vm, agent), host) = (running_vm_with_agent(&rig), rig.host(HOST_1));

    let (before, gate) = (vm.acknowledged(), host.gate("live.snapshot.taken"));
    let history = std::thread::scope(|scope| {
        let taking = scope.spawn(|| snapshot(&rig, "frozen"));
        gate.await_reached();
        let was_frozen = agent.state().is_frozen;
        gate.open();
        assert!(was_frozen, "the guest is frozen while the snapshot is taken");
        taking.join().expect("it succeeds")
    });
    assert_says(&history, "with the guest's file systems frozen");
    assert_eq!(agent.take_calls(), ["freeze", "thaw"]);
    let exported = rig.cluster.path("exported");
    rig.sdm.done(&["disk", "export", "root", text(&exported), "--snapshot", "frozen", "--collapse"]);
    assert_eq!(vm.missing_writes(&exported, &before), []);

    agent.state().refuses = Some("-freeze");
    assert_says(&snapshot(&rig, "busy"), "a file system is busy");
    assert_eq!(agent.take_calls(), ["freeze", "thaw"]);
    agent.state().refuses = None;

    host.virsh(&["domfsfreeze", vm.name()]);
    assert_says(&snapshot(&rig, "foreign"), "another program has frozen them");
    assert_eq!(agent.take_calls(), ["freeze"], "only virsh has called");
    host.virsh(&["domfsthaw", vm.name()]);

    host.virsh(&["suspend", vm.name()]);
    assert_says(&snapshot(&rig, "paused"), "the guest is paused");
    assert_eq!(host.state(&vm).as_deref(), Some("paused (user)"));
    assert_eq!(rig.missing_in_snapshot(&vm, "data", "paused", &vm.acknowledged()), []);
    host.virsh(&["resume", vm.name()]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_guest_is_thawed_after_the_workers_death_and_after_a_failed_thaw() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, agent) = running_vm_with_agent(&rig);
    let await_thaw =
        || until("the guest is thawed", || if agent.state().is_frozen { Err(String::new()) } else { Ok(()) });

    let (member, gate) = (rig.cluster.leader(), rig.host(HOST_1).gate("live.snapshot.taken"));
    let command = rig.sdm.start(&["vm", "snapshot", "web", "first"]);
    gate.await_reached();
    command.kill();
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    gate.open();
    assert!(agent.state().is_frozen);
    rig.cluster.start_node(HOST_1);
    await_thaw();
    rig.cluster.start_node(&member);
    rig.cluster.await_members(1);
    rig.await_transactions();
    assert_eq!(rig.missing_in_snapshot(&vm, "data", "first", &vm.acknowledged()[..3]), []);

    agent.state().refuses = Some("-thaw");
    assert_says(&snapshot(&rig, "second"), "the thaw failed");
    assert!(agent.state().is_frozen);
    rig.await_shown(&vm, "frozen", Some("snapshot"));
    assert_says(&rig.sdm.run_for_people(&["status"]).stdout, "GUEST_FROZEN");
    agent.state().refuses = None;
    await_thaw();
    rig.await_shown(&vm, "running", None);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_failed_or_slow_freeze_is_a_warning_or_on_request_an_error() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, agent) = running_vm_with_agent(&rig);
    let warning = |arguments: &[&str]| {
        let finished = rig.sdm.run_for_people(arguments);
        assert_eq!(finished.code, 0, "{finished:?}");
        finished.stderr.lines().find(|line| line.starts_with("warning")).unwrap_or_default().to_owned()
    };
    assert_eq!(warning(&["vm", "snapshot", "web", "good", "--require-freeze"]), "");
    assert_eq!(warning(&["vm", "snapshot", "web", "unasked", "--no-freeze"]), "");

    agent.state().refuses = Some("-freeze");
    assert_says(&warning(&["snapshot", "create", "root", "busy"]), "a file system is busy");
    let refused = rig.sdm.refused(&["vm", "snapshot", "web", "required", "--require-freeze"]);
    refused.says(5, "FREEZE_FAILED", &["a file system is busy"]);
    agent.state().refuses = None;

    agent.state().is_slow = true;
    assert_says(&warning(&["vm", "snapshot", "web", "slow", "--freeze-timeout", "1s"]), "did not answer within 1s");
    assert!(agent.state().is_frozen);
    agent.state().is_slow = false;
    until("the late freeze is undone", || if agent.state().is_frozen { Err(String::new()) } else { Ok(()) });
    assert_eq!(rig.sdm.refused(&["vm", "snapshot", "web", "x", "--freeze-timeout", "1h"]).reason(), "BAD_REQUEST");

    let listed = items(&rig.sdm.done(&["snapshot", "list", "root"]));
    let recorded = Value::from_iter(listed.iter().map(|row| json!([row["name"], row["frozen"]])));
    assert_eq!(recorded, json!([["good", true], ["unasked", false], ["busy", false], ["slow", false]]));
    rig.verify(&[&vm]);
}
