//! The package's agents under Debian's Pacemaker and Corosync.

use sdm_test_cluster::Finished;
use sdm_test_cluster::Started;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::process::Command;
use std::time::Instant;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/lab/pacemaker.sh");
const AGENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/pacemaker");

/// Gives the hosts a configuration with the members' addresses.
fn configure_hosts(rig: &Rig) {
    for host in [HOST_1, HOST_2].map(|name| rig.host(name)) {
        std::fs::create_dir_all(host.path("/etc/sdm")).unwrap();
        std::fs::write(host.path("/etc/sdm/sdm.toml"), format!("endpoints = {:?}", rig.sdm.endpoints)).unwrap();
    }
}

fn prepare(rig: &Rig) -> Vm {
    configure_hosts(rig);
    let vm = rig.create_vm("web", &["root"]);
    rig.sdm.done(&["vm", "define", &vm.xml_file()]);
    vm
}

fn shell(rig: &Rig, line: &str) -> Started {
    rig.host(HOST_1).start_program("sh", &["-c", &format!("unset SDM_CONFIG; {line}")])
}

#[test]
fn the_agents_follow_ocf_and_never_confirm_a_host_that_runs() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    prepare(&rig);
    let tested = shell(&rig, &format!("ocf-tester -n web -o force_stop=true {AGENTS}/vm")).finish();
    assert!(tested.code == 0 && tested.stdout.contains("passed all tests"), "{tested:?}");
    let fence =
        |rig: &Rig, input: &str| shell(rig, &format!("printf '%s\\n' plug={HOST_2} {input} | {AGENTS}/fence_sdm"));
    for (input, cause) in [("action=reboot", "cuts no power"), ("action=off wait=1s", "HOST_ALIVE")] {
        let refused = fence(&rig, input).finish();
        assert!(refused.code == 1 && refused.stderr.contains(cause), "{refused:?}");
    }
    rig.host(HOST_2).sdm.done(&["vm", "start", "web"]);
    rig.crash_host(HOST_2);
    let fencing = fence(&rig, "action=off");
    rig.boot_host(HOST_2);
    rig.host(HOST_2).sdm.done(&["vm", "start", "web", "--retry", "1m"]);
    let (fenced, worker) = (fencing.finish(), rig.sdm.done(&["worker", "show", HOST_2]));
    assert!(fenced.code == 0 && worker["confirmed_down"].is_null(), "{fenced:?} {worker}");
    assert_eq!(rig.sdm.done(&["vm", "show", "web"])["state"], "running");
}

/// Runs the resource agent for the VM `web` on the first host. `variables` override the defaults.
fn agent(rig: &Rig, variables: &str, action: &str) -> Finished {
    shell(rig, &format!("OCF_RESKEY_name=web OCF_RESKEY_force_stop=YES {variables} {AGENTS}/vm {action}")).finish()
}

#[track_caller]
fn assert_exit(finished: &Finished, code: i32, mention: &str) {
    assert!(finished.code == code && finished.stderr.contains(mention), "{finished:?}");
}

const SHORT_TIMEOUT: &str = "OCF_RESKEY_CRM_meta_timeout=4000";

#[test]
fn stop_succeeds_only_if_the_vm_can_start_elsewhere() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = prepare(&rig);
    assert_exit(&agent(&rig, "", "start"), 0, "");
    vm.await_writes(3);
    rig.cluster.kill(HOST_1);
    // The second stop finds no QEMU.
    for _ in 0..2 {
        assert_exit(&agent(&rig, SHORT_TIMEOUT, "stop"), 1, "worker does not answer");
    }
    assert_exit(&agent(&rig, "OCF_RESKEY_name=other", "stop"), 0, "");
    rig.start_worker(HOST_1);
    assert_exit(&agent(&rig, "", "stop"), 0, "");

    assert_exit(&agent(&rig, "", "start"), 0, "");
    rig.host(HOST_1).kill_libvirtd();
    assert_exit(&agent(&rig, SHORT_TIMEOUT, "stop"), 1, "libvirt does not answer");
    rig.host(HOST_1).restart_libvirtd();
    assert_exit(&agent(&rig, "", "stop"), 0, "");

    rig.cluster.kill(HOST_1);
    assert_exit(&agent(&rig, "", "stop"), 0, "");
    rig.host(HOST_2).sdm.done(&["vm", "start", "web"]);
    vm.await_writes(3);
}

