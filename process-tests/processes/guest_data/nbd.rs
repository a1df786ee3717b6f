//! `sdm disk nbd` against the clients of libnbd and QEMU.

use super::Fixture;
use rustix::process::Signal;
use sdm_test_cluster::nothing_is_open;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use std::io::Read;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;

#[test]
fn clients_read_a_snapshot_and_its_maps() {
    if !ready("NBD", &["nbdcopy", "nbdinfo"].map(Need::Tool)) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_week();
    let (socket, copy, tue) = (fixture.cluster.path("nbd"), fixture.cluster.path("copy"), fixture.snapshot_path("tue"));
    let serve = ["disk", "nbd", "web", "--snapshot", "tue", "--since", "mon"];
    let server = fixture.sdm.start(&[&serve[..], &["--socket", text(&socket)]].concat());
    let uri = format!("nbd+unix:///?socket={}", text(&socket));
    await_server(&socket);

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
        run("sh", &["-c", script, text(&fixture.cluster.scratch().dir("mount")), &uri, text(&copy)]);
    }
    send(server.pid(), Signal::TERM);
    server.finish().result();
    assert!(!socket.exists());

    let (command, activated) = (fixture.sdm.command(&serve), fixture.cluster.path("activated"));
    let words = std::iter::once(command.get_program()).chain(command.get_args()).map(|word| word.to_str().unwrap());
    let arguments = ["SDM_CONFIG=none", "nbdcopy", "--", "["].into_iter().chain(words).chain(["]", text(&activated)]);
    run("env", &arguments.collect::<Vec<_>>());
    run("qemu-img", &["compare", "-f", "raw", text(&activated), &tue]);
    nothing_is_open(&fixture.sdm);
}

#[test]
fn the_data_avoids_the_workers_stream_on_its_own_host_and_uses_it_elsewhere() {
    if !ready("NBD", &[Need::Tool("nbdcopy")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create web --domain fast --size 64M --format raw");
    fixture.guest("web", &["write -P 1 4k 30M", "write -P 2 40M 512", "write -P 3 63M 1M"]);
    let written_by_supervisor = || -> u64 {
        // The counters of a process include those of its ended children, but those of its threads do not.
        let threads = std::fs::read_dir(format!("/proc/{}/task", fixture.cluster.pid("host-1"))).unwrap();
        let counters = threads.filter_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("io")).ok());
        counters
            .map(|text| text.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok()).unwrap())
            .sum()
    };
    let copy = |failpoints: &str| {
        let (command, copy) = (fixture.sdm.command(&["disk", "nbd", "web"]), fixture.cluster.path("copy"));
        let words = std::iter::once(command.get_program()).chain(command.get_args()).map(|word| word.to_str().unwrap());
        let start = ["SDM_CONFIG=none", failpoints, "nbdcopy", "--", "["];
        let before = written_by_supervisor();
        run("env", &start.into_iter().chain(words).chain(["]", text(&copy)]).collect::<Vec<_>>());
        let written = written_by_supervisor().saturating_sub(before);
        run("qemu-img", &["compare", "-f", "raw", "-F", "raw", text(&copy), text(&fixture.leaf("web"))]);
        std::fs::remove_file(copy).unwrap();
        nothing_is_open(&fixture.sdm);
        written
    };
    let [local, remote] = ["SDM_FAILPOINTS=", "SDM_FAILPOINTS=client.offer=eio"].map(copy);
    assert!(local < 4 << 20, "{local} bytes went through the stream, against {remote} without the socket");
}

/// The socket exists before the server listens on it.
pub(super) fn await_server(socket: &Path) {
    until("the server listens", || UnixStream::connect(socket).map(drop).map_err(|error| error.to_string()));
}

/// Connects, reads the greeting, and sends the client's flags.
fn connect(socket: &Path, flags: u32) -> UnixStream {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.read_exact(&mut [0; 18]).unwrap();
    stream.write_all(&flags.to_be_bytes()).unwrap();
    stream
}

/// Sends an option, and returns the type of the first reply.
fn ask(stream: &mut UnixStream, option: u32, data: &[u8]) -> u32 {
    stream
        .write_all(&[b"IHAVEOPT", &option.to_be_bytes()[..], &(data.len() as u32).to_be_bytes(), data].concat())
        .unwrap();
    let mut reply = [0; 20];
    stream.read_exact(&mut reply).unwrap();
    u32::from_be_bytes(reply[12..16].try_into().unwrap())
}

#[test]
fn the_server_refuses_what_the_protocol_forbids_and_ends_at_a_hangup() {
    const INVALID: u32 = 1 << 31 | 3;
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create web --domain fast --size 1M");
    let socket = fixture.cluster.path("nbd");
    let server = fixture.sdm.start(&["disk", "nbd", "web", "--socket", text(&socket)]);
    await_server(&socket);
    assert_eq!(connect(&socket, 1 | 4).read(&mut [0]).unwrap(), 0, "an unknown flag ends the connection");

    let mut stream = connect(&socket, 3);
    // OPT_LIST and OPT_STRUCTURED_REPLY with data, and OPT_GO without its count.
    assert_eq!([ask(&mut stream, 3, b"x"), ask(&mut stream, 8, b"x"), ask(&mut stream, 7, &[0; 4])], [INVALID; 3]);
    stream.write_all(&[&b"IHAVEOPT"[..], &[0, 0, 0, 1, 0, 0, 0, 0]].concat()).unwrap();
    stream.read_exact(&mut [0; 10]).unwrap();
    // A read of one byte with the highest command flag gets EINVAL.
    stream.write_all(&[&[0x25, 0x60, 0x95, 0x13, 0x80, 0, 0, 0][..], &[0; 16], &[0, 0, 0, 1]].concat()).unwrap();
    let mut reply = [0; 16];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(reply[4..8], [0, 0, 0, 22]);

    let _others: Vec<_> = (1..16).map(|_| connect(&socket, 3)).collect();
    assert_eq!(UnixStream::connect(&socket).unwrap().read(&mut [0]).unwrap(), 0, "the 17th connection is closed");

    // A test that runs under `nohup` passes that on to the server.
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    send(server.pid(), if ignored.unwrap() & 1 == 0 { Signal::HUP } else { Signal::TERM });
    server.finish().result();
    assert!(!socket.exists());
    nothing_is_open(&fixture.sdm);
}

#[test]
fn the_socket_of_a_killed_server_does_not_block_the_next_one() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create web --domain fast --size 1M");
    let socket = fixture.cluster.path("nbd");
    let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let serve = ["disk", "nbd", "web", "--socket", text(&socket)];
    fixture.sdm.refused(&serve).says(5, "SOCKET_UNUSABLE", &[]);
    drop(listener);
    let server = fixture.sdm.start(&serve);
    await_server(&socket);
    connect(&socket, 3);
    send(server.pid(), Signal::TERM);
    server.finish().result();
}
