//! Notifications for systemd, received on a real datagram socket.

use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::program;
use sdm_test_processes::Scratch;
use sdm_test_processes::children_of;
use sdm_test_processes::send;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

/// A process that is started as systemd starts a service of `Type=notify` with a watchdog.
struct Service {
    process: Process,
    socket: UnixDatagram,
    _scratch: tempfile::TempDir,
}

impl Service {
    fn start(line: &str, data_dir: &Path) -> Self {
        // The path of a socket is limited to 107 bytes, which the build directory may exceed.
        let scratch = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(scratch.path().join("socket")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut command = program();
        command.args(line.split(' ')).args(["--data-dir", text(data_dir), "--die-with-parent"]);
        command.env("NOTIFY_SOCKET", scratch.path().join("socket")).env("WATCHDOG_USEC", "800000");
        Self { process: start_process(command, &scratch.path().join("log")), socket, _scratch: scratch }
    }

    #[track_caller]
    fn next(&self) -> String {
        let mut message = [0; 256];
        let length =
            self.socket.recv(&mut message).unwrap_or_else(|error| panic!("{error}: {}", self.process.output()));
        String::from_utf8_lossy(&message[..length]).trim().to_owned()
    }

    #[track_caller]
    fn is_ready_and_alive(&self) {
        assert_eq!([self.next(), self.next(), self.next()], ["READY=1", "WATCHDOG=1", "WATCHDOG=1"]);
    }

    #[track_caller]
    fn stops(mut self) {
        send(self.process.pid(), Signal::TERM);
        assert_eq!(std::iter::repeat_with(|| self.next()).find(|next| next != "WATCHDOG=1").unwrap(), "STOPPING=1");
        assert!(
            self.process.wait_for_exit(TIMEOUT).expect("it exits by itself").success(),
            "{}",
            self.process.output()
        );
        assert!(!self.process.output().contains("still in use"), "{}", self.process.output());
    }
}

#[test]
fn processes_are_ready_and_alive_while_their_peers_are_down() {
    let mut cluster = Cluster::start(&Topology::three_members().hosts(&[]));
    cluster.kill_members();
    let (own, peer) = (cluster.address_of("node-a"), cluster.address_of("node-b"));
    let services = [
        (format!("coordinator --name node-a --listen {own}"), "node-a"),
        (format!("coordinator --name new --listen 127.0.0.1:0 --join {peer}"), "new"),
        (format!("worker --name w --listen 127.0.0.1:0 --coordinators {peer}"), "w"),
    ];
    for service in services.map(|(line, dir)| Service::start(&line, &cluster.path(dir))) {
        service.is_ready_and_alive();
        service.stops();
    }
}

#[test]
fn a_process_that_cannot_start_is_never_ready() {
    let (scratch, taken) = (Scratch::new("data"), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = taken.local_addr().unwrap();
    for (role, option) in [("coordinator", "--bootstrap".to_owned()), ("worker", format!("--coordinators {address}"))] {
        let mut service = Service::start(&format!("{role} --name a --listen {address} {option}"), &scratch.join(role));
        assert_eq!(service.process.wait_for_exit(TIMEOUT).expect("it exits by itself").code(), Some(5));
        service.socket.set_nonblocking(true).unwrap();
        assert_eq!(service.socket.recv(&mut [0; 256]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
}

#[test]
fn io_processes_do_not_inherit_the_socket() {
    let cluster = Cluster::start(&Topology::standard().hosts(&[]));
    let line = format!("worker --name w --listen 127.0.0.1:0 --coordinators {}", cluster.address_of("node-a"));
    let service = Service::start(&line, &cluster.path("w"));
    service.is_ready_and_alive();
    // A full socket would block the worker.
    let socket = service.socket.try_clone().unwrap();
    std::thread::spawn(move || while socket.recv(&mut [0; 256]).is_ok() {});
    cluster.await_worker("w");
    cluster.make_domain("d");
    let environment = until("an I/O process runs", || {
        let child = *children_of(service.process.pid()).first().ok_or("no child")?;
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{child}/{name}")).unwrap_or_default();
        let has_started = read("cmdline").contains("io-process");
        Some(read("environ")).filter(|found| has_started && !found.is_empty()).ok_or("not started".to_owned())
    });
    assert!(!environment.contains("NOTIFY_SOCKET"));
}