#[test]
fn stop_needs_no_quorum_while_the_worker_runs() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    prepare(&rig);
    assert_exit(&agent(&rig, "", "start"), 0, "");
    rig.cluster.kill("node-a");
    assert_exit(&agent(&rig, SHORT_TIMEOUT, "stop"), 0, "no quorum");
    rig.cluster.start_node("node-a");
    rig.host(HOST_2).sdm.done(&["vm", "start", "web", "--retry", "1m"]);
}

#[test]
fn stop_waits_for_the_seal_of_a_thin_disk() {
    let Some(mut rig) = Rig::start(Layout { hosts: 2, ..Layout::block() }) else { return };
    configure_hosts(&rig);
    rig.sdm.done(&split_arguments("disk create root --domain d1 --size 64M --format qcow2"));
    let vm = rig.vm("web", &["root"]);
    rig.host(HOST_1).start_vm(&vm);
    let gate = rig.host(HOST_1).gate("volumes.sealing");
    rig.host(HOST_1).kill_qemu(&vm);
    gate.await_reached();
    // The run has ended by now. A shorter timeout could take a slow member for a lost quorum.
    assert_exit(&agent(&rig, "OCF_RESKEY_CRM_meta_timeout=20000", "stop"), 1, "still holds its disks");
    gate.open();
    assert_exit(&agent(&rig, "", "stop"), 0, "");
    rig.cluster.kill(HOST_1);
    rig.host(HOST_2).start_vm(&vm);
}

#[test]
fn the_agents_return_the_codes_of_their_specifications() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    configure_hosts(&rig);
    for action in ["start", "validate-all"] {
        assert_exit(&agent(&rig, "", action), 6, "no definition");
        assert_exit(&agent(&rig, "OCF_RESKEY_config=/missing.xml", action), 5, "/missing.xml");
    }
    assert_exit(&agent(&rig, "OCF_CHECK_LEVEL=0 OCF_RESKEY_config=/missing.xml", "validate-all"), 0, "");
    assert_exit(&agent(&rig, "OCF_CHECK_LEVEL=0 OCF_RESKEY_name=a/b", "validate-all"), 6, "name");
    assert_exit(&agent(&rig, "OCF_RESKEY_name= OCF_RESOURCE_INSTANCE=test", "validate-all"), 0, "");

    let fence = |rig: &Rig, options: &str| shell(rig, &format!("{AGENTS}/fence_sdm {options}")).finish();
    assert_eq!(fence(&rig, "-o list").stdout, format!("{HOST_1},\n{HOST_2},\n"));
    assert_exit(&fence(&rig, "-o validate-all"), 0, "");
    for (options, cause) in [
        ("-o validate-all --wait soon", "soon"),
        ("-o validate-all --tls-dir /missing", "/missing"),
        ("-o status -n nobody", "WORKER_NOT_FOUND"),
        ("-o off", "plug"),
        ("--colour red", "--colour"),
    ] {
        assert_exit(&fence(&rig, options), 1, cause);
    }
    let status = format!("--action=status --plug {HOST_2}");
    rig.crash_host(HOST_2);
    rig.cluster.await_worker_state(HOST_2, "lost");
    assert_exit(&fence(&rig, &status), 0, "");
    assert_exit(&fence(&rig, &format!("<<END\n action=OFF\n#action=on\nagent=x\nport={HOST_2}\nEND")), 0, "");
    assert_exit(&fence(&rig, &status), 2, "");
    rig.boot_host(HOST_2);
    assert_exit(&fence(&rig, &status), 0, "");
    rig.crash_host(HOST_2);
    rig.cluster.await_worker_state(HOST_2, "lost");
    assert_exit(&fence(&rig, &status), 0, "");
}

fn on_node(rig: &Rig, arguments: &[&str]) -> Result<String, String> {
    let output =
        Command::new(SCRIPT).args(["run", text(&rig.host(HOST_1).directory)]).args(arguments).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    if output.status.success() { Ok(stdout) } else { Err(stderr) }
}

#[track_caller]
fn await_status(rig: &Rig, wanted: &str) {
    until(wanted, || {
        on_node(rig, &["crm_mon", "-1r"]).and_then(|status| if status.contains(wanted) { Ok(()) } else { Err(status) })
    });
}

fn resource(rig: &Rig, options: &str) {
    on_node(rig, &split_arguments(&format!("crm_resource -r web {options}"))).unwrap();
}

