//! Gives each test cluster its own loopback subnet.

use std::net::Ipv4Addr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;

/// The port of every process. Each has its own address, so an outgoing connection cannot take the port during a
/// restart.
pub const PORT: u16 = 7400;

/// Picks two address bytes of a subnet in 127/8 that no other test cluster is using.
pub fn free_network() -> [u8; 2] {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(7);
    for _ in 0..60_000 {
        let number = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % (250 * 250);
        let network = [u8::try_from(number / 250 + 2).unwrap_or(2), u8::try_from(number % 250 + 2).unwrap_or(2)];
        let first = Ipv4Addr::new(127, network[0], network[1], 1);
        if std::net::TcpListener::bind((first, PORT)).is_ok() {
            return network;
        }
    }
    panic!("no loopback network is free");
}
