//! `sdm disk nbd` against the clients of libnbd and QEMU.

use super::Site;
use crate::cluster::nothing_is_open;
use crate::host::Need;
use crate::host::ready;
use crate::host::run;
use crate::host::send;
use crate::host::text;
use crate::host::try_run;
use crate::host::until;
use rustix::process::Signal;
use serde_json::Value;

#[test]
fn clients_read_a_snapshot_and_its_maps() {
    let Some(site) = Site::start().filter(|_| ready("NBD", &["nbdcopy", "nbdinfo"].map(Need::Tool))) else { return };
    site.with_week();
    let (socket, copy, tue) = (site.cluster.path("nbd"), site.cluster.path("copy"), site.snapshot_path("tue"));
    let serve = ["disk", "nbd", "web", "--snapshot", "tue", "--since", "mon"];
    let server = site.sdm.start(&[&serve[..], &["--socket", text(&socket)]].concat());
    let uri = format!("nbd+unix:///?socket={}", text(&socket));
    until("the socket exists", || socket.metadata().map_err(|error| error.to_string()));

    let ranges = |map: &str, kind: u64| -> Vec<(u64, u64)> {
        let extents: Vec<Value> =
            serde_json::from_str(&run("nbdinfo", &[&format!("--map={map}"), "--json", &uri])).unwrap();
        let kib = |extent: &Value, key: &str| extent[key].as_u64().unwrap() >> 10;
        extents
            .iter()
            .filter(|extent| extent["type"] == kind)
            .map(|extent| (kib(extent, "offset"), kib(extent, "length")))
            .collect()
    };
    assert_eq!(ranges("qemu:dirty-bitmap:mon", 1), [(0, 64), (128, 64), (8192, 128)]);
    assert_eq!(ranges("base:allocation", 0), [(64, 960), (8192, 128)]);
    run("qemu-img", &["compare", "-f", "raw", &uri, &tue]);
    run("qemu-io", &["-r", "-f", "raw", "-c", "read -P 2 8388609 77", &uri]);
    assert!(!try_run("qemu-io", &["-f", "raw", "-c", "write 0 512", &uri]).status.success());
    run("nbdcopy", &[&uri, text(&copy)]);
    run("qemu-img", &["compare", "-f", "raw", text(&copy), &tue]);
    if ready("nbdfuse", &[Need::Root, Need::Tool("nbdfuse"), Need::Device("/dev/fuse")]) {
        let script = r#"nbdfuse -r -P "$0.pid" "$0" "$1" & until [ -s "$0.pid" ]; do kill -0 $! || exit; sleep 0.05; done
            cmp -n 9000000 "$0/nbd" "$2"; same=$?; umount "$0"; wait; exit $same"#;
        run("sh", &["-c", script, text(&site.cluster.scratch().dir("mount")), &uri, text(&copy)]);
    }
    send(server.pid(), Signal::TERM);
    server.finish().result();
    assert!(!socket.exists());

    let (command, activated) = (site.sdm.command(&serve), site.cluster.path("activated"));
    let words = std::iter::once(command.get_program()).chain(command.get_args()).map(|word| word.to_str().unwrap());
    let arguments = ["SDM_CONFIG=none", "nbdcopy", "--", "["].into_iter().chain(words).chain(["]", text(&activated)]);
    run("env", &arguments.collect::<Vec<_>>());
    run("qemu-img", &["compare", "-f", "raw", text(&activated), &tue]);
    nothing_is_open(&site.sdm);
}
