//! Tests the libvirt client against a scripted daemon, for what the real one in the tests of VMs never does.

use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Libvirt;
use sdm_proto::reason::Reason;
use std::io::Read;
use std::io::Write;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::thread::JoinHandle;

const OPEN: u32 = 1;
const AUTH_LIST: u32 = 66;
const AUTH_POLKIT: u32 = 70;
const VERSION: u32 = 157;

/// The procedure that is expected, the reply's status, and its body.
type Reply = (u32, u32, Vec<u32>);

fn greeting(version: u32) -> Vec<Reply> {
    vec![(AUTH_LIST, 0, vec![1, 0]), (OPEN, 0, vec![]), (VERSION, 0, vec![0, version]), (VERSION, 0, vec![0, version])]
}

/// Accepts one connection, and closes it after the last reply or when the client does.
fn serve(listener: &UnixListener, script: Vec<Reply>) -> JoinHandle<()> {
    let listener = listener.try_clone().unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        for (procedure, status, body) in script {
            let mut header = [0; 28];
            if stream.read_exact(&mut header).is_err() {
                return;
            }
            let word = |index: usize| u32::from_be_bytes(header[4 * index..][..4].try_into().unwrap());
            stream.read_exact(&mut vec![0; word(0) as usize - 28]).unwrap();
            assert_eq!(word(3), procedure);
            // This status stands for a reply that claims to be 4 GiB long.
            let length = if status == u32::MAX { status } else { 28 + 4 * body.len() as u32 };
            let words = [length, word(1), word(2), procedure, 1, word(5), status].into_iter().chain(body);
            stream.write_all(&words.flat_map(u32::to_be_bytes).collect::<Vec<_>>()).unwrap();
        }
        close(stream);
    })
}

/// A drop is not enough, because a process that another test forks has the socket open until its exec.
fn close(socket: impl Into<OwnedFd>) {
    let descriptor: OwnedFd = socket.into();
    UnixStream::from(descriptor).shutdown(Shutdown::Both).unwrap();
}

fn daemon() -> (tempfile::TempDir, UnixListener, Libvirt) {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    (directory, UnixListener::bind(&socket).unwrap(), Libvirt::new(Some(socket)))
}

#[tokio::test]
async fn each_unusable_daemon_is_named() {
    let polkit = (AUTH_LIST, 0, vec![1, 2]);
    for (script, reason, cause, hint) in [
        (greeting(8_010_002), Reason::LibvirtTooOld, "8.10.2 is too old; sdm needs 9.0.0", "upgrade"),
        (vec![polkit, (AUTH_POLKIT, 1, vec![94, 0, 0])], Reason::LibvirtUnavailable, "denies access", "usermod"),
        (vec![(AUTH_LIST, 0, vec![1, 1])], Reason::LibvirtUnavailable, "SASL", "auth_unix_rw"),
        (vec![(AUTH_LIST, 0, vec![0]), (OPEN, 1, vec![5, 0, 0])], Reason::LibvirtUnavailable, "QEMU driver", "install"),
        (vec![(AUTH_LIST, u32::MAX, vec![])], Reason::LibvirtUnavailable, "not in libvirt's protocol", "virsh"),
        (vec![(AUTH_LIST, 0, vec![u32::MAX])], Reason::LibvirtUnavailable, "not in libvirt's protocol", "virsh"),
        (vec![], Reason::LibvirtUnavailable, "connection", "virsh"),
    ] {
        let (_directory, listener, libvirt) = daemon();
        let serving = serve(&listener, script);
        let error = libvirt.version().await.expect_err(cause);
        assert!(
            error.reason() == reason && error.to_string().contains(cause) && error.hint().contains(hint),
            "{error:?}"
        );
        serving.join().unwrap();
    }
}

#[tokio::test]
async fn the_client_authenticates_with_polkit_and_connects_again_after_a_restart() {
    let (_directory, listener, libvirt) = daemon();
    let polkit = [(AUTH_LIST, 0, vec![1, 2]), (AUTH_POLKIT, 0, vec![1])];
    for script in [[&polkit[..], &greeting(9_000_000)[1..]].concat(), greeting(9_000_000)] {
        let serving = serve(&listener, script);
        assert_eq!(libvirt.version().await.as_deref(), Ok("9.0.0"));
        serving.join().unwrap();
    }
    close(listener);
    let error = libvirt.version().await.unwrap_err();
    assert!(error.to_string().contains("not running") && error.hint().contains("systemctl start"), "{error:?}");
}

#[tokio::test]
async fn a_connection_through_a_proxy_that_lost_its_daemon_is_replaced() {
    let (_directory, listener, libvirt) = daemon();
    // An internal error of the RPC module. The proxy would repeat it on the same connection.
    let lost = (VERSION, 1, vec![1, 7, 0]);
    let proxy = serve(&listener, [&greeting(9_000_000)[..3], &[lost.clone(), lost]].concat());
    assert_eq!(libvirt.version().await.unwrap_err().reason(), Reason::LibvirtUnavailable);
    let serving = serve(&listener, greeting(10_005_000));
    assert_eq!(libvirt.version_without_saves().as_deref(), Some("9.0.0"));
    assert_eq!(libvirt.version().await.as_deref(), Ok("10.5.0"));
    assert_eq!(libvirt.version_without_saves(), None);
    proxy.join().unwrap();
    serving.join().unwrap();
}

#[tokio::test]
async fn a_translated_system_error_gets_its_english_text() {
    let (_directory, listener, libvirt) = daemon();
    let error = vec![38, 18, 1, 4, u32::from_be_bytes(*b"Nein"), 2, 0, 0, 0, 0, 2];
    let serving = serve(&listener, [&greeting(9_000_000)[..3], &[(VERSION, 1, error)]].concat());
    assert_eq!(libvirt.version().await.unwrap_err().to_string(), "Nein (No such file or directory)");
    serving.join().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_daemon_that_never_answers_is_unavailable() {
    let (_directory, _listener, libvirt) = daemon();
    let error = libvirt.version().await.unwrap_err();
    assert!(matches!(&error, HypervisorError::Unavailable { message, .. } if message.contains("did not answer")));
}