/// Starts Pacemaker, which starts the VM on the second host.
fn start_cluster() -> Option<(Rig, Vm)> {
    let rig = Rig::start(Layout::two_hosts())?;
    let (vm, (uri, options)) = (prepare(&rig), rig.migration_settings());
    run(SCRIPT, &["start", text(&rig.host(HOST_1).directory), text(&rig.host(HOST_2).directory)]);
    await_status(&rig, &format!("Online: [ {HOST_1} {HOST_2} ]"));
    let pairs = |set: &str, id: &str, pairs: &[(&str, &str)]| {
        let pairs: String = pairs
            .iter()
            .map(|(name, value)| format!("<nvpair id='{id}-{name}' name='{name}' value='{value}'/>"))
            .collect();
        format!("<{set} id='{id}-{set}'>{pairs}</{set}>")
    };
    let [power, sdm] = ["power", "sdm"].map(|id| {
        format!(
            "<primitive id='{id}' class='stonith' type='fence_{id}'>{}</primitive>",
            pairs("instance_attributes", id, &[("pcmk_host_list", &format!("{HOST_1} {HOST_2}"))])
        )
    });
    let parameters = pairs(
        "instance_attributes",
        "web",
        &[("force_stop", "true"), ("migration_uri", &uri), ("migrate_options", &options)],
    );
    let meta = pairs("meta_attributes", "web", &[("allow-migrate", "true")]);
    let configuration = format!(
        "<configuration><resources>{power}{sdm}
        <primitive id='web' class='ocf' provider='sdm' type='vm'>{parameters}{meta}<operations>
          <op id='start' name='start' interval='0' timeout='300s'/><op id='monitor' name='monitor' interval='2s'/>
        </operations></primitive></resources>
        <constraints><rsc_location id='home' rsc='web' node='{HOST_2}' score='10'/></constraints>
        <fencing-topology><fencing-level id='all' target-pattern='.*' index='1' devices='power,sdm'/></fencing-topology>
        </configuration>"
    );
    on_node(&rig, &["cibadmin", "--modify", "--allow-create", "--xml-text", &configuration]).unwrap();
    await_started(&rig, &vm, HOST_2);
    Some((rig, vm))
}

#[track_caller]
fn await_started(rig: &Rig, vm: &Vm, host: &str) {
    await_status(rig, &format!("(ocf:sdm:vm):\t Started {host}"));
    rig.await_run_on(vm, host);
    vm.await_writes(3);
}

fn stop(rig: &Rig) {
    resource(rig, "--meta -p target-role -v Stopped");
    await_status(rig, "Stopped (disabled)");
}

#[test]
fn a_killed_hosts_vm_restarts_on_the_survivor_with_every_write() {
    let Some((mut rig, vm)) = start_cluster() else { return };
    rig.sdm.done(&["vm", "snapshot", "web", "live"]);
    rig.sdm.done(&["vm", "move", "web", "--to", DOMAIN_2]);
    vm.await_writes(3);
    let killed = Instant::now();
    rig.crash_host(HOST_2);
    await_started(&rig, &vm, HOST_1);
    println!("the guest writes again {:.0?} after the kill", killed.elapsed());
    stop(&rig);
    rig.verify_writes(&vm);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn pacemaker_migrates_stops_without_a_quorum_and_starts_nothing_after_a_failed_power_switch() {
    let Some((mut rig, vm)) = start_cluster() else { return };
    resource(&rig, &format!("--move --node {HOST_1}"));
    await_started(&rig, &vm, HOST_1);
    assert_eq!(rig.host(HOST_1).state(&vm).unwrap(), "running (migrated)");

    rig.cluster.kill("node-a");
    resource(&rig, "--force-check");
    stop(&rig);
    assert!(rig.host(HOST_1).qemu_pid(&vm).is_none() && !rig.host(HOST_1).directory.join("switch-used").exists());
    resource(&rig, "--clear");
    resource(&rig, "--meta -p target-role -v Started");
    rig.cluster.start_node("node-a");
    await_started(&rig, &vm, HOST_2);

    // The host is cut off from both clusters, and its guest keeps writing.
    std::fs::write(rig.host(HOST_2).directory.join("switch-broken"), "").unwrap();
    rig.cluster.kill(HOST_2);
    rig.await_shown(&vm, "unknown", None);
    let qemu = rig.host(HOST_2).qemu_pid(&vm).unwrap().to_string();
    run("pkill", &["-KILL", "--ns", &qemu, "--nslist", "uts", "corosync|pacemaker"]);
    await_status(&rig, "Failed Fencing Actions");
    vm.await_writes(3);
    assert!(rig.sdm.done(&["worker", "show", HOST_2])["confirmed_down"].is_null());
    rig.sdm.refused(&["vm", "start", "web"]).says(5, "VM_RUNNING", &["not fenced"]);
    assert_eq!(rig.host(HOST_1).qemu_pid(&vm), None);
}
