//! Finds free TCP ports on the loopback interface.

use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::io;
use std::net::Ipv4Addr;
use std::net::TcpListener;

/// Returns `count` free addresses. Another process can still take one before the demo binds it; the affected member or
/// worker then logs the error.
pub fn free_addresses(count: usize) -> Result<Vec<String>, Failure> {
    // Keep all listeners open until the end, or the kernel could return a port twice.
    let listeners: io::Result<Vec<TcpListener>> =
        (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let addresses = listeners.and_then(|listeners| {
        listeners.iter().map(|listener| listener.local_addr().map(|address| address.to_string())).collect()
    });
    addresses.map_err(|error| {
        Failure::new(Class::Unavailable, Reason::NoPort, format!("cannot listen on any port of 127.0.0.1: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn addresses_differ_and_can_be_bound() {
        let addresses = free_addresses(5).unwrap();
        assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), 5);
        assert!(TcpListener::bind(&addresses[0]).is_ok());
    }
}
