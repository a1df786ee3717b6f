//! Finds free TCP ports on the loopback interface.

use std::io;
use std::net::Ipv4Addr;
use std::net::TcpListener;

/// Returns `count` free addresses. Another process can still take one before the caller binds it.
pub fn free_addresses(count: usize) -> io::Result<Vec<String>> {
    // Keep all listeners open until the end, or the kernel could return a port twice.
    let mut listeners = Vec::new();
    for _ in 0..count {
        listeners.push(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
    }
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}
