//! Tests a snapshot of a real Linux guest, with ext4 and qemu-guest-agent.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_processes::Need;
use sdm_test_processes::linux_guest_dir;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::time::Duration;
use std::time::Instant;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/lab/linux-guest.sh");

/// Linux boots under software emulation, perhaps on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "slow; .ci/long runs it"]
fn a_frozen_snapshot_of_linux_needs_no_journal_replay() {
    let needs = [Need::LinuxGuest, Need::Tool("mkfs.ext4"), Need::Tool("python3")];
    if !ready("a_frozen_snapshot_of_linux_needs_no_journal_replay", &needs) {
        return;
    }
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let [image, console, definition] = ["ext4.raw", "console.log", "linux.xml"].map(|name| rig.cluster.path(name));
    run("mkfs.ext4", &["-q", text(&image), "64M"]);
    rig.sdm.done(&["disk", "import", text(&image), "--name", "root", "--domain", DOMAIN_1, "--format", "raw"]);
    let xml = run("bash", &[SCRIPT, "xml", text(&linux_guest_dir()), "linux", text(&console), "root"]);
    std::fs::write(&definition, xml).expect("it is written");
    rig.sdm.done(&["vm", "start", text(&definition)]);

    // Waits until the agent answers and the guest has acknowledged a file after `earlier`, and returns its number.
    let await_file_after = |earlier: u64| {
        let begun = Instant::now();
        loop {
            let output = std::fs::read_to_string(&console).unwrap_or_default();
            let lines = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let last = lines.filter_map(|line| line.trim().strip_prefix("ACK ")?.parse::<u64>().ok()).max();
            match last.filter(|last| *last > earlier) {
                Some(last) if rig.host(HOST_1).try_virsh(&["domtime", "linux"]).code == 0 => break last,
                _ => assert!(begun.elapsed() < TIMEOUT && !output.contains("ERROR"), "{output}"),
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    };
    let acknowledged = await_file_after(0);
    rig.sdm.done(&["vm", "snapshot", "linux", "frozen", "--require-freeze", "--freeze-timeout", "2m"]);
    assert_eq!(rig.sdm.done(&["snapshot", "show", "root", "frozen"])["frozen"], true);
    // Only a guest that was thawed gets further than its last acknowledgement.
    await_file_after(await_file_after(acknowledged));
    rig.sdm.done(&["vm", "stop", "linux", "--force"]);

    let exported = rig.cluster.path("frozen.raw");
    rig.sdm.done(&["disk", "export", "root", text(&exported), "--snapshot", "frozen", "--collapse"]);
    let superblock = run("dumpe2fs", &["-h", text(&exported)]);
    assert!(superblock.contains("has_journal") && !superblock.contains("needs_recovery"), "{superblock}");
    run("bash", &[SCRIPT, "check", text(&exported), &acknowledged.to_string()]);
}
