//! Tests `sdm host` with real accounts, files and a worker, and with a script in place of systemd.
//! `chaos-tests/lab/stock-host.sh test` runs it on a real host.

use crate::membership::serve;
use sdm_test_cluster::program;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::text;

#[test]
fn a_host_is_checked_prepared_once_and_keeps_its_own_settings() {
    let needs = [Need::Root, Need::Tool("unshare"), Need::Tool("setpriv")];
    if !ready("preparing a host", &needs) {
        return;
    }
    let scratch = Scratch::new("host-preparation");
    let mut command = std::process::Command::new("unshare");
    command.args([
        "--mount",
        "--pid",
        "--fork",
        "--mount-proc",
        "bash",
        "-c",
        include_str!("host_preparation.sh"),
        "-",
    ]);
    command.arg(program().get_program()).args([&serve::free_host(), text(&scratch.join("files"))]);
    let output = command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}");
}
