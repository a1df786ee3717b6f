//! A network link that delays each packet, so that TCP's own windows and buffers count. It needs root and /dev/net/tun.
//!
//! A TUN device takes the packets to `FAR`, and returns them later with their addresses swapped. A connection to a port
//! of `FAR` so reaches that port of `NEAR`.

use sdm_test_processes::run;
use std::fs::File;
use std::io::Read;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::sync::mpsc;
use std::time::Duration;
use std::time::Instant;

pub const NEAR: &str = "192.0.2.1";
pub const FAR: &str = "192.0.2.2";

const DEVICE: &str = "long0";
/// Large packets keep the link's own CPU time small.
const PACKET_BYTES: usize = 65_000;

/// Moves this process into a network namespace that has only loopback and the link. Call it before any thread starts.
pub fn enter_namespace(round_trip: Duration) {
    // SAFETY: a new network namespace changes no memory and no descriptor.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0, "a network namespace");
    let mut reader = open_device();
    let mut writer = reader.try_clone().expect("a second descriptor");
    run("ip", &["link", "set", "lo", "up"]);
    run("ip", &["address", "add", NEAR, "peer", FAR, "dev", DEVICE]);
    run("ip", &["link", "set", DEVICE, "mtu", &PACKET_BYTES.to_string(), "txqueuelen", "10000", "up"]);
    let (delayed, arriving) = mpsc::channel::<(Instant, Vec<u8>, usize)>();
    let (returned, spare) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            let mut packet = spare.try_recv().unwrap_or_else(|_| vec![0; PACKET_BYTES]);
            let length = reader.read(&mut packet).expect("a packet");
            // The swap changes no checksum.
            packet[12..20].rotate_left(4);
            delayed.send((Instant::now() + round_trip / 2, packet, length)).expect("the writer runs");
        }
    });
    std::thread::spawn(move || {
        for (due, packet, length) in arriving {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let is_ipv4 = packet[0] >> 4 == 4;
            if is_ipv4 {
                writer.write_all(&packet[..length]).expect("the packet is delivered");
            }
            returned.send(packet).expect("the reader runs");
        }
    });
}

fn open_device() -> File {
    let device = File::options().read(true).write(true).open("/dev/net/tun").expect("/dev/net/tun opens");
    let mut ifr_name = [0; libc::IFNAMSIZ];
    for (place, letter) in ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *place = letter as libc::c_char;
    }
    let ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    let mut request = libc::ifreq { ifr_name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags } };
    // SAFETY: the call reads and writes one `ifreq`.
    assert_eq!(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) }, 0, "a TUN device");
    device
}
